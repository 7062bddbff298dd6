//! The decisions about one MQTT client's permissions, without I/O.
//!
//! Two things can allow a client to publish or subscribe. A *rule* does so for the names that match
//! its filter, such as `devices/%u/#`, and means nothing outside this gateway. A *grant* is Read or
//! Write on the Kafka topic of a route, and covers all names of that route. A rule that denies
//! overrides both.
//!
//! ```text
//!   allow subscribe devices/%u/#        for the user `pump7`:
//!   deny  subscribe devices/+/keys        devices/pump7/#      granted, without devices/pump7/keys
//!                                         devices/+/status     rejected: broader than the rule
//! ```
//!
//! A subscription must lie within one rule. Granting `#` and filtering, as Mosquitto does, would
//! match every message of the fleet for each such device, and would hide a wrong filter.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tailwater_client::{AclHosts, MqttRules};
use tailwater_feed::{Routes, covers, overlaps};
use tailwater_security::{
    Acl, CLIENT_ID_PLACEHOLDER, Operation, Permission, Principal, USER_PLACEHOLDER, roles_of,
};

use crate::error::{MqttError, Result};
use crate::session::Filter;

/// The beginning of the rules that allow or deny joining a shared subscription.
const SHARE_PREFIX: &str = "$share/";

/// Returns whether a name is reserved for the server. A client can neither publish to it, nor
/// receive what another protocol has written to it.
fn is_system_name(name: &str) -> bool {
    name.split('/').next() == Some("$SYS")
}

/// Returns whether a Mosquitto bridge with this client ID reports its state under `name`. It does
/// so by default, and cannot connect if that is rejected, so such messages and wills are discarded.
pub(crate) fn is_bridge_state(name: &str, client_id: &str) -> bool {
    let rest = name.strip_prefix("$SYS/broker/connection/");
    rest.and_then(|rest| rest.strip_suffix("/state")) == Some(client_id)
}

/// A client, as far as rules can tell it from others. The client ID is not part of it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Requester {
    user: Arc<str>,
    /// The user's roles, as `Role:NAME`.
    roles: Vec<Arc<str>>,
    address: IpAddr,
}

/// The reason why a will was accepted. It is stored with the will, which is checked again when it
/// is due.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct WillAuthorization {
    requester: Requester,
    /// Whether the user could write to the Kafka topic, and so needs no rule.
    has_grant: bool,
}

#[cfg(test)]
impl WillAuthorization {
    pub(crate) fn granted() -> Self {
        Self {
            requester: Requester {
                user: "user".into(),
                roles: Vec::new(),
                address: std::net::Ipv4Addr::LOCALHOST.into(),
            },
            has_grant: true,
        }
    }
}

/// The rules of all users.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct RuleTable {
    by_principal: HashMap<Arc<str>, Vec<Acl>>,
    roles: BTreeMap<String, Vec<String>>,
}

impl RuleTable {
    pub(super) fn new(rules: MqttRules) -> Self {
        let mut by_principal = HashMap::<_, Vec<Acl>>::new();
        for acl in rules.acls {
            let principal = Arc::clone(&acl.principal);
            by_principal.entry(principal).or_default().push(acl);
        }
        Self {
            by_principal,
            roles: rules.roles,
        }
    }

    /// Returns whether the rules still allow a will to `name`.
    pub(crate) fn allows_will(
        &self,
        authorization: &WillAuthorization,
        client_id: &str,
        name: &str,
    ) -> bool {
        let rules = self.rules_of(&authorization.requester, client_id).publish;
        !rules.denies(name) && (authorization.has_grant || rules.allows(name))
    }

    /// Returns the rules that apply to a client, with their placeholders replaced.
    fn rules_of(&self, requester: &Requester, client_id: &str) -> ClientRules {
        let user = format!("User:{}", requester.user);
        let roles = requester.roles.iter().map(|role| &**role);
        let principals = [user.as_str(), "User:*"].into_iter().chain(roles);

        let mut rules = ClientRules::default();
        for acl in principals
            .filter_map(|principal| self.by_principal.get(principal))
            .flatten()
        {
            if &*acl.host == "*" || acl.host.parse() == Ok(requester.address.to_canonical()) {
                rules.add(acl, &requester.user, client_id);
            }
        }
        rules
    }
}

