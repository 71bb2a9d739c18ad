//! Reads and continues the access log. The state machine of meta verifies each record, and derives users, grants and
//! invitations from it. The node checks what only the shards know, and then brings the changes to them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use prost::Message;
use unibus_machine::Machine;
use unibus_proto::code::ErrorCode;
use unibus_proto::feature::FEATURE_LEVEL;
use unibus_proto::id::{DeviceId, GroupId, Handle};
use unibus_proto::limits::ACCESS_PAGE_BYTES;
use unibus_proto::log::{AccessAppend, proposal::Command, reply::Reply};
use unibus_proto::principal::Principal;
use unibus_proto::v1::access_change::Change;
use unibus_proto::v1::{
    AccessEntry, AccessRecord, AppendAccessRequest, AppendAccessResponse, DeviceBundle, ReadAccessRequest,
    ReadAccessResponse, UserRole,
};
use unibus_raft_store::env::Env;
use unibus_trust::access::make_brief;

use crate::service::{Caller, Failure, Outcome, Service, check};

/// Maximum number of brief pages that a node caches. They hold about 50,000 entries.
const CACHED_PAGES_MAX: usize = 32;

/// The brief pages that a cold start reads: the one at height 1, and each that follows it.
#[derive(Default)]
pub(in crate::service) struct BriefPages(Mutex<BTreeMap<u64, BriefPage>>);

struct BriefPage {
    records: Arc<[AccessRecord]>,
    /// True if the page ended at the log's head, so that new entries make it longer.
    is_last: bool,
}

impl BriefPages {
    /// Returns the brief page at `from_height` of a log that has `height` entries. Calls `read` unless it is cached.
    fn get(&self, from_height: u64, height: u64, read: impl FnOnce() -> Vec<AccessRecord>) -> Arc<[AccessRecord]> {
        let end_of = |from_height: u64, page: &BriefPage| from_height + page.records.len() as u64;
        let mut pages = self.0.lock();
        if let Some(page) = pages.get(&from_height).filter(|page| !page.is_last || end_of(from_height, page) > height) {
            return Arc::clone(&page.records);
        }

        let records: Arc<[AccessRecord]> = read().into();
        // Pages at other heights stay out, so that no reader can displace those that all others need.
        let previous = pages.range(..from_height).next_back();
        let follows = previous.map_or(from_height == 1, |(&at, page)| !page.is_last && end_of(at, page) == from_height);
        if follows && (pages.len() < CACHED_PAGES_MAX || pages.contains_key(&from_height)) {
            let is_last = from_height + records.len() as u64 > height;
            pages.insert(from_height, BriefPage { records: Arc::clone(&records), is_last });
        }
        records
    }

    /// Like [`get`](Self::get), but joins the pages of a cold start as far as they fit into `bytes_max`. A page is cut by
    /// its size with all seals, so its brief form is usually much smaller.
    fn get_joined(
        &self,
        from_height: u64,
        height: u64,
        bytes_max: usize,
        read: impl Fn(u64) -> Vec<AccessRecord>,
    ) -> Vec<AccessRecord> {
        let mut joined = Vec::new();
        let mut bytes = 0;
        loop {
            let at = from_height + joined.len() as u64;
            let page = self.get(at, height, || read(at));
            bytes += page.iter().map(Message::encoded_len).sum::<usize>();
            if bytes > bytes_max && !joined.is_empty() {
                break;
            }
            joined.extend_from_slice(&page);

            // Outside the cache, a call reads only one page from the rows.
            let is_cached = self.0.lock().contains_key(&at);
            if !is_cached || page.is_empty() || at + page.len() as u64 > height {
                break;
            }
        }
        make_brief(&mut joined);
        joined
    }
}

