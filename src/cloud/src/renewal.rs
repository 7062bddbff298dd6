//! Renews temporary credentials in the background, and keeps using the old ones until they expire.
//!
//! A provider of `object_store` requests new credentials when less than five minutes remain (four
//! on Google Cloud). From then on, every request to the bucket waits for that renewal, and fails if
//! the renewal fails. [`RenewingProvider`] therefore keeps its own copy of the credentials.
//!
//! The providers do not reveal when their credentials expire, so [`AnnouncedExpiry`] reads that
//! from the responses that their HTTP client receives.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use jiff::Timestamp;
use object_store::CredentialProvider;
use tokio::time::{Instant, timeout};

use crate::describe;

/// The minimum time between two calls of the provider while the credentials are valid.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// The limit on one renewal in the background. It leaves time for several before the expiry.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(30);

/// The remaining lifetime of credentials that come without an HTTP response. Those are static keys,
/// self-signed tokens and the Azure CLI's tokens, which are all replaced five minutes early.
const ASSUMED_LIFETIME: Duration = Duration::from_mins(4);

/// A provider of credentials of the type `C`.
pub(crate) type Provider<C> = Arc<dyn CredentialProvider<Credential = C>>;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The expiry in the latest response of a credential endpoint. Clones share their value.
#[derive(Debug, Clone, Default)]
pub(crate) struct AnnouncedExpiry(Arc<Mutex<Option<SystemTime>>>);

impl AnnouncedExpiry {
    /// Records the expiry in the body of a successful response, if it has one.
    pub(crate) fn observe(&self, body: &str) {
        if let Some(expiry) = parse_expiry(body) {
            *lock(&self.0) = Some(expiry);
        }
    }
}

/// Returns the expiry of the credentials in a response of AWS, Azure or Google Cloud.
fn parse_expiry(body: &str) -> Option<SystemTime> {
    let value_of = |name: &str| {
        let (_, rest) = body.split_once(name)?;
        let mut words = rest
            .trim_start()
            .trim_start_matches(':')
            .split(|c: char| c.is_whitespace() || matches!(c, '"' | ',' | '}' | '<'));
        words.find(|word| !word.is_empty())
    };
    let seconds_of = |name| value_of(name)?.parse().ok().map(Duration::from_secs);

    // AWS sends a date, in JSON or from its Security Token Service in XML.
    if let Some(date) = value_of("\"Expiration\"").or_else(|| value_of("<Expiration>")) {
        return SystemTime::try_from(date.parse::<Timestamp>().ok()?).ok();
    }
    // Azure's managed identities have a Unix time, and OAuth has a lifetime (RFC 6749, section 5.1).
    match seconds_of("\"expires_on\"") {
        Some(since_epoch) => SystemTime::UNIX_EPOCH.checked_add(since_epoch),
        None => SystemTime::now().checked_add(seconds_of("\"expires_in\"")?),
    }
}

/// A provider that makes a request wait only if there are no valid credentials. Requests trigger
/// the renewals, so an idle client sends none.
pub(crate) struct RenewingProvider<C>(Arc<RenewalState<C>>);

struct RenewalState<C> {
    source: Provider<C>,
    announced_expiry: AnnouncedExpiry,
    current: Mutex<Option<Current<C>>>,
    /// Locked during a call of `source`.
    attempts: Arc<tokio::sync::Mutex<Attempts>>,
}

struct Current<C> {
    credential: Arc<C>,
    expiry: SystemTime,
}

struct Attempts {
    next_at: Instant,
    /// Whether a failure has been logged since the last success.
    is_failing: bool,
}

impl<C: Send + Sync + 'static> RenewingProvider<C> {
    /// Wraps `source`, whose HTTP client must report its responses to `announced_expiry`.
    pub(crate) fn wrap(source: Provider<C>, announced_expiry: AnnouncedExpiry) -> Provider<C> {
        let attempts = Attempts {
            next_at: Instant::now(),
            is_failing: false,
        };
        Arc::new(Self(Arc::new(RenewalState {
            source,
            announced_expiry,
            current: Mutex::new(None),
            attempts: Arc::new(tokio::sync::Mutex::new(attempts)),
        })))
    }

    /// Spawns a call of the source, unless one is running or has just ended. The source decides
    /// whether it needs a request.
    fn renew_in_background(&self) {
        let attempts = Arc::clone(&self.0.attempts).try_lock_owned().ok();
        let Some(mut attempts) = attempts.filter(|attempts| attempts.next_at <= Instant::now())
        else {
            return;
        };

        let state = Arc::clone(&self.0);
        tokio::spawn(async move {
            let error = match timeout(RENEWAL_TIMEOUT, state.renew(&mut attempts)).await {
                Ok(Ok(_)) => return,
                Ok(Err(error)) => describe(&error),
                Err(_) => format!("no response within {RENEWAL_TIMEOUT:?}"),
            };

            attempts.next_at = Instant::now() + RENEWAL_INTERVAL;
            if !std::mem::replace(&mut attempts.is_failing, true) {
                tracing::warn!(
                    error,
                    "failed to renew the cloud credentials; using the current ones until they expire"
                );
            }
        });
    }
}

impl<C: Send + Sync> RenewalState<C> {
    fn valid_credential(&self) -> Option<Arc<C>> {
        let current = lock(&self.current);
        let current = current.as_ref()?;
        (SystemTime::now() < current.expiry).then(|| Arc::clone(&current.credential))
    }

    /// Calls the source, and stores its credentials.
    async fn renew(&self, attempts: &mut Attempts) -> object_store::Result<Arc<C>> {
        let credential = self.source.get_credential().await?;
        let announced = *lock(&self.announced_expiry.0);
        *lock(&self.current) = Some(Current {
            credential: Arc::clone(&credential),
            expiry: announced.unwrap_or_else(|| SystemTime::now() + ASSUMED_LIFETIME),
        });

        attempts.next_at = Instant::now() + RENEWAL_INTERVAL;
        attempts.is_failing = false;
        Ok(credential)
    }
}

impl<C: Send + Sync + 'static> CredentialProvider for RenewingProvider<C> {
    type Credential = C;

    // This is the signature that `async_trait` generates.
    fn get_credential<'a, 'b>(&'a self) -> BoxFuture<'b, object_store::Result<Arc<C>>>
    where
        'a: 'b,
        Self: 'b,
    {
        Box::pin(async move {
            if let Some(credential) = self.0.valid_credential() {
                self.renew_in_background();
                return Ok(credential);
            }

            // Another request may obtain credentials while this one waits for its turn.
            let mut attempts = self.0.attempts.lock().await;
            match self.0.valid_credential() {
                Some(credential) => Ok(credential),
                None => self.0.renew(&mut attempts).await,
            }
        })
    }
}

/// Prints nothing of the credentials.
impl<C> fmt::Debug for RenewingProvider<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("RenewingProvider").finish_non_exhaustive()
    }
}
