use std::os::unix::fs::PermissionsExt;

use super::*;
use unibus_proto::id::ClusterId;
use unibus_proto::v1::{DeviceBundle, DeviceKind};

fn identity() -> Identity {
    let mut next = 0;
    Identity::generate("alice".parse().unwrap(), DeviceKind::Person, 7, |bytes| {
        next += 1;
        bytes.fill(next);
    })
}

#[test]
fn identity_comes_back_and_is_never_overwritten() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("alice.identity");
    identity().save(&path).unwrap();
    let back = Identity::load(&path).unwrap();
    assert_eq!(back.device_id(), identity().device_id());
    assert_eq!(back.bundle(ClusterId([7; 16])), identity().bundle(ClusterId([7; 16])));
    assert!(matches!(identity().save(&path), Err(FileError::Exists { .. })));
}

#[test]
fn readable_identity_is_refused_with_the_remedy() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("alice.identity");
    identity().save(&path).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
    let error = Identity::load(&path).unwrap_err().to_string();
    assert!(error.contains("chmod 600"), "{error}");
}

#[test]
fn damaged_identity_does_not_show_its_keys() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("alice.identity");
    identity().save(&path).unwrap();
    let text = fs::read_to_string(&path).unwrap();
    let secret = hex::encode([1; 32]);
    assert!(text.contains(&secret));
    fs::write(&path, text.replace(&secret, &format!("{secret}ff"))).unwrap();
    let error = format!("{:?}", Identity::load(&path).unwrap_err());
    assert!(error.contains("user_key") && !error.contains(&secret), "{error}");
    fs::write(&path, text.replace("\"created_ms\": 7", &format!("\"created_ms\": \"{secret}\""))).unwrap();
    let error = format!("{:?}", Identity::load(&path).unwrap_err());
    assert!(error.contains("line") && !error.contains(&secret), "{error}");
    assert!(!format!("{:?}", identity()).contains(&secret));
}

#[test]
fn a_device_for_another_machine_comes_back_without_the_users_key() {
    let (dir, cluster) = (tempfile::tempdir().unwrap(), ClusterId([7; 16]));
    let (first, path) = (identity(), dir.path().join("laptop.identity"));
    let added = first.add_device(cluster, 8, |bytes| bytes.fill(9), |device| device.expires_ms = 99).unwrap();
    assert_ne!(added.device_id(), first.device_id());
    added.save(&path).unwrap();
    assert!(!fs::read_to_string(&path).unwrap().contains(&hex::encode(first.user_signer().unwrap().as_bytes())));
    let back = Identity::load(&path).unwrap();
    let keys = [back.device_key.verifying_key(), first.user_key];
    let bundle = back.bundle(cluster).verify::<DeviceBundle>(cluster, &[keys[0].as_bytes(), keys[1].as_bytes()]);
    assert_eq!((bundle.unwrap().expires_ms, back.public_card()), (99, first.public_card()));
    assert!(back.user_signer().is_none() && back.device_list(cluster).is_none(), "it signs no list");
    assert!(back.add_device(cluster, 8, |bytes| bytes.fill(9), |_| {}).is_none(), "and adds no device");
}

#[test]
fn a_sealed_identity_opens_with_its_passphrase_only() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("alice.identity");
    identity().save(&path).unwrap();
    identity().replace(&path, Some("correct horse"), |bytes| bytes.fill(3)).unwrap();
    let text = fs::read_to_string(&path).unwrap();
    assert!(!text.contains(&hex::encode([1; 32])) && path.metadata().unwrap().permissions().mode() & 0o777 == 0o600);
    assert_eq!(whose(&path).unwrap(), identity().handle);
    assert!(matches!(Identity::load(&path), Err(FileError::Sealed { .. })));
    let with = |passphrase: &str| Identity::load_with(&path, || Some(passphrase.to_owned().into()));
    assert!(matches!(with("battery staple"), Err(FileError::Passphrase { .. })));
    let back = with("correct horse").unwrap();
    assert_eq!(back.device_id(), identity().device_id());
    fs::write(&path, text.replace("\"alice\"", "\"mallory\"")).unwrap();
    assert!(matches!(with("correct horse"), Err(FileError::Passphrase { .. })), "its name is sealed as well");
    fs::write(&path, text.replace("65536", "4294967295")).unwrap();
    assert!(with("correct horse").unwrap_err().to_string().contains("out of bounds"));
    back.replace(&path, None, |_| {}).unwrap();
    assert_eq!(Identity::load(&path).unwrap().device_id(), back.device_id());
}

