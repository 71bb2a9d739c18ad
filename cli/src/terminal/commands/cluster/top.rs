//! The command `top`, which shows the nodes and the busiest rooms, consumers and users.

use std::time::Duration;

use rustix::termios::tcgetwinsize;
use serde_json::{Value, json};
use unibus_client::Client;
use unibus_proto::v1::{Consumer, NodeStatus, Room};

use crate::base::exit::{Failure, Result};
use crate::base::output::{Column, Output, RenderedTable, bytes, hex, render, terminal_width, thousands, wrap_words};
use crate::base::stop::interrupted;
use crate::base::time::{format_duration, now_ms, rfc3339};
use crate::operations::cluster::status::is_ready;
use crate::operations::cluster::top::{Frame, NodeRow, Sample, UserRow, format_rate, waiting_messages};
use crate::session::Session;
use crate::terminal::args::{Global, TopArgs};

/// Maximum number of rows per table, unless `--rows` is given. A terminal may show fewer.
const DEFAULT_ROWS: usize = 100;
/// Minimum number of rows per table, even on a small terminal.
const ROWS_MIN: usize = 3;
/// Number of screen lines that are not table rows: the time, the headline, a blank line and a header per table, and a
/// note.
const NON_ROW_LINES: usize = 11;

const NODE_COLUMNS: [Column<'_>; 9] = [
    ("node", 0),
    ("state", 0),
    ("in/s", 1),
    ("out/s", 2),
    ("users", 3),
    ("subscriptions", 4),
    ("fsync", 5),
    ("disk free", 6),
    ("version", 7),
];
const ROOM_COLUMNS: [Column<'_>; 5] = [("room", 0), ("messages/s", 0), ("size", 1), ("head", 2), ("members", 3)];
const CONSUMER_COLUMNS: [Column<'_>; 6] =
    [("consumer", 0), ("of room", 0), ("user", 1), ("waiting", 0), ("with workers", 3), ("dead", 2)];
const USER_COLUMNS: [Column<'_>; 4] = [("user", 0), ("connections", 1), ("subscriptions", 0), ("at nodes", 2)];

/// Runs `top`, which shows the nodes and the busiest rooms, consumers and users until Ctrl-C, or one time with
/// `--once`.
pub async fn run(args: &TopArgs, global: &Global, out: Output) -> Result<()> {
    let client = Session::open(global, out)?.client;
    tokio::select! {
        ended = sample_and_display(&client, args, out) => ended,
        () = interrupted() => Err(Failure::interrupted()),
    }
}

async fn sample_and_display(client: &Client, args: &TopArgs, out: Output) -> Result<()> {
    let is_screen = out.out_tty && !out.json && !args.once;
    let mut before = Sample::take_all(client, args.filter.as_ref()).await?;
    if is_screen {
        // Rates need two samples; all else is known at once.
        out.line("\x1b[2J")?;
        draw_frame(&Frame::of(&before, None, args.by), args, out)?;
    }
    loop {
        tokio::time::sleep(args.every).await;
        let now = match Sample::take_all(client, args.filter.as_ref()).await {
            Ok(now) => now,
            Err(failure) if args.once => return Err(failure),
            // The watcher continues while the cluster is unreachable.
            Err(failure) => {
                out.failure(&failure);
                continue;
            }
        };
        let frame = Frame::of(&now, Some(&before), args.by);
        match () {
            () if out.json => out.object("top", frame_json(&frame, args.rows.unwrap_or(DEFAULT_ROWS)))?,
            () if is_screen => draw_frame(&frame, args, out)?,
            () => print_frame(&frame, args.rows.unwrap_or(DEFAULT_ROWS), out)?,
        }
        if args.once {
            return Ok(());
        }
        before = now;
    }
}

/// Redraws the screen of `top` with the measurements in `frame`. It overwrites the old text without clearing the screen
/// first, which would flicker.
fn draw_frame(frame: &Frame, args: &TopArgs, out: Output) -> Result<()> {
    let height = tcgetwinsize(std::io::stdout()).map_or(0, |size| usize::from(size.ws_row));
    let height = if height == 0 { usize::MAX } else { height };
    let free = height.saturating_sub(NON_ROW_LINES + frame.nodes.len()) / 3;
    let rows = args.rows.unwrap_or(free.clamp(ROWS_MIN, DEFAULT_ROWS));
    let text = render_screen(frame, rows, terminal_width());
    let lines: Vec<&str> = text.lines().take(height.saturating_sub(1)).collect();
    // Lines that are too long are cut, as the rows below them would move.
    out.line(&format!("\x1b[?7l\x1b[H{}\x1b[K\x1b[J\x1b[?7h", lines.join("\x1b[K\n")))
}

fn node_rows(frame: &Frame) -> Vec<Vec<String>> {
    let row = |NodeRow { status, published, delivered, users }: &NodeRow| {
        let state = match status {
            NodeStatus { reachable: false, .. } => "UNREACHABLE".into(),
            node if is_ready(node) => "ready".into(),
            node => node.not_ready.join("; "),
        };
        vec![
            status.name.clone(),
            state,
            format_rate(*published),
            format_rate(*delivered),
            users.map_or_else(|| "-".into(), |users| users.to_string()),
            status.subscriptions.to_string(),
            format_duration(Duration::from_micros(status.last_fsync_us)),
            bytes(status.disk_free_bytes),
            status.version.clone(),
        ]
    };
    frame.nodes.iter().map(row).collect()
}

fn room_rows(frame: &Frame, count: usize) -> Vec<Vec<String>> {
    let row = |(room, rate): &(Room, Option<f64>)| {
        let size = bytes(room.size_bytes);
        let head = thousands(room.head);
        vec![room.subject.clone(), format_rate(*rate), size, head, room.members.to_string()]
    };
    frame.rooms.iter().take(count).map(row).collect()
}

fn consumer_rows(frame: &Frame, count: usize) -> Vec<Vec<String>> {
    let row = |it: &Consumer| {
        vec![
            it.name.clone(),
            it.subject.clone(),
            it.user.clone(),
            thousands(waiting_messages(it)),
            thousands(u64::from(it.unacked - it.waiting.min(it.unacked))),
            thousands(it.dead.into()),
        ]
    };
    frame.consumers.iter().flatten().take(count).map(row).collect()
}

/// Renders the four tables for a terminal, with `count` rows at most in each list. One note below them says if columns
/// did not fit.
fn render_screen(frame: &Frame, count: usize, width: Option<u16>) -> String {
    let mut text = format!("{}\n{}", rfc3339(now_ms()), wrap_words(&frame.headline, width));
    for problem in &frame.problems {
        text.push_str(&format!("\n  ! {problem}"));
    }
    let tables: [(&[Column<'_>], Vec<Vec<String>>); 4] = [
        (&NODE_COLUMNS, node_rows(frame)),
        (&ROOM_COLUMNS, room_rows(frame, count)),
        (&CONSUMER_COLUMNS, consumer_rows(frame, count)),
        (&USER_COLUMNS, frame.user_rows(count)),
    ];
    let mut narrow = false;
    for (head, rows) in tables.into_iter().filter(|(_, rows)| !rows.is_empty()) {
        let RenderedTable { text: table, left_out } = render(head, &rows, width);
        narrow |= left_out.is_some();
        text.push_str(&format!("\n\n{table}"));
    }
    let narrow = narrow.then(|| "some columns do not fit; --json has everything".to_owned());
    for note in frame.notes.iter().chain(&narrow) {
        text.push_str(&format!("\n{}", wrap_words(note, width)));
    }
    text
}

/// Prints the tables of `top` once. In a pipe, each row is a line whose first field names the kind of row.
fn print_frame(frame: &Frame, count: usize, out: Output) -> Result<()> {
    if out.out_tty {
        return out.line(&render_screen(frame, count, terminal_width()));
    }
    let kinds = [
        ("node", node_rows(frame)),
        ("room", room_rows(frame, count)),
        ("consumer", consumer_rows(frame, count)),
        ("user", frame.user_rows(count)),
    ];
    for (kind, rows) in kinds {
        for row in rows {
            out.line(&format!("{kind}\t{}", row.join("\t")))?;
        }
    }
    frame.notes.iter().for_each(|note| out.notify(note));
    Ok(())
}

fn frame_json(frame: &Frame, count: usize) -> Value {
    let node = |NodeRow { status, published, delivered, users }: &NodeRow| {
        json!({
            "name": status.name,
            "node_id": status.node_id,
            "ready": is_ready(status),
            "published_per_s": published,
            "delivered_per_s": delivered,
            "users": users,
            "subscriptions": status.subscriptions,
            "last_fsync_us": status.last_fsync_us,
            "disk_free_bytes": status.disk_free_bytes,
            "version": status.version,
        })
    };
    let room = |(room, rate): &(Room, Option<f64>)| {
        json!({
            "subject": room.subject,
            "id": hex(&room.room_id),
            "messages_per_s": rate,
            "size_bytes": room.size_bytes,
            "head": room.head,
            "members": room.members,
        })
    };
    let consumer = |it: &Consumer| {
        json!({
            "name": it.name,
            "subject": it.subject,
            "user": it.user,
            "waiting": waiting_messages(it),
            "with_workers": it.unacked.saturating_sub(it.waiting),
            "dead": it.dead,
        })
    };
    let user = |it: &UserRow| {
        json!({
            "user": it.name,
            "connections": it.connections,
            "subscriptions": it.subscriptions,
            "nodes": it.nodes,
        })
    };
    json!({
        "time": rfc3339(now_ms()),
        "problems": frame.problems,
        "nodes": frame.nodes.iter().map(node).collect::<Vec<_>>(),
        "rooms": frame.rooms.iter().take(count).map(room).collect::<Vec<_>>(),
        "consumers": frame.consumers.as_ref().map(|all| all.iter().take(count).map(consumer).collect::<Vec<_>>()),
        "users": frame.users.as_ref().map(|all| all.iter().take(count).map(user).collect::<Vec<_>>()),
        "notes": frame.notes,
    })
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use unibus_proto::v1::{ConnectedUser, GetStatusResponse, RoomPolicy};

    use super::*;
    use crate::operations::cluster::top::TopOrder;

    fn room(subject: &str, head: u64, size_bytes: u64) -> Room {
        let policy = Some(RoomPolicy { persist: true, ..RoomPolicy::default() });
        let room_id = subject.as_bytes().to_vec().into();
        Room { subject: subject.into(), room_id, head, size_bytes, policy, ..Room::default() }
    }

    fn sample(at: Instant, published: Option<u64>, rooms: Vec<Room>) -> Sample {
        let user = |subscriptions| ConnectedUser { user: "bob".into(), connections: 1, subscriptions };
        let node = NodeStatus { node_id: 1, name: "n1".into(), reachable: true, published, ..NodeStatus::default() };
        Sample {
            at,
            status: GetStatusResponse { nodes: vec![node], node_id: 1, ..GetStatusResponse::default() },
            users: Some([("n1".into(), vec![user(2)]), ("n2".into(), vec![user(3)])].into()),
            rooms,
            has_more_rooms: false,
            consumers: None,
        }
    }

    #[test]
    fn the_busiest_come_first_and_rates_need_two_samples() {
        let begun = Instant::now();
        let before = sample(begun, Some(100), vec![room("busy", 10, 5), room("large", 10, 500), room("idle", 3, 1)]);
        let later = begun + Duration::from_secs(2);
        let now = sample(later, Some(300), vec![room("busy", 50, 9), room("large", 12, 500), room("new", 7, 1)]);
        let frame = Frame::of(&now, Some(&before), TopOrder::Rate);
        let value = frame_json(&frame, 2);
        assert_eq!(value["nodes"][0]["published_per_s"], 100.0);
        assert_eq!(
            (&value["rooms"][0]["subject"], &value["rooms"][0]["messages_per_s"]),
            (&"busy".into(), &20.0.into())
        );
        assert_eq!(value["rooms"].as_array().map(Vec::len), Some(2));
        assert_eq!(frame.rooms[2].1, None, "a new room");
        assert_eq!((&value["users"][0]["subscriptions"], &value["consumers"]), (&5.into(), &Value::Null));
        assert!(frame.notes.len() == 1 && frame.notes[0].contains("consumers"), "{:?}", frame.notes);
        assert_eq!(Frame::of(&now, Some(&before), TopOrder::Size).rooms[0].0.subject, "large");
        let first = Frame::of(&before, None, TopOrder::Rate);
        assert!(first.nodes[0].published.is_none() && first.rooms.iter().all(|(_, rate)| rate.is_none()));
        let screen = render_screen(&frame, 5, Some(60));
        assert!(screen.lines().all(|line| line.chars().count() <= 60), "{screen}");
        assert!(screen.contains("busy") && screen.contains("bob"), "{screen}");
    }
}
