//! Tests of folders with backups: what has a record is whole, and damage is noticed.
#![cfg(feature = "backup")]

use std::fs;
use std::io::{self, Write};
use std::process::{Command, Stdio};

use unibus_host::backup::stream::{BackupWriter, Streamed};
use unibus_host::backup::{BackupDir, BackupError, files_of, sum_of};
use unibus_proto::file_hash::FileSum;
use unibus_proto::v1::{BackupFile, BackupGroup, BackupRecord, BackupSource};

fn write(dir: &BackupDir, bytes: &[u8]) -> BackupFile {
    let sum = FileSum::of(bytes);
    let mut file = dir.begin(sum).unwrap();
    file.write(bytes).unwrap();
    file.finish().unwrap();
    BackupFile { hash: sum.hash.to_vec().into(), length: sum.length }
}

fn record(files: Vec<BackupFile>) -> BackupRecord {
    let source = BackupSource { cluster_id: vec![7; 16].into(), ..BackupSource::default() };
    let groups = vec![BackupGroup { files, ..BackupGroup::default() }];
    BackupRecord { source: Some(source), groups, ..BackupRecord::default() }
}

#[test]
fn backups_of_a_folder_share_their_files() {
    let dir = tempfile::tempdir().unwrap();
    let (backups, lock) = BackupDir::create(dir.path()).unwrap();
    assert!(matches!(BackupDir::create(dir.path()), Err(BackupError::InUse(_))));
    let (one, two) = (write(&backups, b"one"), write(&backups, &[2; 200_000]));
    backups.save("a", &record(vec![one.clone()])).unwrap();
    backups.save("b", &record(vec![one.clone(), two.clone()])).unwrap();
    let (name, newest) = backups.load(None).unwrap();
    assert_eq!((name.as_str(), files_of(&newest).unwrap().len()), ("b", 2));
    assert_eq!(backups.sweep(&lock).unwrap(), 0);
    backups.remove("b", &lock).unwrap();
    assert_eq!(backups.sweep(&lock).unwrap(), 200_000);
    assert!(backups.has(sum_of(&one).unwrap()) && !backups.has(sum_of(&two).unwrap()));
    assert!(backups.load(Some("b")).unwrap_err().to_string().contains("there are: a"));
}

#[test]
fn files_of_other_programs_are_neither_backups_nor_removed() {
    let dir = tempfile::tempdir().unwrap();
    let (backups, lock) = BackupDir::create(dir.path()).unwrap();
    backups.save("a", &record(vec![write(&backups, b"listed")])).unwrap();
    let capitals = format!("files/{}", "AB".repeat(32));
    let in_folder = format!("files/{}/layer", "cd".repeat(32));
    let foreign = ["files/notes.txt", "files/film.part", &capitals, &in_folder, "database.backup", "old.backup/x"];
    let foreign = foreign.map(|name| dir.path().join(name));
    for path in &foreign {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "of the operator").unwrap();
    }
    write(&backups, b"123");
    backups.begin(FileSum::of(b"interrupted")).unwrap().write(b"inte").unwrap();

    assert_eq!(backups.sweep(&lock).unwrap(), 3 + 4);
    assert!(foreign.iter().all(|path| path.exists()));
    assert_eq!(backups.names().unwrap(), ["a"]);
    assert_eq!(backups.stored().unwrap(), [FileSum::of(b"listed")]);
}

#[test]
fn files_of_a_record_with_another_suffix_and_files_named_after_other_hashes_stay() {
    let dir = tempfile::tempdir().unwrap();
    let (backups, lock) = BackupDir::create(dir.path()).unwrap();
    backups.save("a", &record(vec![write(&backups, b"listed")])).unwrap();
    fs::rename(dir.path().join("a.backup"), dir.path().join("a.backup.old")).unwrap();
    let foreign = dir.path().join("files").join("ab".repeat(32));
    fs::write(&foreign, "of the operator").unwrap();

    assert_eq!(backups.sweep(&lock).unwrap(), 0);
    assert!(foreign.exists() && backups.has(FileSum::of(b"listed")));
}

#[test]
fn the_newest_backup_is_found_by_its_time_and_not_by_its_name() {
    let dir = tempfile::tempdir().unwrap();
    let (backups, _lock) = BackupDir::create(dir.path()).unwrap();
    let names = ["1970-01-01T00-00-00.000Z", "renamed", "1970-01-01T00-00-00.002Z"];
    for (time_ms, name) in (0..).zip(names) {
        let source = Some(BackupSource { time_ms, ..BackupSource::default() });
        backups.save(name, &BackupRecord { source, ..BackupRecord::default() }).unwrap();
    }
    fs::write(dir.path().join("database.backup"), "of the operator").unwrap();
    assert_eq!(backups.names().unwrap(), names);

    let packed = Command::new("tar").args(["-c", "."]).current_dir(dir.path()).output().unwrap().stdout;
    let read = Streamed::read(&packed[..], "a pipe", None).unwrap();
    assert_eq!(read.choose(None, "a pipe").unwrap().0, names[2]);

    fs::write(dir.path().join(format!("{}.backup", names[2])), "").unwrap();
    assert!(matches!(backups.load(None), Err(BackupError::Damaged { .. })), "no older backup stands in for it");
}

