//! The translation of aggregates with `OVER`.
//!
//! Flink's streaming `OVER` is much narrower than ours. It sorts one stream by its event time, its
//! frames end at the current row, and all functions of a `SELECT` have the same window. [`find`]
//! accepts only that form.

use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    DataType, Expr, Function, FunctionArguments, GroupByExpr, Select, SelectItem, TableFactor,
    TimezoneInfo, WindowFrameBound, WindowFrameUnits, WindowSpec, WindowType,
    visit_expressions_mut,
};

use super::untranslatable;
use crate::dialect::normalized;
use crate::error::QueryResult;
use crate::streaming::flow;

/// The stream that the aggregates of one `SELECT` sort.
pub(super) struct SortedStream {
    /// The name of the topic, or of a `WITH` query.
    pub(super) table: String,
    pub(super) time_column: String,
}

/// Checks the aggregates with `OVER` in a `SELECT` that has not been translated yet, and removes
/// the casts from their sort keys. Returns `None` if it has no such aggregate.
pub(super) fn find(select: &mut Select) -> QueryResult<Option<SortedStream>> {
    let mut first_window = None;
    let mut time_column = None;
    let mut check = |function: &mut Function| {
        // The caller allows `row_number` only as a top-N.
        if function.name.to_string().eq_ignore_ascii_case("row_number") {
            return Ok(());
        }
        let has_modifier = has_modifier(function);
        let window = match &mut function.over {
            None => return Ok(()),
            Some(WindowType::WindowSpec(window)) if window.window_name.is_none() => window,
            Some(_) => return untranslatable("a named window"),
        };

        if has_modifier {
            return untranslatable("OVER with DISTINCT, FILTER or IGNORE NULLS");
        } else if *first_window.get_or_insert_with(|| window.clone()) != *window {
            return untranslatable("a SELECT with two different windows");
        }
        check_frame(window)?;
        time_column = Some(use_time_column(window)?);
        Ok(())
    };

    let visited = visit_expressions_mut(&mut select.projection, |expr| match expr {
        Expr::Function(function) => flow(check(function)),
        _ => ControlFlow::Continue(()),
    });
    if let ControlFlow::Break(error) = visited {
        return Err(error);
    }
    let Some(time_column) = time_column else {
        return Ok(None);
    };

    // In Flink the time column has become a timestamp, so its text is gone.
    let selects_time = select.projection.iter().any(|item| {
        let (SelectItem::UnnamedExpr(expr) | SelectItem::ExprWithAlias { expr, .. }) = item else {
            return false;
        };
        column_name(expr).as_ref() == Some(&time_column)
    });
    if selects_time && time_column != tailwater_table::TIMESTAMP {
        return untranslatable(format_args!("column {time_column}, without its cast,"));
    }

    let table = only_table(select)?;
    Ok(Some(SortedStream { table, time_column }))
}

fn has_modifier(function: &Function) -> bool {
    let has_clause = match &function.args {
        FunctionArguments::List(list) => {
            list.duplicate_treatment.is_some() || !list.clauses.is_empty()
        }
        _ => false,
    };
    has_clause || function.filter.is_some() || function.null_treatment.is_some()
}

fn check_frame(window: &WindowSpec) -> QueryResult<()> {
    let Some(frame) = &window.window_frame else {
        return Ok(());
    };

    let starts_before = matches!(frame.start_bound, WindowFrameBound::Preceding(_));
    let ends_at_row = matches!(frame.end_bound, None | Some(WindowFrameBound::CurrentRow));
    let has_text_offset = match &frame.start_bound {
        WindowFrameBound::Preceding(Some(offset)) if frame.units == WindowFrameUnits::Range => {
            !matches!(**offset, Expr::Interval(_))
        }
        _ => false,
    };
    if !starts_before || !ends_at_row || has_text_offset || frame.units == WindowFrameUnits::Groups
    {
        return untranslatable("a frame other than `n or INTERVAL '..' PRECEDING AND CURRENT ROW`");
    }
    Ok(())
}

/// Returns the event time that is a window's only sort key, and makes that key the plain column.
fn use_time_column(window: &mut WindowSpec) -> QueryResult<String> {
    if let [key] = &mut window.order_by[..]
        && key.options.asc != Some(false)
    {
        if let Expr::Cast {
            expr,
            data_type: DataType::Timestamp(_, TimezoneInfo::Tz | TimezoneInfo::WithTimeZone),
            ..
        } = &key.expr
            && let Some(name) = column_name(expr)
        {
            key.expr = Expr::clone(expr);
            return Ok(name);
        }
        if let Some(name) = column_name(&key.expr).filter(|name| name == tailwater_table::TIMESTAMP)
        {
            return Ok(name);
        }
    }
    untranslatable("OVER with another order than `ORDER BY _timestamp` or `column::timestamptz`")
}

fn column_name(expr: &Expr) -> Option<String> {
    match expr {
        Expr::Identifier(name) => Some(normalized(name)),
        Expr::CompoundIdentifier(parts) => parts.last().map(normalized),
        _ => None,
    }
}

/// Returns the name of the only table of a `SELECT` without groups.
fn only_table(select: &Select) -> QueryResult<String> {
    if let [from] = &select.from[..]
        && from.joins.is_empty()
        && matches!(&select.group_by, GroupByExpr::Expressions(groups, _) if groups.is_empty())
        && let TableFactor::Table {
            name, args: None, ..
        } = &from.relation
        && let Some(name) = name.0.last().and_then(|part| part.as_ident())
    {
        return Ok(normalized(name));
    }
    untranslatable("OVER on anything but the rows of one topic")
}
