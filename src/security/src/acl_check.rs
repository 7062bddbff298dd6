//! Finds the ACLs that cannot match what their author meant.
//!
//! Kafka stores any ACL, and compares its fields exactly. A DENY on the literal topic `shop-*`, or
//! for `user:bob`, therefore looks like protection and denies nothing. There are two checks:
//!
//! - [`Acl::check_matchable`] finds the ACLs that no request can match. The broker uses it.
//! - [`Acl::check_input`] also finds likely slips in group and transactional IDs, which may contain
//!   any character. The command line and the console use it.
//!
//! Neither applies to ACLs that are loaded, deleted or copied by a link.

use std::net::IpAddr;

use crate::acl::{ANY_NAME, Acl, NamePattern, Operation, ResourceType};
use crate::escape::is_unsafe;
use crate::mqtt_rule::MqttRuleError;

/// The maximum length of a topic name.
const TOPIC_NAME_BYTES_MAX: usize = 249;

/// The reason why an ACL would not match. Values are quoted with their invisible characters escaped.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AclError {
    /// The principal is neither a user nor a role.
    #[error(
        "the principal {0:?} is not User:NAME or Role:NAME, in exactly that case. An OAuth group \
         needs a role"
    )]
    PrincipalType(String),
    /// The principal has a wildcard, or is a list.
    #[error("the principal {0:?} must be one whole name, or User:* for all users")]
    PrincipalPattern(String),
    /// The principal is a certificate's subject in another notation than RFC 2253's.
    #[error("the principal {0:?} has spaces around `,` or `=`: write a subject as CN=a,O=b")]
    SubjectSpacing(String),
    /// A name has a character that its author probably cannot see.
    #[error("{0:?} begins or ends with a space, or has an invisible character")]
    Invisible(String),
    /// The host is not an address from which a client can connect.
    #[error(
        "the host {0:?} must be one client's IP address, or * for all. Host names, ports, ranges \
         and IPv4-mapped addresses never match"
    )]
    Host(String),
    /// No request checks this operation on this type of resource.
    #[error("the resource type {} has no such operation as {}", .0.name(), .1.name())]
    Operation(ResourceType, Operation),
    /// A prefix ends with `*`.
    #[error("the prefix {0:?} must not end with *. The literal name * matches all names")]
    StarInPrefix(String),
    /// A literal name ends with `*`, as if it were a prefix.
    #[error(
        "the * in the literal name {0:?} is not a wildcard: use the pattern type prefixed, without \
         the *"
    )]
    StarInLiteral(String),
    /// No topic can have this name or prefix.
    #[error(
        "no Kafka topic can have the name {0:?}, only up to 249 ASCII letters, digits, `.`, `_` and \
         `-`. Write an MQTT topic filter as mqtt:FILTER, and the `:` of a Redis key as --x3A"
    )]
    TopicName(String),
    /// The name of a User resource is not a principal.
    #[error("a USER resource is named User:NAME, not {0:?}")]
    UserResource(String),
    /// The ACL is an invalid MQTT rule.
    #[error(transparent)]
    MqttRule(#[from] MqttRuleError),
}

impl Acl {
    /// Checks that a request can match this ACL.
    ///
    /// # Errors
    /// The first field that cannot match.
    pub fn check_matchable(&self) -> Result<(), AclError> {
        check_principal(&self.principal)?;
        check_host(&self.host)?;
        if self.mqtt_filter().is_some() {
            return Ok(self.check_mqtt_rule()?);
        }

        // DeleteTopics accepts Delete on the cluster, although Kafka does not list that operation.
        let has_operation = self.operation == Operation::All
            || self.resource.operations().contains(&self.operation)
            || (self.resource == ResourceType::Cluster && self.operation == Operation::Delete);
        if !has_operation {
            return Err(AclError::Operation(self.resource, self.operation));
        }

        if &*self.name == ANY_NAME {
            return self.check_final_star();
        }
        match self.resource {
            ResourceType::Topic => self.check_topic_name(),
            ResourceType::User => self.check_user_resource(),
            _ => Ok(()),
        }
    }

