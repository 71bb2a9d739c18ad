//! The command `chat`, which shows a room's messages and publishes each line of standard input.

use std::io::IsTerminal;

use tokio::io::BufReader;
use tokio::sync::watch;
use unibus_client::e2e::Refusal;
use unibus_client::{Item, Message, MessageRef, Messages, Received, RoomPublisher, Subscribe, Unibus, headers};
use unibus_proto::limits::BODY_BYTES_MAX;
use unibus_proto::subject::Subject;

use crate::base::exit::{Exit, Failure, Result};
use crate::base::output::{Output, bytes, preview};
use crate::base::parse::MessagePlace;
use crate::base::stop::interrupted;
use crate::base::time::in_local_zone;
use crate::base::warning::WarningCode;
use crate::operations::envelope::Envelope;
use crate::operations::open_rooms::entry::describe;
use crate::operations::stored;
use crate::session::waits::OutageReporter;
use crate::session::{During, bus, publisher_on};
use crate::terminal::args::{ChatArgs, Global};
use crate::terminal::lines::{LineError, Lines, Utf8Reader};

const COMMANDS_HELP: &str = "/reply NUMBER TEXT, /react NUMBER TEXT, /thread [NAME] or /quit";

/// Runs `chat`, which prints a room's messages and publishes the lines that the user types.
pub async fn run(args: &ChatArgs, global: &Global, out: Output) -> Result<()> {
    let (client, _waits) = OutageReporter::open(global, out)?;
    let bus = bus(client)?;
    let screen = ChatPrinter { out, thread: args.thread.as_deref() };
    let step = format!("chat in {}", args.subject);
    let subscribe = prepare_subscription(&bus, args, out).await.map_err(|failure| failure.during(&step))?;
    let mut messages = subscribe.await.during(&step)?;
    print_stored_messages(&mut messages, &screen).await.map_err(|failure| failure.during(&step))?;
    if std::io::stdin().is_terminal() {
        out.hint(format!("type a message, or {COMMANDS_HELP}"));
    }

    let (shown, mut progress) = watch::channel(0);
    let mut writer = ChatSender {
        bus: &bus,
        subject: &args.subject,
        thread: args.thread.clone(),
        publisher: None,
        last_sequence: 0,
    };
    let write = async {
        writer.run(out).await?;
        // The sender lives as long as this future.
        drop(progress.wait_for(|shown| *shown >= writer.last_sequence).await);
        Ok(())
    };
    let ended = tokio::select! {
        ended = print_live_messages(&mut messages, &screen, &shown) => ended.map_err(|failure| failure.during(&step)),
        ended = write => ended,
        () = interrupted() => Err(Failure::interrupted()),
    };
    if let Some(publisher) = writer.publisher {
        // If this fails, the nodes forget the producer later.
        drop(publisher.release_unconfirmed().await);
    }
    ended.and(messages.finish().await.during(&step))
}

/// Prepares a subscription that starts with the room's last `--last` messages.
async fn prepare_subscription(bus: &Unibus, args: &ChatArgs, out: Output) -> Result<Subscribe> {
    let room = bus.room(args.subject.as_str()).await.during("read the room")?;
    let subscribe = bus.subscribe(args.subject.as_str());
    let last = args.last.into();
    if last == 0 || room.policy.is_some_and(|policy| !policy.persist) {
        return Ok(subscribe);
    }
    if args.thread.is_some() && room.head.saturating_sub(room.floor) > last {
        out.notify(format!("note: the thread is searched in the room's newest {last} messages; --last N reads more"));
    }
    Ok(subscribe.from_last(last))
}

/// Prints the messages that the room had already stored when the chat began, and returns once the subscription is live.
async fn print_stored_messages(messages: &mut Messages, screen: &ChatPrinter<'_>) -> Result<()> {
    loop {
        match messages.next_item().await.transpose().during("read the room")? {
            Some((Item::Message(message), refusal)) => screen.print_message(&message, refusal)?,
            Some((Item::Roster(_), _)) => {}
            Some((Item::CaughtUp, _)) | None => return Ok(()),
        }
    }
}

/// Prints messages as they arrive, and sends the sequence of each to `shown`.
#[allow(clippy::disallowed_types, reason = "the CLI is not simulated")]
async fn print_live_messages(
    messages: &mut Messages,
    screen: &ChatPrinter<'_>,
    shown: &watch::Sender<u64>,
) -> Result<()> {
    while let Some(item) = messages.next_item().await {
        match item {
            Ok((Item::Message(message), refusal)) => {
                screen.print_message(&message, refusal)?;
                shown.send_replace(message.sequence.0);
            }
            Ok(_) => {}
            // A restore has cut the room's history, and the subscription goes on after the cut.
            Err(error) if error.cut().is_some() => screen.out.warn(WarningCode::HistoryCut.with(error.message)),
            Err(error) => return Err(error).during("read the room"),
        }
    }
    Ok(())
}

