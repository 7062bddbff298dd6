//! The description of a dataflow that is stored with its state.
//!
//! A view plans its SQL again at each start, so after an update of DataFusion it may get another
//! plan than the one that wrote its state. The description therefore has nothing that the planner
//! or Arrow spells. A column is identified by how it is computed from the topics' columns, and a
//! type by what its stored bytes mean. `sum(t.x * Int64(2))` and `sum(__common_expr_1)` are thus
//! the same column, and so are a `Utf8` and a `Utf8View`.

use std::collections::{HashMap, HashSet};
use std::fmt::Write as _;

use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::tree_node::{TreeNode as _, TreeNodeRecursion};
use datafusion::logical_expr::{Expr, LogicalPlan};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use crate::dataflow::PROGRESS_KEY;
use crate::layout::STATE_VERSION;
use crate::node::Node;
use crate::progress::Progress;
use crate::{Dataflow, Result, StateStore};

/// The operators that have written some state, in the order of their key prefixes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredLayout {
    state_version: u32,
    /// The operators up to the last one that has state.
    body: Vec<StoredOperator>,
    /// The stateless operators above the body.
    tail: Vec<StoredOperator>,
    key: Option<Vec<usize>>,
    origins: usize,
    emits_on_close: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct StoredOperator {
    shape: String,
    /// A digest of the output columns, of which there may be thousands.
    columns: u64,
}

/// The computations behind the column names that a plan introduces.
#[derive(Default)]
pub(crate) struct ColumnLineage(HashMap<String, String>);

impl ColumnLineage {
    pub(crate) fn of(plan: &LogicalPlan) -> Result<Self> {
        let mut nodes = vec![plan];
        let mut scanned = HashSet::new();
        let mut next = 0;
        while let Some(&node) = nodes.get(next) {
            if let LogicalPlan::TableScan(scan) = node {
                let fields = scan.projected_schema.fields();
                scanned.extend(fields.iter().map(|field| field.name()));
            }
            nodes.extend(node.inputs());
            next += 1;
        }

        // Visit the inputs of a node before the node.
        let mut lineage = Self::default();
        for node in nodes.into_iter().rev() {
            let outputs: Vec<&Expr> = match node {
                LogicalPlan::Projection(projection) => projection.expr.iter().collect(),
                LogicalPlan::Window(window) => window.window_expr.iter().collect(),
                LogicalPlan::Aggregate(aggregate) => {
                    let groups = aggregate.group_expr.iter();
                    groups.chain(&aggregate.aggr_expr).collect()
                }
                _ => continue,
            };

            let mut introduced = Vec::new();
            for expr in outputs {
                let (_, name) = expr.qualified_name();
                if !scanned.contains(&name) {
                    introduced.push((name, lineage.describe(expr)?));
                }
            }
            lineage.0.extend(introduced);
        }
        Ok(lineage)
    }

    fn of_column<'a>(&'a self, name: &'a str) -> &'a str {
        self.0.get(name).map_or(name, String::as_str)
    }

    /// Describes an expression. A call becomes a digest, so that nesting does not make it grow.
    fn describe(&self, expr: &Expr) -> datafusion::common::Result<String> {
        let mut text = match expr {
            Expr::Column(column) => return Ok(self.of_column(&column.name).to_owned()),
            Expr::Alias(alias) => return self.describe(&alias.expr),
            // The planner chooses where it converts types. A column's own type is stored anyway.
            Expr::Cast(cast) => return self.describe(&cast.expr),
            Expr::Literal(value, _) => return Ok(format!("'{value}'")),
            Expr::BinaryExpr(binary) => binary.op.to_string(),
            Expr::ScalarFunction(call) => call.name().to_owned(),
            Expr::AggregateFunction(call) if call.params.distinct => {
                format!("{} distinct", call.func.name())
            }
            Expr::AggregateFunction(call) => call.func.name().to_owned(),
            Expr::WindowFunction(call) => call.fun.name().to_owned(),
            other => other.variant_name().to_owned(),
        };

        expr.apply_children(|argument| {
            let _ = write!(text, " {}", self.describe(argument)?);
            Ok(TreeNodeRecursion::Continue)
        })?;
        Ok(format!("#{:x}", short_digest(&text)))
    }
}

