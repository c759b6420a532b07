//! Session order: the effects of an ordered session are those of its first calls, in the order of the calls.
//!
//! Linearizability allows any order for calls that overlap. So this checker compares the calls of each session with
//! a *log*, which is the list of the applied commands of one register or one group.

use raft_rsm::ClientError;

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Call {
    /// A command with a number that is unique in the run.
    Command(u64),
    /// A command that no node admits.
    Inadmissible,
    Query,
    Close,
}

/// The result of a command or a query is the length that the log had just after it.
pub(crate) type CallResult = Result<usize, ClientError>;

/// The calls of one ordered session. The result is `None` if the caller has dropped the future.
#[derive(Debug, Default)]
pub(crate) struct SessionOrder {
    pub(crate) calls: Vec<(Call, Option<CallResult>)>,
}

/// Returns whether a command with this error fails its session.
pub(crate) fn fails_session(error: &ClientError) -> bool {
    !is_refusal(error) && !matches!(error, ClientError::Unreadable { .. })
}

fn is_refusal(error: &ClientError) -> bool {
    use ClientError::{NotAdmitted, Refused, TooLarge};
    matches!(error, NotAdmitted { .. } | Refused { .. } | TooLarge { .. })
}

impl SessionOrder {
    /// An answered query must see each earlier command that is ever applied. So a query after a close also shows
    /// that no old command takes effect after that close.
    ///
    /// If the nodes `may_refuse` any command, a command whose future was dropped may be missing from the log.
    pub(crate) fn check(&self, log: &[u64], may_refuse: bool) -> Result<(), String> {
        // The lengths of the log after the latest command, and after any call. Adjacent queries have no order.
        let mut written = 0;
        let mut reached = 0;
        // Since the latest close: a command that is not in the log, and a call that has failed the session.
        let mut missing = None;
        let mut failed = None;
        for (at, (call, result)) in self.calls.iter().enumerate() {
            let require = |holds: bool, rule: &str| match holds {
                true => Ok(()),
                false => Err(format!("call {at} of a session, {call:?} with {result:?}, {rule}")),
            };
            let length = result.as_ref().and_then(|it| it.as_ref().ok().copied());
            let error = result.as_ref().and_then(|it| it.as_ref().err());
            if *call == Call::Close {
                (missing, failed) = if length.is_some() { (None, None) } else { (missing, failed) };
                continue;
            }
            require(length.and(failed).is_none(), "succeeds in a failed session")?;
            let end = match call {
                Call::Command(number) => {
                    let end = log.iter().position(|it| it == number).map(|at| at + 1);
                    let last_end = log.iter().rposition(|it| it == number).map(|at| at + 1);
                    require(end == last_end, "is applied twice")?;
                    require(length.is_none() || length == end, "is not in the log at that place")?;
                    let is_unreadable = matches!(error, Some(ClientError::Unreadable { .. }));
                    require(end.is_some() || !is_unreadable, "is not applied")?;
                    let is_definite = error.is_some_and(|it| !it.may_take_effect());
                    require(end.is_none() || !is_definite, "is applied")?;
                    let is_refused =
                        error.is_some_and(is_refusal) || (may_refuse && result.is_none());
                    missing = missing.or((end.is_none() && !is_refused).then_some(at));
                    require(end.is_none_or(|end| end > reached), "overtakes an earlier call")?;
                    written = end.unwrap_or(written);
                    end
                }
                Call::Query | Call::Inadmissible | Call::Close => length,
            };
            if let Some(end) = end {
                require(end >= written, "does not see an earlier command")?;
                require(missing.is_none(), "follows a command that is never applied")?;
                reached = reached.max(end);
            }
            failed = failed.or(error.filter(|it| *call != Call::Query && fails_session(it)));
        }
        Ok(())
    }
}

#[test]
fn session_order_reports_each_broken_rule() {
    use Call::{Close, Command, Query};
    let check = |calls: &[(Call, Option<CallResult>)], log: &[u64]| {
        SessionOrder { calls: calls.to_vec() }.check(log, false).err().unwrap_or_default()
    };
    let maybe = || Some(Err(ClientError::Maybe { reason: String::new() }));
    let dropped = [(Command(1), None), (Command(2), None)];
    let closed =
        [(Command(1), maybe()), (Close, Some(Ok(0))), (Query, Some(Ok(0))), (Command(2), None)];
    assert_eq!([check(&dropped, &[1, 9, 2]), check(&closed, &[2])], ["", ""]);
    for (problem, words) in [
        (check(&dropped, &[2, 1]), "overtakes"),
        (check(&dropped, &[2]), "never applied"),
        (check(&dropped, &[1, 2, 1]), "twice"),
        (check(&closed, &[1, 2]), "does not see"),
        (check(&[(Query, Some(Ok(1))), (Command(1), None)], &[1]), "overtakes"),
        (check(&[(Command(1), maybe()), (Command(2), Some(Ok(2)))], &[1, 2]), "failed session"),
        (check(&[(Command(1), Some(Err(ClientError::SessionExpired)))], &[1]), "is applied"),
    ] {
        assert!(problem.contains(words), "{words}: {problem}");
    }
}
