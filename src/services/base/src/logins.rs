//! Authenticates requests, with a cache of *logins*: credentials that the broker has accepted.
//!
//! [`Logins::authenticate`] hashes a request's credentials into a [`LoginId`] and looks for a
//! cached [`Login`]. If there is none, it starts an *attempt*: a task that connects to the broker
//! with those credentials. Concurrent requests with the same credentials share one attempt.
//!
//! Two limits slow down password guessing. [`SignInAttempts`] spaces the guesses at one name, and
//! [`SignInQueues`] shares the broker's capacity among the addresses. Each makes an attempt wait
//! for its *turn*, a guard that permits it to proceed. A *guess* is a password that has not proved
//! right. It is counted before the broker responds, and withdrawn if the broker accepts it.

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::http::HeaderMap;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use ring::hmac;
use tailwater_client::SaslCredentials;
use tailwater_security::{ANONYMOUS, DenialLimiter, random_bytes};
use tokio::time::Instant;

use crate::attempts::FAILURE_WINDOW;
use crate::audit::Actor;
use crate::connector::Connector;
use crate::credentials::{self, Credentials, Scheme};
use crate::login::{EXPIRED, Login, VERIFY_INTERVAL};
use crate::login_cache::LoginCache;
use crate::sign_in_queue::{QueueKind, QueuedAttempt, SignInQueues};
use crate::{AuditLog, LoginId, ServiceError, SignInAttempts, SignInSource, lock, now_ms};

/// Maximum remembered names of users that have signed in. At the limit, the oldest is forgotten.
const KNOWN_NAMES_MAX: usize = 4096;
/// Maximum remembered rejections. Further credentials count as a new failure each time.
const REJECTIONS_MAX: usize = 4096;
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
/// The principal of all delegation tokens whose broker does not name their owner.
pub(crate) const UNKNOWN_OWNER: &str = "delegation tokens";

/// The result of a running attempt, which several requests can await.
type Attempt = Shared<BoxFuture<'static, Result<Arc<Login>, ServiceError>>>;

/// Credentials that were rejected within [`FAILURE_WINDOW`]. Repeating them is not a new guess, so
/// a client with an old password does not delay the others at its address.
struct Rejection {
    first: Instant,
    /// When the broker may be asked again. The delay doubles.
    retry: Instant,
    /// The reason of the first rejection.
    reason: &'static str,
}

#[derive(Default)]
struct Table {
    logins: LoginCache,
    attempts: HashMap<LoginId, Attempt>,
    rejections: HashMap<LoginId, Rejection>,
    /// The names of users that have signed in, most recent first.
    known_names: VecDeque<String>,
}

impl Table {
    /// Returns whether this user has a valid login with another password. The right password would
    /// then have been found in the cache, so the cache miss alone tells the client that its guess
    /// is wrong.
    fn has_other_password(&self, credentials: &Credentials) -> bool {
        credentials.scheme == Scheme::Basic && self.logins.has_name(&credentials.name)
    }

    /// Adds a login, and remembers its name. Fails like [`LoginCache::insert`].
    fn insert(&mut self, login: &Arc<Login>) -> Result<(), ServiceError> {
        self.logins.insert(login)?;

        self.known_names.retain(|name| *name != login.name);
        self.known_names.truncate(KNOWN_NAMES_MAX - 1);
        self.known_names.push_front(login.name.clone());
        Ok(())
    }
}

/// The authentication state of one HTTP connection.
#[derive(Default)]
pub struct ConnectionAuth {
    /// The client and the login of the connection's last authenticated request. The client is
    /// included because a proxy's connection carries the requests of many clients.
    last: Mutex<Option<(SignInSource, LoginId)>>,
}

/// The logins of one service.
pub(crate) struct Logins {
    pub(crate) service: &'static str,
    pub(crate) kafka: Connector,
    pub(crate) mechanisms: Vec<&'static str>,
    pub(crate) audit: AuditLog,
    /// The rate limit of the warnings about denied requests.
    pub(crate) denials: Mutex<DenialLimiter>,
    pub(crate) count: Gauge,
    pub(crate) failures: Counter,
    pub(crate) verify_interval: Duration,
    /// The login of all callers if the broker requires no authentication.
    pub(crate) anonymous: Arc<Login>,
    /// The random key with which credentials are hashed into a [`LoginId`].
    key: hmac::Key,
    table: Mutex<Table>,
    limiter: SignInAttempts,
    queues: SignInQueues,
}

