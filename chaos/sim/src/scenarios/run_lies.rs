//! Nodes and members that lie about a run, whose messages share one signature (P7). The real SDK must refuse every false message,
//! and still read the true ones, also after others of the run are erased.

use unibus_client::e2e::{Refusal, Sealer};
use unibus_client::internal::open_sealed;
use unibus_client::{Client, Message, Received};
use unibus_proto::position::Sequence;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{RoomPolicy, RoomRole, RunItem, RunPlace, SealedBody};

use super::keyring_lies::{Failure, Played, diskless, messages, resealed, say, seal_of, sign_up, subject, text};
use crate::clients::keyrings::create_encrypted;
use crate::records::{Record, fetch_singles, item_of, tell_lies};
use crate::run::{Run, locked};

const LIE: &str = "run-lie-found-out";
const RECORD_LIE: &str = "record-lie-found-out";
const ERASURE: &str = "run-erasure-complete";
/// The number of messages in a run. It is odd, so that the last leaf has no partner.
const COUNT: usize = 5;
/// More entries than the room ever has.
const ENTRIES_MAX: u64 = 100;

/// Stores two runs and a single message, and plays all lies.
pub(super) async fn play(run: &Run, admin: &Client) -> Played {
    let writer = sign_up(run, admin, "dave", 624).await?;
    let subject = subject("team.runs");
    create_encrypted(admin, &subject, RoomPolicy { persist: true, ..RoomPolicy::default() }, true).await?;
    admin.add_member(&subject, &writer.identity().handle, RoomRole::Member).await?;
    Box::pin(publish_runs(&writer, &subject)).await?;
    say(diskless(&writer), &subject, "alone").await?;

    let stored = fetch_singles(admin, &subject, 0..ENTRIES_MAX).await?;
    let positions: Vec<_> = stored.iter().map(|message| seal_of(message).run.map(|place| place.position)).collect();
    let expected: Vec<_> = (0..2 * COUNT).map(|number| Some((number % COUNT) as u32)).chain([Some(0)]).collect();
    if positions != expected {
        return Err(Failure(format!("the stored messages have the positions {positions:?}, expected {expected:?}")));
    }

    let scene = Scene { run, admin, subject, stored };
    Box::pin(scene.about_content()).await?;
    Box::pin(scene.about_order()).await?;
    Box::pin(scene.about_the_record(&writer)).await?;
    Box::pin(scene.after_erasures()).await
}

/// Publishes two runs in one session. Each message has its number as its body and in a header.
async fn publish_runs(writer: &Client, to: &Subject) -> Played {
    let program = diskless(writer);
    let publisher = open_sealed(&program, to).await?;
    let numbered = |number: usize| Message::new(number.to_string()).header("number", number.to_string());
    for first in [0, COUNT] {
        let batch: Vec<_> = (first..first + COUNT).map(numbered).collect();
        for message in batch {
            drop(publisher.enqueue(message).await?);
        }
        publisher.flush().await?;
    }
    Ok(())
}

struct Scene<'a> {
    run: &'a Run,
    admin: &'a Client,
    subject: Subject,
    /// The two runs and the single message, each in its single form.
    stored: Vec<Received>,
}

