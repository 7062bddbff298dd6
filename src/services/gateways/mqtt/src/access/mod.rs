//! The authentication and authorization of MQTT clients, called *devices* here, and their rate
//! limit.
//!
//! The gateway reads and writes Kafka under its own user, so it must apply a device's permissions
//! itself. `policy` decides, from the MQTT `rules` of all users and from the device's *grants*: its
//! permissions on the Kafka topics of the routes.
//!
//! [`AccessTable::authenticate`] returns a [`Device`] for a connection. All devices with the same
//! credentials (a *login*) share one [`Access`]. Its task makes a *check*: it logs in with those
//! credentials and reads their grants. The check is repeated when the broker reports a change that
//! concerns the user, so an idle device causes no requests. Only if the broker reports no changes
//! is it repeated periodically.

mod device;
mod policy;
mod rules;

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tailwater_client::{Client, Tokio};
use tailwater_security::{Operation, Principal};
use tailwater_service::{
    AccessWatch, Budget, Caller, CertifiedName, LoginId, Outdated, ServiceError, lock,
};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

pub(crate) use device::{Device, RATE_UNIT_BYTES};
use policy::Grants;
pub(crate) use policy::{WillAuthorization, is_bridge_state};
pub(crate) use rules::Rules;

use crate::error::{MqttError, Result};
use crate::gateway::Environment;
use crate::user_limits::UserLimits;

/// The shortest time between two periodic checks of the same credentials.
const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(5);
/// The time between two periodic checks of a login is at least this much times the number of logins
/// that need them, which limits the load on the broker.
const CHECK_INTERVAL_PER_LOGIN: Duration = Duration::from_millis(10);
const CONCURRENT_CHECKS_MAX: usize = 32;
/// The time for which permissions stay valid while they cannot be read.
const FAILURE_GRACE: Duration = Duration::from_mins(1);
/// The time for which a login is kept after its last device has left, in case that one returns. It
/// is shorter than [`CHECK_INTERVAL_MIN`], because each check restarts it.
const UNUSED_MAX: Duration = Duration::from_secs(4);

/// A login's grants. They are `None` until the first check, and an error is final.
type GrantState = Option<Result<Arc<Grants>>>;
type GrantReceiver = watch::Receiver<GrantState>;

/// The network's facts about a client.
pub(crate) struct Origin {
    pub(crate) address: IpAddr,
    /// The user that the client's certificate names.
    pub(crate) certified_name: Option<CertifiedName>,
}

/// The permissions of one set of credentials.
struct Access {
    grants: watch::Sender<GrantState>,
    /// The IDs of the share groups that the login may read. Each shared subscription keeps a clone
    /// of its group's `Arc`, and the next check drops the groups that have no such clone.
    groups: Mutex<HashSet<Arc<str>>>,
    /// Notified when a device's request depends on Kafka's ACLs; see [`Self::outdated`].
    needs_grants: Notify,
    limits: Arc<UserLimits>,
}

impl Access {
    /// Returns whether the login has any permission from a Kafka ACL.
    fn relies_on_acls(&self) -> bool {
        let has_topics = matches!(&*self.grants.borrow(), Some(Ok(grants)) if !grants.is_empty());
        has_topics || !lock(&self.groups).is_empty()
    }

    /// Waits for a change after which the login must be checked again.
    ///
    /// A login that relies only on rules can lose nothing by an ACL for a role or for all users. It
    /// is checked after such a change only once it is denied something, so that the change does not
    /// make a whole fleet log in again.
    async fn outdated(&self, watch: &AccessWatch) -> Outdated {
        let needed = async {
            while !self.relies_on_acls() {
                self.needs_grants.notified().await;
                if watch.outdated().acls {
                    break;
                }
            }
            watch.wait_for(|outdated| outdated.acls).await
        };
        tokio::select! {
            outdated = watch.wait_for(|outdated| outdated.login || outdated.is_personal) => outdated,
            outdated = needed => outdated,
        }
    }
}

/// The event at which a login's next check is due.
enum NextCheck {
    /// The broker reports a change.
    AfterChange(AccessWatch),
    /// An interval has passed. The broker reports no changes, or the check has failed.
    Periodic,
    /// The user has a client certificate, and so no grants.
    Never,
}

/// The permissions of all connected devices.
pub(crate) struct AccessTable {
    environment: Arc<Environment>,
    by_login: Mutex<HashMap<LoginId, Arc<Access>>>,
    limits_by_principal: Mutex<HashMap<String, Arc<UserLimits>>>,
    /// The limit on concurrent checks.
    checks: Budget,
    /// Each login that waits for a periodic check holds a clone.
    periodic_logins: Arc<()>,
}

impl AccessTable {
    pub(crate) fn new(environment: &Arc<Environment>) -> Arc<Self> {
        Arc::new(Self {
            environment: Arc::clone(environment),
            by_login: Mutex::default(),
            limits_by_principal: Mutex::default(),
            checks: Budget::new(CONCURRENT_CHECKS_MAX),
            periodic_logins: Arc::default(),
        })
    }

