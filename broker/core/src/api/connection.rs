//! Counts and limits client connections: in total, per user, and per source address before the sign-in. Also limits the
//! open requests on each connection. This module uses no sockets and no clock; the client port and the request
//! middleware call it.
//!
//! A connection belongs to nobody until its first request with a valid token. Until then it counts towards its
//! source, so that one host that never signs in cannot keep the others out; from then on it counts towards the user.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use unibus_proto::code::ErrorCode;
use unibus_proto::id::Handle;
use unibus_proto::limits::{
    CONNECTIONS_MAX, CONNECTIONS_PER_USER_MAX, LONG_STREAMS_PER_CONNECTION_MAX, REQUESTS_PER_CONNECTION_MAX,
};
use unibus_proto::reason::Reason;
use unibus_proto::reason::phrase::TOO_MANY_CONNECTIONS;

pub use crate::delivery::fanout::Unwritten;
use crate::service::{Failure, Outcome, Presence};

/// Maximum number of connections from one source (an IPv4 address or an IPv6 /64) that have not signed in. Many clients
/// may start at once on one host, but each signs in within milliseconds.
pub const NOT_SIGNED_IN_MAX: usize = 128;
/// Maximum number of users per connection. A gateway may act for several users.
const USERS_PER_CONNECTION_MAX: usize = 64;
/// Maximum number of concurrent sign-ins per connection. Each request may be as large as a device list.
const CONCURRENT_SIGN_INS_MAX: usize = 4;
/// Maximum number of open health and reflection requests per connection. These requests need no sign-in.
const PUBLIC_REQUESTS_MAX: usize = 64;
/// Retry hint when a connection has too many concurrent sign-ins.
const SIGN_IN_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Returns the address under which connection limits count a client: an IPv4 address itself, or the /64 prefix of an
/// IPv6 address, because one host may own that whole prefix.
#[doc(hidden)]
pub fn source(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(v6) => IpAddr::V6(Ipv6Addr::from_bits(v6.to_bits() & !u128::from(u64::MAX))),
        v4 @ IpAddr::V4(_) => v4,
    }
}

/// A limit at which [`Connections`] refuses a client.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionLimit {
    /// All connections of the port.
    Total,
    /// The connections from one source that have not signed in.
    Source,
    /// The connections of one user.
    User,
}

/// Counts and limits the open client connections of one port.
pub struct Connections {
    total_max: usize,
    per_user_max: usize,
    report_refusal: fn(ConnectionLimit, &str),
    state: Mutex<ConnectionCounts>,
}

impl Default for Connections {
    fn default() -> Self {
        Self::new(CONNECTIONS_PER_USER_MAX)
    }
}

#[derive(Default)]
struct ConnectionCounts {
    open: usize,
    not_signed_in_by_source: BTreeMap<IpAddr, usize>,
    by_user: BTreeMap<Handle, usize>,
}

/// The accounting state of one client connection, which each of its requests carries as an extension. The connection is
/// counted until the last clone is dropped.
#[derive(Clone)]
pub struct Connection(Arc<ConnectionInner>);

struct ConnectionInner {
    table: Arc<Connections>,
    source: IpAddr,
    is_signed_in: AtomicBool,
    users: Mutex<Vec<Handle>>,
    sign_ins_in_progress: AtomicUsize,
    public_request_permits: Arc<Semaphore>,
    long_stream_permits: Arc<Semaphore>,
    read_permits: Arc<Semaphore>,
    first_server_stream_at: OnceLock<Duration>,
    presence: Arc<Presence>,
    unwritten: OnceLock<Arc<Unwritten>>,
}

impl Connections {
    /// Creates an empty table of connections, in which each user may have at most `per_user_max`.
    pub fn new(per_user_max: usize) -> Self {
        Self { total_max: CONNECTIONS_MAX, per_user_max, report_refusal: |_, _| {}, state: Mutex::default() }
    }

    /// Sets the maximum number of all connections, for a process that may open only few files.
    #[doc(hidden)]
    #[must_use]
    pub fn limited_to(self, total_max: usize) -> Self {
        Self { total_max, ..self }
    }

    /// Sets the function that learns the limit and the reason of each refusal. It must not use this table.
    #[doc(hidden)]
    #[must_use]
    pub fn reporting_to(self, report_refusal: fn(ConnectionLimit, &str)) -> Self {
        Self { report_refusal, ..self }
    }

