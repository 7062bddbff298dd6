//! Hands a table over from one cluster's sink to another's when its topic fails over.
//!
//! A cluster link copies a topic with the same offsets. A *history* is an ID for the records behind
//! those offsets, and each failover starts a new history, with the earlier ones as its *ancestors*.
//! The table stores separate offsets for each history. After a failover, both clusters have the
//! records up to the failover, and the sinks of both could write them.
//!
//! So before a sink writes, [`TableOpener::open`] *seals* the offsets of all earlier histories. A
//! seal is an ordinary commit of those offsets with one more entry. It therefore conflicts with any
//! commit of the old cluster's sink, which finds the seal and fails when it reads the table again.

use arrow::datatypes::SchemaRef;
use tailwater_analytics_api::SinkSpec;
use tailwater_jobs::{JobError, TopicHistory};
use tailwater_source::Offsets;
use uuid::Uuid;

use crate::Sinks;
use crate::committer::{COMMIT_ATTEMPTS_MAX, Committer, FileChanges, Operation, TableOptions};
use crate::error::{Result, conflict};

/// The made-up partition whose entry seals the offsets. Its value is the lowest 53 bits of the next
/// history's ID, because any JSON parser keeps a number of that size exact.
const SEAL: i32 = -1;
const SEAL_BITS: u32 = 53;

/// Returns the stored offsets without the seal, whose partition number is negative.
pub(crate) fn of_partitions(mut stored: Offsets) -> Offsets {
    stored.split_off(&0)
}

/// A table and the topic for which it is opened.
pub(crate) struct TableOpener {
    pub sinks: Sinks,
    pub spec: SinkSpec,
    /// The options, with only the topic's name as their source.
    pub options: TableOptions,
    pub history: TopicHistory,
}

/// A table whose earlier histories are sealed, if it exists.
pub(crate) struct OpenedTable {
    pub committer: Box<dyn Committer>,
    /// The offsets of the newest history that has any, limited to the records that the topic shares
    /// with that history.
    pub start: Offsets,
    pub warning: Option<String>,
}

impl TableOpener {
    /// Opens the table. If it does not exist and there is something to seal, it is created with
    /// `schema`, if there is one.
    pub(crate) async fn open(&self, schema: Option<&SchemaRef>) -> Result<OpenedTable> {
        let topic = &self.options.source;
        let TopicHistory { id, ancestors } = &self.history;
        let mut start = Offsets::new();
        let mut warning = None;
        let mut is_sealed = true;

        // Seal the earlier histories. Start with the oldest, because its seal decides between two
        // clusters that have both failed over from it.
        for (index, ancestor) in ancestors.iter().enumerate().rev() {
            let successor = ancestors[..index].last().map_or(*id, |newer| newer.id);
            let Some(stored) = Box::pin(self.seal(ancestor.id, successor, schema)).await? else {
                is_sealed = false;
                break;
            };
            if !stored.is_empty() {
                start = ancestor.shared(&stored);
                warning = (start != stored).then(|| {
                    format!(
                        "the table has rows that {topic} lost in a failover, so `_offset` repeats"
                    )
                });
            }
        }

        // Open the table for the current history, whose own offsets take precedence.
        let committer = Box::pin(self.committer(*id, self.options.clone())).await?;
        let own = committer.offsets();
        let exists = committer.schema().is_some();
        if own.contains_key(&SEAL) {
            return Err(self.superseded());
        }
        if exists && !is_sealed {
            // Another writer has created the table since the attempt to seal it.
            return Err(conflict());
        }
        if !own.is_empty() {
            start = of_partitions(own);
            warning = None;
        } else if exists && start.is_empty() && self.history.is_truncated() {
            warning = Some(format!(
                "{topic} has had too many failovers to find older offsets in the table, so any \
                 rows from before them repeat"
            ));
        }

        Ok(OpenedTable {
            committer,
            start,
            warning,
        })
    }

    /// Seals history `id` in favor of `successor`, and returns its final offsets. Returns `None` if
    /// there is neither a table nor a `schema` to create one with.
    async fn seal(
        &self,
        id: Uuid,
        successor: Uuid,
        schema: Option<&SchemaRef>,
    ) -> Result<Option<Offsets>> {
        let seal = (successor.as_u128() % (1 << SEAL_BITS)) as i64;
        for _ in 0..COMMIT_ATTEMPTS_MAX {
            let options = TableOptions {
                removes_files: false,
                overwriting_job: None,
                ..self.options.clone()
            };
            let mut committer = self.committer(id, options).await?;

            // Stop if the history is already sealed, for this successor or for another.
            let mut offsets = committer.offsets();
            match offsets.remove(&SEAL) {
                Some(found) if found == seal => return Ok(Some(of_partitions(offsets))),
                Some(_) => return Err(self.superseded()),
                None => offsets.insert(SEAL, seal),
            };

            // Commit the seal without any files, and create the table if necessary.
            match (committer.schema(), schema) {
                (None, None) => return Ok(None),
                (None, Some(schema)) => committer.set_schema(schema.clone()).await?,
                (Some(_), _) => {}
            }
            let changes = FileChanges::new(Operation::Append);
            match committer.commit(changes, &offsets).await {
                // The next iteration reads the table again, and finds out whose seal it has.
                Ok(()) | Err(JobError::Conflict(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Err(conflict())
    }

    /// Opens the table with the offsets of history `id`.
    async fn committer(&self, id: Uuid, mut options: TableOptions) -> Result<Box<dyn Committer>> {
        // The name is shortened so that the key is a valid file name.
        options.source = format!("{:.200}.{id}", options.source);
        self.sinks
            .destination(&self.spec)
            .await?
            .open(options)
            .await
    }

    fn superseded(&self) -> JobError {
        JobError::Fatal(format!(
            "topic {} has failed over to another cluster, whose sink has taken over the table; \
             delete this sink. To write the table from here again, first mirror the topic from \
             that cluster",
            self.options.source
        ))
    }
}
