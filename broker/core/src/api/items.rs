//! Counts the items of a request while it arrives, and ends the request before a message with too many is decoded.
//!
//! An empty element of a list takes two bytes on the wire and about a hundred in memory, so the size of a message does
//! not bound the cost of decoding it. The count follows the descriptors of the API, and so covers every method. It
//! copies nothing, and jumps over bodies and over small messages.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll, ready};

use axum::body::Body;
use bytes::Bytes;
use http::{Request, Uri};
use http_body::{Frame, SizeHint};
use prost::Message;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use unibus_proto::API_DESCRIPTORS;
use unibus_proto::limits::DECODE_BYTES_MAX;

use super::to_status;
use crate::service::Failure;

/// Maximum number of nested messages and list elements in a request. The largest request of an SDK resumes a
/// subscription to 20,000 rooms, with up to three elements for each.
const ITEMS_MAX: u64 = 100_000;
/// Size of the prefix of a gRPC message: a flag, and then the length in four bytes.
const PREFIX_BYTES: u32 = 5;

static SCHEMA: LazyLock<Schema> = LazyLock::new(Schema::of_api);

/// Makes the body of `request` fail within the first message that has too many items.
pub(super) fn limit_items(request: Request<Body>) -> Request<Body> {
    let counter = Counter::new(request.uri().clone());
    request.map(|body| Body::new(CountedBody { body, counter, refusal: None }))
}

struct CountedBody {
    body: Body,
    counter: Counter,
    /// The error that follows the bytes that were passed on.
    refusal: Option<Refusal>,
}

impl http_body::Body for CountedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = self.get_mut();
        if let Some(refusal) = this.refusal {
            return Poll::Ready(Some(Err(axum::Error::new(to_status(refusal.to_failure())))));
        }
        let polled = ready!(Pin::new(&mut this.body).poll_frame(cx));
        if let Some(Ok(frame)) = &polled
            && let Some(chunk) = frame.data_ref()
            && let Err((accepted, refusal)) = this.counter.read(chunk)
        {
            // The chunk may complete earlier messages of a stream, which are still answered.
            this.refusal = Some(refusal);
            return Poll::Ready(Some(Ok(Frame::data(chunk.slice(..accepted)))));
        }
        Poll::Ready(polled)
    }

    fn is_end_stream(&self) -> bool {
        self.refusal.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Refusal {
    TooManyItems,
    /// The items cannot be counted.
    Malformed,
}

impl Refusal {
    fn to_failure(self) -> Failure {
        Failure::invalid(match self {
            Self::TooManyItems => format!(
                "request: found more than {ITEMS_MAX} nested messages and list elements, expected at most that many; \
                 send smaller requests"
            ),
            Self::Malformed => "request: found malformed protobuf; the request must match the .proto files".into(),
        })
    }
}

/// The kind of a field, which decides how many items it counts as.
#[derive(Clone, Copy, Debug)]
enum Field {
    /// A message, of the type with this index in [`Schema::messages`].
    Message(usize),
    /// An element of a list of strings or bytes.
    Element,
    /// Elements of a list of varints. If they are packed, each byte may be one.
    Varints,
    /// Nothing that is much larger in memory than on the wire.
    Plain,
}

/// The fields of the API's messages, and the request type of each method.
struct Schema {
    /// For each type of message, its fields by their numbers.
    messages: Vec<BTreeMap<u64, Field>>,
    /// Indexes in `messages`, by the paths of the methods.
    requests: BTreeMap<String, usize>,
}

impl Schema {
    fn of_api() -> Self {
        let files = FileDescriptorSet::decode(API_DESCRIPTORS).expect("descriptors of this build").file;
        let mut types = Vec::new();
        for file in &files {
            collect_types(&format!(".{}", file.package()), &file.message_type, &mut types);
        }
        let indexes: BTreeMap<&str, usize> = types.iter().map(|(name, _)| name.as_str()).zip(0..).collect();

        let describe = |field: &FieldDescriptorProto| {
            let kind = match field.r#type() {
                Type::Message => Field::Message(indexes[field.type_name()]),
                _ if field.label() != Label::Repeated => Field::Plain,
                Type::String | Type::Bytes => Field::Element,
                Type::Fixed32 | Type::Fixed64 | Type::Sfixed32 | Type::Sfixed64 | Type::Float | Type::Double => {
                    Field::Plain
                }
                _ => Field::Varints,
            };
            (u64::from(field.number().unsigned_abs()), kind)
        };
        let messages = types.iter().map(|(_, message)| message.field.iter().map(describe).collect()).collect();

        let mut requests = BTreeMap::new();
        for file in &files {
            for service in &file.service {
                for method in &service.method {
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    requests.insert(path, indexes[method.input_type()]);
                }
            }
        }
        Self { messages, requests }
    }
}

