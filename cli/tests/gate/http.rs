//! A running gate, and requests to it.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::Child;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::Value;

use crate::node::{Node, PATIENCE, errors_of, until};

/// A gate on a free port, with a token that allows everything.
pub struct Gate {
    process: Child,
    pub address: String,
    pub token: String,
    log: Arc<Mutex<String>>,
}

impl Gate {
    /// Starts a gate; `more` is added to its file.
    pub fn start(node: &Node, more: &str) -> Self {
        Self::start_after(node, ":", more)
    }

    /// Like [`start`](Self::start), in a shell that has run `prelude`.
    pub fn start_after(node: &Node, prelude: &str, more: &str) -> Self {
        fs::write(node.path().join("gate.toml"), format!("listen = \"127.0.0.1:0\"\n{more}\n")).unwrap();
        let token = node.ok("gate token all --publish '>' --subscribe '>'").trim().to_owned();
        let log = Arc::default();
        let (process, address) = launch(node, prelude, &log);
        Self { process, address, token, log }
    }

    /// Waits until the gate has logged a text.
    pub fn logs(&self, text: &str) {
        until(text, || self.log.lock().contains(text).then_some(()));
    }

    /// Waits until the metrics have a line.
    pub fn reports(&self, line: &str) {
        until(line, || self.get("/metrics").body.lines().any(|found| found == line).then_some(()));
    }

    /// Kills the gate, like a power failure, and starts it again.
    pub fn kill_and_restart(&mut self, node: &Node) {
        self.kill();
        self.restart(node);
    }

    pub fn kill(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }

    pub fn restart(&mut self, node: &Node) {
        (self.process, self.address) = launch(node, ":", &self.log);
    }

    /// Sets or lifts the gate's soft limit on a resource.
    #[cfg(target_os = "linux")]
    pub fn limit(&self, resource: rustix::process::Resource, current: Option<u64>) {
        use rustix::process::{Pid, Rlimit, getrlimit, prlimit};

        let maximum = getrlimit(resource).maximum;
        let limit = Rlimit { current: current.or(maximum), maximum };
        prlimit(Some(Pid::from_child(&self.process)), resource, limit).unwrap();
    }

    /// Memory use of the process in MiB, without the pages of its unoptimised code.
    pub fn memory_mib(&self) -> usize {
        let status = fs::read_to_string(format!("/proc/{}/status", self.process.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
        line.trim().split(' ').next().unwrap().parse::<usize>().unwrap() >> 10
    }

    /// Sends a request with the token, and these headers.
    pub fn send(&self, method: &str, path: &str, headers: &[(&str, &str)], body: &[u8]) -> Answer {
        let authorization = format!("Bearer {}", self.token);
        let headers: Vec<_> = [("authorization", &*authorization)].iter().chain(headers).copied().collect();
        request(&self.address, method, path, &headers, body).unwrap()
    }

    pub fn get(&self, path: &str) -> Answer {
        self.send("GET", path, &[], b"")
    }

    pub fn post(&self, path: &str, body: &str) -> Answer {
        self.send("POST", path, &[], body.as_bytes())
    }

    /// Follows a path that answers with events.
    pub fn events(&self, path: &str, headers: &str) -> BufReader<TcpStream> {
        let mut stream = TcpStream::connect(&self.address).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        let token = &self.token;
        let head =
            format!("GET {path} HTTP/1.1\r\nhost: x\r\naccept: text/event-stream\r\nauthorization: Bearer {token}\r\n");
        stream.write_all(format!("{head}{headers}\r\n").as_bytes()).unwrap();
        BufReader::new(stream)
    }
}

fn launch(node: &Node, prelude: &str, log: &Arc<Mutex<String>>) -> (Child, String) {
    let script = format!("{prelude}; exec unibusctl gate --config gate.toml");
    let mut process = node.command("bash").args(["-c", &script]).spawn().unwrap();
    let mut line = String::new();
    BufReader::new(process.stdout.take().unwrap()).read_line(&mut line).unwrap();
    let errors = errors_of(&mut process);
    let log = log.clone();
    std::thread::spawn(move || {
        for line in errors.lines().map_while(Result::ok) {
            eprintln!("{line}");
            *log.lock() += &format!("{line}\n");
        }
    });
    let address = line.trim().strip_prefix("http://").unwrap_or_else(|| panic!("{line}")).to_owned();
    (process, address)
}

impl Drop for Gate {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}

/// An answer.
#[derive(Debug)]
pub struct Answer {
    pub status: u16,
    pub head: String,
    pub body: String,
}

impl Answer {
    /// The JSON of an answer with this status.
    #[track_caller]
    pub fn json(&self, status: u16) -> Value {
        assert_eq!(self.status, status, "{self:?}");
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// The code of an error with this status.
    #[track_caller]
    pub fn code(&self, status: u16) -> String {
        let value = self.json(status);
        for field in ["message", "retry", "happened"] {
            assert!(value[field].is_string(), "{field}: {value}");
        }
        value["code"].as_str().unwrap().to_owned()
    }
}

/// Sends a request on a connection of its own.
pub fn request(
    address: &str,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> std::io::Result<Answer> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(Duration::from_secs(90)))?;
    let mut head = format!("{method} {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n");
    if !headers.iter().any(|(name, _)| *name == "content-length") && !body.is_empty() {
        head += &format!("content-length: {}\r\n", body.len());
    }
    headers.iter().for_each(|(name, value)| head += &format!("{name}: {value}\r\n"));
    stream.write_all(&[head.as_bytes(), b"\r\n", body].concat())?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer)?;
    let text = String::from_utf8_lossy(&answer);
    let (head, body) = text.split_once("\r\n\r\n").ok_or(std::io::ErrorKind::UnexpectedEof)?;
    let status =
        head.split(' ').nth(1).and_then(|status| status.parse().ok()).ok_or(std::io::ErrorKind::InvalidData)?;
    Ok(Answer { status, head: head.to_lowercase(), body: body.to_owned() })
}
