//! Rewrites of casts and special forms as function calls, and helpers for building a syntax tree.
//!
//! [`rewrite_expressions`] visits each expression after its operands, before DataFusion plans the
//! statement. It replaces syntax with calls of this dialect's functions, so that DataFusion's own
//! implementations are not used. Names that start with `#` are internal functions, which users do
//! not write:
//!
//! ```text
//!   x::integer             =>  #cast(x, NULL::integer)
//!   EXTRACT(year FROM x)   =>  extract('year', x)
//!   x SIMILAR TO y         =>  #similar_to(x, y, '\')
//!   sum(x)                 =>  #aggregated(sum(#summand(x)))
//! ```
//!
//! In the last, `#summand` widens the operand so that the sum cannot overflow, and `#aggregated`
//! converts the result back.

use std::mem::replace;
use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    AccessExpr, CastKind, CeilFloorKind, CharacterLength, DataType, DateTimeField, ExactNumberInfo,
    Expr, Function, FunctionArg, FunctionArgExpr, FunctionArgumentList, FunctionArguments, Ident,
    Interval, Statement, Subscript, TypedString, UnaryOperator, Value, ValueWithSpan, WindowFrame,
    WindowFrameBound, WindowSpec, WindowType, visit_expressions_mut,
};
use datafusion::sql::sqlparser::dialect::PostgreSqlDialect;
use datafusion::sql::sqlparser::parser::Parser;

use super::cast::parse_numeric;
use super::conversions::{AGGREGATED, ALL, ANY, AVERAGED, CAST, ORDERED, SUMMAND, TRY_CAST};
use super::value::FREE_SCALE;
use crate::planner::parameter_index;

pub(super) fn rewrite_expressions(statement: &mut Statement) {
    let _ = visit_expressions_mut(statement, |expr| {
        if let Some(rewritten) = rewrite(expr) {
            *expr = rewritten;
        }
        ControlFlow::<()>::Continue(())
    });
}

/// Returns the expression `sql`, with `operands` in place of `$1`, `$2` and so on.
pub(crate) fn template<'a>(
    sql: &'static str,
    operands: impl IntoIterator<Item = &'a Expr>,
) -> Expr {
    let parser = Parser::new(&PostgreSqlDialect {}).try_with_sql(sql);
    let mut expr = parser
        .and_then(|mut parser| parser.parse_expr())
        .expect("the template is valid");

    let operands = Vec::from_iter(operands);
    let _ = visit_expressions_mut(&mut expr, |expr| {
        if let Expr::Value(value) = expr
            && let Some(index) = parameter_index(&value.to_string())
        {
            expr.clone_from(operands[index]);
        }
        ControlFlow::<()>::Continue(())
    });
    expr
}

/// Returns the arguments that are plain expressions.
pub(crate) fn operands(arguments: &mut [FunctionArg]) -> Vec<&mut Expr> {
    let operands = arguments.iter_mut().filter_map(|argument| match argument {
        FunctionArg::Unnamed(FunctionArgExpr::Expr(operand)) => Some(operand),
        _ => None,
    });
    operands.collect()
}

/// Returns a call of a function.
pub(crate) fn call(name: &str, arguments: impl IntoIterator<Item = Expr>) -> Expr {
    Expr::Function(function_call(name, arguments))
}

pub(super) fn function_call(name: &str, arguments: impl IntoIterator<Item = Expr>) -> Function {
    let args = arguments
        .into_iter()
        .map(|argument| FunctionArg::Unnamed(FunctionArgExpr::Expr(argument)));
    Function {
        name: vec![Ident::new(name)].into(),
        uses_odbc_syntax: false,
        parameters: FunctionArguments::None,
        args: FunctionArguments::List(FunctionArgumentList {
            duplicate_treatment: None,
            args: args.collect(),
            clauses: Vec::new(),
        }),
        filter: None,
        null_treatment: None,
        over: None,
        within_group: Vec::new(),
    }
}

fn null() -> Expr {
    Expr::value(Value::Null)
}

/// Moves an expression out, and leaves `NULL` in its place.
pub(super) fn take(expr: &mut Expr) -> Expr {
    replace(expr, null())
}

pub(super) fn string(text: impl ToString) -> Expr {
    Expr::value(Value::SingleQuotedString(text.to_string()))
}

