//! The authentication and authorization of MQTT clients, called *devices* here, and their rate
//! limit.
//!
//! The gateway reads and writes Kafka under its own user, so it must apply a device's ACLs itself.
//! A *route* maps a filter of MQTT topic names (*names*) to a Kafka topic, and a device may use a
//! route if it has Read or Write on that topic. `--mqtt-prefixes` can also confine a user to the
//! names that begin with a *prefix*.
//!
//! [`AccessTable::authenticate`] returns a [`Device`] for a connection. All devices with the same
//! credentials (a *login*) share one [`Access`]. Its task periodically makes a *check*: it logs in
//! with those credentials and reads their permissions again.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tailwater_client::{AclHosts, Record};
use tailwater_security::Operation;
use tailwater_service::{Budget, Caller, LoginId, ServiceError, lock};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::error::{MqttError, Result};
use crate::gateway::Environment;
use crate::session::{Filter, Session, Subscription};
use crate::user_limits::{RateClock, UserLimits};

/// The shortest time between two checks of the same credentials.
const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(5);
/// The time between two checks of a login is at least this much times the number of logins, which
/// limits the load on the broker.
const CHECK_INTERVAL_PER_LOGIN: Duration = Duration::from_millis(10);
const CONCURRENT_CHECKS_MAX: usize = 32;
/// The time for which permissions stay valid while their checks fail.
const FAILURE_GRACE: Duration = Duration::from_mins(1);
/// A client may send at once the packets that its rate allows in this time.
const BURST: Duration = Duration::from_secs(1);
/// The bytes that count as one packet against the rate limit.
pub(crate) const RATE_UNIT_BYTES: usize = 1024;

const REVOKED: MqttError = MqttError::NotAuthorized("the credentials are no longer valid");

/// The topics of the routes that a login may use.
#[derive(Debug, Default, PartialEq)]
struct Grants {
    readable: Vec<Arc<str>>,
    writable: Vec<Arc<str>>,
    /// The addresses for which these grants do not hold. A device at such an address gets its own
    /// grants when it connects again.
    excluded_hosts: Arc<AclHosts>,
}

/// The permissions of one set of credentials.
struct Access {
    /// `None` until the first check. An error is final.
    grants: watch::Sender<Option<Result<Grants>>>,
    /// The IDs of the share groups that the login may read. Each shared subscription keeps a clone
    /// of its group's `Arc`, and the next check drops the groups that have no such clone.
    groups: Mutex<HashSet<Arc<str>>>,
    limits: Arc<UserLimits>,
}

/// The permissions of all connected devices.
pub(crate) struct AccessTable {
    environment: Arc<Environment>,
    by_login: Mutex<HashMap<LoginId, Arc<Access>>>,
    limits_by_principal: Mutex<HashMap<String, Arc<UserLimits>>>,
    /// The limit on concurrent checks.
    checks: Budget,
}

impl AccessTable {
    pub(crate) fn new(environment: &Arc<Environment>) -> Arc<Self> {
        Arc::new(Self {
            environment: Arc::clone(environment),
            by_login: Mutex::default(),
            limits_by_principal: Mutex::default(),
            checks: Budget::new(CONCURRENT_CHECKS_MAX),
        })
    }

    /// Verifies credentials, unless the broker requires none, and reads their permissions.
    pub(crate) async fn authenticate(
        self: &Arc<Self>,
        user: &str,
        password: &[u8],
        address: IpAddr,
    ) -> Result<Device> {
        let context = &self.environment.context;
        let (user, password) = if context.requires_credentials() {
            if password.is_empty() {
                return Err(MqttError::NotAuthorized(
                    "a user name and password are required",
                ));
            }
            let password = str::from_utf8(password).map_err(|_| MqttError::BadCredentials)?;
            (user, password)
        } else {
            ("", "")
        };
        let caller = Box::pin(context.authenticate(user, password, address))
            .await?
            .detach();

        // Wait for the first check of these credentials.
        let access = self.access_for(&caller);
        let mut grants = access.grants.subscribe();
        if let Ok(Some(Err(error))) = grants.wait_for(Option::is_some).await.as_deref() {
            return Err(error.clone());
        }

        let device = Device {
            prefix: self.environment.config.prefixes.of(caller.owner())?,
            own_clock: (!context.requires_credentials()).then(Mutex::default),
            caller,
            grants,
            access,
            table: Arc::clone(self),
        };
        device.authorize_connect()?;
        Ok(device)
    }

