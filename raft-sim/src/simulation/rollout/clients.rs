//! Clients that must get right results before any node has a changed program, also during faults.

use std::time::Duration;

use futures::FutureExt;
use futures::future::{select, try_join};
use raft_rsm::{ClientError, ClientOptions};

use super::{PAUSE, Story};
use crate::cluster::Cluster;
use crate::edited::{Command, Swapped};
use crate::hash_table::HashTables;

impl Story {
    /// Returns the first wrong result before `end`.
    pub(super) async fn run_careless_clients(&self, end: Duration) -> Result<(), String> {
        let both = try_join(self.send_swapped_variants(), self.repeat_in_other_orders());
        let left = end.saturating_sub(self.cluster.now());
        let ended = self.cluster.sleep(left).map(|()| Ok(((), ())));
        select(both.boxed(), ended.boxed()).await.factor_first().0.map(drop)
    }

    async fn send_swapped_variants(&self) -> Result<(), String> {
        let connect =
            || Cluster::<Swapped>::of(self.cluster.clone()).client(1, ClientOptions::default());
        let mut client = connect();
        for attempt in 0_u64.. {
            let result = client.propose(&Swapped::Plain).await;
            if result.is_ok() || self.guard.any_conduct(|it| it.has_applied_affected) {
                return Err(
                    "a node has misread the command of a client with other types".to_owned()
                );
            }
            if matches!(result, Err(ClientError::Refused { .. } | ClientError::NotAdmitted { .. }))
            {
                self.guard.count("refusals of clients with other types");
            }
            if attempt % 3 == 2 {
                client = connect();
            }
            self.cluster.sleep(2 * PAUSE).await;
        }
        Ok(())
    }

    async fn repeat_in_other_orders(&self) -> Result<(), String> {
        for number in 0_u64.. {
            self.cluster.sleep(2 * PAUSE).await;
            for order in 0..2 {
                let command = Command::Unordered(HashTables::in_order(order));
                match self.client.propose_once(&number.to_le_bytes(), &command).await {
                    Err(ClientError::NameTaken) => {
                        return Err(
                            "a repetition in another order counts as another command".to_owned()
                        );
                    }
                    Ok(_) if order > 0 => self.guard.count("repetitions in another order"),
                    Ok(_) | Err(_) => {}
                }
            }
        }
        Ok(())
    }
}
