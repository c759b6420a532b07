//! Faulty clients: if the outcome of a put is unknown, they report a success or a failure.

use super::*;

/// The result that the client reports if the outcome of a put is unknown.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Believes {
    /// The client reports that the put had no effect. This client uses no session.
    No,
    /// The client reports that the put took effect. This client writes in a session, so the outcome
    /// of a put is unknown only if the session has expired or no answer came.
    Yes,
}

struct Overconfident {
    believes: Believes,
    clerks: Clients,
}

fn overconfident(believes: Believes) -> Overconfident {
    Overconfident { believes, clerks: Clients::default() }
}

#[async_trait]
impl Workload for Overconfident {
    type Machine = Store;
    type Model = StoreModel;

    fn model(&self, _: &Factory<Store>) -> StoreModel {
        StoreModel::default()
    }

    async fn operation(&self, session: &mut Session<Overconfident>) {
        let found = self.clerks.members().remove(&session.number());
        let member = found.unwrap_or_else(|| self.clerks.member(session));
        let key = "k";
        let found = self.clerks.read_version(session, &member, key).await;
        if let Some(version) = found {
            let value = self.clerks.draw_value(session);
            let request = register::Request::Put {
                key: key.to_owned(),
                value: Digest::of(&value),
                version: version.0,
            };
            let (believes, clerk) = match self.believes {
                Believes::No => (Ended::Failed, &member.clerk),
                Believes::Yes => {
                    let version = version.next().0;
                    let written = register::Reply::Written { version };
                    (Ended::Answered(Reply::Key(written)), &member.in_session)
                }
            };
            let call = async {
                match by_clerk(clerk, put(key, value, version)).await {
                    Ended::Maybe => believes,
                    told @ (Ended::Answered(_) | Ended::Failed) => told,
                }
            };
            session.record(Request::Key(request), call).await;
        }
        self.clerks.members().insert(session.number(), member);
    }
}

#[test]
fn checker_finds_client_that_treats_maybe_as_no() {
    let violated = found(store, || overconfident(Believes::No), None, 0);
    assert_eq!(violated.violation.checker, "linearizability");
}

#[test]
fn checker_finds_client_that_treats_maybe_as_yes() {
    let violated = found(store, || overconfident(Believes::Yes), None, 1);
    assert_eq!(violated.violation.checker, "linearizability");
}