pub(super) fn number(value: u64) -> Expr {
    Expr::value(Value::Number(value.to_string(), false))
}

/// Returns DataFusion's own cast.
fn native_cast(expr: Expr, data_type: DataType) -> Expr {
    Expr::Cast {
        kind: CastKind::Cast,
        expr: expr.into(),
        data_type,
        array: false,
        format: None,
    }
}

/// Returns a call of the cast `function`. Its second argument is a null of the target type. A cast
/// to a type with a length also truncates the text.
fn cast(function: &str, expr: Expr, data_type: &DataType) -> Expr {
    let cast = call(function, [expr, native_cast(null(), data_type.clone())]);
    match data_type {
        DataType::Varchar(Some(CharacterLength::IntegerLength { length, .. }))
        | DataType::CharacterVarying(Some(CharacterLength::IntegerLength { length, .. })) => {
            call("left", [cast, number(*length)])
        }
        DataType::Char(None) => call("left", [cast, number(1)]),
        _ => cast,
    }
}

/// Returns whether a type belongs to PostgreSQL's system catalog, such as `regclass` or `oid`. The
/// crate `datafusion_pg_catalog` handles casts to these types.
fn is_catalog_type(data_type: &DataType) -> bool {
    use datafusion::sql::sqlparser::ast::ArrayElemTypeDef::SquareBracket;
    match data_type {
        DataType::Array(SquareBracket(item, _)) => is_catalog_type(item),
        other => matches!(other, DataType::Custom(..) | DataType::Regclass),
    }
}

/// Returns a name as PostgreSQL resolves it: in lower case, unless it is quoted.
pub(crate) fn normalized(name: &Ident) -> String {
    match name.quote_style {
        Some(_) => name.value.clone(),
        None => name.value.to_lowercase(),
    }
}

pub(super) fn function_name(function: &Function) -> Option<String> {
    function.name.0.last()?.as_ident().map(normalized)
}

/// Returns the replacement of an expression whose operands have been rewritten. Returns `None` if
/// the expression stays, possibly after a change in place.
fn rewrite(expr: &mut Expr) -> Option<Expr> {
    Some(match expr {
        Expr::Value(_) | Expr::TypedString(_) | Expr::Interval(_) | Expr::Cast { .. } => {
            return rewrite_literal_or_cast(expr);
        }
        Expr::UnaryOp {
            op: UnaryOperator::Minus,
            expr,
        } if !matches!(**expr, Expr::Value(_)) => call("-", [take(expr)]),
        Expr::AtTimeZone {
            timestamp,
            time_zone,
        } => call("timezone", [take(time_zone), take(timestamp)]),
        Expr::Extract { field, expr, .. } => call(
            "extract",
            [string(field.to_string().trim_matches('\'')), take(expr)],
        ),
        Expr::Ceil {
            expr,
            field: CeilFloorKind::DateTimeField(DateTimeField::NoDateTime),
        } => call("ceiling", [take(expr)]),
        Expr::Substring {
            expr,
            substring_from,
            substring_for,
            ..
        } => {
            let start = substring_from
                .take()
                .map_or_else(|| number(1), |start| *start);
            let mut arguments = vec![take(expr), start];
            if let Some(count) = substring_for.take() {
                arguments.push(*count);
            }
            call("substring", arguments)
        }
        Expr::SimilarTo {
            negated,
            expr,
            pattern,
            escape_char,
        } => {
            let escape = escape_char.take().map_or_else(|| string('\\'), Expr::Value);
            let matches = call("#similar_to", [take(expr), take(pattern), escape]);
            if *negated {
                Expr::UnaryOp {
                    op: UnaryOperator::Not,
                    expr: matches.into(),
                }
            } else {
                matches
            }
        }
        Expr::Like {
            pattern,
            escape_char,
            ..
        }
        | Expr::ILike {
            pattern,
            escape_char,
            ..
        } => {
            // Convert a pattern with its own ESCAPE character to one that uses the backslash.
            let escape = Expr::Value(escape_char.take()?);
            **pattern = call("like_escape", [take(pattern), escape]);
            return None;
        }
        Expr::AnyOp {
            left,
            compare_op,
            right,
            ..
        } if !matches!(**right, Expr::Subquery(_)) => {
            call(ANY, [take(left), take(right), string(compare_op)])
        }
        Expr::AllOp {
            left,
            compare_op,
            right,
        } if !matches!(**right, Expr::Subquery(_)) => {
            call(ALL, [take(left), take(right), string(compare_op)])
        }
        Expr::CompoundFieldAccess { root, access_chain } => {
            rewrite_access_chain(root, access_chain);
            return None;
        }
        Expr::Case { .. } => {
            narrow_integer_literals(expr);
            return None;
        }
        Expr::Function(function) => return rewrite_call(function),
        _ => return None,
    })
}

