//! Prints received messages and membership changes as text, as JSON, or as bare bodies.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::fd::AsFd;
use std::pin::pin;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};
use unibus_client::e2e::Refusal;
use unibus_client::{FileReader, Item, Position, Received, RosterChange, Unibus};
use unibus_proto::v1::Blob;

use crate::base::exit::{Failure, Result};
use crate::base::output::{Output, bytes, count, preview, with_schema};
use crate::base::time::rfc3339;
use crate::base::warning::WarningCode;
use crate::operations::rooms::{describe_roster_event, role_name};
use crate::operations::state::times::fired_early;
use crate::session::During;
use crate::terminal::reader::Reader;

/// Size of the output buffer in bytes. The buffer is also flushed whenever no more messages are waiting.
const WRITE_BUFFER_BYTES: usize = 128 << 10;
/// Maximum number of characters of a body that a terminal shows. Output to a pipe has the whole body.
const PREVIEW_WIDTH: usize = 200;

/// The parts of messages that the user wants to see.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageForm {
    /// Metadata and body, as text or JSON.
    Full,
    /// The bodies, with nothing between them.
    Raw,
    /// The bodies, each ending with a newline.
    Lines,
}

impl MessageForm {
    /// The form that `--raw` and `--lines` select.
    pub fn of(raw: bool, lines: bool) -> Self {
        match (raw, lines) {
            (_, true) => Self::Lines,
            (true, false) => Self::Raw,
            (false, false) => Self::Full,
        }
    }
}

/// The format of the output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OutputStyle {
    Raw,
    Lines,
    Json,
    Text { width: Option<usize> },
}

impl OutputStyle {
    /// Returns the terminator to write after a body that ends with `last_byte`: a newline if `--lines` needs one, or
    /// else nothing.
    fn terminator_after(self, last_byte: Option<u8>) -> &'static [u8] {
        if self == Self::Lines && last_byte != Some(b'\n') { b"\n" } else { b"" }
    }
}

/// Writes the items of a subscription to standard output, and counts them.
pub struct Sink {
    writer: BufWriter<File>,
    out: Output,
    style: OutputStyle,
    messages: u64,
    bytes: u64,
    last_sequence: Option<u64>,
    /// The position of the next message to write, which only JSON output shows. Unlike a sequence, a position is not
    /// reused after the cluster is restored from a backup.
    position: Option<Position>,
    undecryptable: SkippedMessages,
    unreadable_files: SkippedMessages,
}

/// Counts the messages whose content was left out of the output.
#[derive(Default)]
struct SkippedMessages {
    count: u64,
    /// Subject and sequence of the first message that was left out.
    first: Option<(Arc<str>, u64)>,
}

impl SkippedMessages {
    fn record_skipped(&mut self, message: &Received) {
        self.count += 1;
        self.first.get_or_insert_with(|| (message.subject.clone(), message.sequence.0));
    }
}

impl Sink {
    /// Creates a sink that writes to standard output in the given form.
    pub fn new(form: MessageForm, out: Output) -> Result<Self> {
        // The standard library's own standard output flushes after each line.
        let stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        let style = match form {
            MessageForm::Raw => OutputStyle::Raw,
            MessageForm::Lines => OutputStyle::Lines,
            MessageForm::Full if out.json => OutputStyle::Json,
            MessageForm::Full => OutputStyle::Text { width: out.out_tty.then_some(PREVIEW_WIDTH) },
        };
        let writer = BufWriter::with_capacity(WRITE_BUFFER_BYTES, stdout);
        Ok(Self {
            writer,
            out,
            style,
            messages: 0,
            bytes: 0,
            last_sequence: None,
            position: None,
            undecryptable: SkippedMessages::default(),
            unreadable_files: SkippedMessages::default(),
        })
    }

    /// Returns whether only bodies are written.
    pub fn is_raw(&self) -> bool {
        matches!(self.style, OutputStyle::Raw | OutputStyle::Lines)
    }

    /// Returns whether any bytes may be written as they come, which holds only for `--raw`.
    pub fn can_stream(&self) -> bool {
        self.style == OutputStyle::Raw
    }

    /// Sets the position that JSON output shows for the next message. Unlike a sequence, a position is not reused after
    /// the cluster is restored from a backup.
    pub fn set_position(&mut self, position: Option<Position>) {
        self.position = position;
    }

