//! Validates the request fields that can be checked without the replicated state.

use unibus_proto::code::ErrorCode;
use unibus_proto::id::{Handle, RequestId};
use unibus_proto::limits::{BATCH_BYTES_MAX, BATCH_MESSAGES_MAX, PAGE_BYTES_MAX, PAGE_DEFAULT, PAGE_MAX};
use unibus_proto::log::reply::Reply;
use unibus_proto::v1::{OutgoingMessage, PublishRequest, Signed, UserRole};

use super::{Failure, Outcome};

pub(super) fn parse_handle(text: &str) -> Outcome<Handle> {
    Ok(text.parse()?)
}

pub(super) fn parse_request_id(bytes: &[u8]) -> Outcome<RequestId> {
    Ok(RequestId::from_bytes(bytes)?)
}

pub(super) fn parse_key(what: &str, bytes: &[u8]) -> Outcome<[u8; 32]> {
    let wrong = || Failure::invalid(format!("{what}: found {} bytes, expected 32 (Ed25519 public key)", bytes.len()));
    bytes.try_into().map_err(|_| wrong())
}

/// Parses an optional 32-byte fingerprint from a request field; `None` if the field is empty.
pub(super) fn parse_optional_fingerprint(field: &str, bytes: &[u8]) -> Outcome<Option<[u8; 32]>> {
    let wrong = |_| Failure::invalid(format!("{field}: found {} bytes, expected 32", bytes.len()));
    (!bytes.is_empty()).then(|| bytes.try_into().map_err(wrong)).transpose()
}

pub(super) fn parse_user_role(role: i32) -> Outcome<UserRole> {
    match UserRole::try_from(role) {
        Ok(role @ (UserRole::Member | UserRole::Admin)) => Ok(role),
        _ => Err(Failure::invalid(format!("role: found {role}, expected 1 (member) or 2 (admin)"))),
    }
}

/// Returns the signed document in the request field named `what`. Fails if the field is not set.
pub(super) fn require_signed<'a>(what: &str, signed: &'a Option<Signed>) -> Outcome<&'a Signed> {
    signed.as_ref().ok_or_else(|| Failure::invalid(format!("{what}: not set, expected a signed document")))
}

/// Validates a requested page size, and returns the number of items per page. 0 selects the default.
pub(super) fn resolve_page_size(what: &str, asked: u32) -> Outcome<usize> {
    match asked {
        0 => Ok(PAGE_DEFAULT as usize),
        1..=PAGE_MAX => Ok(asked as usize),
        _ => Err(Failure::invalid(format!("{what}: found {asked}, at most {PAGE_MAX} are allowed"))),
    }
}

/// Truncates a list to one page, limited by count and by bytes. Returns true if items were removed.
pub(super) fn truncate_to_page<T>(items: &mut Vec<T>, size: usize, bytes: impl Fn(&T) -> usize) -> bool {
    let mut sum = 0;
    let fits = |item: &&T| {
        let fits = sum < PAGE_BYTES_MAX;
        sum += bytes(item);
        fits
    };
    let kept = items.iter().take(size).take_while(fits).count();
    let is_more = kept < items.len();
    items.truncate(kept);
    is_more
}

/// Parses a page token into the item after which the page starts; `None` for the first page.
pub(super) fn parse_page_token<T: std::str::FromStr>(token: &str) -> Outcome<Option<T>> {
    if token.is_empty() {
        return Ok(None);
    }
    let wrong = |_| Failure::invalid("page_token: malformed, expected the next_page_token of the previous page");
    token.parse().map(Some).map_err(wrong)
}

