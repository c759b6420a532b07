use super::story::{CATCH_UP_MAX, catch_up};
use super::*;
use crate::event::Crash;
use crate::registers::Registers;

#[test]
fn run_waits_for_slow_member_but_not_for_stuck_one() {
    for (seconds, catches_up) in [(6, true), (60, false)] {
        let simulation = Simulation::new(1).nodes(3).machine(Registers::default);
        let scenario = |cluster: Cluster<Registers>| async move {
            cluster.sleep(Duration::from_secs(3)).await;
            let slow = cluster.ids().into_iter().find(|id| Some(*id) != cluster.leader()).unwrap();
            cluster.set_up(slow, |setup| {
                setup.options.core.limits.applying_entries_max = 1;
                setup.apply_time = Duration::from_secs(seconds)..Duration::from_secs(seconds + 1);
            });
            cluster.crash(slow, Crash::Killed);
            cluster.start(slow);
            cluster.sleep(Duration::from_secs(1)).await;
            let began = cluster.now();
            catch_up(&cluster.any).await;
            let status = cluster.status(slow).unwrap();
            assert_eq!(status.applied == status.last.index, catches_up);
            assert_eq!(cluster.now() - began > CATCH_UP_MAX, catches_up);
        };
        simulation.scenario(|_| (), scenario).unwrap();
    }
}
