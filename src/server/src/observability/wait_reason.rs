//! The reason why a server is not ready, for the readiness endpoints of the admin API.

use std::sync::{Arc, Mutex, PoisonError};

/// A message that says what the server waits for. Clones share it, across threads.
#[derive(Clone, Debug, Default)]
pub struct WaitReason(Arc<Mutex<Option<String>>>);

impl WaitReason {
    /// Returns the message, or `None` if the server is not waiting.
    pub fn get(&self) -> Option<String> {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    pub(crate) fn set(&self, message: Option<String>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = message;
    }
}
