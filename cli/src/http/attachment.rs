//! HTTP responses that browsers save as a file, for the gate and the console.

use std::io;

use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use unibus_client::{Error, ErrorCode, FileReader};

/// Returns a response that streams a stored file as a download. Fails if the start of the file cannot be read. A read
/// error after that aborts the response, so the client gets fewer bytes than `Content-Length` announces.
pub async fn of_file(file: FileReader) -> Result<Response, Error> {
    let name = file.name().to_owned();
    let size = file.size();
    let mut parts = Box::pin(verified_parts(file));
    let first = parts.try_next().await?;
    let parts = stream::iter(first.map(Ok)).chain(parts).map_err(|error| io::Error::other(error.message));
    Ok(build_download_response(&name, size, Body::from_stream(parts)))
}

/// Returns the parts of a file. They reach the file's stated size only if its hash is right.
pub fn verified_parts(file: FileReader) -> impl Stream<Item = Result<Bytes, Error>> {
    let size = file.size();
    hold_back_last_part(file.into_stream(), size)
}

/// Returns a response that offers `content` as a download with the file name `name`.
pub fn of_bytes(name: &str, content: Bytes) -> Response {
    build_download_response(name, content.len() as u64, content.into())
}

fn build_download_response(name: &str, size: u64, body: Body) -> Response {
    let name = utf8_percent_encode(name, NON_ALPHANUMERIC);
    let head = [
        // Browsers save the file, whatever its kind, and do not run it.
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_DISPOSITION, format!("attachment; filename*=UTF-8''{name}")),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff".into()),
        // A proxy that speaks HTTP/1.0 can tell a cut response from a whole one only by its length.
        (header::CONTENT_LENGTH, size.to_string()),
    ];
    (head, body).into_response()
}

/// Passes on the parts of a file of `size` bytes, but holds back the last part until `parts` has ended, because the
/// file's hash is verified only then.
fn hold_back_last_part(
    parts: impl Stream<Item = Result<Bytes, Error>> + Unpin,
    size: u64,
) -> impl Stream<Item = Result<Bytes, Error>> {
    stream::try_unfold(Some((parts, size)), |state| async move {
        let Some((mut parts, left)) = state else { return Ok(None) };
        let part = parts.try_next().await?;
        let length = part.as_ref().map_or(0, Bytes::len) as u64;
        if length < left && part.is_some() {
            return Ok(part.map(|part| (part, Some((parts, left - length)))));
        }

        let mut total = length;
        while part.is_some() && total == left {
            let Some(more) = parts.try_next().await? else { break };
            total += more.len() as u64;
        }
        if total != left {
            return Err(Error::new(ErrorCode::Corrupt, "the file does not have the size that its message states"));
        }
        Ok(part.map(|part| (part, None)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bytes that a caller gets, and whether the answer ends without an error.
    async fn download(parts: &[Option<&'static str>], size: u64) -> (usize, bool) {
        let altered = || Error::new(ErrorCode::Corrupt, "altered");
        let parts = parts.iter().map(|part| part.map(Bytes::from).ok_or_else(altered));
        let sent: Vec<_> = hold_back_last_part(stream::iter(parts), size).collect().await;
        (sent.iter().flatten().map(Bytes::len).sum(), sent.iter().all(Result::is_ok))
    }

    #[tokio::test]
    async fn only_a_verified_file_reaches_its_length() {
        assert_eq!(download(&[Some("ab"), Some("cd")], 4).await, (4, true));
        assert_eq!(download(&[Some("ab"), Some("cd"), Some("")], 4).await, (4, true));
        assert_eq!(download(&[Some("")], 0).await, (0, true));
        assert_eq!(download(&[Some("ab"), Some("cd"), None], 4).await, (2, false));
        assert_eq!(download(&[Some("ab"), Some("cd")], 2).await, (0, false));
        assert_eq!(download(&[Some("ab")], 4).await, (2, false));
    }
}
