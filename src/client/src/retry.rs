//! Retries with exponential backoff.
//!
//! The client's operations wrap one attempt in `retry!(client, |client| ...)`. After each failure,
//! [`Attempts`] invalidates the client's cached metadata, decides whether another attempt is
//! worthwhile, and pauses.

use std::time::Duration;

use tailwater_backoff::Backoff;

use crate::{Client, Error, Runtime};

/// The pause between two attempts.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

/// Returns a future that repeats an attempt until it succeeds, fails with a non-retriable error, or
/// [`Config::timeout`](crate::Config::timeout) elapses.
///
/// This is a macro because the compiler cannot prove a future `Send` if it calls an async closure
/// that borrows (rust-lang/rust#110338).
macro_rules! retry {
    ($on:expr, |$client:ident| $attempt:expr) => {
        async {
            let $client: &mut $crate::Client<_> = $on;
            let mut attempts = $crate::retry::Attempts::new($client);
            loop {
                let attempt = async { $attempt };
                let error: $crate::Error = match attempt.await {
                    Ok(done) => break Ok::<_, $crate::Error>(done),
                    Err(error) => error,
                };
                attempts.wait($client, error).await?;
            }
        }
    };
}
pub(crate) use retry;

/// The deadline and the next pause of a call that is being retried.
#[derive(Debug)]
pub(crate) struct Attempts {
    due: Duration,
    backoff: Backoff,
}

impl Attempts {
    pub(crate) fn new<R: Runtime>(client: &Client<R>) -> Self {
        Self {
            due: client.runtime.now() + client.config.timeout,
            backoff: RETRY_BACKOFF,
        }
    }

    /// Pauses before the next attempt. Returns `error` instead if it is permanent or the time is
    /// up.
    pub(crate) async fn wait<R: Runtime>(
        &mut self,
        client: &mut Client<R>,
        error: Error,
    ) -> Result<(), Error> {
        let pause = self.next_pause(client, error)?;
        client.runtime.sleep(pause).await;
        Ok(())
    }

    /// Invalidates the client's cache and returns the pause before the next attempt. Returns
    /// `error` instead if it is permanent or the time is up.
    pub(crate) fn next_pause<R: Runtime>(
        &mut self,
        client: &mut Client<R>,
        error: Error,
    ) -> Result<Duration, Error> {
        client.invalidate(&error);
        // The cluster was reachable before, so an unreachable broker may come back.
        let is_unreachable = matches!(error.attempts().next(), Some(Error::Unreachable { .. }));
        let is_transient = error.is_retriable() || is_unreachable;
        if !is_transient || client.runtime.now() + self.backoff.peek() >= self.due {
            return Err(error);
        }
        Ok(self.backoff.next_delay())
    }
}
