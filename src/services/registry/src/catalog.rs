//! The operations that parse schemas: finding a schema in a subject, and checking its
//! compatibility. The parsing itself happens in worker processes.
//!
//! - The *state* is the in-memory contents of the `_schemas` topic. The [`Catalog`] holds it.
//! - The *canonical* text is the form in which a schema is normally stored.
//! - The *normalized* (sorted) text is stored instead if normalization is requested.
//! - *Another registry* is a different implementation, such as Confluent's, that wrote to the
//!   topic.
//! - A *data contract* is Confluent's `metadata` and `ruleSet` of a version. This registry cannot
//!   create contracts, but preserves those that another registry wrote.
//!
//! A handler copies what the state says about a request's schema into a [`Candidate`], and an
//! [`Analyzer`] then examines the candidate on a blocking thread. The state is locked only briefly,
//! so it may change in the meantime. A [`Registration`] therefore records what it was based on, and
//! the task that appends to the topic verifies that this still holds.

use std::collections::BTreeSet;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use serde_json::Value;
use tailwater_schema::{CompatibilityLevel, INCOMPATIBILITIES_MAX, SchemaSource};
use tokio::time::Instant;

use crate::cache::TextCache;
use crate::error::ApiError;
use crate::model::{Extra, Fingerprint, Mode, ScopeConfig, StoredSchema, Version, is_blank};
use crate::planner::{Registration, check_registration_mode};
use crate::references::{Resolved, resolve};
use crate::state::State;
use crate::worker::{SchemaText, Task, TaskRunner};

/// The settings with which another registry adds a data contract to each new version.
const CONTRACT_SETTINGS: [&str; 4] = [
    "defaultMetadata",
    "overrideMetadata",
    "defaultRuleSet",
    "overrideRuleSet",
];

/// The state, and the canonical texts of recently used schemas.
#[derive(Debug, Default)]
pub(crate) struct Catalog {
    state: RwLock<State>,
    cache: TextCache,
}

/// A schema in a request, with what the state said about its subject and references at one moment.
#[derive(Debug, Clone)]
pub(crate) struct Candidate {
    pub(crate) subject: String,
    /// The schema as it was sent, except that version -1 (the latest) in a reference is replaced by
    /// a number.
    source: SchemaSource,
    /// Whether the request has no `schemaType`, which may be why the schema does not parse.
    pub(crate) is_type_omitted: bool,
    pub(crate) dependencies: Vec<Resolved>,
    normalize: bool,
    /// The subject's versions in ascending order, including soft-deleted ones.
    versions: Vec<Version>,
    /// The subject's [revision](State::revision) when `versions` was copied.
    revision: u64,
    config: ScopeConfig,
    mode: Mode,
    /// The time after which no further version is parsed.
    deadline: Instant,
}

/// The id and version that a request asks for, if any.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Placement {
    pub(crate) id: Option<i32>,
    pub(crate) version: Option<i32>,
}

/// The incompatibilities with one version.
#[derive(Debug)]
pub(crate) struct Conflict {
    pub(crate) version: i32,
    pub(crate) messages: Vec<String>,
    /// The subjects that the version references. The messages may reveal their contents.
    pub(crate) subjects: BTreeSet<String>,
}

/// The result of checking a registration.
#[derive(Debug)]
pub(crate) enum Prepared {
    /// The subject already has the schema, with this id.
    Existing(i32),
    Incompatible(Vec<Conflict>),
    New(Box<Registration>),
}

