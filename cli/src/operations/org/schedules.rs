//! Repeating schedules in the organisation file. A one-time schedule is just a message that has not been published yet,
//! so `export` does not list it and `apply` does not remove it.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};
use unibus_client::Client;
use unibus_client::state::{Entry, StateKind, When};
use unibus_proto::subject::Subject;
use unibus_proto::v1::timetable::Times;
use unibus_proto::v1::{self, Header, StateContent, StateTerms, WriteStateRequest};

use super::file::{Org, age, is_false, is_zero};
use crate::base::exit::{Failure, Result};
use crate::base::summary::Remark;
use crate::base::time::{exact_duration, now_ms};
use crate::base::warning::WarningCode;
use crate::operations::state::schedules::{ZONE_RULES_REPLACED, has_other_zone_rules};
use crate::operations::state::state_of;
use crate::operations::state::times::{ZONE_DEFAULT, describe_times, describe_upcoming};
use crate::session::During;

/// A repeating schedule in the organisation file. If the file gives no body, the schedule keeps its body in the
/// cluster, and also its headers unless the file gives some.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Schedule {
    /// The period in milliseconds, or 0 if the schedule has a cron expression.
    #[serde(with = "age", skip_serializing_if = "is_zero")]
    every: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    cron: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    zone: Option<String>,
    /// The headers of the scheduled messages, as pairs of name and value.
    #[serde(deserialize_with = "pairs", skip_serializing_if = "Vec::is_empty")]
    headers: Vec<(String, String)>,
    #[serde(skip_serializing_if = "Option::is_none")]
    body: Option<String>,
    /// The body in base64, for a body that is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    body_base64: Option<String>,
    /// True if the schedule has stopped firing. `apply` then skips it, because its author may have been revoked.
    #[serde(skip_serializing_if = "is_false")]
    suspended: bool,
    /// True if this schedule was read from the cluster, and its stored time zone rules differ from this machine's.
    #[serde(skip)]
    has_other_zone_rules: bool,
}

/// Deserialises headers as pairs of strings. TOML's own tuple deserialiser would silently drop any third element.
fn pairs<'de, D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Vec<(String, String)>, D::Error> {
    let pair = |texts: Vec<String>| match <[String; 2]>::try_from(texts) {
        Ok([name, value]) => Ok((name, value)),
        Err(texts) => Err(D::Error::custom(format!(
            r#"found a header of length {}, expected pairs of name and value, as in [["a", "1"], ["b", "2"]]"#,
            texts.len()
        ))),
    };
    Vec::<Vec<String>>::deserialize(deserializer)?.into_iter().map(pair).collect()
}

impl Schedule {
    /// Converts a schedule of the cluster to its form in the file. Returns `None` if the schedule does not repeat.
    fn of(entry: &Entry) -> Option<Self> {
        let mut schedule = match entry.when()?.timetable().times.clone()? {
            Times::EveryMs(every) => Self { every, ..Self::default() },
            Times::Calendar(it) => Self { cron: Some(it.expression), zone: Some(it.zone), ..Self::default() },
            Times::AfterMs(_) | Times::AtMs(_) => return None,
        };
        schedule.suspended = entry.suspended().is_some();
        schedule.has_other_zone_rules = has_other_zone_rules(entry);
        if let Ok(body) = entry.value() {
            schedule.headers = entry.headers().iter().map(|it| (it.name.clone(), it.value.clone())).collect();
            match std::str::from_utf8(body) {
                Ok(text) => schedule.body = Some(text.into()),
                Err(_) => schedule.body_base64 = Some(BASE64.encode(body)),
            }
        }
        Some(schedule)
    }

    /// Checks a schedule of the file by the rules of the nodes.
    pub fn check(&self, name: &str) -> std::result::Result<(), String> {
        let place = |why: &str| format!("schedule {name:?}: {why}");
        if self.body.is_some() && self.body_base64.is_some() {
            return Err(place("found `body` and `body_base64`, expected one of them"));
        }
        if self.body_base64.is_some() && self.decode_body().is_none() {
            return Err(place("`body_base64` is not base64"));
        }

        let timetable = self.compile_timing().map_err(|why| place(&why))?.timetable().clone();
        let headers = self.headers.iter().cloned().map(|(name, value)| Header { name, value }).collect();
        let terms = StateTerms { timetable: Some(timetable), headers, ..StateTerms::default() };
        let body = self.decode_body().unwrap_or_default().into();
        let request = WriteStateRequest {
            kind: StateKind::Schedule.into(),
            name: name.into(),
            content: Some(StateContent { terms: Some(terms), body, ..StateContent::default() }),
            ..WriteStateRequest::default()
        };
        unibus_proto::validate::check_write(&request).map_err(|reject| reject.message)
    }

