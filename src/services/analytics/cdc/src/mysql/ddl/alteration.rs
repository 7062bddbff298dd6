//! The clauses of `ALTER TABLE`.

use mysql_common::constants::SqlMode;

use super::declaration::{TypeSyntax, charset_of};
use super::statement::Session;
use super::tokens::{Cursor, Token};
use crate::table_state::{Effect, UnloggedChange};

/// The clauses that change neither columns nor rows.
const HARMLESS_CLAUSES: [&str; 7] = [
    "ADD|DROP|RENAME|ALTER INDEX|KEY|FULLTEXT|SPATIAL|CONSTRAINT|FOREIGN|CHECK",
    "ADD VECTOR INDEX|KEY",
    "ADD|REORGANIZE|COALESCE|REBUILD|OPTIMIZE|ANALYZE|CHECK PARTITION",
    "REMOVE PARTITIONING",
    "ENABLE|DISABLE KEYS",
    "WITH|WITHOUT VALIDATION",
    "ALGORITHM|LOCK|FORCE|ORDER|PARTITION",
];
/// The words with which a list of table options can start. The options need no commas.
const TABLE_OPTIONS: &str = "AUTO_INCREMENT|AUTOEXTEND_SIZE|AVG_ROW_LENGTH|CHARACTER|CHARSET|\
                             CHECKSUM|COLLATE|COMMENT|COMPRESSION|DEFAULT|ENCRYPTED|ENCRYPTION|\
                             ENGINE|KEY_BLOCK_SIZE|MAX_ROWS|MIN_ROWS|PACK_KEYS|PAGE_COMPRESSED|\
                             ROW_FORMAT|STATS_AUTO_RECALC|STATS_PERSISTENT|STATS_SAMPLE_PAGES|\
                             TABLESPACE";
pub(super) const CASCADE: &str = "ON DELETE|UPDATE CASCADE|SET";

/// The clauses of one `ALTER TABLE`.
#[derive(Debug, Clone)]
pub(in crate::mysql) struct Alteration {
    pub(super) clauses: Vec<Clause>,
    /// Whether the server fails instead of truncating a value that does not fit.
    pub(super) is_strict: bool,
    /// Whether the server pads `CHAR` values when it converts them.
    pub(super) pads_char: bool,
    /// Whether the statement adds a constraint or partitions, which some rows may not fit.
    pub(super) may_reject_rows: bool,
    /// Whether the statement adds a foreign key whose action changes rows.
    pub(in crate::mysql) adds_cascade: bool,
    /// The renamed columns, including those in clauses that are not understood otherwise.
    pub(in crate::mysql) renames: Vec<ColumnRename>,
}

/// A column's names before and after a statement, as the statement spells them.
#[derive(Debug, Clone)]
pub(in crate::mysql) struct ColumnRename {
    pub(in crate::mysql) old_name: String,
    pub(in crate::mysql) new_name: String,
}

impl ColumnRename {
    /// Reads only the names in a `CHANGE` or `RENAME COLUMN` clause.
    fn parse(mut clause: Cursor<'_>) -> Option<Self> {
        if !clause.eat("RENAME COLUMN") && !clause.eat("CHANGE COLUMN") && !clause.eat("CHANGE") {
            return None;
        }

        clause.eat("IF EXISTS");
        let old_name = clause.name()?.to_owned();
        clause.eat("TO");
        let new_name = clause.name()?.to_owned();
        Some(Self { old_name, new_name })
    }
}

#[derive(Debug, Clone)]
pub(super) enum Clause {
    Add {
        column: ColumnSyntax,
        if_missing: bool,
    },
    Drop(String),
    /// `MODIFY` or `CHANGE`.
    Redefine {
        old_name: String,
        column: ColumnSyntax,
    },
    Rename {
        old_name: String,
        new_name: String,
    },
    /// A change of this column's default or visibility.
    SetDefault(String),
    /// A new unique index. These are all names in the clause, which include those of its columns.
    AddUniqueIndex(Vec<String>),
    /// A new character set for the columns that declare none from now on.
    SetCharset(String),
    /// A new character set for all columns.
    ConvertCharset(String),
    ChangeRows(UnloggedChange),
}

