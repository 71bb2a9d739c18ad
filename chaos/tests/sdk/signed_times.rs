//! The times that the SDK signs while the node's clock or the device's is wrong.

use std::time::Duration;

use unibus_client::e2e::InvitationTerms;
use unibus_client::state::{StateError, When};
use unibus_client::{Error, ErrorCode, Unibus};
use unibus_host::files::{Identity, InvitationToken};
use unibus_proto::id::NodeId;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{RoomPolicy, RoomRole, RosterEvent, UserRole, WriteStateRequest};
use unibus_raft_store::env::sleep;
use unibus_sim::liar::Liar;
use unibus_sim::platform::SimPlatform;
use unibus_sim::root;
use unibus_sim_node::sim::clock::SimClock;
use unibus_sim_node::sim::env::SimEnv;
use unibus_sim_node::sim::grpc::Listeners;

use crate::cluster::{CLUSTER, Cluster, identity};
use crate::founding::{ADDRESS, add_user, found, program, rooted};
use crate::serve;
use crate::simulation::{now_ms, simulate};

const ROOM: &str = "team.secrets";
const MINUTE_MS: i64 = 60_000;
const HOUR_MS: i64 = 60 * MINUTE_MS;
const HOUR: Duration = Duration::from_millis(HOUR_MS as u64);
const ENCRYPTED: RoomPolicy =
    RoomPolicy { encrypt: true, persist: true, sign: false, share_history: false, retention: None };
const PLAINTEXT: RoomPolicy = RoomPolicy { encrypt: false, ..ENCRYPTED };

type Bus = Unibus;

/// One node, and a program of the admin alice.
struct Site {
    _cluster: Cluster,
    platform: SimPlatform,
    /// It overhears alice's program, and alters nothing.
    listener: Liar,
    alices_clock: SimClock,
    alice: Bus,
}

impl Site {
    /// Starts with these errors of the node's clock and of alice's.
    async fn start(node_error_ms: i64, own_error_ms: i64) -> Self {
        let cluster = Cluster::start(1).await;
        // A new cluster needs a moment until it has all features.
        sleep::<SimEnv>(Duration::from_secs(2)).await;
        let platform = serve(&cluster.hosts, &cluster.nodes[0], ADDRESS, &Listeners::default());
        let founder = found(&cluster.nodes[0], &platform).await;
        cluster.hosts.clock(NodeId(1)).set_error(node_error_ms);

        let alices_clock = SimClock::new(own_error_ms);
        let listener = Liar::new(platform.clone().with_clock(alices_clock.clone()));
        let alice = program(&listener.platform(), founder.identity().clone());
        Self { _cluster: cluster, platform, listener, alices_clock, alice }
    }

    /// Another program, whose clock has this error.
    fn program(&self, identity: Identity, error_ms: i64) -> Bus {
        program(&self.platform.clone().with_clock(SimClock::new(error_ms)), identity)
    }

    /// The signed times of the room's roster events. The second one adds the spare admin.
    async fn event_times(&self) -> Vec<u64> {
        let roster = self.alice.client().roster(ROOM.parse::<Subject>().unwrap(), 0).await;
        let events = roster.unwrap().into_iter().map(|entry| entry.event.unwrap().decode_unverified().unwrap());
        events.map(|event: RosterEvent| event.created_ms).collect()
    }

    /// Has alice invite erin to the room for an hour, and returns the invitation's end.
    async fn invite(&self) -> Result<u64, Error> {
        let terms = InvitationTerms::new(vec![(ROOM.parse().unwrap(), RoomRole::Member)], HOUR);
        self.alice.keys().invite(&token(), &terms).await
    }

    /// Has alice put a schedule, and returns the time that it states.
    async fn schedule(&self, when: When) -> Result<u64, StateError> {
        let state = self.alice.state(ROOM).await.unwrap();
        self.listener.overhear("WriteState");
        let written = state.schedule("report", when, "body").await;
        let sent = self.listener.overheard::<WriteStateRequest>("WriteState").pop();
        assert_eq!(sent.is_some(), written.is_ok(), "a refused schedule is not signed");
        written.map(|_| sent.unwrap().content.unwrap().terms.unwrap().signed_ms)
    }
}

