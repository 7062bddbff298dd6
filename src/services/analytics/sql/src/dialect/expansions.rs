//! Expressions that are defined by other SQL: comparisons of rows, set-returning functions (which
//! return rows) and some aggregates.
//!
//! [`rewrite`] replaces each such expression in the syntax tree with its definition, before
//! DataFusion plans the statement. For example:
//!
//! ```text
//!   (a, b) < (c, d)         =>  a < c OR a = c AND b < d
//!   string_to_table(s, ',') =>  unnest(string_to_array(s, ','))
//!   json_agg(x)             =>  to_json(array_agg(to_json(x)))
//! ```
//!
//! Most definitions are SQL templates, in which `$1`, `$2` and so on stand for the operands. A name
//! that starts with `#`, such as `"#elements"`, is an internal function of this dialect.

use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    BinaryOperator, DataType, DuplicateTreatment, Expr, Function, FunctionArgumentClause,
    FunctionArguments, Ident, OrderByExpr, OrderByOptions, SelectItem, Statement, TimezoneInfo,
    TypedString, UnaryOperator, visit_expressions_mut,
};

use super::conversions::{AGGREGATED, ORDERED};
use super::syntax::{call, function_call, function_name, normalized, operands, template};

/// The alias under which this dialect registers DataFusion's `generate_series`, which returns a
/// series as an array.
pub(super) const SERIES: &str = "#series";

pub(super) fn rewrite(statement: &mut Statement) {
    let _ = visit_expressions_mut(statement, |expr| {
        if let Some(expanded) = expand(expr) {
            *expr = expanded;
        }
        ControlFlow::<()>::Continue(())
    });
}

/// Returns the definition of an expression, or `None` if the expression stays.
fn expand(expr: &mut Expr) -> Option<Expr> {
    use BinaryOperator::{And, Eq, NotEq, Or};
    match expr {
        Expr::BinaryOp { left, op, right } => compare_rows(&row(left)?, op, &row(right)?),
        Expr::Between {
            expr,
            negated,
            low,
            high,
        } => {
            let fields = row(expr)?;
            let above = compare_rows(&fields, &BinaryOperator::GtEq, &row(low)?)?;
            let below = compare_rows(&fields, &BinaryOperator::LtEq, &row(high)?)?;
            let sql = if *negated {
                "NOT ($1 AND $2)"
            } else {
                "$1 AND $2"
            };
            Some(template(sql, [&above, &below]))
        }
        Expr::InList {
            expr,
            list,
            negated,
        } => {
            let fields = row(expr)?;
            let (comparison, junction) = if *negated { (NotEq, And) } else { (Eq, Or) };
            let tests = list
                .iter_mut()
                .map(|item| compare_rows(&fields, &comparison, &row(item)?));
            join(tests.collect::<Option<Vec<_>>>()?, &junction)
        }
        Expr::IsNull(operand) => join(
            row(operand)?
                .into_iter()
                .map(|field| Expr::IsNull(field.into())),
            &And,
        ),
        Expr::IsNotNull(operand) => join(
            row(operand)?
                .into_iter()
                .map(|field| Expr::IsNotNull(field.into())),
            &And,
        ),
        Expr::UnaryOp {
            op: UnaryOperator::Minus,
            expr,
        } => negate_base(expr),
        // Text is always compared by its bytes, which is what the collation "C" asks for.
        Expr::Collate { expr, collation } if collation.to_string() == "\"C\"" => {
            Some(*expr.clone())
        }
        Expr::Function(function) => expand_call(function),
        _ => None,
    }
}

fn binary(left: Expr, op: &BinaryOperator, right: Expr) -> Expr {
    Expr::BinaryOp {
        left: left.into(),
        op: op.clone(),
        right: right.into(),
    }
}

/// Combines tests with `AND` or `OR`. Returns `None` if there are no tests.
fn join(tests: impl IntoIterator<Item = Expr>, junction: &BinaryOperator) -> Option<Expr> {
    tests
        .into_iter()
        .reduce(|all, test| binary(all, junction, test))
}

/// Turns `-(a ^ b)` into `(-a) ^ b`, because a unary minus binds more tightly than `^` in
/// PostgreSQL.
fn negate_base(power: &Expr) -> Option<Expr> {
    let Expr::BinaryOp {
        left,
        op: op @ BinaryOperator::PGExp,
        right,
    } = power
    else {
        return None;
    };
    let base = negate_base(left).unwrap_or_else(|| template("- $1", [&**left]));
    Some(binary(base, op, *right.clone()))
}

