//! Runs three cores of another library in one thread, as `CoreCluster` does for this library.

use anyhow::{Result, bail};
use bytes::Bytes;

use super::Node;
use crate::Counter;
use crate::service::contestant::{Cores, Settings};
use crate::service::load::PAYLOAD_BYTES;

pub(crate) struct Lockstep<N: Node> {
    nodes: Vec<N>,
    leader: usize,
    /// For each node, whether it has had an input since it was last drained.
    has_input: [bool; 3],
    in_flight: Vec<N::Message>,
}

impl<N: Node> Lockstep<N> {
    /// Elects a leader in simulated time.
    fn elected(settings: Settings, batch: usize) -> Result<Self> {
        let nodes = (0..3).map(|node| N::new(node, settings, batch));
        let nodes = nodes.collect::<Result<_>>()?;
        let mut cores = Lockstep { nodes, leader: 0, has_input: [true; 3], in_flight: Vec::new() };
        for _attempt in 0..10 {
            for _ in 0..5 * settings.election_millis / N::TICK_MILLIS {
                cores.nodes.iter_mut().for_each(N::tick);
                cores.has_input = [true; 3];
                cores.settle();
            }
            if let Some(leader) = cores.nodes.iter().position(N::leads) {
                return Ok(Lockstep { leader, ..cores });
            }
        }
        bail!("no node leads")
    }

    fn settle(&mut self) {
        while self.has_input != [false; 3] {
            for (node, has_input) in self.nodes.iter_mut().zip(&mut self.has_input) {
                if std::mem::take(has_input) {
                    node.drain(|message| self.in_flight.push(message));
                }
            }
            for message in self.in_flight.drain(..) {
                let to = N::recipient(&message);
                self.nodes[to].receive(message);
                self.has_input[to] = true;
            }
        }
    }
}

impl<N: Node> Cores for Lockstep<N> {
    fn start(batch: usize) -> Result<Self> {
        Lockstep::elected(Settings::steady(PAYLOAD_BYTES), batch)
    }

    fn commit(&mut self, commands: impl Iterator<Item = Bytes>) -> Result<()> {
        self.nodes[self.leader].propose(commands)?;
        self.has_input[self.leader] = true;
        self.settle();
        Ok(())
    }

    fn counters(&self) -> Vec<Counter> {
        self.nodes.iter().map(N::counter).collect()
    }
}
