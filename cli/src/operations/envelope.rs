//! Messages between agents: one JSON object, so that an answer can be matched to its question whatever program runs
//! the other agent. Plain text is accepted as well.
//!
//! | subject | purpose |
//! |---|---|
//! | `agent.NAME.in` | tasks and answers for the agent; its consumer `inbox` delivers them |
//! | `agent.NAME.out` | the agent's announcements |
//! | `agent.NAME.live` | ephemeral: programs that run as the agent listen, so others see that it is present |
//! | `agent.NAME.to.USER` | the agent's answers to a user who has no inbox |

use serde_json::{Value, json};
use unibus_client::{Message, Received, headers};
use unibus_proto::id::Handle;
use unibus_proto::limits::HEADER_VALUE_BYTES_MAX;
use unibus_proto::subject::Subject;

/// The value of the `schema` field in a JSON message between agents.
const SCHEMA: &str = "unibus.agent.v1.message";
/// The name of the consumer that delivers an agent's tasks.
pub const INBOX_CONSUMER: &str = "inbox";
/// The name of the header that marks an agent's reply as postponing a task ([`OUTCOME_LATER`]) or giving it up
/// ([`OUTCOME_FAILED`]). A reply with the task's result does not have this header.
pub const OUTCOME_HEADER: &str = "unibus-outcome";
/// The value of the header [`OUTCOME_HEADER`] if the agent will work on the task again later.
pub const OUTCOME_LATER: &str = "later";
/// The value of the header [`OUTCOME_HEADER`] if the agent has given up on the task.
pub const OUTCOME_FAILED: &str = "failed";
/// The header in which a reply names the task that it answers, as `ROOM/SEQUENCE@TIME`.
pub const TASK_HEADER: &str = "unibus-task";
/// The field names of a JSON message between agents.
const ENVELOPE_FIELDS: [&str; 5] = ["schema", "text", "thread", "reply_to", "files"];

/// Returns the value of the header [`OUTCOME_HEADER`], with which an agent's reply says that a task was postponed or
/// has failed.
pub fn outcome_of(message: &Received) -> Option<&str> {
    message.headers.iter().find(|header| header.name == OUTCOME_HEADER).map(|header| header.value.as_str())
}

/// Returns the id of the task that `message` answers, from the header [`TASK_HEADER`].
pub fn answered_task(message: &Received) -> Option<&str> {
    message.headers.iter().find(|header| header.name == TASK_HEADER).map(|header| header.value.as_str())
}

/// One of the three rooms that every agent has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AgentRoom {
    /// The inbox, with tasks and answers for the agent.
    In,
    /// The room for the agent's announcements.
    Out,
    /// The ephemeral room to which a running agent subscribes, so that others can detect it.
    Live,
}

impl AgentRoom {
    /// All rooms of an agent.
    pub const ALL: [Self; 3] = [Self::In, Self::Out, Self::Live];

    /// Returns the last token of the room's subject: `in`, `out` or `live`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::In => "in",
            Self::Out => "out",
            Self::Live => "live",
        }
    }

    /// Returns the subject of this room for the named agent. Fails if the name is not a single valid subject token.
    pub fn of(self, agent: &str) -> Result<Subject, String> {
        let invalid = || {
            format!(
                "{agent:?} is not a valid agent name: use only letters (A-Z, a-z), digits, `_` and `-`, without dots"
            )
        };
        let is_token = !agent.contains('.');
        format!("agent.{agent}.{}", self.as_str()).parse().ok().filter(|_| is_token).ok_or_else(invalid)
    }

    /// Returns the subject of this room for the agent whose user is `user`.
    pub fn of_user(self, user: &Handle) -> Result<Subject, String> {
        self.of(user.as_str())
    }
}

/// Returns whether `agent` may take tasks from the room `subject`, besides its inbox. This is true of all rooms except
/// the three standard rooms of any agent, and the rooms in which other agents answer their users.
pub fn is_shared_with(agent: &str, subject: &str) -> bool {
    match subject.strip_prefix("agent.").and_then(|rest| rest.split_once('.')) {
        Some((owner, place)) if place.starts_with("to.") => owner == agent,
        Some((_, place)) => AgentRoom::ALL.iter().all(|known| known.as_str() != place),
        None => true,
    }
}

/// A message between agents.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Envelope {
    /// The text of the message.
    pub text: String,
    /// The name of the conversation, which question and answer share.
    pub thread: Option<String>,
    /// The room in which an answer is expected.
    pub reply_to: Option<Subject>,
    /// The ids of attached files, in the form that `blob get` takes, such as `ops.files/42`.
    pub files: Vec<String>,
}