impl Logins {
    pub(crate) fn new(
        service: &'static str,
        kafka: Connector,
        mechanisms: Vec<&'static str>,
        audit: AuditLog,
    ) -> Self {
        let anonymous = Login::new(
            LoginId([0; 32]),
            ANONYMOUS.to_owned(),
            kafka.for_callers(None),
            VERIFY_INTERVAL,
        );
        Self {
            service,
            kafka,
            mechanisms,
            audit,
            denials: Mutex::default(),
            count: Gauge::default(),
            failures: Counter::default(),
            verify_interval: VERIFY_INTERVAL,
            anonymous: Arc::new(anonymous),
            key: hmac::Key::new(hmac::HMAC_SHA256, &random_bytes::<32>()),
            table: Mutex::default(),
            limiter: SignInAttempts::default(),
            queues: SignInQueues::new(),
        }
    }

    /// Returns the login for a request's credentials.
    pub(crate) async fn authenticate(
        self: &Arc<Self>,
        headers: &HeaderMap,
        address: IpAddr,
        connection: &ConnectionAuth,
    ) -> Result<Arc<Login>, ServiceError> {
        if self.mechanisms.is_empty() {
            return self.at_address(Arc::clone(&self.anonymous), address);
        }

        // A request without credentials is not a failure: many clients wait for the challenge.
        let authorization = credentials::authorization(headers)?;
        let malformed = |error: &ServiceError| self.record_failure("", address, "", error);
        let (scheme, encoded) = credentials::split(&authorization).inspect_err(malformed)?;
        let id = self.id_of(&[&[scheme as u8], encoded.as_bytes()]);
        let source = SignInSource::new(address, headers);
        let parse = || Credentials::parse(scheme, encoded, &self.mechanisms).inspect_err(malformed);
        let cached = lock(&self.table).logins.get(id);

        // Wait for the rate limit. It also applies to cached passwords, because the cache could
        // otherwise be used to test guesses. A cached token is exempt, and so is a connection that
        // has already presented the password.
        let skips_rate_limit = cached.is_some()
            && (scheme == Scheme::Bearer || *lock(&connection.last) == Some((source, id)));
        let mut turn = None;
        if !skips_rate_limit {
            let name = match &cached {
                Some(login) => login.name.clone(),
                None => parse()?.name,
            };
            turn = self
                .limiter
                .wait_for_turn(source, &limiter_name(scheme, &name))
                .await;
        }

        // Release the turn before waiting for the broker. By then the guess is accounted for: a
        // cached password is known to be right, and `join_attempt` has counted any other password.
        let login = match cached {
            Some(login) => {
                drop(turn);
                login.verify().await.inspect_err(|error| {
                    if let ServiceError::Unauthenticated(_) = error {
                        self.record_failure(&login.name, address, scheme_name(scheme), error);
                    }
                })?;
                login
            }
            None => {
                let attempt = self.join_attempt(id, parse()?, source)?;
                drop(turn);
                attempt.await?
            }
        };

        *lock(&connection.last) = Some((source, id));
        self.at_address(login, address)
    }

    /// Returns a login without Kafka credentials for the user that a client certificate names.
    pub(crate) fn certified(&self, name: &str, address: IpAddr) -> Login {
        self.audit.authentication(&self.actor(name, address), "SSL");

        // No other hashed input begins with 254.
        let id = self.id_of(&[&[u8::MAX - 1], name.as_bytes()]);
        let kafka = self.kafka.clone();
        let mut login = Login::new(id, name.to_owned(), kafka, self.verify_interval);
        login.is_certified = true;
        login
    }

    /// Returns `shared`, or a separate login for `address` if an ACL names that address. All other
    /// addresses have the same permissions, so they use one login and can share its fetches.
    fn at_address(&self, shared: Arc<Login>, address: IpAddr) -> Result<Arc<Login>, ServiceError> {
        if !shared.kafka.excluded_hosts().contains(address) {
            return Ok(shared);
        }

        // The hashed input of credentials begins with the scheme, 0 or 1. This input begins with
        // 255, so the IDs cannot collide.
        let id = self.id_of(&[&[u8::MAX], &shared.id.0, address.to_string().as_bytes()]);
        let mut table = lock(&self.table);
        if let Some(login) = table.logins.get(id) {
            return Ok(login);
        }

        let mut login = shared.duplicate(id);
        login.kafka.config.forwarded_for = Some(address);
        let login = Arc::new(login);
        table.insert(&login)?;
        Ok(login)
    }

