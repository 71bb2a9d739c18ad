//! A client that backs the cluster up while it suffers faults, and keeps the backup in memory.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use openraft_rt::AsyncRuntime;
use unibus_client::{Client, Error, ErrorCode};
use unibus_host::backup::files_of;
use unibus_proto::file_hash::FileSum;
use unibus_proto::id::NodeId;
use unibus_proto::v1::BackupRecord;
use unibus_sim_node::cluster::Saved;
use unibus_sim_node::sim::runtime::SimRuntime;

use crate::run::{Run, locked};

/// Pause after an attempt that failed.
const RETRY: Duration = Duration::from_millis(200);

impl Run {
    /// Takes a backup through a node, retrying until it is complete. False if the load ended before that.
    pub(crate) async fn back_up(&self, node: NodeId) -> bool {
        let client = self.client_of(Some(format!("n{node}"))).await;
        let mut files = BTreeMap::new();
        while !self.load().stopped() {
            let began = self.recorder.now_nanos();
            match fetch(&client, &mut files).await {
                Ok(record) => {
                    self.handle.note(&format!("a backup through n{node} is complete"));
                    *locked(&self.backup) = Some(Saved { began, record, files });
                    return true;
                }
                Err(error) => self.handle.note(&format!("a backup through n{node} ended early: {error}")),
            }
            SimRuntime::sleep(RETRY).await;
        }
        false
    }
}

/// Fetches the files that are missing from a new backup.
pub async fn fetch(client: &Client, files: &mut BTreeMap<FileSum, Bytes>) -> Result<BackupRecord, Error> {
    let mut backup = client.create_backup().await?;
    let record = backup.record().clone();
    for sum in files_of(&record).map_err(|why| Error::new(ErrorCode::Internal, why))? {
        if files.contains_key(&sum) {
            continue;
        }
        backup.ask(&sum.hash);
        let mut bytes = BytesMut::new();
        while (bytes.len() as u64) < sum.length {
            bytes.extend_from_slice(&backup.next().await?);
        }
        if FileSum::of(&bytes) != sum {
            return Err(Error::new(ErrorCode::Internal, "a file of the backup has another hash than its record"));
        }
        files.insert(sum, bytes.freeze());
    }
    Ok(record)
}