/// The definition of a column in a statement.
#[derive(Debug, Clone)]
pub(super) struct ColumnSyntax {
    pub(super) name: String,
    pub(super) data_type: TypeSyntax,
    /// The declared nullability, which is `None` unless the definition has
    /// `NULL` or `NOT NULL`.
    pub(super) is_nullable: Option<bool>,
    pub(super) default: Option<DefaultValue>,
    pub(super) is_auto_increment: bool,
    pub(super) is_generated: bool,
    pub(super) is_unique: bool,
    pub(super) place: Option<Place>,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum DefaultValue {
    Null,
    Number(String),
    Text(String),
    Bit(bool),
    Expression,
}

#[derive(Debug, Clone)]
pub(super) enum Place {
    First,
    After(String),
}

fn changes_rows(cause: &str, effect: Effect) -> Vec<Clause> {
    vec![Clause::ChangeRows(UnloggedChange::new(cause, effect))]
}

impl Alteration {
    /// Parses what follows the table's name. `ignores_errors` stands for MariaDB's `ALTER IGNORE`.
    pub(super) fn parse(cursor: Cursor<'_>, session: &Session, ignores_errors: bool) -> Self {
        let unknown = || changes_rows("ALTER TABLE may have changed rows", Effect::ReplacesRows);
        let mut clauses = Vec::new();
        if ignores_errors || cursor.0.last() == Some(&Token::Omitted) {
            clauses = unknown();
        }

        let mut rest = cursor;
        for item in cursor.items() {
            // ORDER BY and partitioning come last, and their own lists have commas too.
            if item.starts_with("ORDER BY") || item.contains("PARTITION") {
                clauses.extend(parse_clause(rest, session).unwrap_or_else(unknown));
                break;
            }
            clauses.extend(parse_clause(item, session).unwrap_or_else(unknown));
            rest.0 = rest.0.get(item.0.len() + 1..).unwrap_or_default();
        }

        let may_reject_rows = |item: Cursor<'_>| {
            !item.starts_with("DROP CHECK|FOREIGN")
                && item.contains("UNIQUE|CHECK|FOREIGN|PARTITION")
        };
        let strict_modes = SqlMode::MODE_STRICT_ALL_TABLES | SqlMode::MODE_STRICT_TRANS_TABLES;
        Self {
            clauses,
            is_strict: session.mode.intersects(strict_modes),
            pads_char: session.mode.contains(SqlMode::MODE_PAD_CHAR_TO_FULL_LENGTH),
            may_reject_rows: cursor.items().any(may_reject_rows),
            adds_cascade: cursor.contains(CASCADE),
            renames: cursor.items().filter_map(ColumnRename::parse).collect(),
        }
    }

    /// Returns the equivalent of `CREATE UNIQUE INDEX`, given what follows the table's name.
    pub(super) fn of_unique_index(columns: Cursor<'_>) -> Self {
        Self {
            clauses: vec![Clause::AddUniqueIndex(columns.names())],
            is_strict: true,
            pads_char: false,
            may_reject_rows: true,
            adds_cascade: false,
            renames: Vec::new(),
        }
    }
}

