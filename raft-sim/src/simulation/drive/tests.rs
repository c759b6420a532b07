use std::future::{pending, poll_fn};
use std::task::Poll;

use async_trait::async_trait;

use super::*;
use crate::registers::{ReadsAndWrites, Registers};
use crate::workload::{Factory, Session, Workload};
use crate::{Faults, Simulation};

/// Clients whose operations never end.
#[derive(Copy, Clone)]
enum Endless {
    Waits,
    Spins,
}

#[async_trait]
impl Workload for Endless {
    type Machine = Registers;
    type Model = <ReadsAndWrites as Workload>::Model;

    fn model(&self, machine: &Factory<Registers>) -> Self::Model {
        ReadsAndWrites::default().model(machine)
    }

    async fn operation(&self, _: &mut Session<Endless>) {
        match self {
            Endless::Waits => pending().await,
            Endless::Spins => {
                let spin = poll_fn(|context| {
                    context.waker().wake_by_ref();
                    Poll::Pending
                });
                spin.await
            }
        }
    }
}

fn problem_of(machine: fn() -> Registers, clients: Endless) -> String {
    let simulation = Simulation::new(1).nodes(3).clients(1).faults(Faults::none());
    let simulation = simulation.duration(Duration::from_secs(1));
    simulation.machine(machine).workload(clients).run().unwrap_err().to_string()
}

#[test]
fn run_with_endless_operation_names_the_client() {
    let problem = problem_of(Registers::default, Endless::Waits);
    assert!(problem.contains("violation of liveness at 601."), "{problem}");
    assert!(problem.contains("the operation of client 0 does not end"), "{problem}");
}

#[test]
fn run_with_spinning_task_names_the_task() {
    let problem = problem_of(Registers::default, Endless::Spins);
    let expected = "virtual time stands still: the task `client` of the simulator ran last";
    assert!(problem.contains(expected), "{problem}");
}

#[test]
fn run_with_looping_state_machine_names_the_node() {
    STEP_SECONDS.set(3);
    let looping = || loop {
        thread::park();
    };
    let problem = problem_of(looping, Endless::Waits);
    assert!(problem.contains("the task `start` of node "), "{problem}");
    assert!(problem.contains("has not returned for 3 s"), "{problem}");
}
