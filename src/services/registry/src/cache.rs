//! Caches the text under which a submitted schema would be stored, so that a repeated request does
//! not need a worker process to parse the schema again.
//!
//! That text is the *canonical* form, or the *normalized* (sorted) form if normalization is
//! requested. The cache approximates LRU eviction with two maps, called *generations*. New entries
//! go into the current generation, and a hit in the previous generation moves the entry there too.
//! When the current generation is full it becomes the previous one, and the older entries are
//! dropped.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use tailwater_schema::SchemaSource;
use tailwater_service::lock;

use crate::error::ApiError;
use crate::model::Fingerprint;
use crate::references::Resolved;
use crate::worker::{SchemaText, Task, TaskRunner};

/// The maximum memory of a generation: its texts, and [`ENTRY_BYTES`] for each entry.
const GENERATION_BYTES_MAX: usize = 16 << 20;
const ENTRY_BYTES: usize = 4 << 10;

/// A cache of canonical and normalized texts. The key is a digest of the schema and of all schemas
/// that it references, so an entry is never stale.
#[derive(Debug, Default)]
pub(crate) struct TextCache(Mutex<Generations>);

#[derive(Debug, Default)]
struct Generations {
    current: HashMap<Fingerprint, Arc<str>>,
    current_bytes: usize,
    previous: HashMap<Fingerprint, Arc<str>>,
}

impl TextCache {
    /// Returns the normalized text if `normalize` is set, and otherwise the canonical text.
    /// `resolved` has the schemas that `source` references.
    ///
    /// On a miss, `run` parses the schema in a worker process. That can take long, so call this
    /// method on a blocking thread.
    pub(crate) fn text(
        &self,
        run: TaskRunner<'_>,
        source: &SchemaSource,
        resolved: &[Resolved],
        normalize: bool,
    ) -> Result<Arc<str>, ApiError> {
        let (form, task) = if normalize {
            ("normalized", Task::Normalized)
        } else {
            ("canonical", Task::Canonical)
        };

        // The key covers everything on which the result depends.
        let own = [form, source.schema_type.name(), &source.schema].map(str::as_bytes);
        let others = resolved.iter();
        let others = others.flat_map(|dependency| {
            [
                dependency.reference.name.as_bytes(),
                &dependency.schema.fingerprint.0,
            ]
        });
        let key = Fingerprint::of(own.into_iter().chain(others));

        // Release the lock before parsing, which can take long.
        let previous = {
            let mut generations = lock(&self.0);
            if let Some(text) = generations.current.get(&key) {
                return Ok(Arc::clone(text));
            }
            generations.previous.remove(&key)
        };
        let text = match previous {
            Some(text) => text,
            None => run(SchemaText::new(source, resolved), task)?
                .concat()
                .into(),
        };

        // Add the text to the current generation, starting a new one if it is full.
        let bytes = ENTRY_BYTES + text.len();
        let mut generations = lock(&self.0);
        if generations.current_bytes + bytes > GENERATION_BYTES_MAX {
            generations.previous = std::mem::take(&mut generations.current);
            generations.current_bytes = 0;
        }
        generations.current_bytes += bytes;
        generations.current.insert(key, Arc::clone(&text));
        Ok(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::worker::run_here;

    #[test]
    fn evicts_schemas_that_were_not_used_recently() {
        let cache = TextCache::default();
        let text = |size: usize| {
            let source = SchemaSource {
                schema: format!(r#"{{"type":"fixed","name":"F","size":{size}}}"#),
                ..SchemaSource::default()
            };
            cache.text(&run_here, &source, &[], false).unwrap()
        };
        let used = text(1);
        let unused = text(2);
        for size in 3..2 * GENERATION_BYTES_MAX / ENTRY_BYTES {
            text(size);
            assert!(Arc::ptr_eq(&used, &text(1)));
        }
        assert!(!Arc::ptr_eq(&unused, &text(2)));
    }
}
