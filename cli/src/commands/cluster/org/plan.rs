//! The difference between the state of a cluster and the wanted one.

use std::collections::{BTreeMap, BTreeSet};

use unibus_proto::id::Handle;

use super::file::{Consumer, GrantedRight, MemberRole, Org, Role, Room, User};
use crate::args::Removal;

/// A change of one thing.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "each says what it does")]
pub enum Change {
    AddUser { user: String, key: [u8; 32], role: Role },
    SetRole { user: String, role: Role },
    Reinstate { user: String },
    Revoke { user: String },
    Grant { to: String, filter: String, rights: Vec<GrantedRight> },
    Withdraw { from: String, filter: String, rights: Vec<GrantedRight> },
    CreateRoom { subject: String, room: Room },
    UpdateRoom { subject: String, room: Room },
    RemoveRoom { subject: String },
    AddMember { subject: String, user: String, role: MemberRole },
    SetMember { subject: String, user: String, role: MemberRole },
    RemoveMember { subject: String, user: String },
    PutConsumer { subject: String, name: String, consumer: Consumer, is_new: bool },
    RemoveConsumer { subject: String, name: String },
}

/// Everything that differs.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// The changes, in the order in which they are possible.
    pub changes: Vec<Change>,
    /// Differences that only a person can resolve, each with the reason or the command.
    pub cannot: Vec<String>,
    /// Differences that stay unless their removal is asked for.
    pub kept: Vec<(Removal, String)>,
}

impl Plan {
    /// Compares the `present` state, as `me` sees it, with the `wanted` one. Only removals of the kinds in `removes` are
    /// planned, and only the revoked users in `reinstates` get their access back.
    pub fn of(present: &Org, wanted: &Org, removes: &[Removal], reinstates: &[Handle], me: &str) -> Self {
        let mut plan = Differ { plan: Self::default(), removals: Vec::new(), removes, reinstates, me };
        plan.users(&present.users, &wanted.users);
        plan.grants(&present.grants, &wanted.grants);
        plan.rooms(&present.rooms, &wanted.rooms);
        // Dependent things were added last, and go first.
        plan.plan.changes.extend(plan.removals.into_iter().rev());
        plan.plan
    }
}

struct Differ<'a> {
    plan: Plan,
    removals: Vec<Change>,
    removes: &'a [Removal],
    reinstates: &'a [Handle],
    me: &'a str,
}

