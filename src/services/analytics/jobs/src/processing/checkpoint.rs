//! The record from which a worker continues its job.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tailwater_analytics_api::JobStatus;
use tailwater_client::Record;
use tailwater_client::stored_format::{StoredFormat, record_version};
use tailwater_source::{Fingerprints, Offsets};

use super::buffer::BufferUsage;
use crate::JobError;

/// The format of all records in a state topic: the checkpoints, and the state of the processor.
const FORMAT: StoredFormat = StoredFormat::new("the job's state", 1);

/// Fails if a record of a state topic has a newer format.
pub(super) fn check_format(record: &Record) -> Result<(), JobError> {
    Ok(FORMAT.check(record_version(record))?)
}

/// The job's input offsets and status, written to the state topic as the last record of each
/// transaction.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    pub(super) offsets: BTreeMap<String, Offsets>,
    /// While the processor has unfinished work, the earlier offsets up to which all is done.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) finished_offsets: Option<BTreeMap<String, Offsets>>,
    /// The fingerprints of the records before `offsets`.
    #[serde(default, rename = "read")]
    pub(super) fingerprints: BTreeMap<String, Fingerprints>,
    /// The IDs of the output topics, which show whether a topic was recreated.
    pub(super) output_ids: BTreeMap<String, uuid::Uuid>,
    #[serde(default)]
    pub(super) buffer: BufferUsage,
    /// The job's status, without its partitions.
    pub(super) status: JobStatus,
    /// The revision of the [`TaskHistory`](super::task_history::TaskHistory)'s announcement under
    /// which the checkpoint was written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) announcement: Option<i64>,
}

impl Checkpoint {
    /// Copies the positions of a later checkpoint, with their fingerprints.
    pub(super) fn take_positions(&mut self, later: &Self) {
        for (topic, positions) in &later.offsets {
            let offsets = self.offsets.entry(topic.clone()).or_default();
            offsets.extend(positions);

            let fingerprints = self.fingerprints.entry(topic.clone()).or_default();
            fingerprints.retain(|partition, _| !positions.contains_key(partition));
            fingerprints.extend(later.fingerprints.get(topic).into_iter().flatten());
        }
    }
}

#[cfg(test)]
mod tests {
    use tailwater_client::stored_format::with_version;

    use super::*;

    #[test]
    fn state_of_a_newer_format_is_rejected_until_an_upgrade() {
        let record = Record::new("{}").with_key("log-position");
        assert!(check_format(&record).is_ok());

        let error = check_format(&with_version(record, 2)).unwrap_err();
        assert!(!error.is_permanent());
        assert!(error.to_string().contains("format version 2"), "{error}");
    }
}
