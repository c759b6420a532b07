//! `/v1/watch`: sends changes of keys as server-sent events.
//!
//! The id of an event is the position directly after it, in the form `revision.skip`. `skip` counts
//! the events of watched keys in this revision, up to and including this event. A client that
//! continues from the last id that it has seen, at any node, misses no event and gets none twice.
//!
//! If the requested history has been discarded, the node reports this with the event `compacted`. It cannot
//! use an HTTP error status for that, because an `EventSource` gives up after any status other than 200.

use std::time::Duration;

use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use axum::response::sse::Event as Sse;
use futures::stream::{self, StreamExt};
use raft_service::http::limits::WRITE_TIMEOUT;
use raft_service::http::{HttpError, Reservation, StreamPermit};
use serde::Deserialize;
use serde_json::{Value, json};

use super::events::{self, KEEP_ALIVE, LAST_EVENT_ID};
use super::request::{Parameters, only};
use super::{Node, error};
use crate::output::entry_json;
use crate::store::{Answer, Change, Changes, Cursor, Event, Query, Revision};

/// As text, an event takes at most this many times the size of its key and value, because the text
/// contains the value twice: as base64, and as escaped text. Only one event at a time is converted
/// to text.
const TEXT_FACTOR: usize = 5;

/// The memory that an event takes besides its key and value, in bytes.
const EVENT_OVERHEAD_BYTES: usize = 256;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct WatchParameters {
    #[serde(default)]
    prefix: String,
    from: Option<String>,
    /// Unused here, because `raft_service` checks the token before it calls the handler.
    #[serde(rename = "access_token")]
    _token: Option<String>,
}

/// Sends the events of all keys with a prefix. The stream starts at a given position, or after the
/// current revision.
pub(super) async fn get(
    node: Node,
    Parameters(WatchParameters { prefix, from, .. }): Parameters<WatchParameters>,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    let from = match only(&headers, &LAST_EVENT_ID)? {
        Some(id) => Some(place(str::from_utf8(id).unwrap_or_default(), "Last-Event-ID")?),
        None => from.map(|from| place(&from, "from")).transpose()?,
    };
    let is_event_source = events::is_event_source(&headers);
    match Watch::open(node, prefix, from).await {
        Ok((first, watch)) => Ok(stream_of(first, Some(watch))),
        Err(NoWatch::Compacted { oldest }) if is_event_source => {
            Ok(stream_of(vec![Item::Compacted(oldest)], None))
        }
        Err(NoWatch::Compacted { oldest }) => {
            let message = format!(
                "the history before revision {oldest} is no longer available; read the keys, and watch from the next revision on"
            );
            let error = HttpError::new(StatusCode::GONE, "compacted", message);
            Err(error.with("oldest", oldest.0))
        }
        Err(NoWatch::Failed(error)) => events::refuse(&headers, error),
    }
}

/// Returns a stream of the items in `first` and of the later events of `watch`.
fn stream_of(first: Vec<Item>, watch: Option<Watch>) -> Response {
    let rest = stream::unfold(watch, async |watch| {
        let mut watch = watch?;
        match watch.ask(KEEP_ALIVE).await {
            Ok(Changes::Events { events, next }) => {
                let items = watch.items(events, next);
                Some((items, Some(watch)))
            }
            Ok(Changes::Compacted { oldest }) => Some((vec![Item::Compacted(oldest)], None)),
            // The node is cut off, is stopping, or has too little memory for the events. The client
            // can continue at another node.
            Err(_) => None,
        }
    });
    let items = stream::iter([first]).chain(rest).flat_map(stream::iter);
    // An event is converted to text only when the client has read the events before it.
    events::response(items.map(Item::into_sse).boxed())
}

/// Why a watch was not opened.
enum NoWatch {
    /// The requested events are no longer available. The history starts at `oldest`.
    Compacted {
        oldest: Revision,
    },
    Failed(HttpError),
}

impl From<HttpError> for NoWatch {
    fn from(error: HttpError) -> NoWatch {
        NoWatch::Failed(error)
    }
}

/// An item of the stream.
enum Item {
    /// An event, and the position after it.
    Event(Event, Cursor),
    /// No watched key has changed up to this position. `None` if the position lies in the middle of a
    /// revision and so cannot be sent as an event id (see `Watch::items`).
    Nothing(Option<Cursor>),
    /// Earlier events are no longer available. The history starts at this revision.
    Compacted(Revision),
}

impl Item {
    fn into_sse(self) -> Sse {
        match self {
            Item::Event(event, place) => event_sse(&event, place),
            Item::Nothing(None) => Sse::default().comment(""),
            Item::Nothing(Some(place)) => Sse::default().comment("").id(id(place)),
            // The id makes an `EventSource` continue at the oldest available event.
            Item::Compacted(oldest) => {
                sse("compacted", &json!({ "oldest": oldest.0 })).id(id(Cursor::from(oldest)))
            }
        }
    }
}

/// The state of an open watch.
struct Watch {
    node: Node,
    prefix: String,
    /// The position at which the next query to the store starts. If the position comes from an
    /// answer of the store, its `skip` counts the events of all keys.
    next: Cursor,
    /// The position after the last event that the client has received. As in the id of an event,
    /// its `skip` counts only the events of watched keys.
    sent: Cursor,
    /// The memory reservation for the latest events. It is held until the client has read all of these
    /// events.
    reservation: Option<Reservation>,
    _permit: StreamPermit,
}

