//! Every SDK and front end puts known texts into encrypted rooms, and no file of the nodes may contain them.

use std::fs;
use std::path::{Path, PathBuf};

use rustix::process::Signal;
use serde_json::json;

use super::jobs::{jobs_of, until_empty};
use crate::check::{Checked, require, same};
use crate::cluster::{Cluster, NODES};
use crate::ops::{self, Kind, NEVER_MS, encode, with};
use crate::suite::{Sdk, Trial};
use search::{Found, Search};

#[allow(dead_code, reason = "only the chaos harness searches memory")]
#[path = "../../../../chaos/src/real/scenarios/canary/search.rs"]
mod search;

/// The writers in `canary.sh`.
const FRONT_ENDS: [&str; 4] = ["cli", "gate", "mcp", "c"];
const FIELDS: [&str; 7] = ["body", "id", "header", "order", "reason", "file", "value"];
/// The text that `canary.sh` publishes in a plaintext room. A search that misses it proves nothing.
const CONTROL: &str = "text-of-a-plaintext-room";

/// The text that a writer puts into a field. It names both, so that a failure tells what has leaked.
fn secret(writer: &str, field: &str) -> String {
    format!("secret-{writer}-{field}")
}

pub async fn canary(trial: &Trial<'_>) -> Checked {
    let cluster = trial.cluster;
    let home = &cluster.admin.home;
    trial.each(async |sdk| write_secrets(sdk).await).await;
    fs::write(home.join("unibus.h"), include_str!("../../../c/unibus.h"))?;
    fs::write(home.join("canary.sh"), include_str!("canary.sh"))?;
    cluster.script("canary.sh").await?;

    let writers = trial.sdks.iter().map(|sdk| sdk.language).chain(FRONT_ENDS);
    let secrets = writers.flat_map(|writer| FIELDS.map(|field| secret(writer, field)));
    let texts: Vec<_> = [CONTROL.to_owned()].into_iter().chain(secrets).collect();
    let leaks = search_everywhere(cluster, &texts)?;
    require(leaks.is_empty(), format!("found {}", leaks.join("; ")))
}

async fn write_secrets(sdk: &Sdk<'_>) -> Checked {
    let [body, id, header, order, reason, file, value] = FIELDS.map(|field| secret(sdk.language, field));
    let headers = json!({ "note": header, "order": order });
    let labels = |number: u32| json!({ "message_id": format!("{id}-{number}"), "headers": headers });
    let failing = format!("raise {reason}");
    let driver = sdk.connect(sdk.service).await?;
    let room = sdk.room(&driver, Kind::Encrypted, &[]).await?;

    driver.call(with(ops::publish(&room, &body), labels(1))).await?;
    driver.call(ops::publish_many(&room, &body, 100)).await?;
    let path = sdk.dir.join("upload");
    fs::write(&path, &body)?;
    driver.call(with(json!({ "op": "put_file", "room": room, "name": file, "path": path }), labels(2))).await?;
    driver.publish(&room, &failing).await?;
    jobs_of(&driver, until_empty(&room, json!({ "key": "order", "deliveries_max": 2 }))).await?;
    let dead = driver.call(json!({ "op": "dead_letters", "filter": room, "consumer": "workers" })).await?;
    let has_reason = dead["letters"][0]["reason"].as_str().is_some_and(|found| found.contains(&reason));
    require(has_reason, format!("expected a dead letter with the error's text, found {dead}"))?;

    driver.call(with(with(ops::publish(&room, &body), labels(3)), json!({ "after_ms": NEVER_MS }))).await?;
    driver.call(ops::schedule(&room, "soon", &body, json!({ "after_ms": 1, "headers": headers }))).await?;
    driver.call(ops::put(&room, "key", &value)).await?;
    let mut lock = driver.begin(with(ops::lock(&room, "lock"), json!({ "value": encode(&value) })));
    lock.item("held").await?;
    driver.cancel(lock).await?.ok()?;

    // This room stores its requests and replies.
    let room = sdk.room(&driver, Kind::SharedHistory, &[]).await?;
    let service = driver.serve(&room).await?;
    let reply = driver.call(with(ops::request(&room, &failing), json!({ "headers": headers }))).await?;
    same("an error, after the handler has raised", &reply["service_error"], true)?;
    driver.cancel(service).await?.ok().map(drop)
}

/// Searches the nodes' directories, which have their logs, and the backup and support bundle that `canary.sh` has made.
/// Describes each hit, except those of the first text, which is the control.
fn search_everywhere(cluster: &Cluster, texts: &[String]) -> Checked<Vec<String>> {
    let search = Search::new(texts.iter().map(String::as_bytes))?;
    let home = &cluster.admin.home;
    let mut places = vec![(home.join("canary-backup"), true), (home.join("canary-support"), false)];
    places.extend(cluster.nodes().into_iter().map(|node| (node.dir, true)));
    // A running node could delete a file during the search. The next scenario begins by letting the nodes continue.
    (0..NODES).try_for_each(|node| cluster.signal(node, Signal::STOP))?;

    let mut leaks = Vec::new();
    for (place, stores_messages) in places {
        let mut has_control = false;
        for path in files_below(&place)? {
            let mut found = Found::new();
            search.file(&path, &mut found)?;
            for (text, form) in found.into_keys() {
                match text {
                    0 => has_control = true,
                    _ => leaks.push(format!("{} ({form}) in {}", texts[text], path.display())),
                }
            }
        }
        require(has_control || !stores_messages, format!("found not even plaintext in {}", place.display()))?;
    }
    Ok(leaks)
}

fn files_below(dir: &Path) -> Checked<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(files_below(&path)?);
        } else if path.is_file() {
            files.push(path);
        }
    }
    Ok(files)
}
