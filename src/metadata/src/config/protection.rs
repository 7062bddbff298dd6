//! Decides which topics are *protected*, and what that forbids.
//!
//! The broker does not delete a protected topic or its records for any client, and rejects the
//! configuration changes that would. The *state topics* of the broker and of its services are
//! protected by their names, so no stored key is needed, and a tool that copies a topic's overrides
//! to another cluster finds none. [`PROTECTION_CONFIG`] overrides that default in either direction.
//!
//! Protection guards against mistakes, and ACLs against users: whoever may alter a topic's
//! configuration can lift it.

use super::{Alteration, BrokerSettings, DataLoss, Overrides, SET, TopicConfig};
use crate::image::is_internal_topic;
use crate::{MetadataError, MetadataImage, SECOND_LEVEL, Topic};

/// The topic key that protects a topic, or lifts the protection of a state topic.
pub const PROTECTION_CONFIG: &str = "deletion.protection";

/// The client IDs of the services that trim the state topics of jobs and streams.
const TRIMMING_SERVICES: [&str; 2] = ["tailwater-analytics", "tailwater-redis"];

/// Returns whether the broker or a service keeps its state in the topic `name`.
pub fn is_state_topic(name: &str) -> bool {
    is_internal_topic(name) || tailwater_security::is_reserved_topic(name) || is_user_state(name)
}

/// Returns whether `name` has the state of one user's job, or the consumer groups of a Redis
/// stream. A service trims and deletes such a topic with the credentials of that user.
fn is_user_state(name: &str) -> bool {
    let is_groups_topic = name.rsplit_once("--xgroups").is_some_and(|(_, rest)| {
        let partition = rest.strip_prefix('-');
        rest.is_empty() || partition.is_some_and(|digits| digits.parse::<u16>().is_ok())
    });
    is_groups_topic || name.starts_with("_tailwater-state-")
}

pub(super) fn is_protected(name: &str, overrides: &Overrides) -> bool {
    match overrides.get(PROTECTION_CONFIG) {
        Some(value) => value == "true",
        None => is_state_topic(name),
    }
}

/// Returns whether protection forbids a DeleteRecords request with `client_id` on `topic`. A
/// pipeline's buffer and a stream's groups are logs that only their service can trim safely.
pub fn forbids_trim(topic: &Topic, client_id: Option<&str>) -> bool {
    let is_service = client_id.is_some_and(|id| TRIMMING_SERVICES.contains(&id));
    topic.config.is_protected && !(is_service && is_user_state(&topic.name))
}

/// Returns whether `alteration` does nothing but lift the protection of a job's or a stream's state
/// topic. That is a step of deleting the job or the stream, so the permission Delete suffices.
pub fn releases_user_state(topic: &str, alteration: &Alteration) -> bool {
    let Alteration::Operations(operations) = alteration else {
        return false;
    };
    let [only] = operations.as_slice() else {
        return false;
    };
    is_user_state(topic)
        && only.name == PROTECTION_CONFIG
        && only.operation == SET
        && only.value.as_deref() == Some("false")
}

/// Returns the error for an attempt to delete the protected topic `name`, or its records.
pub fn protected_error(name: &str) -> MetadataError {
    MetadataError::PolicyViolation(format!("Topic {name} is protected. {}", how_to_lift(name)))
}

fn how_to_lift(name: &str) -> String {
    format!(
        "To lift the protection, run `tailwater topics alter {name} -c {PROTECTION_CONFIG}=false`."
    )
}

/// Checks that every possible controller would honour the protection that `overrides` ask for. A
/// node of release 0.1.0 skips the key, so `false` is safe in any cluster.
pub(crate) fn check_supported(
    name: &str,
    overrides: &Overrides,
    image: &MetadataImage,
) -> Result<(), MetadataError> {
    if is_protected(name, overrides) && !is_state_topic(name) {
        image.require_level(SECOND_LEVEL, PROTECTION_CONFIG)?;
    }
    Ok(())
}

/// Checks that replacing the overrides of `topic` by `new` deletes no protected records. The same
/// change may lift the protection, but only by an explicit `false`.
pub(crate) fn check_topic_change(
    topic: &Topic,
    new: &Overrides,
    settings: &BrokerSettings,
) -> Result<(), MetadataError> {
    let is_lifted = new
        .get(PROTECTION_CONFIG)
        .is_some_and(|value| value == "false");
    if !topic.config.is_protected || is_lifted {
        return Ok(());
    }
    let new = TopicConfig::resolve(settings, new);
    check_loss(&topic.name, &topic.config, &new)
}

/// Checks that a change of the broker's settings deletes no records of the protected topics that
/// inherit them.
pub(crate) fn check_default_change(
    image: &MetadataImage,
    old: &BrokerSettings,
    new: &BrokerSettings,
) -> Result<(), MetadataError> {
    let inherited = |settings| TopicConfig::resolve(settings, &Overrides::new());
    if inherited(old) == inherited(new) {
        return Ok(());
    }

    for topic in image.topics().filter(|topic| topic.config.is_protected) {
        let old = TopicConfig::resolve(old, &topic.overrides);
        let new = TopicConfig::resolve(new, &topic.overrides);
        check_loss(&topic.name, &old, &new)?;
    }
    Ok(())
}

fn check_loss(name: &str, old: &TopicConfig, new: &TopicConfig) -> Result<(), MetadataError> {
    match DataLoss::between(old, new) {
        None => Ok(()),
        // State is the latest value of each key, so the compaction of a state topic may be tuned.
        Some(DataLoss::ShorterCompactionLag | DataLoss::ShorterTombstoneRetention)
            if is_state_topic(name) =>
        {
            Ok(())
        }
        Some(loss) => Err(MetadataError::PolicyViolation(format!(
            "Topic {name} is protected, and {}. {}",
            loss.reason(),
            how_to_lift(name)
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_topics_are_known_by_name() {
        for name in [
            "__consumer_offsets",
            "__transaction_state",
            "_schemas",
            "_tailwater_mqtt",
            "_tailwater-state-totals..3f2a9c1e.buffer",
            "orders--xgroups",
            "orders--xgroups-12",
        ] {
            assert!(is_state_topic(name), "{name}");
        }
        for name in [
            "orders",
            "_orders",
            "app-store-changelog",
            "app-store-repartition",
            "orders--xgroups-old",
        ] {
            assert!(!is_state_topic(name), "{name}");
        }
    }
}
