//! The gateway's copy of all MQTT rules, which it reads under its own user.
//!
//! The copy is read again whenever the broker reports that a rule has changed. Each connection then
//! derives its own rules from it, so a change for all devices needs no request for each.
//!
//! A rule is stored as a topic ACL, so it is replicated, audited and managed like other ACLs. A new
//! resource type would make Kafka's tools fail on DescribeAcls.

use std::sync::Arc;
use std::time::Duration;

use tailwater_client::{ErrorCode, MqttRules, Subject};
use tailwater_service::{AccessWatch, Caller};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::policy::RuleTable;
use super::{CHECK_INTERVAL_MIN, FAILURE_GRACE};
use crate::error::{MqttError, Result};

const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The time for which a request waits for rules that are not loaded.
const LOAD_TIMEOUT: Duration = Duration::from_secs(5);

/// The current rules, or the reason why they are unknown.
pub(super) type RuleReceiver = watch::Receiver<Result<Arc<RuleTable>>>;

/// The rules of all users.
pub(crate) struct Rules(RuleReceiver);

impl Rules {
    /// Returns no rules, for a gateway without authentication. Its clients could use every other
    /// protocol as the same anonymous user.
    pub(crate) fn none() -> Self {
        Self(watch::channel(Ok(Arc::default())).1)
    }

    /// Starts to follow the rules as the user `identity`.
    pub(crate) fn follow(identity: Caller) -> Self {
        let not_loaded = MqttError::unavailable("the MQTT rules are not loaded yet");
        let (sender, receiver) = watch::channel(Err(not_loaded));
        tokio::spawn(keep_current(identity, sender));
        Self(receiver)
    }

    /// Returns the current rules. Waits briefly if they are unknown.
    pub(crate) async fn current(&self) -> Result<Arc<RuleTable>> {
        let mut receiver = self.subscribe();
        _ = timeout(LOAD_TIMEOUT, receiver.wait_for(Result::is_ok)).await;
        self.0.borrow().clone()
    }

    pub(super) fn subscribe(&self) -> RuleReceiver {
        self.0.clone()
    }
}

/// Reads the rules after each change, until the gateway is dropped.
async fn keep_current(identity: Caller, sender: watch::Sender<Result<Arc<RuleTable>>>) {
    let mut failing_since = None;
    while !sender.is_closed() {
        match Box::pin(read(&identity)).await {
            Ok(Loaded { rules, watch }) => {
                failing_since = None;
                publish(&sender, rules);
                match watch {
                    Some(watch) => _ = watch.wait_for(|outdated| outdated.acls).await,
                    None => sleep(CHECK_INTERVAL_MIN).await,
                }
            }
            // Keep the previous rules during a short outage.
            Err(error) => {
                let since = *failing_since.get_or_insert_with(Instant::now);
                let has_rules = sender.borrow().is_ok();
                if !has_rules || since.elapsed() >= FAILURE_GRACE {
                    report(&sender, error);
                }
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Replaces the rules, and wakes the connections if they differ.
fn publish(sender: &watch::Sender<Result<Arc<RuleTable>>>, rules: MqttRules) {
    // Only Apache Kafka stores invalid rules.
    let invalid = rules.acls.iter().find_map(|acl| {
        let error = acl.check_mqtt_rule().err()?;
        Some(format!("{} for {}: {error}", acl.name, acl.principal))
    });

    let table = Ok(Arc::new(RuleTable::new(rules)));
    if *sender.borrow() == table {
        return;
    }
    if let Some(rule) = invalid {
        tracing::warn!(
            rule,
            "an invalid MQTT rule allows nothing, or denies everything"
        );
    }
    _ = sender.send_replace(table);
}

/// Discards the rules, which closes all connections.
fn report(sender: &watch::Sender<Result<Arc<RuleTable>>>, error: MqttError) {
    if sender.borrow().as_ref().err() != Some(&error) {
        tracing::warn!(%error, "cannot read the MQTT rules");
        _ = sender.send_replace(Err(error));
    }
}

struct Loaded {
    rules: MqttRules,
    /// The later changes, or `None` if the broker does not report them.
    watch: Option<AccessWatch>,
}

async fn read(identity: &Caller) -> Result<Loaded> {
    let mut client = identity.connect().await.map_err(MqttError::unavailable)?;
    let identified = client.load_identity().await;
    identified.map_err(MqttError::unavailable)?;

    let rules = match client.mqtt_rules().await {
        Ok(rules) => rules,
        // A broker without an authorizer has no ACLs.
        Err(error) if error.error_code() == Some(ErrorCode::SecurityDisabled) => {
            MqttRules::default()
        }
        Err(error) if error.is_unauthorized() => {
            return Err(MqttError::unavailable(
                "the gateway's Kafka user lacks Describe on the cluster, which it needs to read \
                 the MQTT rules",
            ));
        }
        Err(error) => return Err(MqttError::unavailable(error)),
    };
    Ok(Loaded {
        rules,
        watch: identity.watch(&client, &[Subject::MQTT_RULES]),
    })
}
