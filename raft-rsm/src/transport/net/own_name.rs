//! Moves the port when the node's host name starts to resolve to other IP addresses.
//!
//! A port is bound to IP addresses, not to a name, whereas the peers resolve the name on each dial. If the
//! port stayed on the old addresses, the peers could no longer reach the node, although the node is up and
//! passes its health checks.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::context::Context;
use super::socket::TcpPort;

const LOOK_UP_AGAIN: Duration = Duration::from_secs(5);

/// Runs until the transport stops. The reference to the port is weak, so that this task does not keep the port
/// open during a shutdown.
pub(super) async fn follow_own_name(context: Arc<Context>, name: String, port: Weak<TcpPort>) {
    while context.unless_stopped(context.runtime.sleep(LOOK_UP_AGAIN)).await.is_some() {
        let look_up = context.resolver.resolve(&name, LOOK_UP_AGAIN, &*context.runtime);
        // A failed lookup does not mean that the addresses have changed, so keep the port as it is.
        let Some(Ok(found)) = context.unless_stopped(look_up).await else { continue };
        let Some(port) = port.upgrade() else { return };
        port.follow(&name, found, &context.network);
    }
}
