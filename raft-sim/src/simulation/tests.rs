use raft_rsm::NodeId;

use super::story::{CATCH_UP_MAX, catch_up};
use super::*;
use crate::event::Crash;
use crate::network::Conditions;
use crate::registers::{Registers, Write, Written};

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

/// Writes 20 versions of a register in a session at the node `id`. `first` is the current version.
async fn write_at(cluster: &Cluster<Registers>, id: NodeId, first: u64) {
    let session = cluster.replica(id).unwrap().forwarding().session();
    for version in first..first + 20 {
        let write = Write { register: 0, version, value: vec![0; 1_000] };
        let written = cluster.forward_in_session(id, &session, &write).await;
        assert_eq!(written, Ok(Written::Done(version + 1)));
    }
}

#[test]
fn cluster_works_on_datagrams_without_reports() {
    let scenario = |cluster: Cluster<Registers>| async move {
        cluster.network().hide_disconnections();
        cluster.network().set_conditions(Conditions { duplicate: 0.1, ..Conditions::unreliable() });
        let leader = cluster.wait_for_leader().await;
        let term = cluster.status(leader).unwrap().term;
        let follower = cluster.ids().into_iter().find(|id| *id != leader).unwrap();
        write_at(&cluster, follower, 0).await;
        cluster.sleep(Duration::from_secs(15)).await;
        assert_eq!(cluster.status(follower).unwrap().term, term, "lost packets cause no election");

        cluster.crash(leader, Crash::Killed);
        write_at(&cluster, follower, 20).await;
        for id in cluster.running() {
            cluster.replica(id).unwrap().snapshot().await.unwrap();
        }
        cluster.start(leader);
        cluster.sleep(Duration::from_secs(1)).await;
        write_at(&cluster, leader, 40).await;
        catch_up(&cluster.any).await;
    };
    let set_up = |setup: &mut NodeSetup| {
        setup.options.core.limits.kept_entries_max = 0;
        setup.options.snapshot_chunk_bytes = 100;
        // One call in five is lost, and costs at least a second.
        setup.options.request_timeout = Duration::from_mins(2);
    };
    for seed in 0..10 {
        let simulation = Simulation::new(seed).nodes(3).machine(Registers::default);
        let counts = simulation.scenario(set_up, scenario).unwrap().counts;
        assert_eq!(counts.network.disconnects, 0);
        assert!(counts.snapshots_installed > 0 && counts.network.lost > 0, "{counts:?}");
    }
}
