//! Histories of real processes as JSON lines: `run --report` writes them, `report` reads and judges them again.

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Write};
use std::path::Path;

use serde::{Deserialize, Serialize};
use unibus_proto::id::{GroupId, NodeId, RoomId};

use super::{Entry, History, Hit, Publish, Status};

/// Serialized form of a node id.
#[derive(Serialize, Deserialize)]
#[serde(remote = "NodeId")]
pub struct NodeIdOf(pub u64);

/// Serialized form of a group id.
#[derive(Serialize, Deserialize)]
#[serde(remote = "GroupId")]
pub struct GroupIdOf(pub u32);

/// Ids in their printed form.
pub mod text {
    use std::fmt::Display;
    use std::str::FromStr;

    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    /// Writes the printed form.
    pub fn serialize<S: Serializer>(id: &impl Display, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(id)
    }

    /// Parses the printed form.
    pub fn deserialize<'d, D: Deserializer<'d>, T: FromStr<Err: Display>>(deserializer: D) -> Result<T, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
    }
}

/// Description of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct About {
    /// Its name.
    pub title: String,
    /// Its results, a line each.
    pub lines: Vec<String>,
    /// Broken promises, and faults that were not tried.
    pub broken: Vec<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Line {
    About(About),
    Publish(Publish),
    Status(Status),
    Fault(Hit),
    Scan(Scan),
}

/// Contents of a room on a replica.
#[derive(Serialize, Deserialize)]
struct Scan {
    #[serde(with = "NodeIdOf")]
    node: NodeId,
    #[serde(with = "text")]
    room: RoomId,
    floor: Option<u64>,
    entries: Vec<Entry>,
}

/// Writes the history of real processes. Parts that only the simulator fills are left out: a seed repeats them.
pub fn write(path: &Path, about: &About, history: &History) -> io::Result<()> {
    let mut file = BufWriter::new(File::create(path)?);
    let scans = history.scans.iter().map(|((node, room), entries)| {
        let floor = history.floors.get(&(*node, *room)).copied();
        Line::Scan(Scan { node: *node, room: *room, floor, entries: entries.clone() })
    });
    let lines = [Line::About(about.clone())].into_iter();
    let lines = lines.chain(history.faults.iter().cloned().map(Line::Fault));
    let lines = lines.chain(history.publishes.iter().cloned().map(Line::Publish));
    let lines = lines.chain(history.statuses.iter().cloned().map(Line::Status)).chain(scans);
    for line in lines {
        serde_json::to_writer(&mut file, &line)?;
        file.write_all(b"\n")?;
    }
    file.flush()
}

/// Reads what [`write()`] wrote.
pub fn read(path: &Path) -> io::Result<(About, History)> {
    let (mut about, mut history) = (About::default(), History::default());
    for (number, line) in (1..).zip(BufReader::new(File::open(path)?).lines()) {
        let line = serde_json::from_str(&line?).map_err(|error| io::Error::other(format!("line {number}: {error}")))?;
        match line {
            Line::About(found) => about = found,
            Line::Publish(publish) => history.publishes.push(publish),
            Line::Status(status) => history.statuses.push(status),
            Line::Fault(hit) => history.faults.push(hit),
            Line::Scan(Scan { node, room, floor, entries }) => {
                history.floors.extend(floor.map(|floor| ((node, room), floor)));
                history.scans.insert((node, room), entries);
            }
        }
    }
    Ok((about, history))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::testing::honest;

    #[test]
    fn what_is_written_is_read_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("run.jsonl");
        let fault = Hit { what: "kill n1".into(), from: 1, to: 2 };
        let history = History { readers: vec![], files: [].into(), faults: vec![fault], ..honest() };
        let about = About { title: "t".into(), lines: vec!["l".into()], broken: vec![] };
        write(&path, &about, &history).unwrap();
        assert_eq!(read(&path).unwrap(), (about, history));
        std::fs::write(&path, "{\"publish\": 1}").unwrap();
        assert!(read(&path).unwrap_err().to_string().starts_with("line 1: "));
    }
}
