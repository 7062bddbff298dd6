//! Follows a migration by pt-online-schema-change or gh-ost. Nothing here does I/O.
//!
//! Both tools create an empty copy of a table, alter the copy, fill it, and swap the two names.
//! The swap thus has the effect of the copy's alterations, provided that those keep all rows.

use serde::{Deserialize, Serialize};

use super::catalog::split;
use super::ddl::{Alteration, Migrated, Migration, TableDeclaration};

/// The last words in the names of the tools' copies.
const COPY_SUFFIXES: [&str; 2] = ["_new", "_gho"];

/// A table that is named like an online tool's copy of a captured one.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct OnlineCopy {
    pub(super) name: String,
    /// Whether the log has shown one of the tools. Anybody else may copy only some of the rows.
    pub(super) is_by_tool: bool,
    migration: Migration,
}

/// Returns the table of which `name` would be a tool's copy: `shop.t` for `shop._t_new`.
pub(super) fn original_of(name: &str) -> Option<String> {
    let (database, table) = split(name);
    let stem = table.strip_prefix('_')?.trim_start_matches('_');
    let mut suffixes = COPY_SUFFIXES.iter();
    let original = suffixes.find_map(|suffix| stem.strip_suffix(suffix))?;
    Some(format!("{database}.{original}"))
}

impl OnlineCopy {
    pub(super) fn new(name: &str, original: &TableDeclaration, is_by_tool: bool) -> Self {
        Self {
            name: name.to_owned(),
            is_by_tool,
            migration: Migration::of_copy(original),
        }
    }

    /// Applies an alteration of the copy. Returns `None` if the copy may then get other rows.
    pub(super) fn alter(mut self, alteration: &Alteration) -> Option<Self> {
        self.migration.apply(alteration).ok()?;
        Some(self)
    }

    /// Returns the effect of renaming `source` to the original, if that is known to keep the rows.
    pub(super) fn swap(self, source: &str) -> Option<Migrated> {
        (self.is_by_tool && self.name == source).then(|| self.migration.finish())
    }
}
