//! Reads from a connection that has not signed in, at a lower priority than the node's other work.
//!
//! Tokio lets a task read 128 times before it must yield. With full buffers, that is 100,000 pings, during which the
//! thread serves neither signed-in clients nor Raft.
#![allow(clippy::disallowed_methods)] // Production only: tokio's tasks.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, ReadBuf};

/// Number of bytes read from a connection after which its task yields to other tasks. One typical sign-in request, or
/// 60 pings, have about this size.
const YIELD_AFTER_BYTES: usize = 1 << 10;

/// The state of a reader that lets the other tasks run after every [`YIELD_AFTER_BYTES`].
#[derive(Default)]
pub(super) struct YieldingReader {
    bytes_read: usize,
    pause: Option<BoxFuture<'static, ()>>,
}

impl YieldingReader {
    /// Reads from `stream`, as [`AsyncRead::poll_read`] does.
    pub fn poll_read(
        &mut self,
        stream: Pin<&mut impl AsyncRead>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(pause) = &mut self.pause {
            ready!(pause.as_mut().poll(context));
            *self = Self::default();
        }

        let limit = buffer.remaining().min(YIELD_AFTER_BYTES - self.bytes_read);
        let mut part = ReadBuf::new(buffer.initialize_unfilled_to(limit));
        ready!(stream.poll_read(context, &mut part))?;
        let length = part.filled().len();
        buffer.advance(length);

        self.bytes_read += length;
        if self.bytes_read == YIELD_AFTER_BYTES {
            self.pause = Some(Box::pin(tokio::task::yield_now()));
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    #[tokio::test]
    async fn all_bytes_arrive_with_a_pause_after_each_turn() {
        let sent: Vec<u8> = (0..=250).cycle().take(2 * YIELD_AFTER_BYTES + 10).collect();
        let mut stream = sent.as_slice();
        let mut space = [0; 4 * YIELD_AFTER_BYTES];
        let mut buffer = ReadBuf::new(&mut space);
        let mut context = Context::from_waker(Waker::noop());
        let mut reader = YieldingReader::default();

        let paused = [(); 5].map(|()| reader.poll_read(Pin::new(&mut stream), &mut context, &mut buffer).is_pending());

        assert_eq!(paused, [false, true, false, true, false]);
        assert_eq!(buffer.filled(), sent);
    }
}