    /// Checks an ACL that a person has typed. It must be matchable, and its resource name must not
    /// look like a slip.
    ///
    /// # Errors
    /// The first mistake. [`AclError::StarInLiteral`] is the last one that is looked for.
    pub fn check_input(&self) -> Result<(), AclError> {
        self.check_matchable()?;
        check_visible(&self.name)?;
        self.check_final_star()
    }

    /// Rejects a name that ends with `*`, other than the wildcard.
    fn check_final_star(&self) -> Result<(), AclError> {
        let name = &*self.name;
        if !name.ends_with('*') {
            return Ok(());
        }
        match self.pattern {
            NamePattern::Literal if name == ANY_NAME => Ok(()),
            NamePattern::Literal => Err(AclError::StarInLiteral(name.to_owned())),
            NamePattern::Prefixed => Err(AclError::StarInPrefix(name.to_owned())),
        }
    }

    fn check_topic_name(&self) -> Result<(), AclError> {
        let name = &*self.name;
        check_visible(name)?;
        self.check_final_star()?;

        let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        let is_dots = self.pattern == NamePattern::Literal && matches!(name, "." | "..");
        if is_dots || name.len() > TOPIC_NAME_BYTES_MAX || !name.bytes().all(is_legal) {
            return Err(AclError::TopicName(name.to_owned()));
        }
        Ok(())
    }

    fn check_user_resource(&self) -> Result<(), AclError> {
        let name = &*self.name;
        self.check_final_star()?;
        if self.pattern == NamePattern::Prefixed && "User:".starts_with(name) {
            return Ok(());
        }
        if !name.starts_with("User:") {
            return Err(AclError::UserResource(name.to_owned()));
        }
        check_principal(name)
    }
}

fn check_principal(principal: &str) -> Result<(), AclError> {
    if principal == "User:*" {
        return Ok(());
    }

    check_visible(principal)?;
    let name = match principal.split_once(':') {
        Some(("User" | "Role", name)) if !name.is_empty() && !name.starts_with("User:") => name,
        _ => return Err(AclError::PrincipalType(principal.to_owned())),
    };
    check_visible(name)?;

    // A certificate's subject has commas, and may be for a wildcard domain: `CN=*.example.com,O=a`.
    let is_subject = name.contains('=');
    if name.replace("*.", "").contains('*') || (name.contains(',') && !is_subject) {
        return Err(AclError::PrincipalPattern(principal.to_owned()));
    }

    // An escaped comma is part of a value, as in `O=Example\, Inc.`.
    if is_subject && (name.replace("\\,", "").contains(", ") || name.contains(" = ")) {
        return Err(AclError::SubjectSpacing(principal.to_owned()));
    }
    Ok(())
}

fn check_host(host: &str) -> Result<(), AclError> {
    // The authorizer compares with the client's canonical address.
    let is_client = |address: IpAddr| {
        address == address.to_canonical() && !address.is_unspecified() && !address.is_multicast()
    };
    if host == ANY_NAME || host.parse().is_ok_and(is_client) {
        Ok(())
    } else {
        Err(AclError::Host(host.to_owned()))
    }
}

fn check_visible(name: &str) -> Result<(), AclError> {
    if name.trim() != name || name.contains(is_invisible) {
        return Err(AclError::Invisible(name.to_owned()));
    }
    Ok(())
}

