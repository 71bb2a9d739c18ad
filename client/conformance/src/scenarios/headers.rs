//! Headers that a program passes on: those of the protocol, and those of a trace.

use serde_json::{Value, json};

use super::jobs::{jobs_of, until_empty};
use crate::check::{Checked, require, same};
use crate::driver::{Call, Driver};
use crate::ops::{self, Kind, numbered, text, texts, with};
use crate::suite::{Sdk, Trial};

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const OTHER_TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
/// Maximum number of headers of a message.
const HEADERS_MAX: usize = 64;

/// Begins a service that reports each request.
async fn serve(driver: &Driver, room: &str) -> Checked<Call> {
    let mut call = driver.begin(json!({ "op": "serve", "room": room, "parallel": 4, "details": true }));
    call.item("ready").await?;
    Ok(call)
}

pub async fn forwarded_headers(trial: &Trial<'_>) -> Checked {
    let callers: Vec<_> = trial.sdks.iter().map(|sdk| sdk.service).collect();
    let receive = async |sdk: &Sdk| {
        let driver = sdk.connect(sdk.person).await?;
        let room = sdk.room(&driver, Kind::Ephemeral, &callers).await?;
        let mut service = serve(&driver, &room).await?;
        driver.call(with(ops::request(&room, "first"), json!({ "headers": { "tenant": "acme" } }))).await?;
        let headers = service.item("request").await?["headers"].take();
        same("the header of a request", &headers["tenant"], "acme")?;
        Ok((driver, room, headers))
    };
    let services = trial.each(receive).await;

    let forward = async |sdk: &Sdk| {
        let driver = sdk.connect(sdk.service).await?;
        let stored = sdk.room(&driver, Kind::Encrypted, &[]).await?;
        for (_, (_, room, headers)) in &services {
            let fields = json!({ "headers": headers, "details": true });
            let reply = driver.call(with(ops::request(room, "second"), fields.clone())).await?;
            same(&format!("the answer in {room}"), text(&reply), "SECOND")?;
            same(&format!("the header of the answer in {room}"), &reply["headers"]["served-by"], "driver")?;
            let failed = driver.call(with(ops::request(room, "raise"), fields)).await?;
            same(&format!("a request that fails in {room}"), &failed["service_error"], true)?;

            let of_others = json!({ "unibus-type": "blob", "unibus-schedule-proof": "00", "unibus-signature": "00" });
            let fields = json!({ "headers": with(headers.clone(), of_others) });
            driver.call(with(ops::publish(&stored, "passed on"), fields)).await?;
        }

        let messages = sdk.stored(&stored).await?;
        same("the messages", texts(&messages), vec!["passed on"; services.len()])?;
        messages.iter().try_for_each(|message| same("headers", &message["headers"], &json!({ "tenant": "acme" })))
    };
    trial.each(forward).await;
    Ok(())
}

pub async fn repeated_headers(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect(sdk.service).await?;
    let room = sdk.room(&driver, Kind::Plaintext, &[]).await?;
    sdk.ctl(&format!("pub {room} twice --header via:first --header via:last")).await?;
    same("the header", &json!(driver.read(&room).await?)[0]["headers"]["via"], "last")
}

fn parent(trace: &str) -> Value {
    json!({ "traceparent": format!("00-{trace}-00f067aa0ba902b7-01") })
}

pub async fn tracing(sdk: &Sdk<'_>) -> Checked {
    let driver = sdk.connect_with(sdk.service, json!({ "tracing": true })).await?;
    let room = sdk.room(&driver, Kind::Encrypted, &[]).await?;
    let forwarding = with(ops::publish(&room, "job"), json!({ "headers": parent(OTHER_TRACE) }));
    driver.call(with(forwarding, parent(TRACE))).await?;
    let stored = json!(sdk.stored(&room).await?);
    let header = stored[0]["headers"]["traceparent"].as_str().unwrap_or_default();
    require(header.starts_with(&format!("00-{TRACE}-")), format!("found {stored}, expected the trace {TRACE}"))?;

    sdk.ctl(&format!("pub {room} foreign --header traceparent:00-{OTHER_TRACE}-b7ad6b7169203331-01")).await?;
    let jobs = jobs_of(&driver, until_empty(&room, json!({ "details": true }))).await?;
    let traces: Vec<_> = jobs.iter().map(|job| job["trace_id"].clone()).collect();
    same("the traces of the handlers", traces, [TRACE, OTHER_TRACE])?;

    let requests = sdk.room(&driver, Kind::Ephemeral, &[]).await?;
    let mut service = serve(&driver, &requests).await?;
    driver.call(with(ops::request(&requests, "question"), parent(TRACE))).await?;
    same("the trace of the service", &service.item("request").await?["trace_id"], TRACE)?;

    // A message that is repeated in another trace is still the same message.
    for kind in [Kind::Plaintext, Kind::Signed, Kind::Encrypted] {
        let once = ops::publish_once(&sdk.room(&driver, kind, &[]).await?, "id", "once");
        driver.call(with(once.clone(), parent(TRACE))).await?;
        same("duplicate", &driver.call(with(once, parent(OTHER_TRACE))).await?["duplicate"], true)?;
    }

    // A trace fails nothing, even if only the headers that the SDK adds leave no space for it.
    for (kind, count) in [(Kind::Plaintext, HEADERS_MAX), (Kind::Signed, HEADERS_MAX - 1)] {
        let room = sdk.room(&driver, kind, &[]).await?;
        driver.call(with(ops::publish(&room, "full"), traced_with_headers(count))).await?;
        let stored = sdk.stored(&room).await?;
        let full = stored.iter().find(|message| text(message) == "full").ok_or("the full message is not stored")?;
        require(full["headers"]["traceparent"].is_null(), format!("found {full}, expected no trace"))?;
    }
    let reply = driver.call(with(ops::request(&requests, "full"), traced_with_headers(HEADERS_MAX - 2))).await?;
    same("the answer to a request without space for its trace", text(&reply), "FULL")
}

/// Returns the fields of a call in a trace, with this many headers.
fn traced_with_headers(count: usize) -> Value {
    let headers: Value = numbered("name", count).into_iter().map(|name| (name, "value")).collect();
    with(parent(TRACE), json!({ "headers": headers }))
}
