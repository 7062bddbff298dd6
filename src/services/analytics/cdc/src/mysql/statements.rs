//! What a logged statement does to a table's rows.
//!
//! Table maps describe the columns, so this is no parser of DDL. It recognizes the statements that
//! leave rows as they are, and takes all others that name the table for a rewrite.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use mysql_common::constants::SqlMode;
use regex::Regex;

use super::types::Family;

/// The first group is a token. The server executes the contents of `/*! */`. The second pattern is
/// for `NO_BACKSLASH_ESCAPES`.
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
        .filter_map(|captures| Some(captures.get(1)?.as_str().to_owned()))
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
    keywords
        .split('|')
        .any(|keyword| keyword.eq_ignore_ascii_case(token))
}

/// Returns what follows a phrase, each of whose words can have alternatives.
fn after<'a>(tokens: &'a [String], phrase: &str) -> Option<&'a [String]> {
    phrase.split(' ').try_fold(tokens, |rest, word| {
        rest.split_first()
            .filter(|(first, _)| is(first, word))
            .map(|(_, tail)| tail)
    })
}

fn skip<'a>(tokens: &'a [String], optional: &[&str]) -> &'a [String] {
    optional
        .iter()
        .fold(tokens, |rest, phrase| after(rest, phrase).unwrap_or(rest))
}

fn count(tokens: &[String], phrase: &str) -> usize {
    (0..tokens.len())
        .filter(|start| after(&tokens[*start..], phrase).is_some())
        .count()
}

const HARMLESS_CLAUSES: [&str; 4] = [
    "ENGINE|STATS_PERSISTENT|STATS_AUTO_RECALC|STATS_SAMPLE_PAGES|ENCRYPTION|ENCRYPTED|COMPRESSION|PAGE_COMPRESSED|TABLESPACE|MAX_ROWS|AVG_ROW_LENGTH|CHECKSUM",
    "ADD|DROP|RENAME INDEX|KEY|UNIQUE|FULLTEXT|SPATIAL|CONSTRAINT|FOREIGN|CHECK",
    "ADD|REORGANIZE|COALESCE|REBUILD|OPTIMIZE|ANALYZE|CHECK PARTITION",
    "ALTER|ALGORITHM|LOCK|FORCE|COMMENT|AUTO_INCREMENT|ROW_FORMAT|KEY_BLOCK_SIZE|DEFAULT|CHARACTER|CHARSET|COLLATE|ENABLE|DISABLE|PARTITION|REMOVE",
];
/// The functions whose results depend on the time or on the session.
const VOLATILE_FUNCTIONS: &str = "now|sysdate|curdate|curtime|current_timestamp|utc_date|utc_time|utc_timestamp|unix_timestamp|from_unixtime|\
    week|dayname|monthname|date_format|rand|uuid|uuid_short|sys_guid|random_bytes|user|current_user|current_role|database|connection_id|version|@";
/// The words between ALTER and TABLE, in any order.
const ALTER_OPTIONS: [&str; 2] = ["ONLINE|IGNORE"; 2];
const CASCADE: &str = "ON DELETE|UPDATE CASCADE|SET";

pub(super) fn has_cascade(definition: &str) -> bool {
    count(&tokens(definition, SqlMode::empty()), CASCADE) > 0
}

/// Returns whether the expression of a generated column depends on the session, the time, or any of
/// these columns.
pub(super) fn is_volatile<'a>(
    expression: &str,
    mut columns: impl Iterator<Item = &'a String>,
) -> bool {
    let tokens = tokens(expression, SqlMode::empty());
    count(&tokens, VOLATILE_FUNCTIONS) > 0
        || columns.any(|name| {
            tokens
                .iter()
                .any(|token| is_same_name(&unquoted(token), name, true))
        })
}

fn is_same_name(name: &str, other: &str, ignores_case: bool) -> bool {
    name == other || ignores_case && name.to_lowercase() == other.to_lowercase()
}

/// Returns the labels in the declaration of an ENUM or SET.
pub(super) fn strings(text: &str) -> Vec<String> {
    strings_in(&tokens(text, SqlMode::empty()))
}

