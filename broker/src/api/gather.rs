//! Joins small writes to a client, without a timer.
//!
//! HTTP/2 flushes as soon as one stream has a frame. When many subscriptions of a connection get a message at the same
//! moment, that would be one TLS record, one system call and one packet for each of them.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Most bytes that are held back: one TLS record.
const HELD_BYTES_MAX: usize = 16 << 10;

/// A stream whose flush first lets the tasks run that are ready, for as long as they add bytes.
pub(super) struct Gathering<S> {
    stream: S,
    held: Vec<u8>,
    /// True if bytes were added since the last attempt to flush.
    has_grown: bool,
}

impl<S: AsyncWrite + Unpin> Gathering<S> {
    pub fn new(stream: S) -> Self {
        Self { stream, held: Vec::new(), has_grown: false }
    }

    fn poll_release(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.has_grown = false;
        while !self.held.is_empty() {
            let written = ready!(Pin::new(&mut self.stream).poll_write(cx, &self.held))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            // A new vector, so that an idle connection keeps no buffer.
            self.held = self.held[written..].to_vec();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Gathering<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Gathering<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let length: usize = parts.iter().map(|part| part.len()).sum();
        if self.held.len() + length > HELD_BYTES_MAX {
            ready!(self.poll_release(cx))?;
        }
        // No second write of this size would fit, so it is not worth a copy.
        if length > HELD_BYTES_MAX / 2 && self.held.is_empty() {
            return Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        }
        parts.iter().for_each(|part| self.held.extend_from_slice(part));
        self.has_grown = true;
        Poll::Ready(Ok(length))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if std::mem::take(&mut self.has_grown) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        ready!(self.poll_release(cx))?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_release(cx))?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn writes_are_held_until_a_turn_adds_nothing() {
        let mut gathering = Gathering::new(Vec::new());
        for frame in [b"one", b"two"] {
            gathering.write_all(frame).await.expect("written");
            assert!(gathering.flush().now_or_never().is_none());
            assert_eq!(gathering.stream, b"");
        }
        gathering.flush().now_or_never().expect("no further wait").expect("flushed");
        assert_eq!(gathering.stream, b"onetwo");
        assert_eq!(gathering.held.capacity(), 0);
    }

    #[tokio::test]
    async fn a_reader_that_stands_still_stops_the_writer() {
        let (near, _far) = duplex(100);
        let mut gathering = Gathering::new(near);
        let accepted = (0..100).take_while(|_| gathering.write_all(&[0; 1024]).now_or_never().is_some()).count();
        assert_eq!(accepted * 1024, HELD_BYTES_MAX);
    }

    #[tokio::test]
    async fn a_slow_reader_gets_writes_of_all_sizes_whole_and_in_order() {
        let sizes = [1, 9_000, 3, 8_192, 8_193, HELD_BYTES_MAX, 5, 70_000, 1_000, 7];
        let writes: Vec<Vec<u8>> = sizes.iter().map(|&size| (size..2 * size).map(|n| n as u8).collect()).collect();
        let (near, mut far) = duplex(777);
        let mut gathering = Gathering::new(near);
        let write = async {
            for (number, bytes) in writes.iter().enumerate() {
                gathering.write_all(bytes).await?;
                if number % 4 == 0 {
                    gathering.flush().await?;
                }
            }
            gathering.shutdown().await
        };
        let mut read = Vec::new();
        tokio::try_join!(write, far.read_to_end(&mut read)).expect("transferred");
        assert_eq!(read, writes.concat());
    }
}