/// Returns the replacement of a cast, or of a literal that DataFusion would read differently than
/// PostgreSQL.
fn rewrite_literal_or_cast(expr: &mut Expr) -> Option<Expr> {
    match expr {
        Expr::Value(ValueWithSpan {
            value: Value::Number(text, _),
            ..
        }) if text.parse::<i64>().is_err() => decimal_literal(text),
        Expr::Cast {
            kind,
            expr,
            data_type,
            array: false,
            format: None,
        } if !is_catalog_type(data_type) => {
            let is_try = matches!(kind, CastKind::TryCast | CastKind::SafeCast);
            Some(cast(
                if is_try { TRY_CAST } else { CAST },
                take(expr),
                data_type,
            ))
        }

        // `DATE '2024-01-31'` and `INTERVAL '1 day'` are casts of their text.
        Expr::TypedString(TypedString {
            data_type, value, ..
        }) => Some(cast(CAST, Expr::Value(value.clone()), data_type)),
        Expr::Interval(Interval {
            value,
            leading_field: None,
            ..
        }) if matches!(**value, Expr::Value(_)) => {
            let interval = DataType::Interval {
                fields: None,
                precision: None,
            };
            Some(cast(CAST, take(value), &interval))
        }
        _ => None,
    }
}

/// Prepares the steps of `root.a[1].b[2:]` for DataFusion.
fn rewrite_access_chain(root: &Expr, access_chain: &mut [AccessExpr]) {
    // Leave the leading names alone, because DataFusion takes them for a column. It needs the later
    // names as strings: `t.a[1].b` becomes `t.a[1].'b'`.
    let is_name = |access: &AccessExpr| matches!(access, AccessExpr::Dot(Expr::Identifier(_)));
    let has_column = matches!(root, Expr::Identifier(_));
    for access in access_chain
        .iter_mut()
        .skip_while(|access| has_column && is_name(access))
    {
        match access {
            AccessExpr::Dot(Expr::Identifier(name)) => {
                *access = AccessExpr::Dot(string(normalized(name)))
            }
            // An omitted bound of a slice is the start or the end of the array.
            AccessExpr::Subscript(Subscript::Slice {
                lower_bound,
                upper_bound,
                ..
            }) => {
                lower_bound.get_or_insert_with(|| number(1));
                upper_bound.get_or_insert_with(|| number(i32::MAX as u64));
            }
            _ => {}
        }
    }
}

/// Rewrites a number that is not a 64-bit integer so that DataFusion reads it exactly. A number
/// that does not fit a `numeric` becomes a double.
fn decimal_literal(text: &str) -> Option<Expr> {
    let number = parse_numeric(text)?;
    let scale = number.fractional_digit_count().max(0);
    let number = number.with_scale(scale);
    let precision = number.digits().max(scale.unsigned_abs());

    if scale >= FREE_SCALE.into() || precision > 38 {
        return Some(cast(CAST, string(text), &DataType::Float8));
    }
    if scale > 0 {
        return Some(Expr::value(Value::Number(number.to_plain_string(), false)));
    }

    // Cast a whole number such as `1e3`, so that it is a numeric and not an integer.
    let whole_number = DataType::Numeric(ExactNumberInfo::PrecisionAndScale(precision, 0));
    Some(cast(CAST, string(text), &whole_number))
}