    /// Counts a new connection from `address`. If a limit on connections is reached, returns the reason for refusing
    /// it.
    pub fn open(self: &Arc<Self>, address: IpAddr) -> Result<Connection, String> {
        let source = source(address);
        let mut state = self.state();
        if state.open >= self.total_max {
            let why = format!("{} connections are open, which is this node's limit", state.open);
            (self.report_refusal)(ConnectionLimit::Total, &why);
            return Err(why);
        }
        let waiting = state.not_signed_in_by_source.entry(source).or_default();
        if *waiting >= NOT_SIGNED_IN_MAX {
            let why = format!(
                "{NOT_SIGNED_IN_MAX} connections from {source} have not signed in yet, which is the limit for one \
                 source address"
            );
            (self.report_refusal)(ConnectionLimit::Source, &why);
            return Err(why);
        }
        *waiting += 1;
        state.open += 1;
        Ok(Connection(Arc::new(ConnectionInner {
            table: Arc::clone(self),
            source,
            is_signed_in: AtomicBool::new(false),
            users: Mutex::default(),
            sign_ins_in_progress: AtomicUsize::new(0),
            public_request_permits: Arc::new(Semaphore::new(PUBLIC_REQUESTS_MAX)),
            long_stream_permits: Arc::new(Semaphore::new(LONG_STREAMS_PER_CONNECTION_MAX)),
            read_permits: Arc::new(Semaphore::new(REQUESTS_PER_CONNECTION_MAX)),
            first_server_stream_at: OnceLock::new(),
            presence: Arc::default(),
            unwritten: OnceLock::new(),
        })))
    }

    /// Number of open connections.
    pub fn count(&self) -> usize {
        self.state().open
    }

    fn state(&self) -> MutexGuard<'_, ConnectionCounts> {
        self.state.lock()
    }
}

impl ConnectionCounts {
    fn decrement_not_signed_in(&mut self, source: IpAddr) {
        decrement_or_remove(&mut self.not_signed_in_by_source, &source);
    }
}

impl Connection {
    /// Returns the client's IPv4 address, or the /64 prefix of its IPv6 address.
    pub fn source(&self) -> IpAddr {
        self.0.source
    }

    /// Records that a server stream, such as a subscription, begins at `now`. Returns the time since the connection's
    /// first such stream began.
    pub(super) fn record_server_stream(&self, now: Duration) -> Duration {
        now.saturating_sub(*self.0.first_server_stream_at.get_or_init(|| now))
    }

    /// Returns the record of the consumers from which the client on this connection has requested jobs.
    pub(super) fn presence(&self) -> &Arc<Presence> {
        &self.0.presence
    }

    /// Begins to track the direct questions that the connection has not written. The caller must call
    /// [`Unwritten::note_write`] before each write, and keep the result for as long as it can write.
    pub fn track_writes(&self) -> Arc<Unwritten> {
        Arc::clone(self.0.unwritten.get_or_init(Arc::default))
    }

    /// Returns the direct questions that the connection has not written, if it tracks its writes.
    pub(super) fn unwritten(&self) -> Option<Arc<Unwritten>> {
        self.0.unwritten.get().cloned()
    }

    /// Returns the number of connections of each user who is signed in at this connection's port.
    pub fn users_of_port(&self) -> BTreeMap<Handle, usize> {
        self.0.table.state().by_user.clone()
    }

    /// Returns true if a user has shown a valid token on the connection.
    pub fn is_signed_in(&self) -> bool {
        self.0.is_signed_in.load(Ordering::Acquire)
    }

    /// Records that a signed-in user has sent a request on this connection. The user's first request adds the
    /// connection to that user's number of connections. Fails if the user has too many connections, or the connection
    /// too many users.
    pub fn used_by(&self, user: &Handle) -> Outcome<()> {
        let mut users = self.0.users.lock();
        if users.contains(user) {
            return Ok(());
        }
        if users.len() >= USERS_PER_CONNECTION_MAX {
            let message = format!(
                "this connection has reached its limit of {USERS_PER_CONNECTION_MAX} users; open another connection"
            );
            return Err(Failure::new(ErrorCode::QuotaExceeded, message));
        }
        let mut state = self.0.table.state();
        let count = state.by_user.entry(user.clone()).or_default();
        if *count >= self.0.table.per_user_max {
            let message = format!(
                "user {user} has {count} {TOO_MANY_CONNECTIONS}; \
                 use another node, close some connections, or raise limits.user_connections in the node's configuration"
            );
            (self.0.table.report_refusal)(ConnectionLimit::User, &message);
            return Err(Failure::new(ErrorCode::Draining, message).with_cause(Reason::TooManyConnections));
        }
        *count += 1;
        users.push(user.clone());
        if !self.0.is_signed_in.swap(true, Ordering::AcqRel) {
            state.decrement_not_signed_in(self.0.source);
        }
        Ok(())
    }