impl<E: Env> Service<E> {
    /// Returns a page of the access log, and its head. The read is linearizable.
    pub async fn read_access(&self, request: ReadAccessRequest) -> Outcome<ReadAccessResponse> {
        let from_height = request.from_height.max(1);
        self.shards().barrier(GroupId::META).await?;
        Ok(self.shards().meta().view(|machine| {
            let head = machine.access_head().unwrap_or_default();
            let read_brief = |at| machine.brief_access_records(at, ACCESS_PAGE_BYTES);
            let records = match request.is_brief {
                _ if from_height > head.height => Vec::new(),
                true => self.inner.brief_pages.get_joined(from_height, head.height, ACCESS_PAGE_BYTES, read_brief),
                false => machine.access_records(from_height, ACCESS_PAGE_BYTES),
            };
            let hash = if head.height == 0 { vec![0; 32].into() } else { head.hash };
            ReadAccessResponse {
                records,
                height: head.height,
                hash,
                root: machine.root(),
                history: machine.restored_ms(),
            }
        }))
    }

    /// Appends records to the access log, and returns once their changes hold everywhere or the answer names the places
    /// where they do not. For records that are stored already, it asks the shards and nodes again.
    pub async fn append_access(&self, caller: &Caller, request: AppendAccessRequest) -> Outcome<AppendAccessResponse> {
        let AppendAccessRequest { request_id, from_height, records } = request;
        check::parse_request_id(&request_id)?;
        self.shards().barrier(GroupId::META).await?;
        self.require_access_log_level()?;
        // A member's forgery costs no entry in meta's log. An admin's refused change belongs into the audit log.
        if matches!(caller, Caller::User { role: UserRole::Member, .. }) {
            self.shards().meta().view(|machine| machine.check_access_records(from_height, &records))?;
        }
        let height = self.shards().meta().view(access_height);
        let stored = (height + 1).saturating_sub(from_height).try_into().unwrap_or(usize::MAX);
        let new_records = records.get(stored..).unwrap_or_default();
        self.check_sealing_devices(caller, new_records).await?;

        let mut withdrawn = Vec::new();
        for user in new_records.iter().flat_map(withdrawn_invitations) {
            let rooms = self.local_invited_rooms(&user);
            withdrawn.push((user, rooms));
        }
        let origin = self.origin_of(caller);
        let append = AccessAppend { from_height, records, actor: caller.actor(), origin, is_opening: false };
        let principals = self.commit_access_change(Command::AccessAppend(append)).await?;

        for (user, rooms) in withdrawn {
            // The withdrawal holds without the rooms: nodes ask meta before they list an invitation or take a wrap.
            self.record_invitation_in_rooms(&user, rooms).await.ok();
        }
        Ok(AppendAccessResponse { missing: self.write_fences_and_confirm(&principals).await })
    }

    /// Commits a command that changes access in meta, and returns the users and roles that the shards must learn of.
    pub(in crate::service) async fn commit_access_change(&self, command: Command) -> Outcome<Vec<Principal>> {
        match self.shards().propose_and_see(GroupId::META, command).await? {
            (_, Reply::Access(reply)) => reply.principals.iter().map(|name| Ok(name.parse()?)).collect(),
            (_, other) => Err(check::unexpected_reply("access", &other)),
        }
    }

    /// Fails with `VERSION_SKEW` unless every node understands the commands of the access log.
    pub(super) fn require_access_log_level(&self) -> Outcome<()> {
        let level = self.shards().served_level();
        if level >= FEATURE_LEVEL {
            return Ok(());
        }
        let message = format!(
            "change access: found feature level {level} in the cluster, expected {FEATURE_LEVEL}; upgrade all nodes, and \
             run them without UNIBUS_HOLD_FEATURE_LEVEL"
        );
        Err(Failure::new(ErrorCode::VersionSkew, message))
    }

