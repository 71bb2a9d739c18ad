//! Wrong clocks, and their effects on log time, on messages with a retention time, and on one that nobody acknowledges.

/// The record of a run. Times are nanoseconds of virtual time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogTime {
    /// Errors of the nodes' clocks in milliseconds, with the time from which they held.
    pub clocks: Vec<(u64, Vec<i64>)>,
    /// Replicas whose log time was ahead of true time by more than was seen in the group before.
    pub ahead: Vec<Ahead>,
    /// Retention time of the room, in milliseconds.
    pub kept_ms: u64,
    /// Messages of the room: the sequence, and the time of the client's call.
    pub sent: Vec<(u64, u64)>,
    /// First sequence of the room, with the time from which it held.
    pub floors: Vec<(u64, u64)>,
    /// Times at which a consumer handed out a message that nobody acknowledges; the last one is the end of the wait for
    /// it. Empty where faults other than wrong clocks could delay it.
    pub handed_out: Vec<u64>,
}

/// A replica whose log time is ahead of true time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ahead {
    /// Time of the observation.
    pub at: u64,
    /// The replica.
    pub replica: String,
    /// Milliseconds ahead of true time.
    pub by_ms: i64,
}
