//! The result of a `doctor` check.

/// The outcome of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Verdict {
    /// Nothing needs to change.
    Ok,
    /// The broker works, but the setup could be improved.
    Advice,
    /// The broker cannot start, or cannot keep its guarantees.
    Problem,
    /// The information needed for the check could not be read.
    NotReadable,
}

impl Verdict {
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
    pub(crate) verdict: Verdict,
    /// The observed value or, if it could not be read, where it was looked for.
    pub(crate) seen: String,
    /// The suggested fix, as a command where possible. Empty if none is needed.
    pub(crate) change: String,
    /// The reason for the fix.
    pub(crate) why: &'static str,
}

impl Finding {
    pub(crate) fn ok(check: &'static str, seen: impl Into<String>) -> Self {
        Self {
            check,
            verdict: Verdict::Ok,
            seen: seen.into(),
            change: String::new(),
            why: "",
        }
    }

    pub(crate) fn not_readable(check: &'static str, what: impl Into<String>) -> Self {
        Self {
            verdict: Verdict::NotReadable,
            ..Self::ok(check, what)
        }
    }

    pub(crate) fn advice(
        check: &'static str,
        seen: impl Into<String>,
        change: impl Into<String>,
        why: &'static str,
    ) -> Self {
        Self {
            check,
            verdict: Verdict::Advice,
            seen: seen.into(),
            change: change.into(),
            why,
        }
    }

    pub(crate) fn problem(
        check: &'static str,
        seen: impl Into<String>,
        change: impl Into<String>,
        why: &'static str,
    ) -> Self {
        Self {
            verdict: Verdict::Problem,
            ..Self::advice(check, seen, change, why)
        }
    }
}
