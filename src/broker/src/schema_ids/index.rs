//! The registered schema IDs by subject, and the records of `_schemas` that change them.
//!
//! `_schemas` is the schema registry's topic. A *subject*, such as `orders-value`, has numbered
//! versions, and each version has a schema ID. Produce validation asks [`SchemaIndex::contains`]
//! whether an ID belongs to a subject.
//!
//! [`SchemaChange::parse`] reduces a record to a change, and [`SchemaIndex::apply`] applies the
//! change to the index.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The longest subject that can belong to a topic: a name of 249 bytes and `-value`.
const SUBJECT_BYTES_MAX: usize = 255;
/// The approximate memory of a subject, without its name and versions.
const SUBJECT_BYTES: usize = 320;
/// The approximate memory of a version.
const VERSION_BYTES: usize = 48;

/// The effect of one record.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SchemaChange {
    subject: String,
    version: i32,
    action: Action,
}

/// What a record does to one version of a subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Action {
    /// The version has this ID.
    Register(i32),
    /// The version is soft-deleted or removed.
    Delete,
    /// The version and all earlier versions are deleted.
    DeleteUpTo,
}

/// The fields of a record's JSON key that validation needs.
#[derive(Deserialize)]
struct RecordKey {
    keytype: String,
    subject: String,
    version: Option<i32>,
}

/// The fields of a record's JSON value that validation needs.
#[derive(Deserialize)]
struct RecordValue {
    id: Option<i32>,
    version: Option<i32>,
    deleted: Option<bool>,
}

impl SchemaChange {
    /// Parses a record in Confluent's format. Returns `None` if it is malformed or cannot affect
    /// validation. That includes CLEAR_SUBJECT, which removes only versions that are soft-deleted
    /// already.
    pub(super) fn parse(key: &[u8], value: Option<&[u8]>) -> Option<Self> {
        let key: RecordKey = serde_json::from_slice(key).ok()?;
        let value: Option<RecordValue> = value.map(serde_json::from_slice).transpose().ok()?;

        let (version, action) = match (key.keytype.as_str(), value) {
            ("SCHEMA", Some(value)) if value.deleted != Some(true) => {
                (key.version?, Action::Register(value.id?))
            }
            ("SCHEMA", _) => (key.version?, Action::Delete),
            ("DELETE_SUBJECT", Some(value)) => (value.version?, Action::DeleteUpTo),
            _ => return None,
        };

        let change = Self {
            subject: key.subject,
            version,
            action,
        };
        change.is_relevant().then_some(change)
    }

    /// Returns whether the subject can belong to a topic's keys or values.
    pub(super) fn is_relevant(&self) -> bool {
        let subject = &self.subject;
        subject.len() <= SUBJECT_BYTES_MAX
            && (subject.ends_with("-key") || subject.ends_with("-value"))
    }
}

/// The versions that are registered and not deleted.
pub(super) struct SchemaIndex {
    subjects: BTreeMap<String, Subject>,
    /// The approximate memory of `subjects`.
    bytes: usize,
    bytes_max: usize,
    is_complete: bool,
}

#[derive(Default)]
struct Subject {
    /// The ID of each version.
    versions: BTreeMap<i32, i32>,
    /// The entries of `versions` as pairs of ID and version, for lookups by ID. Several versions
    /// may have the same ID.
    ids: BTreeSet<(i32, i32)>,
}

impl SchemaIndex {
    /// Creates an empty index. Registrations that would take it beyond `bytes_max` are dropped.
    pub(super) fn new(bytes_max: usize) -> Self {
        Self {
            subjects: BTreeMap::new(),
            bytes: 0,
            bytes_max,
            is_complete: true,
        }
    }

    /// Returns whether any version of `subject` has the schema ID `id`.
    pub(super) fn contains(&self, subject: &str, id: i32) -> bool {
        self.subjects.get(subject).is_some_and(|subject| {
            let mut versions = subject.ids.range((id, i32::MIN)..=(id, i32::MAX));
            versions.next().is_some()
        })
    }

    /// Returns whether no registration has been dropped.
    pub(super) fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Applies a change. A registration replaces the version's earlier ID.
    pub(super) fn apply(&mut self, change: SchemaChange) {
        let first = match change.action {
            Action::DeleteUpTo => i32::MIN,
            Action::Register(_) | Action::Delete => change.version,
        };
        self.remove(&change.subject, first, change.version);
        if let Action::Register(id) = change.action {
            self.insert(change.subject, change.version, id);
        }
    }

