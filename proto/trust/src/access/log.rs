//! A device's copy of the access log: takes pages from nodes that may lie, and answers questions about keys and rooms.

use std::fmt;

use unibus_proto::ended::{EndedKeys, KeyId};
use unibus_proto::fields::invalid;
use unibus_proto::id::ClusterId;
use unibus_proto::row::{LoggedInvitation, LoggedRoot, LoggedUser};
use unibus_proto::signed::sha256;
use unibus_proto::v1::{AccessRecord, Reject};

use super::head::Head;
use super::rights::{Departure, Rights};
use super::rule::{Verified, at_height, verify_records};
use super::seal::{check_place, verify_seal};
use super::state::{AccessState, Draft};
use super::step::{Authority, Step};
use crate::certificate::Certified;
use crate::creator::CreatorStanding;
use crate::mutants;
use crate::roster::Creation;
use crate::user::ReplacedKey;

/// The facts that a device knew before it began to read the log.
#[derive(Clone, Debug, Default)]
pub struct Memory {
    /// The head that the log must contain. The default is none.
    pub head: Head,
    /// The remembered ends. They can void the old certificates in the first seal, unless `head` vouches for it.
    pub ended: EndedKeys,
    /// The place at which the device has left a branch of its own.
    pub departure: Departure,
}

/// The seals that a page must have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seals {
    /// Every entry has its seal.
    All,
    /// An entry needs none if a later admin's seal in the page vouches for it, unless it changes who may seal.
    Brief,
}

/// The reason why a page is refused.
#[derive(Clone, Debug, PartialEq)]
pub enum AccessError {
    /// The page has another entry at the height of the remembered head.
    Contradicts,
    /// An entry or a seal breaks the rule. The code is `SEQUENCE_MISMATCH` if the page continues another log.
    Invalid(Reject),
}

impl fmt::Display for AccessError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Contradicts => f.write_str("the access log contradicts the one that this device has seen"),
            Self::Invalid(reject) => f.write_str(&reject.message),
        }
    }
}

impl std::error::Error for AccessError {}

/// The verified entries of the access log, and their result. It answers no question until it [is ready](Self::is_ready).
#[derive(Clone, Debug)]
pub struct AccessLog {
    cluster: ClusterId,
    anchor: Option<[u8; 32]>,
    pub(super) memory: Memory,
    /// The height of the first entry that names the anchor as the root, or 0 without an anchor.
    pub(super) anchored_at: Option<u64>,
    is_taken_over: bool,
    records: Vec<AccessRecord>,
    hashes: Vec<[u8; 32]>,
    pub(super) state: AccessState,
    rights: Rights,
}

/// The part of a page that has passed, and is not yet stored.
struct VerifiedPage {
    hashes: Vec<[u8; 32]>,
    writes: AccessState,
    /// The rights after the page. A copy of the earlier ones takes far less memory than the steps of a long page.
    rights: Rights,
    anchored_at: Option<u64>,
}

impl AccessLog {
    /// Makes an empty log. `anchor` is the fingerprint of the root that the device trusts. A log without one verifies
    /// entries as nodes do, and so follows every takeover.
    pub fn new(cluster: ClusterId, anchor: Option<[u8; 32]>, memory: Memory) -> Self {
        Self {
            cluster,
            anchor,
            anchored_at: anchor.is_none().then_some(0),
            is_taken_over: false,
            records: Vec::new(),
            hashes: Vec::new(),
            state: AccessState::default(),
            rights: Rights::new(memory.departure.clone()),
            memory,
        }
    }

    /// Takes the records that follow the head, up to a takeover. A refused page changes nothing.
    pub fn take(&mut self, mut page: Vec<AccessRecord>, seals: Seals) -> Result<(), AccessError> {
        let VerifiedPage { hashes, writes, rights, anchored_at } = self.verify_page(&mut page, seals)?;
        self.is_taken_over = hashes.len() < page.len();
        page.truncate(hashes.len());

        append(&mut self.records, page);
        append(&mut self.hashes, hashes);
        self.state.merge(writes);
        self.rights = rights;
        self.anchored_at = anchored_at;
        Ok(())
    }

