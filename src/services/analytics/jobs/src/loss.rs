//! The warnings in a job's status about records that the job has lost, or may have lost.
//!
//! A certain loss is added with [`report_loss`], and stays in the status.
//!
//! A possible loss is added with [`report_missing`]. A job notices a log that was truncated and has
//! grown again by comparing the last record that it read with a stored checksum, its *fingerprint*.
//! Once retention or compaction has removed that record, it is a *missing record*, and the
//! comparison is impossible.
//!
//! The removal is harmless if the job was running and observed it. Otherwise the partition is
//! *unverified*, and the status has a warning until a user *accepts* the loss by resuming the job
//! with `--skip-deleted`. In both cases the status remembers the record as *known*, so that a
//! restart causes no new warning.

use std::collections::BTreeMap;

use tailwater_analytics_api::{JobStatus, MissingRecords};
use tailwater_source::{AcceptedLoss, Fingerprints, MissingRecord};

/// The most bytes of [`MissingRecords::known`] as JSON, because a status must fit in a record. A
/// partition that does not fit causes a warning after a restart, until a user dismisses it.
const KNOWN_BYTES_MAX: usize = 48 << 10;
/// The most bytes that one partition takes in that JSON.
const KNOWN_ENTRY_BYTES: usize = 32;
/// Maximum partitions that a warning names.
const NAMED_MAX: usize = 5;

/// Adds a warning that stays in the status.
pub(crate) fn report_loss(status: &mut JobStatus, loss: &impl ToString) {
    status.loss = Some(add_warning(status.loss.as_deref(), loss.to_string()));
}

/// Remembers missing `records`, and warns once of each that disappeared unobserved. Returns whether
/// the status has changed.
pub(crate) fn report_missing(
    status: &mut JobStatus,
    topic: &str,
    records: BTreeMap<i32, MissingRecord>,
    accepted: &AcceptedLoss,
) -> bool {
    if records.is_empty() {
        return false;
    }

    let MissingRecords {
        known, unverified, ..
    } = &mut **status.missing_records.get_or_insert_default();

    // Estimate how many more partitions fit in `known`.
    let topic_bytes = known
        .iter()
        .map(|(name, offsets)| name.len() + (1 + offsets.len()) * KNOWN_ENTRY_BYTES);
    let mut entries_left = KNOWN_BYTES_MAX.saturating_sub(topic_bytes.sum()) / KNOWN_ENTRY_BYTES;

    let mut has_changed = false;
    for (partition, record) in records {
        let MissingRecord {
            offset,
            was_observed,
        } = record;
        let previous = known
            .get(topic)
            .and_then(|offsets| offsets.get(&partition))
            .copied();
        if previous == Some(offset) {
            continue;
        }

        // Remember the record if there is room. If there is none, only a user's acceptance prevents
        // a new warning.
        if previous.is_some() || entries_left > 0 {
            if previous.is_none() {
                entries_left -= 1;
            }
            known
                .entry(topic.to_owned())
                .or_default()
                .insert(partition, offset);
            has_changed = true;
        } else if accepted
            .end_offsets
            .get(&partition)
            .is_some_and(|end| offset < *end)
        {
            continue;
        }

        if !was_observed {
            tracing::warn!(topic, partition, offset, "cannot verify a job's position");

            // Keep one partition more than a warning names, to show that there are others.
            if unverified.len() <= NAMED_MAX {
                has_changed |= unverified.insert((topic.to_owned(), partition));
            }
        }
    }
    has_changed
}

/// Forgets the missing records of a topic that are no longer the last ones in the `committed`
/// fingerprints.
pub(crate) fn prune_missing(status: &mut JobStatus, topic: &str, committed: &Fingerprints) {
    if let Some(missing) = &mut status.missing_records
        && let Some(offsets) = missing.known.get_mut(topic)
    {
        offsets.retain(|partition, offset| {
            committed
                .get(partition)
                .is_some_and(|fingerprint| fingerprint.last_or_start() <= *offset)
        });
        if offsets.is_empty() {
            missing.known.remove(topic);
        }
    }
}

/// Forgets all missing records of a topic, and the warning about them.
pub(crate) fn forget_missing(status: &mut JobStatus, topic: &str) {
    if let Some(missing) = &mut status.missing_records {
        missing.known.remove(topic);
        missing.unverified.retain(|(name, _)| name != topic);
    }
}