impl Differ<'_> {
    fn remove(&mut self, kind: Removal, what: String, change: Change) {
        if self.removes.contains(&kind) {
            self.removals.push(change);
        } else {
            self.plan.kept.push((kind, what));
        }
    }

    fn users(&mut self, present: &BTreeMap<String, User>, wanted: &BTreeMap<String, User>) {
        for (user, User { key, role, revoked }) in wanted {
            let user = user.clone();
            let Some(known) = present.get(&user) else {
                if *revoked {
                    continue;
                }
                self.plan.changes.push(Change::AddUser { user, key: *key, role: *role });
                continue;
            };
            if known.key != *key {
                let why = format!(
                    "the key of user {user} in the file differs from the key in the cluster; to replace the key in \
                     the cluster, run: unibusctl user rekey {user} --key FILE"
                );
                self.plan.cannot.push(why);
            } else if user == self.me && (known.role, known.revoked) != (*role, *revoked) {
                self.plan.cannot.push(format!(
                    "you are signed in as {user}, and you cannot change your own access; ask another admin to apply \
                     this change"
                ));
            } else {
                if *revoked && !known.revoked {
                    self.remove(Removal::Users, format!("access of user {user}"), Change::Revoke { user });
                    continue;
                }
                if known.revoked && !*revoked {
                    // The file may be older than the revocation, and the key stolen.
                    if !self.reinstates.iter().any(|named| named.as_str() == user) {
                        self.plan.cannot.push(format!(
                            "user {user} was revoked and stays revoked, although the file lists the user as active; \
                             either write `revoked = true` in the file, or restore the user's access with --reinstate \
                             {user}"
                        ));
                        continue;
                    }
                    self.plan.changes.push(Change::Reinstate { user: user.clone() });
                }
                if known.role != *role {
                    self.plan.changes.push(Change::SetRole { user, role: *role });
                }
            }
        }
        let is_listed = |user: &str| wanted.is_empty() || wanted.contains_key(user) || user == self.me;
        let others: Vec<_> = present.iter().filter(|(user, known)| !known.revoked && !is_listed(user)).collect();
        for (user, _) in others {
            self.remove(Removal::Users, format!("access of user {user}"), Change::Revoke { user: user.clone() });
        }
    }

    fn grants(
        &mut self,
        present: &BTreeMap<String, BTreeMap<String, BTreeSet<GrantedRight>>>,
        wanted: &BTreeMap<String, BTreeMap<String, BTreeSet<GrantedRight>>>,
    ) {
        let none = BTreeSet::new();
        let rights_of = |of: &BTreeMap<String, BTreeMap<String, BTreeSet<_>>>, to: &str, filter: &str| {
            of.get(to).and_then(|filters| filters.get(filter)).unwrap_or(&none).clone()
        };
        for (to, filters) in wanted {
            for (filter, rights) in filters {
                let missing: Vec<_> = rights.difference(&rights_of(present, to, filter)).copied().collect();
                if !missing.is_empty() {
                    let (to, filter) = (to.clone(), filter.clone());
                    self.plan.changes.push(Change::Grant { to, filter, rights: missing });
                }
            }
        }
        if wanted.is_empty() {
            return;
        }
        for (from, filters) in present {
            for (filter, rights) in filters {
                let rights: Vec<_> = rights.difference(&rights_of(wanted, from, filter)).copied().collect();
                if !rights.is_empty() {
                    let change = Change::Withdraw { from: from.clone(), filter: filter.clone(), rights };
                    self.remove(Removal::Grants, format!("a grant to {from} on {filter}"), change);
                }
            }
        }
    }

    fn rooms(&mut self, present: &BTreeMap<String, Room>, wanted: &BTreeMap<String, Room>) {
        for (subject, room) in wanted {
            match present.get(subject) {
                Some(known) => {
                    self.policy(subject, known, room);
                    self.members(subject, &known.members, &room.members);
                    self.consumers(subject, &known.consumers, &room.consumers);
                }
                None => {
                    self.plan.changes.push(Change::CreateRoom { subject: subject.clone(), room: room.clone() });
                    let creator = BTreeMap::from([(self.me.to_owned(), MemberRole::Admin)]);
                    self.members(subject, &creator, &room.members);
                    self.consumers(subject, &BTreeMap::new(), &room.consumers);
                }
            }
        }
        for subject in present.keys().filter(|subject| !wanted.is_empty() && !wanted.contains_key(*subject)) {
            let change = Change::RemoveRoom { subject: subject.clone() };
            self.remove(Removal::Rooms, format!("room {subject}"), change);
        }
    }

    fn policy(&mut self, subject: &str, known: &Room, wanted: &Room) {
        if (known.encrypted, known.stored) != (wanted.encrypted, wanted.stored) {
            self.plan.cannot.push(format!(
                "room {subject}: `encrypted` and `stored` cannot be changed after a room is created; make another \
                 room instead"
            ));
            return;
        }
        let keeps_keys = wanted.forward_secret.is_none_or(|wanted| wanted == known.forward_secret.unwrap_or(false));
        if known.policy() == wanted.policy() && known.retain_work == wanted.retain_work && keeps_keys {
            return;
        }
        // 0 is no bound.
        let shrinks = |known: u64, wanted: u64| wanted > 0 && (known == 0 || wanted < known);
        let drops = (wanted.retain_work && !known.retain_work)
            || shrinks(known.retain_age, wanted.retain_age)
            || shrinks(known.retain_bytes, wanted.retain_bytes)
            || shrinks(known.retain_messages, wanted.retain_messages);
        let change = Change::UpdateRoom { subject: subject.into(), room: wanted.clone() };
        match drops {
            true => self.remove(
                Removal::Messages,
                format!("messages of room {subject} that the new retention would delete"),
                change,
            ),
            false => self.plan.changes.push(change),
        }
    }

    fn members(&mut self, subject: &str, known: &BTreeMap<String, MemberRole>, wanted: &BTreeMap<String, MemberRole>) {
        for (user, role) in wanted {
            let (subject, user, role) = (subject.to_owned(), user.clone(), *role);
            match known.get(&user) {
                None => self.plan.changes.push(Change::AddMember { subject, user, role }),
                Some(known) if *known == role => {}
                Some(_) if user == self.me => {
                    let why = format!(
                        "you are signed in as {user}, and you cannot change your own role in room {subject}; ask \
                         another admin of the room"
                    );
                    self.plan.cannot.push(why);
                }
                Some(_) => self.plan.changes.push(Change::SetMember { subject, user, role }),
            }
        }
        let is_listed = |user: &str| wanted.is_empty() || wanted.contains_key(user) || user == self.me;
        let others: Vec<_> = known.keys().filter(|user| !is_listed(user)).collect();
        for user in others {
            let change = Change::RemoveMember { subject: subject.into(), user: user.clone() };
            self.remove(Removal::Members, format!("member {user} of room {subject}"), change);
        }
    }

    fn consumers(&mut self, subject: &str, known: &BTreeMap<String, Consumer>, wanted: &BTreeMap<String, Consumer>) {
        for (name, consumer) in wanted {
            let present = known.get(name);
            if present.is_none_or(|present| differs(present, consumer)) {
                let (subject, name, consumer) = (subject.into(), name.clone(), consumer.clone());
                self.plan.changes.push(Change::PutConsumer { subject, name, consumer, is_new: present.is_none() });
            }
        }
        for name in known.keys().filter(|name| !wanted.is_empty() && !wanted.contains_key(*name)) {
            let change = Change::RemoveConsumer { subject: subject.into(), name: name.clone() };
            self.remove(Removal::Consumers, format!("consumer {name} of room {subject}"), change);
        }
    }
}

