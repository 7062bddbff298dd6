//! The rules for writes: which records a command appends, given the state.
//!
//! The *writer*, which is the task that appends to the `_schemas` topic, passes each [`Command`] to
//! [`Batch::plan`]. That method checks the command against the *state*, the committed contents of
//! the topic, and adds its records to the batch. The batch then becomes one transaction. This
//! module does no I/O and parses no schemas.
//!
//! A *scope* is what a configuration or mode applies to: a subject, or [`GLOBAL`] for the whole
//! registry.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use serde_json::{Value, json};
use tailwater_client::Record;
use tailwater_schema::CompatibilityLevel;

use crate::catalog::Placement;
use crate::error::ApiError;
use crate::model::{Fingerprint, Mode, ScopeConfig, StoredSchema, Version, VersionSelector};
use crate::owners::{Author, Cost, Holdings, owner_header};
use crate::record::Change;
use crate::references::{Resolved, resolve};
use crate::state::{State, setting_cost, version_cost};
use crate::subject::GLOBAL;

/// The maximum number of versions of a subject, including soft-deleted ones.
pub(crate) const VERSIONS_MAX: usize = 10_000;
/// The maximum size of a record, which is below Kafka's default `max.message.bytes`.
pub(crate) const RECORD_BYTES_MAX: usize = 1_000_000;
/// The size at which a batch takes no further command.
const BATCH_BYTES_MAX: usize = 4 << 20;

/// A new version that has passed the compatibility check, with the facts that the check relied on.
#[derive(Debug)]
pub(crate) struct Registration {
    pub(crate) subject: String,
    pub(crate) schema: Arc<StoredSchema>,
    /// The id and the version number that the request asks for, if any.
    pub(crate) placement: Placement,
    /// The subject's revision at the time of the check. It changes whenever the subject's versions
    /// do.
    pub(crate) revision: u64,
    pub(crate) config: ScopeConfig,
    pub(crate) mode: Mode,
    pub(crate) dependencies: Vec<Resolved>,
}

/// A write. A `scope` is a subject or [`GLOBAL`].
#[derive(Debug)]
pub(crate) enum Command {
    Register(Box<Registration>),
    DeleteVersion {
        subject: String,
        version: VersionSelector,
        is_permanent: bool,
    },
    DeleteSubject {
        subject: String,
        is_permanent: bool,
    },
    /// Changes the settings that are given, and keeps the others.
    SetConfig {
        scope: String,
        level: Option<CompatibilityLevel>,
        normalize: Option<bool>,
    },
    DeleteConfig {
        scope: String,
    },
    SetMode {
        scope: String,
        mode: Mode,
        is_forced: bool,
    },
    DeleteMode {
        scope: String,
    },
}

/// The result of planning a command.
#[derive(Debug, PartialEq)]
pub(crate) enum Decision {
    /// The batch has the command's records. This is the response body once it is committed.
    Accepted(Value),
    /// The state has changed since the registration was checked, so it must be checked again.
    Stale,
    /// The command must wait for the next batch.
    Deferred,
}

/// The records of one transaction.
///
/// Commands are planned against the committed state, so the commands of a batch must be
/// independent: either registrations under different subjects, or one command of another kind.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    pub(crate) records: Vec<Record>,
    bytes: usize,
    /// Whether the batch takes no further command.
    is_closed: bool,
    /// The subjects of the batch's registrations.
    subjects: BTreeSet<String>,
    /// The ids of the batch's registrations, which the state does not have yet.
    ids: HashMap<Fingerprint, i32>,
    /// What the batch adds for each owner.
    added: Holdings,
    /// The highest id of the batch's registrations.
    max_id: i32,
}

/// The effect of a command other than a registration.
struct Plan {
    /// The records to append; empty if the command changes nothing.
    changes: Vec<Change>,
    /// The body of the response.
    response: Value,
}

