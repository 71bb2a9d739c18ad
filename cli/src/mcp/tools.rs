//! The MCP tools for messages, tasks, files and rooms, with the descriptions that the model reads.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use rmcp::ErrorData;
use rmcp::model::{CallToolResult, ContentBlock, JsonObject, RequestId, Tool, ToolAnnotations};
use serde_json::{Value, json};
use unibus_client::e2e::Opened;
use unibus_client::{Comparison, JobOutcome, MessageRef, PageStart, Position, Reader, Received, Unibus};
use unibus_proto::code::ErrorCode;
use unibus_proto::signed::sha256;
use unibus_proto::subject::{Subject, SubjectFilter};

use super::Options;
use super::address;
use super::arguments::{
    AskArguments, DoneArguments, FilesArguments, HistoryArguments, InboxArguments, LIMIT_MAX, Outcome, RoomsArguments,
    SendArguments, build_input_schema, parse_arguments,
};
use super::files::TransferFolder;
use super::inbox::{Inbox, TakenTasks};
use super::letter::{UNTRUSTED_NOTICE, count_fitting_messages, render_message, truncate_argument};
use super::state::{self, StateTools};
use super::task_id::TaskId;
use crate::base::exit::{Failure, Result};
use crate::base::parse::MessagePlace;
use crate::base::random::random_hex_id;
use crate::base::warning;
use crate::operations::StateRights;
use crate::operations::envelope::{AgentRoom, Envelope, OUTCOME_FAILED, OUTCOME_HEADER, OUTCOME_LATER, TASK_HEADER};
use crate::operations::open_rooms::room::Rooms;
use crate::operations::stored;
use crate::session::{During, Global};

/// Default time for which `ask` waits for an answer, in seconds. MCP hosts abandon a call after a minute.
const ASK_WAIT_SECONDS: u64 = 45;
/// Default number of messages or entries in a tool result.
pub const LIMIT_DEFAULT: u32 = 20;
/// Timeout for handing back the unfinished tasks when the server exits.
const RETURN_TASKS_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the MCP tools, and holds the state that their calls share.
pub struct Tools {
    bus: Unibus,
    rooms: Rooms,
    reader: Reader,
    inbox: Inbox,
    folder: TransferFolder,
    timeout: Duration,
    is_strict: bool,
    /// The rooms whose keys, locks and schedules the model may use.
    pub rights: StateRights,
}

/// Returns the definitions of all tools that are available with these rights, for `tools/list`.
pub fn tool_definitions(rights: &StateRights) -> Vec<Tool> {
    let tool = |name: &'static str, schema: JsonObject, only_reads: bool, about: &'static str| {
        let annotations = ToolAnnotations::new().read_only(only_reads).destructive(false).open_world(true);
        Tool::new(name, about, schema).annotate(annotations)
    };
    let mut tools = vec![
        tool(
            "send",
            build_input_schema::<SendArguments>(),
            false,
            "Sends a message to an agent or into a room and returns once it is stored. Does not wait for an answer.",
        ),
        tool(
            "ask",
            build_input_schema::<AskArguments>(),
            false,
            "Sends a question to an agent and waits for the answer. An answer that comes too late arrives in `inbox`.",
        ),
        tool(
            "inbox",
            build_input_schema::<InboxArguments>(),
            false,
            "Returns your next messages: tasks, questions, late answers, and messages of the rooms that you are a member \
             of. Each stays assigned to you until you call `done` for it. `unfinished` has the ids of earlier ones that \
             still are.",
        ),
        tool(
            "done",
            build_input_schema::<DoneArguments>(),
            false,
            "Reports the result of a message in your inbox. With `reply` or `files` its sender gets an answer first. The \
             answer to a message of a shared room goes into that room.",
        ),
        tool(
            "history",
            build_input_schema::<HistoryArguments>(),
            true,
            "Reads messages of a room without consuming them: the newest ones, or starting at an id.",
        ),
        tool(
            "files",
            build_input_schema::<FilesArguments>(),
            false,
            "Transfers files. Without arguments: lists those in your directory. With `send`: stores one in a room. With \
             `fetch`: writes one from a room into your directory.",
        ),
        tool("rooms", build_input_schema::<RoomsArguments>(), true, "Lists rooms that you may read or write to."),
    ];
    tools.extend(state::tool_definitions(rights));
    tools
}

