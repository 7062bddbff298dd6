//! *MQTT rules*: the ACLs that allow or deny the topics of the MQTT gateway.
//!
//! A rule is stored as a literal topic ACL whose name is `mqtt:` and an MQTT topic filter, such as
//! `mqtt:devices/%u/#`. No Kafka topic can have a colon in its name, so a rule grants nothing
//! outside the gateway. A resource type of its own would break Kafka's tools, which fail on a
//! DescribeAcls response with an unknown type.

use crate::acl::{Acl, NamePattern, Operation, ResourceType};

/// The beginning of an MQTT rule's resource name.
pub const MQTT_RULE_PREFIX: &str = "mqtt:";
/// The level of a rule's filter that stands for the user's name.
pub const USER_PLACEHOLDER: &str = "%u";
/// The level of a rule's filter that stands for the client ID.
pub const CLIENT_ID_PLACEHOLDER: &str = "%c";

/// The reason why an ACL is not a valid MQTT rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MqttRuleError {
    /// The ACL has the prefixed pattern type, or its filter ends with `*`.
    #[error("an MQTT rule has no prefixes and no *: use /# for all further levels")]
    Prefixed,
    /// The operation is not Read, Write or All.
    #[error("the operations of an MQTT rule are publish (write), subscribe (read) and all")]
    Operation,
    /// The filter is invalid (MQTT 5, section 4.7).
    #[error("an MQTT rule needs a topic filter, in which + is a whole level and # the last level")]
    Filter,
    /// A placeholder is only a part of a level. With `%u-%c`, two users could get the same level.
    #[error("%u and %c must be whole levels of an MQTT rule, as in devices/%u/#")]
    Placeholder,
}

impl Acl {
    /// Returns the topic filter if this ACL is an MQTT rule, whether or not it is valid.
    pub fn mqtt_filter(&self) -> Option<&str> {
        if self.resource != ResourceType::Topic {
            return None;
        }
        self.name.strip_prefix(MQTT_RULE_PREFIX)
    }

    /// Checks an MQTT rule. Every other ACL passes.
    ///
    /// # Errors
    /// The gateway could not apply the rule as it is written.
    pub fn check_mqtt_rule(&self) -> Result<(), MqttRuleError> {
        let Some(filter) = self.mqtt_filter() else {
            return Ok(());
        };
        if self.pattern == NamePattern::Prefixed || filter.ends_with('*') {
            return Err(MqttRuleError::Prefixed);
        }
        if !matches!(
            self.operation,
            Operation::Read | Operation::Write | Operation::All
        ) {
            return Err(MqttRuleError::Operation);
        }
        if filter.is_empty() || filter.contains('\0') {
            return Err(MqttRuleError::Filter);
        }

        let mut levels = filter.split('/').peekable();
        while let Some(level) = levels.next() {
            let is_wildcard = level == "+" || level == "#" && levels.peek().is_none();
            if !is_wildcard && level.contains(['+', '#']) {
                return Err(MqttRuleError::Filter);
            }
            for placeholder in [USER_PLACEHOLDER, CLIENT_ID_PLACEHOLDER] {
                if level != placeholder && level.contains(placeholder) {
                    return Err(MqttRuleError::Placeholder);
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acl::Permission;

    #[test]
    fn only_rules_that_the_gateway_can_apply_are_valid() {
        for (name, expected) in [
            ("orders-+", Ok(())),
            ("mqtt:#", Ok(())),
            ("mqtt:devices/%u/%c/+//100%/#", Ok(())),
            ("mqtt:", Err(MqttRuleError::Filter)),
            ("mqtt:a/#/b", Err(MqttRuleError::Filter)),
            ("mqtt:a+", Err(MqttRuleError::Filter)),
            ("mqtt:a/*", Err(MqttRuleError::Prefixed)),
            ("mqtt:a/%u-%c", Err(MqttRuleError::Placeholder)),
        ] {
            let acl = Acl {
                resource: ResourceType::Topic,
                pattern: NamePattern::Literal,
                name: name.into(),
                principal: "User:*".into(),
                host: "*".into(),
                operation: Operation::Read,
                permission: Permission::Allow,
            };
            assert_eq!(acl.check_mqtt_rule(), expected, "{name}");
        }
    }
}