impl Batch {
    /// Adds a command's records, unless it is rejected, stale or deferred.
    pub(crate) fn plan(
        &mut self,
        state: &State,
        command: &Command,
        author: &Author,
    ) -> Result<Decision, ApiError> {
        let is_independent = match command {
            Command::Register(new) => {
                let is_taken = |id| self.ids.values().any(|taken| *taken == id);
                !self.subjects.contains(&new.subject) && !new.placement.id.is_some_and(is_taken)
            }
            _ => self.records.is_empty(),
        };
        if self.is_closed || !is_independent {
            return Ok(Decision::Deferred);
        }

        let Plan { changes, response } = match command {
            Command::Register(new) => return self.register(state, new, author),
            Command::DeleteVersion {
                subject,
                version,
                is_permanent,
            } => delete_version(state, subject, *version, *is_permanent),
            Command::DeleteSubject {
                subject,
                is_permanent,
            } => delete_subject(state, subject, *is_permanent),
            Command::SetConfig {
                scope,
                level,
                normalize,
            } => set_config(state, scope, *level, *normalize),
            Command::DeleteConfig { scope } => delete_config(state, scope),
            Command::SetMode {
                scope,
                mode,
                is_forced,
            } => set_mode(state, scope, *mode, *is_forced),
            Command::DeleteMode { scope } => delete_mode(state, scope),
        }?;

        // Add the records. Compaction compares keys as bytes, and another registry may have written
        // the same JSON key with other spacing or order. A deletion therefore needs a tombstone for
        // each such alias.
        for change in changes {
            let owner = self.admit(state, &change, author)?;
            let key = change.key();
            let value = change.value();
            if value.is_none() {
                for alias in state.key_aliases(&key) {
                    self.push(alias.to_vec(), None, "");
                }
            }
            self.push(key, value, owner);
        }

        // Later commands would be planned against a state that lacks these changes.
        self.is_closed = !self.records.is_empty();
        Ok(Decision::Accepted(response))
    }

    /// Returns the owner of a change's record, which is empty if it stores nothing. Fails if the
    /// change creates something for which the author has no room. What exists keeps its owner, and
    /// can always be changed.
    fn admit<'a>(
        &mut self,
        state: &'a State,
        change: &Change,
        author: &'a Author,
    ) -> Result<&'a str, ApiError> {
        let cost = match change {
            Change::Schema(subject, _, Some(version)) => {
                let cost = version_cost(subject, version);
                match state.all_versions(subject).next() {
                    Some(_) => cost,
                    None => cost.plus(Cost::of_subject(subject)),
                }
            }
            Change::Config(scope, Some(config)) => setting_cost(scope, &author.name, config),
            Change::Mode(scope, Some(mode)) => setting_cost(scope, &author.name, mode),
            _ => return Ok(""),
        };
        if let Some(owner) = state.owner_of(change) {
            return Ok(owner);
        }

        state.holdings.check(&self.added, author, cost)?;
        self.added.charge(&author.name, cost);
        Ok(&author.name)
    }

    fn push(&mut self, key: Vec<u8>, value: Option<Vec<u8>>, owner: &str) {
        self.bytes += key.len() + value.as_ref().map_or(0, Vec::len);
        self.is_closed |= self.bytes >= BATCH_BYTES_MAX;
        self.records.push(Record {
            key: Some(key.into()),
            value: value.map(Bytes::from),
            headers: Vec::from_iter((!owner.is_empty()).then(|| owner_header(owner))),
            ..Record::default()
        });
    }

    /// Adds the record of a new version, unless the registration is stale or exceeds a limit.
    fn register(
        &mut self,
        state: &State,
        new: &Registration,
        author: &Author,
    ) -> Result<Decision, ApiError> {
        if !new.is_current(state) {
            return Ok(Decision::Stale);
        }

        let number = new.version_number(state)?;
        let id = self.id_for(state, new)?;

        let version = Version {
            number,
            id,
            is_deleted: false,
            schema: Arc::clone(&new.schema),
            extra: None,
            owner: author.name.as_str().into(),
        };
        let change = Change::Schema(new.subject.clone(), number, Some(version));
        let key = change.key();
        let value = change.value();
        let bytes = key.len() + value.as_ref().map_or(0, Vec::len);
        if bytes > RECORD_BYTES_MAX {
            return Err(ApiError::InvalidSchema(format!(
                "its record has {bytes} bytes, and the limit is {RECORD_BYTES_MAX}"
            )));
        }

        let owner = self.admit(state, &change, author)?;
        self.push(key, value, owner);
        self.subjects.insert(new.subject.clone());
        // Close the batch if an import gives one schema two ids, because `ids` remembers only one
        // of them.
        let earlier = self.ids.insert(new.schema.fingerprint, id);
        self.is_closed |= earlier.is_some_and(|earlier| earlier != id);
        self.max_id = self.max_id.max(id);
        Ok(Decision::Accepted(json!({"id": id})))
    }

    /// Returns the requested id, or else the id that the schema already has, or else the next
    /// unused id.
    fn id_for(&self, state: &State, new: &Registration) -> Result<i32, ApiError> {
        let fingerprint = new.schema.fingerprint;
        if let Some(id) = new.placement.id {
            return match state.schema(id) {
                Some(other) if other.fingerprint != fingerprint => Err(ApiError::NotPermitted(
                    format!("Id {id} already belongs to a different schema"),
                )),
                _ => Ok(id),
            };
        }

        let known = state.id_of(fingerprint);
        let known = known.or_else(|| self.ids.get(&fingerprint).copied());
        let next = self.max_id.max(state.max_id()).checked_add(1);
        let exhausted = || ApiError::NotPermitted("All schema ids have been used".to_owned());
        known.or(next).ok_or_else(exhausted)
    }
}

