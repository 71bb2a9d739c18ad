//! Storing and fetching files.

use std::fs;

use serde_json::json;
use unibus_client::{Credentials, Unibus};

use super::jobs::{jobs_of, until_empty};
use crate::check::{Checked, require, same};
use crate::driver::Driver;
use crate::ops::{Kind, encode, noise, with};
use crate::suite::{Sdk, Trial};

/// Three parts, of which the last is short.
const SIZE: usize = (512 << 10) + 17;
const NAME: &str = "report ü.bin";

/// A stored file whose content is [`noise`].
pub struct StoredFile {
    room: String,
    sequence: u64,
    size: usize,
}

/// Stores a file.
pub async fn put(sdk: &Sdk<'_>, driver: &Driver, room: &str, size: usize) -> Checked<StoredFile> {
    let path = sdk.dir.join("upload");
    fs::write(&path, noise(size))?;
    let stored = driver.call(json!({ "op": "put_file", "room": room, "name": NAME, "path": path })).await?;
    same("the size of the stored file", &stored["size"], size)?;
    Ok(StoredFile { room: room.into(), sequence: stored["sequence"].as_u64().ok_or("put_file: no sequence")?, size })
}

/// Fetches a file, and checks its name and content.
pub async fn get(sdk: &Sdk<'_>, driver: &Driver, file: &StoredFile) -> Checked {
    let StoredFile { room, sequence, size } = file;
    let path = sdk.dir.join(format!("{room}-{sequence}"));
    let found = driver.call(json!({ "op": "get_file", "room": room, "sequence": sequence, "path": path })).await?;
    same("name and size of the file", [&found["name"], &found["size"]], [&json!(NAME), &json!(size)])?;
    require(fs::read(&path)? == noise(*size), format!("the file {room}/{sequence} has another content"))
}

pub async fn files(trial: &Trial<'_>) -> Checked {
    let readers: Vec<_> = trial.sdks.iter().map(|sdk| sdk.person).collect();
    let write = async |sdk: &Sdk| {
        let driver = sdk.connect(sdk.service).await?;
        let plaintext = sdk.room(&driver, Kind::Plaintext, &readers).await?;
        let encrypted = sdk.room(&driver, Kind::Encrypted, &readers).await?;
        let mut files = Vec::new();
        for (room, size) in [(&plaintext, SIZE), (&encrypted, SIZE), (&encrypted, 0)] {
            let file = put(sdk, &driver, room, size).await?;
            let copy = format!("{room}-{}", file.sequence);
            sdk.cluster.ctl(sdk.service, &format!("blob get {room}/{} --out {copy}", file.sequence)).await?;
            let content = fs::read(sdk.service.home.join(&copy))?;
            require(content == noise(size), format!("unibusctl reads another content from {copy}"))?;
            files.push(file);
        }
        Ok(files)
    };
    let written = trial.each(write).await;

    let read = async |sdk: &Sdk| {
        let driver = sdk.connect(sdk.person).await?;
        for file in written.iter().flat_map(|(_, files)| files) {
            get(sdk, &driver, file).await?;
        }
        Ok(())
    };
    trial.each(read).await;
    Ok(())
}

/// Publishes the message of a file after a purge has deleted its parts, and returns its sequence.
async fn put_without_parts(sdk: &Sdk<'_>, room: &str) -> Checked<u64> {
    let credentials = Credentials::from_bundle(sdk.service.bundle.as_deref().ok_or("the service has no bundle")?)?;
    let bus = Box::pin(Unibus::from_credentials(&credentials)).await?;
    let publisher = Box::pin(bus.publisher(room)).await?;
    let mut writer = Box::pin(bus.begin_file(&publisher, NAME)).await?;
    Box::pin(writer.write(&noise(SIZE))).await?;
    let message = Box::pin(writer.into_message()).await?;

    sdk.ctl(&format!("room purge {room} --before latest --yes")).await?;
    Ok(Box::pin(publisher.send(message)).await?.sequence.0)
}

pub async fn broken_files(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    let room = sdk.room(&driver, Kind::Encrypted, &[]).await?;
    let message = driver.publish(&room, "no file").await?;
    let folder = sdk.dir.join("downloads");
    fs::create_dir(&folder)?;
    let get = |sequence| json!({ "op": "get_file", "room": room, "sequence": sequence, "path": folder.join("file") });

    driver.refuses(get(message), &["INVALID"]).await?;
    let file = put_without_parts(sdk, &room).await?;
    driver.refuses(get(file), &["OUT_OF_RANGE"]).await?;

    same("files that failed downloads have left", fs::read_dir(&folder)?.count(), 0)
}