#[test]
fn every_wrong_bit_and_every_cut_is_noticed() {
    let dir = tempfile::tempdir().unwrap();
    let (backups, _lock) = BackupDir::create(dir.path()).unwrap();
    let file = write(&backups, b"rows");
    backups.save("a", &record(vec![file.clone()])).unwrap();
    let path = dir.path().join("a.backup");
    let whole = fs::read(&path).unwrap();
    let load = |bytes: &[u8]| {
        fs::write(&path, bytes).unwrap();
        backups.load(None)
    };
    assert!(load(&whole).is_ok());
    for at in 0..whole.len() {
        let mut wrong = whole.clone();
        wrong[at] ^= 1;
        assert!(load(&wrong).is_err(), "bit of byte {at}");
        assert!(load(&whole[..at]).is_err(), "cut at {at}");
    }
    let mut newer = whole;
    newer[8] = 2;
    assert!(matches!(load(&newer), Err(BackupError::Newer { found: 2, .. })));
    let sum = sum_of(&file).unwrap();
    backups.verify(sum).unwrap();
    for (bytes, found) in [(&b"rowz"[..], "altered bytes"), (b"row", "3 bytes")] {
        fs::write(backups.path(sum), bytes).unwrap();
        assert!(backups.verify(sum).unwrap_err().to_string().contains(found));
    }
}

#[test]
fn other_bytes_than_announced_get_no_name() {
    let dir = tempfile::tempdir().unwrap();
    let (backups, _lock) = BackupDir::create(dir.path()).unwrap();
    let mut file = backups.begin(FileSum::of(b"right")).unwrap();
    file.write(b"wrong").unwrap();
    assert!(file.is_full() && file.finish().is_err());
    assert_eq!(fs::read_dir(dir.path().join("files")).unwrap().count(), 0);
}

/// The stream of a backup with two files, the first of which was broken off once.
fn streamed() -> (Vec<u8>, BackupRecord) {
    let (one, two) = (vec![1; 1_000], vec![2; 70_000]);
    let files = [&one, &two].map(|bytes| {
        let sum = FileSum::of(bytes);
        BackupFile { hash: sum.hash.to_vec().into(), length: sum.length }
    });
    let (mut out, record) = (Vec::new(), record(files.to_vec()));
    let mut writer = BackupWriter::new(&mut out, "a pipe", 1);
    writer.begin(FileSum::of(&one)).unwrap();
    writer.write(&one[..300]).unwrap();
    for bytes in [&one, &two] {
        writer.begin(FileSum::of(bytes)).unwrap();
        bytes.chunks(999).for_each(|piece| writer.write(piece).unwrap());
        assert!(writer.is_full());
        writer.finish().unwrap();
        assert!(writer.has(FileSum::of(bytes)));
    }
    writer.save("a", &record).unwrap();
    (out, record)
}

#[test]
fn a_stream_is_read_as_it_is_and_unpacked_it_is_a_folder() {
    let (bytes, record) = streamed();
    let read = Streamed::read(&bytes[..], "a pipe", None).unwrap();
    assert_eq!(read.choose(None, "a pipe").unwrap(), ("a", &record));
    assert_eq!(read.lacks(&record).unwrap(), []);
    assert!(read.choose(Some("b"), "a pipe").unwrap_err().to_string().contains("there are: a"));
    let [ours, tars] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (backups, _lock) = BackupDir::create(ours.path()).unwrap();
    Streamed::read(&bytes[..], "a pipe", Some(&backups)).unwrap();
    let mut tar = Command::new("tar").args(["-x", "-C"]).arg(tars.path()).stdin(Stdio::piped()).spawn().unwrap();
    tar.stdin.take().unwrap().write_all(&bytes).unwrap();
    assert!(tar.wait().unwrap().success());
    for dir in [ours.path(), tars.path()] {
        let backups = BackupDir::open(dir);
        assert_eq!(backups.load(None).unwrap(), ("a".into(), record.clone()));
        files_of(&record).unwrap().into_iter().for_each(|file| backups.verify(file).unwrap());
    }
}

#[test]
fn a_stream_that_is_cut_or_altered_is_no_whole_backup() {
    let (bytes, record) = streamed();
    let is_whole = |bytes: &[u8]| match Streamed::read(bytes, "a pipe", None) {
        Ok(read) => read.choose(None, "a pipe").unwrap().1 == &record && read.lacks(&record).unwrap().is_empty(),
        Err(error) => {
            assert!(error.to_string().contains(", expected "), "{error}");
            false
        }
    };
    // The last two blocks only say that the archive ends.
    let end = bytes.len() - 2 * 512;
    assert!(is_whole(&bytes));
    for cut in (0..end).step_by(512).chain((0..end).step_by(997)) {
        assert!(!is_whole(&bytes[..cut]), "cut at {cut}");
    }
    let mut altered = bytes.clone();
    altered[10_000] ^= 1;
    assert!(!is_whole(&altered));
    assert!(!is_whole(b"") && !is_whole(&[0x1f, 0x8b].repeat(2_000)));
}

#[test]
fn a_closed_pipe_is_an_error_with_its_name() {
    struct Closed;
    impl Write for Closed {
        fn write(&mut self, _: &[u8]) -> io::Result<usize> {
            Err(io::ErrorKind::BrokenPipe.into())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    let error = BackupWriter::new(Closed, "standard output", 1).begin(FileSum::of(b"one")).unwrap_err().to_string();
    assert!(error.starts_with("write standard output: broken pipe"), "{error}");
}