impl Registration {
    /// Returns whether everything that the compatibility check relied on is unchanged.
    fn is_current(&self, state: &State) -> bool {
        let references = &self.schema.source.references;
        let fingerprints = |all: &[Resolved]| -> BTreeSet<_> {
            all.iter()
                .map(|dependency| dependency.schema.fingerprint)
                .collect()
        };
        state.revision(&self.subject) == self.revision
            && state.mode(&self.subject) == self.mode
            && state.config(&self.subject) == self.config
            && resolve(state, references, self.mode == Mode::Import)
                .is_ok_and(|now| fingerprints(&now) == fingerprints(&self.dependencies))
    }

    /// Returns the number of the new version, or fails if the requested number cannot be used.
    fn version_number(&self, state: &State) -> Result<i32, ApiError> {
        let subject = &self.subject;
        let too_many = || {
            ApiError::NotPermitted(format!(
                "Subject '{subject}' cannot have more versions: the limit is {VERSIONS_MAX}, \
                 numbered up to {}. Delete some permanently",
                i32::MAX
            ))
        };
        if state.all_versions(subject).count() >= VERSIONS_MAX {
            return Err(too_many());
        }

        // An import may choose any number. Any other request can only confirm the next number.
        let number = match self.placement.version {
            Some(requested) if self.mode == Mode::Import => requested,
            requested => {
                let last = state.all_versions(subject).next_back();
                let next = last
                    .map_or(0, |version| version.number)
                    .checked_add(1)
                    .ok_or_else(too_many)?;
                if let Some(number) = requested
                    && number != next
                {
                    let problem = format!("the subject's next version is {next}, not {number}");
                    return Err(ApiError::InvalidSchema(problem));
                }
                next
            }
        };

        // An existing version may be written again only with the same schema and id.
        let with_deleted = true;
        let Ok(taken) = state.version(subject, number.into(), with_deleted) else {
            return Ok(number);
        };
        let is_same = taken.schema.fingerprint == self.schema.fingerprint;
        match self.placement.id {
            Some(requested) if is_same && requested == taken.id => Ok(number),
            Some(requested) if is_same => Err(ApiError::IdMismatch {
                registered: taken.id,
                requested,
            }),
            _ => Err(ApiError::NotPermitted(format!(
                "Subject '{subject}' already has a different version {number}. Delete it \
                 permanently first"
            ))),
        }
    }
}

