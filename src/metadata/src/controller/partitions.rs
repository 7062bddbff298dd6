//! Handles CreatePartitions. For each topic, the controller validates the new count, places the new
//! partitions' replicas if it runs a cluster, and writes the records.

use super::admission::OwnerChange;
use super::{
    Controller, Decision, REQUEST_PARTITIONS_MAX, reject_duplicates, split_duplicates,
    too_many_partitions,
};
use crate::CreatePartitions;
use crate::record::MetadataRecord;
use crate::request::ItemResults;
use crate::{MetadataError, PartitionState, Requester};
use uuid::Uuid;

/// A validated increase of a topic's partition count.
struct Increase {
    topic_id: Uuid,
    /// In a cluster, the index and first state of each new partition. Empty on a standalone broker.
    states: Vec<(i32, PartitionState)>,
    owner: OwnerChange,
}

impl Controller {
    /// Adds partitions to topics. As in Kafka, a name that is repeated in the request gets one
    /// result.
    pub(super) fn create_partitions(
        &mut self,
        topics: &[CreatePartitions],
        validate_only: bool,
        requester: &Requester,
    ) -> Decision<ItemResults<String, ()>> {
        let (unique, duplicates) = split_duplicates(topics, |topic| &topic.name);
        let mut outcomes = reject_duplicates(duplicates, "Duplicate topic name.");
        let mut records = Vec::new();
        let mut total_added = 0;
        for topic in unique {
            let outcome = match self.check_increase(topic, requester, &mut total_added) {
                Ok(increase) if !validate_only => {
                    let record = MetadataRecord::SetPartitions {
                        id: increase.topic_id,
                        partitions: topic.count,
                    };
                    self.write(record, &mut records);
                    self.write_new_states(increase.topic_id, increase.states, &mut records);
                    self.write_owner(increase.owner, &mut records);
                    Ok(())
                }
                Ok(_) => Ok(()),
                Err(error) => Err(error),
            };
            outcomes.push((topic.name.clone(), outcome));
        }
        Decision {
            response: outcomes,
            records,
        }
    }

    /// Validates an increase, and adds its partitions to `total_added`, which counts them over the
    /// whole request.
    fn check_increase(
        &self,
        request: &CreatePartitions,
        requester: &Requester,
        total_added: &mut usize,
    ) -> Result<Increase, MetadataError> {
        let Some(topic) = self.state.image().topic(&request.name) else {
            return Err(MetadataError::UnknownTopicOrPartition);
        };
        if topic.is_internal() {
            // A group's partition is its hash modulo the partition count, so adding partitions
            // would make existing groups and offsets unreachable.
            return Err(MetadataError::InvalidPartitions(format!(
                "The number of partitions of {} cannot change.",
                request.name
            )));
        }
        topic.check_writable()?;

        let current = topic.partitions;
        if request.count == current {
            return Err(MetadataError::InvalidPartitions(format!(
                "Topic already has {current} partition(s)."
            )));
        }
        if request.count < current {
            return Err(MetadataError::InvalidPartitions(format!(
                "The topic {} currently has {current} partition(s); {} would not be an increase.",
                request.name, request.count
            )));
        }

        let added =
            usize::try_from(request.count - current).expect("new partition count is larger");
        if let Some(assignments) = &request.assignments {
            if assignments.len() != added {
                return Err(MetadataError::InvalidReplicaAssignment(format!(
                    "Attempted to add {added} additional partition(s), but only {} assignment(s) \
                     were specified.",
                    assignments.len()
                )));
            }
            for brokers in assignments {
                self.check_assignment(brokers, Some(Self::replication_factor(topic)))?;
            }
        }

        if *total_added + added > REQUEST_PARTITIONS_MAX {
            return Err(too_many_partitions());
        }
        let count = usize::try_from(request.count).expect("positive");
        let owner = self.admit_partitions(topic.id, count, requester)?;

        let mut states = Vec::new();
        if self.is_clustered() {
            states =
                self.place_added_partitions(topic, request.count, request.assignments.as_deref())?;
        }
        *total_added += added;
        Ok(Increase {
            topic_id: topic.id,
            states,
            owner,
        })
    }
}
