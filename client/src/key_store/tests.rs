//! Tests of the key store's files, and of the stores that each release has written.

use std::io::Read;
use std::sync::Arc;

use serde_json::Value;
use tempfile::TempDir;
use unibus_proto::ended::EndedKeys;
use unibus_proto::v1::DeviceKind;
use unibus_trust::pins::Pins;

use super::pin_pages::PAGE_BYTES_MAX;
use super::*;
use crate::Situation;
use crate::transport::platform::test_platform;

/// The names of the stores in `tests/key_stores`, which `unibusctl` of each release has written.
const RELEASES: [&str; 5] = ["0.1.0-8b5cc7f", "0.1.0-d104600", "0.2.0", "0.3.0", "0.4.0"];

struct Device {
    identity: Identity,
    dir: TempDir,
}

impl Device {
    fn new() -> Self {
        let identity = Identity::generate("alice".parse().unwrap(), DeviceKind::Service, 1, |bytes| bytes.fill(7));
        Self { identity, dir: tempfile::tempdir().unwrap() }
    }

    fn of_release(release: &str) -> Self {
        let stem = format!("{}/tests/key_stores/{release}", env!("CARGO_MANIFEST_DIR"));
        let text = fs::read_to_string(format!("{stem}.identity")).unwrap();
        let identity = Identity::parse(Path::new(release), &text, || None).unwrap();
        let device = Self { identity, dir: tempfile::tempdir().unwrap() };

        let mut keys = Vec::new();
        flate2::read::GzDecoder::new(File::open(format!("{stem}.keys.gz")).unwrap()).read_to_end(&mut keys).unwrap();
        fs::write(device.program().keys_path, keys).unwrap();
        device
    }

    fn program(&self) -> Store {
        Store::new(&self.identity, self.dir.path())
    }
}

async fn read<T>(store: &Store, read: impl FnOnce(&Records<'_>) -> T) -> T {
    store.read(&test_platform(), |records| Ok(read(records))).await.unwrap()
}

async fn get(store: &Store, name: &str) -> Result<Option<Value>, Error> {
    store.read(&test_platform(), |records| records.get(name)).await
}

async fn put(store: &Store, changes: impl IntoIterator<Item = (String, String)>) -> Result<(), Error> {
    let put = |records: &mut Records<'_>| {
        changes.into_iter().for_each(|(name, value)| records.put(&name, &value));
        Ok(())
    };
    store.change(&test_platform(), put).await
}

fn one(name: &str) -> [(String, String); 1] {
    [(name.into(), "text".into())]
}

/// Returns all records in the file of keys, without starting an import.
async fn records_in_keys_file(store: &Store) -> BTreeMap<String, Value> {
    let platform = test_platform();
    let files = store.lock(&platform, false).await.unwrap();
    let names = files.as_ref().unwrap().keys().unwrap().names("").unwrap();
    let records = Records::new(store, &platform, files);
    names.into_iter().map(|name| (name.clone(), records.get_from_keys_file(&name).unwrap().unwrap())).collect()
}

/// Fails unless a store has everything that an earlier release kept in the records `old`.
fn assert_has_all(records: &Records<'_>, old: &BTreeMap<String, Value>) {
    for (name, expected) in old {
        let (kind, owner) = name.split_once('/').unwrap_or((name, ""));
        let get = |name: &str| records.get::<Value>(name).unwrap().unwrap();
        let roster = || get(&format!("roster/{owner}"));
        let found = match kind {
            "room" | "signed" | "former" => get(&subject_record_name(&format!("{kind}/"), owner)),
            "creation" | "anchors" | "lineage" | "ended" => roster()[kind].clone(),
            "anchor" => serde_json::json!(serde_json::from_value::<Pins>(roster()).unwrap().anchor()),
            _ => get(name),
        };
        assert_eq!(&found, expected, "{name}");

        if let ("room" | "signed", Some(room)) = (kind, expected.as_str())
            && old.contains_key(&format!("creation/{room}"))
        {
            assert_eq!(get(&format!("roster/{room}"))["subject"], owner);
        }
    }
}

#[tokio::test]
async fn the_store_of_every_release_opens_with_all_its_keys_and_pins() {
    for release in RELEASES {
        let device = Device::of_release(release);
        let old = records_in_keys_file(&device.program()).await;
        assert!(old.contains_key("room/c.secret"), "{release}");

        let read_only = Store { unwritable: Some(no_directory_error()).into(), ..device.program() };
        read(&read_only, |records| assert_has_all(records, &old)).await;
        assert!(!read_only.pins_dir.exists(), "{release}");

        for _first_and_later in 0..2 {
            read(&device.program(), |records| assert_has_all(records, &old)).await;
        }
    }
}

#[tokio::test]
async fn a_program_of_an_earlier_release_keeps_its_pins_and_asks_for_a_newer_version() {
    let device = Device::of_release("0.4.0");
    let mut old = records_in_keys_file(&device.program()).await;

    let refusal = read(&device.program(), |records| records.get_from_keys_file::<EndedKeys>("ended-keys")).await;

    assert_eq!(refusal.unwrap_err().code, ErrorCode::VersionSkew);
    let mut left = records_in_keys_file(&device.program()).await;
    old.remove("ended-keys");
    left.remove("ended-keys");
    left.remove("has-pins-folder");
    assert_eq!(left, old);
}

#[tokio::test]
async fn a_pin_that_was_dropped_after_the_import_stays_dropped() {
    let device = Device::of_release("0.4.0");
    let name = subject_record_name("room/", "c.secret");
    let remove = |records: &mut Records<'_>| {
        records.remove(&name);
        Ok(())
    };

    device.program().change(&test_platform(), remove).await.unwrap();

    assert_eq!(get(&device.program(), &name).await.unwrap(), None);
}