    /// Verifies credentials, unless the broker requires none, and reads their permissions. A client
    /// certificate takes the place of the user name and password.
    pub(crate) async fn authenticate(
        self: &Arc<Self>,
        user: &str,
        password: &[u8],
        client_id: &Arc<str>,
        origin: &Origin,
    ) -> Result<Device> {
        let context = &self.environment.context;
        if let Some(name) = &origin.certified_name {
            let caller = context.certified_caller(name, origin.address);
            return Box::pin(Device::connect(self, caller, client_id)).await;
        }

        let (user, password) = if context.requires_credentials() {
            if password.is_empty() {
                return Err(MqttError::NotAuthorized(
                    "a user name and password, or a client certificate with a common name, are \
                     required",
                ));
            }
            let password = str::from_utf8(password).map_err(|_| MqttError::BadCredentials)?;
            (user, password)
        } else {
            ("", "")
        };
        let caller = Box::pin(context.authenticate(user, password, origin.address))
            .await?
            .detach();
        Box::pin(Device::connect(self, caller, client_id)).await
    }

    /// Returns the permissions of a caller's login. Starts to check them if the login is new.
    fn access_for(self: &Arc<Self>, caller: &Caller) -> Arc<Access> {
        let start = || {
            let mut limits_by_principal = lock(&self.limits_by_principal);
            let limits = limits_by_principal.entry(caller.principal()).or_default();
            let access = Arc::new(Access {
                grants: watch::Sender::new(None),
                groups: Mutex::default(),
                needs_grants: Notify::new(),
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
        let principal = caller.principal();
        let mut failing_since = None;
        let mut queue_owner = principal.as_str();
        loop {
            let checked = Box::pin(self.check(&access, &caller, queue_owner)).await;
            let next = match checked.map_err(MqttError::from) {
                Ok(next) => {
                    failing_since = None;
                    next
                }
                // Keep the previous grants during a short outage.
                Err(MqttError::Unavailable(_))
                    if access.grants.borrow().is_some()
                        && failing_since.get_or_insert_with(Instant::now).elapsed()
                            < FAILURE_GRACE =>
                {
                    NextCheck::Periodic
                }
                Err(error) => {
                    lock(&self.by_login).remove(&caller.login_id());
                    access.grants.send_replace(Some(Err(error)));
                    break;
                }
            };

            queue_owner = tokio::select! {
                owner = self.check_due(&access, &next, &principal) => owner,
                () = sleep(caller.until_expiry()) => principal.as_str(),
                () = self.remove_when_unused(&access, caller.login_id()) => break,
            };
        }

        // Forget the user's limits, unless another login still refers to them.
        drop(access);
        let mut limits_by_principal = lock(&self.limits_by_principal);
        if limits_by_principal
            .get(&principal)
            .is_some_and(|limits| Arc::strong_count(limits) == 1)
        {
            limits_by_principal.remove(&principal);
        }
    }

    /// Waits until a login's next check is due. Returns the owner under which that check queues.
    async fn check_due<'a>(
        &self,
        access: &Access,
        next: &NextCheck,
        principal: &'a str,
    ) -> &'a str {
        match next {
            NextCheck::AfterChange(watch) => access.outdated(watch).await.queue_owner(principal),
            NextCheck::Periodic => {
                let counted = Arc::clone(&self.periodic_logins);
                let logins = Arc::strong_count(&counted) as u32;
                sleep(CHECK_INTERVAL_MIN.max(CHECK_INTERVAL_PER_LOGIN * logins)).await;
                principal
            }
            NextCheck::Never => std::future::pending().await,
        }
    }

    /// Waits until only the table and the login's task refer to it, and removes it from the table.
    async fn remove_when_unused(&self, access: &Arc<Access>, id: LoginId) {
        loop {
            // Each device has a receiver.
            access.grants.closed().await;
            sleep(UNUSED_MAX).await;

            // Also wait until the rate has recovered, so that reconnecting does not reset the limit.
            let has_recovered = lock(&access.limits.clock).used_until <= Instant::now();
            let mut by_login = lock(&self.by_login);
            if has_recovered && Arc::strong_count(access) == 2 {
                by_login.remove(&id);
                return;
            }
        }
    }

    /// Reads a login's grants, revokes its forbidden groups, and wakes its connections if either
    /// has changed.
    async fn check(
        &self,
        access: &Access,
        caller: &Caller,
        queue_owner: &str,
    ) -> Result<NextCheck, ServiceError> {
        let publish = |grants| {
            access.grants.send_if_modified(|current| {
                let previous = current.replace(Ok(Arc::new(grants)));
                previous != *current
            });
        };
        if caller.is_certified() {
            publish(Grants::none(principal_named(caller.name())));
            return Ok(NextCheck::Never);
        }

        let _permit = self.checks.acquire(queue_owner, 1).await;
        let mut client = caller.connect().await?;
        let watch = caller.watch(&client, &[]);
        let grants = self.read_grants(&mut client, caller).await?;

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

        publish(grants);
        Ok(watch.map_or(NextCheck::Periodic, NextCheck::AfterChange))
    }

    /// Reads who the user of `client` is, and its permissions for the topics of all routes.
    async fn read_grants(
        &self,
        client: &mut Client<Tokio>,
        caller: &Caller,
    ) -> Result<Grants, ServiceError> {
        // Apache Kafka does not say who the user is.
        let mut principal = principal_named(caller.owner());
        if let Some(identity) = client.identity() {
            principal = principal_named(&identity.user);
            let groups = identity.groups.iter();
            principal.groups = groups.map(|group| Arc::from(group.as_str())).collect();
        }
        let mut grants = Grants::none(principal);
        grants.excluded_hosts = caller.excluded_hosts();

        let topics = self.environment.routes.topics();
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
        Ok(grants)
    }
}

/// Returns the principal of a user, or the anonymous one for a name that no user can have.
fn principal_named(user: &str) -> Principal {
    Principal::user(user).unwrap_or_else(Principal::anonymous)
}
