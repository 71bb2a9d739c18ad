//! Removes progress frames from the bytes of a response, wherever the transport has split them.

use bytes::{Buf as _, Bytes};
use unibus_proto::progress::FRAME;

/// Length of the prefix of a gRPC message: a flag for compression, and the length.
const PREFIX_BYTES: usize = 5;

#[derive(Default)]
pub(super) struct FrameFilter {
    pending: Bytes,
    /// Bytes of the current message that were not returned yet.
    remaining: usize,
}

impl FrameFilter {
    /// Adds received bytes. Call it once [`pop`](Self::pop) has returned `None`.
    pub fn push(&mut self, bytes: Bytes) {
        self.pending = if self.pending.is_empty() { bytes } else { [&self.pending[..], &bytes].concat().into() };
    }

    /// Returns the next bytes of real gRPC messages, and skips progress frames. Returns `None` if more input is needed.
    pub fn pop(&mut self) -> Option<Bytes> {
        while self.remaining == 0 && self.pending.starts_with(FRAME) {
            self.pending.advance(FRAME.len());
        }
        while let Some(rest) = self.pending.get(self.remaining..)
            && let Some([_, length @ ..]) = rest.first_chunk::<PREFIX_BYTES>()
            && !rest.starts_with(FRAME)
            && !FRAME.starts_with(rest)
        {
            self.remaining = (self.remaining + PREFIX_BYTES).saturating_add(u32::from_be_bytes(*length) as usize);
        }
        let available = self.remaining.min(self.pending.len());
        self.remaining -= available;
        (available > 0).then(|| self.pending.split_to(available))
    }

    /// Returns whether [`pop`](Self::pop) has returned only a part of the current message.
    pub fn is_mid_message(&self) -> bool {
        self.remaining > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_progress_frames_are_removed_however_the_bytes_are_split() {
        let empty: &[u8] = &[0; 5];
        let similar: &[u8] = &[0, 0, 0, 0, 3, 0xf8, 0x7f, 2];
        let quoting = [&[0, 0, 0, 0, 8], FRAME].concat();
        let sent = [FRAME, FRAME, empty, FRAME, similar, &quoting, FRAME, empty].concat();
        for size in 1..=sent.len() {
            let mut filter = FrameFilter::default();
            let mut received = Vec::new();
            for chunk in sent.chunks(size) {
                filter.push(Bytes::copy_from_slice(chunk));
                received.extend(std::iter::from_fn(|| filter.pop()).flatten());
            }
            assert_eq!(received, [empty, similar, &quoting, empty].concat(), "chunks of {size}");
        }
    }
}
