//! Framing, without I/O: a frame is its length (u32, big endian) followed by that number of bytes.

use std::collections::VecDeque;

use bytes::Bytes;
use unibus_proto::limits::PEER_FRAME_BYTES_MAX;

/// Size in bytes of the length field that precedes each frame between nodes.
pub const PREFIX_BYTES: usize = 4;

/// The error for a frame that exceeds the size limit. The rest of its stream cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "another node sent a frame of {found} bytes, but frames between nodes are limited to {PEER_FRAME_BYTES_MAX} bytes"
)]
pub struct FrameTooLong {
    /// Length of the frame in bytes.
    pub found: usize,
}

/// Returns the length prefix of a frame that consists of `parts`.
pub fn prefix(parts: &[Bytes]) -> Result<Bytes, FrameTooLong> {
    let found = parts.iter().map(Bytes::len).sum();
    match u32::try_from(found) {
        Ok(len) if found <= PEER_FRAME_BYTES_MAX => Ok(Bytes::copy_from_slice(&len.to_be_bytes())),
        _ => Err(FrameTooLong { found }),
    }
}

/// Reassembles frames from the chunks of a stream. Each byte is copied once, into an allocation of its frame's size.
#[derive(Debug, Default)]
pub struct FrameDecoder {
    complete: VecDeque<Bytes>,
    /// The bytes received so far of the incomplete frame's length prefix.
    prefix: Vec<u8>,
    body: Vec<u8>,
}

impl FrameDecoder {
    /// Adds the next chunk of the stream. If a frame's length exceeds the limit, all further bytes are discarded.
    pub fn push(&mut self, mut chunk: &[u8]) {
        while !chunk.is_empty() {
            chunk = fill_up_to(&mut self.prefix, PREFIX_BYTES, chunk);
            let Ok(Some(length)) = self.pending_frame_length() else { return };
            chunk = fill_up_to(&mut self.body, length, chunk);
            if self.body.len() == length {
                self.complete.push_back(std::mem::take(&mut self.body).into());
                self.prefix.clear();
            }
        }
    }

    /// Returns the length of the incomplete frame, or `None` until its whole prefix has arrived.
    fn pending_frame_length(&self) -> Result<Option<usize>, FrameTooLong> {
        match self.prefix.first_chunk::<PREFIX_BYTES>().map(|prefix| u32::from_be_bytes(*prefix) as usize) {
            Some(found) if found > PEER_FRAME_BYTES_MAX => Err(FrameTooLong { found }),
            length => Ok(length),
        }
    }

    /// Returns the next complete frame, if there is one.
    pub fn poll_frame(&mut self) -> Result<Option<Bytes>, FrameTooLong> {
        if self.complete.is_empty() {
            self.pending_frame_length()?;
        }
        Ok(self.complete.pop_front())
    }

    /// Returns true if the decoder holds no complete or partial frame, so that the stream may end here.
    pub fn is_empty(&self) -> bool {
        self.complete.is_empty() && self.prefix.is_empty()
    }
}

/// Extends `buffer` from `chunk` to at most `length` bytes, and returns the rest of the chunk.
fn fill_up_to<'a>(buffer: &mut Vec<u8>, length: usize, chunk: &'a [u8]) -> &'a [u8] {
    let missing = length - buffer.len();
    let (taken, rest) = chunk.split_at(missing.min(chunk.len()));
    buffer.reserve_exact(missing);
    buffer.extend_from_slice(taken);
    rest
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode(parts: &[Bytes]) -> Vec<u8> {
        [&prefix(parts).expect("short enough")[..], &parts.concat()].concat()
    }

    #[test]
    fn frames_survive_any_chunking() {
        let frames: Vec<Vec<Bytes>> = vec![
            vec![Bytes::from_static(b"one")],
            vec![],
            vec![Bytes::from_static(b"tw"), Bytes::from_static(b"o")],
            vec![Bytes::from(vec![7; 70_000])],
        ];
        let stream: Vec<u8> = frames.iter().flat_map(|parts| encode(parts)).collect();
        for size in [1, 2, 3, 5, 1_000, stream.len()] {
            let (mut decoder, mut decoded) = (FrameDecoder::default(), Vec::new());
            for chunk in stream.chunks(size) {
                decoder.push(chunk);
                while let Some(frame) = decoder.poll_frame().expect("within the limit") {
                    decoded.push(frame);
                }
            }
            assert!(decoder.is_empty());
            assert_eq!(decoded, frames.iter().map(|parts| Bytes::from(parts.concat())).collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_length_above_the_limit_is_refused_before_it_is_buffered() {
        let mut decoder = FrameDecoder::default();
        decoder.push(&u32::MAX.to_be_bytes());
        assert_eq!(decoder.poll_frame(), Err(FrameTooLong { found: u32::MAX as usize }));
        let long = [Bytes::from(vec![0; PEER_FRAME_BYTES_MAX]), Bytes::from_static(b"x")];
        assert_eq!(prefix(&long), Err(FrameTooLong { found: PEER_FRAME_BYTES_MAX + 1 }));
        assert!(prefix(&long[..1]).is_ok());
    }

    #[test]
    fn a_frame_stays_in_place_when_its_last_chunk_holds_more() {
        let stream = [encode(&[vec![7; 70_000].into()]), u32::MAX.to_be_bytes().to_vec()].concat();
        let mut decoder = FrameDecoder::default();
        decoder.push(&stream[..100]);
        let place = decoder.body.as_ptr();
        decoder.push(&stream[100..]);

        let frame = decoder.poll_frame().expect("the bad length comes later").expect("complete");
        assert_eq!((frame.as_ptr(), frame.len()), (place, 70_000));
        assert_eq!(decoder.poll_frame(), Err(FrameTooLong { found: u32::MAX as usize }));
    }

    #[test]
    fn a_begun_frame_is_not_an_end() {
        let mut decoder = FrameDecoder::default();
        decoder.push(&encode(&[Bytes::from_static(b"whole")])[..6]);
        assert_eq!(decoder.poll_frame(), Ok(None));
        assert!(!decoder.is_empty());
    }
}