impl Watch {
    /// Opens a watch, and returns its first items. Without `from`, the watch starts after the
    /// current revision.
    async fn open(
        node: Node,
        prefix: String,
        from: Option<Cursor>,
    ) -> Result<(Vec<Item>, Watch), NoWatch> {
        let permit = node.caller.open_stream()?;
        let from = match from {
            Some(from) => from,
            None => Cursor::from(node.revision().await?.next()),
        };
        let mut watch = Watch::new(node, prefix, from, permit);
        match watch.ask(Duration::ZERO).await? {
            Changes::Events { events, next } => Ok((watch.items(events, next), watch)),
            Changes::Compacted { oldest } => Err(NoWatch::Compacted { oldest }),
        }
    }

    fn new(node: Node, prefix: String, from: Cursor, permit: StreamPermit) -> Watch {
        let next = Cursor::after_watched(from.revision, from.skip);
        Watch { node, prefix, next, sent: from, reservation: None, _permit: permit }
    }

    /// Asks the store for changes, and reserves memory for them. If there is too little memory, the
    /// changes are dropped, and the query is repeated once there is enough.
    async fn ask(&mut self, wait: Duration) -> Result<Changes, HttpError> {
        self.reservation = None;
        loop {
            let changes = self.ask_the_store(wait).await?;
            let bytes = bytes_of(&changes);
            if self.reservation.as_ref().is_some_and(|reservation| reservation.bytes() >= bytes) {
                return Ok(changes);
            }
            // The memory that was reserved is too small for the new changes, so it is released for
            // other requests.
            self.reservation = None;
            if let Ok(reservation) = self.node.caller.reserve(bytes) {
                self.reservation = Some(reservation);
                return Ok(changes);
            }
            drop(changes);
            // Other responses have used up the memory budget, so wait for them to release memory.
            // `WRITE_TIMEOUT` is the time limit because, within that time, the node disconnects any client
            // that does not read its response, and frees that response's memory.
            self.reservation = Some(self.node.caller.reserve_within(bytes, WRITE_TIMEOUT).await?);
        }
    }

    async fn ask_the_store(&self, wait: Duration) -> Result<Changes, HttpError> {
        let query = Query::Changes { prefix: self.prefix.clone(), from: self.next };
        let answer = self.node.caller.query_when_ready(query, wait).await?;
        let Answer::Changes(changes) = answer else { return Err(error::wrong_kind()) };
        Ok(changes)
    }

    /// Converts events to items of the stream, and updates the position.
    fn items(&mut self, events: Vec<Event>, next: Cursor) -> Vec<Item> {
        self.next = next;
        let mut items = Vec::with_capacity(events.len() + 1);
        for event in events {
            if event.revision != self.sent.revision {
                self.sent = Cursor::from(event.revision);
            }
            self.sent.skip = self.sent.skip.saturating_add(1);
            items.push(Item::Event(event, self.sent));
        }
        if items.is_empty() {
            // `next.skip` counts the events of all keys, but the id of an event counts only the
            // events of watched keys. The two counts agree only at the start of a revision, where
            // both are 0. So send the position only in that case.
            items.push(Item::Nothing(Some(next).filter(|next| next.skip == 0)));
        }
        items
    }
}

/// Returns the memory that the changes take, in bytes. Only one event at a time is converted to
/// text. So the result is the size of all events plus the size of the largest event as text.
fn bytes_of(changes: &Changes) -> usize {
    let Changes::Events { events, .. } = changes else { return 0 };
    let mut all = 0;
    let mut largest = 0;
    for Event { key, change, .. } in events {
        let value = match change {
            Change::Put(versioned) => versioned.value.len(),
            Change::Deleted { .. } => 0,
        };
        let bytes = EVENT_OVERHEAD_BYTES + key.len() + value;
        all += bytes;
        largest = bytes.max(largest);
    }
    all + TEXT_FACTOR * largest
}

impl Node {
    async fn revision(&self) -> Result<Revision, HttpError> {
        let query = Query::Scan { prefix: String::new(), after: None, limit: 0 };
        let answer = self.caller.query(query).await?;
        let Answer::Page(page) = answer else { return Err(error::wrong_kind()) };
        Ok(page.revision)
    }
}

fn event_sse(event: &Event, place: Cursor) -> Sse {
    let Event { revision, key, change } = event;
    let (name, data) = match change {
        Change::Put(versioned) => ("put", entry_json(key, versioned)),
        Change::Deleted { version } => {
            ("delete", json!({ "key": &**key, "version": version.0, "revision": revision.0 }))
        }
    };
    sse(name, &data).id(id(place))
}

fn sse(name: &str, data: &Value) -> Sse {
    Sse::default().event(name).data(raft_dashboard::ascii_json(data.to_string()))
}

pub(super) fn id(place: Cursor) -> String {
    format!("{}.{}", place.revision, place.skip)
}

/// Parses a position, `revision` or `revision.skip`.
pub(super) fn place(text: &str, name: &str) -> Result<Cursor, HttpError> {
    let (revision, skip) = text.split_once('.').unwrap_or((text, "0"));
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    let parsed = (is_number(revision) && is_number(skip))
        .then(|| revision.parse().ok().zip(skip.parse().ok()))
        .flatten();
    match parsed {
        Some((revision, skip)) => Ok(Cursor { revision: Revision(revision), skip }),
        None => {
            let message =
                format!("{name} must be a revision, or the id of an event (revision.skip)");
            Err(error::bad("bad-query", message))
        }
    }
}
