//! An authenticated MQTT client: its current permissions, and its rate limit.
//!
//! A [`Device`] applies its `Policy`, audits the denials, and replaces the policy whenever the
//! rules or the user's grants change.
//!
//! A stored session can have subscriptions that its user is no longer allowed. They are
//! *suspended*: the session resumes and keeps them, and they deliver again once they are allowed.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tailwater_client::Record;
use tailwater_feed::Routes;
use tailwater_service::{Caller, lock};
use tokio::time::{Instant, timeout};

use super::policy::{Policy, WillAuthorization};
use super::rules::RuleReceiver;
use super::{Access, AccessTable, GrantReceiver};
use crate::error::{MqttError, Result};
use crate::session::{Filter, Session};
use crate::user_limits::{RateClock, UserLimits};

/// A client may send at once the packets that its rate allows in this time.
const BURST: Duration = Duration::from_secs(1);
/// The bytes that count as one packet against the rate limit.
pub(crate) const RATE_UNIT_BYTES: usize = 1024;
/// The time for which a CONNECT without any permission waits for one, which may have just been
/// created.
const NEW_PERMISSION_TIMEOUT: Duration = Duration::from_secs(2);

const REVOKED: MqttError = MqttError::NotAuthorized("the credentials are no longer valid");
const NOT_SHARED: MqttError = MqttError::NotAuthorized(
    "a shared subscription requires an MQTT rule that begins with $share/, or Read on its share \
     group",
);

/// An authenticated client.
pub(crate) struct Device {
    pub(crate) caller: Caller,
    client_id: Arc<str>,
    /// The permissions as of the last [`Self::changed`], or the reason why there are none.
    policy: Result<Policy>,
    grants: GrantReceiver,
    rules: RuleReceiver,
    suspended: Mutex<HashSet<Filter>>,
    /// Without authentication, each connection has its own rate.
    own_clock: Option<Mutex<RateClock>>,
    access: Arc<Access>,
    table: Arc<AccessTable>,
}

impl Device {
    /// Waits for the caller's permissions. Fails if it has none.
    pub(super) async fn connect(
        table: &Arc<AccessTable>,
        caller: Caller,
        client_id: &Arc<str>,
    ) -> Result<Self> {
        let environment = &table.environment;
        let access = table.access_for(&caller);
        let mut grants = access.grants.subscribe();
        if let Ok(Some(Err(error))) = grants.wait_for(Option::is_some).await.as_deref() {
            return Err(error.clone());
        }
        environment.rules.current().await?;

        let mut device = Self {
            caller,
            client_id: Arc::clone(client_id),
            policy: Err(REVOKED),
            grants,
            rules: environment.rules.subscribe(),
            suspended: Mutex::default(),
            own_clock: (!environment.context.requires_credentials()).then(Mutex::default),
            access,
            table: Arc::clone(table),
        };
        device.policy = device.current_policy();

        let permitted = async {
            while device.lacks_permissions() {
                device.access.needs_grants.notify_one();
                device.changed().await;
            }
        };
        _ = timeout(NEW_PERMISSION_TIMEOUT, permitted).await;
        device.authorize_connect()?;
        Ok(device)
    }

    fn lacks_permissions(&self) -> bool {
        let policy = self.policy.as_ref();
        policy.is_ok_and(|policy| policy.check_connect().is_err())
    }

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

    /// Waits until the permissions may have changed, and updates them. Nothing is lost if it is
    /// cancelled.
    pub(crate) async fn changed(&mut self) {
        tokio::select! {
            // This cannot fail, because `self.access` keeps the channel's sender alive.
            _ = self.grants.changed() => {}
            // This fails if the gateway has no rules, which then never change.
            Ok(()) = self.rules.changed() => {}
        }
        self.policy = self.current_policy();
    }

    /// Fails if the grants are revoked or not valid for this address, or they or the rules are
    /// unknown.
    fn current_policy(&mut self) -> Result<Policy> {
        let rules = self.rules.borrow_and_update().clone();
        let grants = match self.grants.borrow_and_update().clone() {
            Some(Ok(grants)) => grants,
            Some(Err(error @ MqttError::Unavailable(_))) => return Err(error),
            _ => return Err(REVOKED),
        };

        let address = self.caller.address();
        if grants.excluded_hosts.contains(address) {
            return Err(MqttError::NotAuthorized(
                "the ACLs for this address have changed; connect again",
            ));
        }
        let rules = rules?;
        Ok(Policy::new(&rules, grants, &self.client_id, address))
    }

    fn policy(&self) -> Result<&Policy> {
        self.policy.as_ref().map_err(MqttError::clone)
    }

    fn routes(&self) -> &Routes {
        &self.table.environment.routes
    }

    /// Returns a decision about a name or filter, after auditing it if it is a denial.
    fn audited<T>(&self, operation: &str, name: &str, decision: Result<T>) -> Result<T> {
        if let Err(MqttError::NotAuthorized(_)) = decision {
            self.caller.audit_denial(operation, "MqttTopic", name);
            self.access.needs_grants.notify_one();
        }
        decision
    }

