//! A *login*: credentials that the broker has accepted, and the Kafka clients that use them. All
//! requests with the same credentials share one [`Login`], which they reach through `Caller`.
//!
//! A broker checks credentials only when a connection opens. [`Login::verify`] therefore opens a
//! new connection when the broker has reported a change of the user, and about once a minute while
//! new requests arrive. A login that is merely held, as by an idle gateway connection, costs
//! nothing, unless the broker reports no changes. Once the broker rejects the credentials, the
//! login is *revoked* and stays so.

use std::any::{Any, TypeId};
use std::collections::HashMap;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use tailwater_client::{BackgroundProducer, Client, PipelineConfig, ProducerConfig, Tokio};
use tailwater_security::tls::Secret;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::connector::Connector;
use crate::permissions::Permissions;
use crate::pool::ClientPool;
use crate::{AccessWatch, Administrator, Budget, BudgetPermit, ServiceError, lock, now_ms};

/// One permit for each Kafka client that the logins of this process are using.
static CLIENTS_IN_USE: LazyLock<Budget> = LazyLock::new(|| Budget::new(512));
/// One permit for each verification that a reported change has caused. A change can concern all
/// logins at once.
static VERIFICATIONS: LazyLock<Budget> = LazyLock::new(|| Budget::new(32));

/// The interval between verifications, and so the time for which an old password keeps working if
/// the broker does not report changes.
pub(crate) const VERIFY_INTERVAL: Duration = Duration::from_secs(55);
/// The time for which a failure to reach the broker is reported without a new attempt.
const VERIFY_BACKOFF: Duration = Duration::from_secs(1);
/// Time for which a record is retried.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(15);
const PRODUCER_IDLE_MAX: Duration = Duration::from_mins(5);

pub(crate) const EXPIRED: ServiceError = ServiceError::Unauthenticated("the token has expired");

/// A keyed hash of credentials, and of the client's address if an ACL names it. Callers with equal
/// IDs have equal permissions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LoginId(pub(crate) [u8; 32]);

/// The producer that a login's requests share.
struct SharedProducer {
    producer: Arc<BackgroundProducer>,
    used: Instant,
}

/// The state that all requests with the same credentials share.
pub(crate) struct Login {
    pub(crate) id: LoginId,
    pub(crate) name: String,
    /// The name under which per-user limits count this login. For a delegation token it is the
    /// token's owner, whereas `name` is the token's ID.
    pub(crate) principal: String,
    /// The `Authorization` header with the credentials, or `None` for the anonymous login.
    pub(crate) authorization: Option<Secret>,
    /// Whether a client certificate has named the user. The login then has no Kafka credentials.
    pub(crate) is_certified: bool,
    /// The client configuration, with the credentials.
    pub(crate) kafka: Connector,
    /// The Unix time at which a bearer token expires.
    pub(crate) expires_ms: Option<u64>,
    pub(crate) clients: Arc<ClientPool>,
    pub(crate) permissions: Permissions,
    /// Set if the user was an administrator at the last verification.
    pub(crate) administrator: Mutex<Option<Administrator>>,
    verify_interval: Duration,
    /// When the broker last accepted the credentials.
    verified: Mutex<Instant>,
    /// The changes since a verification, if the broker reports them.
    pub(crate) watch: Mutex<Option<Arc<AccessWatch>>>,
    /// The last failed verification, with its time. The lock is held during a verification.
    verifying: tokio::sync::Mutex<Option<(Instant, ServiceError)>>,
    is_revoked: watch::Sender<bool>,
    producer: tokio::sync::Mutex<Option<SharedProducer>>,
    /// The values that the service has attached to this login, at most one of each type.
    state: Mutex<HashMap<TypeId, Arc<dyn Any + Send + Sync>>>,
}