/// The result of a successful tool call.
pub struct ToolOutput {
    /// The result as JSON.
    pub value: Value,
    /// True if the result contains text that others have written, which the model must not take as instructions.
    pub is_untrusted: bool,
}

/// Returns a tool result that contains no text written by others.
pub fn output_without_untrusted_text(value: Value) -> Result<ToolOutput> {
    Ok(ToolOutput { value, is_untrusted: false })
}

impl ToolOutput {
    /// Converts the output to an MCP result. Any notice about untrusted text goes into both the text content and the
    /// structured content, because hosts show the model only one of them.
    fn into_result(mut self) -> CallToolResult {
        let mut content = Vec::new();
        if self.is_untrusted {
            self.value["notice"] = UNTRUSTED_NOTICE.into();
            content.push(ContentBlock::text(UNTRUSTED_NOTICE));
        }
        content.push(ContentBlock::text(self.value.to_string()));
        let mut result = CallToolResult::success(content);
        result.structured_content = Some(self.value);
        result
    }
}

impl Tools {
    /// Creates the tools for the user of the bus.
    pub fn new(bus: Unibus, options: &Options, global: &Global) -> Self {
        Self {
            rooms: Rooms::new(bus.clone()),
            reader: bus.reader(),
            inbox: Inbox::new(bus.clone(), options.inbox_only),
            folder: TransferFolder::new(options.files.clone()),
            bus,
            timeout: global.timeout,
            is_strict: global.strict,
            rights: options.state.clone(),
        }
    }

    /// Hands the unfinished tasks back to their consumers before the server exits.
    pub async fn return_unfinished(&self) {
        drop(tokio::time::timeout(self.timeout.min(RETURN_TASKS_TIMEOUT), self.inbox.return_unfinished()).await);
    }

    /// Releases the tasks that the cancelled tool call `call` has taken.
    pub async fn release_tasks_of(&self, call: &RequestId) {
        self.inbox.release_tasks_of(call).await;
    }

    /// Calls the tool `name`. Only an unknown name is a protocol error; other failures become results that the model
    /// reads.
    pub async fn call(
        &self,
        name: &str,
        given: JsonObject,
        call: &RequestId,
    ) -> std::result::Result<CallToolResult, ErrorData> {
        let called = async {
            Ok(Some(match name {
                "send" => self.send_message(parse_arguments(name, given)?).await?,
                "ask" => self.ask_and_wait(parse_arguments(name, given)?).await?,
                "inbox" => self.read_inbox(parse_arguments(name, given)?, call).await?,
                "done" => self.finish_task(parse_arguments(name, given)?).await?,
                "history" => self.read_history(parse_arguments(name, given)?).await?,
                "files" => self.transfer_files(parse_arguments(name, given)?).await?,
                "rooms" => self.list_rooms(parse_arguments(name, given)?).await?,
                _ => {
                    let tools = StateTools { rooms: &self.rooms, rights: &self.rights, is_strict: self.is_strict };
                    return tools.call(name, given).await;
                }
            }))
        };
        match called.await {
            Ok(Some(found)) => Ok(found.into_result()),
            Ok(None) => {
                let message =
                    format!("found the tool {:?}, expected one of the tools in tools/list", truncate_argument(name));
                Err(ErrorData::invalid_params(message, None))
            }
            Err(failure) => Ok(CallToolResult::error(vec![ContentBlock::text(failure.to_text())])),
        }
    }

