//! The headers of [requests and replies](crate::v1::RequestHeaders), and the rules for which subscribers receive each
//! such message.

use std::time::Duration;

use crate::id::{InvalidId, ProducerId, RequestId, RequesterId};
use crate::v1::{Header, RequestSelector};

/// Header of the message with which a requester searches for a free replier.
pub const ASK: &str = "unibus-ask";
/// Header of the message with which a replier offers to take a request.
pub const OFFER: &str = "unibus-offer";
/// Header of the message that carries a request's body.
pub const REQUEST: &str = "unibus-request";
/// Header of the message that carries a reply.
pub const REPLY: &str = "unibus-reply";
/// Header of a message that carries one part of a reply.
pub const PART: &str = "unibus-part";
/// Header of the message with which a replier refuses a request, and promises never to work on it.
pub const BUSY: &str = "unibus-busy";
/// Header of the notice with which a node returns a direct question that has reached nobody.
pub const UNDELIVERED: &str = "unibus-undelivered";
/// Header that gives the byte offset of a part within its reply.
pub const OFFSET: &str = "unibus-offset";
/// Header that names the replier, by its producer id, that is to work on a request.
pub const TO: &str = "unibus-to";
/// Header on a reply that lets the requester send one further request directly to this replier, without first searching
/// for a free replier.
pub const INVITE: &str = "unibus-invite";
/// Header of a request that is sent directly to a replier, in response to [`INVITE`].
pub const DIRECT: &str = "unibus-direct";

/// Maximum time for which a node holds back its acceptance of a direct question or of an inviting reply, if the publish
/// request sets `defer_acceptance`. It spans several requests of a busy caller, and is short beside every timeout.
pub const DEFERRAL_MAX: Duration = Duration::from_millis(100);

/// Selects, for one requester or replier, the ephemeral messages that it needs. A subscription with a selector receives
/// no other ephemeral messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Selector {
    /// Selects the offers, replies and refusals for this requester.
    Requester(RequesterId),
    /// Selects the messages for the replier with this producer id: searches for a free replier, offers to take a
    /// request, and requests that are addressed to it.
    Replier(ProducerId),
}

/// The subscribers for whom a message of the request-reply protocol is intended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Audience {
    /// The requester with this id.
    Requester(RequesterId),
    /// The replier with this producer id.
    Replier(ProducerId),
    /// All repliers.
    Repliers,
}

impl RequesterId {
    /// Extracts the requester's id from a request id.
    pub fn of(request: RequestId) -> Self {
        Self(*request.0.first_chunk().expect("a request id is longer"))
    }

    /// Builds a request id from this requester id and `counter`. The counter is big-endian and must increase with each
    /// request, so that a replier can recognise a repeated request even after it has forgotten the id.
    pub fn request(self, counter: [u8; 8]) -> RequestId {
        let mut id = [0; 16];
        id[..8].copy_from_slice(&self.0);
        id[8..].copy_from_slice(&counter);
        RequestId(id)
    }
}

impl Selector {
    /// Validates and converts a selector from its protobuf form.
    pub fn from_wire(wire: &RequestSelector) -> Result<Self, InvalidId> {
        match (wire.requester.len(), wire.replier.len()) {
            (8, 0) => RequesterId::from_bytes(&wire.requester).map(Self::Requester),
            (0, 8) => ProducerId::from_bytes(&wire.replier).map(Self::Replier),
            (requester, replier) => Err(InvalidId {
                what: "selector",
                found: format!("a requester of {requester} bytes and a replier of {replier} bytes"),
                expected: "8 bytes in one of them, and none in the other",
            }),
        }
    }

    /// Converts the selector to its protobuf form.
    pub fn to_wire(self) -> RequestSelector {
        match self {
            Self::Requester(id) => RequestSelector { requester: id.to_bytes(), ..RequestSelector::default() },
            Self::Replier(id) => RequestSelector { replier: id.to_bytes(), ..RequestSelector::default() },
        }
    }

    /// Returns the kinds of recipients to which this subscriber belongs, such as one replier and all repliers. No
    /// message is addressed to more than one of them.
    pub fn audiences(self) -> impl Iterator<Item = Audience> {
        let audiences = match self {
            Self::Requester(id) => [Some(Audience::Requester(id)), None],
            Self::Replier(id) => [Some(Audience::Replier(id)), Some(Audience::Repliers)],
        };
        audiences.into_iter().flatten()
    }
}

