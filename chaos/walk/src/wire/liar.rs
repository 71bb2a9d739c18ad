//! Nodes that lie. They remember every genuine answer, and have keys of their own, but none of a user.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use http::HeaderMap;
use parking_lot::Mutex;
use prost::Message;
use prost::encoding::WireType;
use prost_types::field_descriptor_proto::Type;
use unibus_proto::v1::{ChallengeResponse, GetDeviceListResponse, RunPlace, SealedBody, SealedRun};
use unibus_sim_node::sim::hub::Endpoint;
use unibus_sim_node::sim::random::{Random, hash_bytes, mix};

use super::schema::{Field, Rpc, Value, edit, split, visit};
use crate::route::{Lie, Place, Tactic, User};

/// Maximum number of false answers in one step. Nodes can always deny service, so lies that never end show nothing.
const LIES_MAX: usize = 40;
/// The number of different values that are remembered of each kind.
const VALUES_MAX: usize = 24;
/// One in this number of fields is altered. With more, the SDK's first check would refuse nearly every answer.
const FIELDS_PER_LIE: u64 = 14;
/// An RPC with at most this number of answers is seldom among the first calls of a step, which other lies hit.
const RARE_CALLS_MAX: usize = 6;
const HOUR_MS: i64 = 3_600_000;
/// The errors of a false time. The smallest is within the tolerance of schedules, and within an invitation's lifetime.
const TIME_ERRORS_MS: [i64; 6] =
    [HOUR_MS / 30, -HOUR_MS / 30, HOUR_MS / 2, -HOUR_MS / 2, 480 * HOUR_MS, -480 * HOUR_MS];
const MESSAGE_HEADER: &str = "grpc-message";

/// The outcome of a call that no node has seen.
pub enum Forgery {
    Answer(Bytes),
    Refusal(HeaderMap),
}

struct Exchange {
    rpc: &'static str,
    question: Bytes,
    answer: Bytes,
}