    /// Admits a long-lived stream, or fails if the connection has too many. The limit is below that of HTTP/2, so that
    /// some streams remain for unary calls.
    pub fn begin_stream(&self) -> Outcome<OwnedSemaphorePermit> {
        self.0.long_stream_permits.clone().try_acquire_owned().map_err(|_| {
            let message = format!(
                "{LONG_STREAMS_PER_CONNECTION_MAX} subscriptions and publish streams are open on this connection, \
                 which is its limit; open another connection, or close some"
            );
            Failure::new(ErrorCode::QuotaExceeded, message)
        })
    }

    /// Records that the cluster's client authority has signed a request on this connection, which counts as a sign-in.
    pub(super) fn used_by_authority(&self) {
        if !self.0.is_signed_in.swap(true, Ordering::AcqRel) {
            self.0.table.state().decrement_not_signed_in(self.0.source);
        }
    }

    /// Admits a health or reflection request, which needs no sign-in. Fails if the connection has too many open.
    pub fn begin_public(&self) -> Outcome<OwnedSemaphorePermit> {
        self.0.public_request_permits.clone().try_acquire_owned().map_err(|_| {
            let message = format!(
                "this connection has reached its limit of {PUBLIC_REQUESTS_MAX} open health and reflection requests; \
                 close some of them"
            );
            Failure::new(ErrorCode::QuotaExceeded, message)
        })
    }

    /// Waits for a permit to read the message of a request. A message takes memory from its first byte on, so a
    /// connection reads only a few at a time. Requests that were read need no permit while they wait for their answers.
    pub async fn begin_reading(&self) -> Option<OwnedSemaphorePermit> {
        self.0.read_permits.clone().acquire_owned().await.ok()
    }

    /// Admits a sign-in request, which needs no token. Fails if the connection has too many in progress.
    pub fn begin_sign_in(&self) -> Outcome<SignInPermit> {
        let permit = SignInPermit(self.clone());
        if self.0.sign_ins_in_progress.fetch_add(1, Ordering::AcqRel) < CONCURRENT_SIGN_INS_MAX {
            return Ok(permit);
        }
        let message = format!(
            "sign-in: this connection has reached its limit of {CONCURRENT_SIGN_INS_MAX} concurrent sign-ins; \
                               wait for them to finish"
        );
        Err(Failure::new(ErrorCode::Overloaded, message).after(SIGN_IN_RETRY_DELAY))
    }
}

/// A permit for one sign-in in progress. Dropping it frees the slot on its connection.
pub struct SignInPermit(Connection);

