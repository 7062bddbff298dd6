//! Sinks that write topics to Iceberg, Delta Lake and Parquet tables exactly once.
//!
//! One writer turns records into Parquet files, and a *committer*, which implements the commit
//! protocol of one table format, adds them to the table. The topic's next offsets are part of every
//! commit, and a commit succeeds only if the table still has the offsets at which its rows began.
//! The table is thus the only record of progress, and neither a crash nor a second writer can
//! repeat a row.
//!
//! ```no_run
//! use std::sync::Arc;
//! use tailwater_jobs::{JobType, Secrets};
//!
//! let sinks: Arc<dyn JobType> = Arc::new(tailwater_lake::Sinks::new(Secrets::default()));
//! ```

mod column_plan;
mod committer;
mod compaction;
mod delta;
mod error;
mod failover;
mod files;
mod iceberg;
mod key_index;
mod location;
mod merge;
mod output;
mod partitioning;
mod plain;
mod rows;
mod scan;
mod sinks;
#[cfg(test)]
mod tests;
mod tiers;
mod workspace;
mod writer;

pub use sinks::Sinks;