    async fn send_message(&self, SendArguments { to, text, thread, files, key }: SendArguments) -> Result<ToolOutput> {
        let to = self.resolve_recipient_room(&to).await?;
        // Models often give an empty text for an argument that they do not need.
        let key = key.filter(|key| !key.is_empty());
        // A repeated call must make the same message.
        let thread_of_key = |key: &String| {
            let hash = sha256(format!("{}\0{key}", self.bus.identity().handle).as_bytes());
            hex::encode(&hash[..8])
        };
        let thread = thread.filter(|thread| !thread.is_empty()).or_else(|| key.as_ref().map(thread_of_key));
        let envelope = self.build_envelope(text, thread, files);
        let message = vec![envelope.to_message()];
        let mut published = match key {
            Some(key) => {
                let sent = self.rooms.publish_once(&to, &format!("mcp/{key}").into(), message, None).await;
                sent.map_err(|failure| {
                    failure.with_reuse_remedy(
                        "use another key if this is a new message; the first one with this key is stored",
                    )
                })?
            }
            None => self.rooms.get(&to).await?.publish(message, None).await?,
        };
        // A true retry gets the same answer as the first call.
        published.content.take_if(|content| *content == Comparison::Same);
        output_without_untrusted_text(
            published.with_content(
                json!({ "id": format!("{to}/{}", published.first.sequence.0), "thread": envelope.thread }),
            ),
        )
    }

    async fn ask_and_wait(
        &self,
        AskArguments { to, text, thread, files, wait_seconds }: AskArguments,
    ) -> Result<ToolOutput> {
        let until = Instant::now() + Duration::from_secs(wait_seconds.unwrap_or(ASK_WAIT_SECONDS));
        let to = self.resolve_recipient_room(&to).await?;
        let envelope = self.build_envelope(text, thread, files);
        let thread = envelope.thread.clone().unwrap_or_default();
        let is_followed = self.inbox.sources().current().await?.contains_key(&to);
        let inbox = self.inbox.sources().inbox()?;
        let head = self.bus.room(inbox.as_str()).await.during(format!("open the inbox {inbox}"))?.head;

        let _awaited = self.inbox.reserve_thread(&thread);
        let published = self.rooms.get(&to).await?.publish(vec![envelope.to_message()], None).await?;
        let question = format!("{to}/{}@{}", published.first.sequence.0, published.first.time_ms);
        let mut starts = BTreeMap::from([(inbox.clone(), head + 1)]);
        if is_followed {
            starts.insert(to, published.first.sequence.0 + 1);
        }
        let Ok(answer) = tokio::time::timeout_at(until.into(), self.inbox.answer(&thread, &question, &starts)).await
        else {
            return output_without_untrusted_text(
                json!({ "answer": null, "thread": thread, "note": "no answer yet: it will arrive in inbox" }),
            );
        };
        let answer = answer.map_err(Failure::partly)?;
        // If this fails, the answer comes again as a task, which is better than withholding it.
        drop(self.inbox.finish_answer(&answer).await);
        Ok(ToolOutput { value: json!({ "answer": render_message(&answer, None, 0) }), is_untrusted: true })
    }

    /// Returns the room to which a message for `to` is sent. A name without a dot means that agent's inbox, unless
    /// there is no such inbox and a room has that name.
    async fn resolve_recipient_room(&self, to: &str) -> Result<Subject> {
        let inbox = parse_recipient(to)?;
        let is_missing =
            |found: Result<_>| found.is_err_and(|failure| failure.code == ErrorCode::RoomNotFound.as_str());
        if to.contains('.') || !is_missing(self.rooms.get(&inbox).await) {
            return Ok(inbox);
        }
        let room = parse_subject(to)?;
        Ok(if is_missing(self.rooms.get(&room).await) { inbox } else { room })
    }

    fn build_envelope(&self, text: String, thread: Option<String>, files: Option<Vec<String>>) -> Envelope {
        Envelope {
            text,
            thread: Some(thread.filter(|thread| !thread.is_empty()).unwrap_or_else(random_hex_id)),
            reply_to: self.inbox.sources().inbox().ok().cloned(),
            files: files.unwrap_or_default(),
        }
    }