/// Returns the fields of `(a, b)` or `ROW(a, b)`.
fn row(expr: &mut Expr) -> Option<Vec<Expr>> {
    match expr {
        Expr::Nested(inner) => row(inner),
        Expr::Tuple(fields) => Some(fields.clone()),
        Expr::Function(function) if function_name(function)? == "row" => match &mut function.args {
            FunctionArguments::List(list) => Some(
                operands(&mut list.args)
                    .into_iter()
                    .map(|field| field.clone())
                    .collect(),
            ),
            _ => None,
        },
        _ => None,
    }
}

/// Compares rows field by field. DataFusion would treat a null like any value.
fn compare_rows(left: &[Expr], op: &BinaryOperator, right: &[Expr]) -> Option<Expr> {
    use BinaryOperator::{Eq, Gt, GtEq, Lt, LtEq, NotEq};

    // `$1` and `$2` are the first fields, and `$3` is the comparison of the remaining fields.
    let sql = match op {
        Eq => "$1 = $2 AND $3",
        NotEq => "$1 <> $2 OR $3",
        Lt | LtEq => "$1 < $2 OR $1 = $2 AND $3",
        Gt | GtEq => "$1 > $2 OR $1 = $2 AND $3",
        _ => return None,
    };
    match (left.split_first()?, right.split_first()?) {
        ((a, []), (b, [])) => Some(binary(a.clone(), op, b.clone())),
        ((a, left), (b, right)) => Some(template(sql, [a, b, &compare_rows(left, op, right)?])),
    }
}

/// Returns whether the step of `generate_series` looks like an interval, as `INTERVAL '1 day'` and
/// `'1 day'` do. Types are not known yet, so this goes by the text.
pub(super) fn is_interval(step: &Expr) -> bool {
    let text = step.to_string();
    text.contains("INTERVAL") || text.starts_with('\'') && text.contains(' ')
}

/// Returns an expression for an array that has one element for each row of a set-returning
/// function. Returns `None` for any other function.
pub(super) fn rows_as_array(name: &str, operands: &[&mut Expr]) -> Option<Expr> {
    let all = || operands.iter().map(|operand| Expr::clone(operand));
    let sql = match (name.replacen("jsonb_", "json_", 1).as_str(), operands) {
        // `LargeUtf8` is the Arrow type that stands for JSON.
        ("json_array_elements", [_]) => r##"arrow_cast("#elements"($1::json), 'List(LargeUtf8)')"##,
        ("json_array_elements_text", [_]) => r##""#elements_text"($1::json)"##,
        ("json_object_keys", [_]) => r##""#object_keys"($1::json)"##,
        ("regexp_split_to_table", _) => return Some(call("regexp_split_to_array", all())),
        ("string_to_table", _) => return Some(call("string_to_array", all())),
        // The series has a time zone unless its start is written as a timestamp without one.
        ("generate_series", [start, _, step]) if is_interval(step) => match start {
            Expr::Cast { data_type, .. } | Expr::TypedString(TypedString { data_type, .. })
                if matches!(
                    data_type,
                    DataType::Timestamp(_, TimezoneInfo::None | TimezoneInfo::WithoutTimeZone)
                ) =>
            {
                r##""#series"($1, $2::timestamp, $3::interval)"##
            }
            _ => r##""#series"($1::timestamptz, $2::timestamptz, $3::interval)"##,
        },
        ("generate_series", _) => return Some(call(SERIES, all())),
        _ => return None,
    };
    Some(template(sql, operands.iter().map(|operand| &**operand)))
}

