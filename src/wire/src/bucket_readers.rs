//! The brokers that serve a diskless partition from the bucket, as Metadata responses list them.
//!
//! A leader redirects a consumer to such a *bucket reader* in the consumer's rack (KIP-392). Kafka's
//! Java consumer follows a redirect only to a broker that the metadata lists as a replica
//! (KAFKA-14379), so the readers are listed as in-sync replicas after the leader. A private tagged
//! field, which other clients ignore (KIP-482), lets Tailwater's tools tell them from the replica.

use bytes::Bytes;

use crate::messages::BrokerId;
use crate::messages::metadata_response::MetadataResponsePartition;

/// The tag of the field, which is empty. It says that all replicas after the first are readers.
pub(crate) const BUCKET_READERS_TAG: u16 = 10_070;

/// Adds `readers` to the entry of a partition that has one replica. Versions below 9 have no tagged
/// fields, and omit the tag.
pub fn add(mut partition: MetadataResponsePartition, readers: &[i32]) -> MetadataResponsePartition {
    if readers.is_empty() {
        return partition;
    }
    for &reader in readers {
        partition.replica_nodes.push(BrokerId(reader));
        partition.isr_nodes.push(BrokerId(reader));
    }
    partition.with_unknown_tagged_field(BUCKET_READERS_TAG.into(), Bytes::new())
}

/// Removes the readers that [`add`] has added, if any.
pub fn remove(partition: &mut MetadataResponsePartition) {
    let fields = &mut partition.unknown_tagged_fields;
    if fields.remove(&i32::from(BUCKET_READERS_TAG)).is_some() {
        partition.replica_nodes.truncate(1);
        partition.isr_nodes.truncate(1);
    }
}
