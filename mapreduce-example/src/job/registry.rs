//! The registry of jobs by name. `Registry::prepare` checks a job before it is submitted.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use raft_service::stdio::quoted;

use super::Job;
use crate::data::{DataError, Stores, TextOptions, sample_lines};
use crate::execute::AnyJob;
use crate::jobs;
use crate::task::JobSpec;

/// The arguments of a job, by name.
pub type Arguments = BTreeMap<String, String>;

/// The jobs that a program knows. [`Registry::shipped`] has the built-in jobs; a program can add
/// its own.
#[derive(Clone)]
pub struct Registry {
    kinds: BTreeMap<&'static str, Arc<Kind>>,
}

/// A registered job: its name, its arguments, and how to build it.
pub struct Kind {
    name: &'static str,
    about: &'static str,
    arguments: Vec<Argument>,
    reducers_max: Option<u32>,
    build: Box<Build>,
    prepare: Option<Box<Prepare>>,
}

type Build = dyn Fn(&Arguments) -> Result<Arc<dyn AnyJob>, String> + Send + Sync;
type Prepare = dyn Fn(&Sample, &Arguments) -> Result<Arguments, String> + Send + Sync;

/// An argument of a job.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Argument {
    /// The name of the argument.
    pub name: &'static str,
    /// A short description of the argument.
    pub about: &'static str,
    /// Whether the job requires the argument.
    pub required: bool,
}

/// A sample of the input, for jobs that compute arguments from the input before they are submitted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sample {
    /// Lines from all parts of the input, without their line ends. The sample has a bounded size in
    /// bytes.
    pub lines: Vec<Bytes>,
    /// The number of partitions of the job.
    pub reducers: u32,
}

/// The reason why a job cannot be built from a name and arguments.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JobError {
    /// No job is registered under this name.
    #[error("there is no job {}: the jobs are {known}", quoted(.name))]
    UnknownJob {
        /// The unknown name.
        name: String,
        /// The names of all registered jobs, separated by commas.
        known: String,
    },
    /// The job has no argument of this name.
    #[error("the job {job} has no argument {}: {known}", quoted(.name))]
    UnknownArgument {
        /// The name of the job.
        job: &'static str,
        /// The name of the unknown argument.
        name: String,
        /// A description of the arguments that the job has.
        known: String,
    },
    /// A required argument is missing.
    #[error("the job {job} needs the argument {name}: {about}")]
    MissingArgument {
        /// The name of the job.
        job: &'static str,
        /// The name of the missing argument.
        name: &'static str,
        /// The description of the argument.
        about: &'static str,
    },
    /// The value of an argument is invalid.
    #[error("the job {job}: {reason}")]
    BadArguments {
        /// The name of the job.
        job: &'static str,
        /// A message that says what is wrong.
        reason: String,
    },
}

/// The reason why [`Registry::prepare`] rejects a job.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PrepareError {
    /// The job cannot be built.
    #[error(transparent)]
    Job(#[from] JobError),
    /// The number of reducers is out of range.
    #[error("the job {job} has from 1 to {max} reducers, not {reducers}")]
    Reducers {
        /// The name of the job.
        job: &'static str,
        /// The highest number of reducers that the job supports.
        max: u32,
        /// The requested number of reducers.
        reducers: u32,
    },
    /// The input cannot be sampled.
    #[error(transparent)]
    Data(#[from] DataError),
}

/// The highest number of reducers of any job. It is limited because each map task holds a table of
/// all partitions in memory, and because each partition becomes a result file.
pub const REDUCERS_MAX: u32 = 10_000;

impl Kind {
    /// Describes a kind of job. `build` creates the job from the job's arguments. If the arguments are
    /// invalid, `build` returns a message that says why.
    pub fn new<J: Job>(
        name: &'static str,
        about: &'static str,
        build: impl Fn(&Arguments) -> Result<J, String> + Send + Sync + 'static,
    ) -> Kind {
        let build = move |arguments: &Arguments| {
            let job: Arc<dyn AnyJob> = Arc::new(build(arguments)?);
            Ok(job)
        };
        Kind {
            name,
            about,
            arguments: Vec::new(),
            reducers_max: None,
            build: Box::new(build),
            prepare: None,
        }
    }

    /// Adds an argument.
    #[must_use]
    pub fn with_argument(mut self, argument: Argument) -> Kind {
        self.arguments.push(argument);
        self
    }

    /// Limits the number of reducers.
    #[must_use]
    pub fn with_reducers_max(mut self, reducers_max: u32) -> Kind {
        self.reducers_max = Some(reducers_max);
        self
    }

    /// Adds a function that inspects a sample of the input before the job is submitted. `prepare`
    /// returns additional arguments, or a message that says why the job cannot run.
    #[must_use]
    pub fn with_preparation(
        mut self,
        prepare: impl Fn(&Sample, &Arguments) -> Result<Arguments, String> + Send + Sync + 'static,
    ) -> Kind {
        self.prepare = Some(Box::new(prepare));
        self
    }

    /// Returns the name of the job.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Returns a short description of the job.
    #[must_use]
    pub(crate) fn about(&self) -> &'static str {
        self.about
    }

    /// Returns the arguments that the job accepts.
    #[must_use]
    pub fn arguments(&self) -> &[Argument] {
        &self.arguments
    }

    /// Returns the highest number of reducers that the job supports.
    #[must_use]
    pub(crate) fn reducers_max(&self) -> u32 {
        self.reducers_max.unwrap_or(REDUCERS_MAX)
    }

    fn build(&self, arguments: &Arguments) -> Result<Arc<dyn AnyJob>, JobError> {
        let known = |name: &str| {
            TextOptions::is_argument(name) || self.arguments.iter().any(|it| it.name == name)
        };
        if let Some(name) = arguments.keys().find(|name| !known(name)) {
            let names: Vec<&str> = self.arguments.iter().map(|argument| argument.name).collect();
            let known = match &names[..] {
                [] => "it has none".to_owned(),
                [name] => format!("it has only {name}"),
                names => format!("it has {}", names.join(", ")),
            };
            return Err(JobError::UnknownArgument { job: self.name, name: name.clone(), known });
        }
        for &Argument { name, about, required } in &self.arguments {
            if required && !arguments.contains_key(name) {
                return Err(JobError::MissingArgument { job: self.name, name, about });
            }
        }
        (self.build)(arguments).map_err(|reason| self.bad(reason))
    }

    fn bad(&self, reason: String) -> JobError {
        JobError::BadArguments { job: self.name, reason }
    }
}

