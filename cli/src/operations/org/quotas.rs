//! The table `[quotas]` of the organisation file. An omitted quota is left unchanged, and `"none"` removes a quota.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use unibus_proto::limits::ROOM_QUOTAS_MAX;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1;

use super::check::check_count;
use super::file::{count_limit, size_limit};
use super::plan::Change;

/// The quotas of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Quotas {
    #[serde(deserialize_with = "count_limit", skip_serializing_if = "Option::is_none")]
    rooms_per_user: Option<u64>,
    /// The maximum size of each room that matches a filter, by filter.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    room_bytes: BTreeMap<String, Size>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
struct Size(#[serde(with = "size_limit")] Option<u64>);

impl Quotas {
    /// The quota of a filter in bytes; 0 if it has none.
    fn size(&self, filter: &str) -> u64 {
        self.room_bytes.get(filter).and_then(|size| size.0).unwrap_or(0)
    }

    /// Checks that the filters are valid, and that there are not too many of them.
    pub fn check(&self) -> Result<(), String> {
        for filter in self.room_bytes.keys() {
            filter.parse::<SubjectFilter>().map_err(|error| error.to_string())?;
        }
        let count = self.room_bytes.keys().filter(|filter| self.size(filter) > 0).count();
        check_count("filters with a quota", count, ROOM_QUOTAS_MAX)
    }

    /// Sets the quota of `filter` to `size` bytes for a dry run. Fails, without a change, if the cluster would refuse
    /// that.
    pub fn rehearse(&mut self, filter: &str, size: u64) -> Result<(), String> {
        let mut changed = self.clone();
        changed.room_bytes.insert(filter.into(), Size(Some(size)));
        changed.check()?;
        *self = changed;
        Ok(())
    }

    /// Returns the changes that turn the `present` quotas into these quotas.
    pub fn changes_to(&self, present: &Self) -> Vec<Change> {
        let filters = self.room_bytes.keys().filter(|filter| self.size(filter) != present.size(filter));
        let sizes = filters.map(|filter| Change::RoomQuota { filter: filter.clone(), size: self.size(filter) });
        let rooms = self.rooms_per_user.filter(|rooms| *rooms != present.rooms_per_user.unwrap_or(0));
        sizes.chain(rooms.map(|rooms| Change::UserQuota { rooms })).collect()
    }
}

impl From<v1::Quotas> for Quotas {
    fn from(quotas: v1::Quotas) -> Self {
        Self {
            rooms_per_user: Some(quotas.rooms_per_user).filter(|rooms| *rooms > 0),
            room_bytes: quotas.rooms.into_iter().map(|quota| (quota.filter, Size(Some(quota.size_bytes)))).collect(),
        }
    }
}