/// Adds `messages` and the types that are declared within them to `types`, with their full names.
fn collect_types<'a>(scope: &str, messages: &'a [DescriptorProto], types: &mut Vec<(String, &'a DescriptorProto)>) {
    for message in messages {
        let name = format!("{scope}.{}", message.name());
        collect_types(&name, &message.nested_type, types);
        types.push((name, message));
    }
}

/// The number that a [`Counter`] reads next.
#[derive(Clone, Copy)]
enum Expected {
    Prefix,
    Key,
    Varint,
    Length(Field),
}

/// A message that has begun, and whose end has not arrived.
struct OpenMessage {
    fields: &'static BTreeMap<u64, Field>,
    end: u64,
}

/// Counts the items of each message in the body of a call, which may be cut into chunks anywhere. Positions are offsets
/// in that body.
struct Counter {
    method: Uri,
    position: u64,
    /// The position up to which the bytes hold no items.
    skip_to: u64,
    expected: Expected,
    /// The part of the expected number that has arrived, and how many bytes that is.
    partial: (u64, u32),
    /// The request, and the messages within it that enclose the position.
    open: Vec<OpenMessage>,
    items: u64,
}

impl Counter {
    fn new(method: Uri) -> Self {
        let expected = Expected::Prefix;
        Self { method, position: 0, skip_to: 0, expected, partial: (0, 0), open: Vec::new(), items: 0 }
    }

    /// Reads the next chunk. An error has the number of bytes in the chunk before the one that was refused.
    fn read(&mut self, chunk: &[u8]) -> Result<(), (usize, Refusal)> {
        let start = self.position;
        let end = start + chunk.len() as u64;
        loop {
            self.position = self.position.max(self.skip_to).min(end);
            let offset = (self.position - start) as usize;
            let Some(&byte) = chunk.get(offset) else { return Ok(()) };
            self.position += 1;
            self.read_byte(byte).map_err(|refusal| (offset, refusal))?;
        }
    }

    fn read_byte(&mut self, byte: u8) -> Result<(), Refusal> {
        let (number, bytes) = self.partial;
        let (number, is_complete) = match self.expected {
            Expected::Prefix => (number << 8 | u64::from(byte), bytes + 1 == PREFIX_BYTES),
            _ => (number | u64::from(byte & 0x7f).checked_shl(7 * bytes).ok_or(Refusal::Malformed)?, byte < 0x80),
        };
        if !is_complete {
            self.partial = (number, bytes + 1);
            return Ok(());
        }
        self.partial = (0, 0);

        match std::mem::replace(&mut self.expected, Expected::Key) {
            Expected::Prefix => self.begin_request(number & u64::from(u32::MAX)),
            Expected::Key => self.begin_field(number)?,
            Expected::Varint => {}
            Expected::Length(field) => self.begin_content(field, number)?,
        }
        if self.items > ITEMS_MAX {
            return Err(Refusal::TooManyItems);
        }
        self.close_ended_messages()
    }

    fn begin_request(&mut self, length: u64) {
        self.items = 0;
        let end = self.position + length;
        // Each item takes a byte or more, and tonic refuses a message beyond the size limit by its prefix.
        let needs_count = length > ITEMS_MAX && length <= DECODE_BYTES_MAX as u64;
        match needs_count.then(|| SCHEMA.requests.get(self.method.path())).flatten() {
            Some(&index) => self.open.push(OpenMessage { fields: &SCHEMA.messages[index], end }),
            None => self.skip_to = end,
        }
    }

    fn begin_field(&mut self, key: u64) -> Result<(), Refusal> {
        let declared = self.open.last().and_then(|message| message.fields.get(&(key >> 3)));
        let field = declared.copied().unwrap_or(Field::Plain);
        self.items += u64::from(!matches!(field, Field::Plain));
        match key & 7 {
            0 => self.expected = Expected::Varint,
            1 => self.skip_to = self.position + 8,
            2 => self.expected = Expected::Length(field),
            5 => self.skip_to = self.position + 4,
            // The other wire types are groups, which proto3 does not have, or are not defined.
            _ => return Err(Refusal::Malformed),
        }
        Ok(())
    }

