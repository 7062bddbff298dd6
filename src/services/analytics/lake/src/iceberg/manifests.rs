//! The data files in a table's manifests.

use std::collections::BTreeSet;
use std::sync::Arc;

use iceberg::spec::{
    DataFile, DataFileFormat, Datum, FormatVersion, Manifest, ManifestContentType, ManifestFile,
    ManifestList, ManifestStatus, PrimitiveLiteral, Snapshot, SnapshotRef, TableMetadata,
};

use crate::committer::{STORED_FILES_MAX, StoredFile, too_many_files};
use crate::error::{OrFatal, Result, blocking};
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

/// Lists the current snapshot. Rewriting a file without applying the delete files would restore deleted rows.
pub(super) async fn live_files(
    location: &Location,
    table: &TableMetadata,
) -> Result<Vec<Arc<StoredFile>>> {
    let (Some(snapshot), mut files) = (table.current_snapshot(), Vec::new()) else {
        return Ok(Vec::new());
    };
    let key_id = table
        .current_schema()
        .field_id_by_name(tailwater_table::KEY);
    let mut manifests = read_list(location, snapshot).await?;
    manifests.retain(has_live_files);
    for manifest in manifests {
        let listed_in: Arc<str> = manifest.manifest_path.as_str().into();
        for entry in read(location, &manifest)
            .await?
            .entries()
            .iter()
            .filter(|it| it.is_alive())
        {
            let file = &entry.data_file;
            if manifest.content != ManifestContentType::Data
                || file.file_format() != DataFileFormat::Parquet
            {
                return Err(format!(
                    "{} is a delete file or not Parquet; rewrite the table with the engine that wrote it, and use copy-on-write there",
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

fn key_bounds(file: &DataFile, id: i32) -> Option<(String, String)> {
    let text = |bound: &Datum| match bound.literal() {
        PrimitiveLiteral::String(text) => Some(text.clone()),
        _ => None,
    };
    let bounds = text(file.lower_bounds().get(&id)?).zip(text(file.upper_bounds().get(&id)?));
    bounds.filter(|_| file.null_value_counts().get(&id) == Some(&0))
}

/// Returns the sequence number above which no remaining snapshot can have a file that `removal` has removed.
///
/// Only the snapshots that sinks have made directly after it on the main branch are known to lack the file. Any other one
/// may have all files up to its own sequence number, because of a rollback, a branch or a file that was added again.
fn shared_until(table: &TableMetadata, removal: &Snapshot, expired: &[SnapshotRef]) -> i64 {
    let parent = |it: &&SnapshotRef| table.snapshot_by_id(it.parent_snapshot_id()?);
    let ancestors =
        std::iter::successors(table.current_snapshot(), parent).take(table.snapshots().len());
    let mut known: BTreeSet<_> = expired.iter().map(|it| it.snapshot_id()).collect();
    for ancestor in ancestors.take_while(|it| super::snapshot::is_own(it)) {
        if ancestor.snapshot_id() == removal.snapshot_id() {
            let others = table
                .snapshots()
                .filter(|it| !known.contains(&it.snapshot_id()));
            return others.map(|it| it.sequence_number()).max().unwrap_or(0);
        }
        known.insert(ancestor.snapshot_id());
    }
    i64::MAX
}

/// Deletes the manifest lists of expired snapshots, and the data files that they removed and no other snapshot has. `table`
/// is the version before they expired. Names are checked because they come from the catalog.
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

async fn delete_removed_files(
    location: &Location,
    snapshot: &Snapshot,
    shared_until: i64,
) -> Result<()> {
    let mut manifests = read_list(location, snapshot).await?;
    manifests.retain(|it| it.added_snapshot_id == snapshot.snapshot_id() && it.has_deleted_files());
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
