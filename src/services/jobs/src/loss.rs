//! The reporting of records that a job has lost, and a user's acceptance of that.

use serde::{Deserialize, Serialize};
use tailwater_analytics_api::JobStatus;
use tailwater_source::Offsets;

/// The state of a topic at the last `resume --skip-deleted`, which accepts no later loss. The default accepts none.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct AcceptedLoss {
    /// In Unix milliseconds.
    pub(crate) time_ms: i64,
    pub(crate) end_offsets: Offsets,
}

/// Adds a warning that stays in the status.
pub(crate) fn report_loss(status: &mut JobStatus, loss: &impl ToString) {
    status.loss = Some(add_warning(status.loss.as_deref(), loss.to_string()));
}

/// Prepares a status for a response, in which the loss comes first among the warnings.
pub(crate) fn show_loss(status: &mut JobStatus) {
    let warnings = status.loss.take().into_iter().chain(status.warning.take());
    status.warning = warnings.reduce(|first, second| format!("{first}; {second}"));
}

/// Returns the first of the `current` warnings, followed by the `latest`.
pub(crate) fn add_warning(current: Option<&str>, latest: String) -> String {
    const SEPARATOR: &str = ". Also: ";
    match current.and_then(|it| it.split(SEPARATOR).next()) {
        Some(first) if first != latest => format!("{first}{SEPARATOR}{latest}"),
        _ => latest,
    }
}

#[cfg(test)]
mod tests {
    use super::add_warning;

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
