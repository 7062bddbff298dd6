//! The result of a `doctor` check.

/// The outcome of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CheckStatus {
    /// Nothing needs to change.
    Ok,
    /// The broker works, but the setup could be improved.
    Advice,
    /// The broker cannot start, or cannot keep its guarantees.
    Problem,
    /// The information needed for the check could not be read.
    NotReadable,
}

impl CheckStatus {
    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Advice => "advice",
            Self::Problem => "problem",
            Self::NotReadable => "not readable",
        }
    }
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Finding {
    pub(crate) check: &'static str,
    pub(crate) status: CheckStatus,
    /// The observed value or, if it could not be read, where it was looked for.
    pub(crate) observed: String,
    /// The suggested fix, as a command where possible. Empty if none is needed.
    pub(crate) change: String,
    /// The reason for the fix.
    pub(crate) reason: &'static str,
}

impl Finding {
    pub(crate) fn ok(check: &'static str, observed: impl Into<String>) -> Self {
        Self {
            check,
            status: CheckStatus::Ok,
            observed: observed.into(),
            change: String::new(),
            reason: "",
        }
    }

    pub(crate) fn not_readable(check: &'static str, what: impl Into<String>) -> Self {
        Self {
            status: CheckStatus::NotReadable,
            ..Self::ok(check, what)
        }
    }

    pub(crate) fn advice(
        check: &'static str,
        observed: impl Into<String>,
        change: impl Into<String>,
        reason: &'static str,
    ) -> Self {
        Self {
            check,
            status: CheckStatus::Advice,
            observed: observed.into(),
            change: change.into(),
            reason,
        }
    }

    pub(crate) fn problem(
        check: &'static str,
        observed: impl Into<String>,
        change: impl Into<String>,
        reason: &'static str,
    ) -> Self {
        Self {
            status: CheckStatus::Problem,
            ..Self::advice(check, observed, change, reason)
        }
    }
}
