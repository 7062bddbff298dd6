//! Reads an Iceberg table's manifests for a sink, and deletes the files of expired snapshots after
//! a commit.
//!
//! A snapshot has a *manifest list*, which names *manifests*. Each manifest has entries for data
//! files or for delete files, which mark a file as added, existing or deleted.

use std::collections::BTreeSet;

use iceberg::spec::{
    FormatVersion, Manifest, ManifestFile, ManifestList, ManifestStatus, Snapshot, SnapshotRef,
    TableMetadata,
};

use super::snapshot::{is_data_name, is_manifest_name, is_own};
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
    for ancestor in ancestors.take_while(|snapshot| is_own(snapshot)) {
        known.insert(ancestor.snapshot_id());
        if ancestor.snapshot_id() == removal.snapshot_id() {
            let others = table
                .snapshots()
                .filter(|other| !known.contains(&other.snapshot_id()));
            return others
                .map(|other| other.sequence_number())
                .max()
                .unwrap_or(0);
        }
    }

    // `removal` was not reached, so any of its files may still be in use.
    i64::MAX
}

/// Deletes what only expired snapshots have needed: their manifest lists, the files that they
/// removed, and the manifests that their successors replaced. `table` is the version from before
/// they expired. The names come from the catalog and are not trusted, so a file is deleted only if
/// a sink could have given it its name.
pub(super) async fn delete_expired(
    location: &Location,
    table: &TableMetadata,
    expired: &[SnapshotRef],
) -> Result<()> {
    for snapshot in expired {
        let list = read_list(location, snapshot).await?;
        let shared = shared_until(table, snapshot, expired);
        let mut names = removed_files(location, snapshot, &list, shared).await?;

        let id = snapshot.snapshot_id();
        let mut children = table.snapshots();
        if let Some(child) = children.find(|child| child.parent_snapshot_id() == Some(id)) {
            let shared = shared_until(table, child, expired);
            names.extend(replaced_manifests(location, &list, child, shared).await?);
        }

        let list_name = location.name_of(snapshot.manifest_list())?;
        if list_name.starts_with(&format!("metadata/snap-{id}-")) {
            names.push(list_name.to_owned());
        }
        location.delete_all(names).await?;
    }
    Ok(())
}

/// Returns the names of the data files and delete files that `snapshot` removed, if their sequence
/// number is above `shared_until`. `list` has the snapshot's manifests.
async fn removed_files(
    location: &Location,
    snapshot: &Snapshot,
    list: &[ManifestFile],
    shared_until: i64,
) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for manifest in list {
        if manifest.added_snapshot_id != snapshot.snapshot_id() || !manifest.has_deleted_files() {
            continue;
        }
        for entry in read(location, manifest).await?.entries() {
            let name = location.name_of(entry.file_path())?;
            if entry.status == ManifestStatus::Deleted
                && entry.file_sequence_number > Some(shared_until)
                && is_data_name(name)
            {
                names.push(name.to_owned());
            }
        }
    }
    Ok(names)
}

/// Returns the names of the manifests in a snapshot's `list` that its `child` lacks, if their
/// sequence number is above `shared_until`.
async fn replaced_manifests(
    location: &Location,
    list: &[ManifestFile],
    child: &Snapshot,
    shared_until: i64,
) -> Result<Vec<String>> {
    let child_list = read_list(location, child).await?;
    let kept: BTreeSet<_> = child_list.iter().map(|kept| &kept.manifest_path).collect();

    let mut names = Vec::new();
    for manifest in list {
        let name = location.name_of(&manifest.manifest_path)?;
        if !kept.contains(&manifest.manifest_path)
            && manifest.sequence_number > shared_until
            && is_manifest_name(name)
        {
            names.push(name.to_owned());
        }
    }
    Ok(names)
}