/// Removes the warning of [`report_missing`] if a user has accepted losses since the previous call.
pub(crate) fn dismiss_missing<'a>(
    status: &mut JobStatus,
    accepted: impl Iterator<Item = &'a AcceptedLoss>,
) {
    // Without any acceptance, the time is 0.
    let latest_ms = accepted.map(|accepted| accepted.time_ms).max().unwrap_or(0);
    if latest_ms <= 0 {
        return;
    }

    let missing = status.missing_records.get_or_insert_default();
    if missing.dismissed_ms != latest_ms {
        missing.dismissed_ms = latest_ms;
        missing.unverified.clear();
    }
}

/// Returns the warning about unverified partitions, if there are any.
fn describe_missing(missing: MissingRecords) -> Option<String> {
    if missing.unverified.is_empty() {
        return None;
    }

    let partitions = missing.unverified.iter();
    let mut names =
        Vec::from_iter(partitions.map(|(topic, partition)| format!("{topic}-{partition}")));
    if let Some(extra) = names.get_mut(NAMED_MAX) {
        *extra = "and others".to_owned();
    }
    let names = names.join(", ");
    Some(format!(
        "cannot verify the job's position in {names}: the record before it was deleted or \
         compacted, or its lookup failed or timed out. The output is complete unless the log was \
         also restored from a backup or truncated by an unclean election. To dismiss this, resume \
         the job with --skip-deleted"
    ))
}

/// Joins all warnings of a status into one for a response. A certain loss comes first.
pub(crate) fn show_loss(status: &mut JobStatus) {
    let missing = status
        .missing_records
        .take()
        .and_then(|missing| describe_missing(*missing));
    let warnings = [status.loss.take(), status.warning.take(), missing]
        .into_iter()
        .flatten();
    status.warning = warnings.reduce(|first, second| format!("{first}; {second}"));
}

/// Returns the first of the `current` warnings, followed by the `latest`. Any warnings between the
/// two are dropped, so that the text cannot keep growing.
pub(crate) fn add_warning(current: Option<&str>, latest: String) -> String {
    const SEPARATOR: &str = ". Also: ";
    match current.and_then(|warnings| warnings.split(SEPARATOR).next()) {
        Some(first) if first != latest => format!("{first}{SEPARATOR}{latest}"),
        _ => latest,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(status: &mut JobStatus, partitions: i32, offset: i64, was_observed: bool) -> bool {
        let record = MissingRecord {
            offset,
            was_observed,
        };
        report_missing(
            status,
            "orders",
            (0..partitions).map(|it| (it, record)).collect(),
            &AcceptedLoss::default(),
        )
    }

    fn warning(status: &JobStatus) -> Option<String> {
        let mut shown = status.clone();
        show_loss(&mut shown);
        shown.warning
    }

    #[test]
    fn dismissal_covers_only_the_records_that_were_missing_before() {
        let status = &mut JobStatus::default();
        let accepted = [AcceptedLoss {
            time_ms: 1,
            ..AcceptedLoss::default()
        }];
        assert!(report(status, 1, 7, false));
        dismiss_missing(status, accepted.iter());
        assert!(!report(status, 1, 7, false));
        assert_eq!(warning(status), None);
        assert!(report(status, 1, 8, false));
        dismiss_missing(status, accepted.iter());
        assert!(warning(status).unwrap().contains("in orders-0:"));
    }

    #[test]
    fn missing_records_beyond_the_limit_cause_a_warning() {
        let status = &mut JobStatus::default();
        assert!(report(status, 10_000, i64::MAX, true));
        assert!(!report(status, 10_000, i64::MAX, true));
        assert!(!report(status, 1000, i64::MAX, false));
        assert!(report(status, 10_000, i64::MAX, false));
        assert!(warning(status).unwrap().contains(", and others:"));
        assert!(serde_json::to_vec(status).unwrap().len() < KNOWN_BYTES_MAX + 1000);

        let accepted = AcceptedLoss {
            time_ms: 1,
            end_offsets: [(9999, 8)].into(),
        };
        let record = MissingRecord {
            offset: 7,
            was_observed: false,
        };
        dismiss_missing(status, [&accepted].into_iter());
        report_missing(status, "orders", [(9999, record)].into(), &accepted);
        assert_eq!(warning(status), None);

        prune_missing(status, "orders", &[(3, [0, 9, 8, 0, 0, 0].into())].into());
        assert_eq!(
            status.missing_records.as_ref().unwrap().known["orders"].len(),
            1
        );
    }

    #[test]
    fn first_and_latest_warnings_are_kept() {
        let mut current = None;
        for (latest, all) in [
            ("a", "a"),
            ("a", "a"),
            ("b", "a. Also: b"),
            ("c", "a. Also: c"),
        ] {
            current = Some(add_warning(current.as_deref(), latest.to_owned()));
            assert_eq!(current.as_deref(), Some(all));
        }
    }
}