    /// Refuses records whose sealing device is retired, revoked or expired. Otherwise any user could relay the entries
    /// of a leaked bundle that was rotated since. Meta cannot check this, because device lists are in the shards.
    pub(super) async fn check_sealing_devices(&self, caller: &Caller, records: &[AccessRecord]) -> Outcome<()> {
        let mut sealers = BTreeSet::new();
        for actor in records.iter().filter_map(|record| record.seal.as_ref()?.actor.as_ref()) {
            let bundle: DeviceBundle = check::require_signed("sealer's bundle", &actor.bundle)?.decode_unverified()?;
            self.check_device_expiry(&bundle).map_err(|failure| match failure.code {
                ErrorCode::Unauthenticated => Failure::forbidden(format!("seal an entry: {}", failure.message)),
                _ => failure,
            })?;
            let device = DeviceId::from_bytes(&bundle.device_id)?;
            sealers.insert((check::parse_handle(&bundle.user)?, device));
        }
        sealers.retain(|(user, device)| caller.user().ok() != Some((user, *device)));

        let homes: BTreeSet<GroupId> = sealers.iter().map(|(user, _)| self.shards().of_user(user)).collect();
        self.shards().barriers(homes).await?;
        for (user, device) in sealers {
            if self.ended_devices(&user).iter().any(|ended| ended.device_id == device.0[..]) {
                return Err(Failure::forbidden(format!(
                    "seal an entry: device {device} of {user} is retired or revoked; make the change with another device"
                )));
            }
        }
        Ok(())
    }
}

/// Returns the number of entries in the access log.
pub(in crate::service) fn access_height(machine: &Machine) -> u64 {
    machine.access_head().map_or(0, |head| head.height)
}

/// Returns the users whose invitations a record withdraws. The state machine refuses a malformed record later.
fn withdrawn_invitations(record: &AccessRecord) -> impl Iterator<Item = Handle> + use<> {
    let changes = AccessEntry::decode(record.entry.clone()).unwrap_or_default().changes;
    changes.into_iter().filter_map(|change| match change.change? {
        Change::Withdraw(withdraw) => withdraw.user.parse().ok(),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the length of a page in a log whose pages hold three records, and whether it came from the cache.
    fn get(pages: &BriefPages, from_height: u64, height: u64) -> (usize, bool) {
        let mut is_cached = true;
        let page = pages.get(from_height, height, || {
            is_cached = false;
            vec![AccessRecord::default(); (height + 1 - from_height).min(3) as usize]
        });
        (page.len(), is_cached)
    }

    #[test]
    fn only_the_pages_of_a_cold_start_are_cached_and_the_last_one_grows() {
        let pages = BriefPages::default();
        assert_eq!([get(&pages, 1, 2), get(&pages, 1, 2)], [(2, false), (2, true)]);
        assert_eq!([get(&pages, 3, 4), get(&pages, 3, 4)], [(2, false), (2, false)]);
        assert_eq!([get(&pages, 1, 4), get(&pages, 4, 4)], [(3, false), (1, false)]);
        assert_eq!([get(&pages, 1, 5), get(&pages, 4, 5), get(&pages, 4, 5)], [(3, true), (2, false), (2, true)]);
        assert_eq!([get(&pages, 2, 5), get(&pages, 2, 5)], [(3, false), (3, false)]);
    }

    #[test]
    fn the_pages_of_a_cold_start_are_joined_as_far_as_they_fit() {
        let pages = BriefPages::default();
        // The log has ten records of three bytes, and each entry is its height.
        let record = |height: u64| AccessRecord { entry: vec![height as u8].into(), ..AccessRecord::default() };
        let heights = |from_height, bytes_max| {
            let joined = pages.get_joined(from_height, 10, bytes_max, |at| (at..=10).take(3).map(record).collect());
            joined.iter().map(|record| record.entry[0]).collect::<Vec<_>>()
        };
        assert_eq!(heights(1, 1), [1, 2, 3]);
        assert_eq!(heights(1, 20), [1, 2, 3, 4, 5, 6]);
        assert_eq!(heights(7, 20), [7, 8, 9, 10]);
        assert_eq!(heights(2, 20), [2, 3, 4], "it is no page of a cold start");
    }
}
