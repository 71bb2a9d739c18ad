//! The `profile` commands, which manage the saved connection settings on this machine.

use std::path::Path;

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use serde_json::{Value, json};
use unibus_client::{Credentials, ProfileNodes};
use unibus_host::files::{Profile, Root, whose};
use unibus_host::input::{address, text};
use unibus_proto::id::Handle;

use crate::base::exit::{Failure, Result};
use crate::base::input::{CONFIG_BYTES_MAX, read_file};
use crate::base::output::{FIELD_VALUE_COLUMNS, Output};
use crate::session::profile::{ProfileStore, absolute};
use crate::session::{Session, passphrase, uses_environment};
use crate::terminal::args::{Global, ProfileAddArgs, ProfileCommand};

/// Runs a `profile` subcommand, which adds, lists, selects, shows or removes saved connection settings.
pub fn run(command: &ProfileCommand, global: &Global, out: Output) -> Result<()> {
    if matches!(command, ProfileCommand::Show { name: None }) && uses_environment(global) {
        return print_environment_credentials(Session::prepare(global)?.credentials, out);
    }
    let store = ProfileStore::of_user()?;
    match command {
        ProfileCommand::Add(args) => add_profile(&store, args, out),
        ProfileCommand::List => list_profiles(&store, global, out),
        ProfileCommand::Use { name } => {
            store.set_current(name)?;
            out.json_or_text("profile_use", || json!({ "name": name }), || name.clone())?;
            out.hint(format!("profile {name} is used from now on\nnext: unibusctl whoami"));
            Ok(())
        }
        ProfileCommand::Show { name } => print_profile(&store, name.as_deref(), global, out),
        ProfileCommand::Rm { name } => {
            store.remove(name)?;
            out.json_or_text("profile_rm", || json!({ "name": name }), || name.clone())?;
            out.hint(format!("profile {name} was removed; its identity file was kept\nnext: unibusctl profile list"));
            Ok(())
        }
    }
}

fn add_profile(store: &ProfileStore, args: &ProfileAddArgs, out: Output) -> Result<()> {
    let nodes = args.node.iter().map(|node| address::host_port(node)).collect::<std::result::Result<Vec<_>, _>>();
    let nodes = nodes.map_err(|why| Failure::usage(format!("--node: {why}")))?;
    let handle = whose(&args.identity)
        .map_err(|error| Failure::local(format!("--identity: {error}")).remedy(passphrase::remedy(&error)))?;
    validate_ca_file(&args.ca)?;
    let (identity_path, ca) = (absolute(&args.identity)?, absolute(&args.ca)?);
    let profile = Profile::new(identity_path, ca, nodes);
    let replaced = store.save(&args.name, &profile)?;
    out.json_or_text("profile", || profile_json(&args.name, &profile), || args.name.clone())?;
    out.hint(format!(
        "profile {} {}: it signs in as user {} and connects to {}\nnext: unibusctl --profile {} whoami",
        args.name,
        if replaced { "replaced" } else { "added" },
        handle,
        profile.nodes.join(", "),
        args.name,
    ));
    Ok(())
}

fn validate_ca_file(path: &Path) -> Result<()> {
    let refused = |found: String| {
        let remedy =
            "ask the cluster's operator for client-ca.crt, which is in each folder written by `unibus-node plan`";
        Err(Failure::local(format!("--ca: {}: {found}", path.display())).remedy(remedy))
    };
    match read_file(path, CONFIG_BYTES_MAX).and_then(|bytes| Ok(text::decode(&bytes)?)) {
        Ok(text) if CertificateDer::from_pem_slice(text.as_bytes()).is_ok() => Ok(()),
        Ok(_) => refused("found no certificate, expected one in PEM format".into()),
        Err(error) => refused(error.to_string()),
    }
}

fn list_profiles(store: &ProfileStore, global: &Global, out: Output) -> Result<()> {
    let used = store.choose_name(global.profile.as_deref())?.map(|(name, _)| name);
    let used = used.filter(|_| !uses_environment(global));
    let mut rows = Vec::new();
    let mut objects = Vec::new();
    for name in store.names()? {
        let in_use = used.as_ref() == Some(&name);
        let profile = store.load(&name)?;
        let mut object = profile_json(&name, &profile);
        object["in_use"] = in_use.into();
        objects.push(object);
        let mark = if in_use { "*" } else { "" };
        rows.push(vec![mark.into(), name, profile.nodes.join(","), profile.identity.display().to_string()]);
    }
    if out.json {
        return out.object("profile_list", json!({ "profiles": objects }));
    }
    if rows.is_empty() {
        out.notify("no profiles\nnext: unibusctl profile add NAME --identity FILE --ca FILE --node HOST:PORT");
    }
    out.table(&[("", 0), ("name", 0), ("nodes", 1), ("identity", 2)], &rows)
}

