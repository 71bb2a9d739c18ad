//! Runs many short tasks inside one task of tokio.
//!
//! Tokio wakes another thread whenever a task wakes two others, and after three hand-overs in a row. That costs more
//! than all the work between a publisher and its socket. The member tasks of a group wake each other without involving
//! tokio.

// A part of the production platform.
#![allow(clippy::disallowed_methods)]

use std::collections::{BTreeMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::{self, Handle};
use tokio::task::coop::has_budget_remaining;

/// The number of member tasks that a group polls before it yields to other tasks. It equals tokio's budget of
/// operations for one task.
const POLLS_BEFORE_YIELD_MAX: usize = 128;

/// A group of tasks that run inside one tokio task, and are polled in the order in which they were woken. Clones refer
/// to the same group.
#[derive(Clone, Default)]
pub(super) struct TaskGroup(Arc<Mutex<RunQueue>>);

#[derive(Default)]
struct RunQueue {
    ready_tasks: VecDeque<ReadyTask>,
    /// The tokio runtime on which the group's [`Driver`] runs. `None` while the group has no tasks, and so no driver.
    runtime: Option<runtime::Id>,
    /// The waker of the [`Driver`], while the driver waits for a task to be woken.
    driver_waker: Option<Waker>,
    last_task_id: u64,
}

/// An entry in the run queue: a task of the group that is to be polled.
struct ReadyTask {
    task_id: u64,
    /// The task's future, if the task was just spawned and the driver does not own it yet.
    new_future: Option<BoxFuture<'static, ()>>,
}

impl TaskGroup {
    /// Like [`tokio::spawn`], for a task that never blocks or computes for long.
    pub fn spawn(&self, task: BoxFuture<'static, ()>) {
        let current = Handle::current();
        let mut queue = self.0.lock();
        let needs_driver = queue.runtime.is_none();
        if *queue.runtime.get_or_insert(current.id()) != current.id() {
            // The group's runtime may be idle, or end before the caller's.
            drop(queue);
            return drop(current.spawn(task));
        }

        queue.last_task_id += 1;
        let turn = ReadyTask { task_id: queue.last_task_id, new_future: Some(task) };
        enqueue_and_wake_driver(queue, turn);
        if needs_driver {
            drop(current.spawn(Driver { group: self.clone(), members: BTreeMap::new(), has_finished: false }));
        }
    }
}

impl hyper::rt::Executor<BoxFuture<'static, ()>> for TaskGroup {
    fn execute(&self, task: BoxFuture<'static, ()>) {
        self.spawn(task);
    }
}

fn enqueue_and_wake_driver(mut queue: MutexGuard<'_, RunQueue>, turn: ReadyTask) {
    queue.ready_tasks.push_back(turn);
    let driver_waker = queue.driver_waker.take();
    drop(queue);
    if let Some(driver) = driver_waker {
        driver.wake();
    }
}

struct MemberWaker {
    group: TaskGroup,
    task_id: u64,
    is_queued: AtomicBool,
}

impl Wake for MemberWaker {
    fn wake(self: Arc<Self>) {
        if !self.is_queued.swap(true, Ordering::AcqRel) {
            enqueue_and_wake_driver(self.group.0.lock(), ReadyTask { task_id: self.task_id, new_future: None });
        }
    }
}