fn short_digest(text: &str) -> u64 {
    let hash = digest(&SHA256, text.as_bytes());
    u64::from_be_bytes(*hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
}

/// Names what the stored bytes of a type mean. The names are part of the stored format.
fn stored_type(data_type: &DataType) -> String {
    use DataType as T;
    let unit_name = |unit: &TimeUnit| match unit {
        TimeUnit::Second => "s",
        TimeUnit::Millisecond => "ms",
        TimeUnit::Microsecond => "us",
        TimeUnit::Nanosecond => "ns",
    };

    match data_type {
        T::Null => "null".to_owned(),
        T::Boolean => "boolean".to_owned(),
        T::Float32 | T::Float64 => "float".to_owned(),
        T::Decimal128(_, places) | T::Decimal256(_, places) => format!("decimal({places})"),
        T::Utf8 | T::Utf8View => "text".to_owned(),
        T::LargeUtf8 => "json".to_owned(),
        T::Binary => "bytes".to_owned(),
        T::Date32 => "date".to_owned(),
        T::Time64(unit) => format!("time({})", unit_name(unit)),
        T::Timestamp(unit, _) => format!("timestamp({})", unit_name(unit)),
        T::Duration(unit) => format!("duration({})", unit_name(unit)),
        T::List(item) => format!("list({})", stored_type(item.data_type())),
        T::Map(entry, _) => format!("map({})", stored_type(entry.data_type())),
        T::Struct(fields) => {
            let mut text = "struct(".to_owned();
            for field in fields {
                let _ = write!(text, "{} {},", field.name(), stored_type(field.data_type()));
            }
            text + ")"
        }
        integer if integer.is_integer() => "integer".to_owned(),
        // The other types are stored in Arrow's own row format, so they are Arrow's to name.
        other => other.to_string(),
    }
}

impl Dataflow {
    /// Returns the description to store with this dataflow's state.
    #[must_use]
    pub fn stored_layout(&self) -> StoredLayout {
        let describe = |node: &Node| {
            let mut columns = String::new();
            for field in node.schema.fields() {
                let lineage = self.lineage.of_column(field.name());
                let _ = write!(columns, "{lineage} {},", stored_type(field.data_type()));
            }
            StoredOperator {
                shape: node.shape(),
                columns: short_digest(&columns),
            }
        };

        let (body, tail) = self.nodes.split_at(self.body().len());
        StoredLayout {
            state_version: STATE_VERSION,
            body: body.iter().map(describe).collect(),
            tail: tail.iter().map(describe).collect(),
            key: self.key.clone(),
            origins: self.origins.len(),
            emits_on_close: self.emits_on_close,
        }
    }

    /// Returns whether this dataflow can start with the state in `store`, which another plan of the
    /// same query has written with the layout `stored`.
    ///
    /// # Errors
    /// The store has failed.
    pub fn can_start_with(&self, stored: &StoredLayout, store: &StateStore) -> Result<bool> {
        let mut own = self.stored_layout();
        if own == *stored {
            return Ok(true);
        }

        // An operator of the tail has state too while it has unfinished work.
        let progress: Option<Progress> = store.load(PROGRESS_KEY)?;
        let nodes = progress.unwrap_or_default().nodes;
        let mut tail = nodes.iter().skip(stored.body.len());
        let is_tail_busy = tail.any(|node| node.is_deferred);

        own.tail.clone_from(&stored.tail);
        Ok(own == *stored && !is_tail_busy)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use datafusion::arrow::datatypes::Field;

    use super::*;

    #[test]
    fn types_have_our_own_names() {
        let time = DataType::Timestamp(TimeUnit::Microsecond, Some("UTC".into()));
        let tags = DataType::List(Arc::new(Field::new("element", DataType::Utf8View, false)));
        let fields = vec![
            Field::new("at", time, true),
            Field::new("price", DataType::Decimal128(38, 2), true),
            Field::new("tags", tags, true),
        ];
        assert_eq!(
            stored_type(&DataType::Struct(fields.into())),
            "struct(at timestamp(us),price decimal(2),tags list(text),)"
        );
    }
}
