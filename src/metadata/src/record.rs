//! The records of the metadata log and their encoding.
//!
//! An encoded record is one byte of format version, one byte from [`tag`] that selects the variant,
//! and then the variant's fields. Most records carry the whole new value and not a difference, so
//! that applying a record twice is harmless.

use super::Origin;
use super::security::SecurityRecord;
use crate::config::{BrokerScope, ConfigResource, Overrides};
use crate::journal_mark::{JournalMark, decode_marks, encode_marks};
use crate::partition_state::STATE_BYTES_MIN;
use crate::{BrokerRegistration, Item, MetadataError, PartitionState};
use crate::{Placement, PlacementCause, RestorableTopic, placement};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use tailwater_codec::StoredFormat;
use tailwater_codec::disk::{Reader, Writer};
use uuid::Uuid;

/// The record format version. A format change takes the next number; older versions must stay
/// readable.
const VERSION: u8 = 1;

/// The byte that identifies each kind of record. These numbers are stored, so they never change.
mod tag {
    pub(super) const CREATE_TOPIC: u8 = 1;
    pub(super) const DELETE_TOPIC: u8 = 2;
    pub(super) const SET_PARTITIONS: u8 = 3;
    pub(super) const SET_TOPIC_OVERRIDES: u8 = 4;
    pub(super) const SET_BROKER_VALUES: u8 = 5;
    pub(super) const GRANT_PRODUCER_IDS: u8 = 6;
    pub(super) const SECURE: u8 = 7;
    pub(super) const CREATE_MIRROR: u8 = 8;
    pub(super) const SET_ORIGIN: u8 = 9;
    /// A registration without the number of log shards. It is only read.
    pub(super) const SET_BROKER_WITHOUT_LOG_SHARDS: u8 = 10;
    pub(super) const REMOVE_BROKER: u8 = 11;
    pub(super) const SET_BROKER_CONFIGS: u8 = 12;
    pub(super) const SET_PARTITION_STATES: u8 = 13;
    pub(super) const SET_FEATURE_LEVEL: u8 = 14;
    pub(super) const BEGIN_REMOTE_DELETION: u8 = 15;
    pub(super) const FINISH_REMOTE_DELETION: u8 = 16;
    pub(super) const SET_RESOURCE_CONFIGS: u8 = 17;
    pub(super) const SET_JOURNAL_MARKS: u8 = 18;
    pub(super) const SET_OWNER: u8 = 19;
    pub(super) const SET_PLACEMENT: u8 = 20;
    pub(super) const SET_BROKER: u8 = 21;
    pub(super) const KEEP_DELETED_TOPIC: u8 = 22;
    pub(super) const SET_GRACE_PERIODS: u8 = 23;
}

