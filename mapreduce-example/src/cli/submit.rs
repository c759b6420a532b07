//! The command `submit`, and the checks of a job that `submit` and `run` share.

use std::borrow::Cow;
use std::fs;
use std::path::Path;

use raft_service::Failure;
use serde_json::json;

use super::{JobArgs, SubmitArgs, print_line};
use crate::blocking::{abandon, clear, spawn_blocking};
use crate::client::token;
use crate::coordinator::{ClerkError, JobState, limits};
use crate::data::{self, Contents, Layout, Location, Stamp, Stores, TextOptions};
use crate::job::Registry;
use crate::progress;
use crate::stdio::quoted;
use crate::task::{JobSpec, Split};

/// The default number of reducers, for jobs that support more than one.
const REDUCERS: u32 = 10;

/// A job that can be submitted as soon as its output folder is empty.
pub(super) struct Prepared {
    pub(super) spec: JobSpec,
    /// Whether the output folder has contents that must be deleted before the job is submitted.
    /// This is only true with `--force`.
    pub(super) is_to_be_cleared: bool,
}

/// Checks the inputs and the output, and builds the specification of the job.
pub(super) async fn prepare(args: JobArgs, registry: Registry) -> Result<Prepared, Failure> {
    spawn_blocking(move || prepare_here(args, &registry)).await?
}

fn prepare_here(args: JobArgs, registry: &Registry) -> Result<Prepared, Failure> {
    let JobArgs { job, arguments, input, text, output, force, reducers, split_bytes, failures } =
        args;
    let stores = Stores::new();
    let mut arguments = arguments.into_iter().collect();
    text.add_to(&mut arguments);
    let text = TextOptions::of(&arguments).map_err(Failure::environment)?;
    registry.check(&job, &arguments).map_err(Failure::environment)?;
    let most = registry.kinds().find(|kind| kind.name() == job);
    let most = most.map_or(REDUCERS, |kind| kind.reducers_max().min(REDUCERS));
    let reducers = reducers.map_or(most, |reducers| reducers.get());
    let name = output;
    let output = stores.locate(&name).map_err(Failure::environment)?;
    let contents = data::contents(&stores, output.url()).map_err(Failure::environment)?;
    let is_foreign = matches!(contents, Contents::Foreign(_));
    let advice = advice_for(contents);
    let is_to_be_cleared = advice.is_some();
    let advice = advice.unwrap_or_default();
    let not_empty =
        || Failure::environment(format!("the output folder {name} is not empty: {advice}"));
    if is_to_be_cleared && !force {
        return Err(not_empty());
    }
    // A job with more than `maps_max` map tasks is refused below. Pass this limit to `stamped_splits`, so
    // that it does not read a huge file to compute stamps (checksums of the inputs) for such a job.
    let maps_max = (limits::JOB_TASKS_MAX as u64).saturating_sub(reducers.into());
    let inputs = data::stamped_splits(&stores, &input, split_bytes, maps_max, text)
        .map_err(Failure::environment)?;
    let url = output.url().to_owned();
    let files = inputs.iter().flat_map(Split::files).map(|file| Stamp::split_off(file).0);
    if let Some(place) = files.chain([Cow::from(&url)]).find(|place| place.starts_with("memory:")) {
        let why = "each process has its own memory, so the workers cannot share this data";
        return Err(Failure::environment(format!("{place}: {why}")));
    }
    let mut spec = JobSpec {
        job,
        arguments,
        inputs,
        output: url,
        reducers,
        failures_max: failures,
        token: token(),
    };
    registry.prepare(&mut spec, &stores).map_err(Failure::environment)?;
    // `limits::check` also refuses an oversized specification, but the advice in its error text does not help
    // a job with many small files. That text cannot be improved: it is part of a response, which must be
    // identical on all replicas, even across releases. So give the better advice here.
    let bytes = limits::bytes(&spec);
    if bytes > limits::SPEC_BYTES_MAX && spec.inputs.len() as u64 <= maps_max {
        return Err(Failure::refused(format!(
            "the list of inputs and the arguments have {bytes} bytes together, the limit is {}; use fewer files, shorter paths, or a larger --split-bytes",
            limits::SPEC_BYTES_MAX
        )));
    }
    // Refuse an invalid job before the old results are deleted. The coordinator makes the same
    // check, but the command `run` reaches the coordinator only after the deletion.
    limits::check(&spec).map_err(Failure::refused)?;
    if is_to_be_cleared && let Some(input) = input_within(&spec, &output, &stores)? {
        let why = format!("the input {input} is in the output folder {name}");
        return Err(Failure::environment(why));
    }
    if is_foreign {
        return Err(not_empty());
    }
    Ok(Prepared { spec, is_to_be_cleared })
}

/// Says what to do about an output folder that is not empty. The advice must not destroy a person's files.
fn advice_for(contents: Contents) -> Option<String> {
    Some(match contents {
        Contents::Nothing => return None,
        Contents::Results => "it has the results of a job; choose another folder, or let --force delete them".to_owned(),
        Contents::Unfinished => {
            "a job has not finished there; choose another folder, or let --force delete its files if it has ended".to_owned()
        }
        Contents::Foreign(name) => format!(
            "it has files that no job has written, such as {}; choose a new folder",
            quoted(&name)
        ),
    })
}

