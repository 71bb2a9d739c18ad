//! Renders the request bodies that a forward posts: either the message itself, or readable text for a chat service.

use axum::http::HeaderValue;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use unibus_client::Received;

use crate::base::output;
use crate::operations::open_rooms::entry::{add_content, describe};

/// Maximum number of chat posts into which one long message is split. The rest is omitted, so as not to flood the chat.
const POSTS_MAX: usize = 5;
/// The zero-width space. Inserted after an `@`, it keeps a chat from treating the following name as a mention.
const ZERO_WIDTH_SPACE: char = '\u{200b}';
const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// The format in which an outgoing webhook (a forward) posts each message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    /// The whole message as JSON, in the same form as the gate returns it to readers.
    #[default]
    Message,
    /// Only the body of the message.
    Body,
    /// `{"text": ...}`, for any chat that takes Slack's webhooks.
    Chat,
    /// Text for Slack.
    Slack,
    /// Text for Mattermost.
    Mattermost,
    /// Text for Discord.
    Discord,
    /// Text for ntfy.
    Ntfy,
}

/// One HTTP request that an outgoing webhook sends.
pub struct Post {
    /// The value of the `Content-Type` header.
    pub content_type: HeaderValue,
    /// The body of the request.
    pub body: PostBody,
}

/// The body of a [`Post`].
pub enum PostBody {
    /// These bytes.
    Bytes(Bytes),
    /// The content of the file that the message names, which is streamed.
    File,
}

impl Post {
    fn json(value: &Value) -> Self {
        Self { content_type: JSON, body: PostBody::Bytes(value.to_string().into()) }
    }
}

/// A message in the format of a forward.
pub struct Rendered {
    /// The requests to send, in order.
    pub posts: Vec<Post>,
    /// False if the posts only describe the message's content, or leave out a part of it.
    pub is_complete: bool,
}

impl Format {
    /// Renders a message as one or more posts. `file_content` is the content of the file that the message names, if the
    /// caller has loaded it for [`Self::Message`]. The body of such a message is never posted, because it has the
    /// file's key.
    pub fn render(self, message: &Received, file_content: Option<&[u8]>) -> Rendered {
        let chat = |limit: usize, escape: fn(&str) -> String, wrap: fn(String) -> Value| {
            render_for_chat(message, limit, escape, |text| text.encode_utf16().count(), |text| Post::json(&wrap(text)))
        };
        // The limits are those that each service documents for one message.
        match self {
            Self::Message => {
                let mut value = describe(message, None);
                if let Some(content) = file_content {
                    add_content(&mut value, content);
                }
                let is_complete = file_content.is_some() || message.blob().is_none();
                Rendered { posts: vec![Post::json(&value)], is_complete }
            }
            Self::Body => Rendered { posts: vec![post_with_raw_body(message)], is_complete: true },
            Self::Chat => chat(4_000, escape_for_any_chat, |text| json!({ "text": text })),
            Self::Slack => {
                chat(4_000, escape_entities, |text| json!({ "text": text, "mrkdwn": false, "parse": "none" }))
            }
            Self::Mattermost => chat(16_383, escape_for_mattermost, |text| json!({ "text": text })),
            Self::Discord => {
                chat(2_000, escape_for_discord, |text| json!({ "content": text, "allowed_mentions": { "parse": [] } }))
            }
            Self::Ntfy => render_for_chat(message, 4_095, str::to_owned, str::len, |text| Post {
                content_type: HeaderValue::from_static("text/plain; charset=utf-8"),
                body: PostBody::Bytes(text.into()),
            }),
        }
    }
}

fn post_with_raw_body(message: &Received) -> Post {
    let stored = message.headers.iter().find(|header| header.name.eq_ignore_ascii_case("content-type"));
    let content_type = stored.and_then(|header| header.value.parse().ok());
    Post {
        content_type: content_type.unwrap_or(HeaderValue::from_static("application/octet-stream")),
        body: if message.blob().is_some() { PostBody::File } else { PostBody::Bytes(message.body.clone()) },
    }
}