    /// Verifies records up to a takeover, and sets their `changes_sealers`.
    fn verify_page(&self, page: &mut [AccessRecord], seals: Seals) -> Result<VerifiedPage, AccessError> {
        let mut draft = Draft::new(&self.state);
        let mut hashes = Vec::with_capacity(page.len());
        let mut rights = self.rights.clone();
        let mut anchored_at = self.anchored_at;
        let mut first_unvouched = None;
        // A head vouches for the first seal, whose signer may have been revoked since.
        let old_end = |id| self.memory.ended.get(id).filter(|_| self.memory.head.height == 0);

        for record in page {
            let head = draft.writes.head.next(&record.entry);
            let refuse = |reject| AccessError::Invalid(at_height(head.height, reject));
            if head.height == self.memory.head.height && head != self.memory.head {
                return Err(AccessError::Contradicts);
            }
            if record.seal.is_some() {
                check_place(record, head).map_err(refuse)?;
            }
            let entry = draft.authorize(&record.entry).map_err(refuse)?;
            // Anybody can sign a takeover, so nothing from there on leads to the anchor.
            if entry.authority == Authority::Takeover && self.anchor.is_some() && anchored_at.is_some() {
                break;
            }
            let step = draft.apply_authorized(head, entry).map_err(refuse)?;

            if anchored_at.is_none() && step.named_root() == self.anchor {
                anchored_at = Some(head.height);
            }
            let may_lack_seal = seals == Seals::Brief && !step.changes_sealers;
            if anchored_at.is_none() {
                // The anchor's seal will vouch for this entry, and nothing counts before that.
            } else if record.seal.is_none() && may_lack_seal {
                first_unvouched.get_or_insert(head.height);
            } else {
                verify_seal(self.cluster, record, &step, draft.root(), &old_end).map_err(refuse)?;
                first_unvouched = first_unvouched.filter(|_| step.authority != Authority::Admin);
            }
            record.changes_sealers = step.changes_sealers;
            hashes.push(head.hash);
            rights.apply(step);
        }

        if let Some(height) = first_unvouched.filter(|_| !mutants::is(mutants::UNSEALED_TAIL_COUNTS)) {
            let problem = invalid("it has no seal, and no later admin's seal vouches for it");
            return Err(AccessError::Invalid(at_height(height, problem)));
        }
        Ok(VerifiedPage { hashes, writes: draft.writes, rights, anchored_at })
    }

    /// Applies the first `count` records again, without their seals.
    fn replay(&self, count: usize) -> Verified {
        let empty = AccessState::default();
        let mut draft = Draft::new(&empty);
        let steps = self.records.iter().take(count).map(|record| draft.apply(&record.entry));
        let steps = steps.collect::<Result<Vec<_>, _>>().expect("these entries have passed the rule before");
        Verified { steps, state: draft.writes }
    }

    /// Returns the meaning of every entry. It applies the whole log again.
    pub fn history(&self) -> Vec<Step> {
        self.replay(self.records.len()).steps
    }

    /// Returns a copy that ends at `height`, or at the head if that is lower.
    #[must_use]
    pub fn prefix(&self, height: u64) -> Self {
        let Verified { steps, state } = self.replay(usize::try_from(height).unwrap_or(usize::MAX));
        let mut memory = self.memory.clone();
        if self.is_ready() {
            memory.head = state.head;
        }
        let mut prefix = Self {
            anchored_at: self.anchored_at.filter(|height| *height <= state.head.height),
            records: self.records[..steps.len()].to_vec(),
            hashes: self.hashes[..steps.len()].to_vec(),
            state,
            ..Self::new(self.cluster, self.anchor, memory)
        };
        steps.into_iter().for_each(|step| prefix.rights.apply(step));
        prefix
    }

    /// Checks records that would follow the head, as nodes do. It changes nothing.
    pub fn check(&self, records: &[AccessRecord]) -> Result<Vec<Step>, Reject> {
        Ok(verify_records(&self.state, self.cluster, records, &|id| self.memory.ended.get(id))?.steps)
    }

    /// Returns the head.
    pub fn head(&self) -> Head {
        self.state.head
    }

    /// Returns the hash at a height, or `None` beyond the head.
    pub fn hash_at(&self, height: u64) -> Option<[u8; 32]> {
        match usize::try_from(height).ok()?.checked_sub(1) {
            Some(index) => self.hashes.get(index).copied(),
            None => Some(Head::default().hash),
        }
    }

    /// Returns whether the log passes through this head.
    pub fn contains(&self, head: Head) -> bool {
        self.hash_at(head.height) == Some(head.hash)
    }

    /// Returns the last height that both logs share. If it is that of one's head, that log is a prefix of the other.
    pub fn common_height(&self, other: &Self) -> u64 {
        self.hashes.iter().zip(&other.hashes).take_while(|(own, other)| own == other).count() as u64
    }

    /// Returns all records, from height 1. Those of brief pages may lack their seals.
    pub fn records(&self) -> &[AccessRecord] {
        &self.records
    }

    /// Returns whether the log has reached the entry that names its anchor as the root.
    pub fn is_anchored(&self) -> bool {
        self.anchored_at.is_some() && !self.records.is_empty()
    }

    /// Returns whether the log has reached its anchor and the remembered head. Before that, its entries may be forged by
    /// anybody, or by an admin whose end comes later.
    pub fn is_ready(&self) -> bool {
        self.is_anchored() && self.head().height >= self.memory.head.height
    }

    /// Returns whether the last page went on with a takeover, before which this log ends.
    pub fn is_taken_over(&self) -> bool {
        self.is_taken_over
    }

    fn ready(&self) -> Option<&Self> {
        self.is_ready().then_some(self)
    }

    /// Returns the current root.
    pub fn root(&self) -> Option<&LoggedRoot> {
        self.ready()?.state.root.as_ref()
    }

    /// Returns whether the key with this fingerprint was the root, and no longer is.
    pub fn is_former_root(&self, fingerprint: &[u8; 32]) -> bool {
        let roots = self.rights.roots();
        self.is_ready() && roots.contains(fingerprint) && roots.last() != Some(fingerprint)
    }