/// Returns whether a character is displayed as nothing, or as a space without being one.
fn is_invisible(character: char) -> bool {
    is_unsafe(character)
        || (character.is_whitespace() && character != ' ')
        || matches!(
            character,
            '\u{ad}'
                | '\u{34f}'
                | '\u{180e}'
                | '\u{200b}'..='\u{200d}'
                | '\u{2060}'..='\u{206f}'
                | '\u{3164}'
                | '\u{fe00}'..='\u{fe0f}'
                | '\u{feff}'
                | '\u{e0000}'..='\u{e0fff}'
        )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acl::NamePattern::{Literal, Prefixed};
    use crate::acl::Permission;
    use crate::acl::ResourceType::{Cluster, Group, Topic, TransactionalId, User};

    fn on(resource: ResourceType, pattern: NamePattern, name: &str) -> Acl {
        Acl {
            resource,
            pattern,
            name: name.into(),
            principal: "User:bob".into(),
            host: "*".into(),
            operation: Operation::All,
            permission: Permission::Deny,
        }
    }

    fn of(principal: &str) -> Acl {
        Acl {
            principal: principal.into(),
            ..on(Topic, Literal, "orders")
        }
    }

    fn from(host: &str) -> Acl {
        Acl {
            host: host.into(),
            ..on(Topic, Literal, "orders")
        }
    }

    fn to(operation: Operation, resource: ResourceType) -> Acl {
        Acl {
            operation,
            ..on(resource, Literal, "kafka-cluster")
        }
    }

    #[test]
    fn accepts_acls_that_can_match() {
        for acl in [
            on(Topic, Literal, "*"),
            on(Topic, Prefixed, "."),
            on(Topic, Literal, "mqtt:living room/%u/#"),
            on(Group, Literal, "my *big* gruppé"),
            on(TransactionalId, Prefixed, "app:1/"),
            on(User, Literal, "User:alice"),
            on(User, Prefixed, "User:"),
            of("User:*"),
            of("Role:on call"),
            of("User:system:serviceaccount:shop"),
            of(r"User:CN=*.example.com,O=Example\, Inc."),
            from("10.0.0.1"),
            from("0:0:0:0:0:0:0:1"),
            to(Operation::Delete, Cluster),
        ] {
            assert_eq!(acl.check_input(), Ok(()), "{acl:?}");
        }
    }

    #[test]
    fn rejects_acls_that_cannot_match_and_names_the_cause() {
        for (acl, cause) in [
            (on(Topic, Literal, "shop-*"), "not a wildcard"),
            (on(Topic, Prefixed, "shop-*"), "must not end with *"),
            (on(Group, Prefixed, "*"), "must not end with *"),
            (on(Topic, Literal, "*-archive"), "no Kafka topic"),
            (on(Topic, Literal, "a,b"), "no Kafka topic"),
            (on(Topic, Literal, ".."), "no Kafka topic"),
            (on(Topic, Prefixed, &"a".repeat(250)), "no Kafka topic"),
            (on(Topic, Literal, "orders "), "a space"),
            (on(Topic, Literal, "or\u{200b}ders"), r"or\u{200b}ders"),
            (on(Topic, Literal, "mqtt:a+"), "topic filter"),
            (on(User, Literal, "alice"), "USER resource"),
            (on(User, Literal, "User:*"), "not a wildcard"),
            (of("user:bob"), "exactly that case"),
            (of("Group:devs"), "needs a role"),
            (of("User:"), "not User:NAME"),
            (of("User:User:bob"), "not User:NAME"),
            (of("User: bob"), "a space"),
            (of("\u{feff}User:bob"), "invisible"),
            (of("User:svc-*"), "whole name"),
            (of("Role:*"), "whole name"),
            (of("User:alice,bob"), "whole name"),
            (of("User:CN=a, O=b"), "CN=a,O=b"),
            (from("localhost"), "IP address"),
            (from("10.0.0.0/8"), "IP address"),
            (from("0.0.0.0"), "IP address"),
            (from("::ffff:10.0.0.1"), "IP address"),
            (from(""), "IP address"),
            (to(Operation::Write, Group), "no such operation"),
            (to(Operation::Read, Cluster), "no such operation"),
        ] {
            let message = acl.check_matchable().unwrap_err().to_string();
            assert!(message.contains(cause), "{acl:?}: {message}");
        }
    }

    #[test]
    fn odd_ids_can_match_but_are_rejected_as_input() {
        for acl in [
            on(Group, Literal, "shop-*"),
            on(Group, Prefixed, "shop-*"),
            on(Group, Literal, "billing "),
            on(TransactionalId, Literal, "a\u{a0}b"),
            on(Topic, Literal, "mqtt:a/b "),
        ] {
            assert_eq!(acl.check_matchable(), Ok(()), "{acl:?}");
            assert!(acl.check_input().is_err(), "{acl:?}");
        }
    }
}
