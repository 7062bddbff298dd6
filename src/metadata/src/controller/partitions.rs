//! CreatePartitions.

use super::{
    Controller, Decision, REQUEST_PARTITIONS_MAX, reject_duplicates, split_duplicates,
    too_many_partitions,
};
use crate::CreatePartitions;
use crate::MetadataError;
use crate::record::MetadataRecord;
use crate::request::ItemResults;

impl Controller {
    /// Adds partitions to topics. As in Kafka, a name that is repeated in the request gets one result.
    pub(super) fn create_partitions(
        &mut self,
        topics: &[CreatePartitions],
        validate_only: bool,
    ) -> Decision<ItemResults<String, ()>> {
        let (unique, duplicates) = split_duplicates(topics, |topic| &topic.name);
        let mut outcomes = reject_duplicates(duplicates, "Duplicate topic name.");
        let mut records = Vec::new();
        let mut added_in_all = 0;
        for topic in unique {
            let outcome = self.check_increase(topic, &mut added_in_all).map(|record| {
                if !validate_only {
                    self.apply(&record);
                    records.push(record);
                }
            });
            outcomes.push((topic.name.clone(), outcome));
        }
        Decision {
            response: outcomes,
            records,
        }
    }

    fn check_increase(
        &self,
        wanted: &CreatePartitions,
        added_in_all: &mut usize,
    ) -> Result<MetadataRecord, MetadataError> {
        let Some(topic) = self.state.image().topic(&wanted.name) else {
            return Err(MetadataError::UnknownTopicOrPartition);
        };
        if topic.is_internal() {
            // A group's partition is its hash modulo the partition count, so adding partitions would make existing
            // groups and offsets unreachable.
            return Err(MetadataError::InvalidPartitions(format!(
                "The number of partitions of {} cannot change.",
                wanted.name
            )));
        }
        topic.check_writable()?;
        let has = topic.partitions;
        if wanted.count == has {
            return Err(MetadataError::InvalidPartitions(format!(
                "Topic already has {has} partition(s)."
            )));
        }
        if wanted.count < has {
            return Err(MetadataError::InvalidPartitions(format!(
                "The topic {} currently has {has} partition(s); {} would not be an increase.",
                wanted.name, wanted.count
            )));
        }
        let added = usize::try_from(wanted.count - has).expect("new partition count is larger");
        if let Some(assignments) = &wanted.assignments {
            if assignments.len() != added {
                return Err(MetadataError::InvalidReplicaAssignment(format!(
                    "Attempted to add {added} additional partition(s), but only {} assignment(s) were specified.",
                    assignments.len()
                )));
            }
            for brokers in assignments {
                self.check_assignment(brokers, Some(1))?;
            }
        }
        if *added_in_all + added > REQUEST_PARTITIONS_MAX {
            return Err(too_many_partitions());
        }
        self.check_partition_limits(usize::try_from(wanted.count).expect("positive"), added)?;
        *added_in_all += added;
        Ok(MetadataRecord::SetPartitions {
            id: topic.id,
            partitions: wanted.count,
        })
    }
}
