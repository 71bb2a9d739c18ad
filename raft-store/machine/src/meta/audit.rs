//! The audit log, which records the commands of admins and their results. The machine writes the audit entry in the
//! same step that applies the command, so neither happens without the other.
//!
//! The entries form a hash chain, so only the oldest one can be deleted. Ordinary users cause entries by removing rooms
//! and revoking devices. Those are counted separately, and never make the log delete any other entry.

use prost::Message;
use unibus_proto::audit::hash;
use unibus_proto::log::{
    AccessAppend, CertificatePut, ClusterFound, ClusterOpen, GrantChange, InvitationPut, InvitationWithdraw, KeyEndPut,
    NodeAdd, NodeDrain, NodeHeal, NodeMove, NodeRekey, NodeRemove, OldestClientSet, PlannedNode, PolicySet, QuotaSet,
    RoomReclaim, SparesSet, UserAdd, UserChange, UserRekey,
};
use unibus_proto::row::AuditRow;
use unibus_proto::signed::sha256;
use unibus_proto::v1::quota_change::Quota;
use unibus_proto::v1::{
    Acceptance, AuditEntry, Grant, Invitation, KeyChange, KeyEndExtent, NodeSpares, RoomInvitation, User, UserRole,
    UserStatus,
};
use unibus_trust::decode_certificate;

use crate::key::{Key, ordinal, range_of_kind};
use crate::meta::key_end;
use crate::meta::user::LOCAL_ACTOR;
use crate::rows;
use crate::step::{CommandReply, Step, done};

/// Maximum number of characters in each text field of an audit entry. A rejected command can contain text of any
/// length.
const TEXT_CHARS_MAX: usize = 300;
/// Maximum number of old entries that one new entry deletes. With more than one, the log returns to its limit although
/// entries of ordinary users lie among the oldest.
const DELETIONS_PER_ENTRY_MAX: usize = 2;

/// A command that is recorded in the audit log. It is executed only once: a retry gets the same answer as the first
/// attempt.
pub(crate) trait AuditedCommand: Message {
    /// The name of the command type. It is hashed with the command, so that commands of different types with the same
    /// bytes are not mistaken for retries.
    const NAME: &'static str;
    /// Returns the description of the command for the audit log.
    fn audit_line(&self) -> AuditLine<'_>;
    /// Returns a copy of the command with an empty `origin`, so that a retry through another node is recognised.
    fn without_origin(&self) -> Self;
}

/// The description of a command for the audit log: who did what to which object, and from where.
pub(crate) struct AuditLine<'a> {
    pub request_id: &'a [u8],
    verb: &'static str,
    object: String,
    actor: &'a str,
    origin: &'a str,
}

macro_rules! audited {
    ($kind:ident, |$it:ident| $verb:expr, $object:expr) => {
        impl AuditedCommand for $kind {
            const NAME: &'static str = stringify!($kind);

            fn audit_line(&self) -> AuditLine<'_> {
                let $it = self;
                AuditLine {
                    request_id: &$it.request_id,
                    verb: $verb,
                    object: $object,
                    actor: &$it.actor,
                    origin: &$it.origin,
                }
            }

            fn without_origin(&self) -> Self {
                Self { origin: String::new(), ..self.clone() }
            }
        }
    };
}

