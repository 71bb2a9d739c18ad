//! The `device` commands, which list, add, verify, retire and revoke a user's devices.

use std::path::Path;

use serde_json::{Value, json};
use unibus_client::ErrorCode;
use unibus_host::files::root_path;
use unibus_proto::id::{DeviceId, Handle};
use unibus_proto::v1::{DeviceBundle, DeviceEnd};

use super::identity::{apply_device_details, creation_failure, validate_device_details};
use super::key;
use crate::base::exit::{Exit, Failure, Result};
use crate::base::output::{Output, hex};
use crate::base::random::fill;
use crate::base::time::{now_ms, rfc3339};
use crate::operations::Context;
use crate::operations::people::device::{self, Device, KeyTrust, kind, look_up};
use crate::operations::people::{root, trust};
use crate::session::{During, Session, sealer};
use crate::terminal::args::{DeviceArgs, DeviceCommand, DeviceDetailsArgs, Global};
use crate::terminal::context;

/// Runs a `device` command, and returns the exit code.
pub async fn run(command: &DeviceCommand, global: &Global, out: Output) -> Result<u8> {
    match command {
        DeviceCommand::List { user } => {
            let client = Session::open(global, out)?.client;
            let (found, trust) = look_up(&client, user.as_ref().unwrap_or(&client.identity().handle)).await?;
            print_devices(&found, &trust, out)?;
        }
        DeviceCommand::Verify { device, user } => verify_device(*device, user.as_ref(), global, out).await?,
        DeviceCommand::Add { out: path, about } => {
            validate_device_details(about)?;
            add_device(&context(global, out)?, path, about, out).await?;
        }
        DeviceCommand::Retire(args) => return retire_or_revoke_device(args, DeviceEnd::Retired, global, out).await,
        DeviceCommand::Revoke(args) => return retire_or_revoke_device(args, DeviceEnd::Revoked, global, out).await,
    }
    Ok(Exit::Done.number())
}

fn print_devices(devices: &[Device], trust: &KeyTrust<'_>, out: Output) -> Result<()> {
    let (user, fingerprint, (kind_of_trust, why)) = (trust.user, hex(&trust.fingerprint), trust.reason());
    if out.json {
        let all: Vec<Value> = devices.iter().map(device_json).collect();
        let user = user.as_str();
        let value = json!({ "user": user, "key_fingerprint": fingerprint, "trust": kind_of_trust, "devices": all });
        return out.object("devices", value);
    }
    out.hint(format!("key of {user}: {fingerprint}\n{why}"));
    if devices.is_empty() {
        out.hint(format!("{user} has not signed in yet, and so has no devices"));
    }
    let row = |device: &Device| {
        let of = |text: fn(&DeviceBundle) -> String| device.bundle.as_ref().map_or_else(|| "-".into(), text);
        let expires = |bundle: &DeviceBundle| match bundle.expires_ms {
            0 => "never".into(),
            at => rfc3339(at),
        };
        vec![device.id.to_string(), device.state.into(), of(kind), of(|it| rfc3339(it.created_ms)), of(expires)]
    };
    out.table(
        &[("device", 0), ("state", 0), ("kind", 2), ("created", 3), ("expires", 1)],
        &devices.iter().map(row).collect::<Vec<_>>(),
    )
}

fn device_json(device: &Device) -> Value {
    let mut value = json!({ "device": device.id.to_string(), "state": device.state });
    if let Some(bundle) = &device.bundle {
        value["kind"] = kind(bundle).into();
        value["created"] = rfc3339(bundle.created_ms).into();
        value["expires"] = (bundle.expires_ms != 0).then(|| rfc3339(bundle.expires_ms)).into();
    }
    value
}

async fn add_device(cx: &Context, path: &Path, about: &DeviceDetailsArgs, out: Output) -> Result<()> {
    let client = &cx.client;
    // The cluster's id is known after the first sign-in.
    client.who_am_i().await.during("add a device")?;
    let root = client.find_root().await.during("add a device")?;
    let identity = client.identity();
    let device = identity.add_device(client.cluster_id(), now_ms(), fill, |device| apply_device_details(about, device));
    let device = device.ok_or_else(|| {
        Failure::of_code(
            ErrorCode::Forbidden,
            "add a device: this device does not have your user key, which is needed to add devices",
        )
        .remedy("run this command on the machine that has your original identity file")
    })?;
    device.save(path).map_err(|error| creation_failure(&error))?;
    let added = async {
        root::save_beside(path, root)?;
        let head = root::pass_head_on(client, path).await?;
        client.add_device(&device).await.during("add a device").map(|_| head)
    };
    // After an error, it is unknown whether the device was added, so its file must not be used.
    let head = added.await.inspect_err(|_| drop(std::fs::remove_file(path)))?;
    let id = device.device_id().to_string();
    let file = path.display().to_string();

    // The device exists from here on, so its file is reported whatever else fails.
    let sealer = sealer(client.clone())?;
    let shared = sealer.share_keyrings(device.device_id()).await.during(format!("share keys with device {id}"));
    let trust_file = trust::write_beside(cx, path, sealer.export_trust().await.during("export the trust file"));
    let keyrings = shared.as_ref().ok().map(|shared| shared.keyrings);
    let root_file = root.map(|_| root_path(path).display().to_string());
    let access_file = head.map(|_| format!("{file}.access"));
    let value = || {
        json!({
            "device": id,
            "identity_file": file,
            "trust_file": trust_file,
            "root_file": root_file,
            "access_file": access_file,
            "keyrings": keyrings,
        })
    };
    out.json_or_text("device", value, || id.clone())?;
    if let Some(shared) = shared.as_ref().ok().filter(|shared| shared.keyrings + shared.unreadable > 0) {
        out.hint(key::describe_shared_keyrings(shared, device.device_id()));
    }
    let written: String =
        trust_file.iter().chain(&root_file).chain(&access_file).map(|file| format!(" and {file}")).collect();
    let files = if written.is_empty() { "the file to" } else { "these files into one directory of" };
    out.hint(format!(
        "wrote {file} (secret, mode 0600){written}\nnext: move {files} the other machine, and run there: unibusctl \
         profile add NAME --identity FILE --ca client-ca.crt --node HOST:PORT"
    ));
    shared.map(drop).map_err(|failure| {
        let remedy = format!("the device was added; to let it read earlier messages, run: unibusctl key share {id}");
        failure.partly().remedy(remedy)
    })
}

async fn verify_device(id: DeviceId, user: Option<&Handle>, global: &Global, out: Output) -> Result<()> {
    let verified = device::verify(&context(global, out)?, id, user).await?;
    let value =
        json!({ "user": verified.user.as_str(), "device": id.to_string(), "key_fingerprint": verified.fingerprint });
    out.report("verified_device", || value, &verified.summary())
}

async fn retire_or_revoke_device(args: &DeviceArgs, reason: DeviceEnd, global: &Global, out: Output) -> Result<u8> {
    let ended = device::end(&context(global, out)?, &args.device, reason).await?;
    let value = json!({ "device": ended.device.to_string(), "state": ended.state, "missing": ended.missing });
    let summary = ended.summary();
    out.report("device", || value, &summary).map(|()| summary.exit)
}
