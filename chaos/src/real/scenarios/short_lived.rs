//! Many publishers without a disk send one message each to a room with keyrings, while a member reads along. The nodes
//! must keep one keyring for each device, and the memory of the clients must stop growing.

use futures::future::try_join_all;
use serde_json::{Value, json};
use unibus_client::{Error, Unibus};
use unibus_proto::v1::{ListKeyringsRequest, RoomRef, RoomRole, UserRole, room_ref};
use unibus_sim::root;

use crate::real::floor::{FloorConfig, minted};
use crate::real::stage::Stage;

const ROOM: &str = "short.lived";
/// Publishing users. Nodes remember a limited number of publishers of each user for a while.
const USERS: u64 = 20;
/// Growth of this program's memory during the last three quarters of the run that passes as noise. A reader that kept
/// every session would grow by more than a kilobyte for each publisher.
const GROWTH_BYTES_MAX: u64 = 16 << 20;

/// Settings of the scenario.
#[derive(Clone, Debug)]
pub struct ShortLivedConfig {
    /// Number of publishers.
    pub publishers: u64,
    /// Settings of the nodes.
    pub floor: FloorConfig,
}

/// Results of the scenario.
#[derive(Debug, Default)]
pub struct ShortLivedReport {
    /// Messages that the member read.
    pub read: u64,
    /// Keyrings that the nodes keep afterwards.
    pub keyrings: u64,
    /// Resident memory of this program in bytes, after a quarter of the messages and after all.
    pub resident_bytes: [u64; 2],
}

impl ShortLivedReport {
    /// 0 pass, 1 keys or memory have grown with the publishers.
    pub fn exit_code(&self) -> u8 {
        let [early, late] = self.resident_bytes;
        u8::from(self.keyrings != USERS || late > early + GROWTH_BYTES_MAX)
    }

    /// The report as JSON.
    pub fn to_json(&self) -> Value {
        json!({
            "schema": "unibus.chaos.v1.short_lived",
            "exit_code": self.exit_code(),
            "read_by_a_member": self.read,
            "keyrings": self.keyrings,
            "resident_bytes": self.resident_bytes,
        })
    }
}

/// Runs the scenario.
pub async fn run(config: &ShortLivedConfig) -> Result<ShortLivedReport, String> {
    let stage = Stage::set(&config.floor, 1).await?;
    let mut report = ShortLivedReport::default();
    let ran = play(config.publishers / USERS, &stage, &mut report).await;
    stage.strike(ran, false)?;
    Ok(report)
}

async fn play(each: u64, stage: &Stage, report: &mut ShortLivedReport) -> Result<(), String> {
    let failed = |error: Error| error.to_string();
    let reader = join(stage, "reader").await?;
    root::entitle(stage.client(), &reader.identity().handle, ROOM).await.map_err(failed)?;
    reader.create_room(ROOM).await.map_err(failed)?;
    let mut writers = Vec::new();
    for number in 0..USERS {
        let writer = join(stage, &format!("writer{number}")).await?;
        let handle = &writer.client().identity().handle;
        reader.add_member(ROOM, handle.as_str(), RoomRole::Member).await.map_err(failed)?.history.map_err(failed)?;
        writers.push(writer);
    }

    let write = |writer: Unibus| async move {
        for _ in 0..each {
            // A key store of its own, so that it knows as little as a new process.
            writer.clone().keys_in_memory().publisher(ROOM).await?.send("hello").await?;
        }
        Ok::<(), Error>(())
    };
    let read = async {
        let mut messages = reader.subscribe(ROOM).from_earliest().await?;
        while report.read < each * USERS {
            report.read += u64::from(messages.next().await.transpose()?.is_some_and(|message| message.body == "hello"));
            if report.read == each * USERS / 4 {
                report.resident_bytes[0] = resident_bytes();
            }
        }
        report.resident_bytes[1] = resident_bytes();
        Ok(())
    };
    tokio::try_join!(try_join_all(writers.into_iter().map(write)), read).map_err(failed)?;

    let room = Some(RoomRef { room: Some(room_ref::Room::Subject(ROOM.into())) });
    let keyrings = reader.client().keyrings(ListKeyringsRequest { room, ..Default::default() }).await;
    report.keyrings = keyrings.map_err(failed)?.len() as u64;
    Ok(())
}

async fn join(stage: &Stage, handle: &str) -> Result<Unibus, String> {
    let (identity, _) = minted(handle)?;
    let added = stage.client().add_user(&identity.public_card(), UserRole::Member).await;
    added.map_err(|error| format!("add {handle}: {error}"))?;
    Ok(Unibus::from_client(stage.floor.client_of(&identity, None).await?).keys_in_memory())
}

/// Resident memory of this program.
fn resident_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").expect("real scenarios run on Linux");
    let kib = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.trim().strip_suffix(" kB")?.parse().ok());
    kib.map(|kib: u64| kib << 10).expect("a process has resident memory")
}
