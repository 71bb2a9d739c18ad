//! Nodes that lie about signed rooms (P20) and about invitations (P21). The real SDK must show no message that a member
//! has not signed, and must take no key for an invitee's but the one that the token has signed.

use std::path::Path;
use std::time::Duration;

use unibus_client::e2e::{InvitationTerms, Refusal, Sealer, Trust};
use unibus_client::{Client, ClientConfig, Error, ErrorCode, Received};
use unibus_host::files::{Identity, InvitationToken};
use unibus_proto::id::RoomId;
use unibus_proto::message_signature::Content;
use unibus_proto::position::Sequence;
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{
    Acceptance, GetInvitationResponse, GetRoomResponse, GetUserResponse, MessageSignature, ReadRosterResponse,
    RoomPolicy, RoomRole, Signed,
};
use unibus_sim_node::invariants::Violation;
use unibus_sim_node::plan::Plan;

use super::keyring_lies::{Failure, Played, diskless, newest, say, sign_up, somebody, subject, text};
use super::lies::invent_roster;
use crate::clients::keyrings::create_encrypted;
use crate::liar::Liar;
use crate::run::{Report, Run, locked, scripted};

const INVARIANT: &str = "P20, P21 a node's lies about signed rooms and invitations are detected";
const STORED: RoomPolicy =
    RoomPolicy { encrypt: false, persist: true, sign: false, share_history: false, retention: None };

/// Plays all lies, one after another.
pub fn signature_lies(seed: u64, trace: Option<&Path>) -> Report {
    let plan = Plan { nodes: 3, rooms: 1, faults: Vec::new(), ..Plan::of_seed(seed) };
    scripted(&plan, trace, async |run, plan| {
        let rooms = run.set_up(plan).await?;
        let played = Box::pin(play(run, plan)).await;
        played.map_err(|Failure(what)| Violation { invariant: INVARIANT, what })?;
        run.publish(rooms[0], "after").await;
        run.converge().await?;
        run.scan(&rooms).await
    })
}

async fn play(run: &Run, plan: &Plan) -> Played {
    let [alice, _] = run.members(plan);
    let admin = run.client().await;
    let bob = sign_up(run, &admin, "bob", 620).await?;
    let liar = Liar::new(run.platform(621));
    let alice = lied_to(run, &liar, alice);
    let scene = Scene { run, liar, alice, admin, bob };

    let signed = subject("ops.releases");
    scene.admin.create_room(&signed, RoomPolicy { sign: true, ..STORED }).await?;
    scene.admin.add_member(&signed, &scene.bob.identity().handle, RoomRole::Member).await?;
    Box::pin(scene.about_messages(&signed)).await?;
    Box::pin(scene.about_the_room(&signed)).await?;
    Box::pin(scene.to_a_publisher(&signed)).await?;
    Box::pin(scene.about_an_invitation()).await
}

/// A client that has not signed in yet, and to which nodes lie.
fn lied_to(run: &Run, liar: &Liar, identity: Identity) -> Client {
    let load = run.load();
    let config = ClientConfig { cluster_id: Some(load.cluster), ..ClientConfig::new(load.addresses.clone()) };
    Client::unconnected(liar.platform(), config, identity)
}

/// Alice, an admin to whom all nodes lie, and the user bob.
struct Scene<'a> {
    run: &'a Run,
    liar: Liar,
    alice: Client,
    /// Alice's device, on a connection without lies.
    admin: Client,
    bob: Client,
}