impl Login {
    pub(crate) fn new(
        id: LoginId,
        name: String,
        kafka: Connector,
        verify_interval: Duration,
    ) -> Self {
        Self {
            id,
            principal: name.clone(),
            name,
            authorization: None,
            is_certified: false,
            kafka,
            expires_ms: None,
            clients: ClientPool::new(&CLIENTS_IN_USE),
            permissions: Permissions::default(),
            administrator: Mutex::default(),
            verify_interval,
            verified: Mutex::new(Instant::now()),
            watch: Mutex::default(),
            verifying: tokio::sync::Mutex::default(),
            is_revoked: watch::Sender::new(false),
            producer: tokio::sync::Mutex::default(),
            state: Mutex::default(),
        }
    }

    /// Returns a login with the same credentials, and with clients and state of its own.
    pub(crate) fn duplicate(&self, id: LoginId) -> Self {
        let name = self.name.clone();
        let kafka = self.kafka.clone();
        Self {
            principal: self.principal.clone(),
            authorization: self.authorization.clone(),
            is_certified: self.is_certified,
            expires_ms: self.expires_ms,
            administrator: Mutex::new(lock(&self.administrator).clone()),
            verified: Mutex::new(*lock(&self.verified)),
            watch: Mutex::new(lock(&self.watch).clone()),
            ..Self::new(id, name, kafka, self.verify_interval)
        }
    }

    pub(crate) fn until_expiry(&self) -> Duration {
        let remaining = |at: u64| Duration::from_millis(at.saturating_sub(now_ms()));
        self.expires_ms.map_or(Duration::MAX, remaining)
    }

    fn until_verification(&self) -> Duration {
        let watch = lock(&self.watch).clone();
        if watch.is_some_and(|watch| watch.outdated().login) {
            return Duration::ZERO;
        }
        self.verify_interval
            .saturating_sub(lock(&self.verified).elapsed())
    }

    /// Fails if the credentials are known to be invalid.
    pub(crate) fn check(&self) -> Result<(), ServiceError> {
        if self.until_expiry().is_zero() {
            return Err(EXPIRED);
        }
        if *self.is_revoked.borrow() {
            return Err(ServiceError::REJECTED);
        }
        Ok(())
    }

    /// Revokes the login if `result` says that the broker has rejected its credentials.
    pub(crate) fn observe<T>(&self, result: Result<T, ServiceError>) -> Result<T, ServiceError> {
        if self.authorization.is_some() && matches!(result, Err(ServiceError::Unauthenticated(_))) {
            self.is_revoked.send_replace(true);
        }
        result
    }

    /// Checks the credentials with a new connection, unless that was done recently.
    pub(crate) async fn verify(&self) -> Result<(), ServiceError> {
        if !self.until_verification().is_zero() {
            return self.check();
        }

        // Only one request verifies at a time. The others wait here, and then use its result.
        let mut failure = self.verifying.lock().await;
        self.check()?;
        if !self.until_verification().is_zero() {
            return Ok(());
        }

        // If the broker was unreachable a moment ago, repeat that error instead of connecting
        // again.
        if let Some((at, error)) = &*failure
            && at.elapsed() < VERIFY_BACKOFF
        {
            return Err(error.clone());
        }

        let mut connected = self.kafka.connect().await;
        if let Ok(client) = &mut connected {
            self.refresh(client).await;
        }

        let verified = self.observe(connected.map(drop).map_err(ServiceError::unverified));
        match &verified {
            Ok(()) => *lock(&self.verified) = Instant::now(),
            Err(error) => *failure = Some((Instant::now(), error.clone())),
        }
        verified
    }

    /// Renews what is known about the user, through a new `client` with these credentials: whether
    /// the user is an administrator, and the watch for later changes.
    pub(crate) async fn refresh(&self, client: &mut Client<Tokio>) {
        if self.authorization.is_none() {
            return;
        }

        let watch = self.kafka.watch(client, &[]).map(Arc::new);
        if let Some(is_administrator) = Administrator::is_user_of(client).await {
            *lock(&self.administrator) =
                is_administrator.then(|| Administrator::new(&self.principal));
        }

        // Keep a watch that is current, because the watcher may be using its credentials.
        let mut current = lock(&self.watch);
        if current.as_ref().is_none_or(|watch| watch.outdated().login) {
            *current = watch;
        }
    }