/// Finds an input that would be deleted with the contents of the output folder.
fn input_within(
    spec: &JobSpec,
    output: &Location,
    stores: &Stores,
) -> Result<Option<String>, Failure> {
    let folder = format!("{}/", output.url().trim_end_matches('/'));
    // The paths of inputs and output may contain symbolic links, so compare the real paths.
    let real = output.local_path().and_then(|path| fs::canonicalize(path).ok());
    let leads_there = |path: &Path| {
        fs::canonicalize(path)
            .is_ok_and(|path| real.as_ref().is_some_and(|output| path.starts_with(output)))
    };
    let mut last = Cow::default();
    for file in spec.inputs.iter().flat_map(Split::files) {
        let (url, _) = Stamp::split_off(file);
        if last == url {
            continue;
        }
        last = url;
        let input = stores.locate(file).map_err(Failure::environment)?;
        // Also check the parent folders of the input. In `out/link/file`, `link` may be a symbolic
        // link from the output folder `out` to another folder. Clearing `out` would keep the file
        // but delete the link, so the job could no longer find its input.
        let is_there = input.local_path().is_some_and(|path| path.ancestors().any(leads_there));
        if is_there || input.url().starts_with(&folder) {
            return Ok(Some(input.name()));
        }
    }
    Ok(None)
}

pub(super) async fn submit(args: SubmitArgs, registry: Registry) -> Result<(), Failure> {
    let SubmitArgs { cluster, job, wait } = args;
    let clerk = if wait { cluster.clerk_reporting(true)? } else { cluster.clerk()? };
    let json = cluster.json;
    let prepared = prepare(job, registry).await?;
    // Ask first whether the coordinator has room for the job. Otherwise old results could be
    // deleted for a job that the coordinator then refuses.
    clerk.has_room(&prepared.spec).await?;
    let Prepared { spec, is_to_be_cleared } = prepared;
    if is_to_be_cleared {
        clear(spec.output.clone()).await?;
    }
    let spec = spawn_blocking(move || marked(spec)).await?;
    let maps = spec.inputs.len();
    let reducers = spec.reducers;
    let output = spec.output.clone();
    // If the job fails, the specification is needed to delete the intermediate files, so keep a copy. The
    // copy omits the list of inputs, which may be long and is not needed for the deletion.
    let left = JobSpec { inputs: Vec::new(), ..spec.clone() };
    let id = clerk.submit(spec.token, spec).await.inspect_err(|error| {
        if !matches!(error, ClerkError::Client(error) if error.may_take_effect()) {
            data::unmark(&Stores::new(), &left);
        }
    })?;
    let submitted = |failure: Failure| failure.after(&format!("job {id} was submitted"));
    if json && !wait {
        let text = json!({ "job": id.0, "maps": maps, "reducers": reducers, "output": output });
        return print_line(&text.to_string()).map_err(submitted);
    }
    if !json {
        let text = format!("job {id}: {maps} map tasks, {reducers} reduce tasks");
        print_line(&text).map_err(submitted)?;
    }
    if !wait {
        return Ok(());
    }
    let view = progress::follow(&clerk, id).await.map_err(|failure| {
        failure.after(&format!(
            "job {id} was submitted, but its state is unknown (`status {id}` asks again)"
        ))
    })?;
    let name = &view.summary.job;
    let failure = match &view.state {
        JobState::Unfinished | JobState::Succeeded => None,
        JobState::Failed(why) => {
            Some(format!("job {id} ({name}) failed: {}", progress::readable(why)))
        }
        JobState::Cancelled => Some(format!("job {id} ({name}) was cancelled")),
    };
    if let Some(failure) = failure {
        // Delete the intermediate files. Workers that do not yet know that the job has ended may
        // write more of them afterwards. These files stay.
        abandon(left).await;
        return Err(Failure::refused(failure));
    }
    let found = spawn_blocking(move || check_results(&left)).await?;
    found.map_err(|problem| Failure::refused(format!("job {id} is done, but {problem}")))?;
    let text = match json {
        true => super::jobs::view_json(&view).to_string(),
        false => format!("job {id} is done: the results are in {}", progress::place(&output)),
    };
    print_line(&text).map_err(|failure| failure.after(&format!("job {id} is done")))
}

/// Lets the workers check that they share the job's files.
fn marked(mut spec: JobSpec) -> JobSpec {
    if let Err(error) = data::mark(&Stores::new(), &mut spec) {
        let output = progress::place(&spec.output);
        tracing::warn!(
            "cannot check that the workers share {output}, because this command cannot write there: {error}"
        );
    }
    spec
}

/// Fails unless the results of a successful job are here.
fn check_results(spec: &JobSpec) -> Result<(), String> {
    let stores = Stores::new();
    data::unmark(&stores, spec);
    let output = progress::place(&spec.output);
    match Layout::new(&stores, spec).and_then(|layout| layout.is_published()) {
        Ok(true) => Ok(()),
        Ok(false) => Err(format!(
            "its results are not in {output} on this machine: the workers may not share this folder"
        )),
        Err(error) => Err(format!("its results in {output} cannot be checked: {error}")),
    }
}