audited!(UserAdd, |it| "user.add", format!("{}{}", it.handle, role_name(it.role())));
audited!(UserChange, |it| "user.change", format!("{}{}{}", it.handle, role_name(it.role()), status_name(it.status())));
audited!(UserRekey, |it| "user.rekey", {
    let signed = it.change.as_ref().and_then(|proof| proof.change.as_ref());
    let change: KeyChange = signed.and_then(|signed| signed.decode_unverified().ok()).unwrap_or_default();
    describe_key(&change.user, &change.user_key)
});
audited!(
    GrantChange,
    |it| describe_grant(&it.principal, it.grant.as_ref(), it.removes).0,
    describe_grant(&it.principal, it.grant.as_ref(), it.removes).1
);
audited!(NodeAdd, |it| "node.add", {
    let name = it.node.as_ref().map(|node| node.name.clone()).unwrap_or_default();
    if it.replaces == 0 { name } else { format!("{name} for node {}", it.replaces) }
});
audited!(NodeDrain, |it| if it.draining { "node.drain" } else { "node.undrain" }, format!("node {}", it.node_id));
audited!(NodeMove, |it| "node.move", format!("node {} to {} and {}", it.node_id, it.client_address, it.peer_address));
audited!(NodeRekey, |it| "node.rekey", format!("node {}", it.node_id));
audited!(NodeRemove, |it| "node.remove", format!("node {}{}", it.node_id, if it.force { " forced" } else { "" }));
audited!(SparesSet, |it| "node.spares", format_spares(&it.nodes));
audited!(PolicySet, |it| "policy.plaintext", {
    let policy = it.policy.clone().unwrap_or_default();
    match (policy.forbids_plaintext, &policy.plaintext_exceptions[..]) {
        (false, _) => "allow".into(),
        (true, []) => "forbid".into(),
        (true, exceptions) => format!("forbid except {}", exceptions.join(" ")),
    }
});
audited!(OldestClientSet, |it| "policy.oldest-client", super::oldest_client::client_version(it.level));
audited!(QuotaSet, |it| "policy.quota", {
    let limit = |limit: u64| if limit == 0 { "none".into() } else { limit.to_string() };
    match it.change.as_ref().and_then(|change| change.quota.as_ref()) {
        Some(Quota::Room(quota)) => format!("{} room-bytes {}", quota.filter, limit(quota.size_bytes)),
        Some(Quota::RoomsPerUser(rooms)) => format!("rooms-per-user {}", limit(*rooms)),
        None => String::new(),
    }
});
audited!(InvitationPut, |it| "user.invite", {
    let invitation: Invitation =
        it.invitation.as_ref().and_then(|signed| signed.decode_unverified().ok()).unwrap_or_default();
    let rooms = invitation.rooms.iter().filter_map(|signed| signed.decode_unverified::<RoomInvitation>().ok());
    let subjects: Vec<String> = rooms.map(|room| room.subject).collect();
    if subjects.is_empty() { invitation.user } else { format!("{} to {}", invitation.user, subjects.join(" ")) }
});
audited!(CertificatePut, |it| "user.certify", {
    let certificate = it.link.as_ref().map(decode_certificate).unwrap_or_default();
    let rights = match () {
        () if certificate.key_fingerprint == certificate.root => " root".into(),
        () if certificate.is_admin => " admin".into(),
        () if certificate.is_invitation => " invitation".into(),
        () if certificate.creates.is_empty() => String::new(),
        () => format!(" creates {}", certificate.creates.join(" ")),
    };
    format!("{} key {}{rights}", certificate.user, short_hex(&certificate.key_fingerprint))
});
audited!(KeyEndPut, |it| "user.end-key", {
    let end = it.proof.as_ref().map(key_end::decode_end).unwrap_or_default();
    let extent = match end.extent() {
        KeyEndExtent::Permanent => "permanently",
        KeyEndExtent::Access => "access",
        _ => "earlier certificates",
    };
    format!("{} key {} {extent}", end.user, short_hex(&end.key_id))
});
audited!(InvitationWithdraw, |it| "user.uninvite", it.user.clone());

/// The audit entry for one change of the access log, or for one loss that an opening enforces.
pub(crate) struct AccessLine {
    pub(crate) verb: &'static str,
    pub(crate) object: String,
    /// The signer of the change, who need not be its sender.
    pub(crate) actor: String,
    /// True if the change needs no admin role.
    pub(crate) is_of_member: bool,
}

impl AccessLine {
    pub(crate) fn append_to(&self, step: &mut Step<'_>, origin: &str) {
        let line =
            AuditLine { request_id: &[], verb: self.verb, object: self.object.clone(), actor: &self.actor, origin };
        if self.is_of_member { append_member_entry(step, line) } else { append_entry(step, line, &done()) }
    }
}

/// Returns the verb and the object for a user who was added or changed.
pub(crate) fn describe_user(before: Option<&User>, user: &User) -> (&'static str, String) {
    let name = &user.handle;
    let role = if before.is_none_or(|before| before.role != user.role) { role_name(user.role()) } else { "" };
    let earlier_status = before.map_or(UserStatus::Active, User::status);
    let status = if earlier_status == user.status() { "" } else { status_name(user.status()) };
    match before {
        None => ("user.add", format!("{name}{role}{status}")),
        Some(before) if before.user_key == user.user_key => ("user.change", format!("{name}{role}{status}")),
        Some(_) => ("user.rekey", format!("{}{role}{status}", describe_key(name, &user.user_key))),
    }
}

/// Returns the object for a user's new key.
pub(crate) fn describe_key(user: &str, user_key: &[u8]) -> String {
    format!("{user} key {}", short_fingerprint(user_key))
}

