//! Tasks: the jobs and requests whose handlers run in the host program.
//!
//! The host takes each task on its own thread, at the moment when the handler can begin. So a job stays in the SDK's
//! queue until then, and can go back to the cluster. An item wakes the host only if it has run out of tasks, and neither
//! taking nor settling a task waits for another thread.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use serde::Serialize;
use serde_json::{Value, json};
use unibus_client::proto::limits::CONTENT_BYTES_DEFAULT;
use unibus_client::{Error, Job, Received, Worker};

use super::reply::{Frame, MessageInfo, Replies, describe_error};
use super::request::Settle;
use super::{Shared, locked};

/// A running worker or service, as the threads of the host program see it. No method blocks.
pub trait TaskSource: Send + Sync {
    /// Begins the next task, and returns what [`TaskQueue::take`] returns.
    fn take(self: Arc<Self>, buffer: &mut [u8]) -> usize;

    /// Takes the result of a handler. The result is ignored if nothing waits for it any more.
    fn settle(&self, settle: Settle, body: Bytes);

    /// Appends a part to the answer of a request.
    fn add_part(&self, _task: u64, _part: Bytes) {}

    /// Begins no further job. Requests that are accepted must still be answered.
    fn drain(&self) {}

    /// Gives up the running tasks, because the call has ended.
    fn close(&self) {}
}

/// An engine's running workers and services, by the id of their call.
#[derive(Default)]
pub struct TaskSources {
    last_task: AtomicU64,
    by_call: Mutex<BTreeMap<u64, Arc<dyn TaskSource>>>,
}

impl TaskSources {
    /// Returns a number for a request or a fetched job, which no other one of the engine has.
    pub fn next_task_number(&self) -> u64 {
        self.last_task.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Returns the worker or service of a call, unless it has ended.
    pub fn get(&self, call: u64) -> Option<Arc<dyn TaskSource>> {
        locked(&self.by_call).get(&call).cloned()
    }

    /// Ends the worker or service of a call, if it has one.
    pub fn close(&self, call: u64) {
        let source = locked(&self.by_call).remove(&call);
        if let Some(source) = source {
            source.close();
        }
    }
}

/// Lets the host take tasks from a worker or service, until this value is dropped.
pub(super) struct Registration {
    shared: Arc<Shared>,
    call: u64,
}

impl Registration {
    pub fn new(shared: Arc<Shared>, call: u64, source: Arc<dyn TaskSource>) -> Self {
        locked(&shared.task_sources.by_call).insert(call, source);
        Self { shared, call }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.shared.task_sources.close(self.call);
    }
}

/// The tasks of one call that have begun in the SDK, and that the host has not taken yet.
pub struct TaskQueue {
    replies: Replies,
    /// The frames by task number. `None` keeps the place of a frame that is being built.
    frames: BTreeMap<u64, Option<Frame>>,
}

impl TaskQueue {
    /// Creates the empty queue of the call whose results go to `replies`.
    pub fn new(replies: Replies) -> Self {
        Self { replies, frames: BTreeMap::new() }
    }

    /// Returns true if no task waits, not even for its frame.
    pub fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    /// Tells the host to ask for a task.
    pub fn announce(&self) {
        #[derive(Serialize)]
        struct Announcement {
            tasks: bool,
        }

        self.replies.push_item(Frame::of(&Announcement { tasks: true }));
    }

    /// Adds a task without announcing it. If `frame` is `None`, it follows with [`fill`](Self::fill).
    pub fn push(&mut self, task: u64, frame: Option<Frame>) {
        self.frames.insert(task, frame);
    }

    /// Supplies the frame of a task and announces it, unless the task is abandoned.
    pub fn fill(&mut self, task: u64, frame: Frame) {
        if let Some(place) = self.frames.get_mut(&task) {
            *place = Some(frame);
            self.announce();
        }
    }

    /// Removes a task or, if the host has taken it, tells the host to cancel its handler. Returns true in that case.
    pub fn abandon(&mut self, task: u64) -> bool {
        let is_taken = self.frames.remove(&task).is_none();
        if is_taken {
            self.replies.push_item(Frame::of(&json!({ "abandoned": task })));
        }
        is_taken
    }

