//! The command `request`, which sends a request to a room and prints the reply.

use std::io::Write;

use unibus_client::Item;

use super::sink::{MessageForm, Sink};
use crate::base::exit::Result;
use crate::base::output::Output;
use crate::operations::request;
use crate::session::Global;
use crate::terminal::args::RequestArgs;
use crate::terminal::{context, value};

/// Runs `request`, which sends one request to a room and prints the reply.
pub async fn request(args: &RequestArgs, global: &Global, out: Output) -> Result<()> {
    let cx = context(global, out)?;
    let question =
        value::read(args, out).await.map_err(|failure| failure.during(format!("request to {}", args.subject)))?;
    let mut unread = None;
    let show = |part: &[u8]| {
        let mut output = std::io::stdout().lock();
        if !out.json && unread.is_none() {
            unread = output.write_all(part).and_then(|()| output.flush()).err();
        }
    };
    let reply = request::request(&cx, &args.subject, question, args.fail_fast, show).await?;
    if let Some(error) = unread {
        return Err(error.into());
    }

    let ends_line = reply.body.ends_with(b"\n");
    if out.json {
        let mut sink = Sink::new(MessageForm::Full, out)?;
        sink.write(&Item::Message(reply))?;
        sink.flush()?;
    }
    // End the line, so that the shell's prompt starts on a new one.
    if out.out_tty && !out.json && !ends_line { out.line("") } else { Ok(()) }
}