    fn id_of(&self, parts: &[&[u8]]) -> LoginId {
        let mut context = hmac::Context::with_key(&self.key);
        for part in parts {
            context.update(part);
        }
        let tag = context.sign();
        LoginId(tag.as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }

    /// Returns the running attempt with these credentials, or starts one. The attempt is a task
    /// that outlives its requests, so that a client cannot avoid the accounting by disconnecting.
    fn join_attempt(
        self: &Arc<Self>,
        id: LoginId,
        credentials: Credentials,
        source: SignInSource,
    ) -> Result<Attempt, ServiceError> {
        let now = Instant::now();
        let mut table = lock(&self.table);
        if let Some(attempt) = table.attempts.get(&id) {
            return Ok(attempt.clone());
        }
        // An attempt may have succeeded since the caller looked in the cache.
        if let Some(login) = table.logins.get(id) {
            return Ok(std::future::ready(Ok(login)).boxed().shared());
        }

        let rejection = table.rejections.get(&id);
        let was_rejected = rejection.is_some();
        let recent_rejection = rejection
            .filter(|rejection| now < rejection.retry)
            .map(|rejection| ServiceError::Unauthenticated(rejection.reason));
        let is_expired = credentials.expires_ms.is_some_and(|at| at <= now_ms());
        let scheme = credentials.scheme;
        let name = &credentials.name;
        let limited_name = limiter_name(scheme, name);

        // If the cache miss has already revealed that this guess is wrong, count the guess now,
        // even if the broker never sees it.
        let is_tested_by_cache = !was_rejected && table.has_other_password(&credentials);
        if is_tested_by_cache {
            self.limiter.count_as_failure(source, &limited_name, now);
        }

        // Reject an expired token, and credentials that were just rejected, without asking the
        // broker.
        if let Some(error) = is_expired.then_some(EXPIRED).or(recent_rejection) {
            drop(table);
            self.record_failure(name, source.address, scheme_name(scheme), &error);
            return Err(error);
        }

        // Choose a queue by how likely the attempt is to be a guess, so that guesses do not delay
        // real users.
        let kind = if self.limiter.last_guess(source, &limited_name).is_some() {
            QueueKind::GuessedName
        } else if table.known_names.contains(name) {
            QueueKind::KnownName
        } else if self.limiter.is_failing(source, now) {
            QueueKind::FailingSource
        } else {
            QueueKind::NewName
        };
        let queued = self.queues.push(source, kind)?;

        // Count a new guess now that it has a place in the queue, unless it was counted above.
        let was_tested = was_rejected || is_tested_by_cache;
        if !was_tested {
            self.limiter.count_as_failure(source, &limited_name, now);
        }

        // The table stays locked until the attempt is in it, so `finish` cannot run before that.
        let logins = Arc::clone(self);
        let task = tokio::spawn(async move {
            let attempt = Box::pin(logins.attempt(id, credentials, source, queued, was_tested));
            let outcome = std::panic::AssertUnwindSafe(attempt).catch_unwind().await;
            logins.finish(id, outcome.unwrap_or(Err(ServiceError::Internal)))
        });
        let attempt = task.map(|joined| joined.unwrap_or(Err(ServiceError::Internal)));
        Ok(table
            .attempts
            .entry(id)
            .or_insert(attempt.boxed().shared())
            .clone())
    }

    /// Waits for its turn, and tries the credentials at the broker with each candidate mechanism.
    ///
    /// `was_tested` says whether these credentials have been tested before. If not, an error that
    /// leaves them untested does not count as a guess.
    async fn attempt(
        &self,
        id: LoginId,
        credentials: Credentials,
        source: SignInSource,
        queued: QueuedAttempt,
        mut was_tested: bool,
    ) -> Result<Login, ServiceError> {
        let _running = self.queues.wait_for_turn(&queued).await?;
        let Credentials {
            scheme,
            name,
            authorization,
            expires_ms,
            candidates,
        } = credentials;
        let limited_name = limiter_name(scheme, &name);
        let failed = |error: ServiceError| {
            self.record_failure(&name, source.address, scheme_name(scheme), &error);
            error
        };

        let mut rejection = ServiceError::REJECTED;
        for (mechanism, sasl) in candidates {
            let is_token = matches!(sasl, SaslCredentials::Scram { by_token: true, .. });
            let kafka = self.kafka.for_callers(Some(sasl));

            // For a likely guess, one broker's rejection is enough. Otherwise the other brokers are
            // asked too, because new credentials may not have reached every broker yet.
            let connected = if queued.is_likely_guess() {
                kafka.connect_unless_rejected().await
            } else {
                kafka.connect().await.map_err(ServiceError::unverified)
            };
            match connected {
                Ok(mut client) => {
                    // The broker may take the user's name from another claim than `sub`.
                    let name = match client.token_owner() {
                        Some(owner) if scheme == Scheme::Bearer => owner.to_owned(),
                        _ => name,
                    };
                    self.limiter.withdraw(source, &limited_name);
                    self.audit
                        .authentication(&self.actor(&name, source.address), mechanism);
                    let mut login = Login::new(id, name, kafka, self.verify_interval);
                    login.authorization = Some(authorization);
                    login.expires_ms = expires_ms;
                    if is_token {
                        login.principal = client.token_owner().unwrap_or(UNKNOWN_OWNER).to_owned();
                    }
                    login.refresh(&mut client).await;
                    return Ok(login);
                }
                // The user may have a credential for the next mechanism.
                Err(error @ ServiceError::Unauthenticated(_)) => {
                    was_tested = true;
                    rejection = error;
                }
                Err(error) => {
                    if !was_tested {
                        self.limiter.withdraw(source, &limited_name);
                    }
                    return Err(error);
                }
            }
        }
        Err(failed(rejection))
    }

    /// Records an attempt's outcome in the table: the new login, or the rejection.
    fn finish(
        &self,
        id: LoginId,
        outcome: Result<Login, ServiceError>,
    ) -> Result<Arc<Login>, ServiceError> {
        let now = Instant::now();
        let mut table = lock(&self.table);
        table.attempts.remove(&id);
        table.logins.remove(id);

        // The delay before the next retry is the time since the first rejection, so it doubles.
        let has_room =
            table.rejections.len() < REJECTIONS_MAX || table.rejections.contains_key(&id);
        if has_room && let Err(ServiceError::Unauthenticated(reason)) = outcome {
            let rejection = table.rejections.entry(id).or_insert(Rejection {
                first: now,
                retry: now,
                reason,
            });
            rejection.retry = now + (now - rejection.first).max(RETRY_DELAY_MIN);
        }

        let login = Arc::new(outcome?);
        table.rejections.remove(&id);
        table.insert(&login)?;
        self.count.set(table.logins.len() as i64);
        Ok(login)
    }

    pub(crate) fn actor<'a>(&self, user: &'a str, address: IpAddr) -> Actor<'a> {
        Actor {
            service: self.service,
            user,
            address,
        }
    }

    /// Counts a failed authentication in the metrics and the audit log.
    fn record_failure(&self, name: &str, address: IpAddr, protocol: &str, error: &ServiceError) {
        self.failures.inc();
        self.audit
            .failed_authentication(&self.actor(name, address), protocol, error);
    }

    /// Drops old rejections and the logins that are invalid or idle. Then closes the idle clients
    /// of the remaining logins.
    pub(crate) fn expire(&self, now: Instant) {
        let mut table = lock(&self.table);
        table
            .rejections
            .retain(|_, rejection| now < rejection.first + FAILURE_WINDOW);
        table.logins.expire(now);
        self.count.set(table.logins.len() as i64);

        let logins = table.logins.all();
        drop(table);
        for login in logins.iter().chain([&self.anonymous]) {
            login.expire(now);
        }
    }
}

