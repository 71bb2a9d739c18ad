//! The access log: one signed hash chain of all changes of users, grants, devices and invitations.
//!
//! Its rule is in [`unibus_trust::access`], which devices apply too. Once the log has begun, the rows of users and grants
//! change only as its entries say, so a change and its signature are one step. There are two exceptions: the local socket
//! can add an admin, and the opening of a restored cluster can take access away (`opening.rs`). The nodes obey the rows,
//! so an entry also needs a signer whom the rows still entitle.

mod check;
pub(crate) mod draft;
mod stored;

use std::collections::BTreeSet;

use prost::Message;
use unibus_proto::code::ErrorCode;
use unibus_proto::ended::KeyId;
use unibus_proto::fields::{invalid, reject, require};
use unibus_proto::limits::ACCESS_OWN_BYTES_MAX;
use unibus_proto::log::proposal::Command;
use unibus_proto::log::{AccessAppend, AccessReply};
use unibus_proto::signed::sha256;
use unibus_proto::v1::access_change::Change;
use unibus_proto::v1::{AccessChange, AccessEntry, AccessRecord, Reject, UserRole};
use unibus_trust::access::{self, Authority, Effect, Head, Verified, verify_records};

pub(crate) use self::check::check_invariants;
use self::draft::Draft;
use self::stored::{StoredLog, read_record};
pub(crate) use self::stored::{has_begun, has_ended, is_invitation_open, read_head};
use crate::key::Key;
use crate::meta::{audit, certificate, invitation, key_end, opening, user};
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step};

/// Refuses a command that would change access without a signature, once the log has begun.
pub(crate) fn check_change_is_signed(rows: &dyn Rows, command: &Command) -> Result<(), Reject> {
    let is_unsigned = match command {
        Command::UserAdd(add) => add.actor != user::LOCAL_ACTOR || add.role() != UserRole::Admin,
        Command::InvitationPut(put) => put.record.is_none(),
        Command::InvitationAccept(accept) => accept.record.is_none(),
        Command::UserChange(_)
        | Command::UserRekey(_)
        | Command::GrantChange(_)
        | Command::InvitationWithdraw(_)
        | Command::CertificatePut(_)
        | Command::KeyEndPut(_) => true,
        _ => false,
    };
    require(!is_unsigned || !has_begun(rows), || {
        let message = "change of access: it is not signed, and this cluster takes only entries of its access log; make \
                       the change with a current unibusctl or SDK, and an identity";
        reject(ErrorCode::VersionSkew, message)
    })
}

/// The sender of records.
#[derive(Clone, Copy)]
pub(crate) enum Sender<'a> {
    /// A user's handle, or the local socket.
    Actor(&'a str),
    /// The operator who opens a restored cluster. The nodes of the lost history have checked these records against their
    /// rows already, so only the log's own rule applies.
    Opening,
}

impl Sender<'_> {
    fn is_admin(self, rows: &dyn Rows) -> bool {
        match self {
            Self::Actor(actor) => user::require_admin_actor(rows, actor).is_ok(),
            Self::Opening => true,
        }
    }
}

pub(crate) fn append_records(step: &mut Step<'_>, append: &AccessAppend) -> Result<CommandReply, Reject> {
    let sender = if append.is_opening { Sender::Opening } else { Sender::Actor(&append.actor) };
    let prepared = skip_stored_records(step.rows, append.from_height, &append.records)
        .and_then(|records| Append::prepare(step, records, sender));
    let mut principals = match prepared {
        Ok(prepared) => {
            for line in prepared.draft.audit_lines() {
                line.append_to(step, &append.origin);
            }
            prepared.commit(step)
        }
        Err(refusal) => {
            // Losing the race for a height is routine, and other users must not be able to fill the audit log.
            if refusal.code != ErrorCode::SequenceMismatch.as_str() && sender.is_admin(step.rows) {
                let line = audit::describe_refused_append(append);
                audit::append_entry(step, line, &CommandReply::Rejected(refusal.clone()));
            }
            return Err(refusal);
        }
    };

    // An earlier attempt may have stored the records without reaching every shard.
    principals.extend(append.records.iter().flat_map(decode_changes).filter_map(principal_of));
    Ok(access_reply(step.rows, principals))
}