/// Prints the messages of a chat.
struct ChatPrinter<'a> {
    out: Output,
    /// If set, only the messages of this thread are printed.
    thread: Option<&'a str>,
}

impl ChatPrinter<'_> {
    fn print_message(&self, message: &Received, refusal: Option<Refusal>) -> Result<()> {
        let envelope = Envelope::of(message);
        if self.thread.is_some_and(|thread| envelope.thread.as_deref() != Some(thread)) {
            return Ok(());
        }
        match self.out.json_or_text(
            "chat_message",
            || describe(message, refusal),
            || self.format_line(message, &envelope, refusal),
        ) {
            // The output was closed, but lines that are piped in must still be sent.
            Err(failure) if failure.exit == Exit::Done && !std::io::stdin().is_terminal() => Ok(()),
            shown => shown,
        }
    }

    fn format_line(&self, message: &Received, envelope: &Envelope, refusal: Option<Refusal>) -> String {
        let time = in_local_zone(message.time_ms, "%b %d %H:%M");
        let number = if message.ephemeral { String::new() } else { format!("#{} ", message.sequence.0) };
        let mut line = format!("{time} {number}{}", message.user);
        if message.is_unverified() {
            line.push_str(" (unverified)");
        }
        if let Some(admin) = message.restored_by() {
            line.push_str(&format!(" (restored by {})", preview(admin.as_bytes(), Some(64))));
        }
        if let Some(thread) = envelope.thread.as_ref().filter(|_| self.thread.is_none()) {
            line.push_str(&format!(" [{}]", preview(thread.as_bytes(), Some(40))));
        }
        match (message.reaction_to(), message.reply_to()) {
            (Some(other), _) => line.push_str(&format!(" reacts to #{}", other.0)),
            (None, Some(other)) => line.push_str(&format!(" replies to #{}", other.0)),
            (None, None) => {}
        }
        format!("{line}: {}", format_message_content(message, envelope, refusal))
    }
}

/// Formats the content of a message. Continuation lines are indented and control characters are escaped, so that a
/// sender cannot imitate another user's message.
fn format_message_content(message: &Received, envelope: &Envelope, refusal: Option<Refusal>) -> String {
    if let Some(refusal) = refusal {
        return format!("* cannot be read: {refusal}");
    }
    if let Some(file) = message.blob() {
        let name = preview(file.name.as_bytes(), None);
        return format!("* {name}, {}: unibusctl blob get {}/{}", bytes(file.size), message.subject, message.sequence);
    }
    if std::str::from_utf8(&message.body).is_err() {
        return preview(&message.body, None);
    }
    let text = envelope.text.lines().map(|line| preview(line.as_bytes(), None));
    let files = envelope.files.iter().map(|file| format!("* file {}", preview(file.as_bytes(), None)));
    text.chain(files).collect::<Vec<_>>().join("\n    ")
}

