//! The tools: the actions of a model on the bus, with their descriptions.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde_json::{Map, Value, json};
use unibus_client::{Message, Start, Unibus};
use unibus_proto::code::ErrorCode;
use unibus_proto::position::Sequence;
use unibus_proto::subject::{Subject, SubjectFilter};

use super::files::Folder;
use super::inbox::{Fate, Inbox, Question, Wanted};
use super::letter::{MARK, fitting, show};
use crate::envelope::{Envelope, Place};
use crate::exit::{Failure, Result};
use crate::parse;
use crate::random::random_word;
use crate::rooms::room::Rooms;
use crate::session::During;
use crate::stored;

/// The longest wait for a message, in seconds.
const WAIT_MAX: u64 = 600;
/// Default wait of `ask`, in seconds.
const ASK_WAIT: u64 = 60;
/// Largest and default number of messages or rooms in an answer.
const LIMIT_MAX: u64 = 100;
const LIMIT: u64 = 20;

/// State that the tools share.
pub struct Tools {
    bus: Unibus,
    rooms: Rooms,
    inbox: Inbox,
    folder: Folder,
    patience: Duration,
}

/// The tools as a host lists them.
pub fn list() -> Value {
    let text = |about: &str| json!({ "type": "string", "description": about });
    let number =
        |about: &str, max: u64| json!({ "type": "integer", "minimum": 0, "maximum": max, "description": about });
    let to = text("Name of an agent (scout), or subject of a room (ops.alerts)");
    let thread = text("Name of the conversation; omit it to start a new one");
    let files = json!({ "type": "array", "items": { "type": "string" }, "description": "Ids of files that were sent \
                                                                                        with the `files` tool" });
    let tool = |name: &str, about: &str, reads: bool, properties: Value, required: &[&str]| {
        json!({
            "name": name,
            "description": about,
            "inputSchema": {
                "type": "object", "properties": properties, "required": required, "additionalProperties": false,
            },
            "annotations": { "readOnlyHint": reads, "destructiveHint": false, "openWorldHint": true },
        })
    };
    json!([
        tool(
            "send",
            "Sends a message to an agent or into a room and returns once it is stored. Does not wait for an answer.",
            false,
            json!({
                "to": to, "text": text("The message"), "thread": thread, "files": files,
                "key": text("Idempotency key: a message repeated with the same key within a day is stored only once"),
            }),
            &["to", "text"],
        ),
        tool(
            "ask",
            "Sends a question to an agent and waits for the answer. An answer that comes too late arrives in `inbox`.",
            false,
            json!({
                "to": to, "text": text("The question"), "thread": thread, "files": files,
                "wait_seconds": number("Seconds to wait; default 60", WAIT_MAX),
            }),
            &["to", "text"],
        ),
        tool(
            "inbox",
            "Returns your next messages: tasks, questions, late answers. Each stays assigned to you until you call \
             `done` for it.",
            false,
            json!({
                "wait_seconds": number("Seconds to wait if there is no message; default 0", WAIT_MAX),
                "limit": number("Maximum number of messages; default 20", LIMIT_MAX),
            }),
            &[],
        ),
        tool(
            "done",
            "Reports the result of a message in your inbox. With `reply` its sender gets an answer first.",
            false,
            json!({
                "id": text("The message's id, as `inbox` shows it"),
                "reply": text("The answer to its sender"),
                "files": files,
                "outcome": {
                    "type": "string", "enum": ["done", "failed", "later"],
                    "description": "done (default); failed: nobody should try again; later: it is delivered again",
                },
            }),
            &["id"],
        ),
        tool(
            "history",
            "Reads messages of a room without consuming them: the newest ones, or starting at an id.",
            true,
            json!({
                "room": text("Subject of the room; not needed with `id`"),
                "id": text("Begin with this message"),
                "offset": number("With `id`: show its text from this character on", u64::from(u32::MAX)),
                "limit": number("Maximum number of messages; default 20", LIMIT_MAX),
            }),
            &[],
        ),
        tool(
            "files",
            "Transfers files. Without arguments: lists those in your directory. With `send`: stores one in a room. With `fetch`: \
             writes one from a room into your directory.",
            false,
            json!({
                "send": text("Name of a file in your directory"),
                "room": text("With `send`: subject of the room that gets it"),
                "fetch": text("Id of a file, as messages show it"),
                "name": text("With `fetch`: the name to give it"),
            }),
            &[],
        ),
        tool(
            "rooms",
            "Lists rooms that you may read.",
            true,
            json!({ "filter": text("Subject filter such as ops.>: * matches one word, a final > the rest") }),
            &[],
        ),
    ])
}

/// The arguments of a call.
struct Arguments(Map<String, Value>);