impl Scene<'_> {
    /// Counts a lie that was found out, and ends all lies.
    fn found_out(&self, lie: &str, holds: bool, found: &dyn std::fmt::Debug) -> Played {
        self.liar.be_honest();
        if !holds {
            return Err(Failure(format!("{lie}: found {found:?}")));
        }
        *locked(&self.run.fired).entry("signature-lie-found-out").or_default() += 1;
        Ok(())
    }

    fn fails<T: std::fmt::Debug>(&self, lie: &str, code: ErrorCode, found: Result<T, Error>) -> Played {
        self.found_out(lie, found.as_ref().is_err_and(|error| error.code == code), &found)
    }

    /// A message with a valid signature of another identity.
    fn signed_by(&self, signer: &Identity, message: &Received) -> Received {
        let cluster = self.bob.cluster_id();
        let proof = signer.actor_proof(cluster);
        let mut signature =
            MessageSignature { counter: 1, user_key: proof.user_key, bundle: proof.bundle, ..Default::default() };
        let content = Content { cluster, room: message.room_id, headers: &[], body: &message.body };
        signature.sign(content, &signer.device_key);
        let user = signer.handle.as_str().into();
        Received { user, device: signer.device_id(), headers: vec![signature.to_header()], ..message.clone() }
    }

    async fn about_messages(&self, room: &Subject) -> Played {
        say(diskless(&self.bob), room, "1.4.2").await?;
        let true_one = newest(&self.admin, room).await?;
        let program = diskless(&self.alice);
        honest(text(&program, true_one.clone()).await?, "1.4.2")?;

        let lies = [
            ("a stripped signature", Received { headers: Vec::new(), ..true_one.clone() }, Refusal::Forged),
            ("a stored message as an ephemeral one", Received { ephemeral: true, ..true_one.clone() }, Refusal::Forged),
            ("a repeated message", Received { sequence: Sequence(99), ..true_one.clone() }, Refusal::Replay),
            ("a stranger", self.signed_by(&somebody("eve", "eve"), &true_one), Refusal::GhostSender),
        ];
        for (lie, message, reason) in lies {
            let found = text(&program, message).await?;
            self.found_out(lie, found == Err(reason), &found)?;
        }
        honest(text(&program, true_one).await?, "1.4.2")
    }

    /// Lies to new programs that know the room, from their key store or from a trust file.
    async fn about_the_room(&self, room: &Subject) -> Played {
        let stored = diskless(&self.alice);
        let trust = Trust::parse(&stored.export_trust().await?.to_text())?;
        let stripped = Received { headers: Vec::new(), ..newest(&self.admin, room).await? };
        let programs = || [stored.fork(), diskless(&self.alice).trusting(trust.clone())];

        for program in programs() {
            self.liar.tell("GetRoom", |answer: &mut GetRoomResponse| {
                answer.room.iter_mut().for_each(|room| room.policy = Some(STORED));
            });
            self.fails("a signed room as an unsigned one", ErrorCode::Corrupt, text(&program, stripped.clone()).await)?;
        }
        let plain = self.admin.create_room(&subject("ops.plain"), STORED).await?.room;
        let room_id = RoomId::from_bytes(&plain.room_id).expect("a node made it");
        let redirected = Received { room_id, ..stripped };
        let found = text(&stored.fork(), redirected).await;
        self.fails("an unsigned room under the subject", ErrorCode::Corrupt, found)
    }

    /// A publisher that takes the room for unsigned sends any headers, and admission refuses a signature that is not its own.
    async fn to_a_publisher(&self, room: &Subject) -> Played {
        self.liar.tell("GetRoom", |answer: &mut GetRoomResponse| {
            answer.room.iter_mut().for_each(|room| room.policy = Some(STORED));
        });
        let publisher = self.alice.publisher(room).open().await?;
        let replayed = newest(&self.admin, room).await?;
        let found = publisher.send(unibus_client::Message { headers: replayed.headers, body: replayed.body }).await;
        self.fails("a publisher with the signature of another member", ErrorCode::Invalid, found)
    }

    async fn about_an_invitation(&self) -> Played {
        let room = subject("team.chat");
        let cluster = self.bob.cluster_id();
        create_encrypted(&self.admin, &room, STORED, true).await?;
        let carol = somebody("carol", "carol");
        let mallory = somebody("carol", "mallory");
        let token = |seed| {
            InvitationToken::generate(carol.handle.clone(), cluster, String::new(), Vec::new(), |key| key.fill(seed))
        };
        let nodes_token = token(2);
        let token = token(1);
        let inviter = diskless(&self.alice);
        let terms = InvitationTerms::new(vec![(room.clone(), RoomRole::Member)], Duration::from_secs(3_600));
        inviter.invite(&token, &terms).await?;

        let impostor = lied_to(self.run, &self.liar, mallory.clone());
        self.fails(
            "an acceptance without the token",
            ErrorCode::Forbidden,
            impostor.accept_invitation(&nodes_token).await,
        )?;

        let carol = lied_to(self.run, &self.liar, carol);
        carol.accept_invitation(&token).await?;
        let invented = invent_roster(&mallory, carol.identity(), &self.admin.room(&room).await?, cluster);
        self.liar.tell("ReadRoster", move |answer: &mut ReadRosterResponse| answer.entries = invented.clone());
        self.fails("an invented room for the invitee", ErrorCode::Corrupt, diskless(&carol).join_rooms(&token).await)?;

        let joined = diskless(&carol).join_rooms(&token).await?;
        say(diskless(&carol).trusting(joined.trust), &room, "hello").await?;
        honest(text(&diskless(&self.alice), newest(&self.admin, &room).await?).await?, "hello")?;
        Box::pin(self.about_the_invitee(&inviter, &mallory, &nodes_token)).await
    }

    /// Nodes put mallory's key in the place of the invitee's.
    async fn about_the_invitee(&self, inviter: &Sealer, mallory: &Identity, nodes_token: &InvitationToken) -> Played {
        let cluster = self.bob.cluster_id();
        let user_key = mallory.user_key.as_bytes().to_vec().into();
        let acceptance = Acceptance { user: mallory.handle.to_string(), user_key };
        let signers = [&nodes_token.key, mallory.user_signer().expect("mallory has a user key")];
        let forged = Signed::sign(cluster, &acceptance, &signers);
        self.liar.tell("GetInvitation", move |answer: &mut GetInvitationResponse| {
            answer.invitation.iter_mut().for_each(|stored| stored.acceptance = Some(forged.clone()));
        });
        self.liar.tell("GetUser", move |answer: &mut GetUserResponse| {
            answer.user.iter_mut().for_each(|user| user.user_key = acceptance.user_key.clone());
        });
        let under_lies = inviter.fingerprint_of(&mallory.handle).await.ok();
        self.liar.be_honest();

        let true_key = sha256(&self.admin.user(&mallory.handle).await?.user_key);
        let found = inviter.fingerprint_of(&mallory.handle).await?;
        if under_lies.is_some_and(|key| key != true_key) {
            return Err(Failure(format!("a swapped key of the invitee: found {under_lies:?}")));
        }
        if found != true_key {
            return Err(Failure(format!("the invitee's key without a lie: found {found:?}")));
        }
        Ok(())
    }
}

/// Checks that a true message is shown.
fn honest(found: Result<String, Refusal>, expected: &str) -> Played {
    match found {
        Ok(text) if text == expected => Ok(()),
        found => Err(Failure(format!("a true message: found {found:?}, expected {expected:?}"))),
    }
}