fn print_profile(store: &ProfileStore, name: Option<&str>, global: &Global, out: Output) -> Result<()> {
    let chosen = store.choose(name.or(global.profile.as_deref()))?;
    let source = if name.is_some() { "argument" } else { chosen.source.as_str() };
    let known = ProfileNodes::of(&store.path(&chosen.name), &chosen.profile.nodes);
    let learnt: Vec<String> = known.learnt().cloned().collect();
    let who = whose(&chosen.profile.identity);
    let root = Root::load_beside(&chosen.profile.identity).map(|root| root.map(|root| root.to_string()));
    if out.json {
        let mut object = profile_json(&chosen.name, &chosen.profile);
        object["learnt_nodes"] = learnt.into();
        object["source"] = source.into();
        object["root"] = root.ok().flatten().into();
        object["handle"] = who.as_ref().ok().map(Handle::as_str).into();
        return out.object("profile", object);
    }
    let row = |name: &str, value: String| vec![name.to_owned(), value];
    out.table(
        &FIELD_VALUE_COLUMNS,
        &[
            row("name", chosen.name.clone()),
            row("chosen by", source.into()),
            row("signs in as", who.map_or_else(|error| format!("unusable: {error}"), |handle| handle.to_string())),
            row("nodes", chosen.profile.nodes.join(",")),
            row("learnt since", if learnt.is_empty() { "-".into() } else { learnt.join(",") }),
            row("identity", chosen.profile.identity.display().to_string()),
            row("ca", chosen.profile.ca.display().to_string()),
            row("file", store.path(&chosen.name).display().to_string()),
            row("root", root.unwrap_or_else(|error| Some(format!("unusable: {error}"))).unwrap_or_else(|| "-".into())),
        ],
    )
}

/// Shows the credentials from the environment, which take the place of a profile.
fn print_environment_credentials(credentials: &Credentials, out: Output) -> Result<()> {
    let handle = credentials.identity().handle.as_str();
    let root = credentials.identity().root().map(|root| root.to_string());
    let key_store = credentials.key_store().map_or_else(|| "memory".into(), |dir| dir.display().to_string());
    if out.json {
        let object = json!({
            "name": null,
            "source": "environment",
            "credentials": credentials.source(),
            "handle": handle,
            "nodes": credentials.nodes(),
            "key_store": key_store,
            "root": root,
        });
        return out.object("profile", object);
    }
    let row = |name: &str, value: String| vec![name.to_owned(), value];
    out.table(
        &FIELD_VALUE_COLUMNS,
        &[
            row("credentials", credentials.source().into()),
            row("signs in as", handle.into()),
            row("nodes", credentials.nodes().join(",")),
            row("key store", key_store),
            row("root", root.unwrap_or_else(|| "-".into())),
        ],
    )
}

fn profile_json(name: &str, profile: &Profile) -> Value {
    json!({
        "name": name,
        "nodes": profile.nodes,
        "identity_file": profile.identity.display().to_string(),
        "ca_file": profile.ca.display().to_string(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn added_profile_has_absolute_paths_and_a_usable_identity() {
        let dir = tempfile::tempdir().unwrap();
        let store = ProfileStore::in_dir(dir.path());
        let out = Output { json: true, strict: false, out_tty: false, err_tty: false };
        let (identity, ca) = (dir.path().join("a/../bob.identity"), dir.path().join("ca.pem"));
        std::fs::create_dir(dir.path().join("a")).unwrap();
        std::fs::write(&ca, "not PEM").unwrap();
        let mut args =
            ProfileAddArgs { name: "bob".into(), identity: identity.clone(), ca, node: vec!["127.0.0.1:1".into()] };
        let failure = add_profile(&store, &args, out).unwrap_err();
        assert!(failure.remedy.is_some_and(|remedy| remedy.contains("identity new")));
        let bob = unibus_host::files::Identity::generate(
            "bob".parse().unwrap(),
            unibus_proto::v1::DeviceKind::Person,
            1,
            |b| b.fill(1),
        );
        bob.save(&identity).unwrap();
        let failure = add_profile(&store, &args, out).unwrap_err();
        assert!(failure.message.contains("found no certificate"), "{}", failure.message);
        std::fs::write(&args.ca, "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n").unwrap();
        add_profile(&store, &args, out).unwrap();
        let saved = store.load("bob").unwrap();
        assert!(saved.identity.is_absolute() && !saved.identity.to_string_lossy().contains(".."));
        args.node = vec!["nowhere".into()];
        assert_eq!(add_profile(&store, &args, out).unwrap_err().exit, crate::base::exit::Exit::Usage);
    }
}
