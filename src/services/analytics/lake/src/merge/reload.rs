//! Replaces all rows of a merged table with those of a *reload*, in one version.
//!
//! A reload can be far larger than memory and can span restarts, so its rows need commits of their
//! own. They go to a *staging table*, a private Delta log below the table's location. For the rest
//! of the sink it takes the table's place, with its own offsets, merges and compactions. At the
//! end its rows are *published*: one commit copies them to the table and moves the offsets there.
//!
//! ```text
//! table    -- commit (offsets 100) ------------------------------ publish (offsets 900) --
//! staging                \-- start -- commit (300) -- commit (900, complete) --/
//! ```
//!
//! The staging table's directory is named after the table's offsets, which stand still in between.
//! That is how the next writer finds it, and why an outdated one is never found again. The table's
//! offsets also remain the only fence for what readers see.
//!
//! An Iceberg branch would share the table's schema, and Delta Lake has no branches. Merging in
//! place would show both old and new rows after a change of the key.

use std::sync::{Arc, Mutex};

use arrow::datatypes::Schema;
use tailwater_service::lock;
use tailwater_source::Offsets;

use super::Merger;
use super::columns::{ColumnChange, ColumnSource, NewColumn, RowConversion, propose_schema};
use super::commit::copy_files;
use crate::committer::{Committer, FileChanges, FileStore, Operation, TableOptions};
use crate::delta::DeltaCommitter;
use crate::error::{Result, conflict};
use crate::failover::of_partitions;
use crate::location::{Location, PROBE_NAME};
use crate::output::TableOutput;

/// The made-up partition whose offset in a staging table is 1 once the reload is complete. A
/// failover has partition -1.
const COMPLETION: i32 = -2;
/// What ends the name of each file of a staging table, whatever its format. A table bucket may
/// accept only the extensions of Iceberg's files, as that of SeaweedFS does.
const FILE_SUFFIX: &str = ".avro";
/// The number of files that are listed for deletion at a time.
const DELETED_FILES_MAX: usize = 10_000;

/// The state of a reload, during which [`TableOutput::committer`] is the staging table's.
pub(crate) struct Reload {
    /// The committer of the table that readers see.
    table: Box<dyn Committer>,
    is_complete: bool,
}

impl Reload {
    pub(super) fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Returns what the staging table stores for `offsets`.
    pub(super) fn staging_offsets(&self, offsets: &Offsets) -> Offsets {
        let mut stored = offsets.clone();
        stored.insert(COMPLETION, self.is_complete.into());
        stored
    }
}

/// The place of the staging table that belongs to a table's current offsets.
pub(super) struct StagingPlace {
    store: FileStore,
    /// The sum of the table's offsets, which grows with each commit that has records.
    generation: i128,
}

impl StagingPlace {
    fn of(table: &dyn Committer) -> Result<Self> {
        let offsets = of_partitions(table.offsets());
        Ok(Self {
            store: table.store().ok_or_else(conflict)?,
            generation: offsets.into_values().map(i128::from).sum(),
        })
    }

    /// Returns the directory of all of the topic's staging tables. A table bucket may reject dots.
    fn parent(&self) -> String {
        let source = self.store.options.source.replace('.', "_");
        format!("{}/reloads/{source}", self.store.private_directory)
    }

    /// Returns the staging table's location, given that of the `table`.
    pub(super) fn location_in(&self, table: &Location) -> Result<Location> {
        table.child(
            &format!("{}/{}", self.parent(), self.generation),
            FILE_SUFFIX,
        )
    }

    /// Returns whether the staging table has ever been opened, which leaves a probe.
    async fn exists(&self) -> Result<bool> {
        let location = self.location_in(&self.store.location)?;
        location.exists(PROBE_NAME).await
    }

    async fn open(&self) -> Result<DeltaCommitter> {
        let options = TableOptions {
            deletes_rows: true,
            is_staging: true,
            ..self.store.options.clone()
        };
        let location = self.location_in(&self.store.location)?;
        Box::pin(DeltaCommitter::open(location, options)).await
    }

    /// Deletes this staging table and all earlier ones. The table's offsets must have moved on.
    async fn delete(&self, location: &Location) -> Result<()> {
        let parent = self.parent();
        loop {
            let mut names = Vec::new();
            let visit = |name: &str, _: &_| {
                let generation = name.split('/').next().and_then(|text| text.parse().ok());
                let is_outdated = generation.is_some_and(|found: i128| found <= self.generation);
                if is_outdated && names.len() < DELETED_FILES_MAX {
                    names.push(format!("{parent}/{name}"));
                }
            };
            location.list(&parent, visit).await?;

            let is_last_round = names.len() < DELETED_FILES_MAX;
            location.delete_all(names).await?;
            if is_last_round {
                return Ok(());
            }
        }
    }
}

