//! Coalesces small writes to a client connection, without using a timer.
//!
//! HTTP/2 flushes as soon as one stream has a frame. When many subscriptions of a connection get a message at the same
//! moment, that would be one TLS record, one system call and one packet for each of them.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Maximum number of bytes that are buffered to combine small writes. It is the size of one TLS record.
const BUFFER_BYTES_MAX: usize = 16 << 10;

/// A stream that coalesces small writes. A flush yields to the other ready tasks, and writes the buffer only once they
/// have stopped adding bytes.
pub(super) struct CoalescingStream<S> {
    stream: S,
    buffered: Vec<u8>,
    /// True if bytes were added since the last attempt to flush.
    has_grown: bool,
}

impl<S: AsyncWrite + Unpin> CoalescingStream<S> {
    pub fn new(stream: S) -> Self {
        Self { stream, buffered: Vec::new(), has_grown: false }
    }

    pub fn get_ref(&self) -> &S {
        &self.stream
    }

    fn poll_write_buffered(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.has_grown = false;
        while !self.buffered.is_empty() {
            let written = ready!(Pin::new(&mut self.stream).poll_write(cx, &self.buffered))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            // A new vector, so that an idle connection keeps no buffer.
            self.buffered = self.buffered[written..].to_vec();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CoalescingStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CoalescingStream<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let length: usize = parts.iter().map(|part| part.len()).sum();
        if self.buffered.len() + length > BUFFER_BYTES_MAX {
            ready!(self.poll_write_buffered(cx))?;
        }
        // No second write of this size would fit, so it is not worth a copy.
        if length > BUFFER_BYTES_MAX / 2 && self.buffered.is_empty() {
            return Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        }
        parts.iter().for_each(|part| self.buffered.extend_from_slice(part));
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
        ready!(self.poll_write_buffered(cx))?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_buffered(cx))?;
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
        let mut gathering = CoalescingStream::new(Vec::new());
        for frame in [b"one", b"two"] {
            gathering.write_all(frame).await.expect("written");
            assert!(gathering.flush().now_or_never().is_none());
            assert_eq!(gathering.stream, b"");
        }
        gathering.flush().now_or_never().expect("no further wait").expect("flushed");
        assert_eq!(gathering.stream, b"onetwo");
        assert_eq!(gathering.buffered.capacity(), 0);
    }

    #[tokio::test]
    async fn a_reader_that_stands_still_stops_the_writer() {
        let (near, _far) = duplex(100);
        let mut gathering = CoalescingStream::new(near);
        let accepted = (0..100).take_while(|_| gathering.write_all(&[0; 1024]).now_or_never().is_some()).count();
        assert_eq!(accepted * 1024, BUFFER_BYTES_MAX);
    }

    #[tokio::test]
    async fn a_slow_reader_gets_writes_of_all_sizes_whole_and_in_order() {
        let sizes = [1, 9_000, 3, 8_192, 8_193, BUFFER_BYTES_MAX, 5, 70_000, 1_000, 7];
        let writes: Vec<Vec<u8>> = sizes.iter().map(|&size| (size..2 * size).map(|n| n as u8).collect()).collect();
        let (near, mut far) = duplex(777);
        let mut gathering = CoalescingStream::new(near);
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
