//! The settings and status of a change data capture job, which copies the changes of PostgreSQL or
//! MySQL tables to topics, in Debezium's format.
//!
//! The job first reads the existing rows (a *snapshot*), and then follows the database's log. A
//! *secret* is a file with credentials on the analytics service's host, which the settings refer to
//! by name.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    ChangeOperation, ColumnMask, Route, TimePrecision, Unwrap, VerifyRequest, VerifyStatus,
    is_pattern,
};

/// The key in [`CdcSpec::snapshots`] that stands for all tables.
pub const ALL_TABLES: &str = "*";

/// The settings of a job that captures the changes of database tables.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CdcSpec {
    /// A PostgreSQL database: `postgres://USER@HOST[:PORT]/DATABASE[?sslmode=MODE]`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub postgres: Option<String>,
    /// Instead, a MySQL or MariaDB server: `mysql://USER@HOST[:PORT][?sslmode=MODE]`. Its databases
    /// are the schemas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mysql: Option<String>,
    /// The secret with the user's password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password_secret: Option<String>,
    /// The secret with the CAs of the server's certificate, in PEM. The default is the system's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_secret: Option<String>,
    /// The tables, each as `SCHEMA.TABLE` without quotes. In this and the following lists, `*`
    /// matches any characters, and an entry between slashes is a regular expression.
    pub tables: Vec<String>,
    /// The tables to leave out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exclude_tables: Vec<String>,
    /// The only schemas whose tables are captured, unless the list is empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub schemas: Vec<String>,
    /// The schemas to leave out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exclude_schemas: Vec<String>,
    /// The only columns that are captured, unless the list is empty. Each is `SCHEMA.TABLE.COLUMN`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub columns: Vec<String>,
    /// The columns to leave out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exclude_columns: Vec<String>,
    /// The columns whose values are replaced.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mask_columns: Vec<ColumnMask>,
    /// The columns, by their exact names, that are captured as they are although they may be
    /// excluded or masked ones under a new name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub expose_columns: Vec<String>,
    /// The columns that make up the keys of their tables' records, in place of the primary key.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub key_columns: Vec<String>,
    /// The start of the topics' names. The default is the job's name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topic_prefix: Option<String>,
    /// The number of partitions of the topics that the job creates. The default is 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topic_partitions: Option<i32>,
    /// Their replication factor. The default is the cluster's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topic_replicas: Option<i16>,
    /// Their other settings, each as `KEY=VALUE`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub topic_configs: Vec<String>,
    /// The rules that rename topics, which apply one after the other.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<Route>,
    /// PostgreSQL's replication slot. If the slot exists, a new job continues at its position. The
    /// default is a name with the job's ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slot: Option<String>,
    /// PostgreSQL's publication, which may exist. The default is `tailwater_JOB`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub publication: Option<String>,
    /// Whether the job must neither create nor alter its publication.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fixed_publication: bool,
    /// Whether a table starts without a snapshot. Its topic may then have earlier records, such as
    /// those of a Debezium connector.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub skip_snapshot: bool,
    /// The kinds of change that get no records.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skip_operations: Vec<ChangeOperation>,
    /// Whether a tombstone follows each delete. By default it does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tombstones: Option<bool>,
    /// Whether the topics get [markers](crate::Marker). By default they do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub markers: Option<bool>,
    /// If it is set, the value of a record is the row, without an envelope.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unwrap: Option<Unwrap>,
    /// The representation of dates and times. By default each has its column's precision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_precision: Option<TimePrecision>,
    /// The encoding of keys and values.
    #[serde(default)]
    pub encoding: ChangeEncoding,
    /// The representation of `numeric` and `money`.
    #[serde(default)]
    pub decimals: DecimalMode,
    /// The columns that keep the database's text form, each as `SCHEMA.TABLE.COLUMN`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub text_columns: Vec<String>,
    /// The number of new snapshots that have been requested for each table, and for
    /// [`ALL_TABLES`]. Raising a count requests one more, and the service never lowers a count.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub snapshots: BTreeMap<String, u64>,
    /// The last request to compare tables with their topics. The service keeps it if it is omitted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify: Option<VerifyRequest>,
    /// Whether deleting the job leaves its replication slot in the database.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keep_slot: bool,
    /// Whether MySQL tables may have foreign keys with cascading actions, whose changes the server
    /// does not log.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ignore_cascades: bool,
    /// Whether a table is read again after DDL has changed its rows. If it is not set, that happens
    /// unless a marker can describe the change. With `false` the table is paused instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auto_snapshot: Option<bool>,
}

impl CdcSpec {
    /// Returns the URL of the database, which is empty if it has none.
    #[must_use]
    pub fn url(&self) -> &str {
        self.postgres
            .as_deref()
            .or(self.mysql.as_deref())
            .unwrap_or_default()
    }

