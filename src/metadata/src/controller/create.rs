//! CreateTopics.

use super::{
    Controller, Decision, REQUEST_PARTITIONS_MAX, TopicIdSource, reject_duplicates,
    split_duplicates, too_many_partitions,
};
use crate::BrokerError;
use crate::config::{Overrides, topic_overrides};
use crate::metadata::record::MetadataRecord;
use crate::metadata::topic_name::{can_collide, check_topic_name, collision_key};
use crate::metadata::{CreateTopic, CreateTopicOutcome, CreatedTopic};
use std::collections::{BTreeMap, BTreeSet};
use tailwater_shards::mutant::{self, Mutant};
use uuid::Uuid;

impl Controller {
    /// Creates topics. As in Kafka, a name that is repeated in the request gets one result.
    pub(crate) fn create_topics(
        &mut self,
        topics: &[CreateTopic],
        validate_only: bool,
        fresh_id: TopicIdSource<'_>,
    ) -> Decision<Vec<CreateTopicOutcome>> {
        let (unique, duplicates) = split_duplicates(topics, |topic| &topic.name);
        let mut outcomes = reject_duplicates(duplicates, "Duplicate topic name.");
        let mut changes = Vec::new();
        let partitions: usize = unique
            .iter()
            .map(|topic| self.wanted_partitions(topic))
            .sum();
        if partitions > REQUEST_PARTITIONS_MAX {
            let refused = |topic: &&CreateTopic| (topic.name.clone(), Err(too_many_partitions()));
            outcomes.extend(unique.iter().map(refused));
            return Decision { outcomes, changes };
        }
        let taken = self.collision_keys(&unique);
        for topic in unique {
            let outcome = self.create_topic(topic, &taken, validate_only, fresh_id);
            let outcome = outcome.map(|(created, change)| {
                changes.extend(change);
                created
            });
            outcomes.push((topic.name.clone(), outcome));
        }
        Decision { outcomes, changes }
    }

    fn create_topic(
        &mut self,
        topic: &CreateTopic,
        taken: &BTreeMap<String, String>,
        validate_only: bool,
        fresh_id: TopicIdSource<'_>,
    ) -> Result<(CreatedTopic, Option<MetadataRecord>), BrokerError> {
        self.check_name(&topic.name, taken)?;
        let overrides = topic_overrides(&topic.configs, self.state.image().settings())?;
        let partitions = self.check_layout(topic)?;
        self.check_partition_limits(partitions, partitions)?;
        self.check_topic_config_size(&Overrides::new(), &overrides)?;
        let partitions = i32::try_from(partitions).expect("partition count is limited per request");
        let created = |id| CreatedTopic {
            id,
            partitions,
            replication_factor: 1,
            overrides: overrides.clone(),
        };
        if validate_only {
            return Ok((created(Uuid::nil()), None));
        }
        let mut id = fresh_id();
        if mutant::is(Mutant::TopicIdReused) {
            let bytes = topic.name.bytes().cycle().take(16).collect::<Vec<_>>();
            id = Uuid::from_slice(&bytes).unwrap_or(id);
        }
        let created = created(id);
        let change = MetadataRecord::CreateTopic {
            id,
            name: topic.name.as_str().into(),
            partitions,
            created_generation: self.generation,
            overrides,
        };
        self.take(&change);
        Ok((created, Some(change)))
    }

    fn check_name(&self, name: &str, taken: &BTreeMap<String, String>) -> Result<(), BrokerError> {
        if self.state.image().topic(name).is_some() {
            return Err(BrokerError::TopicAlreadyExists(name.to_owned()));
        }
        check_topic_name(name)?;
        if name == "__cluster_metadata" {
            return Err(BrokerError::InvalidRequest(
                "Creation of internal topic __cluster_metadata is prohibited.".to_owned(),
            ));
        }
        match taken.get(&collision_key(name)) {
            Some(other) if can_collide(name) => Err(BrokerError::InvalidTopic(format!(
                "Topic '{name}' collides with existing topic: {other}"
            ))),
            _ => Ok(()),
        }
    }

    /// Validates the partition count, replication factor and assignment. Returns the partition count.
    fn check_layout(&self, topic: &CreateTopic) -> Result<usize, BrokerError> {
        if !topic.assignments.is_empty() {
            return self.check_manual_layout(topic);
        }
        match topic.replication_factor {
            -1 | 1 => {}
            factor if factor < 1 => {
                return Err(BrokerError::InvalidReplicationFactor(
                    "Replication factor must be larger than 0, or -1 to use the default value."
                        .to_owned(),
                ));
            }
            factor if self.nodes.are_shards() => {
                return Err(BrokerError::InvalidReplicationFactor(format!(
                    "Unable to replicate the partition {factor} time(s): the brokers are shards of one process and its disk, which would be lost together."
                )));
            }
            factor => {
                return Err(BrokerError::InvalidReplicationFactor(format!(
                    "Unable to replicate the partition {factor} time(s): The target replication factor of {factor} cannot be reached because only 1 broker(s) are registered or some brokers have all their log directories cordoned."
                )));
            }
        }
        match topic.num_partitions {
            -1 => Ok(self.wanted_partitions(topic)),
            count if count < 1 => Err(BrokerError::InvalidPartitions(
                "Number of partitions was set to an invalid non-positive value.".to_owned(),
            )),
            _ => Ok(self.wanted_partitions(topic)),
        }
    }

    fn check_manual_layout(&self, topic: &CreateTopic) -> Result<usize, BrokerError> {
        let contradiction = |what: &str| {
            Err(BrokerError::InvalidRequest(format!(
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
                return Err(BrokerError::InvalidReplicaAssignment(format!(
                    "Found multiple manual partition assignments for partition {partition}"
                )));
            }
            self.check_assignment(brokers, replicas)?;
            replicas = Some(brokers.len());
        }
        if !(0_i32..)
            .zip(&seen)
            .all(|(index, partition)| index == *partition)
        {
            return Err(BrokerError::InvalidReplicaAssignment(
                "partitions should be a consecutive 0-based integer sequence".to_owned(),
            ));
        }
        Ok(seen.len())
    }

    fn wanted_partitions(&self, topic: &CreateTopic) -> usize {
        if !topic.assignments.is_empty() {
            return topic.assignments.len();
        }
        let count = match topic.num_partitions {
            -1 => self.state.image().settings().num_partitions,
            count => count,
        };
        usize::try_from(count).unwrap_or(0)
    }

    /// Maps collision keys to existing topic names. Empty if no requested name can collide.
    fn collision_keys(&self, topics: &[&CreateTopic]) -> BTreeMap<String, String> {
        if !topics.iter().any(|topic| can_collide(&topic.name)) {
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