/// One entry of the metadata log.
#[derive(Clone, Debug, PartialEq)]
pub enum MetadataRecord {
    /// Creates a topic.
    CreateTopic {
        /// The topic's ID.
        id: Uuid,
        /// The topic's name.
        name: Arc<str>,
        /// The partition count.
        partitions: i32,
        /// The generation (process run) in which the topic was created.
        created_generation: u64,
        /// All of the topic's configuration overrides.
        overrides: BTreeMap<String, String>,
    },
    /// Deletes a topic.
    DeleteTopic {
        /// The topic's ID.
        id: Uuid,
    },
    /// Sets a topic's partition count.
    SetPartitions {
        /// The topic's ID.
        id: Uuid,
        /// The partition count.
        partitions: i32,
    },
    /// Replaces a topic's configuration overrides.
    SetTopicOverrides {
        /// The topic's ID.
        id: Uuid,
        /// All of the topic's configuration overrides.
        overrides: BTreeMap<String, String>,
    },
    /// Replaces the dynamic broker configuration of a scope.
    SetBrokerValues {
        /// The brokers that the values apply to.
        scope: BrokerScope,
        /// All dynamic values of the scope.
        values: BTreeMap<String, String>,
    },
    /// Records that all producer IDs below `end` have been allocated.
    GrantProducerIds {
        /// The lowest producer ID that has not been allocated.
        end: i64,
    },
    /// Changes ACLs, credentials, quotas or delegation tokens.
    Secure(SecurityRecord),
    /// Creates a mirror topic, which mirrors a topic of another cluster.
    CreateMirror {
        /// The topic's ID.
        id: Uuid,
        /// The topic's name.
        name: Arc<str>,
        /// All of the topic's configuration overrides.
        overrides: BTreeMap<String, String>,
        /// The source topic and the mirroring state.
        origin: Arc<Origin>,
    },
    /// Sets a mirror topic's origin (its source topic and mirroring state). Adds partitions if the
    /// origin has leader epochs for more partitions than the topic has.
    SetOrigin {
        /// The topic's ID.
        id: Uuid,
        /// The source topic and the mirroring state.
        origin: Arc<Origin>,
    },
    /// Registers a broker of a cluster, or replaces its registration.
    SetBroker(BrokerRegistration),
    /// Removes a broker's registration and its dynamic configuration.
    RemoveBroker {
        /// The broker's ID.
        id: i32,
    },
    /// Replaces the dynamic configuration of one broker of a cluster.
    SetBrokerConfigs {
        /// The broker's ID.
        id: i32,
        /// All of its dynamic values.
        values: BTreeMap<String, String>,
    },
    /// Replaces the states of some partitions of a topic in a cluster. A new partition gets its
    /// first state in the same batch of records that creates it.
    SetPartitionStates {
        /// The topic's ID.
        id: Uuid,
        /// The new states by partition index, in ascending order.
        states: Vec<(i32, PartitionState)>,
    },
    /// Sets the finalized level of a feature of a cluster (KIP-584).
    SetFeatureLevel {
        /// The feature's name.
        name: String,
        /// The level.
        level: i16,
    },
    /// Begins or finishes the removal of a topic's objects from remote storage. The record that
    /// begins it precedes the topic's `DeleteTopic`, or ends the topic's grace period.
    SetRemoteDeletion {
        /// The topic's ID.
        id: Uuid,
        /// Whether the bucket may still have objects of the topic.
        is_pending: bool,
    },
    /// Begins the grace period of a topic, instead of the removal of its objects. It precedes the
    /// topic's `DeleteTopic`.
    KeepDeletedTopic(Arc<RestorableTopic>),
    /// Sets the milliseconds that remain of some grace periods, by topic ID.
    SetGracePeriods(Vec<(Uuid, u64)>),
    /// Replaces the journal marks of some partitions of a diskless topic. A mark says how far the
    /// partition's records in object storage must reach.
    SetJournalMarks {
        /// The topic's ID.
        id: Uuid,
        /// The new marks by partition index.
        marks: Vec<(i32, JournalMark)>,
    },
    /// Replaces the configurations of a group, a client metrics subscription or a link.
    SetResourceConfigs {
        /// The group or subscription.
        resource: ConfigResource,
        /// All of the resource's values. An empty map removes the resource.
        values: BTreeMap<String, String>,
    },
    /// Charges an item to a user. It follows the record with which that user has created or
    /// enlarged the item.
    SetOwner {
        /// The item.
        item: Item,
        /// The principal, as `User:NAME`.
        owner: Arc<str>,
    },
    /// Sets the slots of a topic's partitions. It also follows the records that create a topic.
    SetPlacement {
        /// The topic's ID.
        id: Uuid,
        /// The new placement.
        placement: Placement,
        /// The reason and the time of the change.
        cause: PlacementCause,
    },
}

