//! The blocking C functions. `unibus.h` documents each one; this file converts their pointer arguments into values, and
//! their results into JSON.

use std::collections::BTreeMap;
use std::ffi::{CStr, CString, c_char};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::sync::Mutex;
use unibus_client::proto::files::Identity;
use unibus_client::{Credentials, Error, ErrorCode, Item, Message, Messages, RoomPublisher, Unibus};

/// A signed-in client of the blocking C interface, with the runtime on which its calls run.
pub struct UnibusClient {
    runtime: Arc<Runtime>,
    bus: Unibus,
    /// The open publishers, by room. Each room has one, because a publisher keeps its messages in order and retries
    /// them.
    publishers: Mutex<BTreeMap<String, Arc<RoomPublisher>>>,
}

/// An open subscription of the blocking C interface, with the runtime on which it waits for messages.
pub struct UnibusSubscription {
    runtime: Arc<Runtime>,
    messages: Messages,
}

#[allow(clippy::disallowed_methods, reason = "programs live in real time")]
async fn sleep(wait: Duration) {
    tokio::time::sleep(wait).await;
}

fn invalid_error(message: impl std::fmt::Display) -> Error {
    Error::new(ErrorCode::Invalid, message.to_string())
}

fn open_with_identity_file(identity: &str, ca: &str, nodes: &str, keys: &str) -> Result<UnibusClient, Error> {
    let identity = Path::new(identity);
    let trust = Credentials::trust_beside(identity)?;
    let identity = Identity::load(identity).map_err(invalid_error)?;
    let nodes = nodes.split(',').map(str::trim);
    UnibusClient::open(async {
        Ok(Unibus::from_identity(identity, Path::new(ca), nodes).await?.keys_in(keys).trusting(trust))
    })
}

impl UnibusClient {
    fn open(sign_in: impl Future<Output = Result<Unibus, Error>>) -> Result<Self, Error> {
        let runtime = Runtime::new().map_err(|error| Error::new(ErrorCode::Internal, error.to_string()))?;
        let bus = runtime.block_on(sign_in)?;
        Ok(Self { runtime: Arc::new(runtime), bus, publishers: Mutex::default() })
    }

    async fn get_or_open_publisher(&self, room: &str) -> Result<Arc<RoomPublisher>, Error> {
        let mut publishers = self.publishers.lock().await;
        if let Some(publisher) = publishers.get(room) {
            return Ok(publisher.clone());
        }
        let opened = Arc::new(self.bus.publisher(room).await?);
        publishers.insert(room.into(), opened.clone());
        Ok(opened)
    }

    async fn publish(&self, room: &str, body: Vec<u8>) -> Result<Value, Error> {
        let published = self.get_or_open_publisher(room).await?.send(Message::new(body)).await;
        if published.is_err() {
            // A publisher that gave up publishes nothing any more.
            self.publishers.lock().await.remove(room);
        }
        published.map(|ack| json!({ "sequence": ack.sequence.0 }))
    }

    async fn subscribe(&self, filter: &str, from: &str) -> Result<UnibusSubscription, Error> {
        let subscribe = self.bus.subscribe(filter);
        let subscribe = match from {
            "latest" => subscribe,
            "earliest" => subscribe.from_earliest(),
            sequence => subscribe.from_sequence(sequence.parse().map_err(|_| {
                invalid_error(format!("from: found {sequence:?}, expected latest, earliest or a sequence"))
            })?),
        };
        Ok(UnibusSubscription { runtime: self.runtime.clone(), messages: subscribe.await? })
    }
}

impl UnibusSubscription {
    /// Returns, as JSON, the next message or a `caught_up` notice, which says that all stored messages have been read.
    /// Returns `None` if nothing arrives within `wait`.
    async fn next(&mut self, wait: Duration) -> Result<Option<Value>, Error> {
        let mut end = std::pin::pin!(sleep(wait));
        loop {
            let item = tokio::select! {
                biased;
                item = self.messages.next_item() => item.ok_or_else(|| invalid_error("the subscription has ended"))?,
                () = &mut end => return Ok(None),
            };
            let (item, refusal) = item?;
            match item {
                Item::Roster(_) => {}
                Item::CaughtUp => return Ok(Some(json!({ "caught_up": true }))),
                Item::Message(message) => {
                    let headers: Vec<_> = message.headers.iter().map(|header| [&header.name, &header.value]).collect();
                    let mut value = json!({
                        "subject": &*message.subject,
                        "sequence": message.sequence.0,
                        "time_ms": message.time_ms,
                        "user": &*message.user,
                        "id": message.id,
                        "device": message.device.to_string(),
                        "headers": headers,
                    });
                    match (refusal, message.blob()) {
                        (Some(refusal), _) => value["refused"] = refusal.as_str().into(),
                        // The body of a file's message holds only the file's key and list of parts.
                        (None, Some(file)) => value["file"] = json!({ "name": file.name, "size": file.size }),
                        (None, None) => value["body"] = BASE64.encode(&message.body).into(),
                    }
                    return Ok(Some(value));
                }
            }
        }
    }
}

fn to_c_string(value: &Value) -> *mut c_char {
    // JSON escapes zero bytes.
    CString::new(value.to_string()).unwrap_or_default().into_raw()
}

fn result_to_c_string(result: Result<Value, Error>) -> *mut c_char {
    to_c_string(
        &result.unwrap_or_else(|error| json!({ "error": { "code": error.code.as_str(), "message": error.message } })),
    )
}