fn token() -> InvitationToken {
    InvitationToken::generate("erin".parse().unwrap(), CLUSTER, String::new(), Vec::new(), |key| key.fill(1))
}

async fn publish(bus: &Bus) -> Result<(), Error> {
    bus.publisher(ROOM).await?.send("text").await.map(drop)
}

/// Checks that a time is this far from the true time. The calls of a test take less than the tolerance.
#[track_caller]
fn assert_is_in(offset_ms: i64, time_ms: u64) {
    let found_ms = time_ms as i64 - now_ms() as i64;
    assert!((found_ms - offset_ms).abs() < 5_000, "found now + {found_ms} ms, expected now + {offset_ms} ms");
}

#[test]
fn roster_events_state_the_time_of_the_device() {
    for (node_error_ms, policy) in [(HOUR_MS, PLAINTEXT), (-HOUR_MS, ENCRYPTED)] {
        simulate(async {
            let site = Site::start(node_error_ms, 0).await;

            site.alice.ensure_room(ROOM, policy).await.unwrap();
            let subject = ROOM.parse::<Subject>().unwrap();
            site.alice.client().update_room_policy(subject, |policy| policy).await.unwrap();

            let times = site.event_times().await;
            assert_eq!(times.len(), 3);
            times.into_iter().for_each(|time_ms| assert_is_in(0, time_ms));
        });
    }
}

#[test]
fn an_encrypted_room_succeeds_the_known_one_although_its_creators_clock_is_behind() {
    for knows_it_by_trust_file in [false, true] {
        simulate(async {
            let site = Site::start(0, 0).await;
            site.alice.ensure_room(ROOM, ENCRYPTED).await.unwrap();
            let first_ms = site.event_times().await[0];
            let trust = site.alice.keys().export_trust().await.unwrap();
            site.alices_clock.set_error(-HOUR_MS);
            site.alice.remove_room(ROOM).await.unwrap();

            let creator = match knows_it_by_trust_file {
                true => site.program(rooted("alice"), -HOUR_MS).trusting(trust.clone()),
                false => site.alice.clone(),
            };
            creator.ensure_room(ROOM, ENCRYPTED).await.unwrap();

            assert_eq!(site.event_times().await[0], first_ms + 1);
            publish(&site.program(rooted("alice"), 0).trusting(trust)).await.unwrap();
        });
    }
}

#[test]
fn a_plaintext_room_is_not_dated_forward_and_can_be_accepted() {
    simulate(async {
        let site = Site::start(0, 0).await;
        site.alice.ensure_room(ROOM, ENCRYPTED).await.unwrap();
        site.alice.remove_room(ROOM).await.unwrap();
        site.alices_clock.set_error(-HOUR_MS);

        site.alice.client().create_room(&ROOM.parse().unwrap(), PLAINTEXT).await.unwrap();

        assert_is_in(-HOUR_MS, site.event_times().await[0]);
        let refusal = publish(&site.alice).await.unwrap_err();
        assert!(refusal.message.contains("room accept-plaintext"), "{refusal}");
        assert!(site.alice.keys().accept_plaintext(&ROOM.parse().unwrap()).await.unwrap());
        publish(&site.alice).await.unwrap();
    });
}

#[test]
fn a_device_whose_clock_is_past_its_expiry_leaves_a_roster_that_members_accept() {
    simulate(async {
        let site = Site::start(0, 0).await;
        let mut bob = add_user(&site.alice, "bob", UserRole::Member).await;
        root::entitle(site.alice.client(), &bob.handle, ROOM).await.unwrap();
        let expires_ms = now_ms() + HOUR_MS as u64;
        bob.expires_ms = expires_ms;
        let bob = site.program(bob, 2 * HOUR_MS);

        bob.ensure_room(ROOM, ENCRYPTED).await.unwrap();
        bob.add_member(ROOM, "alice", RoomRole::Member).await.unwrap().history.unwrap();

        assert_eq!(site.event_times().await, [expires_ms - 1; 3]);
        publish(&site.alice).await.unwrap();
    });
}

