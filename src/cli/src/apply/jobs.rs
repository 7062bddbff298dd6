//! Plans and exports the sections with jobs (`sinks`, `views` and so on) of a file for `tailwater
//! apply`.
//!
//! A *job* is a long-running task of the analytics service. [`plan`] compares the file's jobs of
//! one kind with the service's jobs, and adds the differences to the *plan*, the ordered list of
//! changes. With `--prune` (`prunes`), it also deletes the jobs that the file does not list.
//! [`order`] then sorts the changes, because one job may read a topic that another writes. A job
//! that belongs to a connector is left to the section `connectors`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use tailwater_analytics_api::{
    AnalyticsClient, AnalyticsError, JobKind, JobOutput, JobSettings, JobSpec, setting_text,
};

use super::change::{Action, Change};
use super::file::JobEntries;
use super::plan::Plan;
use super::spec::{Problem, to_path};
use crate::analytics::resolve_paths;

/// One request to the analytics service.
#[derive(Debug)]
pub(super) struct JobChange {
    client: AnalyticsClient,
    pub(super) spec: JobSpec,
    operation: Operation,
}

#[derive(Debug)]
enum Operation {
    Create,
    Update,
    Delete,
}

impl JobChange {
    pub(super) fn verb(&self) -> &'static str {
        match self.operation {
            Operation::Create => "create",
            Operation::Update => "update",
            Operation::Delete => "delete",
        }
    }

    pub(super) fn send(&self) -> Result<(), AnalyticsError> {
        match self.operation {
            Operation::Create => self.client.create_job(&self.spec).map(drop),
            Operation::Update => self.client.alter_job(&self.spec).map(drop),
            Operation::Delete => self.client.delete_job(self.spec.kind(), &self.spec.name),
        }
    }
}

/// Parses a section whose paths are relative to `directory`.
pub(super) fn parse(
    kind: JobKind,
    entries: JobEntries,
    directory: Option<&Path>,
    problems: &mut Vec<Problem>,
) -> Vec<JobSpec> {
    let mut specs = Vec::new();
    for (name, mut settings) in entries {
        let path = [kind.plural(), &name];
        if let Err(error) = resolve_paths(&mut settings, directory) {
            problems.push(Problem::new(&path, format!("{kind} {name}: {error:#}")));
            continue;
        }

        let error = match JobSpec::from_settings(kind, &name, settings.clone()) {
            Ok(spec) => {
                specs.push(spec);
                continue;
            }
            Err(error) => error.to_string(),
        };

        // Point to the line of the invalid setting, and name its key unless the error does.
        let mut problem = Problem::new(&path, format!("{kind} {name}: {error}"));
        if let Some(key) = key_of_error(kind, &name, settings, &error) {
            if !error.contains(&format!("in `{key}`")) && !error.contains("unknown field") {
                problem.message = format!("{kind} {name}: in `{key}`: {error}");
            }
            problem.path.push(key);
        }
        problems.push(problem);
    }
    specs
}

/// Returns the key of the setting that causes `error`, unless the error is about the job as a
/// whole, such as a missing key.
///
/// The parser does not report where an error is, because a [`JobSpec`] has a flattened field. So
/// this function looks for the setting that causes the same error when it is parsed alone.
fn key_of_error(kind: JobKind, name: &str, settings: JobSettings, error: &str) -> Option<String> {
    let causes_error = |settings| {
        JobSpec::from_settings(kind, name, settings).is_err_and(|other| other.to_string() == error)
    };
    if causes_error(JobSettings::new()) {
        return None;
    }

    for (key, value) in settings {
        if causes_error(JobSettings::from([(key.clone(), value)])) {
            return Some(key);
        }
    }
    None
}