/// True if a setting that is wanted is another one.
fn differs(known: &Consumer, wanted: &Consumer) -> bool {
    let is_ordered_otherwise = !wanted.key.is_empty() && wanted.key != known.key;
    let (known, wanted) = (known.settings(), wanted.settings());
    let differ = |known: u64, wanted: u64| wanted != 0 && wanted != known;
    is_ordered_otherwise
        || differ(known.ack_wait_ms, wanted.ack_wait_ms)
        || differ(known.deliveries_max.into(), wanted.deliveries_max.into())
        || differ(known.unacked_max.into(), wanted.unacked_max.into())
        || differ(known.retry_ms, wanted.retry_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: [Removal; 6] =
        [Removal::Users, Removal::Grants, Removal::Rooms, Removal::Members, Removal::Consumers, Removal::Messages];

    fn org() -> Org {
        let key = "ab".repeat(32);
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
        assert_eq!(
            Plan::of(&org(), &Org::default(), &ALL, &[], "alice"),
            Plan::default(),
            "an empty file says nothing"
        );
    }

    #[test]
    fn a_blank_cluster_gets_everything_in_a_possible_order() {
        let present = Org { users: [("alice".to_owned(), org().users["alice"].clone())].into(), ..Org::default() };
        let changes = Plan::of(&present, &org(), &[], &[], "alice").changes;
        let [user, grant, room, member, consumer] = &changes[..] else { panic!("{changes:?}") };
        assert!(matches!(user, Change::AddUser { user, role: Role::Member, .. } if user == "bob"));
        assert!(matches!(grant, Change::Grant { rights, .. } if rights == &[GrantedRight::Create]));
        assert!(matches!(room, Change::CreateRoom { room, .. } if room.retain_age == 7 * 86_400_000));
        assert!(matches!(member, Change::AddMember { user, role: MemberRole::Reader, .. } if user == "bob"));
        assert!(matches!(consumer, Change::PutConsumer { consumer, .. } if consumer.ack_wait == 300_000));
    }

    #[test]
    fn nothing_is_removed_unless_that_was_asked_for() {
        let mut wanted = org();
        wanted.users.remove("bob");
        wanted.grants = [("bob".to_owned(), [(">".to_owned(), [GrantedRight::Publish].into())].into())].into();
        let room = wanted.rooms.get_mut("ops.log").unwrap();
        room.members.remove("bob");
        room.retain_age = 1_000;
        room.consumers = [("others".to_owned(), Consumer::default())].into();
        wanted.rooms.insert("ops.new".into(), Room::default());
        let mut present = org();
        present.rooms.insert("ops.old".into(), Room::default());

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
        wanted.users.get_mut("alice").unwrap().role = Role::Member;
        wanted.users.get_mut("bob").unwrap().key = [1; 32];
        wanted.rooms.get_mut("ops.log").unwrap().encrypted = true;
        wanted.rooms.get_mut("ops.log").unwrap().members.insert("alice".into(), MemberRole::Reader);
        let plan = Plan::of(&org(), &wanted, &ALL, &[], "alice");
        assert_eq!((plan.changes, plan.cannot.len()), (Vec::new(), 4));
    }

    #[test]
    fn a_wrong_word_anywhere_is_refused_with_its_place() {
        let key = "ab".repeat(32);
        for (text, place) in [
            ("[user]\nbob = 1".to_owned(), "user"),
            (format!("users.Bob = {{ key = \"{key}\" }}"), "users"),
            ("users.bob = { key = \"ab\" }".into(), "key"),
            ("[grants.\"@root\"]\n\">\" = [\"create\"]".into(), "grants"),
            ("[grants.bob]\n\">\" = [\"read\"]".into(), "read"),
            ("[rooms.\"ops..log\"]".into(), "rooms"),
            ("[rooms.ops]\nretain_age = \"7 days\"".into(), "7 days"),
            ("[rooms.ops]\nencrypted = false\nforward_secret = true".into(), "has no keys"),
            ("[rooms.ops]\nstored = false\nretain_messages = 5".into(), "rooms.\"ops\""),
        ] {
            let error = Org::parse(&text).unwrap_err();
            assert!(error.contains(place), "{text}: {error}");
        }
    }
}
