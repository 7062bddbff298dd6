//! Reads an Iceberg table's manifests for a sink. [`live_files`] lists the data files before a
//! merge or a compaction, and [`delete_expired`] deletes the files of expired snapshots after a
//! commit.
//!
//! A snapshot has a *manifest list*, which names *manifests*. Each manifest has entries for data
//! files, which mark a file as added, existing or deleted.

use std::collections::BTreeSet;
use std::sync::Arc;

use iceberg::spec::{
    DataFile, DataFileFormat, Datum, FormatVersion, Manifest, ManifestContentType, ManifestFile,
    ManifestList, ManifestStatus, PrimitiveLiteral, Snapshot, SnapshotRef, TableMetadata,
};

use crate::committer::{STORED_FILES_MAX, StoredFile, too_many_files};
use crate::error::{OrFatal, Result, blocking};
use crate::files::Bounds;
use crate::location::Location;

pub(super) async fn read_list(
    location: &Location,
    snapshot: &Snapshot,
) -> Result<Vec<ManifestFile>> {
    let bytes = location
        .get(location.name_of(snapshot.manifest_list())?)
        .await?;
    let list = blocking(move || {
        ManifestList::parse_with_version(&bytes, FormatVersion::V2)
            .or_fatal("read the manifest list")
    });
    Ok(list.await?.consume_entries().into_iter().collect())
}

pub(super) async fn read(location: &Location, manifest: &ManifestFile) -> Result<Manifest> {
    let bytes = location
        .get(location.name_of(&manifest.manifest_path)?)
        .await?;
    blocking(move || Manifest::parse_avro(&bytes).or_fatal("read a manifest")).await
}

pub(super) fn has_live_files(manifest: &ManifestFile) -> bool {
    manifest.has_added_files() || manifest.has_existing_files()
}

/// Lists the data files of the current snapshot. Fails if the table has delete files, because
/// rewriting a data file without applying them would restore deleted rows.
pub(super) async fn live_files(
    location: &Location,
    table: &TableMetadata,
) -> Result<Vec<Arc<StoredFile>>> {
    let Some(snapshot) = table.current_snapshot() else {
        return Ok(Vec::new());
    };
    let key_id = table
        .current_schema()
        .field_id_by_name(tailwater_table::KEY);
    let mut manifests = read_list(location, snapshot).await?;
    manifests.retain(has_live_files);

    let mut files = Vec::new();
    for manifest in manifests {
        let listed_in: Arc<str> = manifest.manifest_path.as_str().into();
        for entry in read(location, &manifest)
            .await?
            .entries()
            .iter()
            .filter(|entry| entry.is_alive())
        {
            let file = &entry.data_file;
            if manifest.content != ManifestContentType::Data
                || file.file_format() != DataFileFormat::Parquet
            {
                return Err(format!(
                    "{} is a delete file or not Parquet; rewrite the table with the engine that \
                     wrote it, and use copy-on-write there",
                    file.file_path()
                ))
                .or_fatal("replace the table's files");
            }

            files.push(Arc::new(StoredFile {
                name: location.name_of(file.file_path())?.to_owned(),
                reference: Arc::clone(&listed_in),
                size_bytes: file.file_size_in_bytes(),
                rows: file.record_count(),
                partition: format!(
                    "{} {:?}",
                    manifest.partition_spec_id,
                    file.partition().fields()
                ),
                constants: Vec::new(),
                key_bounds: key_id.and_then(|id| key_bounds(file, id)),
            }));
        }

        if files.len() > STORED_FILES_MAX {
            return Err(too_many_files());
        }
    }
    Ok(files)
}

/// Returns a file's bounds of the key column `id`, unless that has nulls.
fn key_bounds(file: &DataFile, id: i32) -> Option<Bounds<String>> {
    let text = |bound: &Datum| match bound.literal() {
        PrimitiveLiteral::String(text) => Some(text.clone()),
        _ => None,
    };
    if file.null_value_counts().get(&id) != Some(&0) {
        return None;
    }
    let lower = text(file.lower_bounds().get(&id)?)?;
    let upper = text(file.upper_bounds().get(&id)?)?;
    Some(Bounds { lower, upper })
}

/// Returns a sequence number that decides which of the files removed by the snapshot `removal` can
/// be deleted. A file with a higher sequence number is in no remaining snapshot.
///
/// Only the snapshots that sinks have made directly after `removal` on the main branch are known to
/// lack the removed files. Any other snapshot may have all files up to its own sequence number,
/// because of a rollback, a branch or a file that was added again.
fn shared_until(table: &TableMetadata, removal: &Snapshot, expired: &[SnapshotRef]) -> i64 {
    let parent = |snapshot: &&SnapshotRef| table.snapshot_by_id(snapshot.parent_snapshot_id()?);
    let ancestors =
        std::iter::successors(table.current_snapshot(), parent).take(table.snapshots().len());

    // Walk back through the sinks' snapshots to `removal`, and collect those that cannot keep the
    // file.
    let mut known: BTreeSet<_> = expired
        .iter()
        .map(|snapshot| snapshot.snapshot_id())
        .collect();
    for ancestor in ancestors.take_while(|snapshot| super::snapshot::is_own(snapshot)) {
        if ancestor.snapshot_id() == removal.snapshot_id() {
            let others = table
                .snapshots()
                .filter(|other| !known.contains(&other.snapshot_id()));
            return others
                .map(|other| other.sequence_number())
                .max()
                .unwrap_or(0);
        }
        known.insert(ancestor.snapshot_id());
    }

    // `removal` was not reached, so any of its files may still be in use.
    i64::MAX
}

/// Deletes the manifest lists of expired snapshots, and the data files that they removed and no
/// other snapshot has. `table` is the version from before they expired. The names come from the
/// catalog and are not trusted, so a file is deleted only if a sink could have given it its name.
pub(super) async fn delete_expired(
    location: &Location,
    table: &TableMetadata,
    expired: &[SnapshotRef],
) -> Result<()> {
    for snapshot in expired {
        if snapshot
            .summary()
            .additional_properties
            .contains_key("deleted-data-files")
        {
            delete_removed_files(location, snapshot, shared_until(table, snapshot, expired))
                .await?;
        }

        let name = location.name_of(snapshot.manifest_list())?;
        if name.starts_with(&format!("metadata/snap-{}-", snapshot.snapshot_id())) {
            location.delete(name).await?;
        }
    }
    Ok(())
}

/// Deletes the data files that `snapshot` removed, if their sequence number is above
/// `shared_until`.
async fn delete_removed_files(
    location: &Location,
    snapshot: &Snapshot,
    shared_until: i64,
) -> Result<()> {
    let mut manifests = read_list(location, snapshot).await?;
    manifests.retain(|manifest| {
        manifest.added_snapshot_id == snapshot.snapshot_id() && manifest.has_deleted_files()
    });
    for manifest in manifests {
        for entry in read(location, &manifest).await?.entries() {
            let name = location.name_of(entry.file_path())?;
            if entry.status == ManifestStatus::Deleted
                && entry.file_sequence_number > Some(shared_until)
                && super::snapshot::is_data_name(name)
            {
                location.delete(name).await?;
            }
        }
    }
    Ok(())
}
