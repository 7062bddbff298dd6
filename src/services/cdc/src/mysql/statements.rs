//! What a logged statement does to a table's rows.
//!
//! Table maps describe the columns, so this is no parser of DDL. It recognizes the statements that leave rows as they are, and
//! takes all others that name the table for a rewrite.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use mysql_common::constants::SqlMode;
use regex::Regex;

use super::types::Family;

/// The first group is a token. The server executes the contents of `/*! */`. The second pattern is for `NO_BACKSLASH_ESCAPES`.
static TOKEN: LazyLock<[Regex; 2]> = LazyLock::new(|| {
    [r"\\.|", ""].map(|escape| {
        let pattern = format!(r#"(?s)/\*M?!\d*|\*/|/\*.*?\*/|(?:--\s|#)[^\n]*|(`(?:``|[^`])*`|'(?:{escape}''|[^'])*'|"(?:{escape}""|[^"])*"|[0-9A-Za-z_$[:^ascii:]]+|[^\s;])"#);
        Regex::new(&pattern).expect("the pattern is valid")
    })
});

/// Splits a statement into words, quoted tokens with their quotes, and single other characters.
fn tokens(text: &str, mode: SqlMode) -> Vec<String> {
    let pattern = &TOKEN[usize::from(mode.contains(SqlMode::MODE_NO_BACKSLASH_ESCAPES))];
    pattern
        .captures_iter(text)
        .filter_map(|it| Some(it.get(1)?.as_str().to_owned()))
        .collect()
}

fn unquoted(token: &str) -> String {
    match token.chars().next() {
        Some(quote @ ('`' | '"' | '\'')) if token.len() > 1 => {
            token[1..token.len() - 1].replace(&format!("{quote}{quote}"), &quote.to_string())
        }
        _ => token.to_owned(),
    }
}

/// Returns whether a token is one of the keywords, which `|` separates.
fn is(token: &str, keywords: &str) -> bool {
    keywords.split('|').any(|it| it.eq_ignore_ascii_case(token))
}

/// Returns what follows a phrase, each of whose words can have alternatives.
fn after<'a>(tokens: &'a [String], phrase: &str) -> Option<&'a [String]> {
    phrase.split(' ').try_fold(tokens, |rest, word| {
        rest.split_first()
            .filter(|it| is(it.0, word))
            .map(|it| it.1)
    })
}

fn skip<'a>(tokens: &'a [String], optional: &[&str]) -> &'a [String] {
    optional
        .iter()
        .fold(tokens, |rest, phrase| after(rest, phrase).unwrap_or(rest))
}

fn count(tokens: &[String], phrase: &str) -> usize {
    (0..tokens.len())
        .filter(|it| after(&tokens[*it..], phrase).is_some())
        .count()
}

const HARMLESS_CLAUSES: [&str; 4] = [
    "ENGINE|STATS_PERSISTENT|STATS_AUTO_RECALC|STATS_SAMPLE_PAGES|ENCRYPTION|ENCRYPTED|COMPRESSION|PAGE_COMPRESSED|TABLESPACE|MAX_ROWS|AVG_ROW_LENGTH|CHECKSUM",
    "ADD|DROP|RENAME INDEX|KEY|UNIQUE|FULLTEXT|SPATIAL|CONSTRAINT|FOREIGN|CHECK",
    "ADD|REORGANIZE|COALESCE|REBUILD|OPTIMIZE|ANALYZE|CHECK PARTITION",
    "ALTER|ALGORITHM|LOCK|FORCE|COMMENT|AUTO_INCREMENT|ROW_FORMAT|KEY_BLOCK_SIZE|DEFAULT|CHARACTER|CHARSET|COLLATE|ENABLE|DISABLE|PARTITION|REMOVE",
];
const CASCADE: &str = "ON DELETE|UPDATE CASCADE|SET";

pub(super) fn has_cascade(definition: &str) -> bool {
    count(&tokens(definition, SqlMode::empty()), CASCADE) > 0
}

/// Returns the labels in the declaration of an ENUM or SET.
pub(super) fn strings(text: &str) -> Vec<String> {
    strings_in(&tokens(text, SqlMode::empty()))
}

