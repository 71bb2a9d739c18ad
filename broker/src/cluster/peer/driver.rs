//! A tokio runtime for quinn, in which a connection combines the simultaneous writes of many streams into few
//! datagrams.
//!
//! A write to a stream wakes the connection's task. Tokio would run that task next, before other tasks that are ready
//! to write, so each group's heartbeat would leave in a separate datagram. Here a woken connection lets the other ready
//! tasks run first.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime};

/// A quinn runtime on tokio whose connection tasks yield once before each poll, so that writes are batched.
#[derive(Debug)]
pub(super) struct BatchingRuntime;

impl Runtime for BatchingRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        TokioRuntime.new_timer(at)
    }

    fn spawn(&self, driver: Pin<Box<dyn Future<Output = ()> + Send>>) {
        TokioRuntime.spawn(Box::pin(YieldBeforePoll { driver, has_yielded: false }));
    }

    fn wrap_udp_socket(&self, socket: std::net::UdpSocket) -> std::io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}

/// Wraps a quinn task so that it moves to the end of tokio's run queue each time it is woken.
struct YieldBeforePoll {
    driver: Pin<Box<dyn Future<Output = ()> + Send>>,
    has_yielded: bool,
}

impl Future for YieldBeforePoll {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        self.has_yielded = !self.has_yielded;
        if self.has_yielded {
            // A task that wakes itself while it runs is queued behind the others.
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        self.driver.as_mut().poll(context)
    }
}
