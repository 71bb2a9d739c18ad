//! Corrects the ordering errors in the responses of a publish stream.
//!
//! Consecutive requests may overtake each other on their way into the log, mostly while a leadership moves. The later
//! one is then refused because a number is missing, and the earlier one is stored before that refusal is sent. No
//! answer may send a publisher back to a number before one that was acknowledged to it.

use std::collections::BTreeMap;

use bytes::Bytes;
use unibus_proto::code::ErrorCode;
use unibus_proto::v1::publish_outcome::Outcome;
use unibus_proto::v1::{PublishRequest, PublishResponse, Reject};

/// Tracks the producers that have unanswered requests on one publish stream, by room id and producer id.
#[derive(Default)]
pub(super) struct ProducerOrder(BTreeMap<(Bytes, Bytes), ProducerProgress>);

#[derive(Default)]
struct ProducerProgress {
    unanswered: usize,
    /// Number of this producer's unanswered publish requests that start at message number 1, and so open the producer.
    unanswered_openings: usize,
    /// True if the request that starts the producer at message number 1 was rejected.
    is_refused: bool,
    /// The message number after the producer's last acknowledged one; 0 if none was acknowledged.
    next_number: u64,
}

/// A publish request that was read from the stream, but has not been answered yet.
pub(super) struct UnansweredRequest {
    producer: (Bytes, Bytes),
    opens_producer: bool,
    /// True if the producer's first request, which starts at message number 1, was still unanswered when this request
    /// was read.
    follows_opening: bool,
    /// True if the request allows the node to defer its acceptance.
    pub may_defer: bool,
}

impl ProducerOrder {
    /// Records a publish request that was read from the stream. Pass the result to `correct_response` with the
    /// response.
    pub fn record_request(&mut self, request: &PublishRequest) -> UnansweredRequest {
        let producer = (request.room_id.clone(), request.producer_id.clone());
        let progress = self.0.entry(producer.clone()).or_default();
        let opens_producer = request.first_number == 1;
        let follows_opening = !opens_producer && progress.unanswered_openings > 0;
        progress.unanswered += 1;
        progress.unanswered_openings += usize::from(opens_producer);
        UnansweredRequest { producer, opens_producer, follows_opening, may_defer: request.defer_acceptance }
    }

    /// Corrects the rejections in a publish response if its request was processed before an earlier request of the same
    /// producer. The rejections then name the right message number from which to resend.
    ///
    /// A producer's responses must be passed in the order of their requests.
    pub fn correct_response(&mut self, sent: &UnansweredRequest, answer: &mut PublishResponse) {
        let Some(progress) = self.0.get_mut(&sent.producer) else { return };
        for became in &mut answer.outcomes {
            match &mut became.outcome {
                Some(Outcome::Stored(_) | Outcome::Duplicate(_)) => {
                    progress.next_number =
                        progress.next_number.max(became.first_number.saturating_add(became.count.into()));
                    progress.is_refused = false;
                }
                Some(Outcome::Reject(reject)) => progress.correct_rejection(sent, became.first_number, reject),
                Some(Outcome::Accepted(_)) | None => {}
            }
        }
        progress.unanswered -= 1;
        progress.unanswered_openings -= usize::from(sent.opens_producer);
        if progress.unanswered == 0 {
            self.0.remove(&sent.producer);
        }
    }
}

impl ProducerProgress {
    fn correct_rejection(&mut self, sent: &UnansweredRequest, number: u64, reject: &mut Reject) {
        let is_overtaken = match reject.error_code() {
            ErrorCode::UnknownProducer if sent.opens_producer => {
                self.is_refused = true;
                false
            }
            ErrorCode::UnknownProducer => sent.follows_opening && !self.is_refused,
            ErrorCode::OutOfOrder => reject.expected < self.next_number,
            _ => false,
        };
        if is_overtaken {
            let expected = self.next_number.max(1);
            let message = format!(
                "this producer's message number {number} was not stored, because it reached the log before number \
                 {expected}, which must come first; send the messages again in order, starting with number {expected}"
            );
            *reject = Reject { expected, ..Reject::new(ErrorCode::OutOfOrder, message) };
        }
    }
}

#[cfg(test)]
mod tests {
    use unibus_proto::v1::{PublishOutcome, Stored};

    use super::*;

    fn request(first_number: u64) -> PublishRequest {
        PublishRequest { producer_id: vec![1].into(), first_number, ..PublishRequest::default() }
    }

    fn answer(first_number: u64, outcome: Outcome) -> PublishResponse {
        let outcome = PublishOutcome { first_number, count: 10, outcome: Some(outcome) };
        PublishResponse { outcomes: vec![outcome], ..PublishResponse::default() }
    }

    fn stored(first_number: u64) -> PublishResponse {
        answer(first_number, Outcome::Stored(Stored { first_sequence: 7 }))
    }

    fn refused(first_number: u64, code: ErrorCode, expected: u64) -> PublishResponse {
        answer(first_number, Outcome::Reject(Reject { expected, ..Reject::new(code, "why") }))
    }

    /// Code and expected number of a refusal after its correction.
    #[track_caller]
    fn told(order: &mut ProducerOrder, sent: &UnansweredRequest, mut answer: PublishResponse) -> (ErrorCode, u64) {
        order.correct_response(sent, &mut answer);
        match &answer.outcomes[0].outcome {
            Some(Outcome::Reject(reject)) => (reject.error_code(), reject.expected),
            other => panic!("found {other:?}, expected a refusal"),
        }
    }

    #[test]
    fn nobody_is_sent_back_behind_what_was_acknowledged() {
        let mut order = ProducerOrder::default();
        let [first, second, third] = [11, 21, 31].map(|number| order.record_request(&request(number)));
        order.correct_response(&first, &mut stored(11));
        assert_eq!(told(&mut order, &second, refused(21, ErrorCode::OutOfOrder, 11)), (ErrorCode::OutOfOrder, 21));
        assert_eq!(told(&mut order, &third, refused(31, ErrorCode::OutOfOrder, 21)), (ErrorCode::OutOfOrder, 21));
        assert!(order.0.is_empty(), "nothing is remembered of those that have nothing on their way");
    }

    #[test]
    fn what_overtakes_the_opening_of_its_producer_is_out_of_order() {
        let mut order = ProducerOrder::default();
        let [first, second] = [1, 11].map(|number| order.record_request(&request(number)));
        order.correct_response(&first, &mut stored(1));
        assert_eq!(told(&mut order, &second, refused(11, ErrorCode::UnknownProducer, 0)), (ErrorCode::OutOfOrder, 11));
        let alone = order.record_request(&request(21));
        let forgotten = (ErrorCode::UnknownProducer, 0);
        assert_eq!(told(&mut order, &alone, refused(21, ErrorCode::UnknownProducer, 0)), forgotten);
        let [first, second] = [1, 11].map(|number| order.record_request(&request(number)));
        assert_eq!(told(&mut order, &first, refused(1, ErrorCode::UnknownProducer, 0)), forgotten);
        assert_eq!(told(&mut order, &second, refused(11, ErrorCode::UnknownProducer, 0)), forgotten);
    }
}
