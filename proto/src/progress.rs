//! Progress frames, by which a node shows a client that a slow call is still alive.
//!
//! A client asks for them with the metadata entry [`HEADER`], and a node that supports them sets the same entry on its
//! response. The node then sends [`FRAME`] before and between the messages of the response while it receives the
//! request or works on it. It sends none while it waits for the client, so silence means that the node or the path has
//! failed.

use std::time::Duration;

/// Name of the gRPC metadata entry with which a client asks for progress frames, and a node confirms that it sends
/// them. These frames are keep-alive messages during a long call.
pub const HEADER: &str = "unibus-progress";
/// Value of [`HEADER`] in a request, and in a response whose headers were sent together with the call's result.
pub const ON: &str = "1";
/// Value of [`HEADER`] in a response whose headers were sent before the call's result. If the call fails, the error
/// follows in the trailers.
pub const EARLY: &str = "early";

/// The progress frame: a length-prefixed gRPC message that has only field 2047. No message of the API uses that field.
pub const FRAME: &[u8] = &[0, 0, 0, 0, 3, 0xf8, 0x7f, 1];

/// Interval between the progress frames of a call. It is a fifth of the silence after which the SDK switches to another
/// node.
pub const INTERVAL: Duration = Duration::from_millis(500);
/// Interval between the progress frames of open subscriptions and backups. It is longer than for calls, because
/// subscriptions are numerous and can be idle for months.
pub const STREAM_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum duration of a call during which the node keeps sending keep-alive frames. It is enough for a snapshot of
/// every Raft group on a slow disk.
pub const CALL_DURATION_MAX: Duration = Duration::from_secs(600);
