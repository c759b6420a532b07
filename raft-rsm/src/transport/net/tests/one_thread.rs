//! A caller that shares the thread of the sockets.

use std::sync::Arc;

use super::harness::{Backend, Node, backend, wait_until};
use super::{ONE, TWO, limits, packet_to};
use crate::runtime::event_loop::tests::threads_without;
use crate::transport::net::socket::NodeNetwork;

#[test]
fn packet_just_before_a_shutdown_is_sent() {
    let network = NodeNetwork::new(threads_without("standby")).unwrap();
    let node = Arc::new(Node::start(&Backend::Polled(network.clone()), ONE, limits()));
    let other = Node::start(&backend::std(), TWO, limits());
    node.set_peers(&[(TWO, &other)]);
    node.send(packet_to(TWO, 1));
    wait_until(|| other.terms() == [1]);
    let last_task = async move {
        node.send(packet_to(TWO, 2));
        node.shutdown_async().await;
    };
    network.runtime().spawn("test", Box::pin(last_task));
    wait_until(|| other.terms() == [1, 2]);
}