impl Candidate {
    /// Copies the subject's versions and settings from the state, and resolves the schema's
    /// references.
    ///
    /// `is_new` is set for a registration or a compatibility check, and not for a lookup. A new
    /// schema must not reference soft-deleted versions, except in import mode.
    pub(crate) fn new(
        state: &State,
        subject: &str,
        mut source: SchemaSource,
        normalize: bool,
        is_new: bool,
        deadline: Instant,
    ) -> Result<Self, ApiError> {
        let config = state.config(subject);
        let mode = state.mode(subject);

        // Replace version -1 with the number of the referenced subject's latest version.
        for reference in &mut source.references {
            if reference.version != -1 {
                continue;
            }
            let Some(latest) = state.live_versions(&reference.subject).next_back() else {
                return Err(ApiError::InvalidSchema(format!(
                    "the referenced subject '{}' does not exist",
                    reference.subject
                )));
            };
            reference.version = latest.number;
        }

        let normalize = normalize || config.normalize == Some(true);
        if normalize {
            source.references.sort();
            source.references.dedup();
        }

        let allows_deleted = !is_new || mode == Mode::Import;
        Ok(Self {
            subject: subject.to_owned(),
            dependencies: resolve(state, &source.references, allows_deleted)?,
            source,
            is_type_omitted: false,
            normalize,
            versions: state.all_versions(subject).cloned().collect(),
            revision: state.revision(subject),
            config,
            mode,
            deadline,
        })
    }

    fn level(&self) -> CompatibilityLevel {
        self.config.compatibility_level.unwrap_or_default()
    }

    /// Returns the versions that are not soft-deleted, newest first.
    fn live_versions(&self) -> impl Iterator<Item = &Version> {
        self.versions
            .iter()
            .rev()
            .filter(|version| !version.is_deleted)
    }

    fn check_deadline(&self) -> Result<(), ApiError> {
        if Instant::now() < self.deadline {
            Ok(())
        } else {
            Err(ApiError::Unavailable(
                "comparing the schema with the subject's versions took too long".to_owned(),
            ))
        }
    }

    /// Returns the data contract for a new version. It is copied from the latest version, so that
    /// clients keep applying its rules.
    fn inherited_contract(&self) -> Result<Extra, ApiError> {
        let is_set = |name: &&str| {
            self.config
                .extra
                .get(*name)
                .is_some_and(|value| !is_blank(value))
        };
        if let Some(name) = CONTRACT_SETTINGS.into_iter().find(is_set) {
            return Err(ApiError::NotPermitted(format!(
                "The configuration has {name}, which this registry cannot apply to a new version. \
                 Delete the configuration to register without it"
            )));
        }

        // Copy the contract without the property that names the old version.
        let latest = self.live_versions().next();
        let mut contract =
            latest.map_or_else(Extra::new, |version| version.schema.contract.clone());
        let metadata = contract.get_mut("metadata");
        if let Some(Value::Object(properties)) =
            metadata.and_then(|metadata| metadata.get_mut("properties"))
        {
            properties.remove("confluent:version");
        }
        contract.retain(|_, value| !is_blank(value));
        Ok(contract)
    }
}

/// The text with which a candidate would be stored.
struct Parsed {
    text: Arc<str>,
    digest: Fingerprint,
}

impl Catalog {
    pub(crate) fn read(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn analyzer<'a>(&'a self, run: TaskRunner<'a>) -> Analyzer<'a> {
        Analyzer { catalog: self, run }
    }
}

/// The operations that one request runs on the catalog. `run` sends each parsing task to a worker
/// process on that request's behalf.
pub(crate) struct Analyzer<'a> {
    catalog: &'a Catalog,
    run: TaskRunner<'a>,
}

