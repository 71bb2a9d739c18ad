//! Saves a forward's position on the gate's disk. The consumer decides what is posted. The saved copy is only used to
//! recreate a consumer that was removed or lost in a restore.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use unibus_host::files::data_dir;
use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;
use unibus_proto::signed::sha256;

use super::Forward;
use crate::base::input::{CONFIG_BYTES_MAX, read_file};
use crate::base::output::hex;
use crate::gate::Gate;

/// The position of the first message that an outgoing webhook has not posted yet.
#[derive(Clone, Copy, PartialEq)]
pub struct Position {
    pub room: RoomId,
    /// The id of the cluster's latest restore when this position was recorded. A later restore may reuse sequence
    /// numbers, and the message must then be found by `time_ms`.
    pub history: u64,
    pub sequence: Sequence,
    pub time_ms: u64,
}

/// Returns the path of the file that stores a forward's position, or `None` if the gate has no data directory.
pub fn position_file_path(gate: &Gate, forward: &Forward) -> Option<PathBuf> {
    let id = format!("{} {} {}", gate.bus.identity().device_id(), forward.name, forward.room);
    Some(data_dir()?.join(format!("gate/{}.position", hex(&sha256(id.as_bytes())[..16]))))
}

impl Position {
    /// Reads a position from `file`. Returns `None` if the file is missing or damaged.
    pub fn load(file: &Path) -> Option<Self> {
        let (room, history, sequence, time_ms): (String, u64, u64, u64) =
            serde_json::from_slice(&read_file(file, CONFIG_BYTES_MAX).ok()?).ok()?;
        Some(Self { room: room.parse().ok()?, history, sequence: Sequence(sequence), time_ms })
    }

    /// Writes the position to `file`, and replaces that file atomically.
    pub fn save(self, file: &Path) -> io::Result<()> {
        let directory = file.parent().expect("the file is in the data directory");
        fs::create_dir_all(directory)?;
        let mut new = tempfile::NamedTempFile::new_in(directory)?;
        new.write_all(&serde_json::to_vec(&(self.room.to_string(), self.history, self.sequence.0, self.time_ms))?)?;
        new.as_file().sync_data()?;
        new.persist(file)?;
        Ok(())
    }
}