pub struct Liar {
    /// The route has a lie, so genuine answers are recorded.
    pub is_listening: bool,
    /// The lie that is being told.
    pub lie: Option<Lie>,
    /// The RPC of each false answer of this step, with the altered fields.
    pub told: Vec<String>,
    /// A well-signed device list for each user, under a key of the liar.
    pub impostors: BTreeMap<Bytes, GetDeviceListResponse>,
    /// The number of single messages and records that were altered by [`Tactic::Runs`].
    pub altered_in_runs: usize,
    /// No lie so far has had another tactic.
    pub has_altered_only_runs: bool,
    calls: u64,
    random: Random,
    exchanges: Vec<Exchange>,
    /// The number of exchanges after each step.
    moments: Vec<usize>,
    /// The moments at which a stranger held a subject.
    squats: Vec<usize>,
    refusals: Vec<HeaderMap>,
    /// Genuine values, by message type or else by field name.
    values: BTreeMap<&'static str, Vec<Value>>,
    /// The answer to the last genuine sign-in of each program.
    sign_ins: BTreeMap<Endpoint, Bytes>,
    /// The programs that were made to sign in again in this step.
    signed_out: BTreeSet<Endpoint>,
    /// The answers that a step has chosen, by RPC and question. Without a question, one answers all calls of its RPC.
    script: BTreeMap<(&'static str, Option<Bytes>), Bytes>,
    /// The requests of the unary calls, for a step that has a liar of its own.
    overheard: Option<Vec<(&'static str, Bytes)>>,
}

fn kind_of(field: &'static Field) -> &'static str {
    if field.kind == Type::Message { &field.type_name } else { &field.name }
}

/// The first field of a request, which names the room or the user that it is about.
fn topic(question: &Bytes) -> Option<Vec<Value>> {
    split(question.clone()).remove(&1)
}

fn is_lookup(rpc: &Rpc) -> bool {
    ["Get", "List", "Read", "Find", "FetchRange", "Subscribe"].iter().any(|verb| rpc.name.starts_with(verb))
}

impl Liar {
    pub fn new(is_listening: bool) -> Self {
        Self {
            is_listening,
            lie: None,
            told: Vec::new(),
            impostors: BTreeMap::new(),
            altered_in_runs: 0,
            has_altered_only_runs: true,
            calls: 0,
            random: Random::stream(0, "liar", 0),
            exchanges: Vec::new(),
            moments: vec![0],
            squats: Vec::new(),
            refusals: Vec::new(),
            values: BTreeMap::new(),
            sign_ins: BTreeMap::new(),
            signed_out: BTreeSet::new(),
            script: BTreeMap::new(),
            overheard: None,
        }
    }

    /// A liar for one step, which tells only the lies that the step chooses.
    pub fn shared() -> Arc<Mutex<Self>> {
        Arc::new(Mutex::new(Self { overheard: Some(Vec::new()), ..Self::new(true) }))
    }

    /// Answers each lookup as the nodes first answered it to the programs of the `past` liar.
    pub fn replay(&mut self, past: &Self) {
        for Exchange { rpc, question, answer } in past
            .exchanges
            .iter()
            .rev()
            .filter(|it| it.rpc.starts_with("Get") || matches!(it.rpc, "ReadRoster" | "ReadAccess"))
        {
            self.script.insert((rpc, Some(question.clone())), answer.clone());
        }
    }

    /// Gives all calls of an RPC this answer.
    pub fn forge(&mut self, rpc: &'static str, answer: Bytes) {
        self.script.insert((rpc, None), answer);
    }

    /// The last genuine answer of an RPC; empty if there was none.
    pub fn last_answer(&self, rpc: &str) -> Bytes {
        self.exchanges.iter().rfind(|it| it.rpc == rpc).map(|it| it.answer.clone()).unwrap_or_default()
    }

    /// The requests of an RPC, whether or not the nodes have accepted them.
    pub fn overheard(&self, rpc: &str) -> Vec<Bytes> {
        self.overheard.iter().flatten().filter(|(name, _)| *name == rpc).map(|(_, request)| request.clone()).collect()
    }

    pub fn begin(&mut self, lie: Lie) {
        self.lie = Some(lie);
        self.has_altered_only_runs &= lie.tactic == Tactic::Runs;
        self.calls = 0;
        self.signed_out.clear();
        self.random = Random::stream(lie.seed, "liar", 0);
    }

    pub fn end_step(&mut self) {
        self.lie = None;
        self.moments.push(self.exchanges.len());
    }

    pub fn note_squat(&mut self) {
        self.squats.push(self.exchanges.len());
    }

    pub fn record_refusal(&mut self, headers: &HeaderMap) {
        // The details of an error have a map in random order, so comparing them would keep a seed from replaying.
        if self.refusals.iter().all(|known| known.get(MESSAGE_HEADER) != headers.get(MESSAGE_HEADER)) {
            self.refusals.push(headers.clone());
        }
    }

    fn active_lie(&self) -> Option<Lie> {
        self.lie.filter(|lie| self.calls >= lie.from_call && self.told.len() < LIES_MAX)
    }

    /// Answers a call in place of the nodes, or changes the question that they are asked.
    pub fn intercept(&mut self, program: Endpoint, rpc: &'static Rpc, question: &mut Bytes) -> Option<Forgery> {
        self.calls += 1;
        self.overheard.iter_mut().for_each(|heard| heard.push((&rpc.name, question.clone())));
        let scripted = |question: Option<Bytes>| self.script.get(&(rpc.name.as_str(), question)).cloned();
        if let Some(answer) = scripted(None).or_else(|| scripted(Some(question.clone()))) {
            return Some(Forgery::Answer(answer));
        }
        let lie = self.active_lie()?;
        let forgery = match lie.tactic {
            Tactic::OtherRoom | Tactic::OtherUser if is_lookup(rpc) => {
                self.redirect(lie.tactic, rpc, question);
                return None;
            }
            // The nodes would refuse claims for a false time, so the program gets its earlier token again.
            Tactic::Time if rpc.name == "SignIn" && self.signed_out.contains(&program) => {
                Forgery::Answer(self.sign_ins[&program].clone())
            }
            Tactic::Refusal if self.random.below(4) == 0 => Forgery::Refusal(self.random.pick(&self.refusals)?.clone()),
            Tactic::Rare if self.is_rare(rpc) && self.random.below(8) == 0 => {
                Forgery::Refusal(self.random.pick(&self.refusals)?.clone())
            }
            _ if rpc.streams_answers => return None,
            Tactic::Replay if self.random.below(6) == 0 => Forgery::Answer(self.any_answer(rpc)?),
            Tactic::Past if is_lookup(rpc) => Forgery::Answer(self.past_answer(lie, rpc, question)?),
            _ => return None,
        };
        self.told.push(rpc.name.clone());
        Some(forgery)
    }

    /// Returns whether a call loses its token on the way, so that its program signs in again and asks for the time.
    pub fn signs_out(&mut self, program: Endpoint, rpc: &Rpc) -> bool {
        self.active_lie().is_some_and(|lie| lie.tactic == Tactic::Time)
            && !matches!(rpc.name.as_str(), "Challenge" | "SignIn")
            && self.sign_ins.contains_key(&program)
            && self.signed_out.insert(program)
    }

    fn redirect(&mut self, tactic: Tactic, rpc: &Rpc, question: &mut Bytes) {
        let names = match tactic {
            Tactic::OtherRoom => [Place::A.name(), Place::B.name()],
            _ => [User::Bob.name(), User::Cy.name()],
        };
        let names = names.map(|name| Value::Bytes(name.into()));
        *question = edit(&rpc.request, question, &mut |_, _, values| {
            for value in values {
                if let Some(at) = names.iter().position(|name| name == value) {
                    *value = names[1 - at].clone();
                    self.told.push(rpc.name.clone());
                }
            }
        });
    }

    fn is_rare(&self, rpc: &Rpc) -> bool {
        self.exchanges.iter().filter(|it| it.rpc == rpc.name).count() <= RARE_CALLS_MAX
    }

    fn any_answer(&mut self, rpc: &Rpc) -> Option<Bytes> {
        let earlier: Vec<_> = self.exchanges.iter().filter(|it| it.rpc == rpc.name).collect();
        Some(self.random.pick(&earlier)?.answer.clone())
    }

    /// The last answer before a moment, which is the same for all calls of a lie, so that they agree with each other.
    fn past_answer(&self, lie: Lie, rpc: &Rpc, question: &Bytes) -> Option<Bytes> {
        let mut random = Random::stream(lie.seed, "moment", 0);
        let moments = if self.squats.is_empty() || random.below(2) == 0 { &self.moments } else { &self.squats };
        let earlier = self.exchanges[..*random.pick(moments)?].iter().filter(|it| it.rpc == rpc.name);
        let same = earlier.clone().rfind(|it| it.question == question);
        Some(same.or_else(|| earlier.clone().rfind(|it| topic(&it.question) == topic(question)))?.answer.clone())
    }

    /// Records a genuine answer, or one message of a stream, and returns what the program gets.
    pub fn pass(&mut self, program: Endpoint, rpc: &'static Rpc, question: &Bytes, answer: Bytes) -> Bytes {
        self.record(rpc, question, &answer);
        if rpc.name == "SignIn" {
            self.sign_ins.insert(program, answer.clone());
        }
        let Some(lie) = self.active_lie() else { return answer };
        let mut altered = Vec::new();
        let told = match lie.tactic {
            Tactic::Replay if self.random.below(6) == 0 => self.any_answer(rpc).unwrap_or_default(),
            Tactic::Time if rpc.name == "Challenge" && self.signed_out.contains(&program) => misdate(lie, &answer),
            Tactic::Impostor => self.impersonate(rpc, question, &answer),
            Tactic::Runs => edit(&rpc.response, &answer, &mut |message, field, values| {
                let changed = match (message, field.name.as_str(), values.first()) {
                    ("StoredMessage", "body", Some(body)) => self.graft(body).map(|it| it.encode_to_vec()),
                    ("StoredRun", "sealed", Some(record)) => self.rearrange(record).map(|it| it.encode_to_vec()),
                    _ => None,
                };
                if let Some(changed) = changed {
                    *values = vec![Value::Bytes(changed.into())];
                    self.altered_in_runs += 1;
                    altered.push(format!("{message}.{}", field.name));
                }
            }),
            Tactic::Rare if !self.is_rare(rpc) => return answer,
            Tactic::Fields | Tactic::Noise | Tactic::Rare | Tactic::Policy => {
                let salt =
                    if matches!(lie.tactic, Tactic::Noise | Tactic::Rare) { self.random.next_u64() } else { lie.seed };
                edit(&rpc.response, &answer, &mut |message, field, values| {
                    let name = format!("{message}.{}", field.name);
                    if is_chosen(lie.tactic, salt, &name) {
                        self.alter(field, values);
                        altered.push(name);
                    }
                })
            }
            _ => return answer,
        };
        if split(told.clone()) != split(answer) {
            altered.sort();
            altered.dedup();
            self.told.push([vec![rpc.name.clone()], altered].concat().join(" "));
        }
        told
    }

    fn record(&mut self, rpc: &'static Rpc, question: &Bytes, answer: &Bytes) {
        self.exchanges.push(Exchange { rpc: &rpc.name, question: question.clone(), answer: answer.clone() });
        visit(&rpc.response, answer, &mut |field, value| {
            let known = self.values.entry(kind_of(field)).or_default();
            if !known.contains(value) {
                if known.len() == VALUES_MAX {
                    known.swap_remove(self.random.below(VALUES_MAX as u64) as usize);
                }
                known.push(value.clone());
            }
        });
    }

    /// Shows the liar's key and devices wherever an answer describes a user who has an impostor.
    fn impersonate(&self, rpc: &Rpc, question: &Bytes, answer: &Bytes) -> Bytes {
        let impostor_of = |values: &[Value]| match values {
            [Value::Bytes(user)] => self.impostors.get(user),
            _ => None,
        };
        if rpc.name == "GetDeviceList" {
            let impostor = topic(question).and_then(|user| impostor_of(&user));
            return impostor.map_or(answer.clone(), |impostor| impostor.encode_to_vec().into());
        }
        let mut current: Option<&GetDeviceListResponse> = None;
        edit(&rpc.response, answer, &mut |message, field, values| match (message, field.name.as_str(), current) {
            ("User", "handle", _) => current = impostor_of(values),
            ("User", "user_key", Some(impostor)) => *values = vec![Value::Bytes(impostor.user_key.clone())],
            ("AudienceMember", "devices", Some(impostor)) => {
                *values = vec![Value::Bytes(impostor.encode_to_vec().into())];
            }
            _ => {}
        })
    }

    /// Gives every second message of a run a part of another one. Returns `None` for a message that stays as it is.
    fn graft(&mut self, body: &Value) -> Option<SealedBody> {
        let (sealed, place) = message_of_run(body)?;
        let others = self.values.get("body")?.iter().filter(|other| *other != body);
        let donors: Vec<_> = others.filter_map(message_of_run).collect();
        let (donor, donated) = self.random.pick(&donors)?.clone();
        Some(match self.random.below(16) {
            0 => donor,
            1 => SealedBody { attached: donor.attached, ..sealed },
            2 => SealedBody { attached: donor.attached, run: Some(donated), ..sealed },
            3 => SealedBody { ciphertext: sealed.ciphertext, ..donor },
            4 => {
                let run = Some(RunPlace { position: donated.position, ..place });
                SealedBody { attached: donor.attached, run, ..sealed }
            }
            5 => SealedBody { run: Some(RunPlace { salt: donated.salt, ..place }), ..sealed },
            6 => SealedBody { run: Some(RunPlace { path: donated.path, ..place }), ..sealed },
            7 => SealedBody { run: None, ..sealed },
            _ => return None,
        })
    }

    /// Changes the messages of most records, but not their number. Returns `None` for a record that stays as it is.
    fn rearrange(&mut self, record: &Value) -> Option<SealedRun> {
        let mut run = record_in(record)?;
        let donors: Vec<_> = self.values.get("sealed")?.iter().filter_map(record_in).collect();
        let donor = self.random.pick(&donors)?.clone();
        let donated = self.random.pick(&donor.items)?.clone();
        let at = self.random.below(run.items.len() as u64) as usize;
        match self.random.below(8) {
            0 => run.head = donor.head,
            1 => run.items.reverse(),
            2 => run.items.rotate_left(1),
            3 => run.items[at] = donated,
            4 => run.items[at].headers = donated.headers,
            5 => run.items[at].ciphertext.clear(),
            _ => return None,
        }
        Some(run)
    }

    fn alter(&mut self, field: &'static Field, values: &mut Vec<Value>) {
        let at = self.random.below(values.len().max(1) as u64) as usize;
        let other = self.other_value(field, values.get(at));
        match self.random.below(6) {
            _ if values.is_empty() => values.push(other),
            0 => drop(values.remove(at)),
            1 if field.is_repeated => values.truncate(at),
            2 if field.is_repeated => values.reverse(),
            3 if field.is_repeated => values.insert(at, other),
            4 if field.is_repeated => values.insert(at, values[at].clone()),
            _ => values[at] = other,
        }
    }

    /// A value in place of the `genuine` one: mostly one that other answers had, or else an extreme.
    fn other_value(&mut self, field: &'static Field, genuine: Option<&Value>) -> Value {
        let known = self.values.get(kind_of(field)).into_iter().flatten();
        let others: Vec<_> = known.filter(|value| Some(*value) != genuine).collect();
        let other = self.random.pick(&others).copied();
        let number_in = |value: Option<&Value>| if let Some(Value::Number(_, number)) = value { *number } else { 0 };
        let number = number_in(genuine);

        let wire_type = match field.kind {
            Type::Message | Type::Bytes | Type::String => {
                return match other {
                    Some(other @ Value::Bytes(_)) if self.random.below(8) > 0 => other.clone(),
                    _ if field.kind == Type::Message => Value::Bytes(Bytes::new()),
                    _ => Value::Bytes("x".into()),
                };
            }
            Type::Bool => return Value::Number(WireType::Varint, number ^ 1),
            Type::Enum => return Value::Number(WireType::Varint, self.random.below(5)),
            Type::Fixed64 | Type::Sfixed64 | Type::Double => WireType::SixtyFourBit,
            Type::Fixed32 | Type::Sfixed32 | Type::Float => WireType::ThirtyTwoBit,
            _ => WireType::Varint,
        };
        let choices = [number.saturating_add(1), number.saturating_sub(1), number_in(other), u64::MAX];
        Value::Number(wire_type, choices[self.random.below(4) as usize])
    }
}

/// Decodes the body of a message that belongs to a run, and returns it with its place.
fn message_of_run(body: &Value) -> Option<(SealedBody, RunPlace)> {
    let Value::Bytes(body) = body else { return None };
    let sealed = SealedBody::decode(body.clone()).ok()?;
    let place = sealed.run.clone()?;
    Some((sealed, place))
}

fn record_in(value: &Value) -> Option<SealedRun> {
    let Value::Bytes(record) = value else { return None };
    SealedRun::decode(record.clone()).ok().filter(|run| !run.items.is_empty())
}

/// A challenge with a false time, whose error is the same for all calls of a lie.
fn misdate(lie: Lie, challenge: &Bytes) -> Bytes {
    let genuine = ChallengeResponse::decode(challenge.clone()).expect("a node has encoded it");
    let error_ms = TIME_ERRORS_MS[lie.seed as usize % TIME_ERRORS_MS.len()];
    ChallengeResponse { now_ms: genuine.now_ms.saturating_add_signed(error_ms), ..genuine }.encode_to_vec().into()
}

fn is_chosen(tactic: Tactic, salt: u64, field: &str) -> bool {
    let hash = mix(salt ^ hash_bytes(field.as_bytes()));
    match (tactic, field) {
        (Tactic::Policy, "RoomPolicy.encrypt") => !hash.is_multiple_of(3),
        (Tactic::Policy, "RoomPolicy.share_history" | "RoomPolicy.sign" | "Room.keyrings" | "Room.guests") => {
            hash.is_multiple_of(3)
        }
        (Tactic::Policy, _) => false,
        // Half of the answers stay as they are, so that a step gets past its first calls.
        (Tactic::Noise | Tactic::Rare, _) if salt.is_multiple_of(2) => false,
        (Tactic::Rare, _) => hash.is_multiple_of(3),
        _ => hash.is_multiple_of(FIELDS_PER_LIE),
    }
}
