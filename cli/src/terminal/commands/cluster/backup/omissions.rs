//! Collects the items that `backup extract` leaves out, and turns them into warnings and the exit code.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use unibus_proto::subject::Subject;

use crate::base::exit::{Failure, Result};
use crate::base::output::{Output, count};
use crate::base::warning::WarningCode;

/// Maximum number of names that one warning lists.
const LISTED_NAMES_MAX: usize = 20;

/// The items that the original room had and its copy lacks, grouped by their kind and the reason.
#[derive(Default)]
pub struct Omissions(BTreeMap<(&'static str, &'static str), Group>);

#[derive(Default)]
struct Group {
    count: u64,
    /// Empty for items that have no names.
    names: Vec<String>,
}

impl Omissions {
    /// Records that the item `name` is not copied. `noun` is its kind, and `why` completes the warning, as in "left out
    /// 1 consumer whose user is missing".
    pub fn note(&mut self, noun: &'static str, why: &'static str, name: &str) {
        let group = self.0.entry((noun, why)).or_default();
        group.count += 1;
        group.names.push(name.into());
    }

    /// Like [`note`](Self::note), for any number of items without names.
    pub fn count(&mut self, noun: &'static str, why: &'static str, count: u64) {
        if count > 0 {
            self.0.entry((noun, why)).or_default().count += count;
        }
    }

    pub fn total(&self) -> u64 {
        self.0.values().map(|group| group.count).sum()
    }

    pub fn to_json(&self) -> Value {
        let describe = |((noun, why), group): (&(&str, &str), &Group)| json!({ "kind": noun, "reason": why, "count": group.count, "names": group.names });
        self.0.iter().map(describe).collect()
    }

    /// Prints a warning for each group, and fails with the exit code for a partial result if there is one.
    pub fn report(&self, new: &Subject, out: Output) -> Result<()> {
        for ((noun, why), Group { count: number, names }) in &self.0 {
            let listed = match names.len() {
                0 => String::new(),
                1..=LISTED_NAMES_MAX => format!(": {}", names.join(", ")),
                _ => format!(": {}, ...", names[..LISTED_NAMES_MAX].join(", ")),
            };
            out.warn(WarningCode::LeftOut.with(format!("left out {} {why}{listed}", count(*number, noun))));
        }
        if self.0.is_empty() {
            return Ok(());
        }
        Err(Failure::local(format!(
            "{new} is ready for use, but lacks {} of the original",
            count(self.total(), "item")
        ))
        .remedy("add what you still need, with `room member add`, `room member share --all-history` or `schedule put`")
        .partly())
    }
}
