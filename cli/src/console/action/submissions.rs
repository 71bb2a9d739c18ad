//! Runs each submitted form at most once, and keeps the latest results.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;

use super::Outcome;

/// Number of recent form submissions whose output is kept. For older ones, the console remembers only that they have
/// run.
const RESULTS_MAX: usize = 32;

type SharedRun = Shared<BoxFuture<'static, Arc<Outcome>>>;

/// Remembers the submitted forms and their outcomes, so that submitting a form twice does not repeat its action.
#[derive(Default)]
pub struct Submissions(Mutex<SubmissionTable>);

#[derive(Default)]
struct SubmissionTable {
    /// The running or finished action of each submitted form, by the submission's key. The value is `None` once the
    /// action's output has been discarded.
    by_key: BTreeMap<String, Option<SharedRun>>,
    /// The keys of the submissions whose output is still kept, oldest first.
    recent: VecDeque<String>,
}

impl Submissions {
    /// Runs the action of the submitted form `key` by calling `start`, and returns its outcome.
    ///
    /// If the same form is already running, or has run and may have had an effect, `start` is not called. The result is
    /// then the earlier outcome, or `None` if that outcome has been discarded.
    pub async fn run_once<F>(&self, key: &str, start: impl FnOnce() -> F) -> Option<Arc<Outcome>>
    where
        F: Future<Output = Outcome> + Send + 'static,
    {
        let running = {
            let mut submitted = self.0.lock();
            match submitted.by_key.get(key) {
                Some(None) => return None,
                Some(Some(running)) if !running.peek().is_some_and(|outcome| outcome.had_no_effect()) => {
                    running.clone()
                }
                _ => submitted.insert(key, start().map(Arc::new).boxed().shared()),
            }
        };
        Some(running.await)
    }

    /// Returns whether a submission is running, or has run and may have had an effect.
    pub fn has_run(&self, key: &str) -> bool {
        let had_no_effect = |running: &SharedRun| running.peek().is_some_and(|outcome| outcome.had_no_effect());
        self.0.lock().by_key.get(key).is_some_and(|running| !running.as_ref().is_some_and(had_no_effect))
    }

    /// Returns the outcome of a finished submission, if its output is still kept.
    pub fn outcome(&self, key: &str) -> Option<Arc<Outcome>> {
        self.0.lock().by_key.get(key)?.as_ref()?.peek().cloned()
    }
}

impl SubmissionTable {
    fn insert(&mut self, key: &str, running: SharedRun) -> SharedRun {
        if self.by_key.insert(key.into(), Some(running.clone())).is_none() {
            self.recent.push_back(key.into());
        }
        if self.recent.len() > RESULTS_MAX
            && let Some(oldest) = self.recent.pop_front()
        {
            self.by_key.insert(oldest, None);
        }
        running
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::base::exit::{Failure, Result};
    use crate::operations::Summary;

    #[tokio::test]
    async fn a_form_runs_again_only_if_it_had_no_effect() {
        let submissions = Submissions::default();
        let runs = Cell::new(0);
        let submit = async |key: &str, result: Result<Summary>| {
            let start = || {
                runs.set(runs.get() + 1);
                async {
                    Outcome { line: String::new(), messages: Vec::new(), question: None, result, views_left: None }
                }
            };
            submissions.run_once(key, start).await.map(|outcome| outcome.result.is_ok())
        };

        assert_eq!(submit("a", Err(Failure::local("refused"))).await, Some(false));
        assert_eq!(submit("a", Ok(Summary::default())).await, Some(true));
        assert_eq!(submit("a", Ok(Summary::default())).await, Some(true));
        assert_eq!(submit("b", Err(Failure::local("lost").in_doubt())).await, Some(false));
        assert_eq!(submit("b", Ok(Summary::default())).await, Some(false));
        assert_eq!(runs.get(), 3);

        for other in 0..RESULTS_MAX {
            submit(&other.to_string(), Ok(Summary::default())).await;
        }
        assert_eq!(submit("a", Ok(Summary::default())).await, None);
        assert_eq!(runs.get(), 3 + RESULTS_MAX);
    }
}
