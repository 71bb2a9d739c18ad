//! Messages and files whose id the room knows.

use std::fs;

use serde_json::{Value, json};

use crate::check::{Checked, require, same};
use crate::driver::Driver;
use crate::ops::{self, Kind, numbered, texts, with};
use crate::suite::Sdk;

/// Requires that a call is skipped with the verdict `content`. Different content is refused, unless the first is to be kept.
async fn expect(driver: &Driver, mut request: Value, content: &str) -> Checked {
    if content == "different" {
        let error = driver.refuses(request.clone(), &["ID_REUSED"]).await?;
        same("retry and happened of a reused id", [&error["retry"], &error["happened"]], ["never", "none"])?;
        let said = format!("{} {}", error["message"], error["remedy"]).to_lowercase();
        require(said.contains("first"), format!("{error} does not say how to keep the first message"))?;
        request["keep_first"] = true.into();
    }
    let answer = driver.call(request.clone()).await?;
    let found = json!([answer["duplicate"], answer["content"]]);
    same(&format!("the verdict on {request}"), found, json!([true, content]))
}

pub async fn reused_ids(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    for kind in [Kind::Plaintext, Kind::Encrypted] {
        let room = sdk.room(&driver, kind, &[]).await?;
        let first = driver.call(ops::publish_once(&room, "order-7", "paid")).await?;

        // The refusal fails no message that is queued beside it.
        let reused = driver.begin(ops::publish_once(&room, "order-7", "refunded"));
        driver.call(ops::publish_many(&room, "later", 5)).await?;
        reused.end().await?.error(&["ID_REUSED"])?;

        let keep_first = json!({ "keep_first": true });
        let kept = driver.call(with(ops::publish_once(&room, "order-7", "refunded"), keep_first.clone())).await?;
        same("the kept message", [&kept["sequence"], &kept["duplicate"]], [&first["sequence"], &true.into()])?;
        driver.refuses(with(ops::publish(&room, "no id"), keep_first), &["INVALID"]).await?;
        let expected = [vec!["paid".to_owned()], numbered("later", 5)].concat();
        same(&format!("the messages of {room}"), texts(&sdk.stored(&room).await?), expected)?;
    }
    Ok(())
}

pub async fn verdicts(sdk: &Sdk<'_>) -> Checked {
    // Ids belong to a user, and digests to a device.
    let person = sdk.cluster.add_person(&format!("{}-verdicts", sdk.language)).await?;
    let laptop = sdk.cluster.add_device(&person).await?;
    let admin = sdk.connect(sdk.service).await?;
    let driver = sdk.connect(&person).await?;
    let report = sdk.dir.join("report");
    let other = sdk.dir.join("other");
    fs::write(&report, "May")?;
    fs::write(&other, "June")?;

    for kind in [Kind::Plaintext, Kind::Signed, Kind::Encrypted] {
        let room = sdk.room(&admin, kind, &[&person]).await?;
        let is_encrypted = kind == Kind::Encrypted;
        // Returns the requests for a message and a file, with the first content or with another.
        let requests = |id: &str, is_same: bool| {
            let (body, path) = if is_same { ("paid", &report) } else { ("refunded", &other) };
            let file_id = format!("{id}-file");
            let file = json!({ "op": "put_file", "room": room, "name": "report", "path": path, "message_id": file_id });
            [ops::publish_once(&room, id, body), file]
        };

        for request in requests("sdk", true) {
            same("the verdict on a new id", &driver.call(request).await?["content"], &Value::Null)?;
        }
        for (id, device) in [("ctl", &person), ("laptop", &laptop)] {
            sdk.cluster.ctl(device, &format!("pub {room} paid --id {id}")).await?;
            sdk.cluster.ctl(device, &format!("blob put {room} {} --id {id}-file", report.display())).await?;
        }

        // After the purge, only digests can tell, which all clients of a device compute alike.
        for is_purged in [false, true] {
            if is_purged {
                sdk.cluster.ctl(sdk.service, &format!("room purge {room} --before latest --yes")).await?;
            }
            for id in ["sdk", "ctl", "laptop"] {
                let is_comparable = !(is_encrypted && is_purged && id == "laptop");
                for (is_same, content) in [(true, "same"), (false, "different")] {
                    for request in requests(id, is_same) {
                        expect(&driver, request, if is_comparable { content } else { "unknown" }).await?;
                    }
                }
            }
        }
    }
    Ok(())
}