fn strings_in(tokens: &[String]) -> Vec<String> {
    tokens
        .iter()
        .filter(|it| it.starts_with('\''))
        .map(|it| unquoted(it).replace(r"\\", r"\"))
        .collect()
}

/// The effect of a statement is the greatest of those of its clauses.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Effect {
    None,
    /// It has added a column, whose values in the existing rows the topic lacks.
    FillColumn,
    /// It may have changed values outside the key.
    ChangeValues,
    /// It may have changed, added or removed any row.
    Rewrite,
    Truncate,
    /// The table has been dropped or renamed.
    Remove,
}

/// A captured table.
pub(super) struct Target<'a> {
    /// `DATABASE.TABLE`.
    pub(super) name: &'a str,
    /// Its present and dropped columns, by their names in lower case.
    pub(super) columns: &'a BTreeMap<String, Family>,
    pub(super) key: &'a [String],
    pub(super) ignores_case: bool,
    pub(super) allows_cascades: bool,
}

impl Target<'_> {
    fn same(&self, one: &str, other: &str) -> bool {
        one == other || self.ignores_case && one.to_lowercase() == other.to_lowercase()
    }
}

pub(super) struct Statement {
    tokens: Vec<String>,
    /// The session's default.
    database: String,
    is_strict: bool,
}

impl Statement {
    pub(super) fn new(text: &str, database: &str, mode: SqlMode) -> Self {
        let mut tokens = tokens(text, mode);
        if after(&tokens, "SET STATEMENT").is_some()
            && let Some(end) = tokens.iter().position(|it| is(it, "FOR"))
        {
            tokens.drain(..=end);
        }
        Self {
            tokens,
            database: database.to_owned(),
            is_strict: mode
                .intersects(SqlMode::MODE_STRICT_ALL_TABLES | SqlMode::MODE_STRICT_TRANS_TABLES),
        }
    }

    /// Returns its first word. The rest may have secrets.
    pub(super) fn verb(&self) -> String {
        format!("{:.20}", self.tokens.first().map_or("", String::as_str)).to_uppercase()
    }

    /// Returns whether it changes rows and was not logged as rows. Through views, triggers and functions it can reach any table.
    pub(super) fn is_unlogged_change(&self) -> bool {
        let Some(rest) = after(
            &self.tokens,
            "INSERT|UPDATE|DELETE|REPLACE|SELECT|WITH|DO|CALL",
        ) else {
            return after(
                skip(&self.tokens, &["CREATE", "OR REPLACE", "TEMPORARY"]),
                "TABLE",
            )
            .is_some_and(|it| count(it, "SELECT") > 0);
        };
        // Hosted servers write their heartbeats this way.
        !self
            .name(skip(rest, &["INTO|FROM"]))
            .0
            .starts_with("mysql.")
    }

    /// Returns whether any word is the last part of `DATABASE.TABLE`.
    pub(super) fn mentions(&self, name: &str) -> bool {
        let table = super::catalog::split(name).1.to_lowercase();
        self.tokens
            .iter()
            .any(|it| unquoted(it).to_lowercase() == table)
    }

