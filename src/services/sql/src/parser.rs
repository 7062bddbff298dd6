//! Parsing of SQL text, within limits on its size and on the parser's work.

use std::any::TypeId;
use std::cell::Cell;

use datafusion::sql::sqlparser::ast::{Expr, Statement};
use datafusion::sql::sqlparser::dialect::{Dialect, PostgreSqlDialect, Precedence};
use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::parser::{Parser, ParserError};
use datafusion::sql::sqlparser::tokenizer::{Location, Token, TokenWithSpan, Tokenizer};

use crate::error::{ErrorKind, QueryError, QueryResult};
use crate::limits::{NAME_BYTES_MAX, check_count};

const SQL_BYTES_MAX: usize = 256 << 10;
/// This also bounds the depth of the syntax tree, since the parser's recursion limit does not cover `1+1+1+...`.
const TOKENS_MAX: usize = 20_000;
/// Maximum expressions that the parser attempts. It backtracks, which takes exponential time for some inputs.
const PARSER_STEPS_MAX: usize = 30_000;
const PARENTHESES_DEPTH_MAX: usize = 64;
const NESTING_KEYWORDS_MAX: usize = 256;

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
    match tokens.iter().filter(|token| !is_whitespace(token)).count() > TOKENS_MAX {
        true => Err(too_long()),
        false => Ok(tokens),
    }
}

pub(crate) fn is_whitespace(token: &TokenWithSpan) -> bool {
    matches!(token.token, Token::Whitespace(_))
}

/// Parses exactly one statement, which must be a query.
pub(crate) fn parse(sql: &str) -> QueryResult<Statement> {
    let tokens = tokenize(sql)?;
    check_nesting(&tokens)?;
    let end = tokens
        .iter()
        .rfind(|token| !is_whitespace(token))
        .map_or(Location::new(1, 1), |token| token.span.end);
    let dialect = BoundedDialect::default();
    let mut parser = Parser::new(&dialect).with_tokens_with_locations(tokens);
    let statement = parser.parse_statement();
    if dialect.steps.get() > PARSER_STEPS_MAX {
        return Err(syntax_error(ParserError::RecursionLimitExceeded, end));
    }
    let statement = statement.map_err(|error| syntax_error(error, end))?;
    if !is_read_only(&statement) {
        return Err(ErrorKind::ReadOnly
            .error("SQL is read-only: use SELECT, EXPLAIN, DESCRIBE or SHOW TABLES"));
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

/// Bounds the recursions that the parser does not count, such as nested types and `INTERVAL INTERVAL ...`.
fn check_nesting(tokens: &[TokenWithSpan]) -> QueryResult<()> {
    use Keyword::{ARRAY, EXCEPT, INTERSECT, INTERVAL, JOIN, MINUS, UNION};
    let (mut depth, mut keywords) = (0_usize, 0);
    for token in tokens {
        match &token.token {
            Token::LParen => depth += 1,
            Token::RParen => depth = depth.saturating_sub(1),
            Token::Word(word)
                if matches!(
                    word.keyword,
                    ARRAY | INTERVAL | JOIN | UNION | EXCEPT | MINUS | INTERSECT
                ) =>
            {
                keywords += 1
            }
            Token::Word(word) => check_count(word.value.len(), NAME_BYTES_MAX, "bytes in a name")?,
            _ => {}
        }
        check_count(depth, PARENTHESES_DEPTH_MAX, "levels of parentheses")?;
    }
    check_count(
        keywords,
        NESTING_KEYWORDS_MAX,
        "arrays, intervals, joins and set operations",
    )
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

/// Converts a parser error, which has its position only in its text, and none at the `end` of the input.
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

/// PostgreSQL's query syntax plus `* EXCLUDE (..)`, with a count of the parser's steps.
#[derive(Debug, Default)]
struct BoundedDialect {
    steps: Cell<usize>,
}

macro_rules! as_in_postgres {
    ($($method:ident($($argument:ident: $type:ty),*) -> $result:ty;)*) => {
        $(fn $method(&self, $($argument: $type),*) -> $result {
            PostgreSqlDialect {}.$method($($argument),*)
        })*
    };
}

impl Dialect for BoundedDialect {
    fn parse_prefix(&self, _: &mut Parser) -> Option<Result<Expr, ParserError>> {
        self.steps.set(self.steps.get() + 1);
        (self.steps.get() > PARSER_STEPS_MAX).then_some(Err(ParserError::RecursionLimitExceeded))
    }

    /// Once the steps are used up, keeps the parser from retrying a failed expression as a function call.
    fn is_reserved_for_identifier(&self, keyword: Keyword) -> bool {
        self.steps.get() > PARSER_STEPS_MAX
            || PostgreSqlDialect {}.is_reserved_for_identifier(keyword)
    }

    fn supports_select_wildcard_exclude(&self) -> bool {
        true
    }

    as_in_postgres! {
        dialect() -> TypeId;
        is_identifier_start(character: char) -> bool;
        is_identifier_part(character: char) -> bool;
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