#[test]
fn card_and_profile_come_back() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("alice.pub");
    identity().public_card().save(&path).unwrap();
    assert_eq!(PublicCard::load(&path).unwrap(), identity().public_card());
    let path = profile_path(dir.path(), "dev");
    let profile = Profile::new("a".into(), "b".into(), vec!["127.0.0.1:1".into()]);
    profile.save(&path).unwrap();
    assert_eq!(Profile::load(&path).unwrap(), profile);
}

fn bundle_line() -> String {
    let mut bundle = CredentialBundle::new(identity(), "the authority\n".into(), vec!["n1:7400".into()]);
    bundle.trust = Some("the pins".into());
    bundle.to_text().to_string()
}

#[test]
fn a_bundle_is_read_as_people_store_it() {
    let line = bundle_line();
    assert!(line.chars().all(|character| character.is_ascii_alphanumeric() || "._-".contains(character)));

    let (head, tail) = line.split_at(76);
    for text in [
        line.clone(),
        format!("{line}\r\n"),
        format!("\"{line}\"\n"),
        format!("{head}\r\n  {tail}\n"),
        format!("{line}\nurl: https://example.org\n"),
    ] {
        let bundle = CredentialBundle::parse(Path::new("SOURCE"), &text).unwrap();
        assert_eq!(bundle.identity.device_id(), identity().device_id());
        assert_eq!((&*bundle.ca, &*bundle.nodes[0]), ("the authority\n", "n1:7400"));
        assert_eq!(bundle.trust.as_deref(), Some("the pins"));
    }
}

#[test]
fn bundles_and_identity_files_keep_their_head_of_the_access_log() {
    let head = KnownHead { height: 10_000, hash: [7; 32], learnt_ms: 5, history: 3 };
    let bundle = CredentialBundle::new(identity().with_access_head(Some(head)), String::new(), Vec::new());
    let parsed = CredentialBundle::parse(Path::new("bundle"), &bundle.to_text()).unwrap();
    assert_eq!(parsed.identity.access_head(), Some(head));

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("alice.id");
    identity().save(&path).unwrap();
    assert_eq!(Identity::load(&path).unwrap().access_head(), None);
    head.save_beside(&path).unwrap();
    assert_eq!(Identity::load(&path).unwrap().access_head(), Some(head));
}

#[test]
fn a_damaged_bundle_is_refused_without_being_quoted() {
    let line = bundle_line();
    let other_digit = if &line[300..301] == "A" { "B" } else { "A" };
    for (text, expected) in [
        (String::new(), "found nothing"),
        (line[..line.len() - 8].to_owned(), "cut off or altered"),
        (format!("{}{other_digit}{}", &line[..300], &line[301..]), "cut off or altered"),
        (line.replacen(".v1.", ".v2.", 1), "another version"),
        (identity().to_text().to_string(), "found an identity file"),
    ] {
        let message = CredentialBundle::parse(Path::new("SOURCE"), &text).unwrap_err().to_string();
        assert!(message.starts_with("SOURCE: ") && message.contains(expected) && message.len() < 150, "{message}");
    }
}

#[test]
fn each_identity_file_has_its_own_trust_file() {
    for (identity, trust) in [("a/bob.identity", "a/bob.trust"), ("bob.laptop", "bob.laptop.trust"), ("id", "id.trust")]
    {
        assert_eq!(trust_path(Path::new(identity)), Path::new(trust));
    }
}

#[test]
fn a_file_is_read_whole_or_refused() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("alice.identity");
    identity().save(&path).unwrap();
    let text = fs::read_to_string(&path).unwrap();
    let pad_to = |size: usize| fs::write(&path, " ".repeat(size - text.len()) + &text).unwrap();

    pad_to(CREDENTIAL_BYTES_MAX);
    assert_eq!(Identity::load(&path).unwrap().device_id(), identity().device_id());

    pad_to(CREDENTIAL_BYTES_MAX + 1);
    for error in [Identity::load(&path).unwrap_err(), Profile::load(Path::new("/dev/zero")).unwrap_err()] {
        assert!(error.to_string().ends_with("exceeds the 16 MiB limit"), "{error}");
    }
}