/// Returns the effects of one clause, or `None` if it is not understood.
fn parse_clause(mut clause: Cursor<'_>, session: &Session) -> Option<Vec<Clause>> {
    if clause.contains("PRIMARY") {
        return Some(changes_rows("its key was changed", Effect::ReplacesRows));
    } else if clause.starts_with("DROP|TRUNCATE PARTITION") {
        let cause = "a partition was dropped or truncated";
        return Some(changes_rows(cause, Effect::RemovesRows));
    } else if clause.contains("SYSTEM VERSIONING")
        // Rows whose value is in none of the new lists are deleted.
        || (clause.starts_with("REORGANIZE") && clause.contains("VALUES IN"))
    {
        return None;
    } else if clause.starts_with("ADD UNIQUE")
        || (clause.starts_with("ADD CONSTRAINT") && clause.contains("UNIQUE"))
    {
        return Some(vec![Clause::AddUniqueIndex(clause.names())]);
    } else if clause.is_empty()
        || HARMLESS_CLAUSES
            .iter()
            .any(|start| clause.starts_with(start))
    {
        return Some(Vec::new());
    } else if clause.starts_with(TABLE_OPTIONS) {
        return parse_table_options(clause);
    } else if clause.eat("CONVERT TO CHARACTER SET") || clause.eat("CONVERT TO CHARSET") {
        return Some(vec![Clause::ConvertCharset(charset_of(clause.name()?))]);
    }

    let verb = clause.name()?.to_uppercase();
    clause.eat("COLUMN");
    clause.eat("IF EXISTS");
    let parsed = match verb.as_str() {
        "ADD" => return parse_additions(clause, session),
        "DROP" => {
            let name = clause.name()?.to_owned();
            clause.eat("RESTRICT|CASCADE");
            is_end(clause).then_some(Clause::Drop(name))?
        }
        "ALTER" => Clause::SetDefault(clause.name()?.to_owned()),
        "MODIFY" => {
            let column = ColumnSyntax::parse(clause, session)?;
            let old_name = column.name.clone();
            Clause::Redefine { old_name, column }
        }
        "CHANGE" => Clause::Redefine {
            old_name: clause.name()?.to_owned(),
            column: ColumnSyntax::parse(clause, session)?,
        },
        "RENAME" => {
            let old_name = clause.name()?.to_owned();
            let new_name = clause.eat("TO").then(|| clause.name())??.to_owned();
            Clause::Rename { old_name, new_name }
        }
        _ => return None,
    };
    Some(vec![parsed])
}

/// Returns whether a clause ends here. New partitioning follows the last clause without a comma.
fn is_end(rest: Cursor<'_>) -> bool {
    rest.is_empty() || rest.starts_with("PARTITION BY") || rest.starts_with("REMOVE PARTITIONING")
}

fn parse_table_options(mut options: Cursor<'_>) -> Option<Vec<Clause>> {
    let mut clauses = Vec::new();
    while !is_end(options) {
        if options.eat("ENGINE") {
            options.eat("=");
            options.eat("InnoDB").then_some(())?;
        } else if options.eat("CHARACTER SET") || options.eat("CHARSET|COLLATE") {
            options.eat("=");
            if options.starts_with("DEFAULT") {
                return None;
            }
            clauses.push(Clause::SetCharset(charset_of(options.name()?)));
        } else {
            options.advance();
        }
    }
    Some(clauses)
}

/// Parses what follows `ADD COLUMN`, which is one definition or a list in parentheses.
fn parse_additions(mut clause: Cursor<'_>, session: &Session) -> Option<Vec<Clause>> {
    let if_missing = clause.eat("IF NOT EXISTS");
    let definitions = clause.parenthesized().unwrap_or(clause);
    let parse = |definition| {
        let column = ColumnSyntax::parse(definition, session)?;
        Some(Clause::Add { column, if_missing })
    };
    definitions.items().map(parse).collect()
}

impl ColumnSyntax {
    fn parse(mut cursor: Cursor<'_>, session: &Session) -> Option<Self> {
        let mut column = Self {
            name: cursor.name()?.to_owned(),
            data_type: TypeSyntax::parse(&mut cursor, session.is_mariadb)?,
            is_nullable: None,
            default: None,
            is_auto_increment: false,
            is_generated: false,
            is_unique: false,
            place: None,
        };
        while !is_end(cursor) {
            column.parse_attribute(&mut cursor, session)?;
        }
        Some(column)
    }