    /// Writes a message or a membership change to the output buffer.
    pub fn write(&mut self, item: &Item) -> io::Result<()> {
        if let Item::Message(message) = item {
            self.messages += 1;
            self.bytes += message.body.len() as u64;
            self.last_sequence = stored_sequence(message).or(self.last_sequence);
        }
        write_item(&mut self.writer, item, self.position, self.style)
    }

    /// Writes the content of the file that `message` names, in place of its body. A file that is deleted or damaged from its
    /// first part on is left out with a warning.
    pub async fn write_file(&mut self, bus: &Unibus, message: &Received) -> Result<()> {
        let step = format!("print the file {}/{}", message.subject, message.sequence);
        self.messages += 1;
        self.last_sequence = Some(message.sequence.0);
        let mut pieces =
            pin!(stream::iter(bus.file_of(message).transpose()).map_ok(FileReader::into_stream).try_flatten());
        let mut last_byte = None;
        while let Some(piece) = pieces.next().await {
            let piece = match piece {
                Err(error) if last_byte.is_none() && !error.is_transient() => {
                    self.unreadable_files.record_skipped(message);
                    self.out.warn(
                        WarningCode::MessageUnreadable
                            .with(format!("{step}: {}; it is left out of the output", error.message)),
                    );
                    return Ok(());
                }
                piece => piece.during(&step)?,
            };
            self.writer.write_all(&piece)?;
            self.bytes += piece.len() as u64;
            last_byte = piece.last().copied().or(last_byte);
        }
        Ok(self.writer.write_all(self.style.terminator_after(last_byte))?)
    }