/// Returns the verb and the object for a change of a grant.
pub(crate) fn describe_grant(principal: &str, grant: Option<&Grant>, removes: bool) -> (&'static str, String) {
    let grant = grant.cloned().unwrap_or_default();
    let rights: Vec<String> = grant.rights().map(|right| format!("{right:?}").to_lowercase()).collect();
    let verb = if removes { "grant.remove" } else { "grant.add" };
    (verb, format!("{principal} {} on {}", rights.join(","), grant.filter))
}

/// Builds the audit entry for records that the access log has refused.
pub(crate) fn describe_refused_append(append: &AccessAppend) -> AuditLine<'_> {
    let object = format!("{} entries from height {}", append.records.len(), append.from_height);
    AuditLine { request_id: &[], verb: "access.append", object, actor: &append.actor, origin: &append.origin }
}

/// Builds the audit entry for the opening of a restored cluster.
pub(crate) fn describe_opening(open: &ClusterOpen) -> AuditLine<'_> {
    let lost_from_ms = open.notice.as_ref().map_or(0, |notice| notice.lost_from_ms);
    let object = format!("changes since {lost_from_ms} ms may be lost");
    AuditLine { request_id: &[], verb: "cluster.open", object, actor: LOCAL_ACTOR, origin: &open.origin }
}

/// Builds the audit entry for a user who has accepted an invitation.
pub(crate) fn describe_accepted_invitation<'a>(
    acceptance: &'a Acceptance,
    inviter: &str,
    origin: &'a str,
) -> AuditLine<'a> {
    let object = format!("{} key {} invited by {inviter}", acceptance.user, short_fingerprint(&acceptance.user_key));
    AuditLine { request_id: &[], verb: "user.join", object, actor: &acceptance.user, origin }
}

/// Builds the audit entry for a cluster admin's purge of a room.
pub(crate) fn describe_purge<'a>(reclaim: &'a RoomReclaim, subject: &str) -> AuditLine<'a> {
    let object = format!("{subject} before sequence {}", reclaim.before_sequence);
    AuditLine { request_id: &[], verb: "room.purge", object, actor: &reclaim.actor, origin: &reclaim.origin }
}

/// Builds the audit entry for the removal of a room.
pub(crate) fn describe_room_removal<'a>(
    verb: &'static str,
    subject: String,
    actor: &'a str,
    origin: &'a str,
) -> AuditLine<'a> {
    AuditLine { request_id: &[], verb, object: subject, actor, origin }
}

/// Builds the audit entries for the first admin of a new cluster, and for the spare identities with which its nodes can
/// rejoin after losing a disk. Both come from the nodes' secret configuration file (the node bundle).
pub(crate) fn describe_cluster_founding(found: &ClusterFound) -> Vec<AuditLine<'_>> {
    let line = |verb, object| AuditLine { request_id: &[], verb, object, actor: LOCAL_ACTOR, origin: &found.origin };
    let mut lines = vec![line("user.add", format!("{} admin", found.handle))];
    if !found.nodes.is_empty() {
        lines.push(line("node.spares", format_spares(&found.nodes)));
    }
    lines
}

/// Builds the audit entry for a node that has lost its disk and rejoins under a spare identity.
pub(crate) fn describe_node_heal<'a>(heal: &'a NodeHeal, name: &str, spare: u64) -> AuditLine<'a> {
    let object = format!("{name}: spare {spare} for node {}", heal.replaces);
    AuditLine { request_id: &[], verb: "node.heal", object, actor: LOCAL_ACTOR, origin: &heal.origin }
}

/// Builds the audit entry for a recovery from one surviving node. A recovery is started on the node and not over the
/// API.
pub(crate) fn describe_recovery(node: u64, lost: &[u64]) -> AuditLine<'static> {
    let lost: Vec<String> = lost.iter().map(u64::to_string).collect();
    let object = format!("node {node} goes on without {}", lost.join(", "));
    AuditLine { request_id: &[], verb: "cluster.recover", object, actor: LOCAL_ACTOR, origin: "" }
}

/// Builds the audit entry for the restore of a backup on `nodes`.
pub(crate) fn describe_restore(nodes: &[PlannedNode]) -> AuditLine<'static> {
    let nodes: Vec<String> = nodes.iter().map(|node| format!("{} (node {})", node.name, node.node_id)).collect();
    let object = format!("a backup goes on with {}", nodes.join(", "));
    AuditLine { request_id: &[], verb: "cluster.restore", object, actor: LOCAL_ACTOR, origin: "" }
}

