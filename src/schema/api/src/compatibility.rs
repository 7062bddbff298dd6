//! The compatibility levels of a subject, which decide whether the registry accepts a new version.
//!
//! Each level is a check that one schema, the *reader*, can read the data of another, the *writer*.
//! [`CompatibilityLevel::check`] assigns these roles to the new schema and to one earlier version.
//! The caller chooses the earlier versions, using [`CompatibilityLevel::is_transitive`].

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{Schema, SchemaError};

/// The rule that a subject's new schema must satisfy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum CompatibilityLevel {
    /// Any schema is accepted.
    None,
    /// The new schema can read data of the latest version.
    #[default]
    Backward,
    /// The new schema can read data of all versions.
    BackwardTransitive,
    /// The latest version can read data of the new schema.
    Forward,
    /// All versions can read data of the new schema.
    ForwardTransitive,
    /// Both `Backward` and `Forward`.
    Full,
    /// Both `BackwardTransitive` and `ForwardTransitive`.
    FullTransitive,
}

impl CompatibilityLevel {
    /// All levels.
    pub const ALL: [Self; 7] = [
        Self::None,
        Self::Backward,
        Self::BackwardTransitive,
        Self::Forward,
        Self::ForwardTransitive,
        Self::Full,
        Self::FullTransitive,
    ];

    /// Returns the name in the REST API.
    pub fn name(self) -> &'static str {
        match self {
            Self::None => "NONE",
            Self::Backward => "BACKWARD",
            Self::BackwardTransitive => "BACKWARD_TRANSITIVE",
            Self::Forward => "FORWARD",
            Self::ForwardTransitive => "FORWARD_TRANSITIVE",
            Self::Full => "FULL",
            Self::FullTransitive => "FULL_TRANSITIVE",
        }
    }

    /// Returns whether a new schema is checked against all versions, instead of only the latest.
    pub fn is_transitive(self) -> bool {
        matches!(
            self,
            Self::BackwardTransitive | Self::ForwardTransitive | Self::FullTransitive
        )
    }

    /// Checks `new` against one earlier version. Returns a message for each incompatibility.
    ///
    /// # Errors
    /// The comparison exceeds a limit.
    pub fn check(self, new: &Schema, old: &Schema) -> Result<Vec<String>, SchemaError> {
        // A direction is a reader, a writer, and a note that tells the user which is the new
        // schema.
        let backward = (new, old, "the new schema is the reader");
        let forward = (old, new, "the new schema is the writer");
        let directions: &[_] = match self {
            Self::None => &[],
            Self::Backward | Self::BackwardTransitive => &[backward],
            Self::Forward | Self::ForwardTransitive => &[forward],
            Self::Full | Self::FullTransitive => &[backward, forward],
        };

        let mut messages = Vec::new();
        for (reader, writer, roles) in directions {
            let found = reader.incompatibilities(writer)?;
            messages.extend(
                found
                    .iter()
                    .map(|incompatibility| format!("{incompatibility} ({roles})")),
            );
        }
        Ok(messages)
    }
}

impl fmt::Display for CompatibilityLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The error for text that is not the name of a [`CompatibilityLevel`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected one of {}", CompatibilityLevel::ALL.map(CompatibilityLevel::name).join(", "))]
pub struct UnknownCompatibilityLevel;

impl FromStr for CompatibilityLevel {
    type Err = UnknownCompatibilityLevel;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut all = Self::ALL.into_iter();
        all.find(|level| level.name().eq_ignore_ascii_case(text))
            .ok_or(UnknownCompatibilityLevel)
    }
}