impl Arguments {
    fn text(&self, name: &str) -> Result<Option<&str>> {
        match self.0.get(name) {
            None | Some(Value::Null) => Ok(None),
            Some(Value::String(text)) => Ok(Some(text)),
            Some(_) => Err(Failure::usage(format!("{name}: expected a string"))
                .remedy("call the tool again with a corrected argument")),
        }
    }

    fn required(&self, name: &str) -> Result<&str> {
        let missing =
            || Failure::usage(format!("{name}: it is missing")).remedy("call the tool again with this argument");
        self.text(name)?.ok_or_else(missing)
    }

    fn number(&self, name: &str, default: u64, max: u64) -> Result<u64> {
        match self.0.get(name) {
            None | Some(Value::Null) => Ok(default),
            Some(value) => value.as_u64().filter(|number| *number <= max).ok_or_else(|| {
                Failure::usage(format!("{name}: found {value}, expected 0 to {max}"))
                    .remedy("call the tool again with a corrected argument")
            }),
        }
    }

    fn files(&self) -> Result<Vec<String>> {
        let Some(files) = self.0.get("files").filter(|files| !files.is_null()) else { return Ok(Vec::new()) };
        let texts = files.as_array().map(|files| files.iter().map(|file| file.as_str().map(str::to_owned)).collect());
        let wrong =
            || Failure::usage("files: expected a list of ids").remedy("call the tool again with a corrected argument");
        texts.flatten().ok_or_else(wrong)
    }
}

/// The result of a call, and whether others have written it.
struct Found {
    value: Value,
    is_foreign: bool,
}

fn own(value: Value) -> Result<Found> {
    Ok(Found { value, is_foreign: false })
}

impl Tools {
    /// Creates the tools for the user of the bus.
    pub fn new(bus: Unibus, files: Option<PathBuf>, patience: Duration) -> Self {
        let rooms = Rooms::new(bus.clone(), patience);
        let inbox = Inbox::new(bus.clone());
        Self { bus, rooms, inbox, folder: Folder::new(files), patience }
    }

    /// Returns unfinished messages.
    pub async fn leave(&self) {
        drop(tokio::time::timeout(self.patience.min(Duration::from_secs(5)), self.inbox.leave()).await);
    }

    /// Calls a tool. The error is for an unknown name; other failures are results that the model reads.
    pub async fn call(&self, params: &Value) -> std::result::Result<Value, String> {
        let name = params["name"].as_str().unwrap_or_default();
        let known = list();
        let tool = known.as_array().into_iter().flatten().find(|tool| tool["name"] == name);
        let tool =
            tool.ok_or_else(|| format!("found the tool {:?}, expected one of the tools in tools/list", shorten(name)))?;
        let arguments = params["arguments"].as_object().cloned().unwrap_or_default();
        let called = match arguments.keys().find(|key| tool["inputSchema"]["properties"].get(key).is_none()) {
            Some(key) => {
                let message = format!("{name}: it takes no {:?}", shorten(key));
                Err(Failure::usage(message).remedy("call it again with the arguments that its description names"))
            }
            None => self.run(name, &Arguments(arguments)).await,
        };
        Ok(match called {
            Ok(Found { value, is_foreign }) => {
                let mut content = vec![json!({ "type": "text", "text": value.to_string() })];
                if is_foreign {
                    content.insert(0, json!({ "type": "text", "text": MARK }));
                }
                json!({ "content": content, "structuredContent": value, "isError": false, "resultType": "complete" })
            }
            Err(failure) => json!({
                "content": [{ "type": "text", "text": failure.to_text() }],
                "isError": true,
                "resultType": "complete",
            }),
        })
    }

    async fn run(&self, name: &str, arguments: &Arguments) -> Result<Found> {
        match name {
            "send" => self.send(arguments).await,
            "ask" => self.ask(arguments).await,
            "inbox" => self.read_inbox(arguments).await,
            "done" => self.finish(arguments).await,
            "history" => self.history(arguments).await,
            "files" => self.pass_files(arguments).await,
            _ => self.list_rooms(arguments).await,
        }
    }

    async fn send(&self, arguments: &Arguments) -> Result<Found> {
        let to = recipient(arguments.required("to")?)?;
        let envelope = self.envelope(arguments, "text")?;
        let key = arguments.text("key")?.map(|key| format!("mcp/{key}"));
        let sequence = self.publish(&to, &envelope, key).await?;
        own(json!({ "id": format!("{to}/{sequence}"), "thread": envelope.thread }))
    }

