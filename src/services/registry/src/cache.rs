//! A bounded cache of the texts with which schemas are stored.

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

/// Canonical and normalized texts by the digest of a schema and its dependencies, so that an entry
/// is never stale.
///
/// When the current generation is full, it replaces the previous one. A hit moves an entry to the
/// current generation.
#[derive(Debug, Default)]
pub(crate) struct TextCache(Mutex<Generations>);

#[derive(Debug, Default)]
struct Generations {
    current: HashMap<Fingerprint, Arc<str>>,
    current_bytes: usize,
    previous: HashMap<Fingerprint, Arc<str>>,
}

impl TextCache {
    /// Returns the normalized or else the canonical text. This can take long, so call it on a
    /// blocking thread.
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
