//! `a JOIN b FOR SYSTEM_TIME AS OF PROCTIME() ON a.key = b.key`: a join of each left row with the
//! right table as it is when that row is processed. The syntax is Flink's and RisingWave's.
//!
//! Neither the parser nor DataFusion knows this join, so it travels through both as an ordinary
//! join with a marked condition:
//!
//! ```text
//!   move_clauses      JOIN b ON "#lookup" condition
//!   parse_condition   JOIN b ON "#lookup"(condition)
//!   mark              JOIN latest('b') b ON "#opaque"(true, 'lookup') AND (condition)
//!   replace           a `TemporalJoin` in a continuous query, and otherwise the ordinary join
//! ```

use std::collections::BTreeSet;

use datafusion::common::{Result, plan_err};
use datafusion::logical_expr::utils::conjunction;
use datafusion::logical_expr::{Expr, Join, LogicalPlan, Operator};
use datafusion::sql::sqlparser::ast::{
    self, FunctionArg, Ident, JoinConstraint, JoinOperator, TableAlias, TableFactor,
    TableFunctionArgs,
};
use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::parser::{Parser, ParserError};
use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan};
use tailwater_dataflow::{TemporalJoin, Version};
use tokio::runtime::Handle;
use tokio::task::block_in_place;

use super::Execution;
use super::temporal_joins::Comparison;
use crate::catalog::TopicCatalog;
use crate::dialect::{call, normalized, template};
use crate::error::{ErrorKind, QueryResult};
use crate::parser::{is_whitespace, significant_words};

/// The tag of a lookup join's condition in a plan.
pub(super) const TAG: &str = "lookup";
/// The name that marks a lookup join's condition among the tokens and in the syntax tree.
const MARKER: &str = "#lookup";
const CLAUSE: [Keyword; 4] = [Keyword::FOR, Keyword::SYSTEM_TIME, Keyword::AS, Keyword::OF];

const USAGE: &str = "expected `x [LEFT] JOIN y FOR SYSTEM_TIME AS OF PROCTIME() ON x.key = y.key`. \
                     To join by event time, use `x ASOF JOIN y MATCH_CONDITION (x.time >= y.time) \
                     ON x.key = y.key`";

fn keyword(token: &TokenWithSpan) -> Keyword {
    match &token.token {
        Token::Word(word) => word.keyword,
        _ => Keyword::NoKeyword,
    }
}

/// Returns the number of tokens with which `tokens` name the processing time, if they do. In Flink
/// it is a column of the left table, which by convention is called `proctime` or `proc_time`.
fn processing_time_length(tokens: &[TokenWithSpan]) -> Option<usize> {
    let words = significant_words(&tokens[..tokens.len().min(3)]);
    match Vec::from_iter(words.iter().map(String::as_str))[..] {
        ["proctime" | "now", "(", ")"] | [_, ".", "proctime" | "proc_time"] => Some(3),
        ["proctime" | "proc_time" | "current_timestamp", ..] => Some(1),
        _ => None,
    }
}

/// Removes each `FOR SYSTEM_TIME AS OF PROCTIME()`, and puts [`MARKER`] after the `ON` of its join.
/// The result has no whitespace if there was such a clause.
pub(crate) fn move_clauses(mut tokens: Vec<TokenWithSpan>) -> QueryResult<Vec<TokenWithSpan>> {
    let is_system_time = |token: &TokenWithSpan| keyword(token) == Keyword::SYSTEM_TIME;
    if !tokens.iter().any(is_system_time) {
        return Ok(tokens);
    }
    tokens.retain(|token| !is_whitespace(token));

    let is_clause = |window: &[TokenWithSpan]| window.iter().map(keyword).eq(CLAUSE);
    while let Some(start) = tokens.windows(CLAUSE.len()).position(is_clause) {
        let span = tokens[start].span;
        let usage = || ErrorKind::Syntax.error(USAGE).at(span.start);

        let time = start + CLAUSE.len();
        let end = time + processing_time_length(&tokens[time..]).ok_or_else(usage)?;
        tokens.drain(start..end);

        // Only `AS` and an alias may be between the clause and `ON`.
        let following = tokens[start..].iter().take(3).map(keyword);
        let distance = following
            .take_while(|word| *word != Keyword::JOIN)
            .position(|word| word == Keyword::ON);
        let marker = TokenWithSpan::new(Token::make_word(MARKER, Some('"')), span);
        tokens.insert(start + distance.ok_or_else(usage)? + 1, marker);
    }
    Ok(tokens)
}