/// Converts a C string from the caller to `&str`. Fails if the pointer is null or the text is not UTF-8.
///
/// # Safety
/// `text` is null, or points to bytes that end with a zero.
unsafe fn c_string_to_str<'a>(text: *const c_char) -> Result<&'a str, Error> {
    if text.is_null() {
        return Err(invalid_error("found NULL, expected text"));
    }
    // SAFETY: as required above.
    unsafe { CStr::from_ptr(text) }.to_str().map_err(|_| invalid_error("text: expected UTF-8"))
}

/// Boxes a value and returns its pointer to the C caller. On an error, stores the error's JSON in `error` and returns
/// null.
///
/// # Safety
/// `error` is null, or can be written to.
unsafe fn into_raw_or_error<T>(made: Result<T, Error>, error: *mut *mut c_char) -> *mut T {
    match made {
        Ok(made) => Box::into_raw(Box::new(made)),
        Err(why) => {
            if !error.is_null() {
                // SAFETY: as required above.
                unsafe { *error = result_to_c_string(Err(why)) };
            }
            std::ptr::null_mut()
        }
    }
}

/// Signs in with an identity file, and returns a client; see `unibus.h`.
///
/// # Safety
/// The pointers must meet the requirements in `unibus.h`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn unibus_open(
    identity: *const c_char,
    ca: *const c_char,
    nodes: *const c_char,
    keys: *const c_char,
    error: *mut *mut c_char,
) -> *mut UnibusClient {
    // SAFETY: the caller passes text, and a place for an error.
    unsafe {
        let opened = (|| {
            open_with_identity_file(
                c_string_to_str(identity)?,
                c_string_to_str(ca)?,
                c_string_to_str(nodes)?,
                c_string_to_str(keys)?,
            )
        })();
        into_raw_or_error(opened, error)
    }
}

/// Signs in with the credentials in the environment or a profile, and returns a client; see `unibus.h`.
///
/// # Safety
/// The pointer must meet the requirements in `unibus.h`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn unibus_open_from_env(error: *mut *mut c_char) -> *mut UnibusClient {
    // SAFETY: the caller passes a place for an error.
    unsafe { into_raw_or_error(UnibusClient::open(Unibus::from_env()), error) }
}

/// Publishes a message, waits for its acknowledgement, and returns the result as JSON; see `unibus.h`.
///
/// # Safety
/// The pointers must meet the requirements in `unibus.h`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn unibus_publish(
    client: *const UnibusClient,
    subject: *const c_char,
    body: *const u8,
    length: usize,
) -> *mut c_char {
    // SAFETY: the client was opened and not closed, and the body has `length` bytes.
    let (client, subject, body) = unsafe {
        let body = if length == 0 { &[][..] } else { std::slice::from_raw_parts(body, length) };
        (&*client, c_string_to_str(subject), body.to_vec())
    };
    result_to_c_string(subject.and_then(|subject| client.runtime.block_on(client.publish(subject, body))))
}

/// Opens a subscription to the rooms that match `filter`; see `unibus.h`.
///
/// # Safety
/// The pointers must meet the requirements in `unibus.h`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn unibus_subscribe(
    client: *const UnibusClient,
    filter: *const c_char,
    from: *const c_char,
    error: *mut *mut c_char,
) -> *mut UnibusSubscription {
    // SAFETY: the client was opened and not closed; the other arguments are text, and a place for an error.
    unsafe {
        let client = &*client;
        let opened = (|| client.runtime.block_on(client.subscribe(c_string_to_str(filter)?, c_string_to_str(from)?)))();
        into_raw_or_error(opened, error)
    }
}

/// Returns the subscription's next message as JSON, or null if none arrives within `wait_ms`; see `unibus.h`.
///
/// # Safety
/// The pointer must meet the requirements in `unibus.h`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn unibus_next(subscription: *mut UnibusSubscription, wait_ms: u32) -> *mut c_char {
    // SAFETY: the subscription was opened and not closed, and no other thread uses it.
    let subscription = unsafe { &mut *subscription };
    let runtime = subscription.runtime.clone();
    let wait = Duration::from_millis(wait_ms.into());
    runtime.block_on(subscription.next(wait)).transpose().map_or(std::ptr::null_mut(), result_to_c_string)
}

/// Frees a string that this library has returned; see `unibus.h`.
///
/// # Safety
/// The pointer must meet the requirements in `unibus.h`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn unibus_free(text: *mut c_char) {
    if !text.is_null() {
        // SAFETY: it came from `to_c_string`, and was not freed before.
        drop(unsafe { CString::from_raw(text) });
    }
}

/// Closes and frees a subscription; see `unibus.h`.
///
/// # Safety
/// The pointer must meet the requirements in `unibus.h`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn unibus_unsubscribe(subscription: *mut UnibusSubscription) {
    if !subscription.is_null() {
        // SAFETY: it came from `unibus_subscribe`, and was not closed before.
        drop(unsafe { Box::from_raw(subscription) });
    }
}

/// Closes and frees a client; see `unibus.h`.
///
/// # Safety
/// The pointer must meet the requirements in `unibus.h`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn unibus_close(client: *mut UnibusClient) {
    if !client.is_null() {
        // SAFETY: it came from `unibus_open`, and was not closed before.
        drop(unsafe { Box::from_raw(client) });
    }
}