/// Checks the total size of a publish request. The state machine checks the individual messages later: it rejects a bad
/// message, which still consumes its producer sequence number, and stores the rest of the batch.
pub(super) fn validate_publish_size(request: &PublishRequest) -> Outcome<()> {
    let count = request.messages.len();
    if count == 0 || count > BATCH_MESSAGES_MAX {
        return Err(Failure::invalid(format!(
            "messages: found {count}, expected 1 to {BATCH_MESSAGES_MAX} messages in one publish request"
        )));
    }
    if request.first_number == 0 || request.first_number.checked_add(count as u64).is_none() {
        let found = request.first_number;
        return Err(Failure::invalid(format!(
            "first_number: found {found}, which is out of range; a producer numbers its messages starting at 1, and \
             the numbers must fit into 64 bits"
        )));
    }
    if !request.find_ids.is_empty() {
        return Err(Failure::invalid(
            "find_ids: found beside messages or on a stream; look ids up in a call of their own",
        ));
    }
    if request.upload_change.is_some() {
        return Err(Failure::invalid(
            "upload_change: found beside messages or on a stream; change an upload in a call of its own",
        ));
    }
    request
        .messages
        .iter()
        .filter_map(|message| message.id.as_deref())
        .try_for_each(unibus_proto::validate::check_id)?;
    let bytes: usize = request.messages.iter().map(|message| message.body.len() + headers_bytes(message)).sum();
    if bytes > BATCH_BYTES_MAX {
        return Err(Failure::invalid(format!(
            "messages: found {bytes} bytes in bodies and headers, at most {BATCH_BYTES_MAX} are allowed in a request; \
             send fewer at a time"
        )));
    }
    Ok(())
}

fn headers_bytes(message: &OutgoingMessage) -> usize {
    message.headers.iter().map(|header| header.name.len() + header.value.len()).sum()
}

/// Builds the failure for a reply of the state machine that does not match its command. The cause is a bug, or a node
/// of another version.
pub(super) fn unexpected_reply(command: &str, reply: &Reply) -> Failure {
    Failure::new(
        ErrorCode::Internal,
        format!(
            "{command}: internal error: the node's state machine returned the reply {reply:?}, which is the wrong \
             kind of reply for this command; check that all nodes run the same version and, if they do, report this \
             bug"
        ),
    )
}

#[cfg(test)]
mod tests {
    use unibus_proto::code::ErrorCode;
    use unibus_proto::limits::BODY_BYTES_MAX;

    use super::*;

    fn request(bodies: &[usize]) -> PublishRequest {
        let message = |&len| OutgoingMessage { body: vec![0; len].into(), ..OutgoingMessage::default() };
        PublishRequest { first_number: 1, messages: bodies.iter().map(message).collect(), ..PublishRequest::default() }
    }

    #[track_caller]
    fn refused(request: &PublishRequest, mentions: &[&str]) {
        let failure = validate_publish_size(request).expect_err("it must be refused");
        assert_eq!(failure.code, ErrorCode::Invalid);
        mentions.iter().for_each(|text| assert!(failure.message.contains(text), "{failure} lacks {text}"));
    }

    #[test]
    fn sizes_are_refused_with_limit_and_found() {
        validate_publish_size(&request(&[BODY_BYTES_MAX + 1])).expect("left to apply");
        validate_publish_size(&request(&[BATCH_BYTES_MAX])).expect("exactly the limit");
        refused(&request(&[BODY_BYTES_MAX; 5]), &["5242880", "4194304"]);
        refused(&request(&[]), &["found 0", "256"]);
        refused(&request(&[0; 257]), &["found 257", "256"]);
        refused(&PublishRequest { first_number: 0, ..request(&[1]) }, &["first_number"]);
        refused(&PublishRequest { first_number: u64::MAX, ..request(&[1]) }, &["first_number"]);
    }

    #[test]
    fn pages_have_a_default_and_a_bound() {
        assert_eq!(resolve_page_size("page_size", 0), Ok(100));
        assert_eq!(resolve_page_size("page_size", 1_000), Ok(1_000));
        assert!(resolve_page_size("page_size", 1_001).is_err());
        assert_eq!(parse_page_token::<Handle>(""), Ok(None));
        assert!(parse_page_token::<Handle>("../x").is_err());
    }

    #[test]
    fn a_page_ends_by_count_or_by_bytes_and_has_one_item_at_least() {
        let truncate_to_page = |items: &[usize], size| {
            let mut items = items.to_vec();
            let is_more = truncate_to_page(&mut items, size, |bytes| *bytes);
            (items.len(), is_more)
        };
        assert_eq!(truncate_to_page(&[1, 1, 1], 2), (2, true));
        assert_eq!(truncate_to_page(&[1, 1], 2), (2, false));
        assert_eq!(truncate_to_page(&[PAGE_BYTES_MAX - 1, 1, 1], 9), (2, true));
        assert_eq!(truncate_to_page(&[2 * PAGE_BYTES_MAX, 1], 9), (1, true));
        assert_eq!(truncate_to_page(&[], 9), (0, false));
    }
}
