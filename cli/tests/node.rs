//! A cluster of one node, with shorthands for tests that run many `unibusctl` commands.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Output};

pub use crate::dev::PATIENCE;
use crate::dev::{self, Dev};

/// A cluster of one node, with alice as its admin and the only profile.
pub struct Node(pub Dev);

impl Node {
    pub fn start() -> Self {
        Self(Dev::with_admin("alice"))
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// Starts the node again, and waits until it is ready.
    pub fn resume(&mut self) {
        self.0.control("start n1");
    }

    /// Stops the node, and with it the quorum.
    pub fn stop(&mut self) {
        self.0.control("stop n1");
    }

    pub fn command(&self, program: &str) -> Command {
        self.0.command(program)
    }

    /// Runs a line in a shell in which `unibusctl` is called `u`.
    pub fn shell(&self, line: &str) -> Said {
        let script = format!("u() {{ unibusctl \"$@\"; }}; {line}");
        Said::of(self.0.sh(&script))
    }

    /// Runs `unibusctl`, which must succeed.
    #[track_caller]
    pub fn ok(&self, line: &str) -> String {
        let said = self.shell(&format!("u {line}"));
        assert_eq!(said.code, Some(0), "{line}: {}", said.err);
        said.out
    }

    /// Creates a plaintext room with a message for each word, and a consumer `w` from its beginning.
    pub fn room(&self, subject: &str, words: &str) {
        self.ok(&format!("room create {subject} --plaintext"));
        if !words.is_empty() {
            let said = self.shell(&format!("printf '%s\\n' {words} | u pub {subject} --lines"));
            assert_eq!(said.code, Some(0), "{}", said.err);
        }
        self.ok(&format!("consumer put {subject} w --from earliest"));
    }

    pub fn spawn(&self, arguments: &[&str]) -> Child {
        self.command("unibusctl").args(arguments).spawn().unwrap()
    }
}

/// The result of a command.
#[derive(Debug)]
pub struct Said {
    pub code: Option<i32>,
    pub out: String,
    pub err: String,
}

impl Said {
    pub fn of(output: Output) -> Self {
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        Self { code: output.status.code(), out: text(&output.stdout), err: text(&output.stderr) }
    }
}

/// Waits until `look` returns a value.
#[track_caller]
pub fn until<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let mut found = None;
    dev::until(what, || {
        found = look();
        found.is_some()
    });
    found.unwrap()
}

/// Reads lines until one contains a word, and returns all of them.
pub fn read_until(stream: &mut impl BufRead, word: &str) -> String {
    let mut text = String::new();
    while !text.contains(word) {
        assert!(stream.read_line(&mut text).unwrap() > 0, "expected {word:?}: {text}");
    }
    text
}

pub fn errors_of(child: &mut Child) -> BufReader<std::process::ChildStderr> {
    BufReader::new(child.stderr.take().unwrap())
}

pub fn count_lines(file: &Path) -> usize {
    fs::read_to_string(file).unwrap_or_default().lines().count()
}
