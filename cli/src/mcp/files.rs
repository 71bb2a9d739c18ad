//! File transfer for the model. It can only use plain file names within the one directory that the user has allowed.

use std::fs;
use std::path::PathBuf;

use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use unibus_client::{FileReader, Unibus};
use unibus_proto::subject::Subject;

use crate::base::download::rename_without_replacing;
use crate::base::exit::{Failure, Result};
use crate::operations::files::{self, FileUpload, StoredFile};
use crate::session::{During, publisher_on};

/// The directory from which the model may send files and into which it may fetch them, if the user has allowed one.
pub struct TransferFolder(Option<PathBuf>);

impl TransferFolder {
    /// Allows file transfers in the directory `path`. With `None`, the model may neither send nor fetch files.
    pub fn new(path: Option<PathBuf>) -> Self {
        Self(path)
    }

    fn resolve_file_name(&self, name: &str) -> Result<PathBuf> {
        let none = || {
            Failure::local("files: file transfer is disabled, because no directory is configured")
                .remedy("ask the user to start the server with: unibusctl mcp --files DIR")
        };
        let dir = self.0.as_ref().ok_or_else(none)?;
        files::check_name(name).map_err(|why| Failure::local(why).during("files"))?;
        Ok(dir.join(name))
    }

    /// Lists the files of the directory.
    pub fn list(&self) -> Result<Value> {
        let Some(dir) = &self.0 else { return self.resolve_file_name("x").map(|_| Value::Null) };
        let failed = |error| Failure::local(format!("files: {}: {error}", dir.display()));
        let mut files: Vec<_> = fs::read_dir(dir)
            .map_err(failed)?
            .filter_map(|entry| {
                let entry = entry.ok()?;
                // A link may lead out of the directory.
                let metadata = entry.metadata().ok().filter(fs::Metadata::is_file)?;
                Some((entry.file_name().into_string().ok()?, metadata.len()))
            })
            .collect();
        files.sort();
        let more = files.len().saturating_sub(200);
        let files: Vec<_> = files.iter().take(200).map(|(name, size)| json!({ "name": name, "size": size })).collect();
        Ok(json!({ "files": files, "more": more }))
    }

    /// Uploads the file `name` from the allowed directory to `room`.
    pub async fn send(&self, bus: &Unibus, room: &Subject, name: &str) -> Result<StoredFile> {
        let (path, step) = (self.resolve_file_name(name)?, format!("send the file {name:?} to {room}"));
        let failed = |error: std::io::Error| Failure::local(format!("{step}: {error}"));
        let metadata = fs::symlink_metadata(&path).map_err(failed)?;
        if !metadata.is_file() {
            return Err(Failure::local(format!("{step}: it is not a regular file")));
        }
        let file = tokio::fs::File::open(&path).await.map_err(failed)?;
        let publisher = publisher_on(bus, room, |publisher| publisher).await?;
        let input = FileUpload { subject: room, name, id: None, size: Some(metadata.len()), thread: None, step: &step };
        let stored = files::put(bus, &publisher, input, file, drop).await?;

        // The file is stored even if this fails, and the nodes then forget the producer later.
        drop(publisher.release().await);
        Ok(stored)
    }

    /// Downloads a file from `room` into the allowed directory. The file appears under `name` only once it is complete.
    pub async fn fetch(&self, room: &Subject, mut reader: FileReader, name: &str) -> Result<Value> {
        let (path, step) = (self.resolve_file_name(name)?, format!("fetch the file {name:?} from {room}"));
        let failed = |error: std::io::Error| Failure::local(format!("{step}: {error}"));
        if fs::symlink_metadata(&path).is_ok() {
            return Err(Failure::local(format!("{step}: the file already exists and was not overwritten"))
                .remedy("choose another name"));
        }
        let partial = path.with_file_name(format!(".{name}.partial"));
        let size = reader.size();
        let work = async {
            let mut file = tokio::fs::File::create(&partial).await.map_err(failed)?;
            while let Some(part) = reader.next().await.during(&step)? {
                file.write_all(&part).await.map_err(failed)?;
            }
            file.sync_all().await.map_err(failed)?;
            rename_without_replacing(&partial, &path).map_err(failed)
        };
        let done = work.await;
        if done.is_err() {
            drop(fs::remove_file(&partial));
        }
        done.map(|()| json!({ "name": name, "size": size }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_leads_out_of_the_directory() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("a.txt"), "a").unwrap();
        std::os::unix::fs::symlink("/etc/hostname", dir.path().join("link")).unwrap();
        let folder = TransferFolder::new(Some(dir.path().into()));
        assert!(folder.resolve_file_name("a.txt").is_ok());
        for name in ["../a", "/etc/passwd", ".ssh", "a/b", ""] {
            assert!(folder.resolve_file_name(name).is_err(), "{name}");
        }
        assert_eq!(folder.list().unwrap()["files"], json!([{ "name": "a.txt", "size": 1 }]));
        assert!(TransferFolder::new(None).list().unwrap_err().remedy.is_some_and(|remedy| remedy.contains("--files")));
    }
}