    /// Returns the output for a job with this `content`, which is its body or its file. Nothing is shortened, because
    /// the job is acknowledged afterwards. The error is the reason why the output cannot represent the content.
    pub fn render_job(&self, message: &Received, content: &[u8]) -> std::result::Result<Vec<u8>, &'static str> {
        match self.style {
            OutputStyle::Lines if content.strip_suffix(b"\n").unwrap_or(content).contains(&b'\n') => {
                Err("the job has several lines, which --lines would print as several jobs; run `consume` with --json")
            }
            OutputStyle::Raw | OutputStyle::Lines => {
                Ok([content, self.style.terminator_after(content.last().copied())].concat())
            }
            OutputStyle::Text { .. } if str::from_utf8(content).is_err() => {
                Err("the job is binary, which plain text cannot show; run `consume` with --json, --raw or a command")
            }
            OutputStyle::Text { .. } => Ok((text_line(message, &preview(content, None)) + "\n").into_bytes()),
            OutputStyle::Json => {
                let mut value = message_json(message, self.position);
                if value["body"].is_null() {
                    value["body"] = BASE64.encode(content).into();
                }
                Ok(format!("{}\n", with_schema("message", value)).into_bytes())
            }
        }
    }

    /// Writes `bytes` to standard output. If that is a pipe, waits until its `reader` has read them, and returns false
    /// if the reader closes the pipe first.
    pub async fn write_and_wait(&mut self, bytes: &[u8], reader: Option<&Reader>) -> io::Result<bool> {
        let Some(reader) = reader else { return self.writer.write_all(bytes).map(|()| true) };
        self.writer.flush()?;
        reader.write_and_wait(self.writer.get_mut(), bytes).await
    }

    /// Writes a line in place of a message that cannot be shown, with the reason.
    pub fn write_unreadable(&mut self, message: &Received, refusal: Refusal) -> io::Result<()> {
        self.messages += 1;
        self.last_sequence = stored_sequence(message).or(self.last_sequence);
        self.undecryptable.record_skipped(message);
        match self.style {
            OutputStyle::Raw | OutputStyle::Lines => Ok(()),
            OutputStyle::Json => {
                let mut value = message_json(message, self.position);
                value["body"] = Value::Null;
                value["unreadable"] = refusal.as_str().into();
                writeln!(self.writer, "{}", with_schema("message", value))
            }
            OutputStyle::Text { .. } => {
                let (time, place) = (rfc3339(message.time_ms), sequence_text(message));
                let (subject, user) = (&message.subject, &message.user);
                let why = fired_early(message, refusal).unwrap_or_else(|| refusal.to_string());
                writeln!(
                    self.writer,
                    "{time}\t{subject}\t{place}\t{user}\t* cannot be read: {why} [{}]",
                    refusal.as_str()
                )
            }
        }
    }

    /// Writes a warning line in place of a membership change that has no valid signature by a member.
    pub fn write_unverified_change(&mut self, change: &RosterChange, refusal: Refusal) -> io::Result<()> {
        match self.style {
            OutputStyle::Raw | OutputStyle::Lines => Ok(()),
            OutputStyle::Json => {
                let mut value = roster_change_json(change);
                value["refused"] = refusal.as_str().into();
                writeln!(self.writer, "{}", with_schema("roster_event", value))
            }
            OutputStyle::Text { .. } => {
                let (time, subject, sequence) = (rfc3339(change.time_ms), &change.subject, change.sequence);
                writeln!(
                    self.writer,
                    "{time}\t{subject}\t{sequence}\t-\t* a node sent a membership change that has no valid signature \
                     [{}]",
                    refusal.as_str()
                )
            }
        }
    }

    /// Warns about the first undecryptable message that `--raw` or `--lines` skips. The warning cannot wait for the
    /// summary, because a live subscription may never end.
    pub fn warn_of_first_undecryptable(&self, message: &Received, refusal: Refusal) {
        if self.is_raw() && self.undecryptable.count == 0 {
            self.out.warn(WarningCode::MessageUnreadable.with(format!(
                "the message with sequence {} in room {} cannot be decrypted [{}] and is left out of the \
                 output; further such messages are left out too, and counted when the command ends",
                sequence_text(message),
                message.subject,
                refusal.as_str()
            )));
        }
    }

    /// Returns the failure to report if `--raw` or `--lines` has skipped messages or files that could not be read.
    pub fn skipped_failure(&self) -> Option<Failure> {
        self.undecryptable_failure().or_else(|| {
            let (subject, sequence) = self.unreadable_files.first.as_ref()?;
            let files = count(self.unreadable_files.count, "file");
            let message =
                format!("skipped {files} that cannot be read; the first is sequence {sequence} in room {subject}");
            let failure = Failure { code: "UNOPENED".into(), ..Failure::local(message).partly() };
            Some(failure.remedy(format!("for the reason, run: unibusctl blob get {subject}/{sequence}")))
        })
    }

    fn undecryptable_failure(&self) -> Option<Failure> {
        let (subject, sequence) = self.undecryptable.first.as_ref().filter(|_| self.is_raw())?;
        let undecryptable = count(self.undecryptable.count, "message");
        let message = format!(
            "skipped {undecryptable} that cannot be decrypted; the first is sequence {sequence} in room {subject}"
        );
        let failure = Failure { code: "UNOPENED".into(), ..Failure::local(message).partly() };
        Some(failure.remedy(format!("unibusctl explain {subject} {sequence}")))
    }

    /// Writes buffered output, so that readers see it.
    pub fn flush(&mut self) -> io::Result<()> {
        self.writer.flush()
    }

    /// Returns the number of messages received so far, including unreadable ones.
    pub fn messages(&self) -> u64 {
        self.messages
    }

    /// Returns a line that states how many messages and bytes were received, and the last sequence.
    pub fn summary(&self) -> String {
        let last = self.last_sequence.map(|last| format!(", the last is sequence {last}")).unwrap_or_default();
        let unreadable = match self.undecryptable.count {
            0 => String::new(),
            unreadable => format!(" ({unreadable} unreadable)"),
        };
        format!("received: {}{unreadable}, {}{last}", count(self.messages, "message"), count(self.bytes, "byte"))
    }
}