    /// Waits until a login without requests must be verified, and for its turn after a change.
    async fn verification_due(&self) -> Option<BudgetPermit> {
        let watch = lock(&self.watch).clone();
        let Some(watch) = watch else {
            sleep(self.until_verification()).await;
            return None;
        };

        let outdated = watch.wait_for(|outdated| outdated.login).await;
        let owner = outdated.queue_owner(&self.principal);
        Some(VERIFICATIONS.acquire(owner, 1).await)
    }

    /// Completes when the credentials are no longer valid. An unreachable broker revokes nothing.
    pub(crate) async fn revoked(&self) {
        if self.authorization.is_none() {
            return std::future::pending().await;
        }

        // Verify whenever that is due. Wake early if the token expires, or another request sees a
        // rejection.
        let mut is_revoked = self.is_revoked.subscribe();
        while self.check().is_ok() {
            let verified = async {
                let _turn = self.verification_due().await;

                // `Unverified` means that the broker was unreachable. Pause, so that the loop does
                // not spin.
                if matches!(self.verify().await, Err(ServiceError::Unverified(_))) {
                    sleep(VERIFY_BACKOFF).await;
                }
            };
            tokio::select! {
                _ = timeout(self.until_expiry(), verified) => {}
                _ = is_revoked.changed() => {}
            }
        }
    }

    /// Returns the shared producer, and starts it if there is none.
    pub(crate) async fn producer(&self) -> Result<Arc<BackgroundProducer>, ServiceError> {
        let started = async {
            let mut slot = self.producer.lock().await;
            if let Some(shared) = &mut *slot {
                shared.used = Instant::now();
                return Ok(Arc::clone(&shared.producer));
            }

            let mut kafka = self.kafka.clone();
            kafka.config.timeout = DELIVERY_TIMEOUT;
            let client = kafka.connect().await?;
            let pipeline = PipelineConfig {
                linger: Duration::ZERO,
                // Send one batch at a time. A batch in flight behind a rejected one would get the
                // same error, although it may have been written.
                in_flight_max: 1,
                ..PipelineConfig::default()
            };

            let producer = BackgroundProducer::start(client, ProducerConfig::default(), pipeline)?;
            let producer = Arc::new(producer);
            *slot = Some(SharedProducer {
                producer: Arc::clone(&producer),
                used: Instant::now(),
            });
            Ok(producer)
        };
        let started = timeout(DELIVERY_TIMEOUT, started).await;
        started.map_err(|_| ServiceError::Busy("requests that wait for a producer"))?
    }

    pub(crate) async fn discard_producer(&self, failed: &Arc<BackgroundProducer>) {
        let mut slot = self.producer.lock().await;
        slot.take_if(|shared| Arc::ptr_eq(&shared.producer, failed));
    }

    pub(crate) fn state<T: Send + Sync + 'static>(&self, create: impl FnOnce() -> T) -> Arc<T> {
        let existing = lock(&self.state).get(&TypeId::of::<T>()).cloned();
        let value = existing.unwrap_or_else(|| {
            // Create the value without the lock, because `create` may need other state.
            let created: Arc<dyn Any + Send + Sync> = Arc::new(create());
            Arc::clone(
                lock(&self.state)
                    .entry(TypeId::of::<T>())
                    .or_insert(created),
            )
        });
        value.downcast().expect("values are stored by their type")
    }

    /// Drops stale permissions, idle clients, and an idle producer.
    pub(crate) fn expire(&self, now: Instant) {
        self.clients.expire(now);
        self.permissions.expire(now);
        if let Ok(mut slot) = self.producer.try_lock() {
            slot.take_if(|shared| {
                let is_unused = Arc::strong_count(&shared.producer) == 1;
                is_unused && now >= shared.used + PRODUCER_IDLE_MAX
            });
        }
    }
}