    fn compile_timing(&self) -> std::result::Result<When, String> {
        match (self.every, &self.cron, &self.zone) {
            (0, Some(expression), _) => When::cron(expression, self.zone(), now_ms()).map_err(|error| error.message),
            (1.., None, None) => Ok(When::every(Duration::from_millis(self.every))),
            _ => Err("expected either `every`, or `cron` with an optional `zone`".into()),
        }
    }

    fn zone(&self) -> &str {
        self.zone.as_deref().unwrap_or(ZONE_DEFAULT)
    }

    fn decode_body(&self) -> Option<Vec<u8>> {
        self.body.clone().map(String::into_bytes).or_else(|| BASE64.decode(self.body_base64.as_ref()?).ok())
    }

    fn has_same_times_as(&self, known: &Self) -> bool {
        (self.every, &self.cron, self.zone()) == (known.every, &known.cron, known.zone())
    }

    fn has_same_fields_as(&self, known: &Self) -> bool {
        let has_body = self.decode_body().is_none_or(|body| Some(body) == known.decode_body());
        self.has_same_times_as(known) && has_body && *self.headers_beside(known) == known.headers
    }

    /// Returns the headers that the file asks for, given the cluster's version of the schedule.
    fn headers_beside<'a>(&'a self, known: &'a Self) -> &'a [(String, String)] {
        if self.headers.is_empty() && self.decode_body().is_none() { &known.headers } else { &self.headers }
    }

    /// Returns the notes and warnings about applying this schedule over `known`, its present state. `what` names the
    /// schedule in those messages.
    pub fn notes(&self, known: Option<&Self>, what: &str) -> Vec<Remark> {
        let warning = |code: WarningCode, text: &str| Remark::Warning(code.with(format!("{what}: {text}")));
        if self.suspended {
            return Vec::new();
        }
        if let Some(known) = known.filter(|known| self.has_same_times_as(known)) {
            let replaced = || warning(WarningCode::ZoneRulesDiffer, ZONE_RULES_REPLACED);
            return Vec::from_iter(known.has_other_zone_rules.then(replaced));
        }

        let (Ok(when), Ok(_)) = (self.compile_timing(), self.change_from(known)) else { return Vec::new() };
        let mut times = describe_times(&when);
        if let Some(before) = known.and_then(|known| known.compile_timing().ok()) {
            times = format!("{times} instead of {}", describe_times(&before));
        }
        let upcoming = describe_upcoming(&when, when.timetable().next_after(now_ms()));
        let mut notes = vec![Remark::Note(format!("note: {what}: {times}; upcoming: {upcoming}"))];
        notes.extend(when.warnings().iter().map(|text| warning(WarningCode::CronAmbiguous, text)));
        notes
    }