impl Envelope {
    /// Builds a message with a JSON body, for programs. The thread is in both the body and a header.
    pub fn to_message(&self) -> Message {
        self.with_thread(Message::new(self.to_bytes()))
    }

    /// Builds a message for people to read. Its body is plain text, unless that would lose a field or be mistaken for
    /// JSON of this type. In those cases the body is JSON.
    pub fn to_readable_message(&self) -> Message {
        let bare = Self { thread: self.thread_header().map(str::to_owned), ..Self::read(&self.text) };
        if bare == *self { self.with_thread(Message::new(self.text.clone())) } else { self.to_message() }
    }

    fn with_thread(&self, message: Message) -> Message {
        match self.thread_header() {
            Some(thread) => message.header(headers::THREAD, thread),
            None => message,
        }
    }

    /// Returns the name of the conversation thread, if there is one and it is valid as a header value.
    fn thread_header(&self) -> Option<&str> {
        let fits = |thread: &&str| thread.len() <= HEADER_VALUE_BYTES_MAX && !thread.contains(char::is_control);
        self.thread.as_deref().filter(fits)
    }

    /// Parses a received message. The thread is taken from its header, or else from its body.
    pub fn of(message: &Received) -> Self {
        let body = Self::read(std::str::from_utf8(&message.body).unwrap_or_default());
        Self { thread: message.thread().map(str::to_owned).or(body.thread), ..body }
    }

    fn to_bytes(&self) -> Vec<u8> {
        let value = json!({
            "schema": SCHEMA,
            "text": self.text,
            "thread": self.thread,
            "reply_to": self.reply_to.as_ref().map(Subject::as_str),
            "files": self.files,
        });
        value.to_string().into_bytes()
    }

    /// Parses a message body. If it is not a JSON envelope, or has unknown fields, the whole body becomes `text`.
    fn read(body: &str) -> Self {
        let plain = || Self { text: body.to_owned(), ..Self::default() };
        let Ok(Value::Object(object)) = serde_json::from_str::<Value>(body) else { return plain() };
        let text = |name: &str| object.get(name).and_then(Value::as_str).map(str::to_owned);
        let Some(said) = text("text") else { return plain() };
        let files = object.get("files").and_then(Value::as_array).into_iter().flatten();
        let has_other_fields = object.keys().any(|name| !ENVELOPE_FIELDS.contains(&name.as_str()));
        Self {
            text: if has_other_fields { body.to_owned() } else { said },
            thread: text("thread"),
            reply_to: text("reply_to").and_then(|subject| subject.parse().ok()),
            files: files.filter_map(|file| file.as_str().map(str::to_owned)).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_envelope_reads_back_and_other_text_is_text() {
        let envelope = Envelope {
            text: "look at \"it\"\n".into(),
            thread: Some("t1".into()),
            reply_to: Some("agent.scout.in".parse().unwrap()),
            files: vec!["ops.files/42".into()],
        };
        let body = envelope.to_bytes();
        assert_eq!(Envelope::read(std::str::from_utf8(&body).unwrap()), envelope);
        for text in
            ["", "hello", "{", "[1]", "{\"alert\": 1}", "{\"text\": 7}", "{\"text\": \"restart\", \"host\": \"n7\"}"]
        {
            assert_eq!(Envelope::read(text), Envelope { text: text.into(), ..Envelope::default() });
        }
        assert_eq!(Envelope::read("{\"text\":\"a\",\"reply_to\":\"a..b\",\"files\":[1]}").reply_to, None);
    }

    #[test]
    fn people_get_bare_text_unless_it_would_be_misread() {
        let body = |envelope: &Envelope| envelope.to_readable_message().body;
        let plain = Envelope { text: "all fine".into(), thread: Some("t1".into()), ..Envelope::default() };
        assert_eq!(body(&plain), "all fine");
        assert_eq!(plain.to_readable_message().headers[0].value, "t1");

        let with_file = Envelope { files: vec!["ops.files/42".into()], ..plain.clone() };
        let like_an_envelope = Envelope { text: r#"{"text": "a", "reply_to": "b.c"}"#.into(), ..plain };
        for envelope in [with_file, like_an_envelope] {
            assert_eq!(body(&envelope), envelope.to_bytes());
        }
    }

    #[test]
    fn a_name_with_a_dot_has_no_rooms() {
        assert_eq!(AgentRoom::In.of("scout").unwrap().as_str(), "agent.scout.in");
        for name in ["", "a.b", "a b", "*"] {
            assert!(AgentRoom::In.of(name).is_err(), "{name}");
        }
    }
}
