//! The share group that a receiver joins, and the names of subscriptions.
//!
//! JMS identifies a subscription by a client ID and a name, which Qpid JMS sends as the container
//! ID and the link's name. The links of a shared subscription add a suffix to the name, with a
//! number that makes them unique, and with `global` if the application has set no client ID:
//!
//! | Container ID | Link | Group |
//! |---|---|---|
//! | `billing` | `orders`, `orders\|2` | `amqp.billing:orders` |
//! | any | `orders\|global`, `orders\|global2` | `amqp.:orders` |
//! | `billing` | `orders\|volatile1` | `amqp.billing:orders:volatile` |
//!
//! No topic has a `:` in its name, so these never are the groups of queues.

use std::sync::Arc;

use super::{GROUP_BYTES_MAX, GROUP_PREFIX};
use crate::error::{Failure, Result};

/// The name of a link, which is unique within its container.
#[derive(Clone, Copy, Default)]
pub(crate) struct LinkName<'a> {
    pub(crate) container_id: &'a str,
    pub(crate) link: &'a str,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GroupKind {
    /// A queue, which starts at the beginning of its topic and is never deleted.
    Queue,
    /// A subscription that lasts until a client unsubscribes.
    Durable,
    /// A shared subscription that ends with its last receiver.
    Volatile,
}

/// The share group of a queue or a subscription.
pub(crate) struct Group {
    pub(crate) id: Arc<str>,
    pub(crate) kind: GroupKind,
}

/// Escapes the separator of a group name's parts, so that different parts give different names.
fn escape(part: &str) -> String {
    part.replace('%', "%25").replace(':', "%3A")
}

impl Group {
    /// Returns the group of the subscription with exactly this name.
    pub(super) fn of_subscription(name: LinkName<'_>, kind: GroupKind) -> Result<Self> {
        let client = escape(name.container_id);
        let mut id = format!("{GROUP_PREFIX}{client}:{}", escape(name.link));
        if kind == GroupKind::Volatile {
            id.push_str(":volatile");
        }

        if id.len() > GROUP_BYTES_MAX {
            return Err(Failure::invalid(format!(
                "the subscription's group would have a name of {} bytes, and the limit is \
                 {GROUP_BYTES_MAX}; shorten the client ID or the subscription's name",
                id.len()
            )));
        }
        Ok(Self {
            id: id.into(),
            kind,
        })
    }

    /// Returns the group of a shared subscription, whose link's name may have a suffix.
    pub(super) fn of_shared_subscription(mut name: LinkName<'_>, is_durable: bool) -> Result<Self> {
        if let Some((subscription, suffix)) = name.link.split_once('|') {
            name.link = subscription;
            if suffix.starts_with("global") {
                name.container_id = "";
            }
        }

        let kind = if is_durable {
            GroupKind::Durable
        } else {
            GroupKind::Volatile
        };
        Self::of_subscription(name, kind)
    }

    /// Returns the group of the durable subscription that a link without a source refers to.
    pub(super) fn to_unsubscribe(name: LinkName<'_>) -> Result<Self> {
        if name.link.ends_with("|global") {
            let is_durable = true;
            return Self::of_shared_subscription(name, is_durable);
        }
        Self::of_subscription(name, GroupKind::Durable)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_of_one_subscription_and_no_others_share_a_group() {
        let rows = [
            ("c", "s", true, "amqp.c:s"),
            ("c", "s|2", true, "amqp.c:s"),
            ("c", "s|global", true, "amqp.:s"),
            ("d", "s|global2", true, "amqp.:s"),
            ("c", "s|volatile1", false, "amqp.c:s:volatile"),
            ("c", "s|global-volatile1", false, "amqp.:s:volatile"),
            ("c", "s:volatile", true, "amqp.c:s%3Avolatile"),
            ("c:s", "%3A", true, "amqp.c%3As:%253A"),
        ];
        for (container_id, link, is_durable, expected) in rows {
            let name = LinkName { container_id, link };
            let group = Group::of_shared_subscription(name, is_durable).unwrap();
            assert_eq!(&*group.id, expected);
        }
    }
}
