//! Computes the changes that turn a cluster's present state into the state that an organisation file describes.

use std::collections::BTreeSet;
use std::fmt;

use clap::ValueEnum;
use unibus_proto::id::Handle;
use unibus_proto::limits::MESSAGE_ID_LIFETIME;
use unibus_proto::v1::RetentionSettings;

use super::check;
use super::file::{Consumer, GrantedRight, Grants, MemberRole, Org, Role, Room, Table, User, entries, get};
use super::filters::{self, ScopedConsumer};
use super::schedules::Schedule;
use crate::base::summary::Remark;
use crate::base::time::exact_duration;
use crate::operations::rooms::describe_retention;
use crate::operations::rooms::impact::keeps_less;

/// Things that `apply` removes only when told.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Removal {
    /// Users (their access is revoked)
    Users,
    /// Grants
    Grants,
    /// Rooms with all their messages
    Rooms,
    /// Members of rooms
    Members,
    /// Your consumers, in rooms and over filters
    Consumers,
    /// Messages that a stricter retention limit in the file would delete, and ids that a shorter `id_window` would forget
    Messages,
    /// Repeating schedules of rooms
    Schedules,
}

impl fmt::Display for Removal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().as_ref().map_or("", |value| value.get_name()))
    }
}

/// One change that `apply` makes to the cluster.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "each says what it does")]
pub enum Change {
    AddUser { user: String, key: [u8; 32], role: Role },
    SetRole { user: String, role: Role },
    Reinstate { user: String },
    Revoke { user: String },
    Grant { to: String, filter: String, rights: Vec<GrantedRight> },
    Withdraw { from: String, filter: String, rights: Vec<GrantedRight> },
    RoomQuota { filter: String, size: u64 },
    UserQuota { rooms: u64 },
    PutFilter { filter: String, name: String, consumer: Consumer, is_new: bool },
    RemoveFilter { filter: String, name: String },
    CreateRoom { subject: String, room: Room },
    UpdateRoom { subject: String, room: Room, result: String },
    RemoveRoom { subject: String },
    AddMember { subject: String, user: String, role: MemberRole },
    SetMember { subject: String, user: String, role: MemberRole },
    RemoveMember { subject: String, user: String },
    PutConsumer { subject: String, name: String, consumer: Consumer, differences: Option<Consumer> },
    RemoveConsumer { subject: String, name: String },
    PutSchedule { subject: String, name: String, schedule: Schedule, differences: Option<String> },
    RemoveSchedule { subject: String, name: String },
}

/// The differences between a cluster and an organisation file: the changes to make, and the differences that will
/// remain.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// The changes to make, in a workable order: for example, a user is added before becoming a room's member.
    pub changes: Vec<Change>,
    /// The differences that `apply` cannot resolve, each with the reason or with the command that a person must run.
    pub unresolved: Vec<String>,
    /// The objects that exist in the cluster but not in the file, and are kept because `--remove` does not name their
    /// kind.
    pub kept: Vec<(Removal, String)>,
    /// The TOML tables that are missing from the file altogether. Their objects stay in the cluster even though
    /// `--remove` names their kind.
    pub missing_tables: Vec<String>,
    /// Notes on the meaning of changes, and warnings about the file.
    pub notes: Vec<Remark>,
}

impl Plan {
    /// Plans the changes that turn the cluster's `present` state, as the user `me` sees it, into the `wanted` one.
    /// Objects are removed only if their kind is in `allowed_removals`. Revoked users get their access back only if
    /// they are in `users_to_reinstate`.
    pub fn of(
        present: &Org,
        wanted: &Org,
        allowed_removals: &[Removal],
        users_to_reinstate: &[Handle],
        me: &str,
    ) -> Self {
        let mut plan =
            PlanBuilder { plan: Self::default(), removals: Vec::new(), allowed_removals, users_to_reinstate, me };
        plan.plan_users(&present.users, &wanted.users);
        plan.plan_grants(&present.grants, &wanted.grants);
        plan.plan.changes.extend(wanted.quotas.changes_to(&present.quotas));
        // Filters come before rooms, whose tables may override the settings that a filter gives them.
        let mut present = present.clone();
        plan.plan_filter_consumers(&mut present, wanted);
        plan.plan_rooms(&present, wanted);
        // Dependent things were added last, and go first.
        plan.plan.changes.extend(plan.removals.into_iter().rev());
        plan.plan
    }