/// Adds the changes that make the jobs of one kind match `specs`. Deletions come first in the plan,
/// and the other changes last, because a job needs its topic and its owner's ACLs.
pub(super) fn plan(
    client: &AnalyticsClient,
    kind: JobKind,
    specs: &[JobSpec],
    prunes: bool,
    plan: &mut Plan,
) -> Result<(), AnalyticsError> {
    let change = |spec: &JobSpec, operation, details| {
        let change = JobChange {
            client: client.clone(),
            spec: spec.clone(),
            operation,
        };
        Change::new(
            Action::Job(Box::new(change)),
            details,
            to_path(&[kind.plural(), &spec.name]),
        )
    };

    // Remove each listed job from `existing`, so that only the unlisted jobs remain.
    let existing = client
        .jobs(kind)?
        .into_iter()
        .map(|job| (job.spec.name.clone(), job.spec));
    let mut existing: BTreeMap<_, _> = existing.collect();
    for spec in specs {
        let name = &spec.name;
        let Some(old) = existing.remove(name) else {
            let details = differences(&JobSettings::new(), &spec.settings());
            plan.changes.push(change(spec, Operation::Create, details));
            continue;
        };

        if let Some(connector) = &old.connector {
            let message = format!(
                "{kind} {name} belongs to connector {}: define it in the section `connectors`",
                connector.name
            );
            plan.problems
                .push(Problem::new(&[kind.plural(), name], message));
        } else if let Some(key) = old.immutable_difference(spec) {
            let message = format!(
                "cannot change `{key}` of {kind} {name}: delete it first, or use another name"
            );
            plan.problems
                .push(Problem::new(&[kind.plural(), name], message));
        } else if old.settings() != spec.settings() {
            let details = differences(&old.settings(), &spec.settings());
            plan.changes.push(change(spec, Operation::Update, details));
        }
    }

    if prunes {
        let deletions = existing
            .values()
            .filter(|spec| spec.connector.is_none())
            .map(|spec| change(spec, Operation::Delete, Vec::new()));
        plan.changes.splice(..0, deletions);

        // The service creates these topics, so the file need not list them.
        let managed = BTreeSet::from_iter(specs.iter().flat_map(JobSpec::written_topics));
        plan.keep_topics(|topic| managed.contains(topic));
    }
    Ok(())
}

/// Returns whether `reader` names a topic that `writer` writes to. A view's SQL is not parsed, so
/// every word in it counts as a possible topic name.
fn reads(reader: &JobSpec, writer: &JobSpec) -> bool {
    let text = match &reader.output {
        JobOutput::View(view) if reader.topic.is_empty() => &view.sql,
        _ => &reader.topic,
    };
    let mut words = text.split(|c: char| !c.is_alphanumeric() && !"._-".contains(c));
    reader != writer && words.any(|word| writer.written_topics().iter().any(|topic| topic == word))
}

/// Sorts the changes so that a job is created after the jobs whose topics it reads, and is deleted
/// before those jobs.
pub(super) fn order(changes: &mut [Change]) {
    let must_follow = |change: &Change, other: &Change| {
        let (Some(job), Some(other_job)) = (change.job(), other.job()) else {
            return false;
        };
        match (change.verb(), other.verb()) {
            ("delete", "delete") => reads(other_job, job),
            ("create" | "update", "create" | "update") => reads(job, other_job),
            _ => false,
        }
    };

    // This is a stable topological sort. Each step moves the first change that waits for no other
    // remaining change to the front. In a cycle, the first remaining change is taken.
    for start in 0..changes.len() {
        let rest = &mut changes[start..];
        let is_ready = |change: &Change| {
            change.job().is_none() || !rest.iter().any(|other| must_follow(change, other))
        };
        let next = rest.iter().position(is_ready).unwrap_or(0);
        rest[..=next].rotate_right(1);
    }
}

/// Describes each setting that differs as `key: old -> new`.
fn differences(old: &JobSettings, new: &JobSettings) -> Vec<String> {
    let keys: BTreeSet<&String> = old
        .keys()
        .chain(new.keys())
        .filter(|key| old.get(*key) != new.get(*key))
        .collect();
    let describe = |key| {
        let before = old.get(key).map(|value| setting_text(value) + " -> ");
        let after = new
            .get(key)
            .map_or_else(|| "(unset)".to_owned(), setting_text);
        format!("{key}: {}{after}", before.unwrap_or_default())
    };
    keys.into_iter().map(describe).collect()
}

/// Returns the section for the jobs of one kind, if there are any.
pub(super) fn export(
    client: &AnalyticsClient,
    kind: JobKind,
) -> Result<Option<JobEntries>, AnalyticsError> {
    let mut jobs = client.jobs(kind)?;
    jobs.retain(|job| job.spec.connector.is_none());
    let entries = jobs
        .iter()
        .map(|job| (job.spec.name.clone(), job.spec.settings()));
    Ok((!jobs.is_empty()).then(|| entries.collect()))
}