/// Renders a message as the texts that a chat shows, each wrapped by `post`. A file or binary data is only described.
fn render_for_chat(
    message: &Received,
    limit: usize,
    escape: fn(&str) -> String,
    length: fn(&str) -> usize,
    post: impl Fn(String) -> Post,
) -> Rendered {
    let (text, is_content) = match (message.blob(), std::str::from_utf8(&message.body)) {
        (Some(file), _) => (format!("File {} ({})", file.name, output::bytes(file.size)), false),
        (None, Ok(text)) => (render_alerts(text).unwrap_or_else(|| text.to_owned()), true),
        (None, Err(_)) => (format!("(binary data, {})", output::bytes(message.body.len() as u64)), false),
    };
    let text = text.replace(|c: char| c.is_control() && !matches!(c, '\n' | '\t'), "");
    // Chats reject an empty text.
    let text = if text.trim().is_empty() { "(empty message)" } else { &text };

    let (parts, is_cut) = split_into_escaped_parts(text, limit, escape, length);
    Rendered { posts: parts.into_iter().map(post).collect(), is_complete: is_content && !is_cut }
}

/// A notification of Alertmanager or Grafana.
#[derive(Deserialize)]
struct Notification {
    alerts: Vec<Alert>,
    /// Number of further alerts that the sender has left out.
    #[serde(default, rename = "truncatedAlerts")]
    truncated: u64,
}

#[derive(Deserialize)]
struct Alert {
    status: String,
    labels: Map<String, Value>,
    #[serde(default)]
    annotations: Map<String, Value>,
}

/// Renders an Alertmanager or Grafana notification with one line for each alert. Returns `None` for any other text.
fn render_alerts(text: &str) -> Option<String> {
    let Notification { alerts, truncated } = serde_json::from_str(text).ok()?;
    let is_known = |alert: &Alert| matches!(&*alert.status, "firing" | "resolved");
    if alerts.is_empty() || !alerts.iter().all(is_known) {
        return None;
    }
    let more = (truncated > 0).then(|| format!("{truncated} more alerts are not shown"));
    Some(alerts.iter().map(Alert::line).chain(more).collect::<Vec<_>>().join("\n"))
}

impl Alert {
    /// Renders the alert as one line, such as `FIRING DiskFull (host=n1): The disk is full`.
    fn line(&self) -> String {
        let name = self.labels.get("alertname").and_then(Value::as_str).unwrap_or("alert");
        let mut line = format!("{} {name}", self.status.to_uppercase());
        let labels = self.labels.iter().filter(|(label, _)| *label != "alertname");
        let labels: Vec<_> = labels.filter_map(|(label, value)| Some(format!("{label}={}", value.as_str()?))).collect();
        if !labels.is_empty() {
            line += &format!(" ({})", labels.join(", "));
        }
        let summary = ["summary", "description", "message"].iter().find_map(|key| self.annotations.get(*key)?.as_str());
        if let Some(summary) = summary {
            line += &format!(": {summary}");
        }
        line.split_whitespace().collect::<Vec<_>>().join(" ")
    }
}

/// Splits a text into parts, at line ends where possible, and escapes each part. The function `length` measures an
/// escaped part, which may be at most `limit` long. Also returns whether the end of the text is left out.
fn split_into_escaped_parts(
    text: &str,
    limit: usize,
    escape: fn(&str) -> String,
    length: fn(&str) -> usize,
) -> (Vec<String>, bool) {
    let mut parts = Vec::new();
    let mut rest = text;
    while !rest.trim().is_empty() {
        let is_last = parts.len() + 1 == POSTS_MAX;
        let render = |end: usize| match rest.len() - end {
            left if is_last && left > 0 => escape(&format!("{}\n({left} more bytes are not shown)", &rest[..end])),
            _ => escape(&rest[..end]),
        };
        // No character takes more than four bytes.
        let mut end = rest.floor_char_boundary(4 * limit);
        while length(&render(end)) > limit {
            end = rest.floor_char_boundary(end * 15 / 16);
        }
        if end < rest.len() {
            let line_end = rest[..end].rfind('\n').filter(|&at| at > end / 2 && length(&render(at)) <= limit);
            end = line_end.unwrap_or(end);
        }
        if is_last || !rest[..end].trim().is_empty() {
            parts.push(render(end));
        }
        rest = rest[end..].strip_prefix('\n').unwrap_or(&rest[end..]);
        if is_last {
            break;
        }
    }
    (parts, !rest.trim().is_empty())
}

