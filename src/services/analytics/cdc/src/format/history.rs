//! Notices when the rules for a table's columns no longer do what they did.
//!
//! Rules match names. If the masked column `email` is renamed to `address`, no rule matches it, and
//! its values would reach the topic. The table pauses instead. A log does not show every rename, so
//! any plain column that appears while a hidden one disappears is a *suspect* too. So is one in a
//! new table that has most columns of a known one, since that table may have been renamed or
//! copied.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{ColumnSettings, FormatError};

/// The hidden column whose values a suspect may have.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Original {
    table: String,
    column: String,
}

/// What is stored about the columns of a table.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ColumnHistory {
    /// The names of the columns, which are empty until they are first seen.
    names: Vec<String>,
    /// The hash of what the settings do to these columns.
    fingerprint: u64,
    /// The suspects, by their names.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    suspects: BTreeMap<String, Original>,
    /// Whether the table appeared after others, and has not been compared with them yet.
    pub(crate) may_be_copy: bool,
}

/// Returns whether `column` of `table` shows more of its values than a rule allows for `original`,
/// without the user's consent.
fn is_exposed(settings: &ColumnSettings, original: &Original, table: &str, column: &str) -> bool {
    let Some(allowed_length) = settings.visible_length(&original.table, &original.column) else {
        return false;
    };
    let length = settings.visible_length(table, column);
    length.is_none_or(|length| length > allowed_length)
        && !settings.exposed.contains(&format!("{table}.{column}"))
}

impl ColumnHistory {
    /// Notes the current columns of `table`.
    ///
    /// # Errors
    /// The columns are the table's first ones, and a rule names a column that is not among them.
    /// The rule probably has the mistyped name of a column which should be hidden.
    pub(crate) fn observe(
        &mut self,
        settings: &ColumnSettings,
        table: &str,
        names: Vec<String>,
    ) -> Result<(), FormatError> {
        let is_missing = |name: &&str| !names.iter().any(|current| current == name);
        if self.names.is_empty()
            && let Some(unknown) = settings.rules.named_columns(table).find(is_missing)
        {
            return Err(FormatError::UnknownColumn(unknown.to_owned()));
        }

        let previous = std::mem::take(&mut self.names);
        for old in previous.iter().filter(|old| !names.contains(old)) {
            for new in names.iter().filter(|new| !previous.contains(new)) {
                self.note_rename(settings, table, old, new);
            }
        }

        self.suspects.retain(|suspect, _| names.contains(suspect));
        self.fingerprint = settings.fingerprint(table, &names);
        self.names = names;
        Ok(())
    }

    /// Returns the known spelling of a column's name, for a database that ignores its case.
    pub(crate) fn spelling(&self, name: &str) -> String {
        let lower_case = name.to_lowercase();
        let mut known_names = self.suspects.keys().chain(&self.names);
        let known = known_names.find(|known| known.to_lowercase() == lower_case);
        known.map_or(name, String::as_str).to_owned()
    }

    /// Notes that column `old` has, or may have, become `new`.
    pub(crate) fn note_rename(
        &mut self,
        settings: &ColumnSettings,
        table: &str,
        old: &str,
        new: &str,
    ) {
        let original = self.suspects.get(old).cloned().unwrap_or_else(|| Original {
            table: table.to_owned(),
            column: old.to_owned(),
        });
        if is_exposed(settings, &original, table, new) {
            self.suspects.insert(new.to_owned(), original);
        }
    }

    /// Compares a new table with the `known` ones, which are given with their columns.
    pub(crate) fn note_copy(
        &mut self,
        settings: &ColumnSettings,
        table: &str,
        known: &BTreeMap<String, Vec<String>>,
    ) {
        if !std::mem::take(&mut self.may_be_copy) {
            return;
        }
        for (known_table, columns) in known {
            let (shared, missing): (Vec<_>, Vec<_>) =
                columns.iter().partition(|name| self.names.contains(name));
            if shared.len() <= missing.len() {
                continue;
            }

            // Pair each of the known table's columns with the columns that may have its values. If
            // only hidden columns are missing, they may have been renamed along with the table.
            let mut pairs = Vec::from_iter(shared.into_iter().map(|name| (name, name)));
            if missing
                .iter()
                .all(|name| settings.is_hidden(known_table, name))
            {
                for new in self.names.iter().filter(|name| !columns.contains(name)) {
                    pairs.extend(missing.iter().map(|old| (*old, new)));
                }
            }

            for (old, column) in pairs {
                let original = Original {
                    table: known_table.clone(),
                    column: old.clone(),
                };
                if is_exposed(settings, &original, table, column) {
                    self.suspects.insert(column.clone(), original);
                }
            }
        }
    }

    /// Returns the names of the columns if any of them is hidden.
    pub(crate) fn names_if_hiding(
        &self,
        settings: &ColumnSettings,
        table: &str,
    ) -> Option<Vec<String>> {
        let mut names = self.names.iter();
        let is_hiding = names.any(|name| settings.is_hidden(table, name));
        is_hiding.then(|| self.names.clone())
    }

