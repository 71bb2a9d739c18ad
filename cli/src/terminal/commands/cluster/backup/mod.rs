//! The `backup` commands, which create, list and verify backups, and extract a room from one.

mod consumers;
mod copier;
mod create;
mod decryption;
mod extract;
mod ids;
mod kept;
mod members;
mod moved_parts;
pub mod offline;
mod omissions;
mod place;
mod roster;
mod saved_files;
mod saved_room;
mod state;
mod survey;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, IsTerminal, Read};
use std::path::Path;
use std::time::Duration;

use serde_json::json;
use unibus_host::backup::stream::Streamed;
use unibus_host::backup::{BackupDir, BackupError, cluster_of, files_of};
use unibus_host::input::text::shell_word;

use crate::base::exit::{Exit, Failure, Result};
use crate::base::output::{Output, bytes, count};
use crate::base::stop::interrupted;
use crate::base::warning::WarningCode;
use crate::session::Session;
use crate::terminal::args::{BackupCommand, BackupRetentionArgs, Global};

/// Interval at which progress is reported.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Self {
        Self::local(error.to_string())
    }
}

/// Returns whether `dir` is `-`, which stands for standard output or input.
fn is_standard_stream(dir: &Path) -> bool {
    dir.as_os_str() == "-"
}

/// Fails if `dir` is `-`, because `option` cannot read a stream.
fn require_folder(option: &str, dir: &Path) -> Result<()> {
    if is_standard_stream(dir) {
        return Err(Failure::usage(format!("{option} -: found a stream, expected a folder"))
            .remedy("mkdir unpacked && tar -xf unibus.tar -C unpacked"));
    }
    Ok(())
}

/// Returns whether `path` may be a backup archive, as written by `backup create -`. That holds for any file whose name
/// does not end in `.backup`.
fn is_archive(path: &Path) -> bool {
    path.is_file() && path.extension().is_none_or(|extension| extension != "backup")
}

/// Runs a `backup` command, and returns the exit code.
pub async fn run(command: &BackupCommand, global: &Global, out: Output) -> Result<u8> {
    match command {
        BackupCommand::Create(args) => {
            if is_standard_stream(&args.dir) && args.keep != BackupRetentionArgs::default() {
                return Err(Failure::usage(
                    "backup create: the --keep options work only with a folder, not with `-` (standard output); omit \
                     them, or give a folder",
                ));
            }
            let client = Session::open(global, out)?.client;
            tokio::select! {
                done = create::run(&client, args, out) => done?,
                () = interrupted() => {
                    match is_standard_stream(&args.dir) {
                        true => out.hint("interrupted; the output is not a complete backup"),
                        false => out.hint("interrupted; run the same command again to continue"),
                    }
                    return Err(Failure::interrupted());
                }
            }
        }
        BackupCommand::Extract(args) => {
            tokio::select! {
                done = Box::pin(extract::run(args, global, out)) => done?,
                () = interrupted() => {
                    out.hint("interrupted; run the same command again to continue");
                    return Err(Failure::interrupted());
                }
            }
        }
        BackupCommand::List { dir } => list_backups(dir, out)?,
        BackupCommand::Verify { dir, name } if is_standard_stream(dir) => return verify_stdin(name.as_deref(), out),
        BackupCommand::Verify { dir, name } if is_archive(dir) => return verify_file(dir, name.as_deref(), out),
        BackupCommand::Verify { dir, name } => {
            return verify_folder(&BackupDir::open(dir), name.as_deref(), out);
        }
    }
    Ok(Exit::Done.number())
}

