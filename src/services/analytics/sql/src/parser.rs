//! Parsing of SQL text into a syntax tree, within limits on its size.
//!
//! [`parse`] accepts a single read-only statement in PostgreSQL's syntax, and gives each syntax
//! error a line and a column. It runs in a query's worker process. The service itself only calls
//! [`tokenize`], to recognize the commands that need no worker.

use std::any::TypeId;

use datafusion::sql::sqlparser::ast::{Expr, Statement};
use datafusion::sql::sqlparser::dialect::{Dialect, PostgreSqlDialect, Precedence};
use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::parser::{Parser, ParserError};
use datafusion::sql::sqlparser::tokenizer::{Location, Token, TokenWithSpan, Tokenizer};

use crate::error::{ErrorKind, QueryError, QueryResult};
use crate::streaming::{emit, lookup_join};

const SQL_BYTES_MAX: usize = 256 << 10;
const TOKENS_MAX: usize = 20_000;

/// Splits `sql` into tokens, including whitespace.
pub(crate) fn tokenize(sql: &str) -> QueryResult<Vec<TokenWithSpan>> {
    let too_long = || {
        ErrorKind::TooComplex.error(format!(
            "the SQL text exceeds {SQL_BYTES_MAX} bytes or {TOKENS_MAX} tokens"
        ))
    };

    if sql.len() > SQL_BYTES_MAX {
        return Err(too_long());
    }

    let tokens = Tokenizer::new(&PostgreSqlDialect {}, sql).tokenize_with_location();
    let tokens =
        tokens.map_err(|error| ErrorKind::Syntax.error(error.message).at(error.location))?;
    if tokens.iter().filter(|token| !is_whitespace(token)).count() > TOKENS_MAX {
        Err(too_long())
    } else {
        Ok(tokens)
    }
}

pub(crate) fn is_whitespace(token: &TokenWithSpan) -> bool {
    matches!(token.token, Token::Whitespace(_))
}

/// Returns the text of each token but whitespace and semicolons, without quotes, and with unquoted
/// words in lower case.
pub(crate) fn significant_words(tokens: &[TokenWithSpan]) -> Vec<String> {
    let significant = tokens
        .iter()
        .filter(|token| !is_whitespace(token) && token.token != Token::SemiColon);
    let words = significant.map(|token| match &token.token {
        Token::Word(word) if word.quote_style.is_none() => word.value.to_lowercase(),
        Token::Word(word) => word.value.clone(),
        Token::SingleQuotedString(text) => text.clone(),
        other => other.to_string(),
    });
    words.collect()
}

/// Parses SQL that a rewrite has generated. It has no positions, because they would not be those of
/// the user's text.
pub(crate) fn parse_generated<T>(
    sql: &str,
    parse: impl FnOnce(&mut Parser<'_>) -> Result<T, ParserError>,
) -> QueryResult<T> {
    let tokens = tokenize(sql)?
        .into_iter()
        .map(|located| located.token)
        .collect();
    parse(&mut Parser::new(&QueryDialect).with_tokens(tokens))
        .map_err(|error| syntax_error(error, Location::empty()))
}

/// Splits a trailing sign from an operator: the tokenizer reads `a>-1` as the operator `>-`, but it
/// means `a > -1`. As in PostgreSQL, this applies only to operators made of `+-*/<>=`.
fn split_sign(token: TokenWithSpan) -> Vec<TokenWithSpan> {
    if let Token::CustomBinaryOperator(text) = &token.token
        && let Some(operator) = text.strip_suffix(['+', '-'])
        && operator
            .chars()
            .all(|character| "+-*/<>=".contains(character))
        && let Ok(parts) = tokenize(&format!("{operator} {}", &text[operator.len()..]))
    {
        return parts
            .into_iter()
            .map(|part| TokenWithSpan::new(part.token, token.span))
            .collect();
    }
    vec![token]
}

/// Parses exactly one statement, which must be a query.
pub(crate) fn parse(sql: &str) -> QueryResult<Statement> {
    if emit::without_clause(sql).is_some() {
        return Err(ErrorKind::Unsupported.error(
            "EMIT ON WINDOW CLOSE can only end a materialized view or a followed query; without \
             it, an ordinary query returns all windows",
        ));
    }

    let tokens = Vec::from_iter(tokenize(sql)?.into_iter().flat_map(split_sign));
    let tokens = lookup_join::move_clauses(tokens)?;
    let words = significant_words(&tokens);
    let with_advice = |error: QueryError| match spelling_advice(&words) {
        Some(advice) => QueryError {
            message: format!("{}; {advice}", error.message),
            ..error
        },
        None => error,
    };
    parse_tokens(tokens).map_err(with_advice)
}

/// Returns how to write a construct of another streaming database that a rejected statement has.
fn spelling_advice(words: &[String]) -> Option<&'static str> {
    let words = Vec::from_iter(words.iter().map(String::as_str));
    (0..words.len()).find_map(|start| match words[start..] {
        ["table", "(", "tumble" | "hop" | "session" | "cumulate", ..] => Some(
            "write a window as `FROM tumble(topic, time, size)`, `hop(topic, time, slide, size)` \
             or `session(topic, time, gap, key)`",
        ),
        ["asof", "left" | "join", ..] => Some(
            "an as-of join is written `x ASOF JOIN y MATCH_CONDITION (x.time >= y.time) ON x.key \
             = y.key`, and is a left join",
        ),
        ["emit", "changes" | "final", ..] => Some(
            "a view emits its changes by default, and only final rows with EMIT ON WINDOW CLOSE",
        ),
        ["create", "source", ..] | ["watermark", "for", ..] => Some(
            "every topic is already a table, and a view's watermark follows from its option \
             `lateness`",
        ),
        _ => None,
    })
}