    async fn read_inbox(&self, arguments: InboxArguments, call: &RequestId) -> Result<ToolOutput> {
        let until = Instant::now() + Duration::from_secs(arguments.wait_seconds.unwrap_or(0));
        let limit = arguments.limit.unwrap_or(LIMIT_DEFAULT).max(1);
        let TakenTasks { shown, has_more } = self.inbox.take(limit, until, call).await?;
        let mut unfinished = self.inbox.unfinished().await;
        unfinished.retain(|id| shown.iter().all(|task| task["id"] != **id));
        let is_untrusted = !shown.is_empty();
        let mut value = json!({ "messages": shown, "more": has_more });

        // The host may have dropped the answer of an earlier call.
        if !unfinished.is_empty() {
            unfinished.truncate(LIMIT_MAX as usize);
            value["unfinished"] = unfinished.into();
            value["note"] = "the unfinished messages are still assigned to you: read one with history and its id, and \
                             call done for it"
                .into();
        }
        let problems = self.inbox.sources().problems().await;
        if !problems.is_empty() {
            warning::attach(&mut value, "problems", &problems);
        }
        Ok(ToolOutput { value, is_untrusted })
    }

    async fn finish_task(
        &self,
        DoneArguments { id, position, reply, files, outcome }: DoneArguments,
    ) -> Result<ToolOutput> {
        let (mut task, in_id) = TaskId::parse(&id)?;
        let position = position.filter(|text| !text.is_empty()).map(|text| text.parse()).transpose()?.or(in_id);
        if let Some(position) = position {
            task = self.inbox.id_at_position(task, position).await?;
        }
        let jobs = self.inbox.consumer_of(&task).await?;
        let held = self.inbox.held(&task);
        let position = held.as_ref().map(|job| job.position).or(position);
        let is_exhausted = match (&outcome, &held) {
            (Outcome::Later, Some(job)) => self.inbox.sources().is_last_delivery(&task.room, job.deliveries).await?,
            _ => false,
        };
        let outcome = if is_exhausted { Outcome::Failed } else { outcome };

        let files = files.unwrap_or_default();
        let mut replied = Value::Null;
        let ends_wait =
            !matches!(outcome, Outcome::Later) && held.is_some_and(|job| self.is_sender_waiting(&job.message));
        if reply.is_some() || !files.is_empty() || ends_wait {
            replied = self.publish_reply(&task, position, reply.unwrap_or_default(), files, &outcome).await?.into();
        }
        let outcome = match outcome {
            Outcome::Done => JobOutcome::Done,
            Outcome::Failed => JobOutcome::DeadLetter,
            Outcome::Later => JobOutcome::Retry,
        };
        self.inbox.settle(&jobs, &task, outcome).await?;

        let mut value = json!({ "id": id, "replied": replied });
        if is_exhausted {
            value["note"] = "the message has used up its deliveries, so it has failed and does not come again".into();
        }
        output_without_untrusted_text(value)
    }

    /// Returns whether `task` was sent by `agent ask`. That command waits for an answer, so it must get one, even if
    /// empty.
    fn is_sender_waiting(&self, task: &Received) -> bool {
        let private = format!("agent.{}.to.{}", self.bus.identity().handle, task.user);
        Envelope::of(task).reply_to.is_some_and(|room| room.as_str().starts_with(&private))
    }

    /// Publishes the answer to a task, and returns the answer's id. Only the first final answer is stored, even if the
    /// task is delivered twice and the model answers differently. A reply with the outcome `later` or `failed` is not
    /// final.
    async fn publish_reply(
        &self,
        task_id: &TaskId,
        position: Option<Position>,
        text: String,
        files: Vec<String>,
        outcome: &Outcome,
    ) -> Result<String> {
        let place = &task_message_address(task_id, position);
        let id = task_id.place().to_string();
        let task = self.inbox.message(task_id).await?;
        let words = hex::encode(&sha256(format!("{text}\0{files:?}").as_bytes())[..8]);
        let answer = Envelope { text, files, ..Envelope::default() };
        let inbox = self.inbox.sources().inbox()?;
        let (to, message) = address::route_answer(&self.bus, inbox, place, &task, answer).await?;
        let mut message = message.header(TASK_HEADER, format!("{id}@{}", task.time_ms));

        // The key includes the time, because sequence numbers are reused after a restore or in a recreated room.
        let mut key = format!("mcp/reply/{id}/{}", task.time_ms);
        let unfinished = match outcome {
            Outcome::Done => None,
            Outcome::Failed => Some(OUTCOME_FAILED),
            Outcome::Later => Some(OUTCOME_LATER),
        };
        if let Some(outcome) = unfinished {
            key = format!("{key}/{outcome}/{words}");
            message = message.header(OUTCOME_HEADER, outcome);
        }
        match self.rooms.publish_once(&to, &key.into(), vec![message], None).await {
            Ok(published) if !published.first.duplicate => Ok(format!("{to}/{}", published.first.sequence.0)),
            Err(failure) if failure.code != ErrorCode::IdReused.as_str() => Err(failure),
            _ => Ok("it was answered before".into()),
        }
    }