/// Returns the recipients for whom a request-reply message with these headers is intended: a requester, one replier, or
/// all repliers.
pub fn audiences(headers: &[Header]) -> impl Iterator<Item = Audience> + use<> {
    let requester = |id| Some(Audience::Requester(RequesterId::of(id)));
    let audiences = match kind(headers) {
        Some((REQUEST, id)) if is_marked(headers, DIRECT, id) => [addressee(headers).map(Audience::Replier), None],
        // A question after a search releases the offers of the other repliers.
        Some((ASK | REQUEST, _)) => [Some(Audience::Repliers), None],
        Some((OFFER, id)) => [Some(Audience::Repliers), requester(id)],
        Some((_, id)) => [requester(id), None],
        None => [None, None],
    };
    audiences.into_iter().flatten()
}

/// Returns the kind of a request-reply message, as the name of the header that marks it, together with the request's
/// id. Returns `None` for other messages.
pub fn kind(headers: &[Header]) -> Option<(&'static str, RequestId)> {
    let kinds = [ASK, OFFER, REQUEST, REPLY, PART, BUSY, UNDELIVERED];
    kinds.into_iter().find_map(|kind| Some((kind, parse_header(headers, kind)?)))
}

/// Returns whether the header named `mark` ([`INVITE`] or [`DIRECT`]) is present and has the request id `id` as its
/// value. Its presence alone is not enough, because older programs copy these headers into other requests.
pub fn is_marked(headers: &[Header], mark: &str, id: RequestId) -> bool {
    parse_header::<RequestId>(headers, mark) == Some(id)
}

/// Returns the producer id of the replier to which a request is addressed.
pub fn addressee(headers: &[Header]) -> Option<ProducerId> {
    parse_header(headers, TO)
}

fn parse_header<T: std::str::FromStr>(headers: &[Header], name: &str) -> Option<T> {
    headers.iter().rfind(|header| header.name == name)?.value.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const CALLER: RequesterId = RequesterId([1; 8]);
    const CHOSEN: ProducerId = ProducerId([2; 8]);

    #[test]
    fn each_message_reaches_only_the_roles_that_need_it() {
        let id = CALLER.request([7; 8]).to_string();
        let earlier = CALLER.request([6; 8]).to_string();
        let to = CHOSEN.to_string();
        let selectors = [
            Selector::Requester(CALLER),
            Selector::Requester(RequesterId([3; 8])),
            Selector::Replier(CHOSEN),
            Selector::Replier(ProducerId([4; 8])),
        ];
        let reached = |pairs: &[(&str, &String)]| {
            let headers: Vec<_> =
                pairs.iter().map(|&(name, value)| Header { name: name.into(), value: value.clone() }).collect();
            selectors.map(|selector| audiences(&headers).any(|to| selector.audiences().any(|own| own == to)))
        };

        assert_eq!(reached(&[(ASK, &id)]), [false, false, true, true]);
        assert_eq!(reached(&[(OFFER, &id)]), [true, false, true, true]);
        assert_eq!(reached(&[(REQUEST, &id), (TO, &to)]), [false, false, true, true]);
        assert_eq!(reached(&[(REQUEST, &id), (TO, &to), (DIRECT, &id)]), [false, false, true, false]);
        assert_eq!(reached(&[(REQUEST, &id), (TO, &to), (DIRECT, &earlier)]), [false, false, true, true]);
        for answer in [REPLY, PART, BUSY, UNDELIVERED] {
            assert_eq!(reached(&[(answer, &id)]), [true, false, false, false]);
        }
        assert_eq!(reached(&[(TO, &to)]), [false; 4]);
    }

    #[test]
    fn a_selector_names_exactly_one_role() {
        for selector in [Selector::Requester(CALLER), Selector::Replier(CHOSEN)] {
            assert_eq!(Selector::from_wire(&selector.to_wire()), Ok(selector));
        }
        for (requester, replier) in [(0, 0), (8, 8), (16, 0), (0, 7)] {
            let wire = RequestSelector { requester: vec![1; requester].into(), replier: vec![1; replier].into() };
            assert!(Selector::from_wire(&wire).is_err());
        }
    }
}
