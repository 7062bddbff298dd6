//! Plans and exports the `schemas` section of a file for `tailwater apply`. This section is applied
//! to a schema registry instead of the brokers.
//!
//! [`parse`] sorts the subjects so that each comes after the subjects that it references. [`plan`]
//! then looks each schema up in the registry, and returns changes that register the missing schemas
//! in that order. *Pruning* (`--prune`) also deletes the subjects that the file neither lists nor
//! references.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context as _, bail};
use tailwater_schema::{
    CompatibilityLevel, Reference, RegistryClient, RegistryError, SchemaSource, SchemaType,
};

use super::change::{Action, Change};
use super::file::{ReferenceEntry, SchemaEntry};
use super::spec::{Problem, to_path};
use crate::schemas::type_of_file;

/// The version in a reference that stands for the subject's latest version.
const LATEST: i32 = -1;
/// The most referenced versions that pruning follows. The registry itself rejects the deletion of a
/// referenced subject that the search has missed.
const VISITS_MAX: usize = 10_000;

/// The desired state of a subject.
#[derive(Debug)]
pub(super) struct SubjectSpec {
    subject: String,
    compatibility: Option<CompatibilityLevel>,
    source: SchemaSource,
}

/// One request to a registry.
#[derive(Debug)]
pub(super) struct SubjectChange {
    registry: RegistryClient,
    pub(super) subject: String,
    operation: Operation,
}

#[derive(Debug)]
enum Operation {
    SetCompatibility(CompatibilityLevel),
    Register {
        source: SchemaSource,
        is_first: bool,
        /// False if the outcome depends on an earlier change of the same plan.
        can_validate: bool,
    },
    Delete,
}

impl SubjectChange {
    pub(super) fn verb(&self) -> &'static str {
        match self.operation {
            Operation::Register { is_first: true, .. } => "create",
            Operation::Register { .. } | Operation::SetCompatibility(_) => "update",
            Operation::Delete => "delete",
        }
    }

    /// Sends the change, or only validates it. Only a registration can be validated. An
    /// incompatible schema is then reported with status 409, as if its registration had been
    /// rejected.
    pub(super) fn send(&self, only_validate: bool) -> Result<(), RegistryError> {
        let registry = &self.registry;
        let subject = self.subject.as_str();
        match &self.operation {
            Operation::Register {
                source,
                can_validate: true,
                ..
            } if only_validate => match registry.check(subject, source)?.as_slice() {
                [] => Ok(()),
                messages => Err(RegistryError::Rejected {
                    status: 409,
                    error_code: 409,
                    message: format!("incompatible with {subject}: {}", messages.join("; ")),
                }),
            },
            _ if only_validate => Ok(()),
            Operation::SetCompatibility(level) => registry.set_compatibility(Some(subject), *level),
            Operation::Register { source, .. } => registry.register(subject, source).map(drop),
            Operation::Delete => registry.delete(subject, None, false).map(drop),
        }
    }
}

/// Reads the schemas' files, which are relative to `directory`. Returns each subject after the
/// subjects that it references.
pub(super) fn parse(
    entries: BTreeMap<String, SchemaEntry>,
    directory: Option<&Path>,
    problems: &mut Vec<Problem>,
) -> Vec<SubjectSpec> {
    let mut waiting = BTreeMap::new();
    for (subject, entry) in entries {
        match source(&entry, directory) {
            Ok(source) => {
                waiting.insert(subject, (entry.compatibility, source));
            }
            Err(error) => problems.push(Problem::new(&["schemas", &subject], format!("{error:#}"))),
        }
    }

    // Sort topologically. Each round takes the subjects whose references are no longer waiting.
    let mut ordered = Vec::new();
    while let Some(first) = waiting.keys().next() {
        let is_ready = |source: &SchemaSource| {
            let mut references = source.references.iter();
            references.all(|reference| !waiting.contains_key(&reference.subject))
        };
        let ready = waiting.iter().filter(|(_, (_, source))| is_ready(source));
        let ready: Vec<String> = ready.map(|(subject, _)| subject.clone()).collect();
        if ready.is_empty() {
            let message = format!("the references of subject {first} lead to a cycle");
            problems.push(Problem::new(&["schemas", first], message));
            break;
        }

        let ready = ready.iter().filter_map(|name| waiting.remove_entry(name));
        ordered.extend(ready.map(|(subject, (compatibility, source))| SubjectSpec {
            subject,
            compatibility,
            source,
        }));
    }
    ordered
}

/// Returns an entry's schema, from its text or from its file.
fn source(entry: &SchemaEntry, directory: Option<&Path>) -> anyhow::Result<SchemaSource> {
    let schema = match (&entry.schema, &entry.file) {
        (Some(text), None) => text.clone(),
        (None, Some(file)) => {
            let directory = directory
                .context("this file cannot refer to other files: put the text in `schema`")?;
            std::fs::read_to_string(directory.join(file))
                .with_context(|| format!("cannot read {}", file.display()))?
        }
        _ => bail!("a subject needs either `schema` or `file`"),
    };

    let schema_type: Option<SchemaType> = match &entry.schema_type {
        Some(name) => Some(name.parse()?),
        None => entry.file.as_deref().and_then(type_of_file),
    };

    let references = entry.references.iter().map(|reference| Reference {
        name: reference.name.clone(),
        subject: reference.subject.clone(),
        version: reference.version.unwrap_or(LATEST),
    });
    Ok(SchemaSource {
        schema_type: schema_type.context("name the format with `type`: avro, protobuf or json")?,
        schema,
        references: references.collect(),
    })
}