    async fn ask(&self, arguments: &Arguments) -> Result<Found> {
        let to = recipient(arguments.required("to")?)?;
        let envelope = self.envelope(arguments, "text")?;
        let until = Instant::now() + Duration::from_secs(arguments.number("wait_seconds", ASK_WAIT, WAIT_MAX)?);
        let thread = envelope.thread.clone().unwrap_or_default();
        let _awaited = self.inbox.expect(&thread);
        self.inbox.room()?;
        self.publish(&to, &envelope, None).await?;
        let Some(answer) = self.inbox.take(Wanted::Thread(&thread), until).await?.pop() else {
            return own(json!({ "answer": null, "thread": thread, "note": "no answer yet: it will arrive in inbox" }));
        };
        if let Some(place) = answer["sequence"].as_u64() {
            self.inbox.settle(place, Fate::Done).await?;
        }
        Ok(Found { value: json!({ "answer": show(&answer, 0) }), is_foreign: true })
    }

    async fn read_inbox(&self, arguments: &Arguments) -> Result<Found> {
        let until = Instant::now() + Duration::from_secs(arguments.number("wait_seconds", 0, WAIT_MAX)?);
        let limit = arguments.number("limit", LIMIT, LIMIT_MAX)?.max(1) as usize;
        let mut taken = self.inbox.take(Wanted::Next(limit), until).await?;
        let mut shown: Vec<_> = taken.iter().map(|message| show(message, 0)).collect();
        let fits = fitting(&shown);
        shown.truncate(fits);
        let more = taken.split_off(fits);
        let has_more = !more.is_empty();
        self.inbox.put_back(more);
        for (shown, message) in shown.iter_mut().zip(&taken) {
            if message["deliveries"].as_u64().is_some_and(|count| count > 1) {
                shown["deliveries"] = message["deliveries"].clone();
            }
        }
        Ok(Found { is_foreign: !shown.is_empty(), value: json!({ "messages": shown, "more": has_more }) })
    }

    async fn finish(&self, arguments: &Arguments) -> Result<Found> {
        let id = arguments.required("id")?;
        let fate = match arguments.text("outcome")? {
            None | Some("done") => Fate::Done,
            Some("failed") => Fate::Failed,
            Some("later") => Fate::Later,
            Some(other) => {
                let message = format!("outcome: found {:?}, expected done, failed or later", shorten(other));
                return Err(Failure::usage(message).remedy("call the tool again with a corrected argument"));
            }
        };
        let place = parse::message_place(id).map_err(Failure::usage)?;
        if place.subject != *self.inbox.room()? {
            return Err(
                Failure::usage(format!("id: {id} is not a message in your inbox")).remedy("inbox shows their ids")
            );
        }
        let mut replied = Value::Null;
        if arguments.text("reply")?.is_some() {
            replied = self.reply(id, &place, arguments).await?;
        }
        self.inbox.settle(place.sequence, fate).await?;
        own(json!({ "id": id, "replied": replied }))
    }

    /// Answers a message once, even if it was delivered twice and answered in other words.
    async fn reply(&self, id: &str, place: &parse::MessagePlace, arguments: &Arguments) -> Result<Value> {
        let question = match self.inbox.question(place.sequence) {
            Some(question) => question,
            // The message was finished before, or another program has shown it.
            None => {
                let found = stored::message(&self.bus, place, "reply").await?;
                let message = found.into_message().during(format!("reply to {id}"))?;
                Question::of(&String::from_utf8_lossy(&message.body), &message.user)
            }
        };
        let to = question.reply_to.ok_or_else(|| {
            Failure::local(format!("reply to {id}: the message has no reply_to"))
                .remedy("send it to an agent or a room by name")
        })?;
        let envelope = Envelope { thread: question.thread, ..self.envelope(arguments, "reply")? };
        match self.publish(&to, &envelope, Some(format!("mcp/reply/{id}"))).await {
            Ok(sequence) => Ok(format!("{to}/{sequence}").into()),
            Err(failure) if failure.code == ErrorCode::IdReused.as_str() => Ok("it was answered before".into()),
            Err(failure) => Err(failure),
        }
    }

    fn envelope(&self, arguments: &Arguments, text: &str) -> Result<Envelope> {
        let thread = arguments.text("thread")?.filter(|thread| !thread.is_empty()).map(str::to_owned);
        Ok(Envelope {
            text: arguments.required(text)?.to_owned(),
            thread: Some(thread.unwrap_or_else(random_word)),
            reply_to: self.inbox.room().ok().cloned(),
            files: arguments.files()?,
        })
    }

    async fn publish(&self, to: &Subject, envelope: &Envelope, key: Option<String>) -> Result<u64> {
        let message = vec![Message::new(envelope.to_bytes())];
        let published = match key {
            Some(key) => self.rooms.publish_once(to, &key, message, None).await?,
            None => self.rooms.get(to).await?.publish(message, None).await?,
        };
        Ok(published.first.sequence.0)
    }