    /// Returns the root if it is the spare admin of new rooms. Any admin can name a root, so only the anchor counts.
    pub fn spare_admin(&self) -> Option<&LoggedRoot> {
        self.root().filter(|root| root.is_spare_admin && self.rights.roots().last() == self.anchor.as_ref())
    }

    /// Returns a user as the entries state it. [`certified`](Self::certified) says whether the device trusts that.
    pub fn user(&self, name: &str) -> Option<&LoggedUser> {
        self.ready()?.state.users.get(name)
    }

    /// Returns all users, by handle.
    pub fn users(&self) -> impl Iterator<Item = (&str, &LoggedUser)> {
        self.ready().into_iter().flat_map(|log| &log.state.users).map(|(name, user)| (name.as_str(), user))
    }

    /// Returns the open invitation for a handle. It may have expired.
    pub fn invitation(&self, user: &str) -> Option<&LoggedInvitation> {
        self.ready()?.state.invitations.get(user)?.as_ref()
    }

    /// Returns all open invitations, by handle.
    pub fn invitations(&self) -> impl Iterator<Item = (&str, &LoggedInvitation)> {
        let all = self.ready().into_iter().flat_map(|log| &log.state.invitations);
        all.filter_map(|(user, open)| Some((user.as_str(), open.as_ref()?)))
    }

    /// Returns the user and the rights of the key with this fingerprint, if it is the current key of an active user.
    pub fn certified(&self, fingerprint: &[u8; 32]) -> Option<Certified> {
        let id = KeyId::of(fingerprint);
        let name = &self.state.keys.get(&id)?.user;
        let user = self.user(name).filter(|user| sha256(&user.user_key) == *fingerprint)?;
        let is_spare_admin = self.spare_admin().is_some_and(|root| root.user == *name);
        Some(Certified { is_spare_admin, ..self.rights.certify(name, id, user)? })
    }

    /// Returns whether the invitation with this key is open for `user`.
    pub fn is_invited(&self, user: &str, key_fingerprint: &[u8; 32]) -> bool {
        self.invitation(user).is_some_and(|open| open.key_fingerprint == key_fingerprint[..])
            && self.rights.is_honoured(KeyId::of(key_fingerprint))
    }

    /// Returns whether an invitation was closed, or accepted by another key than the member's.
    pub fn is_invitation_spent(&self, invitation_fingerprint: &[u8; 32], member_fingerprint: &[u8; 32]) -> bool {
        let key = self.ready().and_then(|log| log.state.keys.get(&KeyId::of(invitation_fingerprint)));
        key.is_some_and(|key| key.has_ended || !member_fingerprint.starts_with(&key.accepted_by))
    }

    /// Returns whether a key or device has ended, or belongs to a revoked user.
    pub fn has_ended(&self, id: KeyId) -> bool {
        self.is_ready() && self.rights.has_ended(id)
    }

    /// Returns the last change of a user's key.
    pub fn replaced_key(&self, user: &str) -> Option<&ReplacedKey> {
        self.ready()?.rights.replaced_key(user)
    }

    /// Adds the log's ends to the remembered ones, and lifts the revocations that it has undone. Returns whether `ended`
    /// has changed.
    pub fn update_ends(&self, ended: &mut EndedKeys) -> bool {
        self.is_ready() && self.rights.update_ends(ended)
    }

    /// Judges a room's creation. `has_ended` answers from the ends that the device remembers.
    pub fn standing(&self, creation: &Creation, has_ended: impl Fn(KeyId) -> bool) -> CreatorStanding {
        let rights = self.ready().map(|log| &log.rights);
        let has_ended = |id| (has_ended(id) || self.has_ended(id)) && !mutants::is(mutants::ENDED_KEY_CERTIFIES);
        let key = KeyId::of(&creation.fingerprint);
        let device = KeyId::of_device(&creation.fingerprint, &creation.device.id.0);
        let is_device_valid =
            !has_ended(device) || rights.is_some_and(|rights| rights.outlasts(device, &creation.hash));
        let counts = |certified: &&Certified| is_device_valid && certified.user == creation.creator;

        let vouched = rights.and_then(|rights| rights.vouched(creation.subject.as_str(), &creation.hash));
        let kept: Vec<_> = rights.iter().flat_map(|rights| rights.kept(key, &creation.hash)).filter(counts).collect();
        let current = self.certified(&creation.fingerprint).filter(|_| !has_ended(key));
        let held = || current.iter().filter(counts).chain(kept.iter().copied());

        let is_certified = vouched.is_some() || held().next().is_some();
        CreatorStanding {
            is_certified,
            is_entitled: vouched == Some(true) || held().any(|certified| certified.may_create(&creation.subject)),
            is_listed: vouched.is_some() || !kept.is_empty(),
            has_ended_signer: !is_certified && (has_ended(key) || has_ended(device)),
        }
    }
}

/// Appends a page's items. Those of the first page, which is most of a log, are not copied.
fn append<T>(all: &mut Vec<T>, page: Vec<T>) {
    if all.is_empty() { *all = page } else { all.extend(page) }
}