#[test]
fn no_single_clock_extends_an_invitation() {
    let cases = [(30 * MINUTE_MS, 0, HOUR_MS), (0, 480 * HOUR_MS, HOUR_MS), (0, -10 * MINUTE_MS, 50 * MINUTE_MS)];
    for (node_error_ms, own_error_ms, lasts_ms) in cases {
        simulate(async {
            let site = Site::start(node_error_ms, own_error_ms).await;
            site.alice.ensure_room(ROOM, ENCRYPTED).await.unwrap();

            assert_is_in(lasts_ms, site.invite().await.unwrap());
        });
    }
}

#[test]
fn an_invitation_that_would_have_expired_is_refused_until_the_clock_is_corrected() {
    simulate(async {
        let site = Site::start(0, -2 * HOUR_MS).await;
        site.alice.ensure_room(ROOM, ENCRYPTED).await.unwrap();

        let refusal = site.invite().await.unwrap_err();

        assert_eq!(refusal.code, ErrorCode::Invalid);
        assert!(refusal.message.contains("Correct the clock"), "{refusal}");
        assert_eq!(site.alice.client().list_invitations().await.unwrap(), []);
        site.alices_clock.set_error(0);
        assert_is_in(HOUR_MS, site.invite().await.unwrap());
    });
}

#[test]
fn an_invited_user_whose_clock_is_ahead_joins() {
    simulate(async {
        let site = Site::start(0, 0).await;
        site.alice.ensure_room(ROOM, ENCRYPTED).await.unwrap();
        let expires_ms = site.invite().await.unwrap();
        let erin = site.program(identity("erin"), 2 * HOUR_MS);

        erin.client().accept_invitation(&token()).await.unwrap();
        let joined = erin.keys().join_rooms(&token()).await.unwrap();

        assert_eq!(joined.rooms, [(ROOM.to_owned(), Ok(RoomRole::Member))]);
        assert_eq!(site.event_times().await[2], expires_ms - 1);
        publish(&site.alice).await.unwrap();
    });
}

#[test]
fn a_node_cannot_date_a_signed_schedule_back() {
    simulate(async {
        let site = Site::start(-2 * MINUTE_MS, 0).await;
        site.alice.ensure_room(ROOM, ENCRYPTED).await.unwrap();

        assert_is_in(0, site.schedule(When::after(HOUR)).await.unwrap());
    });
}

#[test]
fn a_clock_that_is_far_ahead_signs_no_schedule_that_would_be_late() {
    simulate(async {
        let site = Site::start(0, HOUR_MS).await;
        site.alice.ensure_room(ROOM, ENCRYPTED).await.unwrap();

        for when in [When::after(HOUR), When::every(HOUR)] {
            let refusal = Error::from(site.schedule(when).await.unwrap_err());
            assert_eq!(refusal.code, ErrorCode::Invalid);
            assert!(refusal.message.contains("Correct the clock"), "{refusal}");
        }
        site.schedule(When::at(now_ms() + 60_000)).await.expect("a fixed time does not depend on the clock");
        site.alice.state(ROOM).await.unwrap().unschedule("report").await.expect("nor does a removal");
        site.alices_clock.set_error(0);
        assert_is_in(0, site.schedule(When::every(HOUR)).await.unwrap());
    });
}

#[test]
fn a_clock_that_is_ahead_holds_no_schedule_of_a_plaintext_room_back() {
    simulate(async {
        let site = Site::start(0, HOUR_MS).await;
        site.alice.ensure_room(ROOM, PLAINTEXT).await.unwrap();

        assert_is_in(0, site.schedule(When::every(HOUR)).await.unwrap());
    });
}