/// The filters that allow and deny one operation.
#[derive(Debug, Default)]
struct Filters {
    allowed: Vec<String>,
    denied: Vec<String>,
}

impl Filters {
    fn add(&mut self, permission: Permission, filter: &str) {
        match permission {
            Permission::Allow => self.allowed.push(filter.to_owned()),
            Permission::Deny => self.denied.push(filter.to_owned()),
        }
    }

    /// Returns whether one rule allows all names that a name or filter stands for. As in a
    /// subscription, a wildcard does not match a `$` at the start.
    fn allows(&self, pattern: &str) -> bool {
        self.allowed.iter().any(|rule| {
            let is_hidden = pattern.starts_with('$') && rule.starts_with(['+', '#']);
            !is_hidden && covers(rule, pattern)
        })
    }

    /// Returns whether one rule denies all names that a name or filter stands for.
    fn denies(&self, pattern: &str) -> bool {
        self.denied.iter().any(|rule| covers(rule, pattern))
    }

    fn denies_any_of(&self, filter: &str) -> bool {
        self.denied.iter().any(|rule| overlaps(rule, filter))
    }

    fn allows_anything(&self) -> bool {
        self.allowed.iter().any(|rule| !self.denies(rule))
    }
}

/// The rules of one client.
#[derive(Debug, Default)]
struct ClientRules {
    publish: Filters,
    subscribe: Filters,
    /// The rules that begin with [`SHARE_PREFIX`].
    share: Filters,
}

impl ClientRules {
    /// Adds a rule. A rule that cannot be applied as it is written allows nothing, or denies
    /// everything that it might mean.
    fn add(&mut self, acl: &Acl, user: &str, client_id: &str) {
        let expansion = match acl.mqtt_filter() {
            Some(filter) if acl.check_mqtt_rule().is_ok() => expand(filter, user, client_id),
            _ => Expansion::Within("#".to_owned()),
        };
        let filter = match (expansion, acl.permission) {
            (Expansion::Exact(filter), _) | (Expansion::Within(filter), Permission::Deny) => filter,
            (Expansion::Within(_), Permission::Allow) => return,
        };

        if matches!(acl.operation, Operation::Read | Operation::All) {
            if filter.starts_with(SHARE_PREFIX) {
                self.share.add(acl.permission, &filter);
            } else {
                self.subscribe.add(acl.permission, &filter);
            }
        }
        if matches!(acl.operation, Operation::Write | Operation::All) {
            self.publish.add(acl.permission, &filter);
        }
    }
}

/// A rule's filter without placeholders.
enum Expansion {
    Exact(String),
    /// A placeholder's value is not one level. The filter has `#` in place of the rest.
    Within(String),
}

/// Replaces the placeholders in a rule's filter. A value such as `pump7/keys` or `#` would reach
/// the names of other users, and a first level such as `$share` would change the rule's meaning.
fn expand(filter: &str, user: &str, client_id: &str) -> Expansion {
    let mut levels = Vec::new();
    for level in filter.split('/') {
        let value = match level {
            USER_PLACEHOLDER => user,
            CLIENT_ID_PLACEHOLDER => client_id,
            _ => {
                levels.push(level);
                continue;
            }
        };

        let is_reserved = levels.is_empty() && value.starts_with('$');
        if is_reserved || value.contains(['/', '+', '#']) {
            levels.push("#");
            return Expansion::Within(levels.join("/"));
        }
        levels.push(value);
    }
    Expansion::Exact(levels.join("/"))
}

/// What the broker has said about a user's credentials.
#[derive(Debug, PartialEq)]
pub(super) struct Grants {
    pub(super) principal: Principal,
    /// The topics of the routes that the user may read and write.
    pub(super) readable: Vec<Arc<str>>,
    pub(super) writable: Vec<Arc<str>>,
    /// The addresses for which these grants do not hold. A device at such an address gets its own
    /// grants when it connects again.
    pub(super) excluded_hosts: Arc<AclHosts>,
}

