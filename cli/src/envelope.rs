//! Messages between agents: one JSON object, so that an answer can be matched to its question whatever program runs
//! the other agent. Plain text is accepted as well.
//!
//! | subject | purpose |
//! |---|---|
//! | `agent.NAME.in` | tasks and answers for the agent; its consumer `inbox` delivers them |
//! | `agent.NAME.out` | the agent's announcements |
//! | `agent.NAME.live` | ephemeral: programs that run as the agent listen, so others see that it is present |

use serde_json::{Value, json};
use unibus_proto::id::Handle;
use unibus_proto::subject::Subject;

/// The name of the schema.
const SCHEMA: &str = "unibus.agent.v1.message";
/// The consumer that delivers an agent's inbox.
pub const INBOX: &str = "inbox";

/// The rooms of an agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// Tasks and answers for the agent.
    In,
    /// Announcements of the agent.
    Out,
    /// Programs that run as the agent listen there.
    Live,
}

impl Place {
    /// All rooms of an agent.
    pub const ALL: [Self; 3] = [Self::In, Self::Out, Self::Live];

    /// The last token of the subject.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::In => "in",
            Self::Out => "out",
            Self::Live => "live",
        }
    }

    /// The room of an agent; an error if its name is no token of a subject.
    pub fn of(self, agent: &str) -> Result<Subject, String> {
        let invalid = || {
            format!(
                "{agent:?} is not a valid agent name: use only letters (A-Z, a-z), digits, `_` and `-`, without dots"
            )
        };
        let is_token = !agent.contains('.');
        format!("agent.{agent}.{}", self.as_str()).parse().ok().filter(|_| is_token).ok_or_else(invalid)
    }

    /// The room of an agent, by its user.
    pub fn of_user(self, user: &Handle) -> Result<Subject, String> {
        self.of(user.as_str())
    }
}

/// A message between agents.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Envelope {
    /// The message itself.
    pub text: String,
    /// The name of the conversation, which question and answer share.
    pub thread: Option<String>,
    /// The room in which an answer is expected.
    pub reply_to: Option<Subject>,
    /// Files that belong to it, in the form for `blob get`: `ops.files/42`.
    pub files: Vec<String>,
}

impl Envelope {
    /// The message as it is published.
    pub fn to_bytes(&self) -> Vec<u8> {
        let value = json!({
            "schema": SCHEMA,
            "text": self.text,
            "thread": self.thread,
            "reply_to": self.reply_to.as_ref().map(Subject::as_str),
            "files": self.files,
        });
        value.to_string().into_bytes()
    }

    /// Parses a body. Any text that is no such object becomes `text`.
    pub fn read(body: &str) -> Self {
        let plain = || Self { text: body.to_owned(), ..Self::default() };
        let Ok(Value::Object(object)) = serde_json::from_str::<Value>(body) else { return plain() };
        let text = |name: &str| object.get(name).and_then(Value::as_str).map(str::to_owned);
        let Some(said) = text("text") else { return plain() };
        let files = object.get("files").and_then(Value::as_array).into_iter().flatten();
        Self {
            text: said,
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
        for text in ["", "hello", "{", "[1]", "{\"alert\": 1}", "{\"text\": 7}"] {
            assert_eq!(Envelope::read(text), Envelope { text: text.into(), ..Envelope::default() });
        }
        assert_eq!(Envelope::read("{\"text\":\"a\",\"reply_to\":\"a..b\",\"files\":[1]}").reply_to, None);
    }

    #[test]
    fn a_name_with_a_dot_has_no_rooms() {
        assert_eq!(Place::In.of("scout").unwrap().as_str(), "agent.scout.in");
        for name in ["", "a.b", "a b", "*"] {
            assert!(Place::In.of(name).is_err(), "{name}");
        }
    }
}
