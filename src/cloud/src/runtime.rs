//! A tokio runtime that any thread may drop.

use tokio::runtime::{Builder, Handle, Runtime};

/// A runtime whose threads stop in the background when it is dropped. Dropping a plain [`Runtime`]
/// would block, and would panic inside another runtime.
pub(crate) struct DetachedRuntime {
    pub(crate) handle: Handle,
    /// Taken when this value is dropped.
    runtime: Option<Runtime>,
}

impl DetachedRuntime {
    /// Starts the threads of a multi-threaded runtime, with I/O and timers.
    pub(crate) fn start(builder: &mut Builder) -> std::io::Result<Self> {
        let runtime = builder.enable_all().build()?;
        Ok(Self {
            handle: runtime.handle().clone(),
            runtime: Some(runtime),
        })
    }
}

impl Drop for DetachedRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