    /// Returns the permissions of a caller's login. Starts to check them if the login is new.
    fn access_for(self: &Arc<Self>, caller: &Caller) -> Arc<Access> {
        let start = || {
            let mut limits_by_principal = lock(&self.limits_by_principal);
            let limits = limits_by_principal.entry(caller.principal()).or_default();
            let access = Arc::new(Access {
                grants: watch::Sender::new(None),
                groups: Mutex::default(),
                limits: Arc::clone(limits),
            });
            tokio::spawn(Arc::clone(self).keep_current(Arc::clone(&access), caller.clone()));
            access
        };

        Arc::clone(
            lock(&self.by_login)
                .entry(caller.login_id())
                .or_insert_with(start),
        )
    }

    /// Repeats the check until it fails for good, or the credentials are no longer in use.
    async fn keep_current(self: Arc<Self>, access: Arc<Access>, caller: Caller) {
        let mut failing_since = None;
        loop {
            let checked = Box::pin(self.read_grants(&access, &caller)).await;
            match checked.map_err(MqttError::from) {
                // Wake the connections only if the grants have changed.
                Ok(grants) => {
                    failing_since = None;
                    access.grants.send_if_modified(|current| {
                        let previous = current.replace(Ok(grants));
                        previous != *current
                    });
                }
                // Keep the previous grants during a short outage.
                Err(MqttError::Unavailable(_))
                    if access.grants.borrow().is_some()
                        && failing_since.get_or_insert_with(Instant::now).elapsed()
                            < FAILURE_GRACE => {}
                Err(error) => {
                    lock(&self.by_login).remove(&caller.login_id());
                    access.grants.send_replace(Some(Err(error)));
                    break;
                }
            }

            let logins = lock(&self.by_login).len() as u32;
            sleep(CHECK_INTERVAL_MIN.max(CHECK_INTERVAL_PER_LOGIN * logins)).await;

            // Stop when only the table and this task refer to the login. Wait until its rate has
            // recovered, so that reconnecting does not reset the limit.
            let mut by_login = lock(&self.by_login);
            let is_unused = Arc::strong_count(&access) == 2;
            if is_unused && lock(&access.limits.clock).used_until <= Instant::now() {
                by_login.remove(&caller.login_id());
                break;
            }
        }

        // Forget the user's limits, unless another login still refers to them.
        drop(access);
        let mut limits_by_principal = lock(&self.limits_by_principal);
        let principal = caller.principal();
        if limits_by_principal
            .get(&principal)
            .is_some_and(|limits| Arc::strong_count(limits) == 1)
        {
            limits_by_principal.remove(&principal);
        }
    }

    /// Reads a login's permissions for the topics of all routes, and revokes its forbidden groups.
    async fn read_grants(&self, access: &Access, caller: &Caller) -> Result<Grants, ServiceError> {
        let _permit = self.checks.acquire(&caller.principal(), 1).await;
        let mut client = caller.connect().await?;

        let topics = self.environment.routes.topics();
        let mut grants = Grants {
            excluded_hosts: caller.excluded_hosts(),
            ..Grants::default()
        };
        let names = Vec::from_iter(topics.iter().map(|topic| &**topic));
        let operations = client.topic_operations(&names).await?;
        for topic in &topics {
            let allowed = &operations[&**topic];
            if allowed.contains(&Operation::Read) {
                grants.readable.push(Arc::clone(topic));
            }
            if allowed.contains(&Operation::Write) {
                grants.writable.push(Arc::clone(topic));
            }
        }

        // Check the groups that subscriptions still use. After a revocation, wake the connections
        // so that they notice it.
        lock(&access.groups).retain(|group| Arc::strong_count(group) > 1);
        let groups = lock(&access.groups).clone();
        for group in groups {
            if !Box::pin(client.may_read_group(&group)).await? {
                lock(&access.groups).remove(&group);
                access.grants.send_modify(|_| {});
            }
        }
        Ok(grants)
    }
}

