//! The rules that leave out or mask a capture's columns, or make them its key.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::pattern::{Pattern, PatternList, RuleError};
use crate::CdcSpec;

/// The limit on the length of a [`Mask::Stars`].
const STARS_MAX: usize = 1024;

/// What replaces the values of a column. Null stays null.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Mask {
    /// `hash:SECRET`: the SHA-256 of a salt and the value's text, in hexadecimal. This is
    /// Debezium's `column.mask.hash.v2`.
    Hash {
        /// The secret with the salt.
        salt_secret: String,
    },
    /// `hash-v1:SECRET`: the same for the text as Java serializes it. This is Debezium's
    /// `column.mask.hash`.
    JavaHash {
        /// The secret with the salt.
        salt_secret: String,
    },
    /// `stars:LENGTH`: this many asterisks.
    Stars(usize),
    /// `truncate:LENGTH`: at most this many characters of a text, or bytes of a binary value.
    Truncate(usize),
}

/// A mask with its columns. Its text, which is also its JSON, is `PATTERN=RULE`, as in
/// `public.users.email=hash:salt`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ColumnMask {
    /// A pattern of `SCHEMA.TABLE.COLUMN`.
    pub columns: String,
    /// What replaces their values.
    pub mask: Mask,
}

impl ColumnMask {
    fn parse(text: &str) -> Option<Self> {
        let (columns, rule) = text.rsplit_once('=')?;
        let (kind, argument) = rule.split_once(':')?;
        let salt_secret = argument.to_owned();
        let mask = match kind {
            "hash" => Mask::Hash { salt_secret },
            "hash-v1" => Mask::JavaHash { salt_secret },
            "stars" => Mask::Stars(argument.parse().ok().filter(|stars| *stars <= STARS_MAX)?),
            "truncate" => Mask::Truncate(argument.parse().ok()?),
            _ => return None,
        };
        Some(Self {
            columns: columns.to_owned(),
            mask,
        })
    }
}

impl TryFrom<String> for ColumnMask {
    type Error = RuleError;

    fn try_from(text: String) -> Result<Self, RuleError> {
        Self::parse(&text).ok_or(RuleError::Mask(text))
    }
}

impl fmt::Display for ColumnMask {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let columns = &self.columns;
        match &self.mask {
            Mask::Hash { salt_secret } => write!(f, "{columns}=hash:{salt_secret}"),
            Mask::JavaHash { salt_secret } => write!(f, "{columns}=hash-v1:{salt_secret}"),
            Mask::Stars(length) => write!(f, "{columns}=stars:{length}"),
            Mask::Truncate(length) => write!(f, "{columns}=truncate:{length}"),
        }
    }
}

impl From<ColumnMask> for String {
    fn from(mask: ColumnMask) -> Self {
        mask.to_string()
    }
}

/// What a capture does with the values of a column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ColumnTreatment<'a> {
    /// The records have the values.
    Plain,
    /// The records lack the column.
    Excluded,
    /// The records have something else in place of the values.
    Masked(&'a Mask),
}

/// The compiled rules for the columns of a capture. A table's name is `SCHEMA.TABLE` without
/// quotes.
#[derive(Debug, Clone)]
pub struct ColumnRules {
    included: PatternList,
    excluded: PatternList,
    masks: Vec<(Pattern, Mask)>,
    text: PatternList,
    keys: PatternList,
}

impl ColumnRules {
    /// Compiles the rules.
    ///
    /// # Errors
    /// A regular expression is invalid.
    pub fn new(spec: &CdcSpec) -> Result<Self, RuleError> {
        let mut masks = Vec::new();
        for ColumnMask { columns, mask } in &spec.mask_columns {
            masks.push((Pattern::hiding(columns)?, mask.clone()));
        }
        // A truncation hides the least, so any other mask of the same column comes first.
        masks.sort_by_key(|(_, mask)| matches!(mask, Mask::Truncate(_)));

        Ok(Self {
            included: PatternList::new(&spec.columns)?,
            excluded: PatternList::hiding(&spec.exclude_columns)?,
            masks,
            text: PatternList::new(&spec.text_columns)?,
            keys: PatternList::new(&spec.key_columns)?,
        })
    }

