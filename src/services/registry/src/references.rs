//! Collects the schemas that a schema references, directly or indirectly, because a parser needs
//! the texts of all of them.
//!
//! A reference names a subject and a version. [`resolve`] follows references depth first through
//! the registry's in-memory state, rejects cycles, and limits the number of schemas.

use std::collections::HashSet;
use std::sync::Arc;

use tailwater_schema::{DEPENDENCIES_MAX, Reference, check_limit};

use crate::error::ApiError;
use crate::model::StoredSchema;
use crate::state::State;

/// A reference and the schema that it refers to. The reference has a real version number, never -1
/// (the latest).
#[derive(Debug, Clone)]
pub(crate) struct Resolved {
    pub(crate) reference: Reference,
    pub(crate) schema: Arc<StoredSchema>,
}

/// Returns all schemas that `references` lead to, each after its own references. If several
/// references have the same name, the first counts. `with_deleted` applies only to the direct
/// references; indirect references may always be soft-deleted.
pub(crate) fn resolve(
    state: &State,
    references: &[Reference],
    with_deleted: bool,
) -> Result<Vec<Resolved>, ApiError> {
    let mut resolver = Resolver {
        state,
        names: HashSet::new(),
        path: Vec::new(),
        resolved: Vec::new(),
    };
    resolver.visit(references, with_deleted)?;
    Ok(resolver.resolved)
}

struct Resolver<'a> {
    state: &'a State,
    /// The names of the references visited so far.
    names: HashSet<&'a str>,
    /// The subjects and versions that are being visited, outermost first. The limit on `names` also
    /// limits this path, and so the recursion.
    path: Vec<(&'a str, i32)>,
    resolved: Vec<Resolved>,
}

impl<'a> Resolver<'a> {
    fn visit(&mut self, references: &'a [Reference], with_deleted: bool) -> Result<(), ApiError> {
        for reference in references {
            let state = self.state;
            let found = state.version(&reference.subject, reference.version.into(), with_deleted);
            let version =
                found.map_err(|_| self.error(reference, "does not exist or is deleted"))?;

            // Check for a cycle before skipping a known name, which would hide it.
            let key = (reference.subject.as_str(), version.number);
            if self.path.contains(&key) {
                return Err(self.error(reference, "is part of a cycle"));
            }
            if !self.names.insert(&reference.name) {
                continue;
            }
            let count = self.names.len();
            check_limit("the number of referenced schemas", count, DEPENDENCIES_MAX)?;

            // Add the schema after its own references.
            self.path.push(key);
            self.visit(&version.schema.source.references, true)?;
            self.path.pop();
            self.resolved.push(Resolved {
                reference: Reference {
                    version: version.number,
                    ..reference.clone()
                },
                schema: Arc::clone(&version.schema),
            });
        }
        Ok(())
    }

    /// Describes a broken reference. The message names only a direct reference, because the caller
    /// may not be allowed to see the indirect ones.
    fn error(&self, reference: &Reference, problem: &str) -> ApiError {
        let (relation, (subject, version)) = match self.path.first() {
            Some(direct) => ("has a reference that ", *direct),
            None => ("", (reference.subject.as_str(), reference.version)),
        };
        ApiError::InvalidSchema(format!(
            "the referenced version {version} of subject '{subject}' {relation}{problem}"
        ))
    }
}
