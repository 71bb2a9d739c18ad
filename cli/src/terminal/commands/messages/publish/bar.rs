//! The progress bar of `pub`.

use std::fs::File;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::base::output::{bytes, thousands};
use crate::operations::publish::Tally;

/// Time after which the bar appears.
const PROGRESS_BAR_DELAY: Duration = Duration::from_millis(500);

/// The progress bar of `pub` on a terminal. It counts bytes if the input is a file, and messages otherwise.
pub(super) struct PublishProgress {
    started: Instant,
    total: Option<u64>,
    bar: Option<ProgressBar>,
}

impl PublishProgress {
    /// Creates a progress bar that stays hidden until [`PROGRESS_BAR_DELAY`] has passed.
    pub fn new() -> Self {
        let stdin = std::io::stdin().as_fd().try_clone_to_owned().map(File::from);
        let metadata = stdin.and_then(|file| file.metadata()).ok();
        let total = metadata.filter(|metadata| metadata.is_file()).map(|metadata| metadata.len());
        Self { started: Instant::now(), total, bar: None }
    }

    /// Updates the bar with the counts in `tally`. The bar appears on the first call after [`PROGRESS_BAR_DELAY`].
    pub fn show(&mut self, tally: &Tally) {
        let elapsed = self.started.elapsed();
        if self.bar.is_none() && elapsed < PROGRESS_BAR_DELAY {
            return;
        }
        let total = self.total;
        let bar = self.bar.get_or_insert_with(|| new_progress_bar(total));
        bar.set_position(if total.is_some() { tally.bytes } else { tally.total() });
        bar.set_message(status_text(tally, total, elapsed));
    }
}

/// Formats the rate, the remaining time and the last stored sequence. The rate is averaged over the whole run, which is
/// steadier than a recent rate and correct from the start.
fn status_text(tally: &Tally, total: Option<u64>, elapsed: Duration) -> String {
    let seconds = elapsed.as_secs_f64().max(0.001);
    let place = format!("fsynced up to sequence {}", tally.last);
    let Some(total) = total else {
        return format!("{}/s, {place}", thousands((tally.total() as f64 / seconds) as u64));
    };
    let rate = tally.bytes as f64 / seconds;
    let left = Duration::from_secs_f64((total.saturating_sub(tally.bytes) as f64 / rate.max(1.0)).round());
    format!("{}/s, {}s left, {place}", bytes(rate as u64), left.as_secs())
}

fn new_progress_bar(total: Option<u64>) -> ProgressBar {
    let template = match total {
        Some(_) => "{bar:20} {binary_bytes}/{binary_total_bytes} {wide_msg}",
        None => "{spinner} {human_pos} messages {wide_msg}",
    };
    let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::with_draw_target(total, ProgressDrawTarget::stderr_with_hz(10)).with_style(style)
}

impl Drop for PublishProgress {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_and_rest_are_of_the_whole_run() {
        let tally = Tally { bytes: 1 << 20, stored: 1_000, last: 1_000, ..Tally::default() };
        let elapsed = Duration::from_secs(2);
        let shown = status_text(&tally, Some(3 << 20), elapsed);
        assert_eq!(shown, "512.0 KiB/s, 4s left, fsynced up to sequence 1000");
        assert_eq!(status_text(&tally, None, elapsed), "500/s, fsynced up to sequence 1000");
    }
}
