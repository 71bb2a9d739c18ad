//! A driver's process, and the requests that run in it.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::time::timeout;

use crate::check::{Checked, TIMEOUT, quote, require, same};

/// A running driver. Dropping it kills the process.
pub struct Driver {
    process: Child,
    input: UnboundedSender<String>,
    requests: Arc<Mutex<Requests>>,
    last_id: Cell<u64>,
}

#[derive(Default)]
struct Requests {
    running: BTreeMap<u64, UnboundedSender<Value>>,
    /// The reason why no more lines arrive.
    broken: Option<String>,
}

/// A request that has been sent.
pub struct Call {
    id: u64,
    /// The request, for the text of failures.
    name: String,
    lines: UnboundedReceiver<Value>,
    requests: Arc<Mutex<Requests>>,
    timeout: Duration,
}

/// The remaining items of a request, and its last line.
pub struct Ending {
    name: String,
    items: Vec<Value>,
    pub result: Result<Value, Value>,
}

impl Driver {
    /// Starts a driver.
    pub fn spawn(command: &mut Command) -> Checked<Self> {
        let spawned = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut process = spawned.map_err(|why| format!("start the driver: {why}"))?;
        let requests = Arc::<Mutex<Requests>>::default();
        let (input, lines) = mpsc::unbounded_channel();
        tokio::spawn(write_lines(process.stdin.take().expect("it is piped"), lines));
        tokio::spawn(read_lines(process.stdout.take().expect("it is piped"), requests.clone()));
        Ok(Self { process, input, requests, last_id: Cell::new(0) })
    }

    /// Sends a request without waiting for its result.
    pub fn begin(&self, mut request: Value) -> Call {
        let id = self.last_id.get() + 1;
        self.last_id.set(id);
        let object = request["room"].as_str().or(request["filter"].as_str()).unwrap_or_default();
        let name = format!("{} {object}", request["op"].as_str().unwrap_or_default()).trim().into();
        request["id"] = id.into();

        let (sender, lines) = mpsc::unbounded_channel();
        let mut requests = self.requests.lock();
        if requests.broken.is_none() {
            requests.running.insert(id, sender);
        }
        // The call reports a driver that has ended.
        drop(self.input.send(format!("{request}\n")));
        Call { id, name, lines, requests: self.requests.clone(), timeout: TIMEOUT }
    }

    /// Returns the result of a request that must succeed.
    pub async fn call(&self, request: Value) -> Checked<Value> {
        self.begin(request).end().await?.ok()
    }

    /// Returns the error of a request that must fail with one of these codes.
    pub async fn refuses(&self, request: Value, codes: &[&str]) -> Checked<Value> {
        self.begin(request).end().await?.error(codes)
    }

    /// Cancels a request, and waits for its end.
    pub async fn cancel(&self, call: Call) -> Checked<Ending> {
        self.call(json!({ "op": "cancel", "target": call.id })).await?;
        call.end().await
    }

    /// Ends the input, after which the driver must exit with code 0.
    pub async fn exit(self) -> Checked {
        let Self { mut process, input, .. } = self;
        drop(input);
        let status =
            timeout(TIMEOUT, process.wait()).await.map_err(|_| "the driver outlives the end of its input")??;
        same("the driver's exit code", status.code(), Some(0))
    }

    /// Kills the driver with SIGKILL.
    pub async fn kill(mut self) -> Checked {
        Ok(self.process.kill().await?)
    }

    /// Sends a signal to the driver.
    pub fn signal(&self, signal: Signal) -> Checked {
        let pid = self.process.id().and_then(|id| Pid::from_raw(id as i32)).ok_or("the driver has ended")?;
        Ok(kill_process(pid, signal)?)
    }

    /// Returns the resident memory of the process in KiB.
    pub fn resident_kib(&self) -> Checked<u64> {
        let path = format!("/proc/{}/status", self.process.id().ok_or("the driver has ended")?);
        let status = std::fs::read_to_string(&path).map_err(|why| format!("read {path}: {why}"))?;
        let value = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.split_whitespace().next());
        Ok(value.ok_or("the driver has ended")?.parse()?)
    }
}

async fn write_lines(mut stdin: ChildStdin, mut lines: UnboundedReceiver<String>) {
    while let Some(line) = lines.recv().await
        && stdin.write_all(line.as_bytes()).await.is_ok()
    {}
}

