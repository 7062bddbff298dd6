//! The mapping between the names of a link's topics on its source and in this cluster.
//!
//! A prefix lets one cluster mirror topics of the same name from several sources. The link that
//! reverses a switchover has the prefix on its other side:
//!
//! ```text
//!   cluster east                                           the merged cluster
//!   orders   ---- link with topic.prefix=east. ---------->  east.orders
//!   orders   <--- link with source.topic.prefix=east. ----  east.orders
//! ```
//!
//! A name without its prefix, `orders` here, is the *base name*. Reserved topics such as `_schemas`
//! never get a prefix, because the services find them by name.

use serde::{Deserialize, Serialize};
use tailwater_security::is_reserved_topic;

use crate::check_topic_name;

/// The link key with the prefix of the local names.
pub const TOPIC_PREFIX_CONFIG: &str = "topic.prefix";
/// The link key with the prefix of the source's names.
pub const SOURCE_PREFIX_CONFIG: &str = "source.topic.prefix";

/// The prefixes that a link's topics have on each side. Either may be empty.
///
/// ```
/// use tailwater_metadata::link::TopicPrefixes;
///
/// let prefixes = TopicPrefixes {
///     local: "east.".to_owned(),
///     source: String::new(),
/// };
/// assert_eq!(prefixes.local_name("orders").as_deref(), Some("east.orders"));
/// assert_eq!(prefixes.source_name("east.orders"), "orders");
/// assert_eq!(prefixes.reversed().local_name("west.orders"), None);
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TopicPrefixes {
    /// The prefix in the cluster that has the link.
    pub local: String,
    /// The prefix on the source. The link ignores the source's other topics.
    pub source: String,
}

impl TopicPrefixes {
    /// Returns whether every topic has the same name on both sides.
    pub fn is_empty(&self) -> bool {
        self.local.is_empty() && self.source.is_empty()
    }

    /// Returns the prefixes of a link in the opposite direction.
    #[must_use]
    pub fn reversed(&self) -> Self {
        Self {
            local: self.source.clone(),
            source: self.local.clone(),
        }
    }

    /// Returns the local name of a source topic, or `None` if the topic lacks the source's prefix.
    /// The result may be too long for a topic.
    pub fn local_name(&self, source_name: &str) -> Option<String> {
        let base = self.base_of_source(source_name)?;
        Some(with_prefix(base, &self.local))
    }

    /// Returns the name that one of the link's local topics has on the source.
    pub fn source_name(&self, local_name: &str) -> String {
        let base = self.base_of_local(local_name).unwrap_or(local_name);
        with_prefix(base, &self.source)
    }

    /// Returns the base name of a source topic, or `None` if the link cannot mirror the topic.
    pub fn base_of_source<'a>(&self, source_name: &'a str) -> Option<&'a str> {
        base_name(source_name, &self.source)
    }

    /// Returns the base name of a local topic, or `None` if the link cannot have such a topic.
    pub fn base_of_local<'a>(&self, local_name: &'a str) -> Option<&'a str> {
        base_name(local_name, &self.local)
    }
}

/// Returns whether `prefix` is empty, or forms valid names that are neither internal nor reserved.
pub(super) fn is_valid_prefix(prefix: &str) -> bool {
    !prefix.starts_with(['_', '.']) && check_topic_name(&format!("{prefix}x")).is_ok()
}

fn base_name<'a>(name: &'a str, prefix: &str) -> Option<&'a str> {
    if is_reserved_topic(name) {
        return Some(name);
    }
    // Exclude a name such as `east._schemas`, with which any user could write a service's topic on
    // the other side.
    name.strip_prefix(prefix)
        .filter(|base| !base.is_empty() && !is_reserved_topic(base))
}

/// Adds `prefix` to a base name, unless the name is reserved.
pub(super) fn with_prefix(base: &str, prefix: &str) -> String {
    if is_reserved_topic(base) {
        base.to_owned()
    } else {
        format!("{prefix}{base}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_topics_keep_their_names_and_cannot_be_reached_through_a_prefix() {
        let prefixes = TopicPrefixes {
            local: "east.".to_owned(),
            source: String::new(),
        };
        for side in [prefixes.clone(), prefixes.reversed()] {
            assert_eq!(side.local_name("_schemas").as_deref(), Some("_schemas"));
            assert_eq!(side.source_name("_tailwater_jobs"), "_tailwater_jobs");
        }
        for name in ["east._schemas", "east._tailwater_jobs", "east."] {
            assert_eq!(prefixes.reversed().local_name(name), None, "{name}");
        }
    }

    #[test]
    fn prefix_must_form_ordinary_topic_names() {
        for prefix in ["", "east.", "dc-1_", &"x".repeat(248)] {
            assert!(is_valid_prefix(prefix), "{prefix}");
        }
        for prefix in ["_", ".", "__consumer_", "a b", "a/", &"x".repeat(249)] {
            assert!(!is_valid_prefix(prefix), "{prefix}");
        }
    }
}