fn strings_in(tokens: &[String]) -> Vec<String> {
    tokens
        .iter()
        .filter(|token| token.starts_with('\''))
        .map(|token| unquoted(token).replace(r"\\", r"\"))
        .collect()
}

/// Returns a clause of ALTER TABLE from the name of its first column on.
fn operands(clause: &[String]) -> &[String] {
    skip(
        clause.get(1..).unwrap_or_default(),
        &["COLUMN", "IF EXISTS", "IF NOT EXISTS", "("],
    )
}

/// Returns whether a column's declaration, which starts with its type, is in this family.
fn is_in_family(declaration: &[String], family: Family) -> bool {
    let starts = |names| after(declaration, names).is_some();
    let has = |phrase| count(declaration, phrase) > 0;
    // An omitted argument of the type is zero.
    let argument = |index: usize| {
        let list = declaration
            .get(1..)
            .and_then(|rest| after(rest, "("))
            .unwrap_or_default();
        list.iter()
            .take_while(|token| *token != ")")
            .nth(2 * index)
            .map_or(Some(0), |token| token.parse::<u8>().ok())
    };
    match family {
        Family::Integer => starts("TINYINT|SMALLINT|MEDIUMINT|INT|INTEGER|BIGINT"),
        Family::Text => starts("VARCHAR|TINYTEXT|TEXT|MEDIUMTEXT|LONGTEXT") && !has("BINARY"),
        Family::Enum { labels, .. } => {
            starts("ENUM")
                && strings_in(declaration).get(..labels).map(Family::of_labels) == Some(family)
        }
        Family::Decimal(scale) => starts("DECIMAL|NUMERIC|DEC") && argument(1) == Some(scale),
        Family::Time(digits) => starts("TIME") && argument(0) == Some(digits),
        Family::DateTime(digits) => starts("DATETIME") && argument(0) == Some(digits),
        // NOT NULL, which can be implied, replaces nulls with the current time.
        Family::Timestamp(digits) => {
            starts("TIMESTAMP") && argument(0) == Some(digits) && has("NULL") && !has("NOT NULL")
        }
        Family::Uuid | Family::Inet | Family::Other => false,
    }
}

/// A column that a statement adds, drops, renames or redefines.
pub(super) struct AlteredColumn {
    /// In lower case.
    pub(super) name: String,
    pub(super) effect: Effect,
    pub(super) has_auto_increment: bool,
}

/// The effect of a statement is the greatest of those of its clauses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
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
    /// The exact names of its columns, if they are known.
    pub(super) spellings: Option<&'a BTreeSet<String>>,
    pub(super) key: &'a [String],
    /// The column that is known to have `AUTO_INCREMENT`.
    pub(super) auto_increment: Option<&'a str>,
    pub(super) ignores_case: bool,
    pub(super) allows_cascades: bool,
}

impl Target<'_> {
    /// Returns whether a name is that of a column in another case. The server then renames the
    /// column.
    fn is_respelled(&self, name: &str) -> bool {
        let mut spellings = self.spellings.into_iter().flatten();
        spellings.any(|spelling| spelling != name && spelling.to_lowercase() == name.to_lowercase())
    }

    fn same(&self, name: &str, other: &str) -> bool {
        is_same_name(name, other, self.ignores_case)
    }
}

pub(super) struct Statement {
    tokens: Vec<String>,
    /// The session's default.
    database: String,
    is_strict: bool,
    /// Whether the server has marked it as specific to its session. A name may then be that of a
    /// temporary table.
    pub(super) uses_temporary_table: bool,
}

impl Statement {
    pub(super) fn new(text: &str, database: &str, mode: SqlMode) -> Self {
        let mut tokens = tokens(text, mode);
        while after(&tokens, "SET STATEMENT").is_some()
            && let Some(end) = tokens.iter().position(|token| is(token, "FOR"))
        {
            tokens.drain(..=end);
        }
        Self {
            tokens,
            database: database.to_owned(),
            is_strict: mode
                .intersects(SqlMode::MODE_STRICT_ALL_TABLES | SqlMode::MODE_STRICT_TRANS_TABLES),
            uses_temporary_table: false,
        }
    }

    /// Returns its first word. The rest may have secrets.
    pub(super) fn verb(&self) -> String {
        format!("{:.20}", self.tokens.first().map_or("", String::as_str)).to_uppercase()
    }

