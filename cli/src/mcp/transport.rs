//! The MCP transport on standard input and output. It answers malformed and overlong lines with an error, because
//! `rmcp` would drop some of them silently and leave the host waiting.

use std::io;

use rmcp::model::{RequestId, ServerJsonRpcMessage};
use rmcp::service::RxJsonRpcMessage;
use rmcp::transport::Transport;
use rmcp::transport::async_rw::AsyncRwTransport;
use rmcp::{ErrorData, RoleServer};
use serde::Deserialize;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, DuplexStream, Stdout};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use unibus_host::input::text;

use super::value_count::{VALUES_MAX, ValueCount};

/// Maximum length of a request line in bytes. No model produces a longer request.
const LINE_BYTES_MAX: usize = 4 << 20;
/// Maximum number of bytes of an overlong line that are read to find its request id. Some hosts write the id last.
const OVERLONG_LINE_SCAN_BYTES_MAX: u64 = 32 << 20;
/// Size of each read from standard input, in bytes. It equals the size of a pipe's buffer.
const CHUNK_BYTES: usize = 64 << 10;

/// The MCP server's transport, which reads requests from standard input and writes responses to standard output.
pub struct Stdio {
    inner: AsyncRwTransport<RoleServer, DuplexStream, Stdout>,
    refusals: mpsc::Receiver<ServerJsonRpcMessage>,
    /// The task that is writing an error response. The write runs as a task because `receive` can be cancelled.
    writing: Option<JoinHandle<io::Result<()>>>,
}

impl Stdio {
    /// Starts to read standard input.
    pub fn open() -> Self {
        let (accepted, input) = tokio::io::duplex(CHUNK_BYTES);
        let (refused, refusals) = mpsc::channel(1);
        tokio::spawn(validate_lines(accepted, refused));
        Self { inner: AsyncRwTransport::new(input, tokio::io::stdout()), refusals, writing: None }
    }
}

impl Transport<RoleServer> for Stdio {
    type Error = io::Error;

    fn send(&mut self, message: ServerJsonRpcMessage) -> impl Future<Output = io::Result<()>> + Send + 'static {
        self.inner.send(message)
    }

    async fn receive(&mut self) -> Option<RxJsonRpcMessage<RoleServer>> {
        loop {
            if let Some(writing) = &mut self.writing {
                // If this fails, the host is gone, and standard input ends as well.
                drop(writing.await);
                self.writing = None;
            }
            let refusal = tokio::select! {
                biased;
                Some(refusal) = self.refusals.recv() => refusal,
                message = self.inner.receive() => match message {
                    Some(message) => return Some(message),
                    None => self.refusals.try_recv().ok()?,
                },
            };
            self.writing = Some(tokio::spawn(self.inner.send(refusal)));
        }
    }

    async fn close(&mut self) -> io::Result<()> {
        self.inner.close().await
    }
}

/// Reads standard input. It writes valid JSON lines to `accepted`, and sends an error response to `refused` for each
/// malformed or overlong line.
async fn validate_lines(mut accepted: DuplexStream, refused: mpsc::Sender<ServerJsonRpcMessage>) -> io::Result<()> {
    let mut input = BufReader::with_capacity(CHUNK_BYTES, tokio::io::stdin());
    let mut is_rest = false;
    loop {
        let mut line = Vec::new();
        if (&mut input).take(OVERLONG_LINE_SCAN_BYTES_MAX).read_until(b'\n', &mut line).await? == 0 {
            return Ok(());
        }
        // The rest of a line that was cut has been answered with its beginning.
        if std::mem::replace(&mut is_rest, !line.ends_with(b"\n")) || line.trim_ascii().is_empty() {
            continue;
        }
        // A line that is not text is no JSON either, and gets that error.
        let decoded = text::decode(&line);
        let line = decoded.as_ref().map_or(&line[..], |text| text.as_bytes());
        match error_response_for_line(line) {
            Some(refusal) => refused.send(refusal).await.map_err(|_| io::ErrorKind::BrokenPipe)?,
            None => accepted.write_all(line).await?,
        }
    }
}

fn error_response_for_line(line: &[u8]) -> Option<ServerJsonRpcMessage> {
    let error = if line.len() > LINE_BYTES_MAX {
        let limit = LINE_BYTES_MAX >> 20;
        ErrorData::invalid_request(
            format!("the request exceeds the {limit} MiB limit; send large data as a file"),
            None,
        )
    } else {
        match serde_json::from_slice(line.trim_ascii_end()) {
            Ok(ValueCount(..=VALUES_MAX)) => return None,
            Ok(ValueCount(found)) => ErrorData::invalid_request(
                format!(
                    "the request has {found} JSON values, but the limit is {VALUES_MAX}; send large data as a file"
                ),
                None,
            ),
            Err(why) => ErrorData::parse_error(
                format!("found malformed JSON ({why}), expected one whole message on each line"),
                None,
            ),
        }
    };
    Some(ServerJsonRpcMessage::error(error, find_request_id(line)))
}

/// Returns the id of a refused request. The two kinds of id are tried in turn, because [`RequestId`] would first build
/// whatever value the line has there.
fn find_request_id(line: &[u8]) -> Option<RequestId> {
    #[derive(Deserialize)]
    struct Request<Id> {
        id: Id,
    }

    let number = serde_json::from_slice::<Request<i64>>(line).map(|request| RequestId::Number(request.id));
    let text = |_| serde_json::from_slice::<Request<String>>(line).map(|request| RequestId::String(request.id.into()));
    number.or_else(text).ok()
}
