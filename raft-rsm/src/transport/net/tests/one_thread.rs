//! A caller that shares the thread of the sockets.

use std::sync::Arc;

use super::harness::{Backend, Node, backend, wait_until};
use super::{ONE, TWO, limits, packet_to};
use crate::Runtime;
use crate::runtime::event_loop::EventLoop;
use crate::runtime::event_loop::tests::threads_without;

#[test]
fn packet_just_before_a_shutdown_is_sent() {
    let event_loop = EventLoop::new(threads_without("standby")).unwrap();
    let node = Arc::new(Node::start(&Backend::Shared(event_loop.clone()), ONE, limits()));
    let other = Node::start(&backend::std(), TWO, limits());
    node.set_peers(&[(TWO, &other)]);
    node.send(packet_to(TWO, 1));
    wait_until(|| other.terms() == [1]);
    let last_task = async move {
        node.send(packet_to(TWO, 2));
        node.shutdown_async().await;
    };
    event_loop.spawn("test", Box::pin(last_task));
    wait_until(|| other.terms() == [1, 2]);
}