fn scheme_name(scheme: Scheme) -> &'static str {
    match scheme {
        Scheme::Basic => "HTTP Basic",
        Scheme::Bearer => "HTTP Bearer",
    }
}

/// Returns the name under which failures are counted. It includes the scheme, so that a bearer
/// token cannot reset the password failures of a user with the same name.
fn limiter_name(scheme: Scheme, name: &str) -> String {
    format!("{} {name}", scheme.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::login_cache::tests::login;

    #[tokio::test]
    async fn guesses_at_a_cached_password_count_before_the_broker_sees_them() {
        let kafka = Connector::new(tailwater_client::Config::new(Vec::new()));
        let logins = Arc::new(Logins::new(
            "test",
            kafka,
            vec!["PLAIN"],
            AuditLog::default(),
        ));
        lock(&logins.table).insert(&login(0, "alice")).unwrap();
        let source = SignInSource::new([10, 0, 0, 1].into(), &HeaderMap::new());
        for guess in 1..=5 {
            // This is `alice:x`.
            let credentials =
                Credentials::parse(Scheme::Basic, "YWxpY2U6eA==", &logins.mechanisms).unwrap();
            assert!(
                logins
                    .join_attempt(login(guess, "").id, credentials, source)
                    .is_ok()
            );
        }
        assert!(logins.limiter.is_failing(source, Instant::now()));
    }
}
