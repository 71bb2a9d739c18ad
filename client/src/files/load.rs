//! Loads files as the bodies of their messages, for workers, batches and subscriptions.

use std::sync::Arc;

use unibus_macros::compiled_once;

use crate::bus::invalid_error;
use crate::{Error, Received, Unibus};

#[compiled_once]
impl Unibus {
    /// Replaces the body of a message that names a file with the file's content. Does nothing for other messages, or if
    /// `content_max` is 0. The error is `INVALID` for a file of more than `content_max` bytes.
    ///
    /// Cancel safe: the message changes only on success.
    #[doc(hidden)]
    pub async fn load_file(&self, message: &mut Received, content_max: u64) -> Result<(), Error> {
        let Some(file) = message.blob().filter(|_| message.needs_loading(content_max)) else { return Ok(()) };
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

impl Received {
    /// Returns whether [`Unibus::load_file`] has anything to do for this message.
    pub(crate) fn needs_loading(&self, content_max: u64) -> bool {
        content_max > 0 && self.loaded_file.is_none() && self.blob().is_some()
    }
}
