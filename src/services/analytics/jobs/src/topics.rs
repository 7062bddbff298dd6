//! Works out which topics a job reads.
//!
//! A job's `topic` setting is a comma-separated list of *selectors*. A selector is a topic's name
//! or, for a sink, a pattern such as `orders.*`. [`resolve`] asks the brokers for the matching
//! topics, while [`known`] needs no request and uses the job's status.

use std::collections::BTreeSet;

use tailwater_analytics_api::{JobKind, JobSpec, JobStatus, STATE_TOPIC_PREFIX};
use tailwater_client::{Client, Tokio};
use tailwater_security::Operation;

use crate::JobError;

/// Returns the names and patterns in a job's `topic`. There are none if the job reads an external
/// system.
pub(crate) fn selectors(spec: &JobSpec) -> impl Iterator<Item = &str> {
    let reads_topics = match spec.kind() {
        JobKind::Cdc => false,
        JobKind::Pipeline => !spec.topic.is_empty(),
        _ => true,
    };
    let list = reads_topics.then_some(&spec.topic);
    list.into_iter()
        .flat_map(|list| list.split(','))
        .map(str::trim)
}

/// Returns the topics that a job names, and the existing ones that its patterns match and the
/// client may read. A pattern matches neither the dead-letter topic nor names that start with `_`.
pub(crate) async fn resolve(
    client: &mut Client<Tokio>,
    spec: &JobSpec,
) -> Result<BTreeSet<String>, JobError> {
    let (patterns, named): (Vec<_>, Vec<_>) =
        selectors(spec).partition(|selector| selector.contains('*'));
    let mut topics: BTreeSet<String> = named.into_iter().map(str::to_owned).collect();
    if patterns.is_empty() {
        return Ok(topics);
    }

    let cluster = Box::pin(client.describe(None)).await?;
    let is_selected = |name: &&str| {
        !name.starts_with('_')
            && spec.dead_letter_topic.as_deref() != Some(name)
            && patterns.iter().any(|pattern| matches(pattern, name))
    };
    let existing = cluster.topics.keys().map(|name| &**name);
    let matched: Vec<&str> = existing.filter(is_selected).collect();
    if matched.is_empty() {
        return Ok(topics);
    }

    for (name, operations) in Box::pin(client.topic_operations(&matched)).await? {
        if operations.contains(&Operation::Read) {
            topics.insert(name.to_string());
        }
    }
    Ok(topics)
}

/// Returns whether a job names a topic, and does not only match it with a pattern.
pub(crate) fn is_named(spec: &JobSpec, topic: &str) -> bool {
    selectors(spec).any(|selector| selector == topic)
}

/// Returns the topics that a job names, and those for which it has reported progress. The internal
/// topic that buffers a pipeline's results is left out.
pub(crate) fn known<'a>(spec: &'a JobSpec, status: &'a JobStatus) -> Vec<&'a str> {
    let named = selectors(spec).filter(|selector| !selector.contains('*'));
    let matched = status
        .partitions
        .iter()
        .filter_map(|progress| progress.topic.as_deref())
        .filter(|topic| !topic.starts_with(STATE_TOPIC_PREFIX));
    Vec::from_iter(BTreeSet::from_iter(named.chain(matched)))
}

/// Returns a warning if a pattern matches none of the job's topics.
pub(crate) fn unmatched_warning(spec: &JobSpec, status: &JobStatus) -> Option<String> {
    let names = known(spec, status);
    let unmatched =
        selectors(spec).find(|selector| !names.iter().any(|name| matches(selector, name)))?;

    // The user of a capture's sink has not written the pattern, only the capture's name.
    if let Some(capture) = spec.capture_sink().and_then(|sink| sink.capture.as_ref()) {
        return Some(format!(
            "capture {capture} has no topics yet that this sink may read; --capture takes a name \
             from `tailwater cdc list`, or the capture's --topic-prefix if it has one"
        ));
    }
    Some(format!(
        "no topic matches {unmatched} yet; this is not a regular expression, and * is the only \
         wildcard"
    ))
}

/// Returns whether `name` matches a pattern in which `*` stands for any characters.
#[must_use]
pub fn matches(pattern: &str, name: &str) -> bool {
    let Some((head, last)) = pattern.rsplit_once('*') else {
        return pattern == name;
    };

    // The text before the first `*` is a prefix. Each later part takes its first occurrence, which
    // leaves the most for the parts after it.
    let mut parts = head.split('*');
    let Some(mut rest) = name.strip_prefix(parts.next().unwrap_or_default()) else {
        return false;
    };
    for part in parts {
        let Some((_, after)) = rest.split_once(part) else {
            return false;
        };
        rest = after;
    }
    rest.ends_with(last)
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