    async fn read_history(&self, HistoryArguments { room, id, offset, limit }: HistoryArguments) -> Result<ToolOutput> {
        let limit = limit.unwrap_or(LIMIT_DEFAULT).max(1);
        let (room, from) = match (id, room) {
            (Some(id), _) => {
                let (id, position) = TaskId::parse(&id)?;
                if let Some(task) = self.inbox.message_if_ambiguous(&id).filter(|_| position.is_none()) {
                    let mut shown = render_message(&task, None, offset.unwrap_or(0) as usize);
                    shown["id"] = id.to_string().into();
                    return Ok(ToolOutput { value: json!({ "messages": [shown] }), is_untrusted: true });
                }
                let place = task_message_address(&id, position);
                (place.subject, Some(place.sequence))
            }
            (None, Some(room)) => (parse_subject(&room)?, None),
            (None, None) => {
                return Err(Failure::usage("found neither room nor id, expected one of them")
                    .remedy("call rooms to list the rooms"));
            }
        };
        let step = format!("history of {room}");
        if !self.rooms.get(&room).await?.is_stored {
            return Err(Failure::local(format!("{step}: the room is ephemeral and stores no messages")));
        }
        if let Some(message) = from {
            // After a restore, a page can begin at the first lost sequence, but a different message is stored there.
            self.bus.client().resolve(&room, message).await.during(&step)?;
        }

        let mut start = from.map_or(PageStart::Last, PageStart::from);
        let mut shown = Vec::new();
        // A page ends early if its messages are large.
        while shown.len() < limit as usize && (from.is_none() || count_fitting_messages(&shown) == shown.len()) {
            let page = self.reader.page(room.as_str(), start, limit as usize - shown.len()).await.during(&step)?;
            let messages = page.messages.iter().map(|Opened { message, refusal, .. }| {
                let offset = offset.filter(|_| from.map(MessageRef::sequence) == Some(message.sequence)).unwrap_or(0);
                let mut value = render_message(message, *refusal, offset as usize);
                value["position"] = page.position_of(message).to_string().into();
                value
            });
            let at = if from.is_some() { shown.len() } else { 0 };
            shown.splice(at..at, messages);
            if page.at_end {
                break;
            }
            start = if from.is_some() { page.later() } else { page.earlier() };
        }

        let omitted: Vec<Value> = match from {
            Some(_) => shown.split_off(count_fitting_messages(&shown)),
            None => {
                let older = shown.len() - count_fitting_messages(shown.iter().rev());
                shown.drain(..older).collect()
            }
        };
        let is_untrusted = !shown.is_empty();
        let mut value = json!({ "messages": shown });
        if let Some(first) = omitted.first() {
            let which = if from.is_some() { "later" } else { "earlier" };
            let rest = format!("{which} messages did not fit: call history with this id to read them");
            value["omitted"] = json!({ "id": first["id"], "rest": rest });
        }
        Ok(ToolOutput { value, is_untrusted })
    }