    /// Fails while the table has a suspect, whose values must not be written.
    pub(crate) fn check(&self) -> Result<(), FormatError> {
        match self.suspects.first_key_value() {
            Some((new, Original { table, column })) => Err(FormatError::Renamed {
                old: format!("{table}.{column}"),
                new: new.clone(),
            }),
            None => Ok(()),
        }
    }

    /// Adopts the settings of a new worker. Returns whether they change the table's records.
    ///
    /// A suspect is cleared by a rule for it, by the removal of the old rule, or by
    /// `expose_columns`. A snapshot does not clear it, because that is the remedy for much else.
    pub(crate) fn adopt(&mut self, settings: &ColumnSettings, table: &str) -> bool {
        self.suspects
            .retain(|column, original| is_exposed(settings, original, table, column));

        let fingerprint = settings.fingerprint(table, &self.names);
        let previous = std::mem::replace(&mut self.fingerprint, fingerprint);
        previous != fingerprint && !self.names.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::format::columns::tests::settings;

    fn excluding(columns: &[&str]) -> ColumnSettings {
        settings(json!({"exclude_columns": columns}))
    }

    /// Returns the history of a table that has had each of these sets of columns in turn.
    fn history(settings: &ColumnSettings, versions: &[&str]) -> ColumnHistory {
        let mut history = ColumnHistory::default();
        for columns in versions {
            let names = columns.split(' ').map(str::to_owned).collect();
            history.observe(settings, "s.t", names).unwrap();
        }
        history
    }

    #[test]
    fn added_and_dropped_columns_are_not_suspects() {
        let settings = excluding(&["s.t.email"]);
        let history = history(&settings, &["id email", "id email a", "id a", "id b"]);
        assert_eq!(history.check(), Ok(()));
    }

    #[test]
    fn renamed_column_stays_a_suspect_until_a_rule_covers_it() {
        let settings = excluding(&["s.t.email"]);
        let mut history = history(&settings, &["id email", "id mail", "id address"]);

        assert!(!history.adopt(&settings, "s.t"));
        let expected = FormatError::Renamed {
            old: "s.t.email".to_owned(),
            new: "address".to_owned(),
        };
        assert_eq!(history.check(), Err(expected));

        assert!(history.adopt(&excluding(&["s.t.email", "*.address"]), "s.t"));
        assert_eq!(history.check(), Ok(()));
    }

    #[test]
    fn new_table_with_most_columns_of_a_known_one_may_be_its_copy() {
        let settings = excluding(&["s.users.email"]);
        let columns = vec!["id".to_owned(), "email".to_owned()];
        let known = BTreeMap::from([("s.users".to_owned(), columns)]);

        for (columns, is_suspect) in [("id email age", true), ("vendor email", false)] {
            let mut history = history(&settings, &[columns]);
            history.may_be_copy = true;
            history.note_copy(&settings, "s.t", &known);
            assert_eq!(history.check().is_err(), is_suspect, "{columns}");
        }
    }

    #[test]
    fn hidden_column_may_have_been_renamed_along_with_its_table() {
        let settings = excluding(&["*.email"]);
        let columns = ["id", "name", "age", "email"].map(str::to_owned).to_vec();
        let known = BTreeMap::from([("s.users".to_owned(), columns)]);

        for (columns, is_suspect) in [
            ("id name age address", true),
            ("id name age", false),
            ("id name email price", false),
        ] {
            let mut history = history(&settings, &[columns]);
            history.may_be_copy = true;
            history.note_copy(&settings, "s.t", &known);
            assert_eq!(history.check().is_err(), is_suspect, "{columns}");
        }
    }

    #[test]
    fn truncation_does_not_cover_a_column_that_was_hidden_better() {
        let masks = ["*.pin=stars:1", "*.zip=truncate:2", "*.note=truncate:200"];
        let settings = settings(json!({"mask_columns": masks}));

        assert!(history(&settings, &["id pin", "id note"]).check().is_err());
        assert!(history(&settings, &["id zip", "id note"]).check().is_err());
        assert_eq!(history(&settings, &["id note", "id zip"]).check(), Ok(()));
    }

    #[test]
    fn statement_may_spell_a_column_in_another_case() {
        let history = history(&excluding(&["s.t.email"]), &["id email"]);
        assert_eq!(history.spelling("EMAIL"), "email");
        assert_eq!(history.spelling("Other"), "Other");
    }

    #[test]
    fn exposing_a_suspect_clears_it() {
        let mut history = history(&excluding(&["*.email"]), &["id email", "id age"]);
        assert!(history.check().is_err());

        let exposing = json!({"exclude_columns": ["*.email"], "expose_columns": ["s.t.age"]});
        history.adopt(&settings(exposing), "s.t");
        assert_eq!(history.check(), Ok(()));
    }

    #[test]
    fn mistyped_column_is_an_error() {
        let names = vec!["id".to_owned(), "email".to_owned()];
        let observed = ColumnHistory::default().observe(&excluding(&["s.t.emial"]), "s.t", names);
        assert_eq!(
            observed,
            Err(FormatError::UnknownColumn("emial".to_owned()))
        );
    }
}
