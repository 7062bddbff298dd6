//! The registry's state machine: the result of applying the topic's records in order.
//!
//! [`State::apply`] is the only way in which records change the state. The subjects and their
//! versions are the primary data. They are indexed by id, fingerprint and reference, mostly in
//! ordered sets of pairs that are searched by their first element. This module does no I/O.
//!
//! A *fingerprint* is a digest of a schema's contents. A *scope* is what a configuration or mode
//! applies to: a subject, or [`GLOBAL`] for the whole registry. A soft-deleted version stays in the
//! state with `is_deleted` set, and the parameter `with_deleted` makes a lookup include it.
//! *Another registry*, such as Confluent's, may have written some of the records.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use tailwater_schema::Reference;

use crate::error::ApiError;
use crate::model::{
    Fingerprint, Mode, ScopeConfig, StoredSchema, Version, VersionSelector, to_json,
};
use crate::record::{Change, RecordError};
use crate::subject::GLOBAL;

/// The estimated memory of an entry and its indexes, besides its strings.
const ENTRY_BYTES: usize = 768;
const REFERENCE_BYTES: usize = 256;

/// The name of a subject and the number of one of its versions.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct VersionKey {
    pub(crate) subject: Arc<str>,
    pub(crate) number: i32,
}

impl VersionKey {
    fn new(subject: impl Into<Arc<str>>, number: i32) -> Self {
        Self {
            subject: subject.into(),
            number,
        }
    }
}

#[derive(Debug, Default)]
struct Subject {
    /// Never empty.
    versions: BTreeMap<i32, Version>,
    /// The state's revision when the subject's versions last changed.
    revision: u64,
}

/// All subjects, schemas, configurations and modes.
#[derive(Debug, Default)]
pub(crate) struct State {
    subjects: BTreeMap<Arc<str>, Subject>,
    /// The schemas by id.
    schemas: BTreeMap<i32, Arc<StoredSchema>>,
    /// Pairs of a schema's fingerprint and an id of that schema.
    ids_by_fingerprint: BTreeSet<(Fingerprint, i32)>,
    /// Pairs of an id and a version that has the id.
    versions_by_id: BTreeSet<(i32, VersionKey)>,
    /// Pairs of a referenced version and a version that references it.
    referrers: BTreeSet<(VersionKey, VersionKey)>,
    configs: BTreeMap<String, ScopeConfig>,
    modes: BTreeMap<String, Mode>,
    /// Pairs of a record key as this registry encodes it and an *alias*: the same JSON key with
    /// other bytes, as another registry wrote it.
    ///
    /// Compaction compares keys as bytes, so a deletion needs a tombstone for each alias. Otherwise
    /// the old record would stay in the topic, and take effect again once compaction has dropped
    /// our tombstone.
    key_aliases: BTreeSet<(Vec<u8>, Vec<u8>)>,
    max_id: i32,
    /// The number of changes applied so far.
    revision: u64,
    /// The estimated memory use.
    bytes: usize,
    /// The offset of the next record to apply.
    pub(crate) position: i64,
}

/// Returns the estimated memory of one version.
fn version_bytes(subject: &str, version: &Version) -> usize {
    let source = &version.schema.source;
    let contract = &version.schema.contract;
    let reference_bytes = |reference: &Reference| {
        REFERENCE_BYTES + reference.name.len() + 2 * reference.subject.len()
    };
    let references: usize = source.references.iter().map(reference_bytes).sum();

    let extras = version.extra.as_deref().into_iter().chain([contract]);
    let extras = extras.filter(|extra| !extra.is_empty());
    let extras: usize = extras.map(|extra| ENTRY_BYTES + to_json(extra).len()).sum();
    ENTRY_BYTES + subject.len() + source.schema.len() + references + extras
}

/// Sets or removes the configuration or mode of a scope, and updates the memory estimate `bytes`.
fn set_scoped<T: serde::Serialize>(
    map: &mut BTreeMap<String, T>,
    bytes: &mut usize,
    scope: String,
    value: Option<T>,
) {
    let size = |value: &T| ENTRY_BYTES + scope.len() + to_json(value).len();
    *bytes += value.as_ref().map_or(0, size);
    *bytes -= map.remove(&scope).as_ref().map_or(0, size);
    if let Some(value) = value {
        map.insert(scope, value);
    }
}

impl State {
    /// Forgets the topic's contents, before the topic is loaded again. The highest id and the
    /// revision are kept so that neither is reused: clients cache ids, and pending writes hold
    /// revisions.
    pub(crate) fn reset(&mut self) {
        *self = Self {
            max_id: self.max_id,
            revision: self.revision,
            ..Self::default()
        };
    }

