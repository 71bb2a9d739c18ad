//! Turns the body of a request into the content that its sender meant, or refuses the request with 415.

use std::io::{self, Write};
use std::mem;

use axum::body::{Body, BodyDataStream};
use axum::extract::Request;
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::middleware::Next;
use bytes::{Buf, Bytes};
use flate2::write::MultiGzDecoder;
use futures::{StreamExt, stream};
use unibus_proto::code::ErrorCode;

use super::problem::Problem;
use super::routes::HandlerResult;

/// The `Content-Encoding` of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// The body is the content.
    Identity,
    /// The body is compressed with gzip.
    Gzip,
}

impl Encoding {
    /// Reads the encoding from a request's headers. Fails with 415 if the gate cannot decode it.
    pub fn of(headers: &HeaderMap) -> Result<Self, Problem> {
        // The server removes only the chunks, so another transfer coding is still on the body.
        let values = headers.get_all(header::CONTENT_ENCODING).iter().chain(headers.get_all(header::TRANSFER_ENCODING));
        let values: Vec<_> = values.map(|value| String::from_utf8_lossy(value.as_bytes()).to_lowercase()).collect();
        let codings = values.iter().flat_map(|value| value.split(',')).map(str::trim);
        let codings: Vec<_> = codings.filter(|coding| !matches!(*coding, "" | "identity" | "chunked")).collect();
        match codings[..] {
            [] => Ok(Self::Identity),
            ["gzip" | "x-gzip"] => Ok(Self::Gzip),
            _ => {
                let found: String = codings.join(", ").chars().take(80).collect();
                let problem = unsupported(format!("found the encoding {found:?}, expected gzip or none"));
                Err(problem.remedy("send the body uncompressed, or compress it with gzip"))
            }
        }
    }
}

fn unsupported(message: String) -> Problem {
    Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, ErrorCode::Invalid, message + "; nothing was stored")
}

/// Middleware that decompresses a request's body while its handler reads it, so that the handler's limits apply to the
/// content. It refuses a multipart form, whose boundary lines would be taken for content.
pub async fn decode_body(mut request: Request, next: Next) -> HandlerResult {
    if !matches!(*request.method(), Method::POST | Method::PUT) {
        return Ok(next.run(request).await);
    }
    if is_multipart_form(request.headers()) {
        let problem = unsupported("found a multipart form, expected the content itself as the body".into());
        return Err(problem.remedy("with curl, use --data-binary @FILE or --upload-file FILE instead of --form"));
    }
    if Encoding::of(request.headers())? == Encoding::Gzip {
        request.headers_mut().remove(header::CONTENT_ENCODING);
        request.headers_mut().remove(header::CONTENT_LENGTH);
        request = request.map(gunzip);
    }
    Ok(next.run(request).await)
}

fn is_multipart_form(headers: &HeaderMap) -> bool {
    let content_type = headers.get(header::CONTENT_TYPE).map(|value| value.as_bytes().to_ascii_lowercase());
    content_type.is_some_and(|content_type| content_type.starts_with(b"multipart/form-data"))
}

/// Returns the content of a gzip body. It is decompressed in small pieces as it is read, so its size costs no memory.
/// It ends with an error if the body is damaged or incomplete.
pub fn gunzip(body: Body) -> Body {
    let decoder = MultiGzDecoder::new(Vec::new());
    let gunzip = Gunzip { input: body.into_data_stream(), pending: Bytes::new(), decoder };
    Body::from_stream(stream::try_unfold(Some(gunzip), |gunzip| async move {
        let Some(mut gunzip) = gunzip else { return Ok(None) };
        let has_more = gunzip.advance().await?;
        let piece = mem::take(gunzip.decoder.get_mut());
        Ok::<_, io::Error>(Some((piece, has_more.then_some(gunzip))))
    }))
}

struct Gunzip {
    input: BodyDataStream,
    /// Compressed bytes that the decoder has not taken yet.
    pending: Bytes,
    decoder: MultiGzDecoder<Vec<u8>>,
}

impl Gunzip {
    /// Gives the decoder as much input as fills its buffer once. Returns false at the end of the body.
    async fn advance(&mut self) -> io::Result<bool> {
        let damaged = |error| io::Error::other(format!("it is not valid gzip ({error})"));
        // A small body can hold gigabytes, which must not keep the thread from other requests.
        tokio::task::coop::consume_budget().await;
        while self.pending.is_empty() {
            match self.input.next().await {
                Some(data) => self.pending = data.map_err(io::Error::other)?,
                None => return self.decoder.try_finish().map(|()| false).map_err(damaged),
            }
        }
        match self.decoder.write(&self.pending).map_err(damaged)? {
            0 => return Err(damaged(io::ErrorKind::WriteZero.into())),
            taken => self.pending.advance(taken),
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::write::GzEncoder;
    use futures::TryStreamExt;

    use super::*;

    fn gzip(content: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(content).unwrap();
        encoder.finish().unwrap()
    }

    /// Returns the pieces of the content of a body that arrives in frames of `frame_bytes`.
    async fn pieces(body: &[u8], frame_bytes: usize) -> Result<Vec<Bytes>, axum::Error> {
        let frames: Vec<_> = body.chunks(frame_bytes).map(|frame| io::Result::Ok(frame.to_vec())).collect();
        gunzip(Body::from_stream(stream::iter(frames))).into_data_stream().try_collect().await
    }

    #[tokio::test]
    async fn all_members_are_decompressed_and_an_incomplete_body_is_an_error() {
        let first = gzip(b"one ");
        let body = [&first[..], &gzip(b"two")].concat();
        for frame_bytes in [1, 7, 1_000] {
            assert_eq!(pieces(&body, frame_bytes).await.unwrap().concat(), b"one two");
        }
        for length in (0..body.len()).filter(|length| *length != first.len()) {
            assert!(pieces(&body[..length], 1_000).await.is_err(), "{length}");
        }
        assert!(pieces(b"this is not compressed", 1_000).await.is_err());
    }

    #[tokio::test]
    async fn much_content_in_one_frame_comes_in_small_pieces() {
        let pieces = pieces(&gzip(&vec![0; 8 << 20]), 1 << 20).await.unwrap();
        assert_eq!(pieces.iter().map(Bytes::len).sum::<usize>(), 8 << 20);
        assert!(pieces.iter().all(|piece| piece.len() <= 256 << 10));
    }

    #[test]
    fn only_one_gzip_is_decoded() {
        let of =
            |value: &str| Encoding::of(&HeaderMap::from_iter([(header::CONTENT_ENCODING, value.parse().unwrap())]));
        assert_eq!(of("identity").unwrap(), Encoding::Identity);
        assert_eq!(of("identity, GZip").unwrap(), Encoding::Gzip);
        for other in ["br", "deflate", "gzip, gzip"] {
            assert_eq!(of(other).unwrap_err().status(), StatusCode::UNSUPPORTED_MEDIA_TYPE, "{other}");
        }
    }
}
