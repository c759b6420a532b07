//! State machines that wrap the store with a table of the last response to each client. Most of
//! these tables are faulty. The clients resend every command until it is answered, and rely on the
//! table to reject duplicates.

use std::io::{self, Read};

use raft_rsm::{Context, SnapshotView};
use test_support::seeds;

use super::*;

/// The fault of the table.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Fault {
    None,
    /// The table is missing in snapshots.
    NotInSnapshot,
    /// A full table evicts the client that has been idle longest.
    EvictsTheOldest,
}

/// The maximum number of clients in a table with the fault [`Fault::EvictsTheOldest`].
const CLIENTS_MAX: usize = 2;

/// A client, the number of its last command, and the response.
type Remembered = (u64, u64, Response);

struct Remembering {
    store: Store,
    fault: Fault,
    /// The last response to each client, the oldest first.
    table: Vec<Remembered>,
}

fn remembering(fault: Fault) -> impl Fn() -> Remembering + Send + Sync + Copy + 'static {
    move || Remembering { store: store(), fault, table: Vec::new() }
}

impl StateMachine for Remembering {
    type Command = (u64, u64, Command);
    type Response = Response;
    type Query = Query;
    type Answer = Answer;

    fn apply(&mut self, context: &Context, command: (u64, u64, Command)) -> Response {
        let (client, number, command) = command;
        if let Some((_, last, response)) = self.table.iter().find(|(other, ..)| *other == client)
            && *last >= number
        {
            return response.clone();
        }
        let response = self.store.apply(context, command);
        self.table.retain(|(other, ..)| *other != client);
        self.table.push((client, number, response.clone()));
        if self.fault == Fault::EvictsTheOldest && self.table.len() > CLIENTS_MAX {
            self.table.remove(0);
        }
        response
    }

    fn advance(&mut self, context: &Context) {
        self.store.advance(context);
    }

    fn query(&self, query: Query) -> Answer {
        self.store.query(query)
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        let store = self.store.snapshot();
        let table = match self.fault {
            Fault::NotInSnapshot => Vec::new(),
            Fault::None | Fault::EvictsTheOldest => self.table.clone(),
        };
        Box::new(move |image: &mut dyn io::Write| {
            let table = postcard::to_allocvec(&table).map_err(io::Error::other)?;
            image.write_all(&(table.len() as u64).to_le_bytes())?;
            image.write_all(&table)?;
            store.write_to(image)
        })
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        let mut len = [0; 8];
        image.read_exact(&mut len)?;
        let mut table = Vec::new();
        image.take(u64::from_le_bytes(len)).read_to_end(&mut table)?;
        self.table = postcard::from_bytes(&table).map_err(io::Error::other)?;
        self.store.restore(image)
    }
}

/// Clients that put and delete keys, and rely on the table of responses to reject duplicates.
#[derive(Default)]
struct Trusting;

#[async_trait]
impl Workload for Trusting {
    type Machine = Remembering;
    type Model = StoreModel;

    fn model(&self, _: &Factory<Remembering>) -> StoreModel {
        StoreModel::default()
    }

    async fn operation(&self, session: &mut Session<Trusting>) {
        let key = format!("k{}", session.random().index(2));
        let client = session.client();
        let get = register::Request::Get { key: key.clone() };
        let found = session.record(Request::Key(get), async {
            match client.query(&Query::Get { key: key.clone() }).await {
                Ok(Answer::Value(found)) => of_key(read(Ok(found))),
                Ok(_) | Err(_) => Ended::Failed,
            }
        });
        let Ended::Answered(Reply::Key(register::Reply::Value(found))) = found.await else {
            return;
        };
        let version = found.map_or(0, |(version, _)| version);
        let value = Bytes::from(format!("{}/{}", session.number(), session.begun()));
        let (command, request) = if version > 0 && session.random().chance(0.5) {
            let version = Some(version);
            let request = register::Request::Delete { key: key.clone(), version };
            (Command::Delete { key, version: version.map(Version) }, request)
        } else {
            let digest = Digest::of(&value);
            let request = register::Request::Put { key: key.clone(), value: digest, version };
            (put(&key, value, Version(version)), request)
        };
        let command = (session.number(), session.begun(), command);
        let call = async {
            match client.propose_until_answered(&command).await {
                Ok(told) => answered(told.response),
                Err(error) => command_failed(&error),
            }
        };
        session.record(Request::Key(request), call).await;
    }
}

#[test]
fn correct_session_table_passes_simulation() {
    // The clients resend commands, so the log can contain a command once for each transmission. The
    // exactly-once checker must accept this.
    for seed in seeds(0..20) {
        let run = Simulation::new(seed).bounds(bounds()).machine(remembering(Fault::None));
        run.workload(Trusting).run().unwrap_or_else(|failure| panic!("{failure}"));
    }
}

#[test]
fn checker_finds_session_table_missing_in_snapshot() {
    let first = ["state machine safety", "linearizability", "same state"];
    let violated = found(remembering(Fault::NotInSnapshot), Trusting::default, None, 4);
    assert!(first.contains(&&*violated.violation.checker), "{violated}");
    let alone =
        found(remembering(Fault::NotInSnapshot), Trusting::default, Some("linearizability"), 36);
    assert_eq!(alone.violation.checker, "linearizability");
}

#[test]
fn checker_finds_session_table_that_evicts_oldest_client() {
    let violated = found(remembering(Fault::EvictsTheOldest), Trusting::default, None, 1);
    assert_eq!(violated.violation.checker, "linearizability");
}