impl Scene<'_> {
    fn count(&self, kind: &'static str) {
        *locked(&self.run.fired).entry(kind).or_default() += 1;
    }

    /// Checks that a program reads true messages, each with its own body.
    async fn reads(&self, program: &Sealer, messages: &[Received]) -> Played {
        for message in messages {
            let number = (message.sequence.0 - self.stored[0].sequence.0) as usize;
            let expected = if number < 2 * COUNT { number.to_string() } else { "alone".into() };
            let found = text(program, message.clone()).await?;
            if found.as_ref() != Ok(&expected) {
                return Err(Failure(format!("a true message: found {found:?}, expected {expected:?}")));
            }
        }
        Ok(())
    }

    /// Checks that a new program, which has read `before`, refuses a false message and then reads all true ones.
    async fn rejects(&self, lie: &str, before: &[Received], shown: Received, reason: Refusal) -> Played {
        let program = diskless(self.admin);
        self.reads(&program, before).await?;
        let found = text(&program, shown).await?;
        if found != Err(reason) {
            let read = before.len();
            return Err(Failure(format!("{lie}, after {read} messages: found {found:?}, expected {reason:?}")));
        }
        self.count(LIE);
        self.reads(&program, &self.stored).await
    }

    /// Nodes put parts of other messages into the second message of the first run.
    async fn about_content(&self) -> Played {
        let [target, sibling, foreign, single] = [1, 2, COUNT + 1, 2 * COUNT].map(|at| &self.stored[at]);
        let with_place = |place| resealed(target, &SealedBody { run: Some(place), ..seal_of(target) });
        let with_body = resealed(target, &SealedBody { attached: seal_of(sibling).attached, ..seal_of(target) });
        let with_head = resealed(foreign, &SealedBody { ciphertext: seal_of(target).ciphertext, ..seal_of(foreign) });
        let placed = resealed(single, &SealedBody { run: seal_of(target).run, ..seal_of(single) });
        let lies = [
            ("a sibling's body", with_body),
            ("a sibling's headers", Received { headers: sibling.headers.clone(), ..target.clone() }),
            ("a sibling's salt", with_place(RunPlace { salt: place_of(sibling).salt, ..place_of(target) })),
            ("a sibling's path", with_place(RunPlace { path: place_of(sibling).path, ..place_of(target) })),
            ("a sibling's position", with_place(RunPlace { position: place_of(sibling).position, ..place_of(target) })),
            ("a sibling's place", with_place(place_of(sibling))),
            ("a sibling's body and place", Received { body: sibling.body.clone(), ..target.clone() }),
            ("no place", resealed(target, &SealedBody { run: None, ..seal_of(target) })),
            ("a place in another run", with_place(place_of(foreign))),
            ("a message of another run under this head", with_head),
            ("a place for a run of one", placed),
        ];
        for (lie, shown) in lies {
            // A program that has read the first message has the head in its cache.
            for before in [&self.stored[..0], &self.stored[..1]] {
                self.rejects(lie, before, shown.clone(), Refusal::Misbound).await?;
            }
        }
        Ok(())
    }

    /// Nodes show true messages at other sequences.
    async fn about_order(&self) -> Played {
        let moved = |from: usize, to: Sequence| Received { sequence: to, ..self.stored[from].clone() };
        let repeated = moved(1, self.stored[2].sequence);
        self.rejects("a repeated message", &self.stored[..2], repeated, Refusal::Replay).await?;

        let late = moved(1, self.stored[3].sequence);
        self.rejects("a message after a later one", &self.stored[2..3], late, Refusal::Forked).await?;

        let early = moved(3, self.stored[1].sequence);
        self.rejects("a message before an earlier one", &self.stored[2..3], early, Refusal::Forked).await
    }

    /// Nodes alter the first record, and a member who has its key forges messages for it.
    async fn about_the_record(&self, member: &Client) -> Played {
        let [record, later] = [0, COUNT].map(|at| Record::of(&self.stored[at..at + COUNT]).expect("it is one run"));
        let count = tell_lies(&diskless(self.admin), &diskless(member), &record, &later).await?;
        locked(&self.run.fired).insert(RECORD_LIE, count);
        Ok(())
    }

    /// Erases a middle message of a run, the first one, and the last one, which the next run names.
    async fn after_erasures(&self) -> Played {
        let mut left = self.stored.clone();
        for position in [2, 0, COUNT - 1] {
            let erased = &self.stored[position];
            self.admin.erase_message(self.subject.clone(), erased.sequence).await?;
            left.retain(|message| message.sequence != erased.sequence);

            let shown = messages(self.admin, &self.subject).await?;
            if !shown.iter().map(|message| message.sequence).eq(left.iter().map(|message| message.sequence)) {
                return Err(Failure(format!("erasing position {position} has left {shown:?}")));
            }
            let RunItem { salt, ciphertext, .. } = item_of(erased);
            for (what, secret) in [("salt", salt), ("ciphertext", ciphertext)] {
                if shown.iter().any(|message| message.body.windows(secret.len()).any(|part| part == &secret[..])) {
                    return Err(Failure(format!("nodes still deliver the {what} of the erased position {position}")));
                }
            }
            self.reads(&diskless(self.admin), &shown).await?;
            self.count(ERASURE);
        }
        Ok(())
    }
}

fn place_of(message: &Received) -> RunPlace {
    seal_of(message).run.expect("it belongs to a run")
}