/// Builds the answer to a change of access, with those of `principals` whose access the shards keep.
pub(crate) fn access_reply(rows: &dyn Rows, principals: BTreeSet<String>) -> CommandReply {
    let principals = principals.into_iter().filter(|name| rows::exists(rows, &Key::Access(name))).collect();
    CommandReply::Access(AccessReply { height: read_head(rows).height, principals })
}

/// Returns the user or role whose access a change concerns.
pub(crate) fn principal_of(change: AccessChange) -> Option<String> {
    match change.change? {
        Change::User(user) => Some(user.name),
        Change::Grant(grant) => Some(grant.principal),
        Change::Device(device) => Some(device.user),
        _ => None,
    }
}

fn decode_changes(record: &AccessRecord) -> Vec<AccessChange> {
    AccessEntry::decode(record.entry.clone()).unwrap_or_default().changes
}

/// Returns the records that follow the log's head. Fails if they leave a gap, or if another entry has the height of one.
fn skip_stored_records<'a>(
    rows: &dyn Rows,
    from_height: u64,
    records: &'a [AccessRecord],
) -> Result<&'a [AccessRecord], Reject> {
    let next = read_head(rows).height + 1;
    let mismatch = |why: String| {
        let message = format!("access log: {why}, and the next height is {next}; read the log again, and sign again");
        Reject { expected: next, ..reject(ErrorCode::SequenceMismatch, message) }
    };
    require((1..=next).contains(&from_height), || mismatch(format!("the records begin at height {from_height}")))?;
    let (known, new) = records.split_at((next - from_height).min(records.len() as u64) as usize);
    for (height, record) in (from_height..).zip(known) {
        let is_same = read_record(rows, height).is_some_and(|stored| stored.entry == record.entry);
        require(is_same, || mismatch(format!("another entry has height {height}")))?;
    }
    Ok(new)
}

impl crate::Machine {
    /// Checks records by the log's rule without applying them. Call it only on the cluster's metadata group.
    pub fn check_access_records(&self, from_height: u64, records: &[AccessRecord]) -> Result<(), Reject> {
        let records = skip_stored_records(self.rows(), from_height, records)?;
        verify_records(&StoredLog(self.rows()), self.cluster, records, &|_| None).map(drop)
    }
}

/// Returns `record` if it follows the log's head, and nothing if it is stored already. Its seal states its height.
pub(crate) fn skip_if_stored<'a>(rows: &dyn Rows, record: &'a AccessRecord) -> Result<&'a [AccessRecord], Reject> {
    skip_stored_records(rows, Head::sealed_in(record)?.height, std::slice::from_ref(record))
}

/// Checks that the record which comes with an invitation or an acceptance has that one change.
pub(crate) fn check_only_change(record: &AccessRecord, expected: Change) -> Result<(), Reject> {
    require(decode_changes(record) == [AccessChange { change: Some(expected) }], || {
        invalid("access log: the record must have exactly one change, which matches the invitation")
    })
}

/// Verified records that follow the log's head, and the changes of the rows that result from them.
pub(crate) struct Append<'a> {
    records: &'a [AccessRecord],
    verified: Verified,
    draft: Draft,
}

impl<'a> Append<'a> {
    /// Checks `records` by the log's rule and against the rows. Writes nothing.
    pub(crate) fn prepare(step: &Step<'_>, records: &'a [AccessRecord], sender: Sender<'_>) -> Result<Self, Reject> {
        let rows = &*step.rows;
        let is_opening = matches!(sender, Sender::Opening);
        if is_opening { opening::require_closed(&step.group) } else { opening::require_open(&step.group) }?;
        let old_root = certificate::root_fingerprint(rows);
        let old_end = |id| key_end::read_end(rows, old_root?, id);
        let verified = verify_records(&StoredLog(rows), step.cluster, records, &old_end)?;
        if let Some(first) = verified.steps.first() {
            opening::check_entry_is_not_lost(&step.group, first.head.height, first.created_ms)?;
        }

        // An admin's seal vouches for all earlier entries.
        let last_admin_seal = verified.steps.iter().rposition(|entry| matches!(entry.authority, Authority::Admin));
        let mut draft = Draft::new(step.now(), is_opening);
        for (at, (entry, record)) in verified.steps.iter().zip(records).enumerate() {
            if let Sender::Actor(actor) = sender {
                match entry.authority {
                    Authority::Admin | Authority::Own => check_signer(rows, &draft, entry)?,
                    Authority::Invitee if Some(at) < last_admin_seal || sender.is_admin(rows) => {}
                    Authority::Invitee => check_invitation_is_stored(rows, entry, step.now())?,
                    Authority::Takeover | Authority::Certificate => check_new_root(rows, &draft, entry, actor)?,
                }
            }
            if matches!(entry.authority, Authority::Own) {
                let total_bytes = draft.charge_own_entry(rows, &entry.signer.user, record.encoded_len() as u64);
                require(is_opening || total_bytes <= ACCESS_OWN_BYTES_MAX as u64, || own_limit(&entry.signer.user))?;
            }
            draft.apply_entry(rows, entry)?;
        }
        Ok(Self { records, verified, draft })
    }