fn list_backups(dir: &Path, out: Output) -> Result<()> {
    let backups = BackupDir::open(dir);
    let mut rows = Vec::new();
    let mut objects = Vec::new();
    for name in backups.names()? {
        let (state, total, cluster) = match backups.load(Some(&name)) {
            Ok((_, record)) => {
                let files = files_of(&record).map_err(Failure::local)?;
                let missing = files.iter().filter(|file| !backups.has(**file)).count();
                let state =
                    if missing == 0 { "whole".into() } else { format!("lacks {}", count(missing as u64, "file")) };
                (state, files.iter().map(|file| file.length).sum(), cluster_of(&record).to_string())
            }
            Err(error) => (error.to_string(), 0, String::new()),
        };
        objects.push(json!({ "name": name, "cluster": cluster, "bytes": total, "state": state, "verified": false }));
        let state = if state == "whole" { "whole (not verified)".into() } else { state };
        rows.push(vec![name, bytes(total), state, cluster]);
    }
    if out.json {
        return out.object("backup_list", json!({ "backups": objects }));
    }
    out.table(&[("backup", 0), ("size", 1), ("state", 0), ("cluster", 2)], &rows)?;
    if !rows.is_empty() {
        out.hint(format!(
            "`whole` means that every file is there with the right size, but the contents were not read\nnext: \
             unibusctl backup verify {}",
            shell_word(&dir.to_string_lossy())
        ));
    }
    Ok(())
}

/// Verifies the backup `name` of a folder, or else all of them. Returns the exit code.
fn verify_folder(backups: &BackupDir, name: Option<&str>, out: Output) -> Result<u8> {
    // This also explains a folder without backups.
    let (chosen, _) = backups.load(name)?;
    let names = if name.is_some() { vec![chosen] } else { backups.names()? };
    let remedy = "run `unibusctl backup create` again; it replaces these files if the cluster still has them";

    // Backups share most of their files, so each is read once.
    let mut faults = BTreeMap::new();
    let mut exit = Exit::Done.number();
    for name in names {
        let files = files_of(&backups.load(Some(&name))?.1).map_err(Failure::local)?;
        let mut wrong = Vec::new();
        for file in &files {
            let verify = || backups.verify(*file).err().map(|error| error.to_string());
            wrong.extend(faults.entry((file.hash, file.length)).or_insert_with(verify).clone());
        }
        exit = exit.max(report_verification(&name, files.len(), &wrong, remedy, out)?);
    }
    Ok(exit)
}

/// Verifies a backup archive while reading it from standard input. Returns the exit code.
fn verify_stdin(name: Option<&str>, out: Output) -> Result<u8> {
    if io::stdin().is_terminal() {
        let why = "backup verify -: standard input is a terminal, expected an archive written by `backup create -`";
        return Err(Failure::usage(why).remedy("unibusctl backup verify - < FILE"));
    }
    verify_archive(io::stdin().lock(), "standard input", name, out)
}

fn verify_file(path: &Path, name: Option<&str>, out: Output) -> Result<u8> {
    let source = path.display().to_string();
    let file = File::open(path).map_err(|error| Failure::local(format!("open {source}: {error}")))?;
    verify_archive(BufReader::new(file), &source, name, out)
}

/// Verifies the archive of `backup create -`; `source` names it in errors.
fn verify_archive(archive: impl Read, source: &str, name: Option<&str>, out: Output) -> Result<u8> {
    let streamed = Streamed::read(archive, source, None)?;
    let (name, record) = streamed.choose(name, source)?;
    let wrong = streamed.lacks(record).map_err(Failure::local)?;
    let wrong: Vec<_> =
        wrong.iter().map(|file| format!("files/{}: missing or altered", hex::encode(file.hash))).collect();
    let files = files_of(record).map_err(Failure::local)?.len();
    report_verification(name, files, &wrong, "use another copy, or run `unibusctl backup create` again", out)
}

fn report_verification(name: &str, files: usize, wrong: &[String], remedy: &str, out: Output) -> Result<u8> {
    let total = count(files as u64, "file");
    out.json_or_text(
        "backup_verify",
        || json!({ "name": name, "files": files, "wrong": wrong }),
        || match wrong {
            [] => format!("{name}: whole, {total}"),
            _ => format!("{name}: {} of {total} failed verification\n{}", wrong.len(), wrong.join("\n")),
        },
    )?;
    if wrong.is_empty() {
        return Ok(Exit::Done.number());
    }
    out.warn(WarningCode::BackupDamaged.with(format!("backup {name} is damaged; {remedy}")));
    Ok(Exit::Failed.number())
}
