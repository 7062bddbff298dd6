//! The flow of records between topics, jobs, groups and tables (`GET /v1/lineage/TOPIC`).

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::JobKind;

/// The kind of a [`LineageNode`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NodeKind {
    /// A topic.
    Topic,
    /// A consumer, share or Streams group with offsets in a topic.
    Group,
    /// A sink's table.
    Table,
    /// A pipeline's source or output outside the cluster.
    External,
    /// A job.
    #[serde(untagged)]
    Job(JobKind),
}

impl fmt::Display for NodeKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// Something that holds or processes records.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LineageNode {
    /// The kind.
    pub kind: NodeKind,
    /// The name, which is unique within the kind.
    pub name: String,
}

/// A flow of records. Responses list these from upstream to downstream.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LineageEdge {
    /// The origin.
    pub from: LineageNode,
    /// The destination.
    pub to: LineageNode,
}
