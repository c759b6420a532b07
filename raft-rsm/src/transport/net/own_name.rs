//! Reopens the port when the node's host name starts to resolve to a different IP address.
//!
//! A port is bound to an IP address, not to a name, whereas the peers resolve the name on each dial. If the
//! port stayed on the old address, the peers could no longer reach the node, although the node is up and
//! passes its health checks.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::accepted::PacedListener;
use super::endpoint::Endpoint;
use super::incoming::accept_connections;
use super::socket::Port;
use crate::sync::lock;
use crate::transport::TcpOptions;
use crate::transport::listen::is_public;

const LOOK_UP_AGAIN: Duration = Duration::from_secs(5);

/// Runs until the transport stops. `bound` is the address that the port is currently bound to.
pub(super) async fn follow_own_name(
    endpoint: Arc<Endpoint>,
    mut options: TcpOptions,
    mut bound: SocketAddr,
) {
    let context = &endpoint.context;
    let name = std::mem::take(&mut options.listen);
    while context.unless_stopped(context.runtime.sleep(LOOK_UP_AGAIN)).await.is_some() {
        let look_up = context.resolver.resolve(&name, LOOK_UP_AGAIN, &*context.runtime);
        // A failed lookup does not mean that the address has changed, so keep the port as it is.
        let Some(Ok(mut found)) = context.unless_stopped(look_up).await else { continue };
        // A port on a public address must not move to a loopback address, where other machines could no
        // longer reach the node. A port on a loopback address must not move to a public address, as that
        // would expose the port to other machines. So keep only addresses of the same kind as `bound`.
        found.retain(|address| is_public(address) == is_public(&bound));
        if found.iter().any(|address| address.ip() == bound.ip()) {
            continue;
        }
        for address in found.into_iter().map(|address| SocketAddr::new(address.ip(), bound.port()))
        {
            options.listen = address.to_string();
            let me = endpoint.identity.node;
            match context.network.listen(&options) {
                Ok(Port { listener, .. }) => {
                    tracing::warn!(%me, name, %address, "the own name has a new address; listening there");
                    replace_listener(&endpoint, PacedListener::new(listener));
                    bound = address;
                    break;
                }
                Err(error) if context.may_warn("own name") => {
                    tracing::warn!(%me, name, %address, %error, "cannot listen on the new address of the own name");
                }
                Err(_) => {}
            }
        }
    }
}

fn replace_listener(endpoint: &Arc<Endpoint>, listener: PacedListener) {
    // The endpoint has no listener once the shutdown has begun, and must not get a new one.
    if let Some(current) = &mut *lock(&endpoint.listener) {
        std::mem::replace(current, Arc::new(listener)).stop();
        let accept = accept_connections(Arc::clone(endpoint), Arc::clone(current));
        endpoint.context.spawn("net-accept", accept);
    }
}