    /// Consumes one attribute. Returns `None` if it is not understood.
    fn parse_attribute(&mut self, cursor: &mut Cursor<'_>, session: &Session) -> Option<()> {
        if cursor.eat("NOT NULL") {
            self.is_nullable = Some(false);
        } else if cursor.eat("NULL") {
            self.is_nullable = Some(true);
        } else if cursor.eat("DEFAULT") {
            self.default = Some(DefaultValue::parse(cursor, session)?);
        } else if cursor.eat("ON UPDATE") {
            DefaultValue::parse(cursor, session)?;
        } else if cursor.eat("AUTO_INCREMENT") {
            self.is_auto_increment = true;
        } else if cursor.eat("GENERATED ALWAYS AS") || cursor.eat("AS") {
            cursor.parenthesized()?;
            self.is_generated = true;
        } else if cursor.eat("UNIQUE KEY") || cursor.eat("UNIQUE") {
            self.is_unique = true;
        } else if cursor.eat("CHARACTER SET") || cursor.eat("CHARSET|COLLATE") {
            self.data_type.charset = Some(charset_of(cursor.name()?));
        } else if cursor.eat("FIRST") {
            self.place = Some(Place::First);
        } else if cursor.eat("AFTER") {
            self.place = Some(Place::After(cursor.name()?.to_owned()));
        } else if cursor.eat("COMMENT|SRID|COLUMN_FORMAT|STORAGE|CONSTRAINT") {
            cursor.name()?;
        } else if cursor.eat("CHECK") {
            cursor.parenthesized()?;
        } else if cursor.eat("REFERENCES") {
            while cursor.parenthesized().is_none() {
                cursor.advance()?;
            }
        } else if !cursor.eat("BINARY|VISIBLE|INVISIBLE|VIRTUAL|STORED|PERSISTENT|ENFORCED") {
            return None;
        }
        Some(())
    }
}

impl DefaultValue {
    /// Consumes a literal, a function call or an expression in parentheses.
    fn parse(cursor: &mut Cursor<'_>, session: &Session) -> Option<Self> {
        if let Some(inside) = cursor.parenthesized() {
            // Only this form can give a TEXT column a default in MySQL.
            return Some(match inside.0 {
                [Token::Text(text)] => Self::of_text(text, session),
                _ => Self::Expression,
            });
        }

        let sign = if cursor.eat("-") { "-" } else { "" };
        let is_digits = |word: &str| word.bytes().all(|byte| byte.is_ascii_digit());
        let word = match cursor.advance()? {
            Token::Text(text) if sign.is_empty() => return Some(Self::of_text(text, session)),
            Token::Word(word) => word.to_uppercase(),
            _ => return None,
        };
        Some(match word.as_str() {
            _ if is_digits(&word) && cursor.eat(".") => {
                let fraction = cursor.name().filter(|fraction| is_digits(fraction))?;
                Self::Number(format!("{sign}{word}.{fraction}"))
            }
            _ if is_digits(&word) => Self::Number(format!("{sign}{word}")),
            "NULL" => Self::Null,
            "FALSE" => Self::Number("0".to_owned()),
            "TRUE" => Self::Number(format!("{sign}1")),
            "B" => match cursor.name()? {
                "0" => Self::Bit(false),
                "1" => Self::Bit(true),
                _ => Self::Expression,
            },
            _ => {
                cursor.parenthesized();
                Self::Expression
            }
        })
    }

    /// Returns a string's value, unless the server may have decoded it differently.
    fn of_text(text: &str, session: &Session) -> Self {
        let is_null_in_mariadb = text.is_empty() && session.is_empty_string_null;
        if (text.is_ascii() || session.is_utf8) && !is_null_in_mariadb {
            Self::Text(text.to_owned())
        } else {
            Self::Expression
        }
    }
}
