//! Runs async storage code for the commands that work without a broker, such as `verify` and
//! `restore`.
//!
//! The broker's code for files and object storage must run on a *shard*, which is a thread with its
//! own async executor. [`run_on_shard`] starts a temporary shard and blocks until the work is done.

use std::sync::{Arc, Mutex, mpsc};

use tailwater_shards as shards;

use crate::machine;

/// The reason why the temporary shard did not finish its work.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OfflineError {
    #[error("{0}")]
    Start(shards::BootError),
    #[error("{0}")]
    Panicked(shards::ShardPanicked),
    #[error("the command ended without a result")]
    NoResult,
}

/// Runs `work` on a new shard and returns its output.
pub(crate) fn run_on_shard<T: Send + 'static>(
    work: impl AsyncFnOnce() -> T + Send + 'static,
) -> Result<T, OfflineError> {
    // `shards::run` takes a closure that every shard may call. There is only one shard here, so
    // that shard takes the work out of a mutex.
    let (sender, receiver) = mpsc::channel();
    let work = Arc::new(Mutex::new(Some((work, sender))));
    let config = shards::RunConfig::new(vec![machine::usable_cpus()[0]]);
    let running = shards::run(config, move |_| {
        let taken = work.lock().expect("there is one shard").take();
        let (work, sender) = taken.expect("there is one shard");
        async move {
            let output = Box::pin(work()).await;
            sender
                .send(output)
                .expect("the receiver outlives the shard");
        }
    });

    let running = running.map_err(OfflineError::Start)?;
    running.join().map_err(OfflineError::Panicked)?;
    receiver.try_recv().map_err(|_| OfflineError::NoResult)
}
