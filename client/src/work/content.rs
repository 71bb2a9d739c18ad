//! Loads files as the bodies of their messages, for workers, batches and subscriptions.

use std::sync::Arc;

use super::{Job, JobError};
use crate::bus::invalid_error;
use crate::{Error, Platform, Received, Unibus};

/// Maximum total size of the files that one batch loads, which bounds its memory. The first job's file is loaded even if
/// it is larger.
const BATCH_FILE_BYTES_MAX: u64 = 64 << 20;

impl<P: Platform> Unibus<P> {
    /// Replaces the body of a message that names a file with the file's content. Does nothing for other messages, or if
    /// `content_max` is 0. The error is `INVALID` for a file of more than `content_max` bytes.
    ///
    /// Cancel safe: the message changes only on success.
    #[doc(hidden)]
    pub async fn load_file(&self, message: &mut Received, content_max: u64) -> Result<(), Error> {
        let Some(file) = message.blob().filter(|_| needs_loading(message, content_max)) else { return Ok(()) };
        let step = format!("load the file {}/{}", message.subject, message.sequence);
        if file.size > content_max {
            let why = format!(
                "found {} bytes, expected at most {content_max}; raise the maximum content size, or set it to 0 and \
                 download the file from its room",
                file.size
            );
            return Err(invalid_error(&step, why));
        }

        message.body = Box::pin(self.content(message, content_max)).await?;
        message.loaded_file = Some(Arc::new(file));
        Ok(())
    }
}

/// Returns whether [`Unibus::load_file`] has anything to do for a message.
pub(crate) fn needs_loading(message: &Received, content_max: u64) -> bool {
    content_max > 0 && message.loaded_file.is_none() && message.blob().is_some()
}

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

impl JobError {
    /// The failure of a job whose file was not loaded. The nodes get only the code, because the error's text may name
    /// the file.
    pub(super) fn of_unloaded_file(error: &Error) -> Self {
        let reason = format!("the file exceeds the worker's content_max, or its download has failed [{}]", error.code);
        Self { detail: Some(error.to_string()), ..Self::retry(reason) }
    }
}
