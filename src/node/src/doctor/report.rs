//! Formats the `doctor` results as text or JSON.

use std::fmt::Write as _;

use serde_json::{Value, json};
use tailwater_terminal::counted;

use super::CheckInputs;
use super::finding::{CheckStatus, Finding};
use super::system::list;

const STATUS_WIDTH: usize = 13;
const CHECK_WIDTH: usize = 19;

/// Formats one line per check, followed by its fix and reason, and a summary line.
pub(crate) fn text(inputs: &CheckInputs, findings: &[Finding]) -> String {
    let placement = if inputs.is_pinned {
        format!("on CPUs {}", list(&inputs.cpus))
    } else {
        "without CPU pinning".to_owned()
    };
    let mut text = format!(
        "{} {placement}, data at {}\n",
        counted(inputs.cpus.len(), "shard"),
        inputs.data_dir.display()
    );

    for finding in findings {
        let status = finding.status.word();
        let check = finding.check;
        // Writing to a `String` cannot fail.
        let _ = writeln!(
            text,
            "{status:STATUS_WIDTH$}{check:CHECK_WIDTH$}{}",
            finding.observed
        );
        let indent = " ".repeat(STATUS_WIDTH);
        if !finding.change.is_empty() {
            let _ = writeln!(text, "{indent}{:CHECK_WIDTH$}{}", "  fix", finding.change);
            let _ = writeln!(
                text,
                "{indent}{:CHECK_WIDTH$}{}",
                "  reason", finding.reason
            );
        }
    }

    // End with the number of findings of each status.
    let sums = [
        CheckStatus::Ok,
        CheckStatus::Advice,
        CheckStatus::Problem,
        CheckStatus::NotReadable,
    ];
    let sums = sums.map(|status| {
        let matching = findings.iter().filter(|finding| finding.status == status);
        format!("{} {}", matching.count(), status.word())
    });
    text.push_str(&sums.join(", "));
    text.push('\n');
    text
}

/// Formats the results as a JSON array.
pub(crate) fn json(findings: &[Finding]) -> Value {
    let to_json = |finding: &Finding| {
        json!({
            "check": finding.check,
            "status": finding.status.word(),
            "observed": finding.observed,
            "fix": finding.change,
            "reason": finding.reason,
        })
    };
    findings.iter().map(to_json).collect()
}
