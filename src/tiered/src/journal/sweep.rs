//! Deletes the journal objects that no manifest needs.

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
    /// Once this is false, it is false for all later manifests: they never reopen or extend an entry.
    fn needs(&self, section: &Section) -> bool {
        let Self::Manifest {
            number,
            end_offset,
            journals,
        } = self
        else {
            return matches!(self, Self::Unknown);
        };
        let names_section = |entry: &JournalRef| {
            entry.session == section.session && entry.reaches(section.offsets.start)
        };
        // A manifest from before the section's entry can only come from a faulty listing.
        *number <= section.session
            || section.offsets.end > *end_offset && journals.iter().any(names_section)
    }
}

impl Bucket {
    /// Lists the journals that have objects or fences, in order.
    pub async fn journals(&self) -> Result<Vec<Uuid>, RemoteError> {
        let directory = self.client().names.cluster_object("journals");
        self.client().list_directories(&directory).await
    }

    /// Deletes a journal's objects all of whose batches are in segments, deleted or void, and returns the number of
    /// objects that remain. Any node may do so at any time. Takes one get per object, and loads each partition's manifest.
    ///
    /// `is_deleted` is asked about the topic of a partition without a manifest. Whatever cannot be read is kept.
    pub async fn sweep_journal(
        &self,
        id: Uuid,
        is_deleted: impl AsyncFn(Uuid) -> bool,
    ) -> Result<usize, RemoteError> {
        // Manifests are loaded after this listing, so they know the sessions of all its sections.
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
                let tps = object.sections.iter().map(|section| section.tp);
                let new: BTreeSet<_> = tps.filter(|tp| !references.contains_key(tp)).collect();
                let loads = stream::iter(new).map(|tp| self.load_references(tp, &is_deleted));
                references.extend(loads.buffered(CONCURRENT_GETS).collect::<Vec<_>>().await);
                let mut needs = object
                    .sections
                    .iter()
                    .map(|it| references[&it.tp].needs(it));
                let is_needed = if mutant::is(Mutant::JournalSweptForOnePartition) {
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
