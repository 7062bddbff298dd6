//! `check cluster`: reduces the findings of `cluster status` to an exit code and one line.

use tailwater_settings::client::Target;
use tailwater_terminal::counted;

use super::status::{Problem, Report};
use crate::check::{CRITICAL, OK, UNKNOWN, WARNING};

/// The partition problems, with their severity and their name in the performance data.
const PROBLEMS: [(Problem, u8, &str); 4] = [
    (Problem::Damaged, CRITICAL, "damaged"),
    (Problem::Offline, CRITICAL, "offline"),
    (Problem::UnderMinIsr, CRITICAL, "under_min_isr"),
    (Problem::UnderReplicated, WARNING, "under_replicated"),
];

/// Returns the exit code and the description of the cluster's health. It is `OK` only if every broker has responded.
///
/// # Errors
/// Fails if no bootstrap server describes the cluster.
pub(crate) fn check_health(target: &Target) -> anyhow::Result<(u8, String)> {
    let report = Report::read(target)?;
    let (mut findings, mut performance_data) = (Vec::new(), Vec::new());
    if report.lacks_controller {
        findings.push((CRITICAL, "no active controller".to_owned()));
    }
    let problems = report.problems();
    for (problem, code, key) in PROBLEMS {
        let count = problems.iter().filter(|(it, ..)| *it == problem).count();
        performance_data.push(format!("{key}={count}"));
        if count > 0 {
            let noun = format!("{} partition", problem.name());
            findings.push((code, counted(count, &noun)));
        }
    }
    findings.extend(broker_findings(&report));
    let mut severities = [CRITICAL, WARNING, UNKNOWN].into_iter();
    let worst = severities.find(|code| findings.iter().any(|(it, _)| it == code));
    let summary = match worst {
        None => format!(
            "{} and {}",
            counted(report.probes.len(), "broker"),
            counted(report.snapshot.partitions().count(), "partition")
        ),
        Some(_) => {
            let texts = Vec::from_iter(findings.into_iter().map(|(_, text)| text));
            format!("{}; see `tailwater cluster status`", texts.join(", "))
        }
    };
    Ok((
        worst.unwrap_or(OK),
        format!("{summary} | {}", performance_data.join(" ")),
    ))
}

/// Returns the problems that are not those of a partition, and what could not be checked.
fn broker_findings(report: &Report) -> Vec<(u8, String)> {
    let mut findings = Vec::new();
    let has_conflict = |value| {
        let mut probes = report.probes.values();
        probes.any(|probe| probe.bucket_conflict.as_deref() == Some(value))
    };
    if has_conflict("detected") {
        findings.push((
            CRITICAL,
            "another copy of the cluster has written to the bucket".to_owned(),
        ));
    } else if has_conflict("detach") {
        findings.push((WARNING, "detached from the bucket".to_owned()));
    }
    if !report.snapshot.fenced.is_empty() {
        findings.push((
            WARNING,
            counted(report.snapshot.fenced.len(), "fenced broker"),
        ));
    }
    let unchecked = report
        .probes
        .values()
        .filter(|probe| !probe.is_complete)
        .count();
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
