//! Combines a lake table's small files, and rewrites those with many deleted rows, while the sink
//! continues to commit.
//!
//! ```text
//! writer:  plan -- commit -- commit -- commit -- replace the files
//!            \                                  /
//! task:       copy the rows, and index their keys
//! ```
//!
//! Only the writer commits, so a compaction never conflicts with the sink itself. The commits in
//! between may delete rows that the task has copied. The writer then deletes the copies too.
//!
//! Compaction is optional for a sink that only appends, because it adds commits that incremental
//! readers must skip.

mod plan;
mod rewrite;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tailwater_jobs::JobError;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::JoinHandle;
use tokio::time::Instant;

pub(crate) use self::plan::SMALL_FILE_BYTES;
use self::plan::{INPUT_FILES_MAX, plan};
use self::rewrite::{Rewriter, Rewritten};
use crate::committer::{FileChanges, Operation};
use crate::error::{Result, conflict};
use crate::output::TableOutput;
use crate::workspace::Workspace;

/// The time after a failed compaction before the next one starts.
const RETRY_DELAY: Duration = Duration::from_mins(1);

/// A background task that rewrites files. Dropping it cancels the task.
pub(crate) struct Compaction {
    task: JoinHandle<Result<Rewritten>>,
}

impl Compaction {
    #[cfg(test)]
    pub(crate) async fn wait(&self) {
        while !self.task.is_finished() {
            tokio::task::yield_now().await;
        }
    }
}

impl Drop for Compaction {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The schedule of one writer's compactions.
pub(crate) struct Compactor {
    /// Whether the sink has a key index, which needs the keys of new files.
    indexes_keys: bool,
    /// Whether the table has changed since the last plan.
    is_due: bool,
    /// The number of files that commits have added since the last plan. Once they are as many as a
    /// compaction can take, the writer waits, so that small files cannot pile up.
    added_files: usize,
    /// The time before which no compaction starts, after a failure.
    retry_at: Option<Instant>,
}

impl Compactor {
    pub(crate) fn new(indexes_keys: bool) -> Self {
        Self {
            indexes_keys,
            is_due: false,
            added_files: 0,
            retry_at: None,
        }
    }

    pub(crate) fn note_commit(&mut self, added_files: usize) {
        self.is_due = true;
        self.added_files += added_files;
    }

    /// Commits a finished compaction, and starts the next one if there is work for it. `output`
    /// must have no uncommitted rows or columns.
    pub(crate) async fn advance(
        &mut self,
        output: &mut TableOutput,
        workspace: &mut Workspace,
    ) -> Result<()> {
        // The first commit of an overwriting sink must be the overwrite.
        if output.committer.schema().is_none() || output.committer.must_overwrite() {
            return Ok(());
        }
        match self.try_advance(output, workspace).await {
            // Another writer must not keep the sink from adding records.
            Err(JobError::Conflict(_)) => Ok(()),
            result => result,
        }
    }

    async fn try_advance(
        &mut self,
        output: &mut TableOutput,
        workspace: &mut Workspace,
    ) -> Result<()> {
        let must_wait = self.added_files >= INPUT_FILES_MAX;
        let is_ready = |compaction: &mut Compaction| must_wait || compaction.task.is_finished();
        if let Some(mut compaction) = workspace.compaction.take_if(is_ready) {
            // One compaction is limited, so there may be more to do.
            self.is_due = true;
            let outcome = (&mut compaction.task)
                .await
                .unwrap_or_else(|panic| Err(JobError::Unavailable(panic.to_string())));
            match outcome {
                Ok(rewritten) => Box::pin(commit(rewritten, output, workspace)).await?,
                // Another engine may have removed a file, or the storage may be unavailable.
                Err(JobError::Unavailable(error)) => {
                    tracing::warn!(topic = output.options.topic, error, "compaction failed");
                    self.retry_at = Some(Instant::now() + RETRY_DELAY);
                }
                Err(error) => return Err(error),
            }
        }

        let is_delayed = self.retry_at.is_some_and(|time| Instant::now() < time);
        if !self.is_due || is_delayed || workspace.compaction.is_some() {
            return Ok(());
        }
        let permits = Arc::clone(&workspace.compaction_permits);
        let permit = if must_wait {
            permits.acquire_owned().await.ok()
        } else {
            permits.try_acquire_owned().ok()
        };
        match permit {
            Some(permit) => self.start(output, workspace, permit).await,
            None => Ok(()),
        }
    }

    /// Starts a compaction, unless no file needs one.
    async fn start(
        &mut self,
        output: &mut TableOutput,
        workspace: &mut Workspace,
        permit: OwnedSemaphorePermit,
    ) -> Result<()> {
        self.is_due = false;
        self.added_files = 0;
        let (_, files) = output.committer.files().await?;
        let groups = plan(&files);
        if groups.is_empty() {
            return Ok(());
        }

        let rewriter = Rewriter {
            store: output.committer.store().ok_or_else(conflict)?,
            schema: output.schema()?,
            options: Arc::clone(&output.options),
            compression: output.compression,
            index: self.indexes_keys.then(|| workspace.index.new_beside()),
        };
        let task = tokio::spawn(async move {
            let _permit = permit;
            Box::pin(rewriter.run(groups)).await
        });
        workspace.compaction = Some(Compaction { task });
        Ok(())
    }
}

/// Replaces the rewritten files in a commit of its own, which leaves the offsets unchanged.
async fn commit(
    rewritten: Rewritten,
    output: &mut TableOutput,
    workspace: &mut Workspace,
) -> Result<()> {
    let (_, files) = output.committer.files().await?;
    let table: HashMap<&str, _> = files.iter().map(|file| (&*file.name, file)).collect();
    let can_delete_rows = output.committer.deletes_rows();

    let mut changes = FileChanges::new(Operation::Compact);
    let mut useless = Vec::new();
    for group in rewritten.groups {
        useless.extend(group.replace_in(&mut changes, &table, can_delete_rows));
    }

    if !changes.removed.is_empty() {
        let offsets = output.committer.offsets();
        output.commit(changes, &offsets).await?;
    }
    if let Some(index) = rewritten.index {
        workspace.index.absorb(index);
    }

    // No commit has ever named these files.
    let store = rewritten.store;
    let names = useless.iter().map(|file| store.name_of(file)).collect();
    store.location.delete_all(names).await
}
