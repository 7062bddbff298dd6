//! References to topics in requests.

use serde::{Deserialize, Serialize};
use std::sync::Arc;
use uuid::Uuid;

/// A request's topic after lookup by `MetadataImage::resolve_name` or `resolve_id`. It omits the
/// name: results are in request order, so the caller still has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopicTarget {
    /// The topic's id.
    Known(Uuid),
    /// The topic name does not exist.
    UnknownName,
    /// The topic ID does not exist.
    UnknownId,
    /// The principal is not authorized for the topic, whether or not it exists.
    Denied,
    /// The principal is not authorized for the request's transactional ID, so the whole request is
    /// rejected.
    DeniedTransaction,
}

/// A topic name or ID, as stored by fetch sessions and administrative requests.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum TopicKey {
    /// A topic name.
    Name(Arc<str>),
    /// A topic ID.
    Id(Uuid),
}
