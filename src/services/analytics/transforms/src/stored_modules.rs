//! The WebAssembly modules in a job's state topic.
//!
//! A module is too large for one record, so it is stored in chunks with keys such as
//! `module/sha256:9f86…/0002`. An upgrade first stores the new module, and then changes the job's
//! settings. The next worker deletes the old module.

use std::collections::BTreeMap;

use bytes::Bytes;
use tailwater_analytics_api::module_digest;
use tailwater_client::{Record, now_ms};
use tailwater_jobs::{JobError, Outputs};

const KEY_PREFIX: &str = "module/";
const CHUNK_BYTES: usize = 512 << 10;

/// Returns the records that store a module.
pub(crate) fn module_records(digest: &str, module: &Bytes) -> Vec<Record> {
    let mut records = Vec::new();
    for (index, chunk) in module.chunks(CHUNK_BYTES).enumerate() {
        let mut record = Record::new(module.slice_ref(chunk));
        record.timestamp = now_ms();
        records.push(record.with_key(format!("{KEY_PREFIX}{digest}/{index:04}")));
    }
    records
}

struct Chunk {
    offset: i64,
    /// It is `None` unless the chunk belongs to a current module.
    bytes: Option<Bytes>,
}

/// The chunks that a worker has found in the state topic.
#[derive(Default)]
pub(crate) struct StoredModules {
    /// The digests of the modules that the job's settings name.
    current: Vec<String>,
    chunks: BTreeMap<String, Chunk>,
}

impl StoredModules {
    pub(crate) fn new(current: Vec<String>) -> Self {
        Self {
            current,
            chunks: BTreeMap::new(),
        }
    }

    pub(crate) fn current_digests(&self) -> &[String] {
        &self.current
    }

    /// Applies a record of the state topic, if it is a chunk or the tombstone of one.
    pub(crate) fn restore(&mut self, key: &str, record: &Record) {
        let Some(name) = key.strip_prefix(KEY_PREFIX) else {
            return;
        };
        let Some(bytes) = &record.value else {
            self.chunks.remove(key);
            return;
        };

        let is_current = self.current.iter().any(|digest| name.starts_with(digest));
        let chunk = Chunk {
            offset: record.offset,
            bytes: is_current.then(|| bytes.clone()),
        };
        self.chunks.insert(key.to_owned(), chunk);
    }

    /// Returns a current module, and fails unless it is complete.
    pub(crate) fn assemble(&self, digest: &str) -> Result<Vec<u8>, JobError> {
        let mut module = Vec::new();
        for (key, chunk) in &self.chunks {
            if key.contains(digest) {
                module.extend_from_slice(chunk.bytes.as_deref().unwrap_or_default());
            }
        }

        if module_digest(&module) != digest {
            let reason = "the state topic does not have the module; upload it again with `alter`";
            return Err(JobError::Fatal(reason.to_owned()));
        }
        Ok(module)
    }

    /// Deletes the modules that were stored before the current ones. A later module may be an
    /// upgrade in progress.
    pub(crate) fn delete_outdated(self, outputs: &mut Outputs) {
        let current = self.chunks.values().filter(|chunk| chunk.bytes.is_some());
        let Some(first_current) = current.map(|chunk| chunk.offset).min() else {
            return;
        };

        for (key, chunk) in self.chunks {
            if chunk.offset < first_current {
                outputs.push_state(key.into(), None);
            }
        }
    }
}
