//! Deletes the shared objects that no partition needs any more. A diskless partition first uploads
//! its batches in objects that it shares with other partitions, and later uploads them again as
//! segments.
//!
//! - A *journal* is a series of such shared objects.
//! - A *session* is one leadership of a partition.
//! - A *section* is one partition's part of an object, labelled with the session that wrote it.
//! - A partition's latest *manifest* says where its segments end.
//! - An *entry* in the manifest stands for a session whose sections continue the segments.
//!
//! [`Bucket::sweep_journal`] reads each object's index, and deletes the object once the latest
//! manifests of all those partitions can do without their sections.
//!
//! The `mutant::` calls are deliberate bugs that only the simulator's self-test enables. Read each
//! `is_injected(..)` as false.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{Counter, count_many, yield_if_due};
use tailwater_storage::TopicPartition;
use uuid::Uuid;

use super::object::{Section, StoredObject, object_name};
use super::{JournalListing, JournalRef};
use crate::{Bucket, RemoteError};

const CONCURRENT_GETS: usize = 16;

/// The part of a partition's latest manifest that decides which sections are needed.
enum References {
    Manifest {
        number: u64,
        end_offset: i64,
        journals: Vec<JournalRef>,
    },
    TopicDeleted,
    /// The manifest is missing or unreadable.
    Unknown,
}

impl References {
    /// Returns whether a section must be kept. Once the result is false, it is false for all later
    /// manifests too, because they never reopen or extend an entry.
    fn needs(&self, section: &Section) -> bool {
        let Self::Manifest {
            number,
            end_offset,
            journals,
        } = self
        else {
            return matches!(self, Self::Unknown);
        };

        // Keep the section if the manifest is too old to know of it, which can only happen after a
        // faulty listing. A session's number is that of its first manifest, and its entry appears
        // in the second.
        if *number <= section.session {
            return true;
        }

        let is_in_segments = section.offsets.end <= *end_offset;
        let names_section = |entry: &JournalRef| {
            entry.session == section.session && entry.reaches(section.offsets.start)
        };
        !is_in_segments && journals.iter().any(names_section)
    }
}

impl Bucket {
    /// Lists the journals that have objects or fences, in order.
    pub async fn journals(&self) -> Result<Vec<Uuid>, RemoteError> {
        let directory = self.client().names.cluster_object("journals");
        self.client().list_directories(&directory).await
    }

    /// Deletes each of a journal's objects whose batches are all in segments, deleted, or discarded
    /// by a later leader. Returns the number of objects that remain. Any node may call this at any
    /// time. It takes one get per object, and loads each partition's manifest.
    ///
    /// `is_deleted` is asked about the topic of a partition that has no manifest. Whatever cannot
    /// be read is kept.
    pub async fn sweep_journal(
        &self,
        id: Uuid,
        is_deleted: impl AsyncFn(Uuid) -> bool,
    ) -> Result<usize, RemoteError> {
        // List the objects before loading any manifest, so that the manifests know the sessions of
        // all their sections.
        let listed = JournalListing::load(self, id).await?.objects;
        let mut references = BTreeMap::<TopicPartition, References>::new();
        let mut remaining = listed.len();
        for numbers in listed.chunks(CONCURRENT_GETS) {
            let names = numbers.iter().map(|number| object_name(self, id, *number));
            let mut garbage = Vec::new();
            for loaded in join_all(names.map(|name| StoredObject::load(self, name))).await {
                let object = match loaded {
                    Ok(Some(object)) => object,
                    Err(error) if !error.is_damage() => return Err(error),
                    Ok(None) | Err(_) => continue,
                };

                // Load the manifests of the partitions that appear for the first time.
                let tps = object.sections.iter().map(|section| section.tp);
                let new: BTreeSet<_> = tps.filter(|tp| !references.contains_key(tp)).collect();
                let loads = stream::iter(new).map(|tp| self.load_references(tp, &is_deleted));
                references.extend(loads.buffered(CONCURRENT_GETS).collect::<Vec<_>>().await);

                let mut needs = object
                    .sections
                    .iter()
                    .map(|section| references[&section.tp].needs(section));
                let is_needed = if mutant::is_injected(Mutant::JournalSweptForOnePartition) {
                    needs.all(|is_needed| is_needed)
                } else {
                    needs.any(|is_needed| is_needed)
                };
                if !is_needed {
                    garbage.push(object.name);
                }
                yield_if_due().await;
            }

            let count = garbage.len();
            self.client().delete_all(garbage).await?;
            count_many(Counter::DisklessJournalDeletes, count as u64);
            remaining -= count;
        }
        Ok(remaining)
    }

    async fn load_references(
        &self,
        tp: TopicPartition,
        is_deleted: &impl AsyncFn(Uuid) -> bool,
    ) -> (TopicPartition, References) {
        let references = match self.load_manifest(tp).await {
            Ok(Some(manifest)) => References::Manifest {
                number: manifest.number,
                end_offset: manifest.end_offset(),
                journals: manifest.journals.clone(),
            },
            Ok(None) if is_deleted(tp.topic).await => References::TopicDeleted,
            Ok(None) | Err(_) => References::Unknown,
        };
        (tp, references)
    }
}
