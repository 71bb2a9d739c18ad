//! Dispatches the `trust` commands, and implements `trust export`, which writes a trust file.

use std::io::ErrorKind;
use std::path::Path;

use serde_json::json;
use unibus_client::e2e::Trust;
use unibus_host::input::text;
use unibus_proto::signed::sha256;

use super::root;
use crate::base::exit::{Exit, Failure, Result};
use crate::base::input::read_file;
use crate::base::output::Output;
use crate::base::warning::WarningCode;
use crate::operations::people::trust::{STEP, warn_of_discarded_pins, write};
use crate::session::{During, sealer};
use crate::terminal::args::{Global, TrustCommand, TrustExportArgs};
use crate::terminal::dialog::context;

/// Runs a `trust` command, and returns the exit code.
pub async fn run(command: &TrustCommand, global: &Global, out: Output) -> Result<u8> {
    let exit = match command {
        TrustCommand::Init(args) => Box::pin(root::init(args, global, out)).await?,
        TrustCommand::Root(args) => Box::pin(root::adopt_or_print_root(args, global, out)).await?,
        TrustCommand::Room(args) => Box::pin(root::certify_rooms(args, global, out)).await?,
        TrustCommand::Show(args) => Box::pin(root::show(args, global, out)).await?,
        TrustCommand::Export(args) => Box::pin(export_trust_file(args, global, out)).await.map(|()| Exit::Done)?,
    };
    Ok(exit.number())
}

async fn export_trust_file(args: &TrustExportArgs, global: &Global, out: Output) -> Result<()> {
    let cx = context(global, out)?;
    let client = &cx.client;
    let replaced = args.out.as_deref().map(load_existing_trust).transpose()?.unwrap_or_default();
    let mut sealer = sealer(client.clone())?;
    let mut discarded = vec![replaced.clone()];
    if args.forget_pins {
        discarded.push(cx.credentials.trust().clone());
        sealer = sealer.trusting(cx.credentials.trust().without_pins());
    }
    let mut trust = sealer.export_trust().await.during(STEP)?;
    trust.keep_rules_of(replaced);
    let mut creators = Vec::new();
    for user in &args.creator {
        // The key that this device knows counts, whatever a node says now.
        creators.push(match sealer.known(user).await.during(STEP)? {
            Some(known) => known.fingerprint,
            None => sha256(&client.user(user).await.during(format!("{STEP}: --creator {user}"))?.user_key),
        });
    }
    for filter in &args.encrypted {
        trust.require_encryption(filter.clone(), creators.clone());
    }

    let rooms = client.list_rooms(None).await.during(STEP)?;
    for subject in rooms.iter().filter_map(|room| room.subject.parse().ok()).filter(|it| trust.lacks_pin(it)) {
        out.warn(WarningCode::RoomRefused.with(format!(
            "the file does not pin {subject}, and refuses the room if it is plaintext or has a creator that a \
             rule forbids"
        )));
    }

    Box::pin(warn_of_discarded_pins(&cx, client, discarded)).await?;

    let text = trust.to_text();
    let Some(path) = &args.out else {
        return out.json_or_text("trust", || json!({ "trust": text }), || text.trim_end().into());
    };
    write(path, &text)?;
    let file = path.display().to_string();
    out.json_or_text("trust", || json!({ "trust_file": file }), || file.clone())
}

/// Loads the trust file that an export is about to overwrite, or returns an empty one if there is none. Fails for any
/// other file, such as an identity file that was named by mistake.
fn load_existing_trust(path: &Path) -> Result<Trust> {
    let why = match read_file(path).and_then(|bytes| Ok(text::decode(&bytes)?)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Trust::default()),
        Ok(text) if text.is_empty() => return Ok(Trust::default()),
        Ok(text) => match Trust::parse(&text) {
            Ok(trust) => return Ok(trust),
            Err(error) => error.message,
        },
        Err(error) => error.to_string(),
    };
    Err(Failure::local(format!("{STEP}: {}: {why}", path.display()))
        .remedy("correct the file if it is a trust file, so that its rules are kept; otherwise choose another name"))
}