    /// Applies the result of decoding a record that has this key. `Ok(None)` stands for a record
    /// without an effect. An error means that the record was skipped.
    pub(crate) fn apply(
        &mut self,
        key: &[u8],
        decoded: Result<Option<Change>, RecordError>,
    ) -> Result<(), RecordError> {
        if let Err(RecordError::UnreadableSchema(id)) = decoded {
            // Skip the record but reserve its id. Another registry has assigned the id, so data may
            // carry it.
            self.max_id = self.max_id.max(id);
        }
        let Some(change) = decoded? else {
            return Ok(());
        };

        self.revision += 1;
        self.track_alias(key, &change);
        match change {
            Change::Schema(subject, _, Some(version)) => self.insert(&subject, version)?,
            Change::Schema(subject, number, None) => self.remove(&subject, number),
            Change::Config(scope, config) => {
                set_scoped(&mut self.configs, &mut self.bytes, scope, config);
            }
            Change::Mode(scope, mode) => set_scoped(&mut self.modes, &mut self.bytes, scope, mode),
            Change::DeleteSubject(subject, last) => {
                if let Some(last) = last
                    && let Some(subject) = self.subjects.get_mut(&*subject)
                {
                    subject.revision = self.revision;
                    for (_, version) in subject.versions.range_mut(..=last) {
                        version.is_deleted = true;
                    }
                }
            }
            Change::ClearSubject(scope) => self.clear_deleted(&scope),
            Change::MaxId(id) => self.max_id = self.max_id.max(id),
        }
        Ok(())
    }

    /// Updates `key_aliases` if the record's `key` is not encoded as this registry would encode it.
    fn track_alias(&mut self, key: &[u8], change: &Change) {
        let own = change.key();
        if own == key {
            return;
        }
        let size = REFERENCE_BYTES + own.len() + key.len();
        let pair = (own, key.to_vec());
        let is_tombstone = matches!(
            change,
            Change::Schema(_, _, None)
                | Change::Config(_, None)
                | Change::Mode(_, None)
                | Change::DeleteSubject(_, None)
        );

        if is_tombstone {
            if self.key_aliases.remove(&pair) {
                self.bytes -= size;
            }
        } else if self.key_aliases.insert(pair) {
            self.bytes += size;
        }
    }

    /// Adds a version, replacing any version with the same number. Fails if other versions use its
    /// id for a different schema text.
    fn insert(&mut self, subject: &str, mut version: Version) -> Result<(), RecordError> {
        let id = version.id;
        let number = version.number;
        self.max_id = self.max_id.max(id);

        // Versions with the same id share one stored schema.
        if let Some(known) = self.schemas.get(&id) {
            let is_other = |key: &VersionKey| &*key.subject != subject || key.number != number;
            if known.fingerprint == version.schema.fingerprint {
                version.schema = Arc::clone(known);
            } else if known.source.schema != version.schema.source.schema
                && self.versions_with_id(id).any(is_other)
            {
                return Err(RecordError::DuplicateId(id));
            }
        }
        self.remove(subject, number);

        // Update the indexes, which share the allocation of the subject's name.
        let known = self.subjects.get_key_value(subject);
        let name = known.map_or_else(|| Arc::from(subject), |(name, _)| Arc::clone(name));
        let key = VersionKey::new(Arc::clone(&name), number);
        self.schemas.entry(id).or_insert_with(|| {
            let fingerprint = version.schema.fingerprint;
            self.ids_by_fingerprint.insert((fingerprint, id));
            Arc::clone(&version.schema)
        });
        for reference in &version.schema.source.references {
            let target = VersionKey::new(&*reference.subject, reference.version);
            self.referrers.insert((target, key.clone()));
        }
        self.versions_by_id.insert((id, key));

        self.bytes += version_bytes(subject, &version);
        let subject = self.subjects.entry(name).or_default();
        subject.revision = self.revision;
        subject.versions.insert(number, version);
        Ok(())
    }

    /// Removes a version if it exists, together with its index entries.
    fn remove(&mut self, name: &str, number: i32) {
        let Some(subject) = self.subjects.get_mut(name) else {
            return;
        };
        let Some(version) = subject.versions.remove(&number) else {
            return;
        };
        subject.revision = self.revision;
        if subject.versions.is_empty() {
            self.subjects.remove(name);
        }

        self.bytes -= version_bytes(name, &version);
        let key = VersionKey::new(name, number);
        for reference in &version.schema.source.references {
            let target = VersionKey::new(&*reference.subject, reference.version);
            self.referrers.remove(&(target, key.clone()));
        }

        // Forget the schema once no version has its id.
        let id = version.id;
        self.versions_by_id.remove(&(id, key));
        let is_unused = self.versions_with_id(id).next().is_none();
        if is_unused && let Some(schema) = self.schemas.remove(&id) {
            self.ids_by_fingerprint.remove(&(schema.fingerprint, id));
        }
    }