    /// Returns what is done with a column. An exclusion has precedence over a mask.
    #[must_use]
    pub fn treatment(&self, table: &str, column: &str) -> ColumnTreatment<'_> {
        let name = format!("{table}.{column}");
        if self.excluded.matches(&name) || !self.included.includes(&name) {
            return ColumnTreatment::Excluded;
        }
        let mut masks = self.masks.iter();
        match masks.find(|(pattern, _)| pattern.matches(&name)) {
            Some((_, mask)) => ColumnTreatment::Masked(mask),
            None => ColumnTreatment::Plain,
        }
    }

    /// Returns whether a column must be read in the database's text form. That includes the
    /// columns that are excluded or replaced, so that none of their values can fail to convert.
    #[must_use]
    pub fn is_text(&self, table: &str, column: &str) -> bool {
        match self.treatment(table, column) {
            ColumnTreatment::Plain | ColumnTreatment::Masked(Mask::Truncate(_)) => {
                self.text.matches(&format!("{table}.{column}"))
            }
            ColumnTreatment::Excluded | ColumnTreatment::Masked(_) => true,
        }
    }

    /// Returns the indexes of the `columns` that replace a table's own key in its records, in the
    /// order of the settings. The result is empty if the table keeps its key.
    #[must_use]
    pub fn key(&self, table: &str, columns: &[&str]) -> Vec<usize> {
        let mut key = Vec::new();
        for pattern in &self.keys.0 {
            for (index, column) in columns.iter().enumerate() {
                if pattern.matches(&format!("{table}.{column}")) && !key.contains(&index) {
                    key.push(index);
                }
            }
        }
        key
    }

    /// Returns the columns of a table that an exclusion, a mask or a key names without a pattern.
    pub fn named_columns<'a>(&'a self, table: &'a str) -> impl Iterator<Item = &'a str> {
        let masked = self.masks.iter().filter_map(|(pattern, _)| pattern.name());
        let names = self.excluded.names().chain(masked).chain(self.keys.names());
        names.filter_map(move |name| name.strip_prefix(table)?.strip_prefix('.'))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn rules(mut spec: Value) -> ColumnRules {
        spec["tables"] = json!(["*.*"]);
        ColumnRules::new(&serde_json::from_value(spec).unwrap()).unwrap()
    }

    #[test]
    fn strictest_rule_applies() {
        let rules = rules(json!({
            "columns": ["s.t.*"],
            "exclude_columns": ["*.ssn"],
            "mask_columns": ["*=truncate:3", "s.t.pin=stars:4", "s.t.ssn=stars:4"],
        }));

        let treatment = |column| rules.treatment("s.t", column);
        assert_eq!(treatment("ssn"), ColumnTreatment::Excluded);
        assert_eq!(treatment("pin"), ColumnTreatment::Masked(&Mask::Stars(4)));
        assert_eq!(treatment("a"), ColumnTreatment::Masked(&Mask::Truncate(3)));
        assert_eq!(rules.treatment("s.u", "a"), ColumnTreatment::Excluded);
        assert!(rules.is_text("s.t", "pin") && !rules.is_text("s.t", "a"));
    }

    #[test]
    fn key_has_the_order_of_the_settings() {
        let rules = rules(json!({"key_columns": ["s.t.b", "s.*.a"]}));
        assert_eq!(rules.key("s.t", &["a", "b", "c"]), [1, 0]);
        assert!(rules.key("x.t", &["a", "b"]).is_empty());
    }

    #[test]
    fn mask_round_trips_as_text() {
        for text in [
            "a.b.c=hash:salt",
            "/a=b/=hash-v1:s",
            "*=stars:0",
            "*=truncate:9",
        ] {
            let mask = ColumnMask::try_from(text.to_owned()).unwrap();
            assert_eq!(mask.to_string(), text);
        }
        for text in ["a.b.c", "a.b.c=hash", "a=stars:9999999", "a=md5:salt"] {
            assert!(ColumnMask::try_from(text.to_owned()).is_err(), "{text}");
        }
    }
}