    fn begin_content(&mut self, field: Field, length: u64) -> Result<(), Refusal> {
        let end = self.position.saturating_add(length);
        if self.open.last().is_none_or(|message| end > message.end) {
            return Err(Refusal::Malformed);
        }
        match field {
            Field::Message(index) => self.open.push(OpenMessage { fields: &SCHEMA.messages[index], end }),
            Field::Varints => {
                self.items += length;
                self.skip_to = end;
            }
            Field::Element | Field::Plain => self.skip_to = end,
        }
        Ok(())
    }

    /// Leaves the messages that end with the field that was read. Fails if that field reaches beyond its message.
    fn close_ended_messages(&mut self) -> Result<(), Refusal> {
        let next = self.position.max(self.skip_to);
        while let Some(message) = self.open.pop_if(|message| message.end <= next) {
            if message.end < next || !matches!(self.expected, Expected::Key) {
                return Err(Refusal::Malformed);
            }
        }
        if self.open.is_empty() {
            self.expected = Expected::Prefix;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use unibus_proto::v1::{
        FindWorkRequest, Header, OutgoingMessage, PublishRequest, SubscribeRequest, SubscriptionOrigin,
    };

    use super::*;

    const PUBLISH: &str = "/unibus.v1.MessageService/PublishStream";
    const LIMIT: usize = ITEMS_MAX as usize;

    fn framed(message: &[u8]) -> Vec<u8> {
        [&[0], &(message.len() as u32).to_be_bytes()[..], message].concat()
    }

    /// Counts a body whole and in small chunks, and requires the same verdict each time.
    fn verdict(method: &'static str, body: &[u8]) -> Result<(), Refusal> {
        let verdicts = [body.len(), 1, 7].map(|size| {
            let mut counter = Counter::new(Uri::from_static(method));
            body.chunks(size).try_for_each(|chunk| counter.read(chunk)).map_err(|(_, refusal)| refusal)
        });
        assert_eq!(verdicts, [verdicts[0]; 3]);
        verdicts[0]
    }

    fn publish(messages: Vec<OutgoingMessage>) -> Vec<u8> {
        framed(&PublishRequest { first_number: u64::MAX, messages, ..Default::default() }.encode_to_vec())
    }

    #[test]
    fn each_message_of_a_stream_may_reach_the_limit_but_not_exceed_it() {
        let empty = |count| publish(vec![OutgoingMessage::default(); count]);
        assert_eq!(verdict(PUBLISH, &[empty(LIMIT), framed(&[]), empty(3), empty(LIMIT)].concat()), Ok(()));
        assert_eq!(verdict(PUBLISH, &[empty(3), empty(LIMIT + 1)].concat()), Err(Refusal::TooManyItems));
    }

    #[test]
    fn nested_lists_and_lists_of_bytes_and_numbers_count() {
        let headers = vec![Header::default(); LIMIT];
        let nested = publish(vec![OutgoingMessage { headers, ..Default::default() }]);
        assert_eq!(verdict(PUBLISH, &nested), Err(Refusal::TooManyItems));

        let find = FindWorkRequest { parked_room_ids: vec![Bytes::new(); LIMIT + 1], ..Default::default() };
        assert_eq!(
            verdict("/unibus.v1.WorkService/FindWork", &framed(&find.encode_to_vec())),
            Err(Refusal::TooManyItems)
        );

        let origin = Some(SubscriptionOrigin { log_times_ms: vec![0; LIMIT], ..Default::default() });
        let subscribe = framed(&SubscribeRequest { origin, ..Default::default() }.encode_to_vec());
        assert_eq!(verdict("/unibus.v1.MessageService/Subscribe", &subscribe), Err(Refusal::TooManyItems));
    }

    #[test]
    fn a_body_that_looks_like_a_list_is_not_counted() {
        let body = publish(vec![OutgoingMessage::default(); 2 * LIMIT]).split_off(PREFIX_BYTES as usize).into();
        assert_eq!(verdict(PUBLISH, &publish(vec![OutgoingMessage { body, ..Default::default() }])), Ok(()));
    }

    #[test]
    fn a_request_that_cannot_be_counted_is_refused() {
        let group = &[0x7b][..];
        let field_beyond_its_message = &[0x32, 2, 0x12, 9];
        let varint_beyond_its_message = &[0x32, 2, 0x18, 0x80, 1];
        let endless_varint = &[0xff; 11];
        for start in [group, field_beyond_its_message, varint_beyond_its_message, endless_varint] {
            assert_eq!(verdict(PUBLISH, &framed(&[start, &[0x32, 0].repeat(LIMIT)].concat())), Err(Refusal::Malformed));
        }
    }
}