/// Starts a reload, and abandons any earlier one. The pending changes are discarded.
///
/// Afterwards the output has no schema, because the reload's columns may be any others.
pub(crate) async fn start_reload(
    merger: &Arc<Mutex<Merger>>,
    output: &mut TableOutput,
) -> Result<()> {
    lock(merger).start_over();

    if !output.is_reloading() && output.committer.schema().is_none() {
        // Without a table there is nothing to protect.
        return Ok(());
    }

    let table = match &mut output.reload {
        Some(reload) => &mut reload.table,
        None => &mut output.committer,
    };
    table.renew_credentials().await?;
    let place = StagingPlace::of(&**table)?;
    let mut staging = place.open().await?;
    staging.forget_schema();

    let previous = std::mem::replace(&mut output.committer, Box::new(staging));
    output.reload = Some(Reload {
        table: output.reload.take().map_or(previous, |reload| reload.table),
        is_complete: false,
    });
    Ok(())
}

/// Makes the next commit publish the reload, if there is one.
pub(crate) fn finish_reload(output: &mut TableOutput) {
    if let Some(reload) = &mut output.reload {
        reload.is_complete = true;
    }
}

/// Continues the reload that an earlier writer has left in a table that has just been opened. If
/// the reload is complete, it is published.
pub(crate) async fn resume_reload(output: &mut TableOutput) -> Result<()> {
    // A Delta table does not exist before its first commit, but it can have a staging table.
    if output.committer.store().is_none() {
        return Ok(());
    }
    let place = StagingPlace::of(&*output.committer)?;
    if !place.exists().await? {
        return Ok(());
    }
    let staging = place.open().await?;
    let stored = staging.offsets();
    let Some(&completion) = stored.get(&COMPLETION) else {
        // The reload has no commit, so the sink will read its start again.
        return Ok(());
    };

    let key_state = staging.key_state();
    let is_complete = completion != 0;
    output.reload = Some(Reload {
        table: std::mem::replace(&mut output.committer, Box::new(staging)),
        is_complete,
    });
    if is_complete {
        Box::pin(publish(output, &of_partitions(stored), key_state)).await?;
    }
    Ok(())
}

/// Replaces the table's rows and columns with those of the staging table, which has all records
/// before `offsets`.
pub(super) async fn publish(
    output: &mut TableOutput,
    offsets: &Offsets,
    key_state: String,
) -> Result<()> {
    let Some(Reload { table, .. }) = output.reload.take() else {
        return Ok(());
    };
    let mut staging = std::mem::replace(&mut output.committer, table);

    let place = StagingPlace::of(&*output.committer)?;

    // A reload without rows has no columns either, and the table keeps its own.
    if staging.schema().is_some() {
        let (_, files) = staging.files().await?;
        let conversion = adopt_columns(output, &*staging).await?;
        Box::pin(copy_files(output, Some(&place), files, &conversion)).await?;
    } else if output.committer.schema().is_none() {
        return Ok(());
    }
    output.flush().await?;

    let (location, replaced) = output.committer.files().await?;
    output.committer.set_fingerprints(staging.fingerprints());
    output.committer.set_key_state(key_state);
    let changes = FileChanges::removing(Operation::Overwrite, replaced);
    output.commit(changes, offsets).await?;

    // The commit has taken effect. What is left over now is deleted after the next reload.
    if let Err(error) = place.delete(&location).await {
        tracing::warn!(topic = output.options.topic, %error, "deleting a staging table failed");
    }
    Ok(())
}

/// Gives the table the columns of `staging`, and returns the conversion for the staged rows.
async fn adopt_columns(output: &mut TableOutput, staging: &dyn Committer) -> Result<RowConversion> {
    let staged = staging.schema().ok_or_else(conflict)?;
    let current = output.committer.schema();
    let current = current.unwrap_or_else(|| Arc::new(Schema::empty()));

    // A column that the table already has keeps its identity.
    let mut columns = Vec::new();
    for field in staged.fields() {
        let source = match current.field_with_name(field.name()) {
            Ok(_) => ColumnSource::Column(field.name().clone()),
            Err(_) => ColumnSource::Null,
        };
        let field = Arc::clone(field);
        columns.push(NewColumn { field, source });
    }
    let proposed = propose_schema(&current, &columns, &output.options.partitioning)?;
    if proposed != current {
        output.committer.set_schema(proposed).await?;
    }

    let schema = output.schema()?;
    let names = staged.fields().iter().map(|field| field.name().clone());
    let change = ColumnChange {
        sources: names.map(ColumnSource::Column).collect(),
        before: staged,
        after: Arc::clone(&schema),
    };
    Ok(RowConversion {
        changes: vec![change],
        schema,
    })
}
