//! A bounded cache of parsed schemas.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use tailwater_schema::{Dependency, Schema, SchemaError, SchemaSource};
use tailwater_service::lock;

use crate::model::Fingerprint;
use crate::references::Resolved;

/// The maximum memory of a generation, by the schemas' estimates plus a constant for each.
const GENERATION_BYTES_MAX: usize = 64 << 20;
const ENTRY_BYTES: usize = 16 << 10;
/// A larger schema is parsed for each use, so that a few of them cannot displace all others.
const SCHEMA_BYTES_MAX: usize = GENERATION_BYTES_MAX / 4;

/// Parsed schemas by the digest of their text and dependencies, so that an entry is never stale.
///
/// When the current generation is full, it replaces the previous one. A hit moves an entry to the current generation.
#[derive(Debug, Default)]
pub(crate) struct ParseCache(Mutex<Generations>);

#[derive(Debug, Default)]
struct Generations {
    current: HashMap<Fingerprint, Arc<Schema>>,
    current_bytes: usize,
    previous: HashMap<Fingerprint, Arc<Schema>>,
}

impl ParseCache {
    /// Returns the parsed schema. This can take long, so call it on a blocking thread.
    pub(crate) fn parse(
        &self,
        source: &SchemaSource,
        resolved: &[Resolved],
    ) -> Result<Arc<Schema>, SchemaError> {
        let own = [source.schema_type.name(), &source.schema].map(str::as_bytes);
        let others = resolved.iter();
        let others = others.flat_map(|it| [it.reference.name.as_bytes(), &it.schema.fingerprint.0]);
        let key = Fingerprint::of(own.into_iter().chain(others));
        let previous = {
            let mut generations = lock(&self.0);
            if let Some(schema) = generations.current.get(&key) {
                return Ok(Arc::clone(schema));
            }
            generations.previous.remove(&key)
        };
        let dependencies = resolved.iter().map(|one| Dependency {
            name: &one.reference.name,
            text: &one.schema.source.schema,
        });
        let dependencies: Vec<_> = dependencies.collect();
        let schema = match previous {
            Some(schema) => schema,
            None => Schema::parse(source.schema_type, &source.schema, &dependencies)?.into(),
        };
        let dependency_bytes: usize = dependencies.iter().map(|one| one.text.len()).sum();
        let bytes = ENTRY_BYTES + schema.memory_bytes(source.schema.len() + dependency_bytes);
        if bytes > SCHEMA_BYTES_MAX {
            return Ok(schema);
        }
        let mut generations = lock(&self.0);
        if generations.current_bytes + bytes > GENERATION_BYTES_MAX {
            generations.previous = std::mem::take(&mut generations.current);
            generations.current_bytes = 0;
        }
        generations.current_bytes += bytes;
        generations.current.insert(key, Arc::clone(&schema));
        Ok(schema)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_schema_with_large_patterns_is_not_retained() {
        let patterns = (0..12).map(|n| format!(r#"{{"pattern":"\\p{{L}}{{40}}{n}"}}"#));
        let source = SchemaSource {
            schema_type: tailwater_schema::SchemaType::Json,
            schema: format!(r#"{{"anyOf":[{}]}}"#, Vec::from_iter(patterns).join(",")),
            ..SchemaSource::default()
        };
        let cache = ParseCache::default();
        assert_eq!(Arc::strong_count(&cache.parse(&source, &[]).unwrap()), 1);
    }

    #[test]
    fn evicts_schemas_that_were_not_used_recently() {
        let cache = ParseCache::default();
        let parse = |size: usize| {
            let source = SchemaSource {
                schema: format!(r#"{{"type":"fixed","name":"F","size":{size}}}"#),
                ..SchemaSource::default()
            };
            cache.parse(&source, &[]).unwrap()
        };
        let (used, unused) = (parse(1), parse(2));
        for size in 3..2 * GENERATION_BYTES_MAX / ENTRY_BYTES {
            parse(size);
            assert!(Arc::ptr_eq(&used, &parse(1)));
        }
        assert!(!Arc::ptr_eq(&unused, &parse(2)));
    }
}
