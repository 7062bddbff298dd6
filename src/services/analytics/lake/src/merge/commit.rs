//! Commits a merge's pending changes. This module has the I/O, and [`Resolution`] the decisions.

use std::sync::{Arc, Mutex};

use futures_util::TryStreamExt as _;
use tailwater_jobs::JobError;
use tailwater_service::lock;
use tailwater_source::Offsets;

use super::columns::RowConversion;
use super::pending::PendingChanges;
use super::reload::StagingPlace;
use super::resolution::{Doubts, Resolution, ValueRequests};
use super::{Merger, join_warnings, keys, reload};
use crate::committer::{FileChanges, Operation, RowDeletes, StoredFile};
use crate::compaction::SMALL_FILE_BYTES;
use crate::error::{OrFatal, Result, blocking, conflict, with_locked};
use crate::key_index::{KeyIndex, StoredRow};
use crate::location::{CONCURRENT_REQUESTS, Location};
use crate::output::TableOutput;
use crate::scan::FileReader;
use crate::workspace::Workspace;

/// Commits the pending changes, and returns a warning about them.
pub(crate) async fn commit(
    merger: &Mutex<Merger>,
    output: &mut TableOutput,
    workspace: &mut Workspace,
    offsets: &Offsets,
) -> Result<Option<String>> {
    let pending = std::mem::take(&mut lock(merger).pending);
    let key_state = serde_json::to_string(&lock(merger).keys).or_fatal("encode the key state")?;

    let mut warning = None;
    if output.committer.schema().is_some() {
        let stored_offsets = match &output.reload {
            Some(reload) => reload.staging_offsets(offsets),
            None => offsets.clone(),
        };
        output.committer.set_key_state(key_state.clone());

        let (changes, doubts) =
            Box::pin(write_files(pending, output, &mut workspace.index)).await?;
        warning = judge(&lock(merger), doubts, output.is_reloading())?;
        output.commit(changes, &stored_offsets).await?;
    } else {
        // Without columns there have only been deletes, and nothing is stored. A staging table may
        // still have the rows of an abandoned reload.
        lock(merger).pending.is_truncated = pending.is_truncated;
    }

    if output
        .reload
        .as_ref()
        .is_some_and(reload::Reload::is_complete)
    {
        workspace.compaction = None;
        Box::pin(reload::publish(output, offsets, key_state)).await?;
    }

    // The commit has taken effect. If another writer has followed it, the next one will notice.
    match Box::pin(index_new_files(output, &mut workspace.index)).await {
        Ok(()) | Err(JobError::Conflict(_)) => Ok(warning),
        Err(error) => Err(error),
    }
}

/// Writes the rows of a commit, and returns what the commit must remove and delete.
async fn write_files(
    mut pending: PendingChanges,
    output: &mut TableOutput,
    index: &mut KeyIndex,
) -> Result<(FileChanges, Doubts)> {
    if pending.versions.is_empty() && !pending.is_truncated && !pending.rewrites_all {
        return Ok((FileChanges::new(Operation::Append), Doubts::default()));
    }
    let is_truncated = pending.is_truncated;
    let rewrites_all = pending.rewrites_all;
    let conversion = RowConversion {
        changes: std::mem::take(&mut pending.column_changes),
        schema: output.schema()?,
    };

    // Find the stored rows of the changed keys, and decide what becomes of them.
    let (location, files) = output.committer.files().await?;
    let mut stored_rows = Vec::new();
    if !is_truncated {
        stored_rows = find_rows(&pending, &location, &files, &conversion, index).await?;
    }
    let schema = output.schema()?;
    let mut resolution = blocking(move || Resolution::new(pending, schema, &stored_rows)).await?;
    let mut deletes = std::mem::take(&mut resolution.deletes);
    let requests = std::mem::take(&mut resolution.value_requests);

    // A file with deleted rows is removed, rewritten, or gets deletes.
    let mut changes = FileChanges::new(Operation::Merge);
    let mut rewritten = Vec::new();
    for file in files {
        let rows = deletes.remove(&file.name).unwrap_or_default();
        if rows.is_empty() && !is_truncated && !rewrites_all {
            continue;
        }
        let has_row_count = file.rows > 0;
        let is_emptied = has_row_count && file.deleted.len() + rows.len() == file.rows;
        if is_truncated || is_emptied {
            changes.removed.push(file);
        } else if output.committer.deletes_rows() && has_row_count && !rewrites_all {
            changes.deletes.push(RowDeletes { file, rows });
        } else {
            rewritten.push(Arc::new(file.without_rows(&rows)));
            changes.removed.push(file);
        }
    }
    if is_truncated {
        changes.operation = Operation::Overwrite;
    }
    Box::pin(copy_files(output, None, rewritten, &conversion)).await?;

    // Write the new rows, first those that need values from stored ones.
    let resolution = Arc::new(Mutex::new(resolution));
    let requests = Vec::from_iter(requests.into_values());
    Box::pin(complete_rows(&resolution, requests, output, &conversion)).await?;
    while let Some(rows) = with_locked(&resolution, Resolution::next_rows).await? {
        output.write(rows).await?;
    }

    let doubts = lock(&resolution).take_doubts();
    Ok((changes, doubts))
}