fn write_item(writer: &mut impl Write, item: &Item, position: Option<Position>, style: OutputStyle) -> io::Result<()> {
    match (style, item) {
        (_, Item::CaughtUp) | (OutputStyle::Raw | OutputStyle::Lines, Item::Roster(_)) => Ok(()),
        (OutputStyle::Raw | OutputStyle::Lines, Item::Message(message)) if message.blob().is_some() => Ok(()),
        (OutputStyle::Raw | OutputStyle::Lines, Item::Message(message)) => {
            writer.write_all(&message.body)?;
            writer.write_all(style.terminator_after(message.body.last().copied()))
        }
        (OutputStyle::Json, Item::Message(message)) => {
            writeln!(writer, "{}", with_schema("message", message_json(message, position)))
        }
        (OutputStyle::Json, Item::Roster(change)) => {
            writeln!(writer, "{}", with_schema("roster_event", roster_change_json(change)))
        }
        (OutputStyle::Text { width }, Item::Message(message)) => {
            let named = |blob: Blob| {
                let id = format!("{}/{}", message.subject, message.sequence);
                format!("* {}, {}: unibusctl blob get {id}", preview(blob.name.as_bytes(), width), bytes(blob.size))
            };
            let body = message.blob().map_or_else(|| preview(&message.body, width), named);
            writeln!(writer, "{}", text_line(message, &body))
        }
        (OutputStyle::Text { .. }, Item::Roster(change)) => {
            let (time, event) = (rfc3339(change.time_ms), change.event.as_ref());
            let actor = event.map_or("-", |event| event.actor_user.as_str());
            let words = event.map_or_else(|| "roster event that cannot be decoded".into(), describe_roster_event);
            writeln!(writer, "{time}\t{}\t{}\t{actor}\t* {words}", change.subject, change.sequence)
        }
    }
}

fn text_line(message: &Received, body: &str) -> String {
    let time = rfc3339(message.time_ms);
    let place = sequence_text(message);
    let mark = if message.is_unverified() { " (unverified)" } else { "" };
    let restorer = message.restored_by().map(|admin| format!(" (restored by {})", preview(admin.as_bytes(), Some(64))));
    let restorer = restorer.unwrap_or_default();
    format!("{time}\t{}\t{place}\t{}{mark}{restorer}\t{body}", message.subject, message.user)
}

/// The sequence of a message; `None` in an ephemeral room.
fn stored_sequence(message: &Received) -> Option<u64> {
    (!message.ephemeral).then_some(message.sequence.0)
}

fn sequence_text(message: &Received) -> String {
    stored_sequence(message).map_or_else(|| "-".into(), |sequence| sequence.to_string())
}

/// Converts a message to the JSON object that `--json` prints, with its body in base64.
fn message_json(message: &Received, position: Option<Position>) -> Value {
    let headers: Vec<_> =
        message.headers.iter().map(|header| json!({ "name": header.name, "value": header.value })).collect();
    // The body of such a message has the blob's key, and printed output is often kept.
    let blob = message.blob();
    json!({
        "room_id": message.room_id.to_string(),
        "subject": &*message.subject,
        "sequence": stored_sequence(message),
        "position": position.map(|position| position.to_string()),
        "ephemeral": message.ephemeral,
        "time": rfc3339(message.time_ms),
        "user": &*message.user,
        "id": message.id,
        "device": message.device.to_string(),
        "producer": message.producer.to_string(),
        "number": message.number,
        "headers": headers,
        "blob": blob.as_ref().map(|blob| json!({ "name": blob.name, "size": blob.size })),
        "body": blob.is_none().then(|| BASE64.encode(&message.body)),
    })
}

fn roster_change_json(change: &RosterChange) -> Value {
    let event = change.event.as_ref();
    json!({
        "room_id": change.room_id.to_string(),
        "subject": &*change.subject,
        "sequence": change.sequence.0,
        "time": rfc3339(change.time_ms),
        "op": event.map(|event| event.op().as_str_name().trim_start_matches("ROSTER_OP_").to_lowercase()),
        "user": event.map(|event| event.subject_user.as_str()),
        "role": event.map(|event| role_name(event.role())),
        "actor": event.map(|event| event.actor_user.as_str()),
    })
}

#[cfg(test)]
mod tests {
    use unibus_proto::id::RoomId;
    use unibus_proto::position::Sequence;
    use unibus_proto::v1::{Header, RoomRole, RosterEntry, RosterEvent, RosterOp};

    use super::*;

    fn message(body: &[u8]) -> Item {
        Item::Message(Received {
            room_id: RoomId([7; 16]),
            subject: "ops.dpkg".into(),
            sequence: Sequence(4711),
            ephemeral: false,
            time_ms: 1_709_210_096_789,
            user: "alice".into(),
            device: Default::default(),
            producer: unibus_proto::id::ProducerId([1; 8]),
            number: 9,
            headers: vec![Header { name: "a".into(), value: "b".into() }],
            body: body.to_vec().into(),
            loaded_file: None,
            id: None,
            seal: Default::default(),
            restores_sender: false,
        })
    }