/// Parses [`MARKER`] and the whole condition after it as a call. Returns `None` at any other token.
pub(crate) fn parse_condition(parser: &mut Parser) -> Option<Result<ast::Expr, ParserError>> {
    if !matches!(&parser.peek_token_ref().token, Token::Word(word) if word.value == MARKER) {
        return None;
    }
    parser.advance_token();
    let condition = parser.parse_expr();
    Some(condition.map(|condition| call(MARKER, [condition])))
}

/// Returns the user's condition if `condition` is that of a lookup join.
fn unmarked(condition: &ast::Expr) -> Option<&ast::Expr> {
    if let ast::Expr::Function(function) = condition
        && function.name.to_string() == MARKER
        && let ast::FunctionArguments::List(list) = &function.args
        && let [FunctionArg::Unnamed(ast::FunctionArgExpr::Expr(inner))] = &list.args[..]
    {
        return Some(inner);
    }
    None
}

/// Returns the condition of a join that has `ON` and may be a lookup join.
fn condition_of(join: &mut ast::Join) -> Option<&mut ast::Expr> {
    use JoinOperator::{FullOuter, Inner, Join, Left, LeftOuter, Right, RightOuter};
    match &mut join.join_operator {
        Join(JoinConstraint::On(condition))
        | Inner(JoinConstraint::On(condition))
        | Left(JoinConstraint::On(condition))
        | LeftOuter(JoinConstraint::On(condition))
        | Right(JoinConstraint::On(condition))
        | RightOuter(JoinConstraint::On(condition))
        | FullOuter(JoinConstraint::On(condition)) => Some(condition),
        _ => None,
    }
}

/// Returns whether a join that has just been parsed is a lookup join.
pub(crate) fn is_lookup(join: &mut ast::Join) -> bool {
    condition_of(join).is_some_and(|condition| unmarked(condition).is_some())
}

/// Tags a lookup join's condition for [`replace`], and leaves any other join unchanged.
/// `query_names` has the names of the statement's `WITH` queries.
pub(super) fn mark(join: &mut ast::Join, catalog: &TopicCatalog, query_names: &BTreeSet<String>) {
    let Some(condition) = condition_of(join) else {
        return;
    };
    let Some(inner) = unmarked(condition) else {
        return;
    };
    *condition = template(r##""#opaque"(true, 'lookup') AND ($1)"##, [inner]);

    // A topic's current table has the latest record of each key. Leave an unknown name to the
    // planner, which reports it.
    if let TableFactor::Table {
        name,
        alias,
        args: args @ None,
        ..
    } = &mut join.relation
        && let Some(identifier) = name.0.last().and_then(|part| part.as_ident()).cloned()
        && let topic = normalized(&identifier)
        && !query_names.contains(&topic)
        && let Ok(table) = block_in_place(|| Handle::current().block_on(catalog.table(&topic)))
        && !table.stored.is_some_and(|stored| stored.is_view)
    {
        let argument = ast::Expr::value(ast::Value::SingleQuotedString(topic));
        *name = vec![Ident::new("latest")].into();
        *args = Some(TableFunctionArgs {
            args: vec![FunctionArg::Unnamed(argument.into())],
            settings: None,
        });
        alias.get_or_insert(TableAlias {
            explicit: true,
            name: identifier,
            columns: Vec::new(),
            at: None,
        });
    }
}

/// Builds the plan that replaces a tagged join, whose `ON` has the conjuncts `conditions`.
pub(super) fn replace(
    join: &Join,
    conditions: &[&Expr],
    execution: Execution,
) -> Result<LogicalPlan> {
    use datafusion::common::JoinType::{Inner, Left};
    if !matches!(join.join_type, Inner | Left) {
        return plan_err!("{USAGE}");
    }

    let mut keys = Vec::new();
    let mut others = Vec::new();
    for condition in conditions {
        match Comparison::between_sides(condition, join)? {
            Some(comparison) if comparison.operator == Operator::Eq => {
                keys.push((comparison.left, comparison.right));
            }
            _ => others.push(Expr::clone(condition)),
        }
    }

    Ok(match execution {
        // A one-off query processes all rows now.
        Execution::Batch => LogicalPlan::Join(Join {
            filter: conjunction(conditions.iter().copied().cloned()),
            ..join.clone()
        }),
        Execution::Continuous => {
            let join = Join {
                on: keys,
                filter: conjunction(others),
                ..join.clone()
            };
            TemporalJoin::plan(join, Version::Current)
        }
    })
}