/// An authenticated client.
pub(crate) struct Device {
    pub(crate) caller: Caller,
    prefix: String,
    /// Without authentication, each connection has its own rate.
    own_clock: Option<Mutex<RateClock>>,
    grants: watch::Receiver<Option<Result<Grants>>>,
    access: Arc<Access>,
    table: Arc<AccessTable>,
}

impl Device {
    pub(crate) fn limits(&self) -> &Arc<UserLimits> {
        &self.access.limits
    }

    fn clock(&self) -> MutexGuard<'_, RateClock> {
        lock(self.own_clock.as_ref().unwrap_or(&self.limits().clock))
    }

    /// Counts a packet against the rate limit. Returns the time until which the next packet must
    /// wait, if any.
    ///
    /// Each packet costs a span of time. At 1,000 packets per second, a packet of 2.5 KiB counts as
    /// three packets and costs 3 ms. A client waits once its costs reach more than [`BURST`] into
    /// the future.
    pub(crate) fn charge(&self, bytes: usize, now: Instant) -> Option<Instant> {
        let environment = &self.table.environment;
        let cost = Duration::from_secs(bytes.div_ceil(RATE_UNIT_BYTES) as u64)
            / environment.config.packets_per_s.get();
        self.charge_time(cost, now)
    }

    /// Like [`Self::charge`], for storing a session's record. The first [`RATE_UNIT_BYTES`] are
    /// free.
    pub(crate) fn charge_session(&self, record: &Record) -> Option<Instant> {
        let bytes = record.value.as_ref()?.len().checked_sub(RATE_UNIT_BYTES)?;
        self.charge(bytes, Instant::now())
    }

    /// Charges for messages that the broker has rejected. If that exceeds the burst, all writes of
    /// the user pause.
    pub(crate) fn charge_rejections(&self, cost: Duration, now: Instant) {
        let until = self.charge_time(cost, now);
        self.clock().writes_paused_until = until;
    }

    /// Returns the end of the pause from [`Self::charge_rejections`], unless it has passed.
    pub(crate) fn writes_paused_until(&self) -> Option<Instant> {
        self.clock()
            .writes_paused_until
            .filter(|until| *until > Instant::now())
    }

    /// Like [`Self::charge`], but takes the cost as a span of time.
    fn charge_time(&self, cost: Duration, now: Instant) -> Option<Instant> {
        let used_until = &mut self.clock().used_until;
        *used_until = now.max(*used_until) + cost;
        if *used_until <= now + BURST {
            return None;
        }

        self.table.environment.metrics.throttled_packets.inc();
        Some(*used_until - BURST)
    }

    /// Waits until the permissions change.
    pub(crate) async fn changed(&mut self) {
        // This cannot fail, because `self.access` keeps the channel's sender alive.
        _ = self.grants.changed().await;
    }

    /// Reads the current grants. Fails if they are revoked, unknown, or not valid for this address.
    fn with_grants<T>(&self, read: impl FnOnce(&Grants) -> T) -> Result<T> {
        match &*self.grants.borrow() {
            Some(Ok(grants)) if grants.excluded_hosts.contains(self.caller.address()) => Err(
                MqttError::NotAuthorized("the ACLs for this address have changed; connect again"),
            ),
            Some(Ok(grants)) => Ok(read(grants)),
            Some(Err(error @ MqttError::Unavailable(_))) => Err(error.clone()),
            _ => Err(REVOKED),
        }
    }

    /// Fails if the device may use no route. Such a device could otherwise still store sessions.
    fn authorize_connect(&self) -> Result<()> {
        if self.with_grants(|grants| !grants.readable.is_empty() || !grants.writable.is_empty())? {
            return Ok(());
        }
        self.caller.audit_denial("Connect", "MqttTopic", "#");
        Err(MqttError::NotAuthorized(
            "connecting requires Read or Write on the Kafka topic of a route",
        ))
    }

    fn check_prefix(&self, operation: &str, name: &str) -> Result<()> {
        if name.starts_with(&self.prefix) {
            return Ok(());
        }
        self.caller.audit_denial(operation, "MqttTopic", name);
        Err(MqttError::NotAuthorized(
            "the topic is outside the user's prefix",
        ))
    }

    /// Returns the Kafka topic of a name to which the device may publish.
    pub(crate) fn authorize_publish(&self, name: &str) -> Result<Arc<str>> {
        self.check_prefix("Write", name)?;
        let topic = self
            .table
            .environment
            .routes
            .topic_of(name)
            .ok_or(MqttError::InvalidName)?;

        if self.with_grants(|grants| grants.writable.contains(topic))? {
            return Ok(Arc::clone(topic));
        }
        self.caller.audit_denial("Write", "Topic", topic);
        Err(MqttError::NotAuthorized(
            "publishing requires Write on the route's Kafka topic",
        ))
    }

    /// Returns the Kafka topics of all routes that a filter or name overlaps. Fails unless the
    /// device may read them all.
    pub(crate) fn authorize_read(&self, pattern: &str) -> Result<Vec<Arc<str>>> {
        self.check_prefix("Read", pattern)?;
        let topics = self.table.environment.routes.topics_of(pattern);

        if let Some(denied) =
            self.with_grants(|grants| topics.iter().find(|topic| !grants.readable.contains(topic)))?
        {
            self.caller.audit_denial("Read", "Topic", denied);
            return Err(MqttError::NotAuthorized(
                "subscribing requires Read on the Kafka topics of all routes that the filter \
                 overlaps",
            ));
        }
        Ok(topics)
    }

    /// Checks that the device may join a shared subscription's group. The check is repeated while
    /// the returned ID is kept.
    pub(crate) async fn authorize_group(&self, filter: &Filter) -> Result<Arc<str>> {
        let group = filter.group_id();
        if let Some(allowed) = lock(&self.access.groups).get(&group) {
            return Ok(Arc::clone(allowed));
        }

        // Ask the broker, with the device's own credentials.
        let _permit = self.table.checks.acquire(&self.caller.principal(), 1).await;
        if !self.caller.connect().await?.may_read_group(&group).await? {
            return Err(self.deny_group(&group));
        }

        // Return the set's own `Arc`, whose reference count keeps the group in the set. A
        // concurrent call may have inserted it first.
        let mut groups = lock(&self.access.groups);
        groups.insert(Arc::clone(&group));
        Ok(groups.get(&group).cloned().unwrap_or(group))
    }

    fn deny_group(&self, group: &str) -> MqttError {
        self.caller.audit_denial("Read", "Group", group);
        MqttError::NotAuthorized("a shared subscription requires Read on its share group")
    }

    /// Fails if the device has lost the permission for anything in its session. A forbidden will is
    /// removed.
    pub(crate) fn reauthorize(&self, session: &mut Session) -> Result<()> {
        if let Some(will) = &session.will
            && let Err(error @ MqttError::NotAuthorized(_)) =
                self.authorize_publish(&will.message.name)
        {
            session.will = None;
            return Err(error);
        }

        for Subscription { filter, .. } in &session.subscriptions {
            self.authorize_read(filter.pattern())?;
            if filter.is_shared() && !lock(&self.access.groups).contains(&filter.group_id()) {
                return Err(self.deny_group(&filter.group_id()));
            }
        }
        self.authorize_connect()
    }
}