impl MetadataRecord {
    /// Encodes the record for the metadata log.
    #[expect(clippy::too_many_lines, reason = "one exhaustive match")]
    pub fn encode(&self) -> Bytes {
        let mut out = Writer::default();
        out.u8(VERSION);

        match self {
            Self::CreateTopic {
                id,
                name,
                partitions,
                created_generation,
                overrides,
            } => {
                out.u8(tag::CREATE_TOPIC);
                out.uuid(*id);
                out.str(name);
                out.i32(*partitions);
                out.u64(*created_generation);
                out.string_map(overrides);
            }
            Self::DeleteTopic { id } => {
                out.u8(tag::DELETE_TOPIC);
                out.uuid(*id);
            }
            Self::SetPartitions { id, partitions } => {
                out.u8(tag::SET_PARTITIONS);
                out.uuid(*id);
                out.i32(*partitions);
            }
            Self::SetTopicOverrides { id, overrides } => {
                out.u8(tag::SET_TOPIC_OVERRIDES);
                out.uuid(*id);
                out.string_map(overrides);
            }
            Self::SetBrokerValues { scope, values } => {
                out.u8(tag::SET_BROKER_VALUES);
                out.u8(scope_number(*scope));
                out.string_map(values);
            }
            Self::GrantProducerIds { end } => {
                out.u8(tag::GRANT_PRODUCER_IDS);
                out.i64(*end);
            }
            Self::Secure(change) => {
                out.u8(tag::SECURE);
                change.encode(&mut out);
            }
            Self::CreateMirror {
                id,
                name,
                overrides,
                origin,
            } => {
                out.u8(tag::CREATE_MIRROR);
                out.uuid(*id);
                out.str(name);
                out.string_map(overrides);
                origin.encode(&mut out);
            }
            Self::SetOrigin { id, origin } => {
                out.u8(tag::SET_ORIGIN);
                out.uuid(*id);
                origin.encode(&mut out);
            }
            Self::SetBroker(registration) => {
                out.u8(tag::SET_BROKER);
                registration.encode(&mut out);
            }
            Self::RemoveBroker { id } => {
                out.u8(tag::REMOVE_BROKER);
                out.i32(*id);
            }
            Self::SetBrokerConfigs { id, values } => {
                out.u8(tag::SET_BROKER_CONFIGS);
                out.i32(*id);
                out.string_map(values);
            }
            Self::SetPartitionStates { id, states } => {
                out.u8(tag::SET_PARTITION_STATES);
                out.uuid(*id);
                out.count(states.len());
                for (index, state) in states {
                    out.i32(*index);
                    state.encode(&mut out);
                }
            }
            Self::SetResourceConfigs { resource, values } => {
                out.u8(tag::SET_RESOURCE_CONFIGS);
                encode_resource(resource, values, &mut out);
            }
            Self::SetJournalMarks { id, marks } => {
                out.u8(tag::SET_JOURNAL_MARKS);
                encode_marks(*id, marks, &mut out);
            }
            Self::SetOwner { item, owner } => {
                out.u8(tag::SET_OWNER);
                item.encode(&mut out);
                out.str(owner);
            }
            Self::SetPlacement {
                id,
                placement,
                cause,
            } => {
                out.u8(tag::SET_PLACEMENT);
                out.uuid(*id);
                placement::encode(*placement, *cause, &mut out);
            }
            Self::SetFeatureLevel { name, level } => {
                out.u8(tag::SET_FEATURE_LEVEL);
                out.str(name);
                out.i16(*level);
            }
            Self::SetRemoteDeletion { id, is_pending } => {
                out.u8(if *is_pending {
                    tag::BEGIN_REMOTE_DELETION
                } else {
                    tag::FINISH_REMOTE_DELETION
                });
                out.uuid(*id);
            }
            Self::KeepDeletedTopic(topic) => {
                out.u8(tag::KEEP_DELETED_TOPIC);
                topic.encode(&mut out);
            }
            Self::SetGracePeriods(periods) => {
                out.u8(tag::SET_GRACE_PERIODS);
                out.count(periods.len());
                for (id, remaining_ms) in periods {
                    out.uuid(*id);
                    out.u64(*remaining_ms);
                }
            }
        }
        out.into_vec().into()
    }