fn describe_scope(scope: &str) -> String {
    match scope {
        GLOBAL => "The registry".to_owned(),
        _ => format!("Subject '{scope}'"),
    }
}

fn check_writable(scope: &str, mode: Mode) -> Result<(), ApiError> {
    match mode {
        Mode::ReadWrite | Mode::Import => Ok(()),
        Mode::ReadOnly | Mode::ReadOnlyOverride => Err(ApiError::NotPermitted(format!(
            "{} is in read-only mode",
            describe_scope(scope)
        ))),
    }
}

/// Checks that a mode allows a registration: an import needs an id, and nothing else may have one.
pub(crate) fn check_registration_mode(
    subject: &str,
    mode: Mode,
    placement: Placement,
) -> Result<(), ApiError> {
    check_writable(subject, mode)?;
    let problem = match (mode, placement.id) {
        (Mode::Import, None) => "is in import mode, so the request needs an id",
        (Mode::ReadWrite, Some(_)) => "is not in import mode, so the request cannot choose an id",
        _ => return Ok(()),
    };
    let scope = describe_scope(subject);
    Err(ApiError::NotPermitted(format!("{scope} {problem}")))
}

/// Returns the tombstones for a subject's configuration and mode, which end with its last version.
fn delete_settings(state: &State, subject: &str) -> Vec<Change> {
    let mut changes = Vec::new();
    if state.own_config(subject).is_some() {
        changes.push(Change::Config(subject.to_owned(), None));
    }
    if state.own_mode(subject).is_some() {
        changes.push(Change::Mode(subject.to_owned(), None));
    }
    changes
}

/// Plans the soft or permanent deletion of one version.
fn delete_version(
    state: &State,
    subject: &str,
    selector: VersionSelector,
    is_permanent: bool,
) -> Result<Plan, ApiError> {
    // For a soft deletion, `latest` means the latest live version. In all other cases a
    // soft-deleted version is found too.
    let with_deleted = is_permanent || selector != VersionSelector::Latest;
    let version = state.version(subject, selector, with_deleted)?;
    let name = subject.to_owned();
    let number = version.number;
    check_writable(subject, state.mode(subject))?;

    // A version is soft-deleted first, and only then deleted permanently.
    if version.is_deleted && !is_permanent {
        return Err(ApiError::VersionSoftDeleted(name, number));
    }
    if !version.is_deleted && is_permanent {
        return Err(ApiError::VersionNotSoftDeleted(name, number));
    }

    // A version that other versions reference cannot be deleted. Soft-deleted referrers block only
    // a permanent deletion: they can still be fetched by id, and then need their references.
    if state
        .referrers(subject, number, is_permanent)
        .next()
        .is_some()
    {
        return Err(ApiError::ReferenceExists(name, number));
    }

    if is_permanent {
        // Record the highest id, so that it is not assigned again once its record is compacted
        // away.
        let changes = vec![
            Change::MaxId(state.max_id()),
            Change::Schema(name, number, None),
        ];
        return Ok(Plan {
            changes,
            response: json!(number),
        });
    }

    let deleted = Version {
        is_deleted: true,
        ..version.clone()
    };
    let mut changes = vec![Change::Schema(name, number, Some(deleted))];
    let is_last_live_version = state.live_versions(subject).nth(1).is_none();
    if is_last_live_version {
        changes.extend(delete_settings(state, subject));
    }
    Ok(Plan {
        changes,
        response: json!(number),
    })
}