    /// Returns the names of the users whom the plan adds.
    pub fn new_users(&self) -> BTreeSet<&str> {
        let names = self.changes.iter().filter_map(|change| match change {
            Change::AddUser { user, .. } => Some(user.as_str()),
            _ => None,
        });
        names.collect()
    }
}

struct PlanBuilder<'a> {
    plan: Plan,
    removals: Vec<Change>,
    allowed_removals: &'a [Removal],
    users_to_reinstate: &'a [Handle],
    me: &'a str,
}

impl PlanBuilder<'_> {
    fn plan_removal(&mut self, kind: Removal, what: String, change: Change) {
        if self.allowed_removals.contains(&kind) {
            self.removals.push(change);
        } else {
            self.plan.kept.push((kind, what));
        }
    }

    /// Returns whether the TOML table `wanted` is present in the file. If it is absent although `--remove` names this
    /// `kind`, its `path` is recorded so that the user can be told why nothing was removed.
    fn has_table<T>(&mut self, wanted: &Table<T>, kind: Removal, path: &str) -> bool {
        if wanted.is_none()
            && self.allowed_removals.contains(&kind)
            && self.plan.missing_tables.last().is_none_or(|last| last != path)
        {
            self.plan.missing_tables.push(path.into());
        }
        wanted.is_some()
    }

    fn plan_users(&mut self, present: &Table<User>, wanted: &Table<User>) {
        for (user, User { key, role, revoked }) in entries(wanted) {
            let user = user.clone();
            let Some(known) = get(present, &user) else {
                if *revoked {
                    continue;
                }
                self.plan.changes.push(Change::AddUser { user, key: *key, role: role.unwrap_or_default() });
                continue;
            };
            let new_role = role.filter(|role| known.role != Some(*role));
            if known.key != *key {
                let why = format!(
                    "the key of user {user} in the file differs from the key in the cluster; to replace the key in \
                     the cluster, run: unibusctl user rekey {user} --key FILE"
                );
                self.plan.unresolved.push(why);
            } else if user == self.me && (new_role.is_some() || known.revoked != *revoked) {
                self.plan.unresolved.push(format!(
                    "you are signed in as {user}, and you cannot change your own access; ask another admin to apply \
                     this change"
                ));
            } else {
                if *revoked && !known.revoked {
                    if self.allowed_removals.contains(&Removal::Users) {
                        self.removals.push(Change::Revoke { user });
                    } else {
                        self.plan.unresolved.push(format!(
                            "user {user} still has access, although the file says `revoked = true`; to revoke the \
                             user, add --remove users"
                        ));
                    }
                    continue;
                }
                if known.revoked && !*revoked {
                    // The file may be older than the revocation, and the key stolen.
                    if !self.users_to_reinstate.iter().any(|named| named.as_str() == user) {
                        self.plan.unresolved.push(format!(
                            "user {user} was revoked and stays revoked, although the file lists the user as active; \
                             either write `revoked = true` in the file, or restore the user's access with --reinstate \
                             {user}"
                        ));
                        continue;
                    }
                    self.plan.changes.push(Change::Reinstate { user: user.clone() });
                }
                if let Some(role) = new_role {
                    self.plan.changes.push(Change::SetRole { user, role });
                }
            }
        }
        for (user, known) in objects_missing_from_file(present, wanted) {
            if !known.revoked && user != self.me && self.has_table(wanted, Removal::Users, "users") {
                self.plan_removal(
                    Removal::Users,
                    format!("access of user {user}"),
                    Change::Revoke { user: user.clone() },
                );
            }
        }
    }

    fn plan_grants(&mut self, present: &Option<Grants>, wanted: &Option<Grants>) {
        for (to, filter, rights) in grant_difference(wanted, present) {
            self.plan.changes.push(Change::Grant { to, filter, rights });
        }
        for (from, filter, rights) in grant_difference(present, wanted) {
            if self.has_table(wanted, Removal::Grants, "grants") {
                let what = format!("a grant to {from} on {filter}");
                self.plan_removal(Removal::Grants, what, Change::Withdraw { from, filter, rights });
            }
        }
    }

    /// Plans the changes to the consumers that are defined for subject filters. Creating or changing one also affects
    /// the matching rooms, and `present` is updated to show that effect.
    fn plan_filter_consumers(&mut self, present: &mut Org, wanted: &Org) {
        for placed in filters::widest_first(wanted) {
            self.plan_filter_put(present, placed);
        }
        for ScopedConsumer { filter, name, .. } in filters::all_filter_consumers(present) {
            let is_listed = filters::find_filter_consumer(wanted, filter, name).is_some();
            if !is_listed && self.has_table(&wanted.consumers, Removal::Consumers, "consumers") {
                self.plan_filter_removal(wanted, filter, name);
            }
        }
    }

    fn plan_filter_put(&mut self, present: &mut Org, ScopedConsumer { filter, name, consumer }: ScopedConsumer<'_>) {
        let known = filters::find_filter_consumer(present, filter, name);
        let is_new = known.is_none();
        let other_key = match known {
            Some(known) => Some(ScopedConsumer { filter, name, consumer: known }).filter(|_| known.key != consumer.key),
            None => filters::consumers_named(present, name)
                .find(|other| filters::covers(filter, other.filter) && other.consumer.key != consumer.key),
        };
        if let Some(other) = other_key.filter(|_| !consumer.key.is_empty()) {
            self.plan.unresolved.push(format!(
                "consumer {name} over {filter}: found the key {:?} in the file and {:?} for {} in the cluster, but the \
                 key cannot be changed after a consumer is created; create another consumer",
                consumer.key, other.consumer.key, other.filter
            ));
            return;
        }

        // Only the settings that differ are sent, because each one replaces the value in all rooms.
        let Some(consumer) = known.map_or_else(|| Some(consumer.clone()), |known| consumer.changes_to(known)) else {
            return;
        };
        filters::put_filter_consumer(present, ScopedConsumer { filter, name, consumer: &consumer });
        self.plan.changes.push(Change::PutFilter { filter: filter.into(), name: name.into(), consumer, is_new });
    }

    fn plan_filter_removal(&mut self, wanted: &Org, filter: &str, name: &str) {
        let listed = filters::consumers_named(wanted, name).find(|other| filters::overlap(filter, other.filter));
        if let Some(listed) = listed.filter(|_| self.allowed_removals.contains(&Removal::Consumers)) {
            self.plan.unresolved.push(format!(
                "consumer {name} over {filter} stays, because removing it would also delete the position of consumer \
                 {name} in {}, which the file lists; either list both, or give up the position with: unibusctl consumer \
                 remove '{filter}' {name}",
                listed.filter
            ));
            return;
        }
        let change = Change::RemoveFilter { filter: filter.into(), name: name.into() };
        self.plan_removal(Removal::Consumers, format!("consumer {name} over {filter}"), change);
    }

    fn plan_rooms(&mut self, present: &Org, wanted: &Org) {
        for (subject, room) in entries(&wanted.rooms) {
            match get(&present.rooms, subject) {
                Some(known) => {
                    if let Err(why) = check::check_settings_fit_room_kind(room, known.policy()) {
                        self.plan.unresolved.push(format!("room {subject}: {why}, or make another room instead"));
                        self.plan_members(subject, &known.members, &room.members);
                        continue;
                    }
                    self.plan_room_policy(subject, known, room);
                    self.plan_members(subject, &known.members, &room.members);
                    self.plan_consumers(subject, &known.consumers, &room.consumers, wanted);
                    self.plan_schedules(subject, &known.schedules, &room.schedules);
                }
                None => {
                    self.plan.changes.push(Change::CreateRoom { subject: subject.clone(), room: room.clone() });
                    let creator = Some([(self.me.to_owned(), MemberRole::Admin)].into());
                    self.plan_members(subject, &creator, &room.members);
                    let given = room.policy().persist.then(|| filters::consumers_inherited_by(present, subject));
                    self.plan_consumers(subject, &given, &room.consumers, wanted);
                    self.plan_schedules(subject, &None, &room.schedules);
                }
            }
        }
        for (subject, _) in objects_missing_from_file(&present.rooms, &wanted.rooms) {
            if self.has_table(&wanted.rooms, Removal::Rooms, "rooms") {
                self.plan_removal(
                    Removal::Rooms,
                    format!("room {subject}"),
                    Change::RemoveRoom { subject: subject.clone() },
                );
            }
        }
    }

    fn plan_room_policy(&mut self, subject: &str, known: &Room, wanted: &Room) {
        let before = known.policy();
        let after = wanted.settings_over(before).policy;
        if (before.encrypt, before.persist) != (after.encrypt, after.persist) {
            self.plan.unresolved.push(format!(
                "room {subject}: `encrypted` and `stored` cannot be changed after a room is created; make another \
                 room instead"
            ));
            return;
        }
        if before.sign != after.sign {
            let why = format!(
                "room {subject}: `signed` cannot be changed after a room is created; make another room instead"
            );
            self.plan.unresolved.push(why);
            return;
        }
        let is_work = wanted.retain_work.unwrap_or(known.is_work());
        let keeps_keys = wanted.forward_secret.is_none_or(|wanted| wanted == known.forward_secret.unwrap_or(false));
        let guests = wanted.guests.filter(|wanted| *wanted != known.guests.unwrap_or(false));
        let id_window = wanted.id_window.filter(|wanted| *wanted != known.id_window.unwrap_or(MESSAGE_ID_LIFETIME));
        if before == after && known.is_work() == is_work && keeps_keys && guests.is_none() && id_window.is_none() {
            return;
        }

        let history = if after.share_history { ", history shared" } else { "" };
        let keys = match wanted.forward_secret {
            Some(true) => ", forward-secret",
            Some(false) => ", keyrings",
            None => "",
        };
        let guests = guests.map_or("", |guests| if guests { ", guests" } else { ", no guests" });
        let ids = id_window.map(|window| format!(", ids for {}", exact_duration(window.as_millis() as u64)));
        let ids = ids.unwrap_or_default();
        let result = format!("{}{history}{keys}{guests}{ids}", describe_retention(&after, is_work));
        let change = Change::UpdateRoom { subject: subject.into(), room: wanted.clone(), result };
        // A stricter retention comes last, so that it keeps the jobs of the consumers that the file adds.
        match keeps_less(&known.described(), RetentionSettings { retention: after.retention, until_acked: is_work }) {
            true => self.removals.push(change),
            false => self.plan.changes.push(change),
        }
    }

    fn plan_members(&mut self, subject: &str, known: &Table<MemberRole>, wanted: &Table<MemberRole>) {
        for (user, role) in entries(wanted) {
            let (subject, user, role) = (subject.to_owned(), user.clone(), *role);
            match get(known, &user) {
                None => self.plan.changes.push(Change::AddMember { subject, user, role }),
                Some(known) if *known == role => {}
                Some(_) if user == self.me => {
                    let why = format!(
                        "you are signed in as {user}, and you cannot change your own role in room {subject}; ask \
                         another admin of the room"
                    );
                    self.plan.unresolved.push(why);
                }
                Some(_) => self.plan.changes.push(Change::SetMember { subject, user, role }),
            }
        }
        for (user, _) in objects_missing_from_file(known, wanted) {
            if user != self.me && self.has_table(wanted, Removal::Members, &format!("rooms.{subject:?}.members")) {
                let change = Change::RemoveMember { subject: subject.into(), user: user.clone() };
                self.plan_removal(Removal::Members, format!("member {user} of room {subject}"), change);
            }
        }
    }

    fn plan_consumers(&mut self, subject: &str, known: &Table<Consumer>, wanted: &Table<Consumer>, file: &Org) {
        for (name, consumer) in entries(wanted) {
            let present = get(known, name);
            let differences = present.and_then(|present| consumer.changes_to(present));
            if let Some(present) = present.filter(|present| !consumer.key.is_empty() && consumer.key != present.key) {
                self.plan.unresolved.push(format!(
                    "consumer {name} of room {subject}: found the key {:?} in the file and {:?} in the cluster, but \
                     the key cannot be changed after a consumer is created; create another consumer",
                    consumer.key, present.key
                ));
            } else if present.is_none() || differences.is_some() {
                self.plan.changes.push(Change::PutConsumer {
                    subject: subject.into(),
                    name: name.clone(),
                    consumer: consumer.clone(),
                    differences,
                });
            }
        }
        let by_filter = filters::consumers_inherited_by(file, subject);
        for (name, _) in objects_missing_from_file(known, wanted).filter(|(name, _)| !by_filter.contains_key(*name)) {
            if self.has_table(wanted, Removal::Consumers, &format!("rooms.{subject:?}.consumers")) {
                let change = Change::RemoveConsumer { subject: subject.into(), name: name.clone() };
                self.plan_removal(Removal::Consumers, format!("consumer {name} of room {subject}"), change);
            }
        }
    }

    fn plan_schedules(&mut self, subject: &str, known: &Table<Schedule>, wanted: &Table<Schedule>) {
        for (name, schedule) in entries(wanted) {
            let present = get(known, name);
            self.plan.notes.extend(schedule.notes(present, &format!("schedule {name:?} of room {subject}")));
            match schedule.change_from(present) {
                Ok(None) => {}
                Ok(Some(schedule)) => self.plan.changes.push(Change::PutSchedule {
                    subject: subject.into(),
                    name: name.clone(),
                    differences: present.map(|present| schedule.describe_differences(present)),
                    schedule,
                }),
                Err(why) => self.plan.unresolved.push(format!("schedule {name:?} of room {subject}: {why}")),
            }
        }
        for (name, _) in objects_missing_from_file(known, wanted) {
            if self.has_table(wanted, Removal::Schedules, &format!("rooms.{subject:?}.schedules")) {
                let change = Change::RemoveSchedule { subject: subject.into(), name: name.clone() };
                self.plan_removal(Removal::Schedules, format!("schedule {name:?} of room {subject}"), change);
            }
        }
    }
}

