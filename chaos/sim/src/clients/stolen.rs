//! A member of an encrypted room whose machine was stolen gets another key. Nobody encrypts for it until an admin of
//! the room has signed it. The other members, who have compared the earlier key, go on, see the change, and read
//! earlier messages.

use std::path::Path;

use unibus_client::e2e::{Refusal, Sealer};
use unibus_client::internal::open_sealed;
use unibus_client::{Client, Error, ErrorCode, Item, Start, SubscribeOptions};
use unibus_host::files::Identity;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{DeviceKind, RoomPolicy, RoomRole, UserRole};
use unibus_sim_node::invariants::Violation;
use unibus_sim_node::plan::Plan;
use unibus_sim_node::sim::random::Random;

use super::keyrings::create_encrypted;
use crate::run::{Run, locked};

const INVARIANT: &str = "P7 a replaced key is shown, and used when the room's admins have signed it";

/// Plays the scenario while the cluster does other work, in a room with letters and in one with keyrings.
pub(crate) async fn play(run: &Run, plan: &Plan, dir: &Path) -> Result<(), Violation> {
    let broken = |what: String| Violation { invariant: INVARIANT, what };
    for (kind, keyrings) in [("letters", false), ("keyrings", true)] {
        let found = Box::pin(script(run, plan, dir, kind, keyrings)).await;
        for (what, found, expected) in found.map_err(|error| broken(format!("with {kind}: {error}")))? {
            // Each kind has users of its own, whose handles end with its name.
            if found.replace(&format!("-{kind}"), "") != expected {
                return Err(broken(format!("with {kind}: {what}: found {found}, expected {expected}")));
            }
            *locked(&run.fired).entry("key-replaced").or_default() += 1;
        }
    }
    Ok(())
}

/// A member of the room, with a program that keeps its keys.
struct Member {
    client: Client,
    sealer: Sealer,
    subject: Subject,
}

impl Member {
    async fn new(run: &Run, number: u64, identity: &Identity, subject: &Subject, keys: &Path) -> Result<Self, Error> {
        let client = run.load().connect(&run.platform(number), identity, None).await;
        let sealer = Sealer::new(client.clone(), keys);
        sealer.be_ready().await?;
        Ok(Self { client, sealer, subject: subject.clone() })
    }

    async fn say(&self, text: &'static str) -> Result<(), Error> {
        open_sealed(&self.sealer, &self.subject).await?.send(text).await.map(drop)
    }

    /// All messages, with the reason in place of each that cannot be read.
    async fn read(&self) -> Result<String, Error> {
        let filter = self.subject.as_str().parse().expect("a subject is a filter");
        let options = SubscribeOptions { until_end: true, ..SubscribeOptions::default() };
        let mut items = self.client.subscribe(&filter, Start::Earliest, options).await?;
        let mut read = Vec::new();
        while let Some(item) = items.next().await {
            let Item::Message(message) = item? else { continue };
            let opened = self.sealer.open(message).await?;
            let text = String::from_utf8_lossy(&opened.message.body).into_owned();
            read.push(opened.refusal.map_or(text, |refusal: Refusal| refusal.as_str().into()));
        }
        Ok(read.join(" "))
    }

    /// Users whose new keys were not compared yet.
    async fn to_compare(&self) -> Result<String, Error> {
        let replaced = self.sealer.replaced_keys().await?;
        Ok(replaced.iter().map(|(user, key)| format!("{user} by {}", key.by)).collect::<Vec<_>>().join(" "))
    }
}

/// Description, found value and expected value.
type Found = (&'static str, String, &'static str);

async fn script(run: &Run, plan: &Plan, dir: &Path, kind: &str, keyrings: bool) -> Result<Vec<Found>, Error> {
    let first_client = if keyrings { 644 } else { 640 };
    let keys = |name: &str| dir.join(format!("robbed.{kind}.{name}"));
    let somebody = |name: &str, keys: &str| {
        let mut random = Random::stream(plan.seed, keys, keyrings.into());
        let name = format!("{name}-{kind}");
        Identity::generate(name.parse().expect("a handle"), DeviceKind::Person, 1, |buffer| random.fill(buffer))
    };
    let (stolen, new, other) = (somebody("erin", "stolen"), somebody("erin", "new"), somebody("frank", "frank"));
    let [admin, _] = run.members(plan);
    let subject: Subject = format!("robbed.{kind}").parse().expect("a subject");
    let alice = Member::new(run, first_client, &admin, &subject, &keys("alice")).await?;
    let policy = RoomPolicy { encrypt: true, persist: true, ..RoomPolicy::default() };
    create_encrypted(&alice.client, &subject, policy, keyrings).await?;
    for person in [&stolen, &other] {
        alice.client.add_user(&person.public_card(), UserRole::Member).await?;
        alice.client.add_member(&subject, &person.handle, RoomRole::Member).await?;
    }
    let erin = Member::new(run, first_client + 1, &stolen, &subject, &keys("erin")).await?;
    let frank = Member::new(run, first_client + 2, &other, &subject, &keys("frank")).await?;
    // A device accepts a certified admin's change in silence, unless its user has compared the earlier key.
    for member in [&alice, &frank] {
        member.sealer.verify(stolen.device_id(), Some(&stolen.handle)).await?;
    }
    erin.say("one").await?;
    alice.say("two").await?;
    frank.say("three").await?;
    erin.read().await?;
    let recovery_key = erin.sealer.begin_backup().await?;

    alice.client.rekey_user(&new.public_card()).await?;
    alice.say("four").await?;
    frank.say("five").await?;
    let mut found = vec![
        ("the others go on", alice.read().await?, "one two three four five"),
        ("the thief", erin.read().await.err().map_or("reads".into(), |error| error.code.to_string()), "INVALID"),
        ("shown to an admin of the room", alice.to_compare().await?, "erin by alice"),
        ("shown to a member", frank.to_compare().await?, "erin by alice"),
    ];

    let erin = Member::new(run, first_client + 3, &new, &subject, &keys("again")).await?;
    let refused = erin.say("too early").await.err();
    let why = refused.filter(|error| error.code == ErrorCode::Forbidden && error.message.contains("adds you again"));
    found.push(("the new key before the room's admins have signed it", why.is_some().to_string(), "true"));
    let restored = erin.sealer.restore_backup(&recovery_key).await?;
    found.push(("the backup is of the earlier key", restored.of_earlier_key.to_string(), "true"));
    erin.sealer.begin_backup().await?;

    let (_, known) = alice.sealer.verify(new.device_id(), Some(&new.handle)).await?;
    found.push(("compared", alice.to_compare().await?, ""));
    alice.client.remove_member(&subject, &new.handle).await?;
    alice.client.add_known_member(&subject, &new.handle, RoomRole::Member, known.fingerprint).await?;
    alice.say("six").await?;
    frank.say("seven").await?;
    erin.say("eight").await?;
    let all = "one two three four five six seven eight";
    found.push(("an admin reads", alice.read().await?, all));
    found.push(("a member reads", frank.read().await?, all));
    found.push(("the new key reads", erin.read().await?, "one two three KEY_PENDING KEY_PENDING six seven eight"));
    found.push(("shown until it was compared", frank.to_compare().await?, "erin by alice"));
    frank.sealer.verify(new.device_id(), Some(&new.handle)).await?;
    found.push(("and not after that", frank.to_compare().await?, ""));
    Ok(found)
}
