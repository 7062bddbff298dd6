//! The stored and reported data about the copying of topics from other clusters. `tailwater_link`
//! does the copying. See docs/internals/bucket.md.
//!
//! - A *link* is a named connection to another cluster, its *source*. It is a configuration
//!   resource of type [`ResourceKind::LINK`](crate::config::ResourceKind::LINK).
//! - A *mirror* is a link's read-only copy of one topic.
//! - A *promotion* makes a mirror writable.
//! - A *switchover* is a promotion that first makes the source topic read-only (*frozen*), and
//!   waits for its last records.
//! - A *failover* is a promotion that does not wait.

mod action;
mod config;
mod history;
mod imports;
mod marks;
mod pattern;
mod prefixes;
mod status;

pub(crate) use action::REVISION_CONFIG;
pub use action::{LinkAction, PromotedTopic, TopicRevision, revision_of};
pub use config::{LinkConfig, MirrorStorage, is_local_config};
pub(crate) use history::{FAILOVER_CONFIG, history_after_failover};
pub use history::{HISTORY_CONFIG, has_failed_over, history_of};
pub(crate) use imports::imports_resource;
pub use imports::{IMPORTS_MAX, ImportKind};
pub use marks::{MirrorMarks, SourceEnd};
pub use pattern::{Pattern, PatternError};
pub use prefixes::{SOURCE_PREFIX_CONFIG, TOPIC_PREFIX_CONFIG, TopicPrefixes};
pub use status::{
    LinkStatus, LinkSummary, PartitionStatus, SourceConflict, TopicState, TopicStatus,
};

/// The key of a link whose value is its [`LinkStatus`] as JSON. DescribeConfigs returns it only if
/// it is requested alone.
pub const STATUS_CONFIG: &str = "status";

/// The key of a link that IncrementalAlterConfigs sets to a [`LinkAction`] as JSON, to run it. It
/// is not stored.
pub const ACTION_CONFIG: &str = "action";

/// The read-only topic key that names the source topic, as `CLUSTER_ID/TOPIC_UUID`. After a
/// promotion, DescribeConfigs returns it only if it is requested by name.
pub const SOURCE_CONFIG: &str = "link.source";

/// The read-only topic key that names the link of a mirror. DescribeConfigs returns it only if it
/// is requested by name.
pub const MIRRORED_BY_CONFIG: &str = "link.mirrored.by";

/// The read-only topic key that names the link for whose switchover the topic is frozen. It is
/// stored as a hidden override.
pub const FROZEN_CONFIG: &str = "link.frozen";
