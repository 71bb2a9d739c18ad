//! Outgoing webhooks: messages of a room are posted to a URL. Each has a consumer, so nothing is lost while the
//! receiver is down. A message that the receiver refuses too often is set aside by the consumer; `unibusctl consumer
//! retry` sends it again.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::Uri;
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Value, json};
use unibus_client::{Job, JobError, Start};
use unibus_proto::id::{ConsumerName, RoomId};
use unibus_proto::subject::Subject;
use unibus_proto::v1::ConsumerSettings;

use super::Gate;
use super::config;
use super::post::Poster;
use super::secret::{Secret, standard_content};
use crate::exit::{Failure, Result};
use crate::output::Output;
use crate::rooms::entry::describe;
use crate::session::During;
use crate::time::now_ms;

/// Messages that are fetched beyond the one that is posted next, which makes batches of 8.
const PREFETCH: usize = 7;
/// Time without a failure after which the next one is reported again.
const RECOVERED: Duration = Duration::from_secs(5);
/// Pause before a cluster that could not answer is asked again.
const PAUSE: Duration = Duration::from_secs(1);

/// A URL that gets the messages of a room.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Forward {
    /// Its name; that of its consumer is `gate-NAME`.
    pub name: String,
    /// The room.
    #[serde(deserialize_with = "config::parsed")]
    pub room: Subject,
    /// The receiver.
    #[serde(deserialize_with = "config::parsed")]
    pub url: Uri,
    /// The body of a post.
    #[serde(default)]
    pub format: Format,
    /// The file with the secret that signs posts, as defined by Standard Webhooks.
    pub secret_file: Option<PathBuf>,
    /// The content of that file.
    #[serde(skip)]
    pub secret: Option<Secret>,
    /// The authorities that verify an https URL, PEM; by default those of the system.
    pub ca: Option<PathBuf>,
}

/// The part of a message that is posted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    /// The message as the gate shows it, in JSON.
    #[default]
    Message,
    /// Only the body of the message.
    Body,
    /// `{"text": ...}`, which Slack, Mattermost and other chats show in a channel.
    Chat,
}

impl Format {
    /// The body of the request, and its type.
    fn render(self, message: &Value, body: &Bytes) -> (Bytes, &'static str) {
        let json = |value: &Value| (value.to_string().into(), "application/json");
        match self {
            Self::Message => json(message),
            Self::Body => (body.clone(), "application/octet-stream"),
            Self::Chat => json(&json!({ "text": plain(&String::from_utf8_lossy(body)) })),
        }
    }
}

/// Text without links, mentions or commands for a chat.
fn plain(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

impl Forward {
    /// Checks that the URL can be posted to.
    pub fn check(&self) -> std::result::Result<(), String> {
        let is_known = matches!(self.url.scheme_str(), Some("http" | "https")) && self.url.host().is_some();
        if !is_known {
            return Err(format!(
                "forward {:?}: the url {} is invalid, expected http:// or https:// followed by a host",
                self.name, self.url
            ));
        }
        self.consumer().map(drop)
    }

    fn consumer(&self) -> std::result::Result<ConsumerName, String> {
        format!("gate-{}", self.name).parse().map_err(|error| format!("forward {:?}: {error}", self.name))
    }

    /// Posts messages until the gate ends.
    pub async fn run(self, gate: Arc<Gate>, out: Output) {
        let forward = Arc::new(self);
        let mut is_told = false;
        let mut first_room = None;
        loop {
            let begun = Instant::now();
            let ended = forward.deliver(&gate, &mut first_room, out).await;
            if gate.stop.is_wanted() {
                return;
            }
            is_told &= begun.elapsed() < RECOVERED;
            if let Err(failure) = ended
                && !std::mem::replace(&mut is_told, true)
            {
                out.hint(format!("forward {:?} is waiting: {} [{}]", forward.name, failure.message, failure.code));
            }
            tokio::select! {
                () = tokio::time::sleep(PAUSE) => {}
                () = gate.stop.wanted() => return,
            }
        }
    }

    /// Posts the messages of the room that has the subject now. `first_room` is the one that had it at the first call.
    async fn deliver(self: &Arc<Self>, gate: &Gate, first_room: &mut Option<RoomId>, out: Output) -> Result<()> {
        let name = self.consumer().map_err(Failure::local)?;
        let step = format!("forward {:?} from {}", self.name, self.room);
        let prepare = async {
            let room = gate.rooms.get(&self.room).await?;
            // An existing consumer continues from its position. A new one begins with new messages, and in a room that
            // was created again all messages are new.
            let start = if *first_room.get_or_insert(room.id) == room.id { Start::Latest } else { Start::Earliest };
            let settings = ConsumerSettings::default();
            room.bus.change_consumer(room.id, name.as_str(), settings, Some(start), false).await.during(&step)?;
            Ok::<_, Failure>(room)
        };
        // Nothing needs draining yet, so an unreachable cluster must not delay the end of the gate.
        let room = tokio::select! {
            room = prepare => room?,
            () = gate.stop.wanted() => return Ok(()),
        };
        let poster = Arc::new(Poster::new(&self.url, self.ca.as_deref()).map_err(Failure::local)?);

        let stop = gate.stop.clone();
        let worker = room
            .bus
            .worker(self.room.as_str(), name.as_str())
            .in_room(room.id)
            .prefetch(PREFETCH)
            .fail_on_outage()
            .shutdown_on(async move { stop.wanted().await });
        worker.run(|job| self.clone().post(poster.clone(), job, out)).await.map(drop).during(&step)
    }

    async fn post(self: Arc<Self>, poster: Arc<Poster>, job: Job, out: Output) -> std::result::Result<(), JobError> {
        let Job { message, deliveries, .. } = job;
        let (body, kind) = self.format.render(&describe(&message, None), &message.body);
        // Sequences repeat in a room that is created again, and after a restore. Standard Webhooks forbids dots.
        let id = format!("{}_{}_{}", message.room_id, message.sequence, message.time_ms);
        let seconds = (now_ms() / 1_000).to_string();
        let mut headers = vec![
            ("content-type", kind.to_owned()),
            ("webhook-id", id.clone()),
            ("webhook-timestamp", seconds.clone()),
            ("idempotency-key", id.clone()),
        ];
        if let Some(secret) = &self.secret {
            let signature = secret.standard().sign(&standard_content(&id, &seconds, &body));
            headers.push(("webhook-signature", format!("v1,{}", BASE64.encode(signature))));
        }
        poster.post(&headers, body).await.map_err(|why| {
            let Self { name, room, .. } = &*self;
            let sequence = message.sequence;
            out.hint(format!("forward {name:?}: delivery of {room}/{sequence} failed on attempt {deliveries}: {why}"));
            // The details may name the receiver, which the nodes need not know.
            JobError::retry("the receiver did not accept the message")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chat_is_shown_text_and_nothing_else() {
        let body = Bytes::from_static(b"disk <!channel> & <http://x|y>");
        let (posted, _) = Format::Chat.render(&Value::Null, &body);
        let posted: Value = serde_json::from_slice(&posted).unwrap();
        assert_eq!(posted["text"], "disk &lt;!channel&gt; &amp; &lt;http://x|y&gt;");
        assert_eq!(Format::Body.render(&Value::Null, &body).0, body);
    }
}
