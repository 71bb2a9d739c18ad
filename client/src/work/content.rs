//! Decides how many jobs that are files fit into a batch.

use super::Job;

/// Maximum total size of the files that one batch loads, which bounds its memory. The first job's file is loaded even if
/// it is larger.
const BATCH_FILE_BYTES_MAX: u64 = 64 << 20;

/// Returns how many of the first `jobs` fit into one batch with their files.
pub(super) fn count_jobs_that_fit<'a>(jobs: impl Iterator<Item = &'a Job>, content_max: u64) -> usize {
    let mut bytes: u64 = 0;
    let fits = |(index, job): &(usize, &Job)| {
        let size = job.message.blob().map(|file| file.size).filter(|size| *size <= content_max);
        bytes = bytes.saturating_add(size.unwrap_or(0));
        *index == 0 || bytes <= BATCH_FILE_BYTES_MAX
    };
    jobs.enumerate().take_while(fits).count()
}
