//! Handles CreateTopics.
//!
//! Each topic of a request succeeds or fails on its own. The controller validates its name, its
//! configuration and its *layout* (partition count, replication factor and any manual assignment).
//! In a cluster it then places the replicas. Finally it writes the topic's record and the first
//! states of its partitions.

use super::cluster::diskless::with_one_replica;
use super::shard_placement::check_shard_width;
use super::{
    Controller, Decision, REQUEST_PARTITIONS_MAX, reject_duplicates, split_duplicates,
    too_many_partitions,
};
use crate::MetadataError;
use crate::cluster::{TEST_LEVEL, TEST_LEVEL_TOPIC};
use crate::config::{Overrides, protection, tiering, topic_overrides};
use crate::image::is_internal_topic;
use crate::record::MetadataRecord;
use crate::request::ItemResults;
use crate::topic_name::{can_collide, check_topic_name, collision_key};
use crate::{CreateTopic, CreatedTopic, Requester};
use std::collections::{BTreeMap, BTreeSet};
use tailwater_mutant::{self as mutant, Mutant};
use uuid::Uuid;

impl Controller {
    /// Creates topics. As in Kafka, a name that is repeated in the request gets one result.
    pub(super) fn create_topics(
        &mut self,
        topics: &[(CreateTopic, Uuid)],
        validate_only: bool,
        requester: &Requester,
    ) -> Decision<ItemResults<String, CreatedTopic>> {
        let (unique, duplicates) = split_duplicates(topics, |(topic, _)| &topic.name);
        let mut outcomes = reject_duplicates(duplicates, "Duplicate topic name.");
        let mut records = Vec::new();

        // If the request as a whole is too large, reject every topic in it.
        let partitions: usize = unique
            .iter()
            .map(|(topic, _)| self.requested_partitions(topic))
            .sum();
        if partitions > REQUEST_PARTITIONS_MAX {
            let names = unique.iter().map(|(topic, _)| topic.name.clone());
            outcomes.extend(names.map(|name| (name, Err(too_many_partitions()))));
            return Decision {
                response: outcomes,
                records,
            };
        }

        let existing = self.collision_keys(&unique);
        for (topic, id) in unique {
            let outcome = self.create_topic(
                topic,
                *id,
                &existing,
                validate_only,
                requester,
                &mut records,
            );
            outcomes.push((topic.name.clone(), outcome));
        }
        Decision {
            response: outcomes,
            records,
        }
    }

    /// Validates one topic and, unless `validate_only` is set, writes its records. `existing` comes
    /// from [`Self::collision_keys`].
    fn create_topic(
        &mut self,
        topic: &CreateTopic,
        mut id: Uuid,
        existing: &BTreeMap<String, String>,
        validate_only: bool,
        requester: &Requester,
        records: &mut Vec<MetadataRecord>,
    ) -> Result<CreatedTopic, MetadataError> {
        if let Some(created) = self.created_by_earlier_attempt(&topic.name, id) {
            return Ok(created);
        }

        self.check_name(&topic.name, existing)?;
        let mut overrides = topic_overrides(&topic.configs, self.state.image().settings())?;
        self.check_tiering(&topic.name, &Overrides::new(), &overrides)?;
        protection::check_supported(&topic.name, &overrides, self.state.image())?;
        self.check_leader_rack(&Overrides::new(), &overrides)?;
        check_shard_width(&topic.name, &Overrides::new(), &overrides)?;

        // A diskless topic has one replica of each partition, because its records are committed in
        // object storage.
        let diskless_topic;
        let topic = if tiering::is_diskless(&overrides) {
            diskless_topic = with_one_replica(topic)?;
            &diskless_topic
        } else {
            topic
        };
        let partitions = self.check_layout(topic)?;
        let partitions_owner = self.admit_partitions(id, partitions, requester)?;
        let configs_owner = self.admit_topic_configs(id, &overrides, requester)?;
        let partitions = i32::try_from(partitions).expect("partition count is limited per request");

        // Place the replicas. A standalone broker stores no partition states.
        let mut states = Vec::new();
        if self.is_clustered() {
            states = self.place_topic(topic, id, partitions, &overrides)?;
            self.set_transaction_min_isr(topic, &mut overrides);
        }

        let replicas = states.first().map_or(1, |(_, state)| state.replicas.len());
        let created = |id| CreatedTopic {
            id,
            partitions,
            replication_factor: i16::try_from(replicas).expect("replica count is limited"),
            overrides: overrides.clone(),
        };
        if validate_only {
            return Ok(created(Uuid::nil()));
        }

        if id.is_nil() || self.state.image().topic_by_id(id).is_some() {
            return Err(MetadataError::InvalidRequest(format!(
                "The topic ID {id} is reserved or in use."
            )));
        }

        // A deliberate bug, which only the simulator's self-test enables.
        if mutant::is_injected(Mutant::TopicIdReused) {
            let bytes = topic.name.bytes().cycle().take(16).collect::<Vec<_>>();
            id = Uuid::from_slice(&bytes).unwrap_or(id);
        }

        // The coordinators' topics use all slots, and do not take a turn among the other topics.
        let is_internal = is_internal_topic(&topic.name);
        let placement = (!is_internal).then(|| self.first_placement(id, partitions));

        let created = created(id);
        let record = MetadataRecord::CreateTopic {
            id,
            name: topic.name.as_str().into(),
            partitions,
            created_generation: self.generation,
            overrides,
        };
        self.write(record, records);
        self.write_new_states(id, states, records);
        self.write_owner(partitions_owner, records);
        self.write_owner(configs_owner, records);
        if let Some(placement) = placement {
            self.write(placement, records);
        }
        Ok(created)
    }

