//! The rules of the access log, and the lies that nodes can tell about it.
//!
//! `proto/trust/tests/access.json` has one row for each, and the Go SDK judges the same file. To add one, describe it in
//! `rows.rs`, and run this test with `UPDATE=1`.

mod branches;
mod file;
mod pages;
mod rows;

use file::{Row, Vectors};
use unibus_proto::ended::{EndedKeys, KeyId};
use unibus_proto::v1::AccessHead;
use unibus_trust::access::{AccessError, AccessLog, Departure, Head, Memory, Seals};

use crate::people::CLUSTER;

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/access.json");

#[test]
fn each_row_of_the_file_gets_its_verdict() {
    let vectors: Vectors = crate::file::read_current(FILE, &rows::all());
    let mut wrong = Vec::new();
    for row in &vectors.rows {
        let memory = vectors.memory(row);
        let mut log = AccessLog::new(CLUSTER, Some(vectors.fingerprint(&row.anchor)), memory.clone());
        let seals = if row.is_brief { Seals::Brief } else { Seals::All };
        let taken = row.pages.iter().try_for_each(|page| log.take(vectors.facts.get(page), seals));

        let (verdict, reason) = match taken {
            Err(AccessError::Invalid(reject)) => ("invalid", reject.message),
            Err(AccessError::Contradicts) => ("contradicts", String::new()),
            Ok(()) if log.is_taken_over() => ("taken over", String::new()),
            Ok(()) => (if log.is_ready() { "ready" } else { "not ready" }, String::new()),
        };
        let height = log.head().height;
        if verdict != row.verdict || !reason.contains(&row.reason) || height != row.height {
            let expected = format!("{} at {} ({})", row.verdict, row.height, row.reason);
            wrong.push(format!("{}: found {verdict} at {height} ({reason}), expected {expected}", row.name));
        }
        for (question, expected) in &row.answers {
            let found = vectors.answer(&log, memory.ended.clone(), question).unwrap_or_else(|| "no".into());
            if found != *expected {
                wrong.push(format!("{}: {question}: found {found}, expected {expected}", row.name));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

impl Vectors {
    fn fingerprint(&self, name: &str) -> [u8; 32] {
        hex::decode(&self.keys[name]).unwrap().try_into().unwrap()
    }

    fn id(&self, name: &str) -> KeyId {
        KeyId::of(&hex::decode(&self.keys[name]).unwrap())
    }

    fn memory(&self, row: &Row) -> Memory {
        let head = self.facts.get::<AccessHead>(&row.head).first().map(|head| Head::parse(head).unwrap());
        let mut ended = EndedKeys::default();
        for (name, end) in &row.ended {
            ended.insert(self.id(name), (*end).into());
        }
        let height = row.departure.unwrap_or_default();
        let doubted = row.doubted.iter().map(|name| (self.id(name), height)).collect();
        Memory { head: head.unwrap_or_default(), ended, departure: Departure { height, doubted } }
    }

    fn answer(&self, log: &AccessLog, mut remembered: EndedKeys, question: &str) -> Option<String> {
        let yes = |holds: bool| holds.then(|| "yes".to_owned());
        match question.split(' ').collect::<Vec<_>>()[..] {
            ["root"] => log.root().map(|root| root.user.clone()),
            ["spare"] => log.spare_admin().map(|root| root.user.clone()),
            ["former", key] => yes(log.is_former_root(&self.fingerprint(key))),
            ["certified", key] => log.certified(&self.fingerprint(key)).map(|certified| {
                let mut words = vec![certified.user.to_string()];
                words.extend(certified.is_admin.then(|| "admin".into()));
                words.extend(certified.creates.iter().map(ToString::to_string));
                words.join(" ")
            }),
            ["ended", key] => yes(log.has_ended(self.id(key))),
            ["remembered", key] => {
                log.update_ends(&mut remembered);
                assert!(!log.update_ends(&mut remembered), "a second update changes nothing");
                yes(remembered.has_ended(self.id(key)))
            }
            ["invited", user, key] => yes(log.is_invited(user, &self.fingerprint(key))),
            ["spent", token, key] => yes(log.is_invitation_spent(&self.fingerprint(token), &self.fingerprint(key))),
            ["replaced", user] => log.replaced_key(user).map(|replaced| replaced.by.clone()),
            _ => panic!("the question {question:?} is unknown"),
        }
    }
}