async fn read_lines(stdout: ChildStdout, requests: Arc<Mutex<Requests>>) {
    let mut lines = BufReader::new(stdout).lines();
    let broken = loop {
        let Ok(Some(text)) = lines.next_line().await else { break "the driver has ended".to_owned() };
        let line: Value = serde_json::from_str(&text).unwrap_or_default();
        let Some(id) = line["id"].as_u64() else { break format!("the driver wrote no answer but: {}", quote(text)) };
        // A scenario may have lost interest in the request.
        if let Some(sender) = requests.lock().running.get(&id) {
            drop(sender.send(line));
        }
    };
    *requests.lock() = Requests { running: BTreeMap::new(), broken: Some(broken) };
}

impl Call {
    /// Replaces the time limit for each line of the request.
    pub fn within(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    async fn line(&mut self) -> Checked<Value> {
        match timeout(self.timeout, self.lines.recv()).await {
            Ok(Some(line)) => Ok(line),
            Ok(None) => Err(format!("{}: {}", self.name, self.requests.lock().broken.as_deref().unwrap_or("")).into()),
            Err(_) => Err(format!("{}: the driver wrote nothing for {:?}", self.name, self.timeout).into()),
        }
    }

    /// Returns the content of the next line, which must be an item of this kind.
    pub async fn item(&mut self, kind: &str) -> Checked<Value> {
        let line = self.line().await?;
        let item = line["item"].get(kind).cloned();
        Ok(item.ok_or_else(|| format!("{}: found {}, expected the item `{kind}`", self.name, quote(&line)))?)
    }

    /// Returns the next items, which must be of this kind.
    pub async fn items(&mut self, kind: &str, count: usize) -> Checked<Vec<Value>> {
        let mut items = Vec::new();
        while items.len() < count {
            let item = self.item(kind).await;
            items.push(item.map_err(|failure| format!("{}, after {} of {count}", failure.0, items.len()))?);
        }
        Ok(items)
    }

    /// Fails if the request writes a line within this time.
    pub async fn stays_silent(&mut self, time: Duration) -> Checked {
        let Ok(line) = timeout(time, self.line()).await else { return Ok(()) };
        Err(format!("{}: found {}, expected nothing", self.name, quote(line?)).into())
    }

    /// Waits for the last line.
    pub async fn end(mut self) -> Checked<Ending> {
        let mut items = Vec::new();
        let result = loop {
            let mut line = self.line().await?;
            if let Some(item) = line.get_mut("item") {
                items.push(item.take());
            } else if let Some(error) = line.get_mut("error") {
                break Err(error.take());
            } else {
                break Ok(line.get_mut("ok").ok_or("the driver wrote a line without item, ok or error")?.take());
            }
        };
        self.requests.lock().running.remove(&self.id);
        Ok(Ending { name: self.name, items, result })
    }
}

impl Ending {
    /// Returns the contents of the items of this kind.
    pub fn items(&self, kind: &str) -> Vec<Value> {
        self.items.iter().filter_map(|item| item.get(kind).cloned()).collect()
    }

    /// Returns the result of a request that must have succeeded.
    pub fn ok(&self) -> Checked<Value> {
        Ok(self.result.clone().map_err(|error| format!("{}: {}", self.name, quote(error)))?)
    }

    /// Returns the error of a request that must have failed with one of these codes, and checks that it is complete.
    pub fn error(&self, codes: &[&str]) -> Checked<Value> {
        let expected = codes.join(" or ");
        let error = match &self.result {
            Ok(result) => return Err(format!("{}: found {}, expected {expected}", self.name, quote(result)).into()),
            Err(error) => error,
        };
        let is_among = |field: &str, values: &[&str]| values.iter().any(|value| error[field] == *value);
        require(is_among("code", codes), format!("{}: expected {expected}, found {error}", self.name))?;

        // Cancellation is the language's own error, which has none of the other fields.
        let is_complete = error["code"] == "CANCELLED"
            || (error["message"].as_str().is_some_and(|message| !message.is_empty())
                && is_among("retry", &["never", "safe", "after_repair", "same_id"])
                && is_among("happened", &["none", "unknown"]));
        require(is_complete, format!("{}: expected a valid message, retry and happened, found {error}", self.name))?;
        Ok(error.clone())
    }
}