    async fn transfer_files(&self, FilesArguments { send, room, fetch, name }: FilesArguments) -> Result<ToolOutput> {
        match (send, fetch) {
            (None, None) => output_without_untrusted_text(self.folder.list()?),
            (Some(name), None) => {
                let missing = || Failure::usage("room: it is missing").remedy("call the tool again with this argument");
                let room = parse_subject(&room.ok_or_else(missing)?)?;
                let file = self.folder.send(&self.bus, &room, &name).await?;
                output_without_untrusted_text(json!({ "id": file.place.to_string() }))
            }
            (None, Some(id)) => {
                let (file, position) = TaskId::parse(&id)?;
                let place = task_message_address(&file, position);
                let found = stored::message(&self.bus, &place, "fetch a file").await?;
                let none = || {
                    Failure::local(format!("fetch a file: message {id} does not contain a file"))
                        .remedy("history shows which messages contain files")
                };
                let message = found.into_message().during("fetch a file")?;
                let file = self.bus.file_of(&message).during("fetch a file")?.ok_or_else(none)?;
                let name = name.unwrap_or_else(|| file.name().to_owned());
                output_without_untrusted_text(self.folder.fetch(&place.subject, file, &name).await?)
            }
            (Some(_), Some(_)) => Err(Failure::usage("found both send and fetch, expected only one of them")
                .remedy("call the tool once to send and once to fetch")),
        }
    }

    async fn list_rooms(&self, arguments: RoomsArguments) -> Result<ToolOutput> {
        let filter = arguments.filter.as_deref().map(str::parse::<SubjectFilter>).transpose();
        let filter = filter.map_err(|error| Failure::usage(error.to_string()))?;
        let (rooms, next) = self.bus.list_rooms_page(filter.as_ref(), LIMIT_MAX, "").await.during("list rooms")?;
        let describe = |room: &unibus_proto::v1::Room| {
            let policy = room.policy.unwrap_or_default();
            json!({ "room": room.subject, "last": room.head, "encrypted": policy.encrypt, "stored": policy.persist })
        };
        output_without_untrusted_text(
            json!({ "rooms": rooms.iter().map(describe).collect::<Vec<_>>(), "more": !next.is_empty() }),
        )
    }
}

/// Returns the address of a task's message, using `position` if it is known and otherwise the id's sequence number.
fn task_message_address(id: &TaskId, position: Option<Position>) -> MessagePlace {
    MessagePlace { subject: id.room.clone(), sequence: position.map_or(id.sequence.into(), MessageRef::from) }
}

/// Parses the subject of a room.
pub fn parse_subject(text: &str) -> Result<Subject> {
    text.parse().map_err(|error| Failure::usage(format!("{error}")).remedy("call rooms to list the rooms"))
}

/// Parses a recipient. A name with a dot is a room's subject, and any other name stands for that agent's inbox.
fn parse_recipient(to: &str) -> Result<Subject> {
    if to.contains('.') { parse_subject(to) } else { AgentRoom::In.of(to).map_err(Failure::usage) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_argument_has_a_description_and_one_plain_type() {
        let tools = tool_definitions(&StateRights::default());
        let names: Vec<&str> = tools.iter().map(|tool| &*tool.name).collect();
        assert_eq!(names, ["send", "ask", "inbox", "done", "history", "files", "rooms"]);
        let all = || vec![">".parse().unwrap()];
        for tool in
            tool_definitions(&StateRights { read_keys: all(), write_keys: all(), locks: all(), schedules: all() })
        {
            assert_eq!(tool.input_schema["additionalProperties"], false);
            for (name, about) in tool.input_schema["properties"].as_object().unwrap() {
                assert!(about["description"].is_string() && about["type"].is_string(), "{name}: {about}");
                assert!(about.get("format").is_none(), "{name}: {about}");
                assert_eq!(about["type"] == "integer", about["maximum"].is_number(), "{name}: {about}");
            }
        }
    }

    #[test]
    fn a_name_is_an_agent_and_a_subject_a_room() {
        assert_eq!(parse_recipient("scout").unwrap().as_str(), "agent.scout.in");
        assert_eq!(parse_recipient("ops.alerts").unwrap().as_str(), "ops.alerts");
        assert!(parse_recipient("a b").is_err() && parse_recipient("ops..x").is_err());
    }
}
