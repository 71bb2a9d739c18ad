//! The option `--backup`, with which `sub`, `kv get`, `kv export` and `blob get` read a backup in place of the cluster.
//!
//! The commands run unchanged, with a client whose calls the backup answers. `backup extract` decrypts with such a
//! client too. `contents.rs` verifies and loads what a command needs, `index.rs` finds entries in the segment files, and
//! `calls.rs` answers the calls.

mod calls;
mod contents;
mod index;

use std::path::Path;

use unibus_proto::subject::{Subject, SubjectFilter};

use crate::base::exit::{Failure, Result};
use crate::base::output::Output;
use crate::base::parse::StartAt;
use crate::session::identity_without_cluster;
use crate::terminal::args::{BlobCommand, Command, Global, KvCommand, SubArgs};
pub(super) use calls::serve;
pub(super) use contents::BackupContents;
use contents::RoomPart;

/// Opens the backup that `command` names with `--backup`, if any, and returns the options under which the command reads
/// it. Every file that the command needs is verified here, so a damaged backup causes no output.
pub fn open(command: &Command, global: &Global, out: Output) -> Result<Option<Global>> {
    let (source, filter, part) = match command {
        Command::Subscribe(args) => (&args.source, args.filter.clone(), RoomPart::Messages),
        Command::Blob(BlobCommand::Get { id, source, .. }) => (source, filter_of(&id.subject), RoomPart::Messages),
        Command::Kv(KvCommand::Get(args)) => (&args.source, filter_of(&args.subject), RoomPart::Keys),
        Command::Kv(KvCommand::Export(args)) => (&args.source, filter_of(&args.subject), RoomPart::Keys),
        _ => return Ok(None),
    };
    let Some(path) = &source.backup else { return Ok(None) };
    if let Command::Subscribe(args) = command {
        refuse_following(args)?;
    }
    if !global.node.is_empty() {
        return Err(Failure::usage("found both --backup and --node, expected one of them"));
    }
    super::require_folder("--backup", path)?;

    let reader = identity_without_cluster(global)?;
    let (dir, name) = match path.file_name().filter(|_| is_record(path)) {
        Some(name) => (path.with_file_name("."), name.to_str()),
        None => (path.clone(), None),
    };
    let contents = BackupContents::load(&dir, name, &filter, part, reader, out)
        .map_err(|failure| failure.during(format!("read {filter} from {}", path.display())))?;
    Ok(Some(Global { saved_cluster: Some(serve(contents)), ..global.clone() }))
}

fn filter_of(subject: &Subject) -> SubjectFilter {
    subject.as_str().parse().expect("a subject is a filter that selects itself")
}

/// Returns whether `path` names one backup of a folder, by the file that describes it.
fn is_record(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "backup") && !path.is_dir()
}

/// Fails if `sub` would only wait for new messages.
fn refuse_following(args: &SubArgs) -> Result<()> {
    let has_start = args.from.is_some_and(|from| !matches!(from, StartAt::Latest))
        || args.after.is_some()
        || args.since.is_some()
        || args.last.is_some();
    if has_start {
        return Ok(());
    }
    Err(Failure::usage("sub --backup: found no start among the stored messages, and a backup gets no new ones")
        .remedy("add --from earliest, --since TIME or --last MESSAGES"))
}
