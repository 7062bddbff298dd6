//! The topics of a job, which for a sink can be a list with patterns.

use std::collections::BTreeSet;

use tailwater_analytics_api::{JobKind, JobSpec, JobStatus, STATE_TOPIC_PREFIX};
use tailwater_client::{Client, Tokio};
use tailwater_security::Operation;

use crate::JobError;

/// Returns the names and patterns in a job's `topic`.
pub(crate) fn selectors(spec: &JobSpec) -> impl Iterator<Item = &str> {
    spec.topic
        .split(',')
        .map(str::trim)
        .filter(|_| match spec.kind() {
            JobKind::Cdc => false,
            JobKind::Pipeline => !spec.topic.is_empty(),
            _ => true,
        })
}

/// Returns the topics that a job names, and the existing ones that its patterns match and the client may read. A pattern
/// matches neither the dead-letter topic nor names that start with `_`.
pub(crate) async fn resolve(
    client: &mut Client<Tokio>,
    spec: &JobSpec,
) -> Result<BTreeSet<String>, JobError> {
    let (patterns, named): (Vec<_>, Vec<_>) = selectors(spec).partition(|it| it.contains('*'));
    let mut topics: BTreeSet<String> = named.into_iter().map(str::to_owned).collect();
    if !patterns.is_empty() {
        let cluster = Box::pin(client.describe(None)).await?;
        let is_selected = |name: &&str| {
            !name.starts_with('_')
                && spec.dead_letter_topic.as_deref() != Some(name)
                && patterns.iter().any(|pattern| matches(pattern, name))
        };
        let names = cluster.topics.keys().map(|name| &**name);
        let names: Vec<&str> = names.filter(is_selected).collect();
        if !names.is_empty() {
            let allowed = Box::pin(client.topic_operations(&names)).await?;
            let readable = allowed
                .into_iter()
                .filter(|it| it.1.contains(&Operation::Read));
            topics.extend(readable.map(|(name, _)| name.to_string()));
        }
    }
    Ok(topics)
}

/// Returns whether a job names a topic, and does not only match it with a pattern.
pub(crate) fn is_named(spec: &JobSpec, topic: &str) -> bool {
    selectors(spec).any(|it| it == topic)
}

/// Returns the topics that a job names, and those for which it has reported progress, except its buffer.
pub(crate) fn known<'a>(spec: &'a JobSpec, status: &'a JobStatus) -> Vec<&'a str> {
    let named = selectors(spec).filter(|it| !it.contains('*'));
    let matched = status
        .partitions
        .iter()
        .filter_map(|it| it.topic.as_deref())
        .filter(|it| !it.starts_with(STATE_TOPIC_PREFIX));
    Vec::from_iter(BTreeSet::from_iter(named.chain(matched)))
}

/// Returns a warning if a pattern matches none of the job's topics.
pub(crate) fn unmatched_warning(spec: &JobSpec, status: &JobStatus) -> Option<String> {
    let names = known(spec, status);
    let unmatched = selectors(spec).find(|it| !names.iter().any(|name| matches(it, name)))?;
    Some(format!(
        "no topic matches {unmatched} yet; this is not a regular expression, and * is the only wildcard"
    ))
}

/// Returns whether `name` matches a pattern in which `*` stands for any characters.
#[must_use]
pub fn matches(pattern: &str, name: &str) -> bool {
    let Some((head, last)) = pattern.rsplit_once('*') else {
        return pattern == name;
    };
    let mut parts = head.split('*');
    let rest = name.strip_prefix(parts.next().unwrap_or_default());
    let rest =
        rest.and_then(|rest| parts.try_fold(rest, |rest, part| Some(rest.split_once(part)?.1)));
    rest.is_some_and(|rest| rest.ends_with(last))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn star_matches_any_characters() {
        let matching = [
            ("a*", "a"),
            ("*.eu", "x.eu"),
            ("a*b*c", "a-b-b-c"),
            ("*", "x"),
        ];
        assert!(
            matching
                .iter()
                .all(|(pattern, name)| matches(pattern, name))
        );
        let others = [
            ("a*a", "a"),
            ("a.*", "ab"),
            ("a*b*c", "a-c-b"),
            ("b*", "ab"),
        ];
        assert!(!others.iter().any(|(pattern, name)| matches(pattern, name)));
    }
}