impl Drop for SignInPermit {
    fn drop(&mut self) {
        self.0.0.sign_ins_in_progress.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Drop for ConnectionInner {
    fn drop(&mut self) {
        let mut state = self.table.state();
        state.open -= 1;
        if !*self.is_signed_in.get_mut() {
            state.decrement_not_signed_in(self.source);
        }
        for user in self.users.get_mut().drain(..) {
            decrement_or_remove(&mut state.by_user, &user);
        }
    }
}

fn decrement_or_remove<K: Ord>(counts: &mut BTreeMap<K, usize>, key: &K) {
    if let Some(count) = counts.get_mut(key) {
        *count -= 1;
        if *count == 0 {
            counts.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> IpAddr {
        text.parse().expect("an address")
    }

    fn user(name: &str) -> Handle {
        name.parse().expect("a handle")
    }

    #[test]
    fn a_user_has_a_bounded_number_of_connections_and_gets_them_back() {
        let table = Arc::new(Connections::default());
        let open = || table.open(address("10.0.0.1")).expect("room for it");
        let mut held: Vec<Connection> = (0..CONNECTIONS_PER_USER_MAX).map(|_| open()).collect();
        held.iter().for_each(|connection| connection.used_by(&user("alice")).expect("within the limit"));
        let one_more = open();
        assert_eq!(one_more.used_by(&user("alice")).expect_err("over it").code, ErrorCode::Draining, "go elsewhere");
        assert!(!one_more.is_signed_in(), "a refusal is no sign-in");
        one_more.used_by(&user("bob")).expect("another user");
        let users = [(user("alice"), CONNECTIONS_PER_USER_MAX), (user("bob"), 1)];
        assert_eq!(one_more.users_of_port(), users.into());
        held[0].used_by(&user("alice")).expect("counted already");
        held.pop();
        one_more.used_by(&user("alice")).expect("one was closed");
        drop((held, one_more));
        assert_eq!(table.count(), 0);
        assert!(table.state().by_user.is_empty() && table.state().not_signed_in_by_source.is_empty());
    }

    #[test]
    fn a_raised_limit_admits_500_replicas_and_its_refusal_names_the_setting() {
        let table = Arc::new(Connections::new(500));
        let connect = || {
            let connection = table.open(address("10.0.0.1")).expect("room for it");
            connection.used_by(&user("alice")).map(|()| connection)
        };
        let _held: Vec<Connection> = (0..500).map(|_| connect().expect("within the limit")).collect();

        let refusal = format!("{:?}", connect().err());
        assert!(refusal.contains("has 500 connections") && refusal.contains("limits.user_connections"), "{refusal}");
    }

    #[test]
    fn a_source_that_never_signs_in_keeps_no_other_out() {
        let table = Arc::new(Connections::default());
        let silent: Vec<_> = (0..NOT_SIGNED_IN_MAX).map(|n| table.open(address(&format!("2001:db8::{n:x}")))).collect();
        assert!(table.open(address("2001:db8::ffff:1")).is_err(), "the same /64");
        let other = table.open(address("2001:db8:0:1::1")).expect("another /64");
        silent[0].as_ref().expect("open").used_by(&user("alice")).expect("signed in");
        table.open(address("2001:db8::1")).expect("one of them signed in");
        assert_eq!(source(address("::ffff:10.1.2.3")), address("10.1.2.3"));
        drop(other);
    }

    #[test]
    fn the_connections_of_a_node_are_bounded() {
        let table = Arc::new(Connections::default());
        let open = |n: usize| table.open(address(&format!("10.0.{}.{}", n / 100, n % 100)));
        let held: Vec<_> = (0..CONNECTIONS_MAX).map(open).collect::<Result<_, _>>().expect("room for all");
        assert!(open(0).is_err_and(|why| why.contains("2000")));
        drop(held);
        open(0).expect("they were closed");
    }

    #[test]
    fn each_refusal_is_reported_with_its_limit() {
        static REPORTED: Mutex<Vec<ConnectionLimit>> = Mutex::new(Vec::new());
        let table = Connections::new(1).limited_to(NOT_SIGNED_IN_MAX + 1);
        let table = Arc::new(table.reporting_to(|limit, _| REPORTED.lock().push(limit)));
        let open = |from: &str| table.open(address(from));
        let held: Vec<_> = (0..NOT_SIGNED_IN_MAX).map(|_| open("10.0.0.1").expect("room")).collect();

        assert!(open("10.0.0.1").is_err());
        let last = open("10.0.0.2").expect("room for one more");
        assert!(open("10.0.0.3").is_err());
        held[0].used_by(&user("alice")).expect("her first");
        last.used_by(&user("alice")).expect_err("her second");

        assert_eq!(*REPORTED.lock(), [ConnectionLimit::Source, ConnectionLimit::Total, ConnectionLimit::User]);
    }

    #[test]
    fn one_stream_too_many_is_refused_at_once() {
        let connection = Arc::new(Connections::default()).open(address("10.0.0.1")).expect("room");
        let mut streams: Vec<_> =
            (0..LONG_STREAMS_PER_CONNECTION_MAX).map(|_| connection.begin_stream().expect("room")).collect();
        assert_eq!(connection.begin_stream().expect_err("full").code, ErrorCode::QuotaExceeded);
        streams.pop();
        drop(connection.begin_stream().expect("one ended"));
    }

    #[test]
    fn few_sign_ins_of_a_connection_are_under_way() {
        let connection = Arc::new(Connections::default()).open(address("10.0.0.1")).expect("room");
        let mut permits: Vec<_> =
            (0..CONCURRENT_SIGN_INS_MAX).map(|_| connection.begin_sign_in().expect("room")).collect();
        assert_eq!(connection.begin_sign_in().err().expect("full").code, ErrorCode::Overloaded);
        permits.pop();
        connection.begin_sign_in().expect("one ended");
    }
}
