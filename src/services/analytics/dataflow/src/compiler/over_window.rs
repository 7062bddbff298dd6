//! Window functions.

use datafusion::logical_expr::{self as logical, Expr, LogicalPlan, WindowUDFImpl as _};

use super::patterns::{self, unaliased};
use super::{Compiler, Node, Properties, nullable, unsupported};
use crate::functions::fold::Fold;
use crate::operators::over_window::OverWindow;
use crate::{Result, RowCodec};

impl Compiler<'_> {
    /// Compiles window functions, whose rows `predicate` then filters.
    pub(super) fn window(
        &mut self,
        plan: &LogicalPlan,
        window: &logical::Window,
        predicate: &Expr,
    ) -> Result<Properties> {
        let functions = window.window_expr.iter().map(|expr| match unaliased(expr) {
            Expr::WindowFunction(call) => Ok((call.fun.name(), &call.params)),
            _ => unsupported("this window function"),
        });
        let functions: Vec<_> = functions.collect::<Result<_>>()?;
        let schema = window.input.schema();
        let partitions = &functions[0].1.partition_by;
        let order = &functions[0].1.order_by;
        if let ([("row_number", _)], Some(count)) = (
            &functions[..],
            patterns::upper_bound(predicate, plan.schema(), schema.fields().len()),
        ) {
            return self.top_n(plan, partitions, order, 0..count);
        }
        let mut calls = Vec::new();
        for (name, call) in &functions {
            calls.push(
                match Fold::ALL.into_iter().find(|fold| fold.name() == *name) {
                    None if *name == "row_number" => {
                        return unsupported(
                            "row_number() beside other window functions, or without a filter such \
                             as `<= 10`",
                        );
                    }
                    None => {
                        return unsupported(&format!(
                            "{name}() OVER; use row_number, lag, locf, counter_rate, ewma_score \
                             or mad_score, or GROUP BY over hop()"
                        ));
                    }
                    Some(Fold::Lag) if call.args.len() > 1 || call.null_treatment.is_some() => {
                        return unsupported("lag() with an offset, a default or IGNORE NULLS");
                    }
                    Some(_)
                        if order.is_empty()
                            || (&call.partition_by, &call.order_by) != (partitions, order) =>
                    {
                        return unsupported(
                            "OVER without ORDER BY, or these windows in one SELECT",
                        );
                    }
                    Some(fold) => (fold, self.exprs(&call.args, schema)?),
                },
            );
        }
        let input = self.compile(&window.input)?;
        let time = input.times.of(&order[0].expr).filter(|_| order[0].asc);
        let operator = OverWindow {
            partitions: self.keys(partitions, schema)?,
            order: self.order(order, schema)?,
            rows: RowCodec::new(schema.as_arrow())?,
            calls,
            expires: time.is_some(),
        };
        self.push(
            Node::new("OverWindow", nullable(plan.schema()), 1, operator).with_watermark(time),
        );
        Ok(Properties::updating(input.keys))
    }
}
