//! Fetches the list "Needs attention", which the nodes compute, for `status` and the console.

use std::time::Duration;

use unibus_client::Client;
use unibus_proto::v1::{AttentionItem, ListAttentionResponse};

use crate::base::output::thousands;
use crate::base::time::format_duration;

/// Timeout for fetching the list "Needs attention", so that it cannot hold up the status. A node answers within 1.5 s.
const TIMEOUT: Duration = Duration::from_secs(4);
/// Once the list "Needs attention" is this many milliseconds old, a note shows its age.
const AGE_NOTE_THRESHOLD_MS: u64 = 5_000;

/// The result of asking a node for the problems that the status shows under "Needs attention".
#[derive(Clone, Default)]
pub enum Attention {
    /// No node was asked.
    #[default]
    Unknown,
    /// The request has failed for this reason.
    Failed(String),
    /// The node returned the list.
    Listed(ListAttentionResponse),
}

impl Attention {
    /// Asks a node for the list "Needs attention".
    pub async fn fetch(client: &Client) -> Self {
        match tokio::time::timeout(TIMEOUT, client.attention()).await {
            Ok(Ok(list)) => Self::Listed(list),
            Ok(Err(error)) => Self::Failed(error.message.to_string()),
            Err(_) => Self::Failed(format!("no answer within {}", format_duration(TIMEOUT))),
        }
    }

    /// Returns the items that need attention. The slice is empty if the list is unavailable.
    pub fn items(&self) -> &[AttentionItem] {
        if let Self::Listed(list) = self { &list.items } else { &[] }
    }

    /// Returns whether items may be missing, because the request failed or the node is still examining the rooms.
    pub fn is_incomplete(&self) -> bool {
        matches!(self, Self::Failed(_) | Self::Listed(ListAttentionResponse { age_ms: None, .. }))
    }

    /// Returns the notes to show below the list: why it is unavailable, how many items it omits, and how old it is.
    pub fn notes(&self) -> Vec<String> {
        let list = match self {
            Self::Unknown => return Vec::new(),
            Self::Failed(why) => return vec![format!("the list \"Needs attention\" is not available: {why}")],
            Self::Listed(list) => list,
        };
        let unlisted = list.totals.iter().filter_map(|total| {
            let listed = list.items.iter().filter(|item| item.kind == total.kind).count() as u64;
            (total.count > listed)
                .then(|| format!("and {} more of the kind {}", thousands(total.count - listed), total.kind))
        });
        let age = match list.age_ms {
            None => Some("the node is still examining the rooms; ask again in a few seconds".into()),
            Some(..AGE_NOTE_THRESHOLD_MS) => None,
            Some(age_ms) => {
                Some(format!("the rooms were examined {} ago", format_duration(Duration::from_millis(age_ms))))
            }
        };
        unlisted.chain(age).collect()
    }
}