/// Computes the changes that make a registry match `subjects`.
pub(super) fn plan(
    registry: &RegistryClient,
    subjects: &[SubjectSpec],
    prunes: bool,
) -> Result<Vec<Change>, RegistryError> {
    let change = |subject: &str, operation, details| {
        let action = Action::Subject(Box::new(SubjectChange {
            registry: registry.clone(),
            subject: subject.to_owned(),
            operation,
        }));
        Change::new(action, details, to_path(&["schemas", subject]))
    };
    let existing = registry.subjects()?;
    let mut changes = Vec::new();

    // For each subject that the loop has handled, the version that holds the file's schema. The
    // value is `None` if the schema is new, so that its version is not known yet.
    let mut versions: BTreeMap<&str, Option<i32>> = BTreeMap::new();
    for spec in subjects {
        let subject = spec.subject.as_str();
        let mut source = spec.source.clone();
        let is_first = !existing.contains(&spec.subject);

        // Change the compatibility level first, because the registration depends on it.
        let mut changes_level = false;
        if let Some(level) = spec.compatibility {
            let current = registry.compatibility(Some(subject))?;
            changes_level = current != level;
            if changes_level {
                let details = vec![format!("compatibility: {current} -> {level}")];
                changes.push(change(subject, Operation::SetCompatibility(level), details));
            }
        }

        // Replace "latest" in references with a version number. The number is not known yet if the
        // plan registers the referenced schema.
        let mut awaits_reference = false;
        for reference in &mut source.references {
            if reference.version != LATEST {
                continue;
            }
            match versions.get(reference.subject.as_str()) {
                Some(Some(version)) => reference.version = *version,
                Some(None) => awaits_reference = true,
                None => reference.version = registry.version(&reference.subject, None)?.version,
            }
        }

        // Check whether the subject already has this schema.
        let found = if is_first || awaits_reference {
            Ok(None)
        } else {
            registry.lookup(subject, &source)
        };
        let version = match found {
            // Treat an invalid schema as new, so that validation reports it with its line.
            Err(RegistryError::Rejected { status: 422, .. }) => None,
            found => found?.map(|found| found.version),
        };

        // Register a new schema. It can be validated only if no earlier change affects the result.
        if version.is_none() {
            let is_pending =
                |reference: &Reference| versions.get(reference.subject.as_str()) == Some(&None);
            let can_validate =
                (is_first || !changes_level) && !source.references.iter().any(is_pending);
            let details = vec![format!("new {} schema", source.schema_type)];
            let operation = Operation::Register {
                source,
                is_first,
                can_validate,
            };
            changes.push(change(subject, operation, details));
        }
        versions.insert(subject, version);
    }

    if prunes {
        let unlisted = unlisted(registry, subjects, &existing)?.into_iter();
        changes.extend(unlisted.map(|name| change(name, Operation::Delete, Vec::new())));
    }
    Ok(changes)
}

/// Returns the subjects that the file neither lists nor references, even indirectly. The newest
/// subjects come first, since they may reference older subjects.
fn unlisted<'a>(
    registry: &RegistryClient,
    subjects: &[SubjectSpec],
    existing: &'a [String],
) -> Result<Vec<&'a str>, RegistryError> {
    // Follow the references of the listed subjects, and keep every subject that is reached.
    let mut kept: BTreeSet<String> = subjects.iter().map(|spec| spec.subject.clone()).collect();
    let references = subjects.iter().flat_map(|spec| &spec.source.references);
    let mut unvisited: Vec<Reference> = references.cloned().collect();
    let mut visited = BTreeSet::new();
    while let Some(Reference {
        subject, version, ..
    }) = unvisited.pop()
    {
        if visited.len() < VISITS_MAX
            && existing.contains(&subject)
            && visited.insert((subject.clone(), version))
        {
            match registry.version(&subject, (version != LATEST).then_some(version)) {
                // The plan registers this version.
                Err(RegistryError::Rejected { status: 404, .. }) => {}
                target => unvisited.extend(target?.source.references),
            }
        }
        kept.insert(subject);
    }

    // Order the remaining subjects by the ID of their latest schema.
    let mut found = Vec::new();
    for name in existing.iter().filter(|name| !kept.contains(*name)) {
        found.push((registry.version(name, None)?.id, name.as_str()));
    }
    found.sort_unstable();
    Ok(found.into_iter().rev().map(|(_, name)| name).collect())
}

/// Returns an entry for the latest version of each subject.
pub(super) fn export(
    registry: &RegistryClient,
) -> Result<BTreeMap<String, SchemaEntry>, RegistryError> {
    let mut latest = BTreeMap::new();
    for subject in registry.subjects()? {
        let version = registry.version(&subject, None)?;
        latest.insert(subject, version);
    }

    let global = registry.compatibility(None)?;
    let mut entries = BTreeMap::new();
    for (subject, found) in &latest {
        let references = found.source.references.iter().map(|reference| {
            // Omit the number of a latest version, so that the file also applies to a registry that
            // lacks the earlier versions.
            let is_latest = latest
                .get(&reference.subject)
                .is_some_and(|target| target.version == reference.version);
            ReferenceEntry {
                name: reference.name.clone(),
                subject: reference.subject.clone(),
                version: (!is_latest).then_some(reference.version),
            }
        });

        let level = registry.compatibility(Some(subject))?;
        let entry = SchemaEntry {
            compatibility: (level != global).then_some(level),
            schema_type: Some(found.source.schema_type.name().to_lowercase()),
            schema: Some(found.source.schema.clone()),
            file: None,
            references: references.collect(),
        };
        entries.insert(subject.clone(), entry);
    }
    Ok(entries)
}
