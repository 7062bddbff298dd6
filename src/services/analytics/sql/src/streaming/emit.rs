//! The clause `EMIT ON WINDOW CLOSE`, with which a continuous query can end.
//!
//! The clause does not change which rows the result has, only when they appear. So it is removed
//! from the text before the query is parsed.

use datafusion::sql::sqlparser::tokenizer::{Location, Token};

use crate::parser::{is_whitespace, significant_words, tokenize};

const CLAUSE: [&str; 4] = ["emit", "on", "window", "close"];

/// Returns the byte offset of a token's position.
pub(crate) fn offset_of(sql: &str, position: Location) -> usize {
    let lines = sql.split_inclusive('\n').take(position.line as usize - 1);
    let line_start: usize = lines.map(str::len).sum();
    let characters = sql[line_start..].chars().take(position.column as usize - 1);
    line_start + characters.map(char::len_utf8).sum::<usize>()
}

/// Returns the query before the clause, or `None` if it does not end in the clause.
pub(crate) fn without_clause(sql: &str) -> Option<&str> {
    let mut windows = sql.as_bytes().windows(CLAUSE[0].len());
    if !windows.any(|word| word.eq_ignore_ascii_case(CLAUSE[0].as_bytes())) {
        return None;
    }

    let mut tokens = tokenize(sql).ok()?;
    tokens.retain(|token| !is_whitespace(token) && token.token != Token::SemiColon);
    let last = &tokens[tokens.len().checked_sub(CLAUSE.len())?..];
    (significant_words(last) == CLAUSE).then(|| &sql[..offset_of(sql, last[0].span.start)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_clause_only_at_the_end() {
        for (sql, expected) in [
            ("SELECT 1 EMIT ON WINDOW CLOSE", Some("SELECT 1 ")),
            (
                "SELECT 'é'\n emit on\nwindow close; -- done",
                Some("SELECT 'é'\n "),
            ),
            ("SELECT 'EMIT ON WINDOW CLOSE'", None),
            ("SELECT 1 -- EMIT ON WINDOW CLOSE", None),
            ("emit", None),
        ] {
            assert_eq!(without_clause(sql), expected, "{sql}");
        }
    }
}