impl Registry {
    /// Returns a registry without jobs.
    #[must_use]
    pub fn empty() -> Registry {
        Registry { kinds: BTreeMap::new() }
    }

    /// Returns a registry with the built-in jobs of this crate.
    #[must_use]
    #[doc(alias = "builtin")]
    pub fn shipped() -> Registry {
        let mut registry = Registry::empty();
        for kind in jobs::kinds() {
            registry.add(kind);
        }
        registry
    }

    /// Adds a job, and replaces a job of the same name.
    pub fn add(&mut self, kind: Kind) {
        self.kinds.insert(kind.name, Arc::new(kind));
    }

    /// Returns all jobs, ordered by name.
    pub(crate) fn kinds(&self) -> impl Iterator<Item = &Kind> {
        self.kinds.values().map(|kind| &**kind)
    }

    /// Checks that a job exists and accepts these arguments.
    ///
    /// # Errors
    /// Returns a [`JobError`] if the job is unknown or an argument is invalid.
    pub fn check(&self, name: &str, arguments: &Arguments) -> Result<(), JobError> {
        self.job(name, arguments).map(drop)
    }

    /// Checks a job before it is submitted, but does not check its output folder. If the job
    /// inspects its input, this function also adds the resulting arguments to `spec`.
    ///
    /// # Errors
    /// Returns a [`PrepareError`] if the job would fail.
    pub fn prepare(&self, spec: &mut JobSpec, stores: &Stores) -> Result<(), PrepareError> {
        let kind = self.kind(&spec.job)?;
        kind.build(&spec.arguments)?;
        let job = kind.name;
        let max = kind.reducers_max();
        let reducers = spec.reducers;
        if reducers == 0 || reducers > max {
            return Err(PrepareError::Reducers { job, max, reducers });
        }
        if let Some(prepare) = &kind.prepare {
            let options = TextOptions::of(&spec.arguments).map_err(|reason| kind.bad(reason))?;
            let sample = Sample { lines: sample_lines(stores, &spec.inputs, options)?, reducers };
            let more = prepare(&sample, &spec.arguments).map_err(|reason| kind.bad(reason))?;
            let mut arguments = spec.arguments.clone();
            arguments.extend(more);
            kind.build(&arguments)?;
            spec.arguments = arguments;
        }
        Ok(())
    }

    pub(crate) fn job(
        &self,
        name: &str,
        arguments: &Arguments,
    ) -> Result<Arc<dyn AnyJob>, JobError> {
        self.kind(name)?.build(arguments)
    }

    fn kind(&self, name: &str) -> Result<&Kind, JobError> {
        self.kinds.get(name).map(|kind| &**kind).ok_or_else(|| JobError::UnknownJob {
            name: name.to_owned(),
            known: self.kinds.keys().copied().collect::<Vec<_>>().join(", "),
        })
    }
}

impl Default for Registry {
    fn default() -> Registry {
        Registry::shipped()
    }
}

impl fmt::Debug for Registry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.kinds.keys()).finish()
    }
}