/// The tokio task that owns and polls the tasks of a [`TaskGroup`].
struct Driver {
    group: TaskGroup,
    members: BTreeMap<u64, (BoxFuture<'static, ()>, Arc<MemberWaker>)>,
    /// True once the driver has completed. The queue may then belong to a new driver, so `drop` must not clear it.
    has_finished: bool,
}

impl Driver {
    fn poll_task(&mut self, ReadyTask { task_id, new_future }: ReadyTask) {
        if let Some(task) = new_future {
            let waker = MemberWaker { group: self.group.clone(), task_id, is_queued: AtomicBool::new(true) };
            self.members.insert(task_id, (task, Arc::new(waker)));
        }
        let Some((task, waker)) = self.members.get_mut(&task_id) else { return };
        // Unlike a store, the swap acquires the writes of wakers that found the member queued.
        waker.is_queued.swap(false, Ordering::AcqRel);
        let waker = Waker::from(waker.clone());

        // As in tokio, a panic ends only its own task.
        let polled = catch_unwind(AssertUnwindSafe(|| task.as_mut().poll(&mut Context::from_waker(&waker))));
        if !matches!(polled, Ok(Poll::Pending)) {
            self.members.remove(&task_id);
        }
    }
}

impl Future for Driver {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let driver = self.get_mut();
        // Without budget, a member could do nothing with its turn.
        for _ in (0..POLLS_BEFORE_YIELD_MAX).take_while(|_| has_budget_remaining()) {
            let mut queue = driver.group.0.lock();
            match queue.ready_tasks.pop_front() {
                Some(turn) => {
                    drop(queue);
                    driver.poll_task(turn);
                }
                None if driver.members.is_empty() => {
                    queue.runtime = None;
                    driver.has_finished = true;
                    return Poll::Ready(());
                }
                None => {
                    queue.driver_waker = Some(context.waker().clone());
                    return Poll::Pending;
                }
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }
}

impl Drop for Driver {
    /// Drops all tasks of the group when the runtime shuts down.
    fn drop(&mut self) {
        if self.has_finished {
            return;
        }
        let mut queue = self.group.0.lock();
        queue.runtime = None;
        let left = (std::mem::take(&mut queue.ready_tasks), queue.driver_waker.take());
        // Dropping a member may wake another, which takes the lock.
        drop(queue);
        drop(left);
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, poll_fn};

    use tokio::runtime::{Builder, Runtime};
    use tokio::sync::{mpsc, oneshot};

    use super::*;

    fn start<T: Send + 'static>(
        group: &TaskGroup,
        task: impl Future<Output = T> + Send + 'static,
    ) -> oneshot::Receiver<T> {
        let (done, result) = oneshot::channel();
        group.spawn(Box::pin(async move { drop(done.send(task.await)) }));
        result
    }

    fn new_runtime() -> Runtime {
        Builder::new_current_thread().build().unwrap()
    }

    #[tokio::test]
    async fn members_share_one_task_that_ends_with_the_last() {
        let group = TaskGroup::default();
        for _ in 0..2 {
            let first = start(&group, async { tokio::task::id() });
            let second = start(&group, async { tokio::task::id() });
            assert_eq!(first.await.unwrap(), second.await.unwrap());
            assert_eq!(Handle::current().metrics().num_alive_tasks(), 0);
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_wake_up_from_another_thread_is_lost() {
        let (numbers, mut received) = mpsc::channel(1);
        let sum = start(&TaskGroup::default(), async move {
            let mut sum = 0;
            while let Some(number) = received.recv().await {
                sum += number;
            }
            sum
        });
        for number in 1..=1_000 {
            numbers.send(number).await.unwrap();
        }
        drop(numbers);
        assert_eq!(sum.await, Ok(500_500));
    }

    #[tokio::test]
    async fn busy_and_panicking_members_hold_up_nobody() {
        let group = TaskGroup::default();
        group.spawn(Box::pin(poll_fn(|context| {
            context.waker().wake_by_ref();
            Poll::Pending
        })));
        group.spawn(Box::pin(async {
            loop {
                tokio::task::coop::consume_budget().await;
            }
        }));
        group.spawn(Box::pin(async { panic!("a bug in one member") }));

        assert_eq!(start(&group, async { tokio::spawn(async { 7 }).await.unwrap() }).await, Ok(7));
    }

    #[test]
    fn a_member_lives_and_ends_with_the_runtime_that_spawned_it() {
        let group = TaskGroup::default();
        let first = new_runtime();
        let second = new_runtime();
        let members = first.block_on(async {
            let polled = start(&group, pending::<()>());
            start(&group, async {}).await.unwrap();
            [polled, start(&group, pending())]
        });
        assert_eq!(second.block_on(async { start(&group, async { 1 }).await }), Ok(1));

        drop(first);

        for mut member in members {
            assert_eq!(member.try_recv(), Err(oneshot::error::TryRecvError::Closed));
        }
        assert_eq!(second.block_on(async { start(&group, async { 2 }).await }), Ok(2));
    }
}
