//! The part of `check cluster` that covers *links*, which copy topics from other clusters into
//! read-only *mirrors*.
//!
//! | Severity | Finding |
//! |---|---|
//! | CRITICAL | A topic accepts no writes on either side, or is frozen here: producers are failing |
//! | WARNING | A link does not copy records or offsets, or a promoted topic and its source differ |
//! | UNKNOWN | A link's status could not be read |
//!
//! A paused link is an operator's choice, so it is only mentioned.

use anyhow::Context as _;
use tailwater_client::block_on;
use tailwater_metadata::link::{LinkStatus, SourceConflict, TopicState, TopicStatus};
use tailwater_settings::client::Target;
use tailwater_terminal::counted;

use crate::check::{CRITICAL, Finding, OK, UNKNOWN, WARNING};
use crate::deadline::Deadline;

/// The age from which waiting group offsets are a warning. No transaction stays open for longer
/// under Kafka's default `transaction.max.timeout.ms`.
const GROUP_OFFSETS_AGE_MAX_MS: u64 = 15 * 60_000;

/// Returns the findings about all links, by `deadline`. The links are read concurrently, so a link
/// that does not respond hides no other.
pub(super) fn link_findings(target: &Target, deadline: Deadline) -> Vec<Finding> {
    let lister = target.clone();
    let listed = deadline.start(move || Ok(block_on(lister.connect()?.links())?));
    let names = match listed.wait() {
        Ok(names) => names.unwrap_or_default(),
        Err(error) => return vec![unchecked("the links", &error)],
    };

    let start = |name: &String| {
        let name = name.clone();
        let target = target.clone();
        deadline.start(move || read_status(&target, &name))
    };
    let statuses = Vec::from_iter(names.iter().map(start));

    let mut findings = Vec::new();
    for (name, status) in names.iter().zip(statuses) {
        match status.wait() {
            Ok(status) => findings.extend(findings_of(&status)),
            Err(error) => findings.push(unchecked(&format!("link {name}"), &error)),
        }
    }
    findings
}

fn read_status(target: &Target, link: &str) -> anyhow::Result<LinkStatus> {
    let json = block_on(target.connect()?.link_status(link))?;
    serde_json::from_str(&json).context("invalid link status")
}

fn unchecked(what: &str, error: &anyhow::Error) -> Finding {
    finding(UNKNOWN, &format!("{what} could not be checked ({error:#})"))
}

/// Creates a finding whose text may come from another cluster. A `|` in it would begin the
/// performance data, and a topic pattern often has one.
fn finding(code: u8, text: &str) -> Finding {
    Finding::new(code, text.replace('|', ","))
}

/// Returns the severity and the description of what is wrong with a topic, apart from its errors.
fn condition_of(topic: &TopicStatus) -> Option<(u8, &'static str)> {
    Some(match (topic.state, topic.conflict) {
        (TopicState::Frozen, _) => (CRITICAL, "frozen by an unfinished switchover"),
        (TopicState::Promoting, _) => (CRITICAL, "read-only in an unfinished promotion"),
        (_, Some(SourceConflict::ReadOnly)) => (CRITICAL, "read-only on both sides"),
        (_, Some(SourceConflict::NotReversed)) => {
            (WARNING, "switched over but not mirrored by the source")
        }
        (_, Some(SourceConflict::Diverged)) => {
            (WARNING, "changed on the source since the failover")
        }
        (TopicState::Held, None) => (WARNING, "held"),
        (_, None) => return None,
    })
}

/// Returns one finding for each kind of problem that a link has.
fn findings_of(status: &LinkStatus) -> Vec<Finding> {
    let link = &status.link;
    let mut findings = Vec::new();

    // Group the topics by their condition, and name the first topic of each group.
    let mut affected = Vec::from_iter(
        status
            .topics
            .iter()
            .filter_map(|topic| Some((condition_of(topic)?, &topic.topic))),
    );
    affected.sort();
    for group in affected.chunk_by(|first, second| first.0 == second.0) {
        let ((code, condition), first) = group[0];
        let topics = counted(group.len(), "topic");
        let text = format!("link {link} has {topics} {condition}, such as {first}");
        findings.push(finding(code, &text));
    }

    if status.paused {
        if status.mirrors().next().is_some() {
            findings.push(finding(OK, &format!("link {link} is paused")));
        }
    } else if let Some(problem) = status.first_problem() {
        let text = format!("link {link} is failing ({problem})");
        findings.push(finding(WARNING, &text));
    } else if let Some(age_ms) = status.groups_age_ms
        && status.are_groups_waiting
        && age_ms > GROUP_OFFSETS_AGE_MAX_MS
    {
        let text = format!(
            "link {link} has group offsets that are {} minutes old, because newer ones wait for a \
             mirror; see `tailwater links status {link}`",
            age_ms / 60_000
        );
        findings.push(finding(WARNING, &text));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::worst_code;

    fn link_with(state: TopicState, conflict: Option<SourceConflict>) -> LinkStatus {
        let topic = TopicStatus {
            state,
            conflict,
            ..TopicStatus::default()
        };
        LinkStatus {
            topics: vec![topic],
            ..LinkStatus::default()
        }
    }

    #[test]
    fn pausing_a_link_hides_its_errors_but_not_its_topics_conditions() {
        for (state, conflict, code) in [
            (TopicState::Paused, None, OK),
            (TopicState::Promoted, None, OK),
            (TopicState::Held, None, WARNING),
            (TopicState::Frozen, None, CRITICAL),
            (TopicState::Promoting, None, CRITICAL),
            (TopicState::Paused, Some(SourceConflict::ReadOnly), CRITICAL),
        ] {
            let mut status = link_with(state, conflict);
            status.paused = true;
            status.topics[0].problem = Some("the link is paused".to_owned());
            assert_eq!(worst_code(&findings_of(&status)), code, "{state:?}");
        }
    }

    #[test]
    fn group_offsets_that_wait_for_long_are_a_warning() {
        let mut status = link_with(TopicState::Following, None);
        status.are_groups_waiting = true;
        for (age_ms, code) in [(60_000, OK), (3_600_000, WARNING)] {
            status.groups_age_ms = Some(age_ms);
            assert_eq!(worst_code(&findings_of(&status)), code);
        }
    }

    #[test]
    fn error_of_a_link_cannot_begin_the_performance_data() {
        let mut status = link_with(TopicState::Following, None);
        status.problem = Some("no source topic matches 'a|b'".to_owned());
        let findings = findings_of(&status);
        assert_eq!(worst_code(&findings), WARNING);
        assert!(findings[0].text.contains("'a,b'"));
    }
}