fn parse_tokens(tokens: Vec<TokenWithSpan>) -> QueryResult<Statement> {
    // An error at the end of the input is reported after the last token.
    let end = tokens
        .iter()
        .rfind(|token| !is_whitespace(token))
        .map_or(Location::new(1, 1), |token| token.span.end);

    let mut parser = Parser::new(&QueryDialect).with_tokens_with_locations(tokens);
    let statement = parser
        .parse_statement()
        .map_err(|error| syntax_error(error, end))?;
    if !is_read_only(&statement) {
        return Err(ErrorKind::ReadOnly.error(
            "SQL is read-only: use SELECT, EXPLAIN, DESCRIBE, SHOW TABLES, or CREATE or DROP \
             MATERIALIZED VIEW",
        ));
    }

    while parser.consume_token(&Token::SemiColon) {}
    match parser.peek_token() {
        TokenWithSpan {
            token: Token::EOF, ..
        } => Ok(statement),
        extra if extra.token == Token::Minus => Err(ErrorKind::Syntax
            .error("unexpected hyphen: put such a name in double quotes, as in \"page-views\"")
            .at(extra.span.start)),
        extra => Err(ErrorKind::Syntax
            .error(format!(
                "Expected: the end of a single statement, found: {extra}"
            ))
            .at(extra.span.start)),
    }
}

fn is_read_only(statement: &Statement) -> bool {
    match statement {
        Statement::Explain { statement, .. } => matches!(**statement, Statement::Query(_)),
        other => matches!(
            other,
            Statement::Query(_) | Statement::ExplainTable { .. } | Statement::ShowTables { .. }
        ),
    }
}

/// Converts a parser error. The parser reports a position only within the message, as in `... at
/// Line: 1, Column: 8`. A message without a position refers to the `end` of the input.
pub(crate) fn syntax_error(error: ParserError, end: Location) -> QueryError {
    let (ParserError::ParserError(text) | ParserError::TokenizerError(text)) = error else {
        return ErrorKind::TooComplex.error("the query is nested too deeply");
    };
    let located = text
        .rsplit_once(" at Line: ")
        .and_then(|(message, position)| {
            let (line, column) = position.split_once(", Column: ")?;
            Some((
                message,
                Location::new(line.parse().ok()?, column.parse().ok()?),
            ))
        });
    let (message, location) = located.unwrap_or((&text, end));
    ErrorKind::Syntax.error(message).at(location)
}

/// PostgreSQL's query syntax plus `* EXCLUDE (..)`.
#[derive(Debug)]
struct QueryDialect;

/// Implements the listed methods of [`Dialect`] by delegating to [`PostgreSqlDialect`].
macro_rules! as_in_postgres {
    ($($method:ident($($argument:ident: $type:ty),*) -> $result:ty;)*) => {
        $(fn $method(&self, $($argument: $type),*) -> $result {
            PostgreSqlDialect {}.$method($($argument),*)
        })*
    };
}

impl Dialect for QueryDialect {
    fn parse_prefix(&self, parser: &mut Parser) -> Option<Result<Expr, ParserError>> {
        lookup_join::parse_condition(parser)
    }

    /// Parses `IS [NOT] DISTINCT FROM`. The parser's own rule would read `a IS DISTINCT FROM b AND
    /// c` as `a IS DISTINCT FROM (b AND c)`.
    fn parse_infix(
        &self,
        parser: &mut Parser,
        left: &Expr,
        precedence: u8,
    ) -> Option<Result<Expr, ParserError>> {
        use Keyword::{DISTINCT, FROM, IS, NOT};
        let test = if parser.parse_keywords(&[IS, DISTINCT, FROM]) {
            Expr::IsDistinctFrom
        } else if parser.parse_keywords(&[IS, NOT, DISTINCT, FROM]) {
            Expr::IsNotDistinctFrom
        } else {
            return None;
        };
        let right = parser.parse_subexpr(precedence);
        Some(right.map(|right| test(left.clone().into(), right.into())))
    }

    fn supports_select_wildcard_exclude(&self) -> bool {
        true
    }

    as_in_postgres! {
        dialect() -> TypeId;
        is_identifier_start(character: char) -> bool;
        is_identifier_part(character: char) -> bool;
        is_reserved_for_identifier(keyword: Keyword) -> bool;
        get_next_precedence(parser: &Parser) -> Option<Result<u8, ParserError>>;
        prec_value(precedence: Precedence) -> u8;
        allow_extract_custom() -> bool;
        allow_extract_single_quotes() -> bool;
        supports_array_typedef_with_brackets() -> bool;
        supports_filter_during_aggregation() -> bool;
        supports_group_by_expr() -> bool;
        supports_notnull_operator() -> bool;
        supports_bitwise_shift_operators() -> bool;
        supports_comma_separated_trim() -> bool;
    }
}
