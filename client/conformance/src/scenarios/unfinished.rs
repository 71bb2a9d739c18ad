//! Work that begins before a restore and ends after it: an upload, replies, a service, and a reader that has saved its
//! position.

use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::net::unix::pipe;
use tokio::process::Command;
use tokio::time::timeout;

use super::faults::publish_after_restore;
use super::requests::ask;
use crate::check::{Checked, TIMEOUT, require, same};
use crate::driver::{Call, Driver};
use crate::ops::{self, Kind, encode, texts, with};
use crate::suite::Sdk;

/// More than a pipe and a driver hold together, so that parts are stored before the source pauses.
const UPLOAD_BYTES: usize = 3_000_000;

/// The rooms of the work, which the backup has.
pub struct Rooms {
    files: String,
    questions: String,
    calls: Calls,
}

/// A room for requests, whose service runs throughout.
struct Calls {
    room: String,
    /// A member whose revocation begins an epoch that the restore takes back.
    leaver: String,
    _service: (Driver, Call),
}

/// The work at the moment of the restore.
pub struct Unfinished {
    upload: Call,
    source: pipe::Sender,
    /// The message that the backup has, and the one that it lacks.
    kept: Value,
    lost: Value,
}

impl Calls {
    async fn serve(sdk: &Sdk<'_>, owner: &Driver) -> Checked<Self> {
        let leaver = sdk.cluster.add_service(&format!("{}-leaver", sdk.language)).await?;
        let room = sdk.room(owner, Kind::Ephemeral, &[&leaver]).await?;
        let replier = sdk.connect(sdk.service).await?;
        let service = replier.serve(&room).await?;
        Ok(Self { room, leaver: leaver.name, _service: (replier, service) })
    }
}

impl Rooms {
    /// Creates the rooms, and a question that the backup keeps.
    pub async fn create(sdk: &Sdk<'_>, driver: &Driver) -> Checked<Self> {
        let calls = Calls::serve(sdk, driver).await?;
        let rooms = Self { files: sdk.subject("files"), questions: sdk.subject("questions"), calls };
        for room in [&rooms.files, &rooms.questions] {
            driver.call(ops::ensure_room(room, Kind::Encrypted)).await?;
        }
        driver.publish(&rooms.questions, "ask kept").await?;
        Ok(rooms)
    }

    /// Begins the work, after the backup.
    pub async fn begin(&self, sdk: &Sdk<'_>, driver: &Driver) -> Checked<Unfinished> {
        sdk.cluster.revoke(&self.calls.leaver).await?;
        ask(driver, &self.calls.room, "before the restore").await?;

        let path = sdk.dir.join("paused");
        require(Command::new("mkfifo").arg(&path).status().await?.success(), "mkfifo has failed")?;
        // Opened for reading too, or else the call would wait for the driver.
        let mut source = pipe::Sender::from_file(std::fs::File::options().read(true).write(true).open(&path)?)?;
        let upload = driver.begin(json!({ "op": "put_file", "room": self.files, "name": "paused", "path": path }));
        let written = timeout(TIMEOUT, source.write_all(&ops::noise(UPLOAD_BYTES))).await;
        written.map_err(|_| "put_file: the driver does not read its source")??;

        driver.publish(&self.questions, "ask lost").await?;
        self.take_jobs(driver, ["ask kept", "ask lost"]).await?;
        let read = <[Value; 2]>::try_from(driver.read(&self.questions).await?);
        let [kept, lost] = read.map_err(|found| format!("found {} questions, expected 2", found.len()))?;
        Ok(Unfinished { upload, source, kept, lost })
    }

    /// Ends the work, after the restore.
    pub async fn finish(&self, sdk: &Sdk<'_>, driver: &Driver, unfinished: Unfinished) -> Checked {
        let Unfinished { upload, source, kept, lost } = unfinished;
        drop(source);
        let error = upload.end().await?.error(&["OUT_OF_ORDER"])?;
        let says_why = error["message"].as_str().is_some_and(|text| text.contains("restored during the upload"));
        require(says_why, format!("the error of the upload does not name the restore: {error}"))?;
        same("the messages of the failed upload", driver.read(&self.files).await?.len(), 0)?;

        ask(driver, &self.calls.room, "after the restore").await?;
        publish_after_restore(sdk, driver, &self.questions, "ask new").await?;
        self.resume(driver, &kept, &lost).await?;
        self.reply(driver).await
    }

    async fn take_jobs(&self, driver: &Driver, expected: [&str; 2]) -> Checked {
        let mut worker = driver.begin(ops::work(&self.questions, 1));
        same("the jobs", texts(&worker.items("job", 2).await?), expected)?;
        driver.cancel(worker).await?.ok().map(drop)
    }

    async fn resume(&self, driver: &Driver, kept: &Value, lost: &Value) -> Checked {
        let after = |filter: &str, position: &Value| {
            with(ops::subscribe(filter, "latest", true), json!({ "position": position }))
        };
        let resume = async |message: &Value| -> Checked<(Vec<Value>, Vec<Value>)> {
            let ending = driver.begin(after(&self.questions, &message["position"])).end().await?;
            ending.ok()?;
            Ok((ending.items("cut"), ending.items("message")))
        };

        let (cuts, messages) = resume(lost).await?;
        let cut = json!({ "subject": self.questions, "sequence": lost["sequence"] });
        same("the cuts after a lost position", cuts, [cut])?;
        same("the messages after a lost position", texts(&messages), ["ask new"])?;
        same("the sequence of the new message", &messages[0]["sequence"], &lost["sequence"])?;
        let (cuts, later) = resume(&messages[0]).await?;
        same("the cuts and messages after the newest position", (cuts.len(), later.len()), (0, 0))?;
        let (cuts, messages) = resume(kept).await?;
        same("the cuts after a kept position", cuts.len(), 0)?;
        same("the messages after a kept position", texts(&messages), ["ask new"])?;

        driver.refuses(after(&self.files, &kept["position"]), &["ROOM_CLOSED"]).await?;
        driver.refuses(after(">", &kept["position"]), &["INVALID"]).await?;
        driver.refuses(after(&self.questions, &json!("7")), &["INVALID"]).await.map(drop)
    }

    async fn reply(&self, driver: &Driver) -> Checked {
        let reply = |to: &str| json!({ "op": "reply", "room": self.questions, "to": to, "body": encode(to.replace("ask", "answer")) });
        let error = driver.refuses(reply("ask lost"), &["OUT_OF_RANGE"]).await?;
        same("the refused reply", [&error["retry"], &error["happened"]], [&json!("never"), &json!("none")])?;
        same("the kept job's answer is a duplicate", &driver.call(reply("ask kept")).await?["duplicate"], false)?;

        // The backup lacks the consumer, so the kept job is delivered again.
        self.take_jobs(driver, ["ask kept", "ask new"]).await?;
        same("its second answer is a duplicate", &driver.call(reply("ask kept")).await?["duplicate"], true)?;
        same("the new job's answer is a duplicate", &driver.call(reply("ask new")).await?["duplicate"], false)?;
        let expected = ["ask kept", "ask new", "answer kept", "answer new"];
        same("the questions and answers", texts(&driver.read(&self.questions).await?), expected)
    }
}
