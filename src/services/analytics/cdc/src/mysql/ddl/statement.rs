//! The tables that a logged statement affects, and how.

use std::collections::BTreeMap;

use mysql_common::constants::SqlMode;

use super::alteration::{Alteration, CASCADE};
use super::tokens::{Cursor, Token, tokenize};
use crate::table_state::{Effect, UnloggedChange};

const WRITE_VERBS: &str = "INSERT|REPLACE|LOAD|UPDATE|DELETE|WITH|SELECT|DO|CALL";

/// The settings of the session that ran a statement.
#[derive(Clone)]
pub(in crate::mysql) struct Session {
    /// The default database.
    pub(in crate::mysql) database: String,
    pub(in crate::mysql) mode: SqlMode,
    pub(in crate::mysql) is_mariadb: bool,
    /// Whether the statement was sent in UTF-8.
    pub(in crate::mysql) is_utf8: bool,
    /// MariaDB's mode `EMPTY_STRING_IS_NULL`.
    pub(in crate::mysql) is_empty_string_null: bool,
    /// Whether a name may be that of a temporary table.
    pub(in crate::mysql) uses_temporary_table: bool,
}

/// What a statement does to one table.
#[derive(Debug, Clone)]
pub(in crate::mysql) enum Action {
    /// The table exists now. It may have existed before, since `IF NOT EXISTS` is logged too.
    Create {
        is_by_gh_ost: bool,
    },
    Alter(Alteration),
    Truncate,
    /// The table was dropped, or has another name now.
    Remove,
    /// The table that was called `source` has this name now.
    Replace {
        source: String,
    },
    ChangeRows(UnloggedChange),
    /// pt-online-schema-change has begun to copy the table.
    StartCopy,
    /// A write was logged as a statement instead of as rows.
    Write,
}

/// The effects of a logged statement. The names of tables are `DATABASE.TABLE`.
#[derive(Debug, Default)]
pub(in crate::mysql) struct Statement {
    pub(in crate::mysql) actions: Vec<(String, Action)>,
    pub(in crate::mysql) dropped_database: Option<String>,
    /// Whether it is a write that was not logged as rows. Through triggers, views and functions it
    /// can reach tables that `actions` lacks.
    pub(in crate::mysql) is_write: bool,
}

/// Returns whether the output of `SHOW CREATE TABLE` has a foreign key that changes rows.
pub(in crate::mysql) fn has_cascade(definition: &str) -> bool {
    Cursor(&tokenize(definition, SqlMode::empty(), false)).contains(CASCADE)
}

fn replaces_rows(cause: &str) -> Action {
    Action::ChangeRows(UnloggedChange::new(cause, Effect::ReplacesRows))
}

impl Statement {
    pub(in crate::mysql) fn parse(text: &str, session: &Session) -> Self {
        let tokens = tokenize(text, session.mode, session.is_mariadb);
        let mut parser = Parser {
            cursor: Cursor(&tokens),
            session,
            statement: Self::default(),
        };
        while parser.cursor.eat("SET STATEMENT") {
            parser.cursor.seek("FOR");
        }

        // The tables that were found before the end of a truncated statement still count.
        let _ = parser.parse_statement(text);
        parser.statement
    }
}

struct Parser<'a> {
    cursor: Cursor<'a>,
    session: &'a Session,
    statement: Statement,
}

