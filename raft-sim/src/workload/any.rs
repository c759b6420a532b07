//! A workload and its sessions as trait objects, so that the phases and checks of a run are compiled only once.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures::future::BoxFuture;
use raft_rsm::ClientOptions;

use super::{Factory, Requests, Session, Shared, Workload};
use crate::checkers::linearizability::{STEPS_MAX, Verdict, check_with};
use crate::cluster::{AnyCluster, Cluster};
use crate::event::Digest;
use crate::history::History;
use crate::model::Model;
use crate::model::machine::AnyMachine;
use crate::random::Random;
use crate::recorder::Recorder;

type HistoryOf<S> = History<<S as Model>::Input, <S as Model>::Output>;

/// The workload of a run, with its model and the history of its operations.
pub(crate) struct Modelled<W: Workload> {
    workload: W,
    pub(super) model: W::Model,
    history: Mutex<HistoryOf<W::Model>>,
}

impl<W: Workload> Modelled<W> {
    pub(crate) fn new(workload: W, machine: &Factory<W::Machine>) -> Modelled<W> {
        let model = workload.model(machine);
        Modelled { workload, model, history: Mutex::default() }
    }

    pub(super) fn history(&self) -> MutexGuard<'_, HistoryOf<W::Model>> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A [`Modelled`] workload without its types.
pub(crate) trait AnyWorkload: Send + Sync {
    /// Creates the client with this number.
    fn session(
        self: Arc<Self>,
        number: u64,
        cluster: AnyCluster,
        random: Random,
        shared: Arc<Shared>,
    ) -> Box<dyn AnySession>;

    /// Checks whether the history is linearizable.
    fn verdict(&self, cluster: &AnyCluster, recorder: &Recorder) -> Verdict;

    /// Like [`Workload::subscription`], but serializes the query.
    fn subscription(&self, random: &mut Random) -> Option<Vec<u8>>;

    /// Returns whether the user has said which queries are meant for subscriptions.
    fn names_subscriptions(&self) -> bool;

    /// See [`Workload::judge`].
    fn judge(&self, cluster: &AnyCluster) -> Result<(), String>;

    /// See [`Workload::counts`].
    fn counts(&self) -> BTreeMap<String, u64>;

    /// See [`Workload::state`].
    fn state(&self, machine: &dyn AnyMachine) -> Option<Digest>;
}

impl<W: Workload> AnyWorkload for Modelled<W> {
    fn session(
        self: Arc<Self>,
        number: u64,
        cluster: AnyCluster,
        random: Random,
        shared: Arc<Shared>,
    ) -> Box<dyn AnySession> {
        let cluster = Cluster::of(cluster);
        let client = cluster.client(number, ClientOptions::default());
        Box::new(Session {
            number,
            client,
            cluster,
            random,
            begun: 0,
            must_be_answered: false,
            at_node: None,
            shared,
            modelled: self,
        })
    }

    fn verdict(&self, cluster: &AnyCluster, recorder: &Recorder) -> Verdict {
        let history = self.history().with_stale_calls_first();
        let verdict = self.model.judge_by_log(&cluster.log(), &history);
        let search = || check_with(&self.model, &history, &recorder.applications(), STEPS_MAX);
        verdict.unwrap_or_else(search)
    }

    fn subscription(&self, random: &mut Random) -> Option<Vec<u8>> {
        postcard::to_allocvec(&self.workload.subscription(random)?).ok()
    }

    fn names_subscriptions(&self) -> bool {
        let workload: &dyn Any = &self.workload;
        workload.downcast_ref::<Requests<W::Machine>>().is_none_or(|it| it.may_subscribe.is_some())
    }

    fn judge(&self, cluster: &AnyCluster) -> Result<(), String> {
        self.workload.judge(&Cluster::<W::Machine>::of(cluster.clone()).told())
    }

    fn counts(&self) -> BTreeMap<String, u64> {
        self.workload.counts()
    }

    fn state(&self, machine: &dyn AnyMachine) -> Option<Digest> {
        self.workload.state(machine.typed())
    }
}

/// A [`Session`] without the type of its workload.
pub(crate) trait AnySession: Send {
    fn random(&mut self) -> &mut Random;

    fn all_faults_have_ended(&mut self);

    /// Does the next operation of the client.
    fn operate(&mut self) -> BoxFuture<'_, ()>;
}

impl<W: Workload> AnySession for Session<W> {
    fn random(&mut self) -> &mut Random {
        &mut self.random
    }

    fn all_faults_have_ended(&mut self) {
        self.must_be_answered = true;
    }

    fn operate(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.shared.begin_operation(self.number);
            Arc::clone(&self.modelled).workload.operation(self).await;
            self.shared.end_operation(self.number);
        })
    }
}