/// A parsed line of chat input: either a message or a slash command.
#[derive(Debug, PartialEq, Eq)]
enum InputLine<'a> {
    Say(&'a str),
    Reply(MessageRef, &'a str),
    React(MessageRef, &'a str),
    Thread(Option<&'a str>),
    Quit,
}

impl<'a> InputLine<'a> {
    fn parse(line: &'a str) -> Result<Self> {
        let Some(command) = line.strip_prefix('/') else { return Ok(Self::Say(line)) };
        if command.starts_with('/') {
            return Ok(Self::Say(command));
        }
        let split = |text: &'a str| text.split_once(' ').map_or((text, ""), |(word, rest)| (word, rest.trim()));
        let (name, rest) = split(command);
        let (number, text) = split(rest);
        let number = number.trim_start_matches('#').parse().ok().filter(|_| !text.is_empty());
        match (name, number) {
            ("reply", Some(number)) => Ok(Self::Reply(number, text)),
            ("react", Some(number)) => Ok(Self::React(number, text)),
            ("thread", _) => Ok(Self::Thread(Some(rest).filter(|name| !name.is_empty()))),
            ("quit", _) => Ok(Self::Quit),
            _ => {
                let found = preview(line.as_bytes(), Some(40));
                Err(Failure::usage(format!("chat: found {found}, expected {COMMANDS_HELP}; the line was not sent"))
                    .remedy("to send a line that begins with a slash, type two slashes"))
            }
        }
    }
}

/// Reads the lines that the user types, and publishes them.
struct ChatSender<'a> {
    bus: &'a Unibus,
    subject: &'a Subject,
    /// The thread in which new messages are published, if any.
    thread: Option<String>,
    /// The publisher, which is opened only for the first message, because a user who may only read cannot open one.
    publisher: Option<RoomPublisher>,
    /// The sequence of the last message that was sent.
    last_sequence: u64,
}

impl ChatSender<'_> {
    /// Publishes lines until the input ends. If the input is a terminal, a failure is printed and the chat goes on;
    /// otherwise it ends the command.
    async fn run(&mut self, out: Output) -> Result<()> {
        // A terminal may leave half a character behind after a backspace, which must not end the chat.
        let input: Box<dyn tokio::io::AsyncRead + Send + Unpin> = match std::io::stdin().is_terminal() {
            true => Box::new(tokio::io::stdin()),
            false => Box::new(Utf8Reader::new(tokio::io::stdin())),
        };
        let mut lines = Lines::new(BufReader::new(input), BODY_BYTES_MAX);
        loop {
            let line = match lines.next().await {
                Ok(Some(line)) => line,
                Ok(None) => return Ok(()),
                Err(LineError::Io(error)) => return Err(error.into()),
                Err(LineError::TooLong { line, .. }) => {
                    let message = format!("chat: line {line} exceeds the 1 MiB limit of a message, and was not sent");
                    return Err(Failure::usage(message).remedy(format!("unibusctl blob put {} FILE", self.subject)));
                }
            };
            let line = String::from_utf8_lossy(&line);
            let followed = match InputLine::parse(line.trim_end()) {
                Ok(InputLine::Quit) => return Ok(()),
                Ok(typed) => self.handle_line(typed).await,
                Err(failure) => Err(failure),
            };
            match followed {
                Err(failure) if std::io::stdin().is_terminal() => out.failure(&failure),
                followed => followed?,
            }
        }
    }

    async fn handle_line(&mut self, typed: InputLine<'_>) -> Result<()> {
        let message = match typed {
            InputLine::Say("") | InputLine::Quit => return Ok(()),
            InputLine::Thread(name) => {
                self.thread = name.map(str::to_owned);
                return Ok(());
            }
            InputLine::Say(text) => match &self.thread {
                Some(thread) => Message::new(text.to_owned()).header(headers::THREAD, thread),
                None => Message::new(text.to_owned()),
            },
            InputLine::Reply(MessageRef::Position(position), text) => {
                Message::new(text.to_owned()).replying_at(&self.fetch_message(position.into()).await?, position)
            }
            InputLine::Reply(number, text) => {
                Message::new(text.to_owned()).replying_to(&self.fetch_message(number).await?)
            }
            InputLine::React(number, text) => {
                Message::new(text.to_owned()).reacting_to(&self.fetch_message(number).await?)
            }
        };

        // A publisher that has failed sends nothing more, so the next line opens another.
        let publisher = match self.publisher.take() {
            Some(publisher) => publisher,
            None => publisher_on(self.bus, self.subject, |publisher| publisher).await?,
        };
        self.last_sequence = publisher.send(message).await.during(format!("send to {}", self.subject))?.sequence.0;
        self.publisher = Some(publisher);
        Ok(())
    }

    async fn fetch_message(&self, sequence: MessageRef) -> Result<Received> {
        let place = MessagePlace { subject: self.subject.clone(), sequence };
        Ok(stored::message(self.bus, &place, &format!("find message #{sequence}")).await?.message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_a_message_unless_it_begins_with_one_slash() {
        for (line, typed) in [
            ("hello /quit", InputLine::Say("hello /quit")),
            ("//etc is full", InputLine::Say("/etc is full")),
            ("/reply #7  yes, it is", InputLine::Reply(7.into(), "yes, it is")),
            ("/react 7 +1", InputLine::React(7.into(), "+1")),
            ("/thread next release", InputLine::Thread(Some("next release"))),
            ("/thread", InputLine::Thread(None)),
            ("/quit", InputLine::Quit),
        ] {
            assert_eq!(InputLine::parse(line).unwrap(), typed);
        }
        for line in ["/etc is full", "/reply 7", "/reply seven yes", "/"] {
            assert!(InputLine::parse(line).unwrap_err().message.contains("was not sent"), "{line}");
        }
    }
}
