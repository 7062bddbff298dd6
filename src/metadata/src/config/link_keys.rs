//! The configuration keys of a *link*, which mirrors topics from another cluster, its *source*.

use super::key::{ANY, BOOLEAN, Check, INT, Key, LONG, STRING, at_least, between};
use super::{REMOTE_STORAGE_CONFIG, STORAGE_MODE_CONFIG};
use crate::link::{SOURCE_PREFIX_CONFIG, TOPIC_PREFIX_CONFIG};

pub(super) const LINK_KEYS: &[Key] = &[
    Key::works_null(
        "bootstrap.servers",
        STRING,
        ANY,
        "The source cluster, as HOST:PORT,...",
    ),
    Key::works(
        "bytes.per.second",
        LONG,
        "0",
        at_least(0),
        "The most bytes that each node fetches per second, or 0 for no limit.",
    ),
    Key::works(
        "groups",
        STRING,
        ".*",
        ANY,
        "The groups whose committed offsets are synced. Empty for none.",
    ),
    Key::works(
        "on.source.loss",
        STRING,
        "hold",
        Check::OneOf(&["follow", "hold"]),
        "Whether mirrors keep the topics and records that the source deletes or loses. Retention \
         is always followed.",
    ),
    Key::works(
        "paused",
        BOOLEAN,
        "false",
        ANY,
        "Whether mirroring and syncing from the source are paused.",
    ),
    Key::works(
        "refresh.ms",
        INT,
        "5000",
        between(100, 3_600_000),
        "Milliseconds between two syncs of topics, configurations and offsets.",
    ),
    Key::works(
        REMOTE_STORAGE_CONFIG,
        BOOLEAN,
        "false",
        ANY,
        "Whether new mirrors are tiered, unless they are compacted.",
    ),
    Key::works(
        "secret",
        STRING,
        "",
        ANY,
        "The client properties file for the source, in each node's --link-secrets-dir.",
    ),
    Key::works(
        SOURCE_PREFIX_CONFIG,
        STRING,
        "",
        ANY,
        "The prefix that is removed from the source's topic names. Topics without it are not \
         mirrored. A switchover sets it on the reverse link. It cannot change.",
    ),
    Key::works_null(
        STORAGE_MODE_CONFIG,
        STRING,
        Check::OneOf(&["local", "hybrid", "diskless"]),
        "The storage mode of new mirrors, unless they are compacted. By default, \
         remote.storage.enable selects local or hybrid.",
    ),
    Key::works(
        "sync.acls",
        BOOLEAN,
        "false",
        ANY,
        "Whether the ACLs of mirrored topics, synced groups and transactional IDs are copied.",
    ),
    Key::works(
        "sync.quotas",
        BOOLEAN,
        "false",
        ANY,
        "Whether client quotas are copied.",
    ),
    Key::works(
        "sync.schemas",
        BOOLEAN,
        "true",
        ANY,
        "Whether _schemas is mirrored.",
    ),
    Key::works(
        TOPIC_PREFIX_CONFIG,
        STRING,
        "",
        ANY,
        "The prefix that is added to the names of the mirrors. It cannot change.",
    ),
    Key::works_null(
        "topics",
        STRING,
        ANY,
        "The topics to mirror: names, or a regular expression that matches whole names.",
    ),
];

/// Returns the default of a link's key, or `None` if the key is required or unknown.
pub(crate) fn link_default(name: &str) -> Option<&'static str> {
    LINK_KEYS.iter().find(|key| key.name == name)?.default
}
