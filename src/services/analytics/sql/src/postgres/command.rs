//! Splitting of a PostgreSQL client's SQL text into statements, and recognition of the statements
//! that concern only the session, such as `BEGIN` and `SET`.
//!
//! The session calls [`split`] for each `Query` and `Parse` message. It works on tokens and builds
//! no syntax tree. Parsing is left to a query's worker process, so that hostile SQL cannot crash
//! the service.

use std::sync::Arc;

use datafusion::sql::sqlparser::tokenizer::{Location, Token, TokenWithSpan};
use tailwater_analytics_api::SqlPosition;

use crate::error::QueryResult;
use crate::parser::{significant_words, tokenize};
use crate::planner::parameter_index;
use crate::views::statement::ViewStatement;

/// What a statement does.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum Command {
    #[default]
    Empty,
    Query,
    ChangeView(ViewStatement),
    Begin,
    Commit,
    Rollback,
    /// Ends the failed state of a transaction. There is nothing to undo.
    RollbackToSavepoint,
    CloseAll,
    /// A command that changes nothing in a read-only session, with the tag of its `CommandComplete`
    /// message.
    WithoutEffect(&'static str),
    /// Changes a setting, or resets it if there is no value.
    Set(String, Option<String>),
    Show(String),
    /// Removes one prepared statement, or all.
    Deallocate(Option<String>),
    DiscardAll,
}

/// One statement of a message.
#[derive(Debug, Clone, Default)]
pub(super) struct StatementText {
    pub(super) command: Command,
    pub(super) sql: Arc<str>,
    /// The number of characters before `sql` in the message.
    pub(super) start: usize,
    pub(super) parameter_count: usize,
}

impl StatementText {
    /// Returns an upper bound on the statement's memory. A command other than a query can hold a
    /// copy of the text.
    pub(super) fn memory_bytes(&self) -> usize {
        self.sql.len() * if self.command == Command::Query { 1 } else { 2 }
    }

    /// Converts a position in the statement to a character number in the message.
    pub(super) fn character_at(&self, position: SqlPosition) -> usize {
        let lines = self.sql.split_inclusive('\n').take(position.line - 1);
        self.start + lines.map(|line| line.chars().count()).sum::<usize>() + position.column
    }
}

/// Returns the statements in `sql`, or a single empty one.
pub(super) fn split(sql: &str) -> QueryResult<Vec<StatementText>> {
    let mut characters = sql.chars();
    let mut location = Location::new(1, 1);
    let mut start = 0;
    let mut statements = Vec::new();
    for tokens in tokenize(sql)?.split_inclusive(|token| token.token == Token::SemiColon) {
        // Tokens know only their line and column, so copy characters until the end of the
        // statement's last token.
        let mut text = String::new();
        while location < tokens[tokens.len() - 1].span.end
            && let Some(character) = characters.next()
        {
            text.push(character);
            location = if character == '\n' {
                Location::new(location.line + 1, 1)
            } else {
                Location::new(location.line, location.column + 1)
            };
        }

        let parameters = tokens.iter().filter_map(|token| match &token.token {
            Token::Placeholder(name) => Some(parameter_index(name)? + 1),
            _ => None,
        });
        let command = match ViewStatement::parse(&text)? {
            Some(statement) => Command::ChangeView(statement),
            None => classify(tokens),
        };
        statements.push(StatementText {
            command,
            sql: text.as_str().into(),
            start,
            parameter_count: parameters.max().unwrap_or(0),
        });
        start += text.chars().count();
    }

    statements.retain(|statement| statement.command != Command::Empty);
    if statements.is_empty() {
        statements.push(StatementText::default());
    }
    Ok(statements)
}

/// Recognizes the commands that the session handles itself. Anything else is a query for a worker.
fn classify(tokens: &[TokenWithSpan]) -> Command {
    let words = significant_words(tokens);
    let set = |name: &str, value: &[&str]| {
        Command::Set(
            name.to_owned(),
            (value != ["default"]).then(|| value.concat()),
        )
    };

    match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => Command::Empty,
        ["begin", ..] | ["start", "transaction", ..] => Command::Begin,
        ["commit" | "end"] | ["commit" | "end", "work" | "transaction"] => Command::Commit,
        ["rollback" | "abort"] | ["rollback" | "abort", "work" | "transaction"] => {
            Command::Rollback
        }
        ["rollback", "to", _, ..] | ["rollback", "work" | "transaction", "to", _, ..] => {
            Command::RollbackToSavepoint
        }
        ["savepoint", _] => Command::WithoutEffect("SAVEPOINT"),
        ["release", _] | ["release", "savepoint", _] => Command::WithoutEffect("RELEASE"),
        ["unlisten", _] => Command::WithoutEffect("UNLISTEN"),
        ["close", "all"] => Command::CloseAll,
        // Transactions have no modes to set. Treat this as the reset of a fixed setting, which does
        // nothing.
        ["set", "transaction", ..] | ["set", "session", "characteristics", ..] => {
            Command::Set("transaction_isolation".to_owned(), None)
        }
        ["set", "time", "zone", ref value @ ..]
        | ["set", "session", "time", "zone", ref value @ ..] => set("timezone", value),
        ["set", name, "=" | "to", ref value @ ..]
        | ["set", "session", name, "=" | "to", ref value @ ..] => set(name, value),
        ["reset", name] => Command::Set(name.to_owned(), None),
        ["show", "transaction", "isolation", "level"] => {
            Command::Show("transaction_isolation".to_owned())
        }
        ["show", "time", "zone"] => Command::Show("timezone".to_owned()),
        ["show", name] if name != "tables" => Command::Show(name.to_owned()),
        ["deallocate", name] | ["deallocate", "prepare", name] => {
            Command::Deallocate((name != "all").then(|| name.to_owned()))
        }
        ["discard", "all"] => Command::DiscardAll,
        _ => Command::Query,
    }
}