    /// Decodes an entry of the metadata log.
    ///
    /// # Errors
    /// `StoredMetadata` if the bytes are malformed or were written by a newer version.
    #[expect(clippy::too_many_lines, reason = "one exhaustive match")]
    pub fn decode(bytes: &[u8]) -> Result<Self, MetadataError> {
        let mut from = Reader::new(bytes);
        let version = from.u8()?;
        StoredFormat::new("a metadata record", VERSION.into()).check(version.into())?;
        if version != VERSION {
            return Err(MetadataError::StoredMetadata(format!(
                "unknown metadata record version {version}"
            )));
        }

        let change = match from.u8()? {
            tag::CREATE_TOPIC => Self::CreateTopic {
                id: from.uuid()?,
                name: from.str()?.into(),
                partitions: from.i32()?,
                created_generation: from.u64()?,
                overrides: from.string_map()?,
            },
            tag::DELETE_TOPIC => Self::DeleteTopic { id: from.uuid()? },
            tag::SET_PARTITIONS => Self::SetPartitions {
                id: from.uuid()?,
                partitions: from.i32()?,
            },
            tag::SET_TOPIC_OVERRIDES => Self::SetTopicOverrides {
                id: from.uuid()?,
                overrides: from.string_map()?,
            },
            tag::SET_BROKER_VALUES => Self::SetBrokerValues {
                scope: scope_of(from.u8()?)?,
                values: from.string_map()?,
            },
            tag::GRANT_PRODUCER_IDS => Self::GrantProducerIds { end: from.i64()? },
            tag::SECURE => Self::Secure(SecurityRecord::decode(&mut from)?),
            tag::CREATE_MIRROR => Self::CreateMirror {
                id: from.uuid()?,
                name: from.str()?.into(),
                overrides: from.string_map()?,
                origin: Origin::decode(&mut from)?,
            },
            tag::SET_ORIGIN => Self::SetOrigin {
                id: from.uuid()?,
                origin: Origin::decode(&mut from)?,
            },
            kind @ (tag::SET_BROKER | tag::SET_BROKER_WITHOUT_LOG_SHARDS) => {
                let has_log_shards = kind == tag::SET_BROKER;
                Self::SetBroker(BrokerRegistration::decode(&mut from, has_log_shards)?)
            }
            tag::SET_PLACEMENT => {
                let id = from.uuid()?;
                let (placement, cause) = placement::decode(&mut from)?;
                Self::SetPlacement {
                    id,
                    placement,
                    cause,
                }
            }
            tag::REMOVE_BROKER => Self::RemoveBroker { id: from.i32()? },
            tag::SET_BROKER_CONFIGS => Self::SetBrokerConfigs {
                id: from.i32()?,
                values: from.string_map()?,
            },
            tag::SET_PARTITION_STATES => Self::SetPartitionStates {
                id: from.uuid()?,
                states: (0..from.count(4 + STATE_BYTES_MIN)?)
                    .map(|_| Ok((from.i32()?, PartitionState::decode(&mut from)?)))
                    .collect::<Result<_, MetadataError>>()?,
            },
            tag::SET_FEATURE_LEVEL => Self::SetFeatureLevel {
                name: from.str()?.to_owned(),
                level: from.i16()?,
            },
            tag::SET_RESOURCE_CONFIGS => {
                let (resource, values) = decode_resource(&mut from)?;
                Self::SetResourceConfigs { resource, values }
            }
            tag::SET_JOURNAL_MARKS => {
                let (id, marks) = decode_marks(&mut from)?;
                Self::SetJournalMarks { id, marks }
            }
            tag::SET_OWNER => Self::SetOwner {
                item: Item::decode(&mut from)?,
                owner: from.str()?.into(),
            },
            kind @ (tag::BEGIN_REMOTE_DELETION | tag::FINISH_REMOTE_DELETION) => {
                Self::SetRemoteDeletion {
                    id: from.uuid()?,
                    is_pending: kind == tag::BEGIN_REMOTE_DELETION,
                }
            }
            tag::KEEP_DELETED_TOPIC => {
                Self::KeepDeletedTopic(Arc::new(RestorableTopic::decode(&mut from)?))
            }
            tag::SET_GRACE_PERIODS => Self::SetGracePeriods(
                (0..from.count(16 + 8)?)
                    .map(|_| Ok((from.uuid()?, from.u64()?)))
                    .collect::<Result<_, MetadataError>>()?,
            ),
            other => {
                return Err(MetadataError::StoredMetadata(format!(
                    "unknown metadata record type {other}"
                )));
            }
        };

        from.finish()?;
        Ok(change)
    }
}

pub(crate) fn encode_resource(resource: &ConfigResource, values: &Overrides, out: &mut Writer) {
    out.u8(resource.kind.number().cast_unsigned());
    out.str(&resource.name);
    out.string_map(values);
}