    /// Stores the records, and changes the rows. Returns the users and roles whose access has changed.
    pub(crate) fn commit(self, step: &mut Step<'_>) -> BTreeSet<String> {
        let begins_log = !self.records.is_empty() && !has_begun(step.rows);
        let invited: Vec<String> = self.verified.state.invitations.keys().cloned().collect();
        stored::store(step.rows, self.records, self.verified);
        let principals = self.draft.commit(step);

        if begins_log {
            invitation::delete_void_invitations(step.rows);
        }
        for user in invited {
            invitation::delete_if_void(step.rows, &user);
        }
        principals
    }
}

/// Refuses an entry whose signer has lost the role, the key or the device in the rows. Otherwise any user could relay the
/// entries of an admin whom an opening has locked out without a signature.
fn check_signer(rows: &dyn Rows, draft: &Draft, entry: &access::Step) -> Result<(), Reject> {
    let signer = &entry.signer;
    let needs_admin = !matches!(entry.authority, Authority::Own);
    let is_entitled = draft.active_user(rows, &signer.user).is_some_and(|user| {
        KeyId::of(&sha256(&user.user_key)) == signer.key && (user.role() == UserRole::Admin || !needs_admin)
    });
    require(is_entitled && !signer.ids().any(|id| has_ended(rows, id)), || {
        let message = format!(
            "access log: {} has sealed entry {}, but has lost the role, the key or the device for that; another admin \
             must make the change",
            signer.user, entry.head.height
        );
        reject(ErrorCode::Forbidden, message)
    })
}

/// Checks an entry that names a root without the seal of an admin of the log: the first entry, or a takeover.
fn check_new_root(rows: &dyn Rows, draft: &Draft, entry: &access::Step, actor: &str) -> Result<(), Reject> {
    user::require_admin_actor(rows, actor)?;
    let signer = &entry.signer.user;
    let is_first = entry.head.height == 1;
    require(is_first || signer == actor, || {
        reject(
            ErrorCode::Forbidden,
            format!("access log: {actor} sends a takeover that {signer} has sealed; seal it yourself"),
        )
    })?;
    if matches!(entry.authority, Authority::Certificate) {
        let old_root = certificate::root_fingerprint(rows).unwrap_or_default();
        let keeps_root = |effect: &Effect| matches!(effect, Effect::Root(root) if root.fingerprint == old_root[..]);
        require(entry.effects.iter().any(keeps_root), || {
            let message = "access log: its first entry names another root than the cluster's certificates; the holder \
                           of that root must seal it";
            reject(ErrorCode::Forbidden, message)
        })?;
    } else if is_first && user::find_user(rows, signer).is_none() {
        // The first entry adds the new root's user.
        return Ok(());
    }
    check_signer(rows, draft, entry)
}

/// Refuses an acceptance whose invitation has expired, or was deleted by an opening. The log knows of neither.
fn check_invitation_is_stored(rows: &dyn Rows, entry: &access::Step, now_ms: u64) -> Result<(), Reject> {
    entry.effects.iter().try_for_each(|effect| match effect {
        Effect::Accepted { user, invitation, .. } => invitation::check_is_open(rows, user, *invitation, now_ms),
        _ => Ok(()),
    })
}

fn own_limit(user: &str) -> Reject {
    let message = format!(
        "access log: the device revocations of {user} have reached the limit of {} KiB; an admin must give {user} a new \
         key: unibusctl user rekey",
        ACCESS_OWN_BYTES_MAX >> 10
    );
    reject(ErrorCode::QuotaExceeded, message)
}