impl Grants {
    /// Creates the grants of a user who may use no Kafka topic.
    pub(super) fn none(principal: Principal) -> Self {
        Self {
            principal,
            readable: Vec::new(),
            writable: Vec::new(),
            excluded_hosts: Arc::default(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.readable.is_empty() && self.writable.is_empty()
    }
}

/// The permissions of one client.
#[derive(Debug)]
pub(super) struct Policy {
    requester: Requester,
    rules: ClientRules,
    grants: Arc<Grants>,
}

impl Policy {
    pub(super) fn new(
        table: &RuleTable,
        grants: Arc<Grants>,
        client_id: &str,
        address: IpAddr,
    ) -> Self {
        let requester = Requester {
            user: grants.principal.name().into(),
            roles: roles_of(&grants.principal, &table.roles),
            address,
        };
        Self {
            rules: table.rules_of(&requester, client_id),
            requester,
            grants,
        }
    }

    /// Fails if the client may do nothing. It could otherwise still store sessions.
    pub(super) fn check_connect(&self) -> Result<()> {
        let may_use = |rules: &Filters, topics: &[Arc<str>]| {
            rules.allows_anything() || !topics.is_empty() && !rules.denies("#")
        };
        if may_use(&self.rules.publish, &self.grants.writable)
            || may_use(&self.rules.subscribe, &self.grants.readable)
        {
            return Ok(());
        }
        Err(MqttError::NotAuthorized(
            "connecting requires an MQTT rule that applies to this user name and client ID, or \
             Read or Write on the Kafka topic of a route",
        ))
    }

    /// Returns the Kafka topic of a name to which the client may publish.
    pub(super) fn check_publish(&self, routes: &Routes, name: &str) -> Result<Arc<str>> {
        if is_system_name(name) {
            return Err(MqttError::NotAuthorized("$SYS is reserved for the server"));
        }
        if self.rules.publish.denies(name) {
            return Err(MqttError::NotAuthorized("an MQTT rule denies the topic"));
        }

        let topic = routes.topic_of(name).ok_or(MqttError::InvalidName)?;
        if self.grants.writable.contains(topic) || self.rules.publish.allows(name) {
            return Ok(Arc::clone(topic));
        }
        Err(MqttError::NotAuthorized(
            "publishing requires an MQTT rule for the topic, or Write on its route's Kafka topic",
        ))
    }

    /// Returns what is stored with a will to the Kafka topic `topic`.
    pub(super) fn will_authorization(&self, topic: &Arc<str>) -> WillAuthorization {
        WillAuthorization {
            requester: self.requester.clone(),
            has_grant: self.grants.writable.contains(topic),
        }
    }

    /// Returns the Kafka topics of a filter to which the client may subscribe. Rules can still deny
    /// some of its messages.
    pub(super) fn check_subscribe(&self, routes: &Routes, pattern: &str) -> Result<Vec<Arc<str>>> {
        if self.rules.subscribe.denies(pattern) {
            return Err(MqttError::NotAuthorized("an MQTT rule denies the filter"));
        }

        let topics = routes.topics_of(pattern);
        let is_readable = |topic: &Arc<str>| self.grants.readable.contains(topic);
        if topics.iter().all(is_readable) || self.rules.subscribe.allows(pattern) {
            return Ok(topics);
        }
        Err(MqttError::NotAuthorized(
            "subscribing requires an MQTT rule that covers the whole filter, or Read on the Kafka \
             topics of all routes that the filter overlaps",
        ))
    }

    /// Returns whether a rule lets the client join a shared subscription. If none does, the broker
    /// decides. Fails if a rule denies any of its messages, which the client would take from the
    /// other members.
    pub(super) fn check_share(&self, filter: &Filter) -> Result<bool> {
        let rules = &self.rules;
        if rules.share.denies_any_of(filter.text())
            || rules.subscribe.denies_any_of(filter.pattern())
        {
            return Err(MqttError::NotAuthorized(
                "an MQTT rule denies a part of the shared subscription",
            ));
        }
        Ok(rules.share.allows(filter.text()))
    }

    /// Returns whether the client may get a message with this name.
    pub(super) fn may_receive(&self, routes: &Routes, name: &str) -> bool {
        if is_system_name(name) || self.rules.subscribe.denies(name) {
            return false;
        }
        self.rules.subscribe.allows(name)
            || routes
                .topic_of(name)
                .is_some_and(|topic| self.grants.readable.contains(topic))
    }
}

#[cfg(test)]
mod tests;
