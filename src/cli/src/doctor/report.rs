//! Formats the `doctor` results as text or JSON.

use std::fmt::Write as _;

use serde_json::{Value, json};

use super::Asked;
use super::finding::{Finding, Verdict};
use super::system::list;

const VERDICT_WIDTH: usize = 13;
const CHECK_WIDTH: usize = 19;

/// Formats one line per check, followed by its fix and reason, and a summary line.
pub(crate) fn text(asked: &Asked, findings: &[Finding]) -> String {
    let mut text = format!(
        "{} shards on CPUs {}, data at {}\n",
        asked.cpus.len(),
        list(&asked.cpus),
        asked.data_dir.display()
    );
    for finding in findings {
        let (verdict, check) = (finding.verdict.word(), finding.check);
        // Writing to a `String` cannot fail.
        let _ = writeln!(
            text,
            "{verdict:VERDICT_WIDTH$}{check:CHECK_WIDTH$}{}",
            finding.seen
        );
        let indent = " ".repeat(VERDICT_WIDTH);
        if !finding.change.is_empty() {
            let _ = writeln!(
                text,
                "{indent}{:CHECK_WIDTH$}{}",
                "  fix", finding.change
            );
            let _ = writeln!(text, "{indent}{:CHECK_WIDTH$}{}", "  reason", finding.why);
        }
    }
    let sums = [
        Verdict::Ok,
        Verdict::Advice,
        Verdict::Problem,
        Verdict::NotReadable,
    ];
    let sums = sums.map(|verdict| {
        let of = findings.iter().filter(|finding| finding.verdict == verdict);
        format!("{} {}", of.count(), verdict.word())
    });
    text.push_str(&sums.join(", "));
    text.push('\n');
    text
}

/// Formats the results as a JSON array.
pub(crate) fn json(findings: &[Finding]) -> Value {
    let one = |finding: &Finding| {
        json!({
            "check": finding.check,
            "status": finding.verdict.word(),
            "observed": finding.seen,
            "fix": finding.change,
            "reason": finding.why,
        })
    };
    findings.iter().map(one).collect()
}