impl Analyzer<'_> {
    /// Resolves a stored schema's references, which may be soft-deleted.
    fn dependencies(&self, stored: &StoredSchema) -> Result<Vec<Resolved>, ApiError> {
        let allows_deleted = true;
        resolve(
            &self.catalog.read(),
            &stored.source.references,
            allows_deleted,
        )
    }

    /// Returns a Protobuf schema's descriptor in Base64, and `None` for other formats.
    pub(crate) fn serialized(&self, stored: &StoredSchema) -> Result<Option<String>, ApiError> {
        let text = SchemaText::new(&stored.source, &self.dependencies(stored)?);
        Ok((self.run)(text, Task::Serialized)?.pop())
    }

    fn run_on(&self, candidate: &Candidate, task: Task) -> Result<Vec<String>, ApiError> {
        let text = SchemaText::new(&candidate.source, &candidate.dependencies);
        (self.run)(text, task)
    }

    /// Returns the stored form of `source`, which has the candidate's references.
    fn text(&self, candidate: &Candidate, source: &SchemaSource) -> Result<Arc<str>, ApiError> {
        let cache = &self.catalog.cache;
        let dependencies = &candidate.dependencies;
        cache.text(self.run, source, dependencies, candidate.normalize)
    }

    /// Returns the text with which the candidate would be stored. Fails if its schema is invalid.
    fn parse(&self, candidate: &Candidate) -> Result<Parsed, ApiError> {
        let text = self
            .text(candidate, &candidate.source)
            .map_err(|error| match error {
                ApiError::InvalidSchema(problem) if candidate.is_type_omitted => {
                    let hint = "parsed as AVRO; set schemaType for PROTOBUF or JSON";
                    ApiError::InvalidSchema(format!("{problem} ({hint})"))
                }
                error => error,
            })?;
        let digest = Fingerprint::of([text.as_bytes()]);
        Ok(Parsed { text, digest })
    }

    /// Returns whether a stored schema equals the candidate's. A stored schema is parsed at most
    /// twice for this purpose: once for its canonical text, and once for its normalized text.
    fn is_same(
        &self,
        candidate: &Candidate,
        parsed: &Parsed,
        stored: &StoredSchema,
    ) -> Result<bool, ApiError> {
        let new = &candidate.source;
        let old = &stored.source;
        let has_same_references = if candidate.normalize {
            BTreeSet::from_iter(&new.references) == BTreeSet::from_iter(&old.references)
        } else {
            new.references == old.references
        };
        if new.schema_type != old.schema_type || !has_same_references {
            return Ok(false);
        }

        if old.schema == *parsed.text {
            return Ok(true);
        }

        // Another registry may have formatted the stored text differently, so compare with the form
        // that this registry would give it.
        let stored_digest = if candidate.normalize {
            &stored.normalized
        } else {
            &stored.canonical
        };
        if stored_digest.get().is_none() {
            let digest = match self.text(candidate, old) {
                Ok(text) => Some(Fingerprint::of([text.as_bytes()])),
                Err(ApiError::InvalidSchema(_)) => None,
                Err(error) => return Err(error),
            };
            stored_digest.get_or_init(|| digest);
        }

        // The cell now holds the stored schema's digest, or `None` if that schema is invalid.
        Ok(stored_digest.get() == Some(&Some(parsed.digest)))
    }

    /// Returns the highest version that has the candidate's schema and satisfies `filter`. A live
    /// version takes precedence over a soft-deleted one.
    fn find<'a>(
        &self,
        candidate: &'a Candidate,
        parsed: &Parsed,
        filter: impl Fn(&Version) -> bool,
    ) -> Result<Option<&'a Version>, ApiError> {
        let deleted = candidate
            .versions
            .iter()
            .rev()
            .filter(|version| version.is_deleted);
        for version in candidate.live_versions().chain(deleted) {
            candidate.check_deadline()?;
            if filter(version) && self.is_same(candidate, parsed, &version.schema)? {
                return Ok(Some(version));
            }
        }
        Ok(None)
    }

    /// Returns the version of the subject that has the candidate's schema.
    pub(crate) fn look_up(
        &self,
        candidate: &Candidate,
        with_deleted: bool,
    ) -> Result<Version, ApiError> {
        let is_visible = |version: &Version| with_deleted || !version.is_deleted;
        if !candidate.versions.iter().any(is_visible) {
            return Err(ApiError::SubjectNotFound(candidate.subject.clone()));
        }
        let found = self.find(candidate, &self.parse(candidate)?, is_visible)?;
        found.cloned().ok_or(ApiError::SchemaNotFound)
    }

    /// Checks the candidate against the version `only`, or else against the versions that the
    /// subject's compatibility level requires.
    pub(crate) fn check(
        &self,
        candidate: &Candidate,
        only: Option<i32>,
    ) -> Result<Vec<Conflict>, ApiError> {
        self.parse(candidate)?;
        self.conflicts(candidate, only)
    }

    /// Compares a valid candidate with earlier versions, newest first, until
    /// [`INCOMPATIBILITIES_MAX`] messages are collected.
    fn conflicts(
        &self,
        candidate: &Candidate,
        only: Option<i32>,
    ) -> Result<Vec<Conflict>, ApiError> {
        // Run the checks that apply only to a new schema, such as the validity of Avro defaults.
        self.run_on(candidate, Task::CheckNew)?;

        // Select the versions to compare with.
        let level = candidate.level();
        let versions_max = match level {
            CompatibilityLevel::None => 0,
            _ if level.is_transitive() => usize::MAX,
            _ => 1,
        };

        let versions = candidate.live_versions();
        let versions =
            versions.filter(|version| only.is_none_or(|number| number == version.number));

        let mut conflicts = Vec::new();
        let mut messages_left = INCOMPATIBILITIES_MAX;
        for version in versions.take(versions_max) {
            candidate.check_deadline()?;
            let mut subjects = BTreeSet::new();
            let compared = self.dependencies(&version.schema).and_then(|resolved| {
                subjects.extend(
                    resolved
                        .iter()
                        .map(|dependency| dependency.reference.subject.clone()),
                );
                let old = SchemaText::new(&version.schema.source, &resolved);
                self.run_on(candidate, Task::Compare(level, old))
            });

            // A version that cannot be compared counts as a conflict, and not as an error of the
            // request.
            let mut messages = match compared {
                Err(error @ ApiError::InvalidSchema(_)) => {
                    vec![format!("cannot be compared: {error}")]
                }
                compared => compared?,
            };

            messages.truncate(messages_left);
            messages_left -= messages.len();
            if !messages.is_empty() {
                conflicts.push(Conflict {
                    version: version.number,
                    messages,
                    subjects,
                });
            }
            if messages_left == 0 {
                break;
            }
        }
        Ok(conflicts)
    }

    /// Does the expensive part of a registration: looks for the schema in the subject, and checks
    /// its compatibility.
    pub(crate) fn prepare(
        &self,
        candidate: &Candidate,
        placement: Placement,
    ) -> Result<Prepared, ApiError> {
        let parsed = self.parse(candidate)?;

        // Registering a schema that the subject already has changes nothing.
        let same = self.find(candidate, &parsed, |version| {
            placement.id.is_none_or(|id| id == version.id)
                && placement
                    .version
                    .is_none_or(|number| number == version.number)
        })?;
        if let Some(version) = same.filter(|version| !version.is_deleted) {
            return Ok(Prepared::Existing(version.id));
        }

        check_registration_mode(&candidate.subject, candidate.mode, placement)?;
        if candidate.mode != Mode::Import {
            let conflicts = self.conflicts(candidate, None)?;
            if !conflicts.is_empty() {
                return Ok(Prepared::Incompatible(conflicts));
            }
        }

        // If the request names an id that already has this schema, share the stored schema.
        let imported = placement
            .id
            .and_then(|id| self.catalog.read().schema(id).cloned());
        let schema = match imported {
            Some(schema) if self.is_same(candidate, &parsed, &schema)? => schema,
            _ => {
                // Reuse the text of a soft-deleted version, so that the schema gets its old id back
                // even if another registry formatted the text.
                let source = same.map(|version| version.schema.source.clone());
                let source = source.unwrap_or_else(|| SchemaSource {
                    schema_type: candidate.source.schema_type,
                    schema: parsed.text.to_string(),
                    references: candidate.source.references.clone(),
                });
                StoredSchema::new(source, candidate.inherited_contract()?)
            }
        };

        Ok(Prepared::New(Box::new(Registration {
            subject: candidate.subject.clone(),
            schema,
            placement,
            revision: candidate.revision,
            config: candidate.config.clone(),
            mode: candidate.mode,
            dependencies: candidate.dependencies.clone(),
        })))
    }
}
