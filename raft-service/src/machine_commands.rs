//! The commands `propose`, `query` and `subscribe`, which take and print JSON.

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::time::Duration;

use clap::{Args, Subcommand};
use futures::StreamExt;
use raft_rsm::{ClientError, StateMachine};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client::ClientArgs;
use crate::failure::Failure;
use crate::http::Consistency;
use crate::output::{print_line, stdout_outcome, write};
use crate::stdio::tell;

/// The time limit for closing a session. A session that is not closed expires by itself.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum size of a value on stdin, in bytes.
const STDIN_BYTES_MAX: u64 = 256 * 1024 * 1024;

#[derive(Debug, Subcommand)]
pub(crate) enum MachineCommand {
    /// Apply a command exactly once, and print the response as JSON
    Propose {
        #[command(flatten)]
        request: Request,
        /// Apply the command only once, even if several runs have this key. The nodes remember the
        /// key for --idempotency-key-age of `node`
        #[arg(long, value_name = "KEY")]
        idempotency_key: Option<String>,
    },
    /// Run a query, and print the answer as JSON
    Query {
        #[command(flatten)]
        request: Request,
        /// The consistency of the answer
        #[arg(long, value_enum, default_value = "linearizable")]
        consistency: Consistency,
    },
    /// Print the answer to a query as JSON, and another line whenever it changes
    Subscribe {
        #[command(flatten)]
        request: Request,
        /// Stop after this many answers
        #[arg(long, value_name = "N")]
        count: Option<u64>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Request {
    #[command(flatten)]
    client: ClientArgs,
    /// The command or the query as JSON, such as 5, null or {"Add":5}. A single word needs no
    /// quotes [default, and for -: read it from stdin]
    #[arg(value_name = "JSON", allow_negative_numbers = true)]
    value: Option<OsString>,
    /// Print an error as JSON too. The other output is always JSON
    #[arg(long)]
    json: bool,
}

impl MachineCommand {
    pub(crate) async fn run<M: StateMachine>(self) -> Result<(), Failure> {
        match self {
            MachineCommand::Propose { request, idempotency_key } => {
                propose::<M>(request, idempotency_key).await
            }
            MachineCommand::Query { request, consistency } => {
                let query = read(request.value, "query")?;
                let answer =
                    request.client.connect::<M>()?.query_with(&query, consistency.into()).await?;
                print_line(&to_json(&answer, "the answer")?)
            }
            MachineCommand::Subscribe { request, count } => subscribe::<M>(request, count).await,
        }
    }
}

async fn propose<M: StateMachine>(request: Request, key: Option<String>) -> Result<(), Failure> {
    let command = read(request.value, "command")?;
    let client = request.client.connect::<M>()?;
    let response: Result<_, ClientError> = match key {
        Some(key) => client.propose_once(key.as_bytes(), &command).await,
        None => {
            let session = client.session();
            let response = session.propose(&command).await;
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, session.close()).await;
            response
        }
    };
    print_line(&to_json(&response?, "the command was applied, but its response")?)
}

async fn subscribe<M: StateMachine>(request: Request, count: Option<u64>) -> Result<(), Failure> {
    let query = read(request.value, "query")?;
    let mut updates = request.client.connect::<M>()?.subscribe(&query);
    let mut left = count.unwrap_or(u64::MAX);
    let mut has_answered = false;
    while left > 0
        && let Some(update) = updates.next().await
    {
        match update {
            Ok(update) => {
                let line = to_json(&update.answer, "the answer")?;
                if let Err(error) = write(format!("{line}\n").as_bytes()) {
                    return stdout_outcome(error);
                }
                left -= 1;
                has_answered = true;
            }
            // Keep trying only if the subscription has had an answer. Before the first answer, a wrong
            // `--cluster` is a more likely cause of the error than an outage.
            Err(error) if error.ends_stream() || !has_answered => {
                return Err(Failure::environment(error));
            }
            Err(error) => tell(&format!("note: {error}; still trying")),
        }
    }
    Ok(())
}

fn read<T: DeserializeOwned + Serialize>(
    argument: Option<OsString>,
    name: &str,
) -> Result<T, Failure> {
    let text = match argument.filter(|argument| argument != "-") {
        Some(argument) => crate::text::read(argument.as_encoded_bytes(), u64::MAX),
        None => {
            if io::stdin().is_terminal() {
                tell(&format!("Type the {name}, and end it with Ctrl-D."));
            }
            crate::text::read(io::stdin(), STDIN_BYTES_MAX)
        }
    };
    let text =
        text.map_err(|error| Failure::environment(format!("cannot read the {name}: {error}")))?;
    if text.is_empty() {
        let problem = format!("the {name} is missing; give it as an argument or on stdin");
        return Err(Failure::environment(problem));
    }
    let crate::json::Parsed { value, .. } =
        crate::json::parse(&with_quotes(text.as_bytes()), crate::json::echo).map_err(|error| {
            Failure::environment(format!("this is no {name} of the service in JSON: {error}"))
        })?;
    Ok(value)
}

/// Turns a single word into a JSON string, which is how serde represents an enum variant without fields.
fn with_quotes(json: &[u8]) -> Vec<u8> {
    let word = json.trim_ascii();
    let is_word = word.first().is_some_and(u8::is_ascii_alphabetic)
        && word.iter().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(byte))
        && !matches!(word, b"null" | b"true" | b"false");
    if is_word { [b"\"", word, b"\""].concat() } else { json.to_vec() }
}

fn to_json(value: &impl Serialize, what: &str) -> Result<String, Failure> {
    crate::json::write(value)
        .map_err(|error| Failure::environment(format!("{what} has no form in JSON: {error}")))
}
