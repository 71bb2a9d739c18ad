//! The target for the messages of a run, which share one signature.

use prost::Message as _;
use unibus_client::Message;
use unibus_client::internal::{open_run_message, seal_run_messages};
use unibus_proto::v1::{Run, RunPlace, SealedBody};

/// A run opens only its own messages, each with its own headers and place.
///
/// Random bytes would never lead to a root, so the input alters a genuine run. The first byte chooses the number of
/// messages. The next five choose the messages whose body, headers, position, salt and path are combined. The rest
/// overwrites fields of that `SealedBody`, or of the `Run`.
pub fn run_message(bytes: &[u8]) {
    let Some((count, rest)) = bytes.split_first() else { return };
    let Some((choices, fields)) = rest.split_first_chunk::<5>() else { return };
    let count = (*count).clamp(2, 32);
    let message = |at: u8| Message::new(vec![at; usize::from(at)]).header("number", at.to_string());
    let messages: Vec<Message> = (0..count).map(message).collect();
    let salted: Vec<(&Message, [u8; 16])> = messages.iter().zip((0..count).map(|at| [at; 16])).collect();
    let (run, sealed) = seal_run_messages([7; 32], &salted);

    let [body, headers, position, salt, path] = choices.map(|choice| usize::from(choice % count));
    let place = |at: usize| sealed[at].run.clone().expect("a message of a run has a place");
    let place = RunPlace { position: place(position).position, salt: place(salt).salt, path: place(path).path };
    let combined = SealedBody { run: Some(place), ..sealed[body].clone() };
    let headers = &messages[headers].headers;

    let check = |shown_run: &Run, shown: &SealedBody| {
        let is_own = |at: &usize| {
            sealed[*at].run == shown.run && sealed[*at].attached == shown.attached && messages[*at].headers == *headers
        };
        let expected = (0..sealed.len()).find(is_own).map(|at| messages[at].body.clone());
        let opened = open_run_message(shown_run, shown, headers);
        // An altered `Run` may refuse a genuine message, but it must not open a false one.
        assert!(opened == expected || (opened.is_none() && *shown_run != run), "{opened:?}, expected {expected:?}");
    };
    check(&run, &combined);

    let mut altered = combined.clone();
    if altered.merge(fields).is_ok() {
        check(&run, &altered);
    }
    let mut altered = run.clone();
    if altered.merge(fields).is_ok() {
        check(&altered, &combined);
    }
}
