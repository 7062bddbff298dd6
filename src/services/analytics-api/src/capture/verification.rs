//! The request and the results of `tailwater cdc verify`, which compares tables with their topics.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

/// A request to compare tables with their topics, once. It replaces any unfinished one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VerifyRequest {
    /// A number that is greater than that of the previous request.
    pub number: u64,
    /// The tables as `SCHEMA.TABLE`, or `None` for all. An empty list only cancels.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tables: Option<Vec<String>>,
    /// The limit on the rows that are read from the database.
    pub rows_per_second: NonZeroU32,
}

/// The progress and the results of the last [`VerifyRequest`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifyStatus {
    /// The request's number.
    pub number: u64,
    /// The table that is being compared, or `None` when all are done.
    pub table: Option<String>,
    /// The number of tables that are done.
    pub done_tables: usize,
    /// The number of those that differ from their topics, or could not be compared.
    pub failed_tables: usize,
    /// The results by table. If there are many, tables that are equal are left out first.
    pub results: BTreeMap<String, TableVerdict>,
}

/// The result of comparing one table with the latest record of each key in its topic.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableVerdict {
    /// The rows that are the same in both.
    pub equal: u64,
    /// The rows that have other values in the topic.
    pub different: u64,
    /// The rows that only the table has.
    pub missing: u64,
    /// The rows that only the topic has.
    pub extra: u64,
    /// The rows that have changed during the comparison, or whose values the topic does not have
    /// in full, for example because of its retention.
    pub unchecked: u64,
    /// The reason why the table could not be compared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

impl TableVerdict {
    /// Returns whether any row differs.
    #[must_use]
    pub fn differs(&self) -> bool {
        self.different > 0 || self.missing > 0 || self.extra > 0
    }

    /// Returns whether the table was compared, and no row differs.
    #[must_use]
    pub fn is_ok(&self) -> bool {
        self.error.is_none() && !self.differs()
    }
}