    /// Returns whether it changes rows and was not logged as rows. Through views, triggers and
    /// functions it can reach any table.
    pub(super) fn is_unlogged_change(&self) -> bool {
        let Some(rest) = after(
            &self.tokens,
            "INSERT|UPDATE|DELETE|REPLACE|SELECT|WITH|DO|CALL",
        ) else {
            return after(
                skip(&self.tokens, &["CREATE", "OR REPLACE", "TEMPORARY"]),
                "TABLE",
            )
            .is_some_and(|rest| count(rest, "SELECT") > 0);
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
            .any(|token| unquoted(token).to_lowercase() == table)
    }

    /// Returns whether it may redefine or rebuild `DATABASE.TABLE`, whatever its [`Effect`].
    pub(super) fn may_alter(&self, name: &str, ignores_case: bool) -> bool {
        let starts = |phrase| after(&self.tokens, phrase).is_some();
        let precedes_name = if starts("ALTER") {
            "TABLE|EXISTS"
        } else if starts("OPTIMIZE|REPAIR") {
            "TABLE|TABLES|,"
        } else if starts("CREATE|DROP") && count(&self.tokens, "INDEX") > 0 {
            "ON"
        } else {
            return false;
        };
        (0..self.tokens.len())
            .filter_map(|at| after(&self.tokens[at..], precedes_name))
            .any(|rest| is_same_name(&self.name(rest).0, name, ignores_case))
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
                .filter_map(|start| after(&tokens[start..], phrase))
                .any(names)
        };
        let verb = self.verb();
        let all = self.tokens.get(1..).unwrap_or_default();
        let object = skip(skip(all, &["OR REPLACE"]), &ALTER_OPTIONS);
        let table = after(object, "TABLE|TABLES").map(|rest| skip(rest, &["IF EXISTS"]));
        let is_removal = verb == "DROP" || after(all, "OR REPLACE").is_some();
        match (&*verb, table) {
            ("TRUNCATE", _) if names(table.unwrap_or(object)) => {
                if self.uses_temporary_table {
                    Effect::Rewrite
                } else {
                    Effect::Truncate
                }
            }
            // Tools for online schema changes end with this.
            ("RENAME", Some(list)) if follows(list, "TO") => Effect::Rewrite,
            ("DROP" | "RENAME", Some(list)) if names(list) || follows(list, ",") => Effect::Remove,
            ("CREATE", Some(rest)) if is_removal && names(rest) => Effect::Remove,
            ("ALTER", Some(rest)) if names(rest) => {
                if count(rest, "RENAME") > count(rest, "RENAME COLUMN|INDEX|KEY") {
                    Effect::Remove
                } else if after(skip(all, &["ONLINE"]), "IGNORE").is_some() {
                    Effect::Rewrite
                } else {
                    self.clauses(target)
                        .map(|clause| self.clause_effect(clause, target))
                        .fold(Effect::None, Ord::max)
                }
            }
            // It is exchanged with a partition of another table, or becomes one.
            ("ALTER", Some(rest)) if follows(rest, "TABLE") => Effect::Rewrite,
            _ => match after(object, "DATABASE|SCHEMA")
                .and_then(|rest| skip(rest, &["IF EXISTS"]).first())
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

    /// Returns its clauses, if it is an ALTER TABLE of the target.
    fn clauses(&self, target: &Target<'_>) -> impl Iterator<Item = &[String]> {
        let list = after(&self.tokens, "ALTER")
            .and_then(|rest| after(skip(rest, &ALTER_OPTIONS), "TABLE|TABLES"))
            .map(|rest| self.name(skip(rest, &["IF EXISTS"])))
            .filter(|(table, _)| target.same(table, target.name));
        let mut depth = 0;
        list.unwrap_or_default().1.split(move |token| {
            depth += i32::from(token == "(") - i32::from(token == ")");
            token == "," && depth == 0
        })
    }

    /// Returns the target's columns that it alters. A renamed one appears under both names.
    pub(super) fn altered_columns(&self, target: &Target<'_>) -> Vec<AlteredColumn> {
        let mut columns = Vec::new();
        for clause in self.clauses(target) {
            let starts = |phrase| after(clause, phrase).is_some();
            if !starts("ADD|DROP|MODIFY|CHANGE|RENAME")
                || starts("ADD|DROP PRIMARY|PARTITION|SYSTEM")
                || HARMLESS_CLAUSES.into_iter().any(starts)
            {
                continue;
            }
            let rest = operands(clause);
            let effect = self.clause_effect(clause, target);
            let has_auto_increment = count(clause, "AUTO_INCREMENT") > 0;
            let is_name = |at: &usize| match *at {
                0 => true,
                1 => starts("CHANGE"),
                _ => starts("ADD|RENAME") && is(&rest[at - 1], ",|TO"),
            };
            columns.extend((0..rest.len()).filter(is_name).map(|at| AlteredColumn {
                name: unquoted(&rest[at]).to_lowercase(),
                effect,
                has_auto_increment,
            }));
        }
        columns
    }

    /// Returns the effect of a clause of ALTER TABLE.
    fn clause_effect(&self, clause: &[String], target: &Target<'_>) -> Effect {
        let has = |phrase| count(clause, phrase) > 0;
        let starts = |phrase| after(clause, phrase).is_some();
        let rest = operands(clause);
        let word = |index: usize| {
            rest.get(index)
                .map(|token| unquoted(token).to_lowercase())
                .unwrap_or_default()
        };
        let (is_key, is_computed) = (
            target.key.contains(&word(0)),
            // Zeros and nulls get new numbers, unless the column already had the attribute.
            has("AS|SERIAL") || has("AUTO_INCREMENT") && target.auto_increment != Some(&*word(0)),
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
                    // MariaDB fills the column with a default that another clause sets.
                    && count(&self.tokens, "SET DEFAULT") == 0
                    && clause.split(|token| token == ",").all(|part| count(part, "TIMESTAMP") <= count(part, "NULL"))
                    && !(0..rest.len()).any(|index| {
                        (index == 0 || rest[index - 1] == ",") && target.columns.contains_key(&word(index))
                    })
            }
            "DROP" => !is_key,
            "RENAME" => false,
            "CHANGE"
                if rest.first().map(|old| unquoted(old))
                    != rest.get(1).map(|new| unquoted(new)) =>
            {
                false
            }
            verb @ ("MODIFY" | "CHANGE") => {
                let declaration = rest
                    .get(1 + usize::from(verb == "CHANGE")..)
                    .unwrap_or_default();
                let is_same = target
                    .columns
                    .get(&word(0))
                    .is_some_and(|family| is_in_family(declaration, *family));
                let is_renamed = rest
                    .first()
                    .is_some_and(|token| target.is_respelled(&unquoted(token)));
                self.is_strict && !is_computed && is_same && !is_renamed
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
    fn finds_the_ddl_of_a_table() {
        for (text, expected) in [
            ("ALTER TABLE IF EXISTS `d`.t FORCE", true),
            ("OPTIMIZE TABLE u, t", true),
            ("CREATE UNIQUE INDEX i ON t (a)", true),
            ("ALTER TABLE other.t FORCE", false),
            ("ALTER TABLE u ADD t int", false),
            ("ANALYZE TABLE t", false),
        ] {
            let statement = Statement::new(text, "d", SqlMode::empty());
            assert_eq!(statement.may_alter("d.t", false), expected, "{text}");
        }
    }

    #[test]
    fn finds_the_statements_that_change_rows() {
        let columns = BTreeMap::from([
            ("id".to_owned(), Family::Integer),
            ("s".to_owned(), Family::Text),
            ("e".to_owned(), Family::of_labels(&["a".to_owned()])),
        ]);
        let spellings = BTreeSet::from_iter(columns.keys().cloned());
        let target = Target {
            name: "d.t",
            columns: &columns,
            spellings: Some(&spellings),
            key: &["id".to_owned()],
            auto_increment: None,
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
                    "ALTER TABLE t ADD n decimal(4,1) DEFAULT NULL COMMENT 'it\\'s, NOT NULL', \
                     DROP s",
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
                    "SET STATEMENT a=1 FOR SET STATEMENT b=1 FOR TRUNCATE t",
                ],
            ),
            (
                Effect::FillColumn,
                &[
                    "ALTER TABLE t ADD n int DEFAULT 1",
                    "ALTER TABLE t DROP s, ADD s text",
                    "ALTER TABLE t ADD (a int, s int)",
                    "ALTER TABLE t ADD at timestamp",
                    "ALTER TABLE t ADD (at timestamp, n int NULL)",
                    "ALTER TABLE t ADD n int, ALTER n SET DEFAULT 7",
                ],
            ),
            (
                Effect::ChangeValues,
                &[
                    "ALTER TABLE t CHANGE s z text",
                    "ALTER TABLE t MODIFY S text",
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
                    "ALTER IGNORE ONLINE TABLE t ADD UNIQUE (s)",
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