    /// Moves the first task into `buffer`, and returns its size in bytes, or 0 if there is none. A task that is larger
    /// than the buffer stays. `expected` is the number of further tasks that the host may get beyond those in the queue.
    pub fn take(&mut self, buffer: &mut [u8], expected: usize) -> usize {
        let Some((&task, Some(frame))) = self.frames.first_key_value() else { return 0 };
        let size = frame.encoded_size();
        if size <= buffer.len() {
            frame.encode(task, self.frames.len() - 1 + expected, buffer);
            self.frames.pop_first();
        }
        size
    }
}

/// The JSON of a task.
#[derive(Serialize)]
pub struct TaskItem<'a> {
    pub task: u64,
    pub message: MessageInfo<'a>,
    pub deliveries: u32,
}

/// Builds the frame that passes a job to the host as the task with the number `task`.
pub fn build_job_frame(task: u64, job: &Job, encrypted: bool) -> Frame {
    let message = MessageInfo::of(&job.message, encrypted, None).at(Some(job.position));
    let item = TaskItem { task, message, deliveries: job.deliveries };
    build_frame_with_content(item, &job.message, job.content_error.as_deref())
}

/// Returns the size in bytes up to which files are loaded, given the `content_max` of the host's call.
pub fn content_limit(content_max: Option<u64>) -> u64 {
    // A frame's length has 32 bits.
    content_max.unwrap_or(CONTENT_BYTES_DEFAULT).min(u32::MAX.into())
}

/// Makes a worker load files for the host. A job whose file is not loaded reaches the host too, where reading its body
/// fails.
pub fn loading_files(worker: Worker, content_max: Option<u64>) -> Worker {
    worker.content_max(content_limit(content_max)).deliver_unloaded_files()
}

/// Builds a frame from the JSON `item` and the content of `message`. `content_error` is the reason why the message's
/// file was not loaded.
pub fn build_frame_with_content(item: impl Serialize, message: &Received, content_error: Option<&Error>) -> Frame {
    #[derive(Serialize)]
    struct ItemWithContent<T> {
        #[serde(flatten)]
        item: T,
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        loaded: bool,
        #[serde(skip_serializing_if = "Option::is_none")]
        content_error: Option<Value>,
    }

    let loaded = message.loaded_file.is_some();
    let frame = Frame::of(&ItemWithContent { item, loaded, content_error: content_error.map(describe_error) });
    if loaded { frame.with_body(message.body.clone()) } else { frame.with_body_of(message) }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::engine::Outbox;

    fn frame(body: &'static str) -> Frame {
        Frame::empty().with_body(body.into())
    }

    fn new_queue() -> (TaskQueue, Arc<Outbox>) {
        let outbox = Arc::new(Outbox::new(|| {}).unwrap());
        (TaskQueue::new(Replies::new(outbox.clone(), 1)), outbox)
    }

    fn items_in(outbox: &Outbox) -> Vec<String> {
        let mut items = Vec::new();
        outbox.take(usize::MAX, Duration::ZERO, |frame| items.push(String::from_utf8_lossy(&frame[20..]).into()));
        items
    }

    #[test]
    fn a_task_that_exceeds_the_buffer_stays_in_the_queue() {
        let (mut queue, _) = new_queue();
        queue.push(7, Some(frame("abc")));
        queue.push(8, Some(frame("")));
        let mut buffer = [0; 25];

        assert_eq!(queue.take(&mut buffer[..24], 2), 25);
        assert_eq!(queue.take(&mut buffer, 2), 25);

        assert_eq!(&buffer, b"\x07\0\0\0\0\0\0\0\x03\0\0\0\x02\0\0\0\x03\0\0\0{}abc");
        assert_eq!([queue.take(&mut buffer, 0), queue.take(&mut buffer, 0)], [22, 0]);
    }

    #[test]
    fn the_host_learns_only_of_the_abandoned_tasks_that_it_has_taken() {
        let (mut queue, outbox) = new_queue();
        queue.push(1, Some(frame("taken")));
        queue.push(2, None);
        queue.take(&mut [0; 100], 0);

        assert_eq!([queue.abandon(1), queue.abandon(2)], [true, false]);
        queue.fill(2, frame("late"));

        assert_eq!(queue.take(&mut [0; 100], 0), 0);
        assert_eq!(items_in(&outbox), [r#"{"abandoned":1}"#]);
    }
}