pub(crate) fn decode_resource(
    from: &mut Reader<'_>,
) -> Result<(ConfigResource, Overrides), MetadataError> {
    let kind = from.u8()?.cast_signed().into();
    let name = from.str()?.to_owned();
    Ok((ConfigResource { kind, name }, from.string_map()?))
}

fn scope_number(scope: BrokerScope) -> u8 {
    match scope {
        BrokerScope::AllBrokers => 0,
        BrokerScope::ThisBroker => 1,
    }
}

fn scope_of(number: u8) -> Result<BrokerScope, MetadataError> {
    match number {
        0 => Ok(BrokerScope::AllBrokers),
        1 => Ok(BrokerScope::ThisBroker),
        other => Err(MetadataError::StoredMetadata(format!(
            "unknown broker config scope {other}"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples() -> Vec<MetadataRecord> {
        let id = Uuid::from_u128(7);
        let map: BTreeMap<_, _> = [("retention.ms".to_owned(), "5".to_owned())].into();
        vec![
            MetadataRecord::CreateTopic {
                id,
                name: "t".into(),
                partitions: 3,
                created_generation: 9,
                overrides: map.clone(),
            },
            MetadataRecord::DeleteTopic { id },
            MetadataRecord::SetRemoteDeletion {
                id,
                is_pending: true,
            },
            MetadataRecord::SetRemoteDeletion {
                id,
                is_pending: false,
            },
            MetadataRecord::KeepDeletedTopic(Arc::new(RestorableTopic {
                id,
                name: "t".into(),
                partitions: 3,
                configs: map.clone(),
                leader_epoch_max: 4,
                deleted_ms: 5,
                grace_ms: 7,
                remaining_ms: 6,
            })),
            MetadataRecord::SetGracePeriods(vec![(id, 5)]),
            MetadataRecord::SetPartitions { id, partitions: 4 },
            MetadataRecord::SetTopicOverrides {
                id,
                overrides: map.clone(),
            },
            MetadataRecord::SetBrokerValues {
                scope: BrokerScope::AllBrokers,
                values: map.clone(),
            },
            MetadataRecord::SetBrokerValues {
                scope: BrokerScope::ThisBroker,
                values: map,
            },
            MetadataRecord::GrantProducerIds { end: 1000 },
            MetadataRecord::SetOwner {
                item: Item::Partitions(id),
                owner: "User:a".into(),
            },
            MetadataRecord::SetPlacement {
                id,
                placement: Placement { first: 9, width: 2 },
                cause: PlacementCause {
                    reason: crate::PlacementReason::Narrowed { quiet_s: 300 },
                    time_ms: 5,
                },
            },
            MetadataRecord::SetJournalMarks {
                id,
                marks: vec![(2, JournalMark::default())],
            },
        ]
    }

    #[test]
    fn every_record_round_trips() {
        for change in samples() {
            assert_eq!(MetadataRecord::decode(&change.encode()).unwrap(), change);
        }
    }

    #[test]
    fn record_encoding_is_stable() {
        let bytes = MetadataRecord::SetPartitions {
            id: Uuid::from_u128(7),
            partitions: 4,
        }
        .encode();
        assert_eq!(
            bytes[..],
            [
                1, 3, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 7, 4, 0, 0, 0
            ]
        );
    }

    #[test]
    fn truncated_or_padded_records_are_rejected() {
        for change in samples() {
            let bytes = change.encode();
            for end in 0..bytes.len() {
                MetadataRecord::decode(&bytes[..end]).unwrap_err();
            }
            let mut longer = bytes.to_vec();
            longer.push(0);
            MetadataRecord::decode(&longer).unwrap_err();
        }
        MetadataRecord::decode(&[2, 1]).unwrap_err();
        MetadataRecord::decode(&[1, 99]).unwrap_err();
    }

    #[test]
    fn record_of_a_newer_format_is_rejected() {
        let newer = MetadataRecord::decode(&[VERSION + 1]);
        assert!(newer.is_err_and(|error| error.to_string().contains("use a newer version")));
    }
}
