//! Compression of frames that repeat, such as heartbeats and statuses, which are nearly all of an idle cluster's
//! traffic. In "unibus-peer/2", the first byte of a frame names its encoding.

use bytes::{Buf, Bytes};
use lz4_flex::block::{compress_with_dict, decompress_with_dict};
use prost::encoding::{decode_varint, encode_varint};
use unibus_raft_store::env::NetError;

/// Encoding byte of an uncompressed frame.
pub(super) const ENCODING_PLAIN: u8 = 0;
/// Encoding byte of a compressed frame. The frame's length follows as a varint, and then an LZ4 block whose dictionary
/// is the stream's previous compressed frame.
const ENCODING_LZ4: u8 = 1;
/// Maximum size of a frame that is compressed. LZ4 cannot refer back further than this.
const COMPRESSIBLE_FRAME_BYTES_MAX: usize = 64 << 10;

/// The LZ4 dictionary of one direction of a stream: the content of the last frame that was compressed.
#[derive(Default)]
pub(super) struct Dictionary(Bytes);

impl Dictionary {
    /// Compresses a frame and makes it the new dictionary. Returns `None` if the frame is too large, and must be sent
    /// as [`ENCODING_PLAIN`].
    pub fn compress(&mut self, frame: &Bytes) -> Option<Bytes> {
        if frame.len() > COMPRESSIBLE_FRAME_BYTES_MAX {
            return None;
        }
        let mut encoded = vec![ENCODING_LZ4];
        encode_varint(frame.len() as u64, &mut encoded);
        encoded.extend(compress_with_dict(frame, &self.0));
        self.0 = frame.clone();
        Some(encoded.into())
    }

    /// Decodes a plain or compressed frame. A compressed frame becomes the new dictionary.
    pub fn decode(&mut self, mut encoded: Bytes) -> Result<Bytes, NetError> {
        match encoded.try_get_u8() {
            Ok(ENCODING_PLAIN) => return Ok(encoded),
            Ok(ENCODING_LZ4) => {}
            _ => return Err(NetError::Malformed("unknown encoding".into())),
        }
        let length = decode_varint(&mut encoded).ok().filter(|length| *length <= COMPRESSIBLE_FRAME_BYTES_MAX as u64);
        let frame = length.and_then(|length| decompress_with_dict(&encoded, length as usize, &self.0).ok());
        self.0 = frame.ok_or_else(|| NetError::Malformed("the frame cannot be decompressed".into()))?.into();
        Ok(self.0.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_frame_costs_little_more_than_its_changes() {
        let mut sender = Dictionary::default();
        let mut receiver = Dictionary::default();
        let mut frame: Vec<u8> = (0..40).flat_map(|seed| unibus_proto::signed::sha256(&[seed])).collect();
        for round in 0..5 {
            frame[600] = round;
            let encoded = sender.compress(&frame.clone().into()).unwrap();
            assert!(round == 0 || encoded.len() < 40, "{} bytes", encoded.len());
            assert_eq!(receiver.decode(encoded).unwrap(), frame);
            assert_eq!(receiver.decode(Bytes::from_static(b"\0plain")).unwrap(), "plain");
        }
        assert_eq!(receiver.decode(sender.compress(&Bytes::new()).unwrap()).unwrap(), "");
    }

    #[test]
    fn p12_damaged_and_oversized_frames_are_refused() {
        for encoded in [&b""[..], b"\x02x", b"\x01\xff\xff\xff\xff\x0f\x00", b"\x01\x10\x0f\x09\x00"] {
            assert!(Dictionary::default().decode(Bytes::from_static(encoded)).is_err(), "{encoded:?}");
        }
        assert_eq!(Dictionary::default().compress(&vec![0; COMPRESSIBLE_FRAME_BYTES_MAX + 1].into()), None);
    }
}