impl Parser<'_> {
    fn parse_statement(&mut self, text: &str) -> Option<()> {
        if self.cursor.eat("TRUNCATE") {
            self.cursor.eat("TABLE");
            let action = if self.session.uses_temporary_table {
                replaces_rows("it or a temporary table of that name was truncated")
            } else {
                Action::Truncate
            };
            self.add_next_table(action)
        } else if self.cursor.eat("ALTER") {
            self.parse_alter()
        } else if self.cursor.eat("RENAME TABLE|TABLES") {
            self.parse_renames()
        } else if self.cursor.eat("DROP") {
            self.parse_drop()
        } else if self.cursor.eat("CREATE") {
            self.parse_create(text.contains("/* gh-ost */"))
        } else if self.cursor.starts_with(WRITE_VERBS) {
            self.parse_write()
        } else {
            None
        }
    }

    fn table_name(&self, cursor: &mut Cursor<'_>) -> Option<String> {
        cursor.eat(".");
        let first = cursor.name()?;
        Some(if cursor.eat(".") {
            format!("{first}.{}", cursor.name()?)
        } else {
            format!("{}.{first}", self.session.database)
        })
    }

    fn next_table(&mut self) -> Option<String> {
        let mut cursor = self.cursor;
        let name = self.table_name(&mut cursor);
        self.cursor = cursor;
        name
    }

    fn add(&mut self, table: String, action: Action) {
        self.statement.actions.push((table, action));
    }

    fn add_next_table(&mut self, action: Action) -> Option<()> {
        let table = self.next_table()?;
        self.add(table, action);
        Some(())
    }

    /// Consumes MariaDB's limit on the wait for a lock.
    fn skip_wait(&mut self) {
        if self.cursor.eat("WAIT") {
            self.cursor.advance();
        }
        self.cursor.eat("NOWAIT");
    }

    fn parse_alter(&mut self) -> Option<()> {
        self.cursor.eat("ONLINE");
        let ignores_errors = self.cursor.eat("IGNORE");
        self.cursor.eat("ONLINE");
        self.cursor.eat("TABLE").then_some(())?;
        self.cursor.eat("IF EXISTS");
        let table = self.next_table()?;
        self.skip_wait();

        for mut clause in self.cursor.items() {
            if !clause.starts_with("RENAME COLUMN|INDEX|KEY") && clause.eat("RENAME") {
                clause.eat("TO|AS");
                let new_name = self.table_name(&mut clause)?;
                self.add(table, Action::Remove);
                self.add(new_name, replaces_rows("another table was renamed to it"));
                return Some(());
            }
        }

        // A second table is exchanged with a partition, or converted to or from one.
        let mut other = self.cursor;
        if other.seek("TABLE") {
            let cause = "it was exchanged with a partition or a table";
            let other = self.table_name(&mut other)?;
            self.add(table, replaces_rows(cause));
            self.add(other, replaces_rows(cause));
            return Some(());
        }

        let alteration = Alteration::parse(self.cursor, self.session, ignores_errors);
        self.add(table, Action::Alter(alteration));
        Some(())
    }

    /// Finds the net effect of the renames, which the server applies from left to right.
    fn parse_renames(&mut self) -> Option<()> {
        self.cursor.eat("IF EXISTS");

        // For each name, this has the original name of the table that has it now.
        let mut holders: BTreeMap<String, Option<String>> = BTreeMap::new();
        for mut rename in self.cursor.items() {
            let from = self.table_name(&mut rename)?;
            rename.seek("TO");
            let to = self.table_name(&mut rename)?;
            let moved = holders.insert(from.clone(), None).unwrap_or(Some(from));
            holders.insert(to, moved);
        }

        for (name, holder) in holders {
            match holder {
                None => self.add(name, Action::Remove),
                Some(source) if source != name => self.add(name, Action::Replace { source }),
                Some(_) => {}
            }
        }
        Some(())
    }

    fn parse_drop(&mut self) -> Option<()> {
        if self.cursor.eat("DATABASE|SCHEMA") {
            self.cursor.eat("IF EXISTS");
            self.statement.dropped_database = Some(self.cursor.name()?.to_owned());
        } else if self.cursor.eat("TABLE|TABLES") {
            self.cursor.eat("IF EXISTS");
            for mut item in self.cursor.items() {
                let table = self.table_name(&mut item)?;
                self.add(table, Action::Remove);
            }
        } else if self.cursor.eat("INDEX") {
            self.cursor.eat("IF EXISTS");
            let is_key = self.cursor.name()?.eq_ignore_ascii_case("PRIMARY");
            if is_key && self.cursor.eat("ON") {
                self.add_next_table(replaces_rows("its key was changed"))?;
            }
        }
        Some(())
    }

    fn parse_create(&mut self, is_by_gh_ost: bool) -> Option<()> {
        let replaces = self.cursor.eat("OR REPLACE");
        if self.cursor.eat("DATABASE|SCHEMA") {
            let database = self.cursor.name()?.to_owned();
            self.statement.dropped_database = replaces.then_some(database);
        } else if self.cursor.eat("TABLE") {
            self.cursor.eat("IF NOT EXISTS");
            let table = self.next_table()?;
            self.statement.is_write = self.cursor.contains("SELECT");
            if replaces {
                self.add(table.clone(), replaces_rows("it was replaced"));
            }
            self.add(table, Action::Create { is_by_gh_ost });
        } else if self.cursor.eat("UNIQUE INDEX") {
            self.cursor.seek("ON");
            let table = self.next_table()?;
            self.add(
                table,
                Action::Alter(Alteration::of_unique_index(self.cursor)),
            );
        } else if self.cursor.seek("TRIGGER") {
            let trigger = self.next_table()?;
            if trigger.contains(".pt_osc_") && self.cursor.seek("ON") {
                self.add_next_table(Action::StartCopy)?;
            }
        }
        Some(())
    }

    /// Finds the tables that a write may name as its targets.
    fn parse_write(&mut self) -> Option<()> {
        if self.cursor.eat("INSERT|REPLACE") {
            while self
                .cursor
                .eat("LOW_PRIORITY|HIGH_PRIORITY|DELAYED|IGNORE|INTO")
            {}
            self.add_next_table(Action::Write);
        } else if self.cursor.eat("LOAD") {
            self.cursor.seek("INTO TABLE");
            self.add_next_table(Action::Write);
        } else if self.cursor.seek("UPDATE|DELETE") {
            // Any name before the assignments or the condition can be a target.
            while !self.cursor.is_empty() && !self.cursor.eat("SET|WHERE") {
                if self.cursor.eat("LOW_PRIORITY|QUICK|IGNORE|FROM") {
                    continue;
                }
                if matches!(self.cursor.0[0], Token::Word(_) | Token::Name(_)) {
                    self.add_next_table(Action::Write);
                } else {
                    self.cursor.advance();
                }
            }
        }

        // Hosted servers and pt-table-checksum write their own tables this way.
        let is_routine = |table: &str| table.starts_with("mysql.") || table == "percona.checksums";
        let first_target = self.statement.actions.first();
        self.statement.is_write = !first_target.is_some_and(|(table, _)| is_routine(table));
        Some(())
    }
}
