//! Sends and receives frames on the two halves of a QUIC stream.

use bytes::Bytes;
use quinn::VarInt;
use unibus_raft_store::env::{FrameRx, FrameTx, NetError, Received};

use super::compression::{Dictionary, ENCODING_PLAIN};
use super::frame::{self, FrameDecoder};

/// Wraps the two halves of a stream as a sender and a receiver of frames.
pub(super) fn into_framed_stream(send: quinn::SendStream, receive: quinn::RecvStream) -> (QuicTx, QuicRx) {
    let tx = QuicTx { stream: send, is_broken: false, is_finished: false, dictionary: Dictionary::default() };
    let rx = QuicRx { stream: receive, decoder: FrameDecoder::default(), dictionary: Dictionary::default() };
    (tx, rx)
}

/// The sending half of a stream.
pub struct QuicTx {
    stream: quinn::SendStream,
    /// True if a send failed or was cancelled in the middle of a frame. No further frame may be sent.
    is_broken: bool,
    is_finished: bool,
    dictionary: Dictionary,
}

impl QuicTx {
    async fn write_frame(&mut self, mut parts: Vec<Bytes>) -> Result<(), NetError> {
        if self.is_broken {
            return Err(NetError::Closed("an earlier frame was not sent completely".into()));
        }
        let prefix = frame::prefix(&parts).map_err(|error| NetError::Malformed(error.to_string()))?;
        parts.insert(0, prefix);
        self.is_broken = true;
        self.stream.write_all_chunks(&mut parts).await.map_err(|error| NetError::Closed(error.to_string()))?;
        self.is_broken = false;
        Ok(())
    }
}

impl Drop for QuicTx {
    fn drop(&mut self) {
        if !self.is_finished {
            // Fails only when the stream has already ended.
            drop(self.stream.reset(VarInt::from_u32(0)));
        }
    }
}

impl FrameTx for QuicTx {
    async fn send(&mut self, mut parts: Vec<Bytes>) -> Result<(), NetError> {
        parts.insert(0, Bytes::from_static(&[ENCODING_PLAIN]));
        self.write_frame(parts).await
    }

    async fn send_repetitive(&mut self, frame: Bytes) -> Result<(), NetError> {
        match self.dictionary.compress(&frame) {
            Some(compressed) => self.write_frame(vec![compressed]).await,
            None => self.send(vec![frame]).await,
        }
    }

    async fn finish(&mut self) -> Result<(), NetError> {
        if self.is_broken {
            return Err(NetError::Closed("an earlier frame was not sent completely".into()));
        }
        self.stream.finish().map_err(|error| NetError::Closed(error.to_string()))?;
        self.is_finished = true;
        Ok(())
    }
}

/// The receiving half of a stream. Cancel safe: dropping a pending `recv` loses no data.
pub struct QuicRx {
    stream: quinn::RecvStream,
    decoder: FrameDecoder,
    dictionary: Dictionary,
}

impl FrameRx for QuicRx {
    async fn recv(&mut self) -> Result<Option<Bytes>, NetError> {
        loop {
            if let Received::Frame(frame) = self.recv_or_progress().await? {
                return Ok(frame);
            }
        }
    }

    async fn recv_or_progress(&mut self) -> Result<Received, NetError> {
        let mut arrived = 0;
        loop {
            let frame = self.decoder.poll_frame().map_err(|error| NetError::Malformed(error.to_string()))?;
            match frame {
                Some(frame) => return Ok(Received::Frame(Some(self.dictionary.decode(frame)?))),
                None if arrived > 0 => return Ok(Received::Progress(arrived)),
                None => {}
            }
            match self.stream.read_chunk(usize::MAX, true).await {
                Ok(Some(chunk)) => {
                    arrived += chunk.bytes.len();
                    self.decoder.push(&chunk.bytes);
                }
                Ok(None) if self.decoder.is_empty() => return Ok(Received::Frame(None)),
                Ok(None) => return Err(NetError::Closed("the stream ended in the middle of a frame".into())),
                Err(error) => return Err(NetError::Closed(error.to_string())),
            }
        }
    }
}