    async fn history(&self, arguments: &Arguments) -> Result<Found> {
        let limit = arguments.number("limit", LIMIT, LIMIT_MAX)?.max(1);
        let offset = arguments.number("offset", 0, u64::from(u32::MAX))? as usize;
        let (room, from) = match (arguments.text("id")?, arguments.text("room")?) {
            (Some(id), _) => {
                let place = parse::message_place(id).map_err(Failure::usage)?;
                (self.rooms.get(&place.subject).await?, place.sequence)
            }
            (None, Some(room)) => {
                let room = self.rooms.get(&subject(room)?).await?;
                let from = room.place_of_last(limit).await?;
                (room, from)
            }
            (None, None) => {
                return Err(Failure::usage("found neither room nor id, expected one of them")
                    .remedy("call rooms to list the rooms"));
            }
        };
        if !room.is_stored {
            return Err(Failure::local(format!(
                "history of {}: the room is ephemeral and stores no messages",
                room.subject
            )));
        }
        let page = room.history(Start::Sequence(Sequence(from)), limit as usize).await?;
        let messages = page.entries.iter().filter_map(|entry| serde_json::from_slice::<Value>(entry.json()).ok());
        let mut shown: Vec<_> =
            messages.enumerate().map(|(at, message)| show(&message, if at == 0 { offset } else { 0 })).collect();
        shown.truncate(fitting(&shown));
        Ok(Found { is_foreign: !shown.is_empty(), value: json!({ "messages": shown }) })
    }

    async fn pass_files(&self, arguments: &Arguments) -> Result<Found> {
        match (arguments.text("send")?, arguments.text("fetch")?) {
            (None, None) => own(self.folder.list()?),
            (Some(name), None) => {
                let room = subject(arguments.required("room")?)?;
                let file = self.folder.send(&self.bus, &room, name).await?;
                own(json!({ "id": format!("{room}/{}", file.sequence) }))
            }
            (None, Some(id)) => {
                let place = parse::message_place(id).map_err(Failure::usage)?;
                let found = stored::message(&self.bus, &place, "fetch a file").await?;
                let none = || {
                    Failure::local(format!("fetch a file: message {id} does not contain a file"))
                        .remedy("history shows which messages contain files")
                };
                let message = found.into_message().during("fetch a file")?;
                let file = self.bus.file_of(&message).during("fetch a file")?.ok_or_else(none)?;
                let name = arguments.text("name")?.unwrap_or(file.name()).to_owned();
                own(self.folder.fetch(&place.subject, file, &name).await?)
            }
            (Some(_), Some(_)) => Err(Failure::usage("found both send and fetch, expected only one of them")
                .remedy("call the tool once to send and once to fetch")),
        }
    }

    async fn list_rooms(&self, arguments: &Arguments) -> Result<Found> {
        let filter = arguments.text("filter")?.map(str::parse::<SubjectFilter>).transpose();
        let filter = filter.map_err(|error| Failure::usage(error.to_string()))?;
        let (rooms, next) =
            self.bus.list_rooms_page(filter.as_ref(), LIMIT_MAX as u32, "").await.during("list rooms")?;
        let describe = |room: &unibus_proto::v1::Room| {
            let policy = room.policy.unwrap_or_default();
            json!({ "room": room.subject, "last": room.head, "encrypted": policy.encrypt, "stored": policy.persist })
        };
        own(json!({ "rooms": rooms.iter().map(describe).collect::<Vec<_>>(), "more": !next.is_empty() }))
    }
}

fn shorten(text: &str) -> String {
    text.chars().take(60).collect()
}

fn subject(text: &str) -> Result<Subject> {
    text.parse().map_err(|error| Failure::usage(format!("{error}")).remedy("call rooms to list the rooms"))
}

/// The inbox of an agent, or the room itself.
fn recipient(to: &str) -> Result<Subject> {
    if to.contains('.') { subject(to) } else { Place::In.of(to).map_err(Failure::usage) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_tool_is_described_and_its_needs_are_among_its_arguments() {
        let tools = list();
        let names: Vec<_> = tools.as_array().unwrap().iter().map(|tool| tool["name"].as_str().unwrap()).collect();
        assert_eq!(names, ["send", "ask", "inbox", "done", "history", "files", "rooms"]);
        for tool in tools.as_array().unwrap() {
            assert!(tool["description"].as_str().unwrap().len() > 20);
            let schema = &tool["inputSchema"];
            for needed in schema["required"].as_array().unwrap() {
                assert!(schema["properties"].get(needed.as_str().unwrap()).is_some(), "{tool}");
            }
            for (name, about) in schema["properties"].as_object().unwrap() {
                assert!(about["description"].is_string(), "{name}");
            }
        }
    }

    #[test]
    fn a_name_is_an_agent_and_a_subject_a_room() {
        assert_eq!(recipient("scout").unwrap().as_str(), "agent.scout.in");
        assert_eq!(recipient("ops.alerts").unwrap().as_str(), "ops.alerts");
        assert!(recipient("a b").is_err() && recipient("ops..x").is_err());
    }
}
