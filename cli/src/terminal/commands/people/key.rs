//! The `key` commands, which back up a user's encryption keys and share them with the user's other devices.

use serde_json::json;
use unibus_client::e2e::{BackupStatus, RecoveryKey, Sealer, SharedKeyrings};
use unibus_client::{Client, ErrorCode};
use unibus_proto::id::DeviceId;

use crate::base::exit::{Failure, Result};
use crate::base::output::{Output, count};
use crate::base::time::rfc3339;
use crate::base::warning::WarningCode;
use crate::operations::people::device::own_device;
use crate::session::{During, Session, passphrase, sealer};
use crate::terminal::args::{Global, KeyBackupCommand, KeyCommand};

/// Runs a `key` subcommand, which backs up the user's encryption keys, or shares them with another of the user's
/// devices.
pub async fn run(command: &KeyCommand, global: &Global, out: Output) -> Result<()> {
    match command {
        KeyCommand::Backup(command) => run_backup_command(command, global, out).await,
        KeyCommand::Share(args) => share_keys_with_device(Session::open(global, out)?.client, &args.device, out).await,
    }
}

async fn share_keys_with_device(client: Client, prefix: &str, out: Output) -> Result<()> {
    let step = "share keys with";
    let device = own_device(&client, prefix, step).await?;
    let shared = sealer(client)?.share_keyrings(device).await.during(format!("{step} device {device}"))?;
    let value = || {
        json!({
            "device": device.to_string(),
            "rooms": shared.rooms,
            "keyrings": shared.keyrings,
            "unreadable": shared.unreadable,
        })
    };
    out.json_or_text("shared_keyrings", value, || format!("{device}\t{}", shared.keyrings))?;
    out.hint(describe_shared_keyrings(&shared, device));
    Ok(())
}

/// Returns a sentence that tells how many keyrings (secrets that decrypt a room's messages) were shared with `device`,
/// and how many could not be.
pub fn describe_shared_keyrings(shared: &SharedKeyrings, device: DeviceId) -> String {
    let keyrings = count(shared.keyrings as u64, "keyring");
    let given = format!("shared {keyrings} of {} with the device", count(shared.rooms as u64, "room"));
    if shared.unreadable == 0 {
        return given;
    }
    format!(
        "{given}; this device cannot open {} itself; if another of your devices reads those messages, run there: \
         unibusctl key share {device}",
        count(shared.unreadable as u64, "other keyring")
    )
}

async fn run_backup_command(command: &KeyBackupCommand, global: &Global, out: Output) -> Result<()> {
    let open = || Session::open(global, out).and_then(|session| sealer(session.client));
    match command {
        KeyBackupCommand::Create { replace } => create_key_backup(&open()?, *replace, out).await,
        KeyBackupCommand::Restore => {
            // Read first, so that a typing error is reported without waiting for a cluster.
            let key = read_recovery_key()?;
            restore_key_backup(&open()?, &key, out).await
        }
        KeyBackupCommand::Update => update_key_backup(&open()?, out).await,
        KeyBackupCommand::Status => print_backup_status(&open()?, out).await,
    }
}

async fn create_key_backup(sealer: &Sealer, replace: bool, out: Output) -> Result<()> {
    let step = "create a backup";
    if let Some(before) = sealer.backup().await.during(step)?.filter(|_| !replace) {
        let message = format!("{step}: a key backup already exists, created at {}", rfc3339(before.created_ms));
        return Err(Failure::of_code(ErrorCode::AlreadyExists, message)
            .remedy("restore it with its recovery key, or replace it: unibusctl key backup create --replace"));
    }
    let key = sealer.begin_backup().await.during(step)?;
    let text = key.to_text();
    out.json_or_text("recovery_key", || json!({ "recovery_key": &**text }), || text.to_string())?;
    out.hint("this is the recovery key: it is shown once, and anybody who has it can read what you can read");
    if let Some(trouble) = sealer.backup().await.during(step)?.and_then(|backup| backup.trouble) {
        out.warn(WarningCode::StepFailed.with(format!(
            "the backup was created, but some keys are not in it yet: {trouble}; the missing keys will be uploaded \
             the next time this device adds keys to the backup"
        )));
    }
    Ok(())
}

