use std::io::Write;
use std::net::{TcpListener, TcpStream};

use futures::executor::block_on;

use super::*;
use crate::runtime::ThreadRuntime;
use crate::runtime::event_loop::EventLoop;

const SHORT: Duration = Duration::from_millis(1);

/// Returns a socket whose loop has no task, and so reports no event. A blocking socket is connected to it.
fn pair() -> (Socket, TcpStream) {
    let event_loop = EventLoop::new(Arc::new(ThreadRuntime::new())).unwrap();
    let port = TcpListener::bind("127.0.0.1:0").unwrap();
    let other = TcpStream::connect(port.local_addr().unwrap()).unwrap();
    let accept = || {
        let listener = mio::listen(event_loop.clone(), port.try_clone().unwrap()).unwrap();
        poll_fn(|cx| listener.poll_accept(cx)).now_or_never()
    };
    let stream = test_support::eventually("a connection", accept).unwrap();
    (Socket::new(stream, Arc::new(event_loop)), other)
}

#[test]
fn read_times_out_only_if_no_data_has_arrived() {
    let (socket, mut other) = pair();
    let mut decoder = FrameDecoder::new(100);
    assert!(is_timeout(&block_on(socket.read(&mut decoder, SHORT)).unwrap_err()));
    other.write_all(b"ab").unwrap();
    let read = || block_on(socket.read(&mut decoder, SHORT)).ok();
    assert_eq!(test_support::eventually("the data", read), 2);
}

#[test]
fn short_wait_does_not_use_the_timer_of_a_long_one() {
    let (socket, _other) = pair();
    let mut decoder = FrameDecoder::new(100);
    assert!(socket.read(&mut decoder, Duration::MAX).now_or_never().is_none());
    assert!(is_timeout(&block_on(socket.read(&mut decoder, SHORT)).unwrap_err()));
}

#[test]
fn long_wait_outlasts_the_timer_of_a_short_one() {
    let (socket, _other) = pair();
    let mut decoder = FrameDecoder::new(100);
    let _ = socket.read(&mut decoder, 20 * SHORT).now_or_never();
    let began_at = socket.runtime.now();
    assert!(is_timeout(&block_on(socket.read(&mut decoder, 50 * SHORT)).unwrap_err()));
    assert!(socket.runtime.now() >= began_at + 50 * SHORT);
}

#[test]
fn close_ends_a_read_without_an_event() {
    let (socket, _other) = pair();
    let mut decoder = FrameDecoder::new(100);
    let read = socket.read(&mut decoder, Duration::MAX);
    let (read, ()) = block_on(futures::future::join(read, async { socket.close() }));
    assert_eq!(read.unwrap_err().kind(), io::ErrorKind::NotConnected);
}

#[cfg(all(target_os = "linux", feature = "tokio"))]
#[test]
fn write_to_a_closed_connection_raises_no_sigpipe() {
    use ::tokio::runtime::Builder;
    use ::tokio::signal::unix::{SignalKind, signal};
    use rustix::process::{Signal, getpid, kill_process};

    Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let mut broken_pipes = signal(SignalKind::pipe()).unwrap();
        let mut later_signals = signal(SignalKind::window_change()).unwrap();
        let port = TcpListener::bind("127.0.0.1:0").unwrap();
        let on_tokio = tokio::connect(port.local_addr().unwrap()).await.unwrap();
        drop(port.accept().unwrap());
        let on_mio = pair().0.stream;
        let slices = [IoSlice::new(b"a"), IoSlice::new(b"b")];
        let is_broken = |error: io::Error| error.kind() == io::ErrorKind::BrokenPipe;
        for stream in [on_mio, on_tokio] {
            while !poll_fn(|cx| stream.poll_write(cx, &slices)).await.is_err_and(is_broken) {}
        }
        // Once tokio has reported this signal, it has also reported all earlier ones.
        kill_process(getpid(), Signal::WINCH).unwrap();
        later_signals.recv().await;
        assert!(broken_pipes.recv().now_or_never().is_none());
    });
}