/// Returns whether a select list calls a set-returning function.
pub(super) fn returns_set(items: &[SelectItem]) -> bool {
    let found = visit_expressions_mut(&mut items.to_vec(), |expr| {
        if let Expr::Function(function) = expr
            && let Some(name) = function_name(function)
            && let FunctionArguments::List(list) = &mut function.args
            && (name == "unnest" || rows_as_array(&name, &operands(&mut list.args)).is_some())
        {
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    });
    found.is_break()
}

/// Returns whether an expression is the column `_value`, which holds a record's whole value.
fn is_whole_value(expr: &Expr) -> bool {
    let name = match expr {
        Expr::Identifier(name) => Some(name),
        Expr::CompoundIdentifier(names) => names.last(),
        _ => None,
    };
    name.is_some_and(|name| normalized(name) == "_value")
}

/// Turns `name(fraction) WITHIN GROUP (ORDER BY key)` into `name(key, fraction, is_descending)`,
/// and an array of fractions into an array of such calls.
fn percentile(function: &Function, name: &str, fraction: &Expr, key: &OrderByExpr) -> Expr {
    if let Expr::Array(fractions) = fraction
        && !fractions.elem.is_empty()
    {
        let mut results = fractions.clone();
        for element in &mut results.elem {
            *element = percentile(function, name, element, key);
        }

        // Without rows the result is null, and not an array of nulls.
        let first = results.elem[0].clone();
        return template(
            "CASE WHEN $1 IS NOT NULL THEN $2 END",
            [&first, &Expr::Array(results)],
        );
    }

    let is_descending = key.options.asc == Some(false);
    let aggregate = |value: Expr| {
        let direction = template(if is_descending { "true" } else { "false" }, []);
        Expr::Function(Function {
            filter: function.filter.clone(),
            over: function.over.clone(),
            ..function_call(name, [value, fraction.clone(), direction])
        })
    };
    if name == "percentile_disc" {
        call(AGGREGATED, [aggregate(call(ORDERED, [key.expr.clone()]))])
    } else {
        aggregate(template("$1::float8", [&key.expr]))
    }
}

/// Returns the definition of a function call, or `None` if the call stays. A call that stays may
/// still have its arguments changed in place.
fn expand_call(function: &mut Function) -> Option<Expr> {
    let name = function_name(function)?;
    let FunctionArguments::List(list) = &mut function.args else {
        return (name == "localtimestamp").then(|| template("now()::timestamp", []));
    };
    let mut operands = operands(&mut list.args);
    if let Some(array) = rows_as_array(&name, &operands) {
        return Some(call("unnest", [array]));
    }

    // Read `_value` as JSON in the functions that build JSON. The column has the type text, because
    // a record need not be JSON. Without the cast, `to_json(_value)` would return one quoted string
    // instead of an object.
    let builds_json = matches!(
        &*name.replace("jsonb", "json"),
        "to_json" | "json_agg" | "json_build_array" | "json_build_object"
    );
    if builds_json {
        for operand in operands
            .iter_mut()
            .filter(|operand| is_whole_value(operand))
        {
            **operand = template("$1::json", [&**operand]);
        }
    }

    // Give `array_agg(DISTINCT x)` and its like an `ORDER BY x`. PostgreSQL finds distinct values
    // by sorting them, and queries rely on that order.
    if name.ends_with("_agg")
        && list.duplicate_treatment == Some(DuplicateTreatment::Distinct)
        && list.clauses.is_empty()
    {
        let key = OrderByExpr {
            expr: Expr::clone(operands.first()?),
            options: OrderByOptions::default(),
            with_fill: None,
        };
        list.clauses
            .push(FunctionArgumentClause::OrderBy(vec![key]));
    }

    // `json_agg` becomes `array_agg` below. Convert its operand first, because an aggregate of
    // arrays would have two dimensions.
    if let ("json_agg" | "jsonb_agg", [operand], None) =
        (name.as_str(), &mut operands[..], list.duplicate_treatment)
    {
        **operand = call("to_json", [operand.clone()]);
    }

    if let ("percentile_cont" | "percentile_disc" | "quantile_cont", [fraction], [key]) =
        (name.as_str(), &operands[..], &function.within_group[..])
    {
        let fraction = Expr::clone(fraction);
        return Some(percentile(function, &name, &fraction, key));
    }

    // `crdt_register` is a last-writer-wins register: it returns the value with the latest time.
    // The replica and then the value itself break ties, so that the result does not depend on the
    // order of the records.
    if let ("crdt_register", [value, time, replica]) = (name.as_str(), &operands[..])
        && function.filter.is_none()
        && function.over.is_none()
    {
        return Some(template(
            "last_value($1 ORDER BY $2 NULLS FIRST, $3 NULLS FIRST, $1::text NULLS FIRST)",
            [&**value, &**time, &**replica],
        ));
    }

    if let ("age", [time]) = (name.as_str(), &operands[..]) {
        return Some(template("age(current_date, $1)", [&**time]));
    }

    let renamed = |name| {
        Expr::Function(Function {
            name: vec![Ident::new(name)].into(),
            ..function.clone()
        })
    };
    Some(match name.as_str() {
        "json_agg" | "jsonb_agg" => call("to_json", [renamed("array_agg")]),
        "variance" => renamed("var_samp"),
        "every" => renamed("bool_and"),
        // Turn `min(x) OVER w` into `CASE WHEN count(x) OVER w > 0 THEN min(x) OVER w END`. If a
        // frame has only nulls, DataFusion would repeat the minimum of the previous frame.
        "min" if function.over.is_some() => template(
            "CASE WHEN $1 > 0 THEN $2 END",
            [&renamed("count"), &renamed("min")],
        ),
        _ => return None,
    })
}