fn read_recovery_key() -> Result<RecoveryKey> {
    let step = "restore the backup: read the recovery key from standard input";
    // A recovery key is long enough for mail programs to wrap it, so it may span several lines.
    let text = passphrase::prompt_secret("recovery key: ", |text| text.parse::<RecoveryKey>().is_ok())?;
    if text.trim().is_empty() {
        return Err(Failure::usage(format!("{step}: found nothing")));
    }
    text.parse().map_err(|error| Failure::usage(format!("{step}: {error}")))
}

async fn restore_key_backup(sealer: &Sealer, key: &RecoveryKey, out: Output) -> Result<()> {
    let restored = sealer.restore_backup(key).await.during("restore the backup")?;
    let (new, known, refused) = (restored.new, restored.known, restored.refused);
    let words = format!("{} restored, {known} known before", count(new.into(), "key"));
    out.json_or_text("restored_backup", || json!({ "new": new, "known": known, "refused": refused }), || words)?;
    if restored.of_earlier_key {
        out.warn(WarningCode::UserKeyChanged.with(
            "this backup was created with your earlier key, and someone else may have its recovery key, so this \
             device adds no keys to it\nnext: unibusctl key backup create --replace",
        ));
    }
    if refused > 0 {
        let what = count(refused.into(), "key");
        let message = format!("restore the backup: rejected {what} that had been altered");
        return Err(Failure::of_code(ErrorCode::Corrupt, message).remedy("check the nodes: unibusctl verify"));
    }
    Ok(())
}

async fn update_key_backup(sealer: &Sealer, out: Output) -> Result<()> {
    let step = "update the backup";
    match sealer.backup().await.during(step)? {
        Some(backup) if backup.missing.is_some() => {}
        Some(_) => {
            return Err(Failure::local(format!("{step}: this device does not add its keys to the backup"))
                .remedy("unibusctl key backup restore < recovery.key"));
        }
        None => return Err(Failure::local(format!("{step}: there is none")).remedy("unibusctl key backup create")),
    }
    sealer.update_backup().await.during(step)?;
    print_backup_status(sealer, out).await
}

async fn print_backup_status(sealer: &Sealer, out: Output) -> Result<()> {
    let found = sealer.backup().await.during("read the backup")?;
    out.json_or_text("key_backup", || backup_status_json(found.as_ref()), || backup_status_text(found.as_ref()))
}

fn backup_status_json(backup: Option<&BackupStatus>) -> serde_json::Value {
    json!({
        "exists": backup.is_some(),
        "version": backup.map(|backup| backup.version),
        "created": backup.map(|backup| rfc3339(backup.created_ms)),
        "keys": backup.map(|backup| backup.keys),
        "missing": backup.and_then(|backup| backup.missing),
        "trouble": backup.and_then(|backup| backup.trouble.as_deref()),
        "of_earlier_key": backup.map(|backup| backup.of_earlier_key),
    })
}

fn backup_status_text(backup: Option<&BackupStatus>) -> String {
    let Some(backup) = backup else { return "no backup: unibusctl key backup create".into() };
    let keys = count(backup.keys.into(), "key");
    let own = match (backup.missing, &backup.trouble) {
        _ if backup.of_earlier_key => {
            "created with your earlier key; run `unibusctl key backup restore`, then `unibusctl key backup create \
             --replace`"
                .into()
        }
        (None, _) => "this device does not add its keys; to enable that, run: unibusctl key backup restore".into(),
        (Some(0), Some(trouble)) => trouble.clone(),
        (Some(0), None) => "all of this device are in it".into(),
        (Some(missing), trouble) => {
            let why = trouble.as_ref().map(|trouble| format!(" ({trouble})")).unwrap_or_default();
            format!("{} of this device not in it yet{why}", count(missing as u64, "key"))
        }
    };
    format!("backup {} of {}: {keys}; {own}", backup.version, rfc3339(backup.created_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_says_whether_this_device_is_in_it() {
        let backup =
            BackupStatus { version: 2, created_ms: 0, keys: 1, missing: None, trouble: None, of_earlier_key: false };
        assert!(backup_status_text(Some(&backup)).ends_with(
            ": 1 key; this device does not add its keys; to enable that, run: unibusctl key backup restore"
        ));
        let late = BackupStatus { missing: Some(3), trouble: Some("no leader".into()), ..backup };
        assert!(backup_status_text(Some(&late)).ends_with("3 keys of this device not in it yet (no leader)"));
        assert_eq!(backup_status_json(None)["exists"], false);
    }
}
