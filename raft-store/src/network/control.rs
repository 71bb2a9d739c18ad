//! Sends small requests, such as votes and heartbeats, on streams that are kept open for reuse.

use std::future::Future;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use unibus_proto::peer;
use unibus_proto::peer::raft_response::Response;

use crate::env::{Env, FrameRx, FrameTx, NetError};
use crate::stream::{EagerDuplex, StreamError, decode};

/// Maximum number of idle streams that are kept open to each peer. It equals the number of heartbeats that can be in
/// flight at the longest supported round-trip time.
const IDLE_STREAMS_MAX: usize = 3;

/// A pool of streams for small requests to one peer. Each stream carries one request at a time, so a lost packet delays
/// no other request, and the answer to an abandoned request is never mistaken for the next one's.
pub struct ControlLink<E: Env>(Mutex<Vec<EagerDuplex<E>>>);

impl<E: Env> Default for ControlLink<E> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<E: Env> ControlLink<E> {
    /// Sends a request and waits for its answer. The caller sets the timeout; dropping the future resets the stream.
    pub async fn call<F, A>(&self, open: impl FnOnce() -> F + Send, request: &impl Message) -> Result<A, String>
    where
        F: Future<Output = Result<EagerDuplex<E>, StreamError>> + Send,
        A: Message + Default,
    {
        let frame: Bytes = request.encode_to_vec().into();
        let idle = self.0.lock().pop();
        if let Some(idle) = idle
            && let Ok(answer) = self.exchange_on_stream(idle, frame.clone()).await
        {
            return Ok(answer);
        }
        // The peer may have restarted since the last request, which shows only now.
        let fresh = open().await.map_err(|e| e.to_string())?;
        self.exchange_on_stream(fresh, frame).await.map_err(|e| e.to_string())
    }

    async fn exchange_on_stream<A: Message + Default>(
        &self,
        (mut tx, mut rx): EagerDuplex<E>,
        frame: Bytes,
    ) -> Result<A, NetError> {
        tx.send_repetitive(frame).await?;
        let answer = rx.recv().await.and_then(decode)?;
        let mut idle = self.0.lock();
        if idle.len() < IDLE_STREAMS_MAX {
            idle.push((tx, rx));
        }
        Ok(answer)
    }
}

/// Returns the contents of a response, or its error.
pub fn response_or_error(answer: peer::RaftResponse) -> Result<Response, String> {
    match answer.response {
        _ if !answer.error.is_empty() => Err(answer.error),
        Some(response) => Ok(response),
        None => Err("an empty response".into()),
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;
    use unibus_proto::peer::{VoteRequest, VoteResponse};

    use super::super::pipes::{PipeEnv, PipeRx, PipeTx};
    use super::*;
    use crate::stream::EagerRx;

    /// A stream to a peer that answers `answers` requests and then disappears.
    fn peer(answers: usize) -> EagerDuplex<PipeEnv> {
        let ((tx, mut requests), (answer, rx)) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
        crate::env::spawn::<PipeEnv>(async move {
            for _ in 0..answers {
                requests.recv().await.expect("a request");
                let response = Some(Response::Vote(VoteResponse::default()));
                let answered = peer::RaftResponse { response, ..peer::RaftResponse::default() };
                answer.send(answered.encode_to_vec().into()).expect("somebody waits");
            }
        });
        (PipeTx(tx), EagerRx::of_accepted(PipeRx(rx)))
    }

    #[tokio::test]
    async fn a_peer_that_was_started_anew_gets_the_request_on_a_new_stream() {
        let link = ControlLink::<PipeEnv>::default();
        for _life in 0..3 {
            let open = || async { Ok(peer(1)) };
            let answer = link.call(open, &VoteRequest::default()).await.and_then(response_or_error);
            assert!(matches!(answer, Ok(Response::Vote(_))), "{answer:?}");
        }
    }
}