    /// Returns the reason if `apply` skips this schedule because the file says `suspended = true`, and the schedule in
    /// the cluster (`known`) is missing or different. `None` if the two agree.
    fn explain_skip_if_suspended(&self, known: Option<&Self>) -> Option<&'static str> {
        Some(match known {
            None => "it is not created, because it has `suspended = true`; to create it, delete that line",
            Some(known) if !known.suspended => {
                "it keeps firing, because `suspended = true` only makes apply skip its table; to stop it, run \
                 `unibusctl schedule remove ROOM NAME`, and otherwise delete that line"
            }
            Some(known) if !self.has_same_fields_as(known) => {
                "its changes are skipped, because it has `suspended = true`; to resume it with them, delete that line"
            }
            Some(_) => return None,
        })
    }

    /// Returns the schedule that must be written so that the cluster's version (`known`) matches the file's. If the
    /// file gives no body, that of `known` is used. Returns `None` if no change is needed, and an error with the reason
    /// if the change is impossible.
    pub fn change_from(&self, known: Option<&Self>) -> std::result::Result<Option<Self>, &'static str> {
        let is_same = |known: &Self| self.has_same_fields_as(known) && !known.suspended && !known.has_other_zone_rules;
        if self.suspended {
            return self.explain_skip_if_suspended(known).map_or(Ok(None), Err);
        }
        if known.is_some_and(is_same) {
            return Ok(None);
        }
        if self.decode_body().is_some() {
            return Ok(Some(self.clone()));
        }
        match known {
            None => Err("it is new, and the file has no body for it; add `body`, or use `export --with-bodies`"),
            // Putting it would sign a body that nobody has looked at since its author lost access.
            Some(known) if known.suspended => Err("it is suspended; to resume it, give its `body` in the file"),
            Some(known) if known.decode_body().is_none() => {
                Err("this device cannot read its body; add `body` to the file")
            }
            Some(known) => Ok(Some(Self {
                headers: self.headers_beside(known).to_vec(),
                body: known.body.clone(),
                body_base64: known.body_base64.clone(),
                ..self.clone()
            })),
        }
    }

    /// Lists what putting this result of [`change_from`](Self::change_from) changes in `known`, such as `every 8d, body`.
    /// The body and the headers may be secret, so the list has only their names.
    pub fn describe_differences(&self, known: &Self) -> String {
        let has_new_zone = self.cron.is_some() && self.zone() != known.zone();
        let has_new_zone_rules = self.cron.is_some() && !has_new_zone && known.has_other_zone_rules;
        let differences = [
            (self.every > 0 && self.every != known.every).then(|| format!("every {}", exact_duration(self.every))),
            self.cron.as_ref().filter(|_| self.cron != known.cron).map(|cron| format!("cron {cron:?}")),
            has_new_zone.then(|| format!("zone {:?}", self.zone())),
            has_new_zone_rules.then(|| "zone rules".to_owned()),
            (self.headers != known.headers).then(|| "headers".to_owned()),
            (self.decode_body() != known.decode_body()).then(|| "body".to_owned()),
            known.suspended.then(|| "resumed".to_owned()),
        ];
        differences.into_iter().flatten().collect::<Vec<_>>().join(", ")
    }

    /// Creates or replaces this schedule under `name` in the room `subject`. `step` begins any error message.
    pub async fn put(&self, client: &Client, subject: &Subject, name: &str, step: &str) -> Result<()> {
        let when = self.compile_timing().map_err(Failure::local)?;
        let write = state_of(client, subject).await?.schedule(name, when, self.decode_body().unwrap_or_default());
        self.headers.iter().fold(write, |write, (name, value)| write.header(name, value)).await.map(drop).during(step)
    }
}

/// The repeating schedules of a room, with the bodies that this device can read.
pub async fn read_repeating_schedules(client: &Client, room: &v1::Room) -> Result<BTreeMap<String, Schedule>> {
    let subject: Subject = room.subject.parse().map_err(|error| Failure::local(format!("{error}")))?;
    let step = format!("schedules of {subject}");
    if !client.has_state(room, StateKind::Schedule).await.during(&step)? {
        return Ok(BTreeMap::new());
    }
    let found = state_of(client, &subject).await?.list_of(StateKind::Schedule, "").await.during(step)?;
    Ok(found.entries.iter().filter_map(|entry| Some((entry.name.clone(), Schedule::of(entry)?))).collect())
}

/// Removes the bodies and headers of encrypted rooms' schedules from an export. An empty message stays, because the nodes
/// can tell that it is empty anyway.
pub fn omit_secret_bodies(org: &mut Org) {
    let rooms = org.rooms.iter_mut().flatten().filter(|(_, room)| room.policy().encrypt);
    for (_, schedule) in rooms.flat_map(|(_, room)| room.schedules.iter_mut().flatten()) {
        schedule.body.take_if(|body| !body.is_empty() || !schedule.headers.is_empty());
        schedule.headers.clear();
        schedule.body_base64 = None;
    }
}

/// The number of schedules that have no body in the file.
pub fn count_without_body(org: &Org) -> usize {
    let schedules = org.rooms.iter().flatten().flat_map(|(_, room)| room.schedules.iter().flatten());
    schedules.filter(|(_, schedule)| schedule.decode_body().is_none()).count()
}