/// Looks up the changed keys. Of the files that the index lacks, as after a restart, it reads only
/// those whose bounds admit such a key.
async fn find_rows(
    pending: &PendingChanges,
    location: &Location,
    files: &[Arc<StoredFile>],
    conversion: &RowConversion,
    index: &mut KeyIndex,
) -> Result<Vec<StoredRow>> {
    let mut candidates = files.to_vec();
    candidates.retain(|file| pending.overlaps(file));
    if candidates.is_empty() {
        return Ok(Vec::new());
    }

    index.follow(files);
    Box::pin(index.add(location, &conversion.schema, candidates)).await?;
    index.find(pending.versions.keys().cloned().collect()).await
}

/// Indexes the files of the last commit, so that their cost is not left to a later, smaller one.
async fn index_new_files(output: &mut TableOutput, index: &mut KeyIndex) -> Result<()> {
    if output.last_added.is_empty() || output.committer.schema().is_none() {
        return Ok(());
    }
    let (location, mut files) = output.committer.files().await?;
    index.follow(&files);
    files.retain(|file| output.last_added.contains(&file.name));
    index.add(&location, &*output.schema()?, files).await
}

/// Returns the location of the table, or of its `staging` table, with the current credentials. A
/// long commit renews those.
fn current_location(output: &TableOutput, staging: Option<&StagingPlace>) -> Result<Location> {
    let location = output.committer.store().ok_or_else(conflict)?.location;
    match staging {
        Some(staging) => staging.location_in(&location),
        None => Ok(location),
    }
}

/// Writes the remaining rows of `files` to the output. They belong to the table, or to its
/// `staging` table.
pub(super) async fn copy_files(
    output: &mut TableOutput,
    staging: Option<&StagingPlace>,
    mut files: Vec<Arc<StoredFile>>,
    conversion: &RowConversion,
) -> Result<()> {
    // The small files come last, so that their rows share a file with the new ones.
    let is_small = |file: &StoredFile| file.size_bytes < SMALL_FILE_BYTES;
    files.sort_by_cached_key(|file| (is_small(file), file.partition.clone()));

    for group in files.chunks(CONCURRENT_REQUESTS) {
        let location = current_location(output, staging)?;
        let mut readers = FileReader::open_all(&location, group.to_vec());
        while let Some(reader) = readers.try_next().await? {
            let mut scan = reader.scan(conversion.stored_schema())?;
            while let Some(stored) = scan.next().await? {
                let conversion = conversion.clone();
                let rows = blocking(move || conversion.apply(stored)).await?;
                output.write(rows).await?;
            }

            // A large file keeps its range of keys, and stays apart from the rows that change
            // often.
            if !is_small(reader.file()) {
                output.flush().await?;
            }
        }
    }
    Ok(())
}

/// Writes the new rows that omit unchanged values, with those of the stored rows.
async fn complete_rows(
    resolution: &Arc<Mutex<Resolution>>,
    requests: Vec<ValueRequests>,
    output: &mut TableOutput,
    conversion: &RowConversion,
) -> Result<()> {
    let files = requests.iter().map(|request| Arc::clone(&request.file));
    let mut readers = FileReader::open_all(&current_location(output, None)?, files.collect());
    for ValueRequests { keys_by_row, .. } in requests {
        let reader = readers.try_next().await?.ok_or_else(conflict)?;
        let positions = keys_by_row.keys().collect();
        let mut scan = reader.scan_rows(conversion.stored_schema(), &positions)?;

        let mut keys_by_row = keys_by_row.into_values();
        while let Some(stored) = scan.next().await? {
            let keys = Vec::from_iter(keys_by_row.by_ref().take(stored.num_rows()));
            let conversion = conversion.clone();
            let completing = with_locked(resolution, move |resolution| {
                resolution.complete_from(&conversion.apply(stored)?, &keys)
            });
            for rows in completing.await? {
                output.write(rows).await?;
            }
        }
    }
    Ok(())
}

/// Fails or returns a warning if a merge has doubtful rows.
fn judge(merger: &Merger, doubts: Doubts, is_reloading: bool) -> Result<Option<String>> {
    let stops = merger.options.stops_at_rejection;

    // A table can have rows that are older than the proof that keys do not move.
    if let Some(key) = &doubts.moved
        && merger.keys.partitioners.is_some()
    {
        return Err(keys::moved(&format!("a change of {key:.100}")));
    }

    let mut warnings = Vec::new();
    if let Some(missing) = doubts.missing {
        let problem = format!(
            "a change of key {:.100} omits the unchanged field {:.100}, and its previous value is \
             unknown",
            missing.key, missing.field
        );
        if stops {
            return Err(JobError::Fatal(format!(
                "{problem}; to store null instead, set --on-error to skip, and then take a new \
                 snapshot of the table. REPLICA IDENTITY FULL prevents this"
            )));
        }
        warnings.push(Some(problem));
    }

    if let Some(key) = doubts.unordered {
        let problem = format!(
            "key {key:.100} has a row and a delete in different partitions, and their order is \
             unknown"
        );
        if stops {
            return Err(JobError::Fatal(format!(
                "{problem}; set --on-error to skip, and then write or delete the moved keys again \
                 with a later timestamp. message.timestamp.type=LogAppendTime avoids the \
                 producers' clocks"
            )));
        }
        warnings.push(Some(problem));
    }

    // A reload is known to supply all rows before its end.
    if let Some(key) = doubts.skipped.filter(|_| !is_reloading) {
        warnings.push(Some(format!(
            "a change of key {key:.100} was skipped, because it omits unchanged fields and the \
             table had no row with their values. A running snapshot supplies the row; otherwise \
             take a new one"
        )));
    }
    Ok(join_warnings(warnings))
}