/// Escapes `&`, `<` and `>` as HTML entities. Slack uses these characters for mentions and links, and Mattermost
/// accepts that syntax too.
fn escape_entities(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

/// Disables mentions by inserting a zero-width space after each `@` that starts a word. Email addresses are unchanged.
fn escape_mentions(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    for c in text.chars() {
        let is_mention = c == '@' && !plain.ends_with(|before: char| before.is_ascii_alphanumeric());
        plain.push(c);
        if is_mention {
            plain.push(ZERO_WIDTH_SPACE);
        }
    }
    plain
}

/// Puts a backslash before each character that Markdown would act on.
fn escape_markdown(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    let mut chars = text.chars().peekable();
    let mut begins_line = true;
    while let Some(c) = chars.next() {
        let is_markup = match c {
            '\\' | '`' | '*' | '~' | '[' | ']' | '|' => true,
            // Within a word it is no emphasis, and a backslash would damage URLs.
            '_' => !(plain.ends_with(char::is_alphanumeric) && chars.peek().is_some_and(|c| c.is_alphanumeric())),
            '#' | '-' | '+' | '=' => begins_line,
            _ => false,
        };
        if is_markup {
            plain.push('\\');
        }
        plain.push(c);
        begins_line = c == '\n' || begins_line && c.is_whitespace();
    }
    plain
}

fn escape_for_mattermost(text: &str) -> String {
    escape_entities(&escape_mentions(&escape_markdown(text)))
}

/// Escapes text for Discord. It uses backslashes, because Discord does not decode HTML entities. Mentions are disabled
/// separately, by `allowed_mentions`.
fn escape_for_discord(text: &str) -> String {
    escape_markdown(text).replace('<', "\\<").replace('>', "\\>")
}

/// Escapes text for an unknown chat service. Text with Markdown characters is put into a code block, which all chats
/// show verbatim although their escapes differ.
fn escape_for_any_chat(text: &str) -> String {
    let plain = escape_entities(&escape_mentions(text));
    if escape_markdown(text) == text { plain } else { format!("```\n{}\n```", plain.replace('`', "`\u{200b}")) }
}

#[cfg(test)]
mod tests {
    use unibus_client::Message;
    use unibus_proto::id::RoomId;
    use unibus_proto::position::Sequence;

    use super::*;

    fn received(message: Message) -> Received {
        Received {
            room_id: RoomId([7; 16]),
            subject: "ops.alerts".into(),
            sequence: Sequence(7),
            ephemeral: false,
            time_ms: 0,
            user: "alice".into(),
            device: Default::default(),
            producer: Default::default(),
            number: 1,
            headers: message.headers,
            body: message.body,
            loaded_file: None,
            id: None,
            seal: Default::default(),
            restores_sender: false,
        }
    }

    /// The texts that a chat gets.
    fn texts(format: Format, body: impl Into<Bytes>) -> Vec<String> {
        let text = |post: Post| {
            let PostBody::Bytes(body) = post.body else { panic!("expected bytes") };
            if format == Format::Ntfy {
                return String::from_utf8(body.into()).unwrap();
            }
            let value: Value = serde_json::from_slice(&body).unwrap();
            value[if format == Format::Discord { "content" } else { "text" }].as_str().unwrap().to_owned()
        };
        format.render(&received(Message::new(body.into())), None).posts.into_iter().map(text).collect()
    }

    #[test]
    fn a_chat_gets_the_whole_content_only_of_a_text_that_fits() {
        let is_complete =
            |format: Format, body: &[u8]| format.render(&received(Message::new(body.to_vec())), None).is_complete;
        assert!(is_complete(Format::Discord, b"") && is_complete(Format::Discord, &[b'x'; 4_000]));
        for body in [&b"\xff"[..], &[b'x'; 10_001]] {
            assert!(!is_complete(Format::Discord, body));
            assert!(is_complete(Format::Message, body) && is_complete(Format::Body, body));
        }
    }

    #[test]
    fn mentions_and_markup_stay_text() {
        let text = "<!here> @all [a](b) *c* disk_full a@b.org";
        for (format, expected) in [
            (Format::Slack, "&lt;!here&gt; @all [a](b) *c* disk_full a@b.org"),
            (Format::Mattermost, "&lt;!here&gt; @\u{200b}all \\[a\\](b) \\*c\\* disk_full a@b.org"),
            (Format::Discord, "\\<!here\\> @all \\[a\\](b) \\*c\\* disk_full a@b.org"),
            (Format::Chat, "```\n&lt;!here&gt; @\u{200b}all [a](b) *c* disk_full a@b.org\n```"),
            (Format::Ntfy, text),
        ] {
            assert_eq!(texts(format, text), [expected], "{format:?}");
        }
        assert_eq!(texts(Format::Chat, "disk_full on n1"), ["disk_full on n1"]);
        assert_eq!(texts(Format::Chat, "```\n# a")[0].matches("```").count(), 2, "the text cannot end its block");
    }

    #[test]
    fn an_alert_is_a_line() {
        let notification = json!({ "status": "firing", "alerts": [
            { "status": "firing", "labels": { "alertname": "DiskFull", "host": "n1" },
              "annotations": { "summary": "The disk\nis full" } },
            { "status": "resolved", "labels": { "alertname": "NodeDown" } },
        ]});
        let expected = "FIRING DiskFull (host=n1): The disk is full\nRESOLVED NodeDown";
        assert_eq!(texts(Format::Chat, notification.to_string()), [expected]);
        assert_eq!(texts(Format::Slack, r#"{"alerts":[]}"#), [r#"{"alerts":[]}"#]);

        let foreign = r#"{"report":"failed","alerts":[{"status":"open","labels":{}}]}"#;
        assert_eq!(texts(Format::Slack, foreign), [foreign]);
        let cut = r#"{"truncatedAlerts":40,"alerts":[{"status":"firing","labels":{}}]}"#;
        assert_eq!(texts(Format::Slack, cut), ["FIRING alert\n40 more alerts are not shown"]);
    }

    #[test]
    fn a_long_text_is_split_within_the_limit_and_then_cut() {
        let lines: Vec<_> = (0..500).map(|number| format!("line {number}")).collect();
        let parts = texts(Format::Discord, lines.join("\n"));
        assert!(parts.len() == 3 && parts.iter().all(|part| part.len() <= 2_000), "{parts:?}");
        assert_eq!(parts.join("\n"), lines.join("\n"));
        assert_eq!(texts(Format::Discord, "x".repeat(2_000)).len(), 1);
        assert_eq!(texts(Format::Discord, "x".repeat(2_001)).len(), 2);

        let limits = [(Format::Chat, 4_000), (Format::Mattermost, 16_383), (Format::Discord, 2_000)];
        for (format, limit) in limits {
            let parts = texts(format, "&*🔥".repeat(100_000));
            assert_eq!(parts.len(), POSTS_MAX);
            assert!(parts.iter().all(|part| part.encode_utf16().count() <= limit), "{format:?}");
            assert!(parts[POSTS_MAX - 1].contains("more bytes are not shown"), "{format:?}");
        }
        assert!(texts(Format::Ntfy, "🔥".repeat(2_000)).iter().all(|part| part.len() < 4_096));
    }

    #[test]
    fn a_body_without_text_is_described() {
        assert_eq!(texts(Format::Slack, " \r\n"), ["(empty message)"]);
        assert_eq!(texts(Format::Slack, &b"\xff\x00"[..]), ["(binary data, 2 B)"]);
    }

    #[test]
    fn a_body_keeps_its_content_type() {
        let content_type =
            |message: Message| Format::Body.render(&received(message), None).posts.remove(0).content_type;
        assert_eq!(content_type(Message::new("{}").header("Content-Type", "application/json")), "application/json");
        assert_eq!(content_type(Message::new("{}").header("content-type", "a\r\nb: c")), "application/octet-stream");
    }
}