fn delete_subject(state: &State, subject: &str, is_permanent: bool) -> Result<Plan, ApiError> {
    let with_deleted = true;
    let last = state
        .version(subject, VersionSelector::Latest, with_deleted)?
        .number;
    check_writable(subject, state.mode(subject))?;
    let name = || subject.to_owned();

    // A subject is soft-deleted first, and only then deleted permanently.
    let is_live = state.has_live_version(subject);
    if !is_live && !is_permanent {
        return Err(ApiError::SubjectSoftDeleted(name()));
    }
    if is_live && is_permanent {
        return Err(ApiError::SubjectNotSoftDeleted(name()));
    }

    // No other subject may reference the versions that are deleted.
    let versions = state.versions(subject, is_permanent);
    let numbers: Vec<i32> = versions.map(|version| version.number).collect();
    for number in &numbers {
        let mut referrers = state.referrers(subject, *number, is_permanent);
        if referrers.any(|(referrer, _)| &**referrer != subject) {
            return Err(ApiError::ReferenceExists(name(), *number));
        }
    }

    let mut changes = Vec::new();
    if is_permanent {
        // Record the highest id, then write tombstones for the versions and for the soft deletion's
        // own record.
        changes.push(Change::MaxId(state.max_id()));
        for &number in &numbers {
            changes.push(Change::Schema(name(), number, None));
        }
        changes.push(Change::DeleteSubject(name(), None));
    } else {
        changes.push(Change::DeleteSubject(name(), Some(last)));
    }
    changes.extend(delete_settings(state, subject));
    Ok(Plan {
        changes,
        response: json!(numbers),
    })
}

fn set_config(
    state: &State,
    scope: &str,
    level: Option<CompatibilityLevel>,
    normalize: Option<bool>,
) -> Result<Plan, ApiError> {
    check_writable(scope, state.mode(scope))?;
    let old = state.own_config(scope);

    // Apply the given settings, and write a record only if that changes something.
    let mut config = old.cloned().unwrap_or_default();
    config.compatibility_level = level.or(config.compatibility_level);
    config.normalize = normalize.or(config.normalize);
    let mut changes = Vec::new();
    if config != old.cloned().unwrap_or_default() {
        changes.push(Change::Config(scope.to_owned(), Some(config)));
    }

    // The response repeats the settings of the request.
    let mut response = serde_json::Map::new();
    if let Some(level) = level {
        response.insert("compatibility".to_owned(), json!(level));
    }
    if let Some(normalize) = normalize {
        response.insert("normalize".to_owned(), json!(normalize));
    }
    Ok(Plan {
        changes,
        response: response.into(),
    })
}

fn delete_config(state: &State, scope: &str) -> Result<Plan, ApiError> {
    check_writable(scope, state.mode(scope))?;
    let old = state.own_config(scope);
    if old.is_none() && scope != GLOBAL {
        return Err(ApiError::SubjectNotFound(scope.to_owned()));
    }

    let mut changes = Vec::new();
    if old.is_some() {
        changes.push(Change::Config(scope.to_owned(), None));
    }
    Ok(Plan {
        changes,
        response: json!(state.config(scope)),
    })
}

fn set_mode(state: &State, scope: &str, mode: Mode, is_forced: bool) -> Result<Plan, ApiError> {
    // A scope that has schemas enters import mode only if the request forces it.
    let is_in_use = || match scope {
        GLOBAL => state
            .subjects("", None)
            .any(|name| state.has_live_version(name)),
        _ => state.has_live_version(scope),
    };
    if mode == Mode::Import && state.mode(scope) != Mode::Import && !is_forced && is_in_use() {
        return Err(ApiError::NotPermitted(format!(
            "{} already has schemas. Set force=true to import nevertheless",
            describe_scope(scope)
        )));
    }

    let old = state.own_mode(scope);
    let mut changes = Vec::new();
    if old != Some(mode) {
        changes.push(Change::Mode(scope.to_owned(), Some(mode)));
    }
    Ok(Plan {
        changes,
        response: json!({"mode": mode}),
    })
}

fn delete_mode(state: &State, scope: &str) -> Result<Plan, ApiError> {
    let old = state.own_mode(scope);
    if old.is_none() && scope != GLOBAL {
        return Err(ApiError::SubjectNotFound(scope.to_owned()));
    }

    let mut changes = Vec::new();
    if old.is_some() {
        changes.push(Change::Mode(scope.to_owned(), None));
    }
    Ok(Plan {
        changes,
        response: json!({"mode": old.unwrap_or_default()}),
    })
}