/// Builds the audit entry for storing the signed notice that confirms a restore to clients.
pub(crate) fn describe_restore_notice(put: &unibus_proto::log::RestoreNoticePut) -> AuditLine<'_> {
    let lost_from_ms = put.notice.as_ref().map_or(0, |notice| notice.lost_from_ms);
    let object = format!("changes since {lost_from_ms} ms may be lost");
    AuditLine { request_id: &[], verb: "cluster.sign-restore", object, actor: &put.actor, origin: &put.origin }
}

/// Returns the first 16 hexadecimal digits of a user key's fingerprint.
fn short_fingerprint(user_key: &[u8]) -> String {
    short_hex(&sha256(user_key))
}

fn short_hex(hash: &[u8]) -> String {
    hash.iter().take(8).map(|byte| format!("{byte:02x}")).collect()
}

fn format_spares(lists: &[NodeSpares]) -> String {
    let describe = |list: &NodeSpares| {
        let ids: Vec<String> = list.spares.iter().map(|spare| spare.node_id.to_string()).collect();
        format!("{}: {}", list.name, if ids.is_empty() { "none".into() } else { ids.join(" ") })
    };
    lists.iter().map(describe).collect::<Vec<_>>().join(", ")
}

fn role_name(role: UserRole) -> &'static str {
    match role {
        UserRole::Unspecified => "",
        UserRole::Member => " member",
        UserRole::Admin => " admin",
    }
}

fn status_name(status: UserStatus) -> &'static str {
    match status {
        UserStatus::Unspecified => "",
        UserStatus::Active => " reinstated",
        UserStatus::Revoked => " revoked",
    }
}

/// Appends an entry to the audit log. Deletes the oldest entries if the log has too many besides those of ordinary users.
pub(crate) fn append_entry(step: &mut Step<'_>, audit_line: AuditLine<'_>, answer: &CommandReply) {
    store_entry(step, audit_line, answer, false);
    for _ in 0..DELETIONS_PER_ENTRY_MAX {
        let Some((sequence, oldest)) = oldest_entry(step) else { return };
        let stored = step.group.audit_entries + 1 - sequence;
        if stored - step.group.audit_member_entries <= step.limits.audit_entries {
            return;
        }
        delete_entry(step, sequence, &oldest);
    }
}

/// Appends an entry that an ordinary user has caused. At the limit of such entries, it replaces the oldest entry of the
/// log if an ordinary user has caused that one too, and is otherwise left out.
pub(crate) fn append_member_entry(step: &mut Step<'_>, audit_line: AuditLine<'_>) {
    if step.group.audit_member_entries >= step.limits.audit_entries {
        let Some((sequence, oldest)) = oldest_entry(step).filter(|(_, oldest)| oldest.is_of_member) else { return };
        delete_entry(step, sequence, &oldest);
    }
    store_entry(step, audit_line, &done(), true);
}

/// Returns the oldest stored entry with its sequence.
fn oldest_entry(step: &Step<'_>) -> Option<(u64, AuditRow)> {
    let (from, to) = range_of_kind(ordinal::AUDIT);
    let (key, value) = step.rows.scan(&from, &to, 1).pop()?;
    let row: AuditRow = rows::decode(&key, value);
    Some((row.entry.as_ref()?.sequence, row))
}

fn delete_entry(step: &mut Step<'_>, sequence: u64, row: &AuditRow) {
    rows::delete(step.rows, &Key::Audit(sequence));
    step.group.audit_member_entries -= u64::from(row.is_of_member);
}

fn store_entry(step: &mut Step<'_>, audit_line: AuditLine<'_>, answer: &CommandReply, is_of_member: bool) {
    let short = |text: &str| text.chars().take(TEXT_CHARS_MAX).collect::<String>();
    let sequence = step.group.audit_entries + 1;
    let entry = AuditEntry {
        sequence,
        time_ms: step.now(),
        actor: short(audit_line.actor),
        verb: audit_line.verb.into(),
        object: short(&audit_line.object),
        result: if let CommandReply::Rejected(reject) = answer { reject.code.clone() } else { "OK".into() },
        origin: short(audit_line.origin),
        request_id: audit_line.request_id.to_vec().into(),
        previous_hash: std::mem::take(&mut step.group.audit_hash),
    };
    step.group.audit_entries = sequence;
    step.group.audit_hash = hash(&entry).to_vec().into();
    step.group.audit_member_entries += u64::from(is_of_member);
    rows::put(step.rows, &Key::Audit(sequence), &AuditRow { entry: Some(entry), is_of_member });
}
