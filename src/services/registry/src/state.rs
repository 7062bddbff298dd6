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

use serde_json::{Value, json};
use tailwater_schema::Reference;

use crate::error::ApiError;
use crate::model::{
    Fingerprint, Mode, ScopeConfig, StoredSchema, Version, VersionSelector, to_json,
};
use crate::owners::{Cost, Holdings};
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
    /// The owner of the version with which the subject was created or loaded.
    owner: Arc<str>,
}

/// The configuration or mode of a scope.
#[derive(Debug)]
struct Setting<T> {
    value: T,
    owner: Arc<str>,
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
    configs: BTreeMap<String, Setting<ScopeConfig>>,
    modes: BTreeMap<String, Setting<Mode>>,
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
    /// The estimated memory use of each owner.
    pub(crate) holdings: Holdings,
    /// The offset of the next record to apply.
    pub(crate) position: i64,
}

/// Returns the estimated memory of one version.
pub(crate) fn version_cost(subject: &str, version: &Version) -> Cost {
    let source = &version.schema.source;
    let contract = &version.schema.contract;
    let reference_bytes = |reference: &Reference| {
        REFERENCE_BYTES + reference.name.len() + 2 * reference.subject.len()
    };
    let references: usize = source.references.iter().map(reference_bytes).sum();

    let extras = version.extra.as_deref().into_iter().chain([contract]);
    let extras = extras.filter(|extra| !extra.is_empty());
    let extras: usize = extras.map(|extra| ENTRY_BYTES + to_json(extra).len()).sum();
    let names = subject.len() + version.owner.len();
    Cost::of_version(
        subject,
        ENTRY_BYTES + names + source.schema.len() + references + extras,
    )
}

/// Returns the estimated memory of a scope's configuration or mode.
pub(crate) fn setting_cost(scope: &str, owner: &str, value: &impl serde::Serialize) -> Cost {
    Cost::of_memory(ENTRY_BYTES + scope.len() + owner.len() + to_json(value).len())
}

/// Sets or removes the configuration or mode of a scope, and updates the `holdings`.
fn set_scoped<T: serde::Serialize>(
    map: &mut BTreeMap<String, Setting<T>>,
    holdings: &mut Holdings,
    scope: String,
    value: Option<T>,
    owner: &str,
) {
    if let Some(old) = map.remove(&scope) {
        holdings.release(&old.owner, setting_cost(&scope, &old.owner, &old.value));
    }
    if let Some(value) = value {
        holdings.charge(owner, setting_cost(&scope, owner, &value));
        let owner = owner.into();
        map.insert(scope, Setting { value, owner });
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

    /// Applies the result of decoding a record that has this key and owner. `Ok(None)` stands for a
    /// record without an effect. An error means that the record was skipped.
    pub(crate) fn apply(
        &mut self,
        key: &[u8],
        owner: &str,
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
            Change::Schema(subject, _, Some(mut version)) => {
                version.owner = owner.into();
                self.insert(&subject, version)?;
            }
            Change::Schema(subject, number, None) => self.remove(&subject, number),
            Change::Config(scope, config) => {
                set_scoped(&mut self.configs, &mut self.holdings, scope, config, owner);
            }
            Change::Mode(scope, mode) => {
                set_scoped(&mut self.modes, &mut self.holdings, scope, mode, owner)
            }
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
        let cost = Cost::of_memory(REFERENCE_BYTES + own.len() + key.len());
        let pair = (own, key.to_vec());
        let is_tombstone = matches!(
            change,
            Change::Schema(_, _, None)
                | Change::Config(_, None)
                | Change::Mode(_, None)
                | Change::DeleteSubject(_, None)
        );

        // Only another registry writes aliases, so their owner has no name.
        if is_tombstone {
            if self.key_aliases.remove(&pair) {
                self.holdings.release("", cost);
            }
        } else if self.key_aliases.insert(pair) {
            self.holdings.charge("", cost);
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

        self.holdings
            .charge(&version.owner, version_cost(subject, &version));
        let subject = self.subjects.entry(name).or_insert_with(|| {
            self.holdings
                .charge(&version.owner, Cost::of_subject(subject));
            Subject {
                owner: Arc::clone(&version.owner),
                ..Subject::default()
            }
        });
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
            self.holdings
                .release(&subject.owner, Cost::of_subject(name));
            self.subjects.remove(name);
        }

        self.holdings
            .release(&version.owner, version_cost(name, &version));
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
        Some(&self.configs.get(scope)?.value)
    }

    /// Returns the configuration that applies to a scope. It always has a compatibility level.
    pub(crate) fn config(&self, scope: &str) -> ScopeConfig {
        let global = self.own_config(GLOBAL);
        let own = self.own_config(scope).or(global);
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
        Some(self.modes.get(scope)?.value)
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
        self.holdings.memory.total()
    }

    /// Returns the owner of the version, configuration or mode that a change would replace.
    pub(crate) fn owner_of(&self, change: &Change) -> Option<&str> {
        let owner = match change {
            Change::Schema(subject, number, _) => {
                &self
                    .subjects
                    .get(subject.as_str())?
                    .versions
                    .get(number)?
                    .owner
            }
            Change::Config(scope, _) => &self.configs.get(scope)?.owner,
            Change::Mode(scope, _) => &self.modes.get(scope)?.owner,
            Change::DeleteSubject(..) | Change::ClearSubject(_) | Change::MaxId(_) => return None,
        };
        Some(owner)
    }

    /// Describes the versions, configurations and modes of an owner. This visits those of all.
    pub(crate) fn owned_by(&self, owner: &str) -> impl Iterator<Item = Value> {
        let versions = self.subjects.iter().flat_map(move |(name, subject)| {
            let owned = subject
                .versions
                .values()
                .filter(move |version| *version.owner == *owner);
            owned.map(move |version| {
                json!({"type": "version", "subject": name, "version": version.number})
            })
        });

        let configs = self
            .configs
            .iter()
            .filter(move |(_, config)| *config.owner == *owner);
        let configs = configs.map(|(scope, _)| json!({"type": "config", "subject": scope}));
        let modes = self
            .modes
            .iter()
            .filter(move |(_, mode)| *mode.owner == *owner);
        let modes = modes.map(|(scope, _)| json!({"type": "mode", "subject": scope}));
        versions.chain(configs).chain(modes)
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
        let mut holdings = Holdings::default();
        for (name, subject) in &self.subjects {
            assert!(!subject.versions.is_empty());
            holdings.charge(&subject.owner, Cost::of_subject(name));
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
                holdings.charge(&version.owner, version_cost(name, version));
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
        assert_eq!(self.bytes().cmp(&holdings.memory.total()), others.cmp(&0));
        assert!(self.holdings.index.owners().eq(holdings.index.owners()));
    }
}
