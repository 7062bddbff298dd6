//! The *reserved* names: the topics, groups and transactional IDs that Tailwater's services and
//! jobs keep for themselves.
//!
//! The services trust what they read there, and it can reveal records that a reader is denied. A
//! name is reserved by its beginning, so a new kind of state needs no change here:
//!
//! ```text
//!   _tailwater_jobs                                 a topic of a service
//!   ^^^^^^^^^^
//!   tailwater-mqtt.workers.9f3c                     a group or a transactional ID
//!   ^^^^^^^^^^
//!   _tailwater-state-totals..3f2a9c1e..by.alice     state that is kept with Alice's credentials
//!   ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
//! ```
//!
//! An ACL allows an operation on a reserved name only if the ACL spells out the marked part, the
//! *stem*. A wildcard or a shorter prefix counts only for the name's *owner*, which follows
//! `..by.`, and for a principal with Alter on the cluster, who could create the missing ACL anyway.
//!
//! The schema registry's `_schemas` is reserved too. It keeps the name that other registries use.

use std::fmt::Write as _;

use crate::acl::{Acl, Operation, ResourceType};

/// The beginning of the reserved names of all resource types.
const PREFIX: &str = "_tailwater";
/// Another beginning for groups and transactional IDs, which have no custom of marking internal
/// names with an underscore.
const ID_PREFIX: &str = "tailwater-";
const SCHEMAS_TOPIC: &str = "_schemas";

/// The text before a name's owner. The owner ends at the next `.`, or with the name.
const OWNER_MARK: &str = "..by.";
/// The longest escaped user name. With it, the topics of a job have fewer than 249 bytes.
const ESCAPED_USER_BYTES_MAX: usize = 100;

/// The facts about a reserved name that decide which ACLs count for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReservedName<'a> {
    stem_bytes: usize,
    /// The owner's name, as [`escape_user`] returns it.
    owner: Option<&'a str>,
}

impl<'a> ReservedName<'a> {
    /// Returns `None` unless the name is reserved.
    pub fn parse(resource: ResourceType, name: &'a str) -> Option<Self> {
        let prefix_bytes = match resource {
            ResourceType::Topic => topic_prefix_bytes(name)?,
            ResourceType::Group | ResourceType::TransactionalId => [PREFIX, ID_PREFIX]
                .into_iter()
                .find(|prefix| name.starts_with(prefix))?
                .len(),
            _ => return None,
        };

        // A group has no owner. MQTT clients choose a part of their groups' names, and could
        // otherwise take a group from the gateway.
        if resource != ResourceType::Group
            && let Some((before, after)) = name.rsplit_once(OWNER_MARK)
        {
            let owner = after.split_once('.').map_or(after, |(owner, _)| owner);
            return Some(Self {
                stem_bytes: before.len() + OWNER_MARK.len() + owner.len(),
                owner: Some(owner),
            });
        }

        Some(Self {
            stem_bytes: prefix_bytes,
            owner: None,
        })
    }

    /// Returns the length of the shortest ACL name that can allow `operation` to a user other than
    /// the owner and the administrators. Any ACL can allow describing a name without an owner, so
    /// that monitoring sees the services' topics.
    pub(crate) fn acl_bytes_min(self, operation: Operation) -> usize {
        let describes = matches!(operation, Operation::Describe | Operation::DescribeConfigs);
        if describes && self.owner.is_none() {
            0
        } else {
            self.stem_bytes
        }
    }

    /// Returns whether an ACL that matches this name is specific enough to allow `operation` to any
    /// user.
    pub fn accepts(self, acl: &Acl, operation: Operation) -> bool {
        acl.name.len() >= self.acl_bytes_min(operation)
    }

    pub(crate) fn is_owned_by(self, user: &str) -> bool {
        self.owner.is_some_and(|owner| owner == escape_user(user))
    }
}

/// Returns the length of the part that makes a topic's name reserved.
fn topic_prefix_bytes(name: &str) -> Option<usize> {
    // Topic names collide if they differ only in `.` versus `_`, so creating `.schemas` would keep
    // the registry from creating `_schemas`.
    let rest = name.strip_prefix(['_', '.'])?;
    if rest.starts_with(&PREFIX[1..]) {
        Some(PREFIX.len())
    } else if rest == &SCHEMAS_TOPIC[1..] {
        Some(SCHEMAS_TOPIC.len())
    } else {
        None
    }
}

/// Returns whether a topic's name is reserved. Listings show such a topic as internal.
pub fn is_reserved_topic(name: &str) -> bool {
    topic_prefix_bytes(name).is_some()
}

/// Returns the reserved `name` of a topic or a transactional ID with `user` as its owner. Whatever
/// is appended to the result must begin with a `.`.
///
/// ```
/// let topic = tailwater_security::owned_name("_tailwater_idempotency", "app_1");
/// assert_eq!(topic, "_tailwater_idempotency..by.app-5f1");
/// ```
pub fn owned_name(name: &str, user: &str) -> String {
    format!("{name}{OWNER_MARK}{}", escape_user(user))
}

/// Returns a distinct text for each user name, with only letters, digits and `-`.
pub fn escape_user(user: &str) -> String {
    let mut escaped = String::new();
    for byte in user.bytes() {
        if byte.is_ascii_alphanumeric() {
            escaped.push(char::from(byte));
        } else {
            _ = write!(escaped, "-{byte:02x}");
        }
    }

    // Use a hash if the name would be too long for a topic. No escaped name starts with `--`.
    if escaped.len() > ESCAPED_USER_BYTES_MAX {
        "--".clone_into(&mut escaped);
        for byte in ring::digest::digest(&ring::digest::SHA256, user.as_bytes()).as_ref() {
            _ = write!(escaped, "{byte:02x}");
        }
    }
    escaped
}

#[cfg(test)]
mod tests;