    /// Splits off the name of a table.
    fn name<'a>(&self, tokens: &'a [String]) -> (String, &'a [String]) {
        match skip(tokens, &["."]) {
            [database, dot, table, rest @ ..] if dot == "." => {
                (format!("{}.{}", unquoted(database), unquoted(table)), rest)
            }
            [table, rest @ ..] => (format!("{}.{}", self.database, unquoted(table)), rest),
            [] => (String::new(), tokens),
        }
    }

    pub(super) fn effect(&self, target: &Target<'_>) -> Effect {
        let names = |tokens: &[String]| target.same(&self.name(tokens).0, target.name);
        let follows = |tokens: &[String], phrase| {
            (0..tokens.len())
                .filter_map(|it| after(&tokens[it..], phrase))
                .any(names)
        };
        let (verb, all) = (self.verb(), self.tokens.get(1..).unwrap_or_default());
        let object = skip(all, &["OR REPLACE", "ONLINE", "IGNORE"]);
        let table = after(object, "TABLE|TABLES").map(|it| skip(it, &["IF EXISTS"]));
        let is_removal = verb == "DROP" || after(all, "OR REPLACE").is_some();
        match (&*verb, table) {
            ("TRUNCATE", _) if names(table.unwrap_or(object)) => Effect::Truncate,
            // Tools for online schema changes end with this.
            ("RENAME", Some(list)) if follows(list, "TO") => Effect::Rewrite,
            ("DROP" | "RENAME", Some(list)) if names(list) || follows(list, ",") => Effect::Remove,
            ("CREATE", Some(rest)) if is_removal && names(rest) => Effect::Remove,
            ("ALTER", Some(rest)) if names(rest) => {
                let mut depth = 0;
                let clauses = self.name(rest).1.split(|it| {
                    depth += i32::from(it == "(") - i32::from(it == ")");
                    it == "," && depth == 0
                });
                if count(rest, "RENAME") > count(rest, "RENAME COLUMN|INDEX|KEY") {
                    Effect::Remove
                } else if count(all, "IGNORE TABLE") > 0 {
                    Effect::Rewrite
                } else {
                    clauses
                        .map(|it| self.clause_effect(it, target))
                        .fold(Effect::None, Ord::max)
                }
            }
            // It is exchanged with a partition of another table, or becomes one.
            ("ALTER", Some(rest)) if follows(rest, "TABLE") => Effect::Rewrite,
            _ => match after(object, "DATABASE|SCHEMA")
                .and_then(|it| skip(it, &["IF EXISTS"]).first())
            {
                Some(database)
                    if is_removal
                        && target
                            .same(&unquoted(database), super::catalog::split(target.name).0) =>
                {
                    Effect::Remove
                }
                _ => Effect::None,
            },
        }
    }

    /// Returns the effect of a clause of ALTER TABLE.
    fn clause_effect(&self, clause: &[String], target: &Target<'_>) -> Effect {
        let (has, starts) = (
            |phrase| count(clause, phrase) > 0,
            |phrase| after(clause, phrase).is_some(),
        );
        let rest = skip(
            clause.get(1..).unwrap_or_default(),
            &["COLUMN", "IF EXISTS", "IF NOT EXISTS", "("],
        );
        let word = |index: usize| {
            rest.get(index)
                .map(|it| unquoted(it).to_lowercase())
                .unwrap_or_default()
        };
        let (is_key, is_computed) = (
            target.key.contains(&word(0)),
            has("AS|SERIAL|AUTO_INCREMENT"),
        );
        // Table options need no commas between them.
        let leaves_innodb =
            !starts("ADD|MODIFY|CHANGE|DROP|RENAME|ALTER") && has("ENGINE") && !has("InnoDB");
        if leaves_innodb
            || starts("REORGANIZE") && has("VALUES IN")
            || has("PRIMARY")
            || has("SYSTEM VERSIONING")
            || starts("DROP PARTITION")
            || has(CASCADE) && !target.allows_cascades
        {
            return Effect::Rewrite;
        } else if clause.is_empty() || HARMLESS_CLAUSES.into_iter().any(starts) {
            return Effect::None;
        }
        let keeps_values = match &*clause[0].to_uppercase() {
            "ADD" => {
                !is_computed
                    && !has("NOT NULL")
                    && count(clause, "DEFAULT") == count(clause, "DEFAULT NULL")
                    && count(clause, "TIMESTAMP") <= count(clause, "NULL")
                    && !(0..rest.len()).any(|it| {
                        (it == 0 || rest[it - 1] == ",") && target.columns.contains_key(&word(it))
                    })
            }
            "DROP" => !is_key,
            "RENAME" => false,
            "CHANGE"
                if rest.first().map(|it| unquoted(it)) != rest.get(1).map(|it| unquoted(it)) =>
            {
                false
            }
            verb @ ("MODIFY" | "CHANGE") => {
                let known = target.columns.get(&word(0)).copied();
                let is_same = match (known, &*word(1 + usize::from(verb == "CHANGE"))) {
                    (
                        Some(Family::Integer),
                        "tinyint" | "smallint" | "mediumint" | "int" | "integer" | "bigint",
                    ) => true,
                    (
                        Some(Family::Text),
                        "varchar" | "tinytext" | "text" | "mediumtext" | "longtext",
                    ) => !has("BINARY"),
                    (Some(Family::Enum { labels, .. }), "enum") => {
                        strings_in(rest).get(..labels).map(Family::of_labels) == known
                    }
                    _ => false,
                };
                self.is_strict && !is_computed && is_same
            }
            _ => return Effect::Rewrite,
        };
        match keeps_values {
            true => Effect::None,
            false if is_key => Effect::Rewrite,
            false if starts("ADD") => Effect::FillColumn,
            false => Effect::ChangeValues,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_statements_that_change_rows() {
        let columns = BTreeMap::from([
            ("id".to_owned(), Family::Integer),
            ("s".to_owned(), Family::Text),
            ("e".to_owned(), Family::of_labels(&["a".to_owned()])),
        ]);
        let target = Target {
            name: "d.t",
            columns: &columns,
            key: &["id".to_owned()],
            ignores_case: false,
            allows_cascades: false,
        };
        let cases: [(Effect, &[&str]); 6] = [
            (
                Effect::None,
                &[
                    "TRUNCATE other.t",
                    "TRUNCATE T",
                    "ALTER TABLE t STATS_PERSISTENT=1",
                    "ALTER TABLE t MODIFY e enum('a','b')",
                    "DROP TEMPORARY TABLE t",
                    "CREATE TABLE u LIKE t",
                    "CREATE TABLE IF NOT EXISTS t (a int)",
                    "DROP DATABASE t",
                    "ALTER TABLE t ADD n decimal(4,1) DEFAULT NULL COMMENT 'it\\'s, NOT NULL', DROP s",
                    "ALTER TABLE t CHANGE s `s` text, ADD INDEX (id, s), ALGORITHM=COPY",
                    "/*!40000 ALTER TABLE `t` DISABLE KEYS */",
                    "ALTER TABLE u ADD t int NOT NULL",
                ],
            ),
            (
                Effect::Truncate,
                &[
                    "truncate t;",
                    "TRUNCATE .t",
                    "/* x */ TRUNCATE -- y\n TABLE `d` . \"t\"",
                    "SET STATEMENT a=1 FOR /*!50000 TRUNCATE t*/",
                ],
            ),
            (
                Effect::FillColumn,
                &[
                    "ALTER TABLE t ADD n int DEFAULT 1",
                    "ALTER TABLE t DROP s, ADD s text",
                    "ALTER TABLE t ADD (a int, s int)",
                    "ALTER TABLE t ADD at timestamp",
                ],
            ),
            (
                Effect::ChangeValues,
                &[
                    "ALTER TABLE t CHANGE s z text",
                    "ALTER TABLE t ADD n int DEFAULT 1, MODIFY s int",
                    "ALTER TABLE t MODIFY e enum('A')",
                ],
            ),
            (
                Effect::Rewrite,
                &[
                    "ALTER TABLE t DROP id",
                    "ALTER TABLE t CHANGE id ID int",
                    "ALTER TABLE t COMMENT='' ENGINE=BLACKHOLE",
                    "ALTER TABLE t REORGANIZE PARTITION p INTO (PARTITION p VALUES IN (1))",
                    "RENAME TABLE t TO old, new TO t",
                    "ALTER TABLE t DROP PARTITION p",
                    "ALTER TABLE u EXCHANGE PARTITION p WITH TABLE t",
                    "ALTER IGNORE TABLE t ADD UNIQUE (s)",
                    "ALTER TABLE t IMPORT TABLESPACE",
                    "ALTER TABLE t ADD FOREIGN KEY (id) REFERENCES u (id) ON DELETE CASCADE",
                ],
            ),
            (
                Effect::Remove,
                &[
                    "DROP TABLE IF EXISTS `u`,`t`",
                    "RENAME TABLE a TO b, t TO c",
                    "ALTER TABLE t RENAME u",
                    "CREATE OR REPLACE TABLE t (a int)",
                    "DROP SCHEMA d",
                ],
            ),
        ];
        for (effect, texts) in cases {
            for text in texts {
                assert_eq!(
                    Statement::new(text, "d", SqlMode::MODE_STRICT_TRANS_TABLES).effect(&target),
                    effect,
                    "{text}"
                );
            }
        }
    }
}
