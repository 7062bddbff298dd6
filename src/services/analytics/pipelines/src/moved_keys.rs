//! Detects keys that may have moved between the partitions of a pipeline's input topics.
//!
//! An output that keeps one row for each key needs each key's records in order, and so from one
//! partition. [`MovedKeys::admit`] passes each record to its topic's [`Partitioners`], the hash
//! functions that are consistent with all records so far. They are stored in the job's compacted
//! *state topic*, so that the check continues after a restart.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::json;
use tailwater_client::Record;
use tailwater_jobs::{Admission, InputPartition, Outputs, Partitioners};
use tailwater_source::RegistryClient;
use tailwater_table::ChangeDecoder;

use crate::{Result, sources};

/// The start of the key of a topic's state record.
const STATE_KEY_PREFIX: &str = "partitioners-v2/";

/// The check that no key of the source moves between partitions.
pub(crate) struct MovedKeys {
    initial_partitions: usize,
    registry: Option<RegistryClient>,
    decodes_keys: bool,
    partitioners: BTreeMap<Arc<str>, Partitioners>,
    /// The decoders that find a key's *framing*, such as its schema ID, by topic.
    decoders: BTreeMap<Arc<str>, ChangeDecoder>,
}

impl MovedKeys {
    pub(crate) fn new(
        initial_partitions: usize,
        registry: Option<RegistryClient>,
        decodes_keys: bool,
    ) -> Self {
        Self {
            initial_partitions,
            registry,
            decodes_keys,
            partitioners: BTreeMap::new(),
            decoders: BTreeMap::new(),
        }
    }

    /// Applies a state record, if it is one that [`Self::admit`] has written.
    pub(crate) fn restore(&mut self, record: &Record) -> Result<()> {
        let key = String::from_utf8_lossy(record.key.as_deref().unwrap_or_default());
        let topic = key.strip_prefix(STATE_KEY_PREFIX);
        if let (Some(topic), Some(value)) = (topic, &record.value) {
            let state = serde_json::from_slice(value).map_err(sources::damaged)?;
            self.partitioners.insert(topic.into(), state);
        }
        Ok(())
    }

    /// Returns `false` if the record's key may have moved between partitions. Adds any change of
    /// the state to `outputs`.
    pub(crate) fn admit(
        &mut self,
        InputPartition { topic, partition }: &InputPartition,
        record: &Record,
        outputs: &mut Outputs,
    ) -> Result<bool> {
        let Some(key) = &record.key else {
            return Ok(true);
        };

        let framing = self
            .decoders
            .entry(Arc::clone(topic))
            .or_insert_with(|| ChangeDecoder::new(topic, self.registry.clone(), self.decodes_keys))
            .key_framing(record)?;
        let state = self
            .partitioners
            .entry(Arc::clone(topic))
            .or_insert_with(|| Partitioners::new(self.initial_partitions));

        let admission = state.admit(*partition, key, &framing);
        if admission == Admission::Changed {
            outputs.push_state(
                format!("{STATE_KEY_PREFIX}{topic}").into(),
                Some(json!(state).to_string().into()),
            );
        }
        Ok(admission != Admission::Rejected)
    }
}
