//! The command `explain`, which tells why this device can or cannot read a message.

use serde_json::json;
use unibus_client::e2e::{Opened, Refusal};

use super::consumer;
use crate::base::exit::{Exit, Result};
use crate::base::output::Output;
use crate::base::parse::MessagePlace;
use crate::operations::consumers::of_owner;
use crate::operations::explain::Explanation;
use crate::operations::stored;
use crate::session::{Session, bus};
use crate::terminal::args::{ExplainArgs, Global};

/// Runs `explain`, and returns the exit code, which is 0 if the message can be read.
pub async fn run(args: &ExplainArgs, global: &Global, out: Output) -> Result<u8> {
    let client = Session::open(global, out)?.client;
    if let Some(name) = &args.consumer {
        let client = of_owner(client, args.owner.as_ref());
        let sequence = client.resolve(&args.subject, args.sequence).await?;
        return consumer::explain(&client, (&args.subject, name), sequence.0, out).await.map(|()| Exit::Done.number());
    }
    let bus = bus(client)?;
    let step = format!("explain {} {}", args.subject, args.sequence);
    let place = MessagePlace { subject: args.subject.clone(), sequence: args.sequence };
    let opened = stored::message(&bus, &place, &step).await?;
    let Explanation { was_sealed, is_signed, words } = Explanation::of(&bus, &opened, &step).await?;
    let Opened { message, refusal, .. } = opened;
    let code = refusal.map(Refusal::as_str);
    out.json_or_text(
        "explain",
        || {
            json!({
                "subject": args.subject.as_str(),
                "sequence": message.sequence.0,
                "user": &*message.user,
                "device": message.device.to_string(),
                "encrypted": was_sealed,
                "signed": is_signed,
                "readable": refusal.is_none(),
                "reason": code,
                "words": words,
            })
        },
        || words.clone(),
    )?;
    Ok(if refusal.is_none() { Exit::Done } else { Exit::Failed }.number())
}