pub async fn files_at_limit(sdk: &Sdk<'_>) -> Checked {
    const PART: usize = 256 << 10;
    let driver = sdk.connect(sdk.service).await?;
    let path = sdk.dir.join("upload");

    // A file counts as one message, however many parts it has.
    let counted = sdk.subject("counted");
    sdk.ctl(&format!("room create {counted} --retain-messages 2")).await?;
    let kept = put(sdk, &driver, &counted, 2 * PART).await?;
    let newer = put(sdk, &driver, &counted, 3 * PART).await?;
    get(sdk, &driver, &kept).await?;
    get(sdk, &driver, &newer).await?;

    // Only the long name takes the second file over the limit. A refused file pushes nothing out.
    let sized = sdk.subject("sized");
    sdk.ctl(&format!("room create {sized} --retain-bytes {}", 2 * PART + 4_000)).await?;
    let kept = put(sdk, &driver, &sized, 2 * PART).await?;
    fs::write(&path, noise(2 * PART))?;
    let long = json!({ "op": "put_file", "room": sized, "name": "n".repeat(PART), "path": path });
    driver.refuses(long, &["QUOTA_EXCEEDED"]).await?;
    get(sdk, &driver, &kept).await
}

pub async fn file_options(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    let path = sdk.dir.join("upload");
    fs::write(&path, noise(SIZE))?;

    for kind in [Kind::Encrypted, Kind::Plaintext] {
        let room = sdk.room(&driver, kind, &[]).await?;
        let put = json!({ "op": "put_file", "room": room, "name": NAME, "path": path });
        let put = with(put, json!({ "message_id": "report-7", "headers": { "tenant": "acme" } }));
        let first = driver.call(put.clone()).await?;
        let second = driver.call(put).await?;
        same("duplicate", [&first["duplicate"], &second["duplicate"]], [false, true])?;
        same("the sequence of the repetition", &second["sequence"], &first["sequence"])?;
        same("the size of the repetition", &second["size"], SIZE)?;
        let messages = driver.read(&room).await?;
        let tenants: Vec<_> = messages.iter().map(|message| message["headers"]["tenant"].clone()).collect();
        same("the header of each file", tenants, ["acme"])?;

        let copy = sdk.dir.join(&room);
        let get =
            json!({ "op": "get_file", "room": room, "sequence": first["sequence"], "path": copy, "stream": true });
        driver.call(get).await?;
        require(fs::read(&copy)? == noise(SIZE), format!("the stream from {room} has another content"))?;
    }
    Ok(())
}

pub async fn file_bodies(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    for kind in [Kind::Plaintext, Kind::Encrypted] {
        let room = sdk.room(&driver, kind, &[]).await?;
        put(sdk, &driver, &room, SIZE).await?;

        let [message] = &driver.read(&room).await?[..] else { return Err(format!("{room} lacks its file").into()) };
        let is_right = message["body"] == encode(noise(SIZE)) || message["unreadable"] == "INVALID";
        require(is_right, format!("a subscription's file has neither its content nor an error: {message}"))?;

        let too_small = json!({ "content_max": SIZE - 1, "deliveries_max": 1 });
        same("finished jobs above the limit", jobs_of(&driver, until_empty(&room, too_small)).await?.len(), 0)?;
        sdk.drained(&room, 1).await?;
    }
    Ok(())
}

pub async fn file_jobs(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    let room = sdk.room(&driver, Kind::Encrypted, &[]).await?;
    put(sdk, &driver, &room, SIZE).await?;
    // The gate stores a large webhook as a file with this header.
    let hook = json!({ "op": "put_file", "room": room, "name": NAME, "path": sdk.dir.join("upload") });
    driver.call(with(hook, json!({ "headers": { "unibus-gate": "hook/github" } }))).await?;

    let content = encode(noise(SIZE));
    let workers = [
        (json!({ "consumer": "default" }), [true, true]),
        (json!({ "consumer": "all", "content_max": SIZE }), [true, true]),
        (json!({ "consumer": "none", "content_max": 0 }), [false, false]),
    ];
    for (fields, expected) in workers {
        let jobs = jobs_of(&driver, with(until_empty(&room, json!({ "details": true })), fields.clone())).await?;
        let loaded: Vec<_> = jobs.iter().map(|job| job["body"] == content).collect();
        same(&format!("whether a file and a hook have their content with {fields}"), loaded, expected)?;
        for job in &jobs {
            same("the file of a job", &job["file"], &json!({ "name": NAME, "size": SIZE }))?;
        }
    }

    let queue = sdk.subject("queue");
    sdk.ctl(&format!("room create {queue} --retain work")).await?;
    put(sdk, &driver, &queue, SIZE).await?;
    let jobs = jobs_of(&driver, until_empty(&queue, json!({}))).await?;
    let loaded: Vec<_> = jobs.iter().map(|job| job["body"] == content).collect();
    same("whether the file of a work queue has its content", loaded, [true])
}