    /// Removes the soft-deleted versions of a subject, or of all subjects for [`GLOBAL`].
    fn clear_deleted(&mut self, scope: &str) {
        let names: Vec<Arc<str>> = match scope {
            GLOBAL => self.subjects.keys().cloned().collect(),
            _ => vec![Arc::from(scope)],
        };
        for name in names {
            let deleted = self
                .all_versions(&name)
                .filter(|version| version.is_deleted);
            for number in deleted.map(|version| version.number).collect::<Vec<_>>() {
                self.remove(&name, number);
            }
        }
    }

    /// Returns the subjects that start with `prefix` and sort after `after`, including soft-deleted
    /// ones.
    pub(crate) fn subjects<'a>(
        &'a self,
        prefix: &'a str,
        after: Option<&str>,
    ) -> impl Iterator<Item = &'a Arc<str>> + use<'a> {
        let start = after.map_or(Bound::Included(prefix), Bound::Excluded);
        let range = self.subjects.range::<str, _>((start, Bound::Unbounded));
        let names = range.map(|(name, _)| name);
        names.take_while(move |name| name.starts_with(prefix))
    }

    /// Returns a subject's versions in ascending order.
    pub(crate) fn versions<'a>(
        &'a self,
        subject: &str,
        with_deleted: bool,
    ) -> impl DoubleEndedIterator<Item = &'a Version> + use<'a> {
        let subject = self.subjects.get(subject).into_iter();
        let all = subject.flat_map(|subject| subject.versions.values());
        all.filter(move |version| with_deleted || !version.is_deleted)
    }

    /// Returns a subject's versions that are not soft-deleted, in ascending order.
    pub(crate) fn live_versions<'a>(
        &'a self,
        subject: &str,
    ) -> impl DoubleEndedIterator<Item = &'a Version> + use<'a> {
        self.versions(subject, false)
    }

    /// Returns a subject's versions, including the soft-deleted ones, in ascending order.
    pub(crate) fn all_versions<'a>(
        &'a self,
        subject: &str,
    ) -> impl DoubleEndedIterator<Item = &'a Version> + use<'a> {
        self.versions(subject, true)
    }

    pub(crate) fn has_live_version(&self, subject: &str) -> bool {
        self.live_versions(subject).next_back().is_some()
    }

    /// Fails unless the subject has a version.
    pub(crate) fn require_subject(
        &self,
        subject: &str,
        with_deleted: bool,
    ) -> Result<(), ApiError> {
        match self.versions(subject, with_deleted).next_back() {
            Some(_) => Ok(()),
            None => Err(ApiError::SubjectNotFound(subject.to_owned())),
        }
    }

    /// Returns one version of a subject.
    pub(crate) fn version(
        &self,
        subject: &str,
        selector: VersionSelector,
        with_deleted: bool,
    ) -> Result<&Version, ApiError> {
        let VersionSelector::Number(number) = selector else {
            let latest = self.versions(subject, with_deleted).next_back();
            return latest.ok_or_else(|| ApiError::SubjectNotFound(subject.to_owned()));
        };
        let found = self.subjects.get(subject);
        match found.and_then(|subject| subject.versions.get(&number)) {
            Some(version) if with_deleted || !version.is_deleted => Ok(version),
            // Report a missing subject in preference to a missing version.
            _ => self
                .require_subject(subject, with_deleted)
                .and(Err(ApiError::VersionNotFound(number))),
        }
    }

    /// Returns a number that changes whenever the subject's versions change.
    pub(crate) fn revision(&self, subject: &str) -> u64 {
        self.subjects
            .get(subject)
            .map_or(0, |subject| subject.revision)
    }

    pub(crate) fn schema(&self, id: i32) -> Option<&Arc<StoredSchema>> {
        self.schemas.get(&id)
    }

    /// Returns the lowest id of the schema that has this fingerprint.
    pub(crate) fn id_of(&self, fingerprint: Fingerprint) -> Option<i32> {
        let range = (fingerprint, i32::MIN)..=(fingerprint, i32::MAX);
        self.ids_by_fingerprint
            .range(range)
            .next()
            .map(|&(_, id)| id)
    }

    /// Returns the versions that have an id, including soft-deleted ones, sorted by subject.
    pub(crate) fn versions_with_id(&self, id: i32) -> impl Iterator<Item = &VersionKey> {
        let range = self.versions_by_id.range((id, VersionKey::default())..);
        range
            .take_while(move |(other_id, _)| *other_id == id)
            .map(|(_, key)| key)
    }

    /// Returns the versions that reference a version directly, with their subjects.
    pub(crate) fn referrers<'a>(
        &'a self,
        subject: &str,
        number: i32,
        with_deleted: bool,
    ) -> impl Iterator<Item = (&'a Arc<str>, &'a Version)> + use<'a> {
        let target = VersionKey::new(subject, number);
        let start = (target.clone(), VersionKey::default());
        let pairs = self.referrers.range(start..);
        let pairs = pairs.take_while(move |(referenced, _)| *referenced == target);
        pairs.filter_map(move |(_, key)| {
            let version = self.version(&key.subject, key.number.into(), with_deleted);
            Some((&key.subject, version.ok()?))
        })
    }

    /// Returns the configuration that is set for exactly this scope.
    pub(crate) fn own_config(&self, scope: &str) -> Option<&ScopeConfig> {
        self.configs.get(scope)
    }

    /// Returns the configuration that applies to a scope. It always has a compatibility level.
    pub(crate) fn config(&self, scope: &str) -> ScopeConfig {
        let global = self.configs.get(GLOBAL);
        let own = self.configs.get(scope).or(global);
        let mut config = own.cloned().unwrap_or_default();

        // A setting that the subject's configuration lacks falls back to the global one.
        let level = config.compatibility_level;
        let level = level.or_else(|| global?.compatibility_level);
        config.compatibility_level = Some(level.unwrap_or_default());
        config.normalize = config.normalize.or_else(|| global?.normalize);
        config
    }

    /// Returns the mode that is set for exactly this scope.
    pub(crate) fn own_mode(&self, scope: &str) -> Option<Mode> {
        self.modes.get(scope).copied()
    }

    /// Returns the mode that applies to a scope.
    pub(crate) fn mode(&self, scope: &str) -> Mode {
        match self.own_mode(GLOBAL).unwrap_or_default() {
            Mode::ReadOnlyOverride => Mode::ReadOnlyOverride,
            global => self.own_mode(scope).unwrap_or(global),
        }
    }

    /// Returns the other encodings of a key that are in the topic.
    pub(crate) fn key_aliases<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
        let range = self.key_aliases.range((key.to_vec(), Vec::new())..);
        let pairs = range.take_while(move |(own_key, _)| own_key == key);
        pairs.map(|(_, alias)| alias.as_slice())
    }

    /// Returns the highest id ever assigned.
    pub(crate) fn max_id(&self) -> i32 {
        self.max_id
    }

    /// Returns the estimated memory use. A schema counts once for each of its versions.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the estimated memory use of the subjects that begin with `prefix`.
    pub(crate) fn bytes_with_prefix(&self, prefix: &str) -> usize {
        self.subjects
            .range::<str, _>((Bound::Included(prefix), Bound::Unbounded))
            .take_while(|(name, _)| name.starts_with(prefix))
            .flat_map(|(name, subject)| {
                subject
                    .versions
                    .values()
                    .map(move |version| version_bytes(name, version))
            })
            .sum()
    }

    pub(crate) fn schema_count(&self) -> usize {
        self.schemas.len()
    }

    pub(crate) fn subject_count(&self) -> usize {
        self.subjects.len()
    }

    /// Asserts that the indexes and the memory estimate agree with the subjects.
    #[cfg(test)]
    pub(crate) fn check_invariants(&self) {
        let mut ids = BTreeSet::new();
        let mut referrers = BTreeSet::new();
        let mut bytes = 0;
        for (name, subject) in &self.subjects {
            assert!(!subject.versions.is_empty());
            for version in subject.versions.values() {
                let key = VersionKey::new(Arc::clone(name), version.number);
                for reference in &version.schema.source.references {
                    referrers.insert((
                        VersionKey::new(&*reference.subject, reference.version),
                        key.clone(),
                    ));
                }
                ids.insert((version.id, key));
                assert!(version.id <= self.max_id);
                bytes += version_bytes(name, version);
            }
        }
        assert_eq!((&ids, &referrers), (&self.versions_by_id, &self.referrers));
        let schemas = ids
            .iter()
            .map(|(id, _)| (self.schemas[id].fingerprint, *id));
        assert_eq!(schemas.collect::<BTreeSet<_>>(), self.ids_by_fingerprint);
        assert_eq!(self.schemas.len(), self.ids_by_fingerprint.len());

        // The estimate exceeds the versions' share exactly if there are other entries.
        let others = self.configs.len() + self.modes.len() + self.key_aliases.len();
        assert_eq!(self.bytes.cmp(&bytes), others.cmp(&0));
    }
}