    /// Returns the topic if an earlier attempt of the same request has created it.
    ///
    /// A broker repeats a request whose response was lost, for example in a controller failover. It
    /// chooses a random ID before the first attempt, so no other request has the same ID.
    fn created_by_earlier_attempt(&self, name: &str, id: Uuid) -> Option<CreatedTopic> {
        let image = self.state.image();
        let topic = image.topic(name).filter(|topic| topic.id == id)?;
        let replicas = topic.state(0).map_or(1, |state| state.replicas.len());
        Some(CreatedTopic {
            id,
            partitions: topic.partitions,
            replication_factor: i16::try_from(replicas).expect("replica count is limited"),
            overrides: topic.overrides.clone(),
        })
    }

    /// Checks that a name is valid, and that it neither equals nor collides with the name of an
    /// existing topic.
    fn check_name(
        &self,
        name: &str,
        existing: &BTreeMap<String, String>,
    ) -> Result<(), MetadataError> {
        if self.state.image().topic(name).is_some() {
            return Err(MetadataError::TopicAlreadyExists(name.to_owned()));
        }
        check_topic_name(name)?;
        if name == "__cluster_metadata" {
            return Err(MetadataError::InvalidRequest(
                "Creation of internal topic __cluster_metadata is prohibited.".to_owned(),
            ));
        }

        // This reserved name lets the tests of rolling upgrades try a change that needs a newer
        // metadata format.
        if name == TEST_LEVEL_TOPIC {
            self.state.image().require_level(TEST_LEVEL, "This topic")?;
        }
        match existing.get(&collision_key(name)) {
            Some(other) if can_collide(name) => Err(MetadataError::InvalidTopic(format!(
                "Topic '{name}' collides with existing topic: {other}"
            ))),
            _ => Ok(()),
        }
    }

    /// Validates the partition count, replication factor and assignment. Returns the partition
    /// count.
    fn check_layout(&self, topic: &CreateTopic) -> Result<usize, MetadataError> {
        if !topic.assignments.is_empty() {
            return self.check_manual_layout(topic);
        }

        match topic.replication_factor {
            -1 | 1 => {}
            factor if factor < 1 => {
                return Err(MetadataError::InvalidReplicationFactor(
                    "Replication factor must be larger than 0, or -1 to use the default value."
                        .to_owned(),
                ));
            }
            // In a cluster, placement checks whether there are enough brokers.
            _ if self.is_clustered() => {}
            factor if self.nodes.are_shards() => {
                return Err(MetadataError::InvalidReplicationFactor(format!(
                    "Unable to replicate the partition {factor} time(s): the brokers are shards \
                     of one process and its disk, which would be lost together."
                )));
            }
            factor => {
                return Err(MetadataError::InvalidReplicationFactor(format!(
                    "Unable to replicate the partition {factor} time(s): The target replication \
                     factor of {factor} cannot be reached because only 1 broker(s) are registered \
                     or some brokers have all their log directories cordoned."
                )));
            }
        }

        match topic.num_partitions {
            -1 => Ok(self.requested_partitions(topic)),
            count if count < 1 => Err(MetadataError::InvalidPartitions(
                "Number of partitions was set to an invalid non-positive value.".to_owned(),
            )),
            _ => Ok(self.requested_partitions(topic)),
        }
    }

    fn check_manual_layout(&self, topic: &CreateTopic) -> Result<usize, MetadataError> {
        let contradiction = |what: &str| {
            Err(MetadataError::InvalidRequest(format!(
                "A manual partition assignment was specified, but {what} was not set to -1."
            )))
        };
        if topic.replication_factor != -1 {
            return contradiction("replication factor");
        }
        if topic.num_partitions != -1 {
            return contradiction("numPartitions");
        }

        let mut seen = BTreeSet::new();
        let mut replicas = None;
        for (partition, brokers) in &topic.assignments {
            if !seen.insert(*partition) {
                return Err(MetadataError::InvalidReplicaAssignment(format!(
                    "Found multiple manual partition assignments for partition {partition}"
                )));
            }
            self.check_assignment(brokers, replicas)?;
            replicas = Some(brokers.len());
        }

        let is_consecutive = seen
            .iter()
            .zip(0..)
            .all(|(partition, index)| *partition == index);
        if !is_consecutive {
            return Err(MetadataError::InvalidReplicaAssignment(
                "partitions should be a consecutive 0-based integer sequence".to_owned(),
            ));
        }
        Ok(seen.len())
    }

    /// Returns the number of partitions that a topic asks for, or 0 if its count is invalid.
    fn requested_partitions(&self, topic: &CreateTopic) -> usize {
        if !topic.assignments.is_empty() {
            return topic.assignments.len();
        }
        let count = match topic.num_partitions {
            -1 => self.state.image().settings().num_partitions,
            count => count,
        };
        usize::try_from(count).unwrap_or(0)
    }

    /// Returns the existing topic names by their collision key. Names collide if they differ only
    /// in `.` and `_`, such as `a.b` and `a_b`. The map is empty if no requested name has either
    /// character.
    fn collision_keys(&self, topics: &[&(CreateTopic, Uuid)]) -> BTreeMap<String, String> {
        if !topics.iter().any(|(topic, _)| can_collide(&topic.name)) {
            return BTreeMap::new();
        }
        let names = self
            .state
            .image()
            .topics()
            .filter(|topic| can_collide(&topic.name));
        names
            .map(|topic| (collision_key(&topic.name), topic.name.to_string()))
            .collect()
    }
}