    fn roster() -> Item {
        let event = RosterEvent {
            op: RosterOp::Add.into(),
            subject_user: "bob".into(),
            role: RoomRole::Reader.into(),
            actor_user: "alice".into(),
            ..RosterEvent::default()
        };
        Item::Roster(RosterChange {
            room_id: RoomId([7; 16]),
            subject: "ops.dpkg".into(),
            sequence: Sequence(1),
            time_ms: 0,
            entry: RosterEntry::default(),
            event: Some(event),
        })
    }

    fn written(item: &Item, style: OutputStyle) -> String {
        let mut bytes = Vec::new();
        write_item(&mut bytes, item, None, style).unwrap();
        String::from_utf8(bytes).unwrap()
    }

    #[test]
    fn only_a_firing_from_the_future_is_blamed_on_the_clocks() {
        use unibus_proto::state::{DUE_HEADER, PROOF_HEADER};

        let reason = |due_ms: &str, refusal: Refusal| {
            let Item::Message(mut firing) = message(b"") else { unreachable!() };
            for (name, value) in [(DUE_HEADER, due_ms), (PROOF_HEADER, "")] {
                firing.headers.push(Header { name: name.into(), value: value.into() });
            }
            fired_early(&firing, refusal)
        };
        assert!(reason("4107542400000", Refusal::KeyPending).unwrap().contains("not due until 2100-03-01"));
        assert_eq!(reason("4107542400000", Refusal::Forged), None);
        assert_eq!(reason("1709210096789", Refusal::KeyPending), None);
    }

    #[test]
    fn raw_is_the_bodies_and_nothing_else() {
        let mut bytes = Vec::new();
        for item in [message(b"\xff\n"), roster(), Item::CaughtUp, message(b"no end")] {
            write_item(&mut bytes, &item, None, OutputStyle::Raw).unwrap();
        }
        assert_eq!(bytes, b"\xff\nno end");
    }

    #[test]
    fn text_is_one_line_per_entry() {
        let text = OutputStyle::Text { width: None };
        assert_eq!(
            written(&message(b"two\nlines\n"), text),
            "2024-02-29T12:34:56.789Z\tops.dpkg\t4711\talice\ttwo\\nlines\n"
        );
        assert_eq!(written(&roster(), text), "1970-01-01T00:00:00.000Z\tops.dpkg\t1\talice\t* added bob as reader\n");
        assert_eq!(written(&Item::CaughtUp, text), "");
    }

    #[test]
    fn what_is_not_stored_has_no_place() {
        let Item::Message(message) = message(b"x") else { panic!("a message") };
        let item = Item::Message(Received { sequence: Sequence(0), ephemeral: true, ..message });
        let text = written(&item, OutputStyle::Text { width: None });
        assert_eq!(text, "2024-02-29T12:34:56.789Z\tops.dpkg\t-\talice\tx\n");
        let value: Value = serde_json::from_str(&written(&item, OutputStyle::Json)).unwrap();
        assert_eq!((value["sequence"].is_null(), value["ephemeral"].as_bool()), (true, Some(true)));
    }

    #[test]
    fn json_shapes() {
        let value: Value = serde_json::from_str(&written(&message(b"\xff\x00"), OutputStyle::Json)).unwrap();
        assert_eq!(value["schema"], "unibus.cli.v1.message");
        assert_eq!((value["sequence"].as_u64(), value["number"].as_u64()), (Some(4711), Some(9)));
        assert_eq!(value["time"], "2024-02-29T12:34:56.789Z");
        assert_eq!(value["body"], "/wA=");
        assert_eq!(value["producer"], "0101010101010101");
        assert_eq!(value["headers"][0]["name"], "a");
        let value: Value = serde_json::from_str(&written(&roster(), OutputStyle::Json)).unwrap();
        assert_eq!(value["schema"], "unibus.cli.v1.roster_event");
        assert_eq!((value["op"].as_str(), value["user"].as_str()), (Some("add"), Some("bob")));
    }
}