    fn authorize_connect(&self) -> Result<()> {
        self.audited("Connect", "#", self.policy()?.check_connect())
    }

    /// Returns the Kafka topic of a name to which the device may publish.
    pub(crate) fn authorize_publish(&self, name: &str) -> Result<Arc<str>> {
        let decision = self.policy()?.check_publish(self.routes(), name);
        self.audited("Write", name, decision)
    }

    /// Returns what is stored with an authorized will to the Kafka topic `topic`.
    pub(crate) fn will_authorization(&self, topic: &Arc<str>) -> Result<WillAuthorization> {
        Ok(self.policy()?.will_authorization(topic))
    }

    /// Returns the Kafka topics of all routes that a filter overlaps. Fails unless the device may
    /// subscribe to it.
    pub(crate) fn authorize_read(&self, pattern: &str) -> Result<Vec<Arc<str>>> {
        let decision = self.policy()?.check_subscribe(self.routes(), pattern);
        if let Err(error @ MqttError::NotAuthorized(_)) = &decision
            && let Some(suppressed) = self.limits().admit_log_line(Instant::now())
        {
            tracing::warn!(
                client_id = &*self.client_id,
                user = self.caller.owner(),
                filter = format!("{pattern:.200}"),
                %error,
                suppressed,
                "rejected an MQTT subscription"
            );
        }
        self.audited("Read", pattern, decision)
    }

    /// Returns whether the device may get a message with this name. Every message is checked.
    pub(crate) fn may_receive(&self, name: &str) -> bool {
        let policy = self.policy.as_ref();
        policy.is_ok_and(|policy| policy.may_receive(self.routes(), name))
    }

    /// Checks that the device may join a shared subscription, and returns its group's ID. A
    /// permission from the broker is checked again for as long as that ID is kept.
    pub(crate) async fn authorize_group(&self, filter: &Filter) -> Result<Arc<str>> {
        let decision = Box::pin(self.decide_group(filter)).await;
        let group = self.audited("Read", filter.text(), decision)?;
        lock(&self.suspended).remove(filter);
        Ok(group)
    }

    async fn decide_group(&self, filter: &Filter) -> Result<Arc<str>> {
        let group = filter.group_id();
        if self.policy()?.check_share(filter)? {
            return Ok(group);
        }
        if let Some(allowed) = lock(&self.access.groups).get(&group) {
            return Ok(Arc::clone(allowed));
        }
        if self.caller.is_certified() {
            return Err(NOT_SHARED);
        }

        // Ask the broker, with the device's own credentials.
        let _permit = self.table.checks.acquire(&self.caller.principal(), 1).await;
        if !self.caller.connect().await?.may_read_group(&group).await? {
            return Err(NOT_SHARED);
        }
        self.access.needs_grants.notify_one();

        // Return the set's own `Arc`, whose reference count keeps the group in the set. A
        // concurrent call may have inserted it first.
        let mut groups = lock(&self.access.groups);
        groups.insert(Arc::clone(&group));
        Ok(groups.get(&group).cloned().unwrap_or(group))
    }

    /// Returns whether a stored subscription is still allowed, and otherwise suspends it.
    pub(crate) async fn resume(&self, filter: &Filter) -> Result<bool> {
        self.policy()?;
        let mut decision = self.authorize_read(filter.pattern()).map(drop);
        if decision.is_ok() && filter.is_shared() {
            decision = self.authorize_group(filter).await.map(drop);
        }

        match decision {
            Err(MqttError::NotAuthorized(_)) => {
                lock(&self.suspended).insert(filter.clone());
                Ok(false)
            }
            decision => decision.map(|()| true),
        }
    }

    pub(crate) fn is_suspended(&self, filter: &Filter) -> bool {
        lock(&self.suspended).contains(filter)
    }

    /// Checks a subscription without asking the broker.
    fn check_subscription(&self, policy: &Policy, filter: &Filter) -> Result<()> {
        policy.check_subscribe(self.routes(), filter.pattern())?;
        if filter.is_shared()
            && !policy.check_share(filter)?
            && !lock(&self.access.groups).contains(&filter.group_id())
        {
            return Err(NOT_SHARED);
        }
        Ok(())
    }

    /// Fails if the device has lost the permission for anything in its session, or a suspended
    /// subscription can resume. A forbidden will is removed.
    pub(crate) fn reauthorize(&self, session: &mut Session) -> Result<()> {
        if let Some(will) = &session.will
            && let Err(error @ MqttError::NotAuthorized(_)) =
                self.authorize_publish(&will.message.name)
        {
            session.will = None;
            return Err(error);
        }

        let policy = self.policy()?;
        lock(&self.suspended).retain(|filter| session.subscription(filter).is_some());
        for subscription in &session.subscriptions {
            let filter = &subscription.filter;
            let decision = self.check_subscription(policy, filter);
            if !self.is_suspended(filter) {
                self.audited("Read", filter.text(), decision)?;
            } else if decision.is_ok() {
                return Err(MqttError::unavailable(
                    "a subscription is allowed again; connect again to resume it",
                ));
            }
        }
        self.authorize_connect()
    }
}