/// Turns the intervals in a window frame's bounds back into literals, as in `RANGE INTERVAL '2
/// seconds' PRECEDING`. They have already been rewritten as casts, but DataFusion accepts only a
/// literal there.
fn restore_intervals(frame: &mut WindowFrame) {
    for bound in frame.end_bound.iter_mut().chain([&mut frame.start_bound]) {
        if let WindowFrameBound::Preceding(Some(offset)) | WindowFrameBound::Following(Some(offset)) =
            bound
            && let Expr::Function(Function {
                name,
                args: FunctionArguments::List(list),
                ..
            }) = &mut **offset
            && name.to_string() == CAST
            && let [text, _] = &operands(&mut list.args)[..]
        {
            **offset = template("INTERVAL $1", [&**text]);
        }
    }
}

/// Returns the replacement of a function call, or changes the call in place.
fn rewrite_call(function: &mut Function) -> Option<Expr> {
    if let Some(WindowType::WindowSpec(WindowSpec {
        window_frame: Some(frame),
        ..
    })) = &mut function.over
    {
        restore_intervals(frame);
    }

    let name = function_name(function)?;
    let FunctionArguments::List(FunctionArgumentList { args, .. }) = &mut function.args else {
        return None;
    };

    match (name.as_str(), &mut operands(args)[..]) {
        ("sum", [operand]) => {
            narrow_integer_literals(operand);
            **operand = call(SUMMAND, [take(operand)]);
        }
        // In PostgreSQL, the length of an empty array is null.
        ("array_length", _) => {
            return Some(call(
                "nullif",
                [Expr::Function(function.clone()), number(0)],
            ));
        }
        ("avg", [operand]) => **operand = call(AVERAGED, [take(operand)]),
        ("min" | "max", [operand]) => **operand = call(ORDERED, [take(operand)]),
        // DataFusion's `string_agg` returns `LargeUtf8`, which this dialect would take for JSON. So
        // cast the result to text.
        ("string_agg", _) => {
            return Some(native_cast(
                Expr::Function(function.clone()),
                DataType::Text,
            ));
        }
        (
            "round" | "trunc",
            [
                _,
                Expr::Value(ValueWithSpan {
                    value: Value::Number(digits, _),
                    ..
                }),
            ],
        ) => {
            // The result of `round(x, 2)` must have the scale 2, but a result type can depend only
            // on the types of the arguments. So add the third argument `0::numeric(38, 2)`.
            let scale = digits
                .parse()
                .ok()
                .filter(|scale| *scale < FREE_SCALE.into())?;
            let marker = native_cast(
                number(0),
                DataType::Numeric(ExactNumberInfo::PrecisionAndScale(38, scale)),
            );
            args.push(FunctionArg::Unnamed(FunctionArgExpr::Expr(marker)));
            return None;
        }
        _ => return None,
    }

    // The operand of `sum`, `avg`, `min` or `max` has been converted, so convert the result back.
    Some(call(AGGREGATED, [Expr::Function(function.clone())]))
}

/// Casts integer constants and the results of length functions to 32 bits, which is their type in
/// PostgreSQL. The width matters to `sum`: a sum of 32-bit integers is an integer, but a sum of
/// 64-bit integers is a `numeric`, and the two divide differently.
fn narrow_integer_literals(operand: &mut Expr) {
    match operand {
        Expr::Value(ValueWithSpan {
            value: Value::Number(text, _),
            ..
        }) if text.parse::<i32>().is_ok() => {
            *operand = native_cast(take(operand), DataType::Int(None));
        }
        Expr::Function(function) => {
            match (function_name(function).as_deref(), &mut function.args) {
                (
                    Some("coalesce" | "nullif" | "greatest" | "least"),
                    FunctionArguments::List(list),
                ) => {
                    for argument in operands(&mut list.args) {
                        narrow_integer_literals(argument);
                    }
                }
                (Some(name), _) if name == "cardinality" || name.ends_with("length") => {
                    *operand = native_cast(take(operand), DataType::Int(None))
                }
                _ => {}
            }
        }
        Expr::Nested(inner) | Expr::UnaryOp { expr: inner, .. } => narrow_integer_literals(inner),
        Expr::BinaryOp { left, right, .. } => {
            narrow_integer_literals(left);
            narrow_integer_literals(right);
        }
        Expr::Case {
            conditions,
            else_result,
            ..
        } => {
            for condition in conditions {
                narrow_integer_literals(&mut condition.result);
            }
            if let Some(result) = else_result {
                narrow_integer_literals(result);
            }
        }
        _ => {}
    }
}
