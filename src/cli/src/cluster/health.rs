//! `check cluster`: reduces the findings of `cluster status` to a Nagios exit code and one line.
//!
//! [`check_health`] reads a [`Report`], which has the cluster's metadata and one *probe* per
//! unfenced broker: what that broker says about itself. Each problem in the report becomes a
//! [`Finding`], and the worst finding decides the exit code.
//!
//! A *damaged* partition has unreadable records and no intact replica in sync.

use std::time::Duration;

use tailwater_client::Error;
use tailwater_metadata::config::BrokerProblem;
use tailwater_settings::client::Target;
use tailwater_terminal::counted;

use super::link_health::link_findings;
use super::status::{Problem, Report, State};
use crate::check::{
    CRITICAL, Finding, OK, REQUESTS_PER_TIMEOUT, UNKNOWN, WARNING, combine, worst_code,
};
use crate::deadline::{Deadline, TimedOut};

/// The partition problems, with their severity.
const PROBLEMS: [(Problem, u8); 4] = [
    (Problem::Damaged, CRITICAL),
    (Problem::Offline, CRITICAL),
    (Problem::UnderMinIsr, CRITICAL),
    (Problem::UnderReplicated, WARNING),
];

/// The smallest quorum that survives a failure.
const VOTERS_MIN: usize = 3;

/// Returns the exit code and the description of the cluster's health, within `timeout`. It is
/// `OK` only if every broker has responded.
///
/// # Errors
/// Fails if the client settings are invalid, or the bootstrap servers reject them.
pub(crate) fn check_health(target: &Target, timeout: Duration) -> anyhow::Result<Finding> {
    // Read the report and the links at the same time, so that neither can use up the other's time.
    let deadline = Deadline::after(timeout);
    let limited = target.with_default_timeout(timeout / REQUESTS_PER_TIMEOUT);
    let report = deadline.start(move || Report::read(&limited));
    let mut links = link_findings(target, deadline);

    let report = match report.wait() {
        Err(error) if error.is::<TimedOut>() => {
            let text = format!("the brokers and partitions could not be checked ({error})");
            links.insert(0, Finding::new(UNKNOWN, text));
            return Ok(combine(&links, ""));
        }
        Err(error) if error.downcast_ref().is_some_and(is_outage) => {
            return Ok(Finding::new(CRITICAL, format!("{error:#}")));
        }
        report => report?,
    };

    let mut findings = Vec::new();
    if report.lacks_controller {
        findings.push(Finding::new(CRITICAL, "no active controller"));
    }
    let problems = report.problems();
    for (problem, code) in PROBLEMS {
        let count = problems
            .iter()
            .filter(|found| found.problem == problem)
            .count();
        if count > 0 {
            let noun = format!("{} partition", problem.name());
            findings.push(Finding::new(code, counted(count, &noun)));
        }
    }
    findings.extend(broker_findings(&report));
    let help = match (worst_code(&findings), worst_code(&links)) {
        (_, OK) => "`tailwater cluster status`",
        (OK, _) => "`tailwater links list`",
        _ => "`tailwater cluster status` and `tailwater links list`",
    };
    findings.extend(links);

    let code = worst_code(&findings);
    let texts = Vec::from_iter(findings.into_iter().map(|finding| finding.text));
    let summary = if code == OK {
        let brokers = counted(report.probes.len(), "broker");
        let partitions = counted(report.snapshot.partitions().count(), "partition");
        [vec![brokers, partitions], texts].concat().join(", ")
    } else {
        format!("{}; see {help}", texts.join("; "))
    };

    // Append the counts as Nagios performance data, which follows a `|`. `U` means unknown.
    let counts = report.counts().map(|(name, count)| match count {
        Some(count) => format!("{name}={count}"),
        None => format!("{name}=U"),
    });
    Ok(Finding::new(
        code,
        format!("{summary} | {}", counts.join(" ")),
    ))
}

/// Returns whether an error means that no broker responded, and not that the client's settings are
/// wrong.
fn is_outage(error: &Error) -> bool {
    let mut attempts = error.attempts();
    attempts.all(|attempt| attempt.is_retriable() || matches!(attempt, Error::Unreachable { .. }))
}

/// Returns the problems of the brokers and the quorum, and what could not be checked.
fn broker_findings(report: &Report) -> Vec<Finding> {
    let mut findings = Vec::new();
    for problem in BrokerProblem::ALL {
        if let Some(brokers) = report.brokers_with(problem) {
            let code = if problem.fails_writes() {
                CRITICAL
            } else {
                WARNING
            };
            let text = problem.summary();
            findings.push(Finding::new(code, format!("{text} on {brokers}")));
        }
    }

    // Count the brokers that are not in normal operation.
    let in_state = |state| {
        report
            .probes
            .values()
            .filter(|probe| probe.state == state)
            .count()
    };
    let fenced = report.snapshot.fenced.len();
    let unreachable = in_state(State::Unreachable);
    let in_maintenance = in_state(State::Maintenance);
    if fenced > 0 {
        findings.push(Finding::new(WARNING, counted(fenced, "fenced broker")));
    }
    if unreachable > 0 {
        findings.push(Finding::new(
            WARNING,
            counted(unreachable, "unreachable broker"),
        ));
    }
    if in_maintenance > 0 {
        findings.push(Finding::new(
            OK,
            counted(in_maintenance, "broker") + " in maintenance",
        ));
    }

    // Check that the cluster has enough brokers and voters.
    let brokers = report.snapshot.brokers().count();
    if let Some(factor) = report.default_replication_factor()
        && factor > brokers
    {
        findings.push(Finding::new(
            WARNING,
            format!("new topics need {factor} brokers"),
        ));
    }
    if let Some(quorum) = &report.quorum {
        let voters = quorum
            .members
            .iter()
            .filter(|member| member.is_voter)
            .count();
        if voters < VOTERS_MIN && brokers >= VOTERS_MIN {
            findings.push(Finding::new(
                WARNING,
                format!("only {}", counted(voters, "voter")),
            ));
        }
    }

    // Report what could not be checked. The unreachable brokers were already reported above.
    let incomplete = report.probes.values().filter(|probe| !probe.is_complete);
    let unchecked = incomplete.count() - unreachable;
    if unchecked > 0 {
        let text = format!("{} could not be checked", counted(unchecked, "broker"));
        findings.push(Finding::new(UNKNOWN, text));
    } else if !report.is_complete && !report.lacks_controller {
        findings.push(Finding::new(
            UNKNOWN,
            "the cluster could not be checked completely",
        ));
    }
    findings
}