#[tokio::test]
async fn keys_without_their_folder_of_pins_are_refused_until_a_person_gives_the_pins_up() {
    for device in [Device::new(), Device::of_release("0.4.0")] {
        let folder = device.program().pins_dir;
        put(&device.program(), one("user/zoe")).await.unwrap();

        fs::remove_dir_all(&folder).unwrap();

        for _first_and_later in 0..2 {
            assert_eq!(get(&device.program(), "user/zoe").await.unwrap_err().code, ErrorCode::Corrupt);
            assert_eq!(put(&device.program(), one("account")).await.unwrap_err().code, ErrorCode::Corrupt);
        }
        fs::create_dir(&folder).unwrap();
        assert_eq!(get(&device.program(), "user/zoe").await.unwrap(), None);
    }
}

#[tokio::test]
async fn pages_stay_small_and_a_lost_one_never_passes_for_an_empty_one() {
    let device = Device::new();
    let store = device.program();
    // These records fill more than sixteen pages, so some pages are split twice.
    let users: Vec<_> = (0..560).map(|user| (format!("user/{user}"), format!("{user:1000}"))).collect();
    put(&store, users.clone()).await.unwrap();
    put(&store, one("compared/1")).await.unwrap();

    assert_eq!(read(&store, |records| records.names("user/").unwrap().len()).await, users.len());
    for (name, value) in users.iter().step_by(20) {
        assert_eq!(get(&store, name).await.unwrap().unwrap(), **value);
    }
    let pages = || fs::read_dir(&store.pins_dir).unwrap().map(Result::unwrap);
    assert!(pages().count() > 32);
    assert!(pages().all(|page| page.metadata().unwrap().len() <= PAGE_BYTES_MAX as u64));

    // The SHA-256 of "1" begins with this digit.
    let page = store.pins_dir.join("users-6");
    for damage in [|page| fs::write(page, "damaged"), fs::remove_file] {
        damage(page.clone()).unwrap();
        let error = get(&store, "user/1").await.unwrap_err();
        assert_eq!((error.code, error.situation), (ErrorCode::Corrupt, Situation::KeyStore), "{error}");
    }
}

#[tokio::test]
async fn a_store_that_was_created_on_a_full_disk_works_once_there_is_space() {
    for header in [&[][..], &[0, 0, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 16]] {
        let device = Device::new();
        // redb has sized the file. Then writing its header, or the magic number at its start, has failed.
        let mut unfinished = header.to_vec();
        unfinished.resize(64 << 10, 0);
        fs::write(device.program().keys_path, unfinished).unwrap();

        assert_eq!(get(&device.program(), "account").await.unwrap(), None);
        put(&device.program(), one("account")).await.unwrap();
        assert_eq!(get(&device.program(), "account").await.unwrap().unwrap(), "text");
    }
}

#[tokio::test]
async fn a_store_that_has_lost_its_header_is_not_replaced() {
    let device = Device::new();
    let path = device.program().keys_path;
    put(&device.program(), one("account")).await.unwrap();
    let mut damaged = fs::read(&path).unwrap();
    damaged[..4096].fill(0);
    fs::write(&path, &damaged).unwrap();

    assert_eq!(put(&device.program(), one("account")).await.unwrap_err().code, ErrorCode::Corrupt);
    assert!(fs::read(&path).unwrap() == damaged);
}

#[tokio::test(start_paused = true)]
async fn a_transaction_of_another_program_keeps_readers_of_pins_out() {
    let device = Device::new();
    let store = device.program();
    let other = device.program();
    put(&store, one("user/bob")).await.unwrap();

    let locked = other.try_lock(true).unwrap();
    assert_eq!(get(&store, "user/bob").await.unwrap_err().code, ErrorCode::Overloaded);

    drop(locked);
    assert!(get(&store, "user/bob").await.unwrap().is_some());
}

/// Returns the text of a pin. Two results share their allocation only if the pin was not decoded in between.
async fn get_cached(store: &Store, name: &str) -> Option<SharedText> {
    read(store, |records| records.get_cached_pin(name).unwrap()).await
}

#[derive(Clone, serde::Deserialize)]
#[serde(from = "String")]
struct SharedText(Arc<str>);

impl From<String> for SharedText {
    fn from(text: String) -> Self {
        Self(text.into())
    }
}

#[tokio::test]
async fn a_cached_pin_is_decoded_once_for_each_change_by_any_program() {
    let device = Device::new();
    let reader = device.program();
    let writer = device.program();
    let without_disk = Store { unwritable: Some(no_directory_error()).into(), ..device.program() };

    for (reader, writer) in [(&reader, &writer), (&without_disk, &without_disk)] {
        for text in ["first", "other"] {
            put(writer, [("roster/1".to_owned(), text.to_owned())]).await.unwrap();
            let decoded = get_cached(reader, "roster/1").await.unwrap();
            let repeated = get_cached(reader, "roster/1").await.unwrap();
            assert_eq!(&*decoded.0, text);
            assert!(Arc::ptr_eq(&decoded.0, &repeated.0));
        }
        assert!(get_cached(reader, "roster/2").await.is_none());

        let remove = |records: &mut Records<'_>| {
            records.remove("roster/1");
            Ok(())
        };
        writer.change(&test_platform(), remove).await.unwrap();
        assert!(get_cached(reader, "roster/1").await.is_none());
    }
}