    /// Returns whether tables that are created later can be selected.
    #[must_use]
    pub fn has_table_patterns(&self) -> bool {
        self.tables.iter().any(|entry| is_pattern(entry))
    }

    /// Returns the number of new snapshots that have been requested for a table. It never falls.
    #[must_use]
    pub fn snapshot_requests(&self, table: &str) -> u64 {
        let count = |key| self.snapshots.get(key).copied().unwrap_or(0);
        count(table).saturating_add(count(ALL_TABLES))
    }

    /// Returns whether the topics get markers. Records without an envelope never have any.
    #[must_use]
    pub fn writes_markers(&self) -> bool {
        self.markers.unwrap_or(true) && self.unwrap.is_none()
    }

    /// Returns the start of the topics' names, which is also the `name` in each record's `source`.
    #[must_use]
    pub fn topic_prefix<'a>(&'a self, job: &'a str) -> &'a str {
        self.topic_prefix.as_deref().unwrap_or(job)
    }

    /// Returns the name of a job's publication.
    #[must_use]
    pub fn publication_name(&self, job: &str) -> String {
        let default = || format!("tailwater_{job}");
        self.publication.clone().unwrap_or_else(default)
    }

    /// Returns the name of a setting that differs in `new` and cannot be changed. These settings
    /// determine the bytes of the records' keys, their topics, or the position in the log.
    pub(crate) fn immutable_difference(&self, new: &Self) -> Option<&'static str> {
        if self.encoding != new.encoding {
            Some("encoding")
        } else if self.decimals != new.decimals {
            Some("decimals")
        } else if self.mysql.is_some() != new.mysql.is_some() {
            Some("mysql")
        } else if self.time_precision != new.time_precision {
            Some("time_precision")
        } else if self.unwrap.is_some() != new.unwrap.is_some() {
            Some("unwrap")
        } else if self.topic_prefix != new.topic_prefix {
            Some("topic_prefix")
        } else if self.routes != new.routes {
            Some("routes")
        } else if self.slot != new.slot {
            Some("slot")
        } else if self.publication != new.publication {
            Some("publication")
        } else {
            None
        }
    }
}

/// The encoding of change records.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ChangeEncoding {
    /// `{"schema": ..., "payload": ...}`, the default of Kafka Connect's `JsonConverter`.
    #[default]
    Json,
    /// Only the payload, as with `schemas.enable=false`.
    SchemalessJson,
    /// Avro, with schemas in the registry.
    Avro,
}

/// Debezium's `decimal.handling.mode`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DecimalMode {
    /// The bytes of the unscaled number.
    #[default]
    Precise,
    /// Decimal digits.
    String,
    /// The nearest double.
    Double,
}

/// The progress of a job in a database's log. A position is PostgreSQL's LSN, or the number of a
/// MySQL log file times 2³² plus an offset in it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceStatus {
    /// The position before which all transactions are committed to the topics.
    pub position: Option<u64>,
    /// The end of the log, unless the database does not respond.
    pub end_position: Option<u64>,
    /// The bytes between the two positions, if that is not their difference.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unread_bytes: Option<u64>,
    /// The log that the database retains for this job.
    pub retained_bytes: Option<u64>,
    /// The snapshot that is being taken.
    pub snapshot: Option<SnapshotProgress>,
    /// The name of the replication slot, which is empty for MySQL.
    pub slot: String,
    /// The current risks in the database, and the tables that need a new snapshot.
    pub warnings: Vec<String>,
    /// The number of tables that may differ from their topics until a new snapshot.
    #[serde(default)]
    pub diverged_tables: usize,
    /// The number of those tables whose changes are not captured. The warnings have the reasons.
    #[serde(default)]
    pub paused_tables: usize,
    /// The progress or the results of [`CdcSpec::verify`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verification: Option<VerifyStatus>,
}

impl SourceStatus {
    /// Returns the size of the log that the job has not committed, including that of other tables.
    #[must_use]
    pub fn lag_bytes(&self) -> Option<u64> {
        self.unread_bytes
            .or_else(|| Some(self.end_position?.saturating_sub(self.position?)))
    }
}

/// The progress of a snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotProgress {
    /// The table that is being read, or `None` until the database's older transactions have ended.
    pub table: Option<String>,
    /// The rows so far, of all tables.
    pub rows: u64,
    /// The rows in all, by the database's statistics. It is at least `rows`.
    pub estimated_rows: u64,
}

impl std::fmt::Display for SnapshotProgress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.table {
            Some(table) => write!(
                f,
                "{} of about {} rows, in {table}",
                self.rows, self.estimated_rows
            ),
            None => f.write_str("waiting for the database's open transactions to end"),
        }
    }
}
