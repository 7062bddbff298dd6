//! `check cluster`: reduces the findings of `cluster status` to an exit code and one line.

use tailwater_client::Error;
use tailwater_metadata::config::BrokerProblem;
use tailwater_settings::client::Target;
use tailwater_terminal::counted;

use super::status::{Problem, Report, State};
use crate::check::{CRITICAL, OK, UNKNOWN, WARNING};

/// The partition problems, with their severity.
const PROBLEMS: [(Problem, u8); 4] = [
    (Problem::Damaged, CRITICAL),
    (Problem::Offline, CRITICAL),
    (Problem::UnderMinIsr, CRITICAL),
    (Problem::UnderReplicated, WARNING),
];

/// The problems that brokers report, with their severity.
const BROKER_PROBLEMS: [(BrokerProblem, u8, &str); 7] = [
    (
        BrokerProblem::JournalStalled,
        CRITICAL,
        "stalled diskless partitions",
    ),
    (
        BrokerProblem::TakeoverPending,
        CRITICAL,
        "unavailable diskless partitions",
    ),
    (BrokerProblem::DiskFull, CRITICAL, "full disk"),
    (BrokerProblem::BucketConflict, CRITICAL, "bucket conflict"),
    (BrokerProblem::BucketFailing, WARNING, "bucket errors"),
    (BrokerProblem::BucketDetached, WARNING, "detached bucket"),
    (BrokerProblem::BalancerBlocked, WARNING, "blocked balancer"),
];

/// The smallest quorum that survives a failure.
const VOTERS_MIN: usize = 3;

/// Returns the exit code and the description of the cluster's health. It is `OK` only if every broker has responded.
///
/// # Errors
/// Fails if the client settings are invalid, or the bootstrap servers reject them.
pub(crate) fn check_health(target: &Target) -> anyhow::Result<(u8, String)> {
    let report = match Report::read(target) {
        Err(error) if error.downcast_ref().is_some_and(is_outage) => {
            return Ok((CRITICAL, format!("{error:#}")));
        }
        report => report?,
    };
    let mut findings = Vec::new();
    if report.lacks_controller {
        findings.push((CRITICAL, "no active controller".to_owned()));
    }
    let problems = report.problems();
    for (problem, code) in PROBLEMS {
        let count = problems.iter().filter(|(it, ..)| *it == problem).count();
        if count > 0 {
            let noun = format!("{} partition", problem.name());
            findings.push((code, counted(count, &noun)));
        }
    }
    findings.extend(broker_findings(&report));
    let mut severities = [CRITICAL, WARNING, UNKNOWN].into_iter();
    let worst = severities.find(|code| findings.iter().any(|(it, _)| it == code));
    let texts = Vec::from_iter(findings.into_iter().map(|(_, text)| text));
    let summary = match worst {
        Some(_) => format!("{}; see `tailwater cluster status`", texts.join("; ")),
        None => {
            let brokers = counted(report.probes.len(), "broker");
            let partitions = counted(report.snapshot.partitions().count(), "partition");
            [vec![brokers, partitions], texts].concat().join(", ")
        }
    };
    let counts = report
        .counts()
        .map(|(name, count)| format!("{name}={count}"));
    Ok((
        worst.unwrap_or(OK),
        format!("{summary} | {}", counts.join(" ")),
    ))
}

/// Returns whether an error means that no broker responded, and not that the client's settings are wrong.
fn is_outage(error: &Error) -> bool {
    let mut attempts = error.attempts();
    attempts.all(|it| it.is_retriable() || matches!(it, Error::Unreachable { .. }))
}

/// Returns the problems that are not those of a partition, and what could not be checked.
fn broker_findings(report: &Report) -> Vec<(u8, String)> {
    let mut findings = Vec::new();
    for (problem, code, text) in BROKER_PROBLEMS {
        let brokers = report.brokers_with(problem);
        findings.extend(brokers.map(|brokers| (code, format!("{text} on {brokers}"))));
    }
    let in_state = |state| {
        report
            .probes
            .values()
            .filter(|it| it.state == state)
            .count()
    };
    for (code, count, noun, suffix) in [
        (WARNING, report.snapshot.fenced.len(), "fenced broker", ""),
        (
            WARNING,
            in_state(State::Unreachable),
            "unreachable broker",
            "",
        ),
        (
            OK,
            in_state(State::Maintenance),
            "broker",
            " in maintenance",
        ),
    ] {
        findings.extend((count > 0).then(|| (code, counted(count, noun) + suffix)));
    }
    let brokers = report.snapshot.brokers().count();
    if let Some(factor) = report
        .default_replication_factor()
        .filter(|factor| *factor > brokers)
    {
        findings.push((WARNING, format!("new topics need {factor} brokers")));
    }
    if let Some(quorum) = &report.quorum {
        let voters = quorum.members.iter().filter(|it| it.is_voter).count();
        if voters < VOTERS_MIN && brokers >= VOTERS_MIN {
            findings.push((WARNING, format!("only {}", counted(voters, "voter"))));
        }
    }
    let incomplete = report.probes.values().filter(|it| !it.is_complete);
    let unchecked = incomplete.count() - in_state(State::Unreachable);
    if unchecked > 0 {
        findings.push((
            UNKNOWN,
            format!("{} could not be checked", counted(unchecked, "broker")),
        ));
    } else if !report.is_complete && !report.lacks_controller {
        findings.push((
            UNKNOWN,
            "the cluster could not be checked completely".to_owned(),
        ));
    }
    findings
}
