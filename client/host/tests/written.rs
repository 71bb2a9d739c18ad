//! Tests of identities, cards and profiles as people save them: each form gives the same result, or an error
//! with its cause.

mod forms;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use unibus_host::files::{CredentialBundle, Identity, Profile, PublicCard};
use unibus_proto::v1::DeviceKind;
use zeroize::Zeroizing;

struct Files(tempfile::TempDir);

impl Files {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Writes a private file with these bytes.
    fn save(&self, bytes: &[u8]) -> PathBuf {
        let path = self.path("saved");
        fs::write(&path, bytes).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        path
    }

    /// Checks that `read` gives the same result for each form of a file.
    fn check<T: PartialEq + std::fmt::Debug>(&self, name: &str, read: impl Fn(&Path) -> T) {
        let text = fs::read_to_string(self.path(name)).unwrap();
        let expected = read(&self.path(name));
        for (form, bytes) in forms::of_ascii(&text) {
            assert_eq!(read(&self.save(&bytes)), expected, "{name} {form}");
        }
    }
}

fn alice() -> Identity {
    let mut next = 0;
    Identity::generate("alice".parse().unwrap(), DeviceKind::Person, 7, |bytes| {
        next += 1;
        bytes.fill(next);
    })
}

#[test]
fn each_form_of_a_file_is_read() {
    let files = Files::new();
    alice().save(&files.path("alice.identity")).unwrap();
    files.check("alice.identity", |path| Identity::load(path).map(|it| it.device_id()).map_err(|it| it.to_string()));
    alice().public_card().save(&files.path("alice.pub")).unwrap();
    files.check("alice.pub", |path| PublicCard::load(path).map_err(|it| it.to_string()));
    let profile = Profile::new("/home/a “b” – c/id".into(), "ca.crt".into(), vec!["n1:7400".into()]);
    profile.save(&files.path("profile")).unwrap();
    assert_eq!(Profile::load(&files.path("profile")).unwrap(), profile, "text of the user's stays text");
    let plain = Profile::new("id".into(), "ca.crt".into(), vec!["n1:7400".into()]);
    plain.save(&files.path("plain")).unwrap();
    files.check("plain", |path| Profile::load(path).map_err(|it| it.to_string()));
}

#[test]
fn what_cannot_be_read_names_its_cause() {
    let files = Files::new();
    let why = |bytes: &[u8]| PublicCard::load(&files.save(bytes)).unwrap_err().to_string();
    let card = r#"{"format": "unibus.public.v1", "handle": "bob"}"#;
    let utf16: Vec<u8> = card.encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert!(why(&utf16).contains("UTF-16 without a byte-order mark"));
    assert!(why(card.replace('"', "”").as_bytes()).contains("line 1, column 2"));
    assert!(why(b"{\"handle\": \"b\xfcro\"}").contains("line 1 is not UTF-8"));
}

#[test]
fn an_identity_opens_whether_or_not_a_mark_was_sealed_into_its_passphrase() {
    let (files, passphrase) = (Files::new(), "correct horse battery");
    let path = files.path("alice.identity");
    for sealed_with in [passphrase.to_owned(), format!("\u{feff}{passphrase}")] {
        alice().replace(&path, Some(&sealed_with), |salt| salt.fill(3)).unwrap();
        let opened = Identity::load_with(&path, || Some(Zeroizing::new(passphrase.into()))).unwrap();
        assert_eq!(opened.device_id(), alice().device_id());
    }
    assert!(Identity::load_with(&path, || Some(Zeroizing::new("another one".into()))).is_err());
}

#[test]
fn a_bundle_keeps_the_guest_secret_of_an_earlier_device() {
    let later = Identity::generate("alice".parse().unwrap(), DeviceKind::Person, 8, |bytes| bytes.fill(9));
    let text = CredentialBundle::new(later.with_guest_secret_of(&alice()), String::new(), Vec::new()).to_text();

    let found = CredentialBundle::parse(Path::new("bundle"), &text).unwrap().identity.guest_secret();

    assert_eq!(hex::encode(*found), "666590d3fb2c3cc2c0201573c3c1944e75136d8d10f4e43497e02e81bc4515aa");
}
