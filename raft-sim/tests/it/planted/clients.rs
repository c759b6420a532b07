//! Clients that misinterpret a command of unknown outcome.

use async_trait::async_trait;
use raft_sim::history::Ended;
use raft_sim::model::machine::{MachineModel, Request};
use raft_sim::workload::Factory;
use raft_sim::{Session, Workload};

use super::accounts::{Accounts, draw, requests};

/// How the client treats a command of unknown outcome.
#[derive(Copy, Clone, Debug)]
pub(crate) enum Maybe {
    /// The client sends the command again, and records both transmissions as one operation.
    Repeated,
    /// The client records the command as failed.
    TakenForNo,
}

#[async_trait]
impl Workload for Maybe {
    type Machine = Accounts;
    type Model = MachineModel<Accounts>;

    fn model(&self, machine: &Factory<Accounts>) -> MachineModel<Accounts> {
        Workload::model(&requests(), machine)
    }

    async fn operation(&self, session: &mut Session<Maybe>) {
        let command = draw(session.random());
        let client = session.client();
        let maybe = *self;
        let input = Request::command::<Accounts>(&command).unwrap();
        let call = async move {
            loop {
                match (client.propose(&command).await, maybe) {
                    (Ok(balance), _) => {
                        return Ended::Answered(postcard::to_allocvec(&balance).unwrap().into());
                    }
                    (Err(error), Maybe::Repeated) if error.may_take_effect() => {}
                    (Err(_), Maybe::Repeated | Maybe::TakenForNo) => return Ended::Failed,
                }
            }
        };
        session.record(input, call).await;
    }
}