    /// Removes the versions `first..=last` of a subject, and the subject itself if no version
    /// remains.
    fn remove(&mut self, name: &str, first: i32, last: i32) {
        let Some(subject) = self.subjects.get_mut(name) else {
            return;
        };
        while let Some((&version, &id)) = subject.versions.range(first..=last).next() {
            subject.versions.remove(&version);
            subject.ids.remove(&(id, version));
            self.bytes -= VERSION_BYTES;
        }
        if subject.versions.is_empty() {
            self.subjects.remove(name);
            self.bytes -= SUBJECT_BYTES + name.len();
        }
    }

    /// Adds a version, or marks the index as incomplete if the version does not fit.
    fn insert(&mut self, name: String, version: i32, id: i32) {
        let bytes = if self.subjects.contains_key(&name) {
            VERSION_BYTES
        } else {
            VERSION_BYTES + SUBJECT_BYTES + name.len()
        };

        if self.bytes + bytes > self.bytes_max {
            if self.is_complete {
                self.is_complete = false;
                let bytes_max = self.bytes_max;
                tracing::error!(bytes_max, "the index of registered schema IDs is full");
            }
            return;
        }

        self.bytes += bytes;
        let subject = self.subjects.entry(name).or_default();
        subject.versions.insert(version, id);
        subject.ids.insert((id, version));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SUBJECT: &str = "t-value";

    fn apply(index: &mut SchemaIndex, keytype: &str, version: i32, value: Option<&str>) {
        let key = format!(r#"{{"keytype":"{keytype}","subject":"{SUBJECT}","version":{version}}}"#);
        if let Some(change) = SchemaChange::parse(key.as_bytes(), value.map(str::as_bytes)) {
            index.apply(change);
        }
    }

    fn register(index: &mut SchemaIndex, version: i32, id: i32) {
        let value = format!(r#"{{"id":{id},"schema":"\"int\"","references":[],"deleted":false}}"#);
        apply(index, "SCHEMA", version, Some(&value));
    }

    fn ids(index: &SchemaIndex) -> Vec<i32> {
        (0..10).filter(|id| index.contains(SUBJECT, *id)).collect()
    }

    #[test]
    fn id_is_registered_until_its_last_version_is_deleted() {
        let mut index = SchemaIndex::new(1 << 20);
        register(&mut index, 1, 7);
        register(&mut index, 2, 7);
        assert!(!index.contains("t-key", 7));
        apply(&mut index, "SCHEMA", 1, Some(r#"{"id":7,"deleted":true}"#));
        assert_eq!(ids(&index), [7]);
        apply(&mut index, "SCHEMA", 2, None);
        assert_eq!((ids(&index), index.bytes), (vec![], 0));
    }

    #[test]
    fn subject_deletion_keeps_later_versions() {
        let mut index = SchemaIndex::new(1 << 20);
        (1..=3).for_each(|version| register(&mut index, version, version + 4));
        apply(&mut index, "DELETE_SUBJECT", 0, Some(r#"{"version":2}"#));
        apply(&mut index, "CLEAR_SUBJECT", 0, Some("{}"));
        assert_eq!(ids(&index), [7]);
    }

    #[test]
    fn malformed_and_unrelated_records_are_skipped() {
        let mut index = SchemaIndex::new(1 << 20);
        register(&mut index, 1, 7);
        for value in ["", "{", "{}", r#"{"id":"8"}"#, &"[".repeat(100_000)] {
            apply(&mut index, "SCHEMA", 1, Some(value));
        }
        apply(&mut index, "CONFIG", 1, None);
        apply(&mut index, "DELETE_SUBJECT", 1, None);
        assert_eq!(ids(&index), [7]);
        for subject in ["other".to_owned(), "t".repeat(250) + "-value"] {
            let key = format!(r#"{{"keytype":"SCHEMA","subject":"{subject}","version":1}}"#);
            assert_eq!(SchemaChange::parse(key.as_bytes(), None), None);
        }
    }

    #[test]
    fn full_index_drops_registrations_and_is_incomplete() {
        let mut index = SchemaIndex::new(SUBJECT_BYTES + SUBJECT.len() + 2 * VERSION_BYTES);
        register(&mut index, 1, 1);
        register(&mut index, 2, 2);
        register(&mut index, 2, 3);
        assert!(index.is_complete());
        register(&mut index, 3, 4);
        assert_eq!((ids(&index), index.is_complete()), (vec![1, 3], false));
    }
}