/// Iterates over the objects that exist in the cluster (`present`) but are not listed in the file (`wanted`).
fn objects_missing_from_file<'a, T>(
    present: &'a Table<T>,
    wanted: &'a Table<T>,
) -> impl Iterator<Item = (&'a String, &'a T)> {
    entries(present).filter(|(name, _)| get(wanted, name).is_none())
}

/// Returns the rights that are in `these` grants but not in `those`, as tuples of user or role, filter and rights.
fn grant_difference(these: &Option<Grants>, those: &Option<Grants>) -> Vec<(String, String, Vec<GrantedRight>)> {
    let none = BTreeSet::new();
    let mut beyond = Vec::new();
    for (principal, filters) in entries(these) {
        for (filter, rights) in filters {
            let others = get(those, principal).and_then(|filters| filters.get(filter)).unwrap_or(&none);
            let rights: Vec<_> = rights.difference(others).copied().collect();
            if !rights.is_empty() {
                beyond.push((principal.clone(), filter.clone(), rights));
            }
        }
    }
    beyond
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    const ALL: [Removal; 5] = [Removal::Users, Removal::Grants, Removal::Rooms, Removal::Members, Removal::Consumers];

    /// The base point of Ed25519, which is a usable key.
    fn key() -> String {
        format!("58{}", "66".repeat(31))
    }

    fn table<T>(table: &mut Table<T>) -> &mut BTreeMap<String, T> {
        table.get_or_insert_default()
    }

    fn org() -> Org {
        let key = key();
        let text = format!(
            r#"
            [users]
            alice = {{ key = "{key}", role = "admin" }}
            bob = {{ key = "{key}" }}
            [grants."@member"]
            ">" = ["create"]
            [rooms."ops.log"]
            encrypted = false
            retain_age = "7d"
            retain_work = true
            members = {{ alice = "admin", bob = "reader" }}
            consumers.workers = {{ ack_wait = "5m", from_earliest = true, key = "host" }}
            "#
        );
        Org::parse(&text).unwrap()
    }

    #[test]
    fn equal_states_need_nothing_and_a_file_says_all_of_one() {
        assert_eq!(Plan::of(&org(), &org(), &ALL, &[], "alice"), Plan::default());
        assert_eq!(Org::parse(&toml::to_string(&org()).unwrap()).unwrap(), org());
        let plan = Plan::of(&org(), &Org::default(), &ALL, &[], "alice");
        assert_eq!(plan.changes, [], "an empty file says nothing");
        assert_eq!(plan.missing_tables, ["users", "grants", "rooms"]);
    }

    #[test]
    fn an_empty_table_lists_no_objects() {
        let removed = |text: &str| {
            let changes = Plan::of(&org(), &Org::parse(text).unwrap(), &ALL, &[], "alice").changes;
            changes.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(removed("[users]"), ["- access of user bob"]);
        assert_eq!(removed("[grants]"), ["- grant to @member: create >"]);
        assert_eq!(removed("[rooms]"), ["- room ops.log, with all messages"]);
        assert_eq!(removed("[rooms.'ops.log'.members]"), ["- member bob of room ops.log"]);
        assert_eq!(removed("[rooms.'ops.log'.consumers]"), ["- consumer workers of room ops.log"]);
        assert!(removed("[rooms.'ops.log']").is_empty());
    }

    #[test]
    fn a_blank_cluster_gets_everything_in_a_possible_order() {
        let mut present = Org { users: org().users, ..Org::default() };
        table(&mut present.users).remove("bob");
        let changes = Plan::of(&present, &org(), &[], &[], "alice").changes;
        let [user, grant, room, member, consumer] = &changes[..] else { panic!("{changes:?}") };
        assert!(matches!(user, Change::AddUser { user, role: Role::Member, .. } if user == "bob"));
        assert!(matches!(grant, Change::Grant { rights, .. } if rights == &[GrantedRight::Create]));
        assert!(matches!(room, Change::CreateRoom { room, .. } if room.retain_age == Some(7 * 86_400_000)));
        assert!(matches!(member, Change::AddMember { user, role: MemberRole::Reader, .. } if user == "bob"));
        assert!(matches!(consumer, Change::PutConsumer { consumer, .. } if consumer.ack_wait == 300_000));
    }

    #[test]
    fn nothing_is_removed_unless_that_was_asked_for() {
        let mut wanted = org();
        table(&mut wanted.users).remove("bob");
        wanted.grants = Some([("bob".to_owned(), [(">".to_owned(), [GrantedRight::Publish].into())].into())].into());
        let room = table(&mut wanted.rooms).get_mut("ops.log").unwrap();
        table(&mut room.members).remove("bob");
        room.consumers = Some([("others".to_owned(), Consumer::default())].into());
        table(&mut wanted.rooms).insert("ops.new".into(), Room::default());
        let mut present = org();
        table(&mut present.rooms).insert("ops.old".into(), Room::default());

        let careful = Plan::of(&present, &wanted, &[], &[], "alice");
        let kinds: BTreeSet<_> = careful.kept.iter().map(|(kind, _)| *kind).collect();
        assert_eq!(kinds, ALL.into());
        let adds = |change: &Change| {
            matches!(change, Change::Grant { .. } | Change::CreateRoom { .. } | Change::PutConsumer { .. })
        };
        assert!(careful.changes.iter().all(adds), "{:?}", careful.changes);

        let whole = Plan::of(&present, &wanted, &ALL, &[], "alice");
        assert!(whole.kept.is_empty());
        assert_eq!(whole.changes.len(), careful.changes.len() + careful.kept.len());
        assert!(matches!(whole.changes.last(), Some(Change::Revoke { user }) if user == "bob"));
    }

    #[test]
    fn whoever_runs_it_keeps_their_access_and_what_is_for_good_is_said() {
        let mut wanted = org();
        table(&mut wanted.users).get_mut("alice").unwrap().role = Some(Role::Member);
        table(&mut wanted.users).get_mut("bob").unwrap().key = [1; 32];
        table(&mut wanted.rooms).get_mut("ops.log").unwrap().encrypted = Some(true);
        table(&mut table(&mut wanted.rooms).get_mut("ops.log").unwrap().members)
            .insert("alice".into(), MemberRole::Reader);
        let plan = Plan::of(&org(), &wanted, &ALL, &[], "alice");
        assert_eq!((plan.changes, plan.unresolved.len()), (Vec::new(), 4));
    }

    #[test]
    fn a_wrong_word_anywhere_is_refused_with_its_place() {
        let key = key();
        for (text, place) in [
            ("[user]\nbob = 1".to_owned(), "user"),
            (format!("users.Bob = {{ key = \"{key}\" }}"), "users"),
            ("users.bob = { key = \"ab\" }".into(), "key"),
            ("[grants.\"@root\"]\n\">\" = [\"create\"]".into(), "grants"),
            ("[grants.bob]\n\">\" = [\"read\"]".into(), "read"),
            ("[rooms.\"ops..log\"]".into(), "rooms"),
            ("[rooms.ops]\nretain_age = \"7 months\"".into(), "7 months"),
            ("[rooms.ops]\nencrypted = false\nforward_secret = true".into(), "has no keys"),
            ("[rooms.ops]\nencrypted = false\nshare_history = true".into(), "remove `share_history`"),
            (format!("users.bob = {{ key = \"{}\" }}", "00".repeat(32)), "no usable Ed25519"),
            ("[grants.bob]\n\"a.>\" = [\"backup\"]".into(), "`backup`"),
            ("[grants.\"@admin\"]\n\">\" = [\"manage\"]".into(), "`manage`"),
            ("[rooms.ops]\nretain_messages = -1".into(), "found -1"),
            ("[rooms.ops]\nstored = false\nretain_messages = 5".into(), "rooms.\"ops\""),
        ] {
            let error = Org::parse(&text).unwrap_err();
            assert!(error.contains(place), "{text}: {error}");
        }
    }
}
