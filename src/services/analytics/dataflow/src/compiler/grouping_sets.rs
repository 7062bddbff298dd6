//! `ROLLUP`, `CUBE` and `GROUPING SETS`, as a plain `GROUP BY` over a copy of each row for each set.
//!
//! A copy has its set's *grouping ID*, which has a bit for each key that the set lacks. These keys
//! are null in the copy's group. DataFusion computes `grouping()` from the same ID.
//!
//! ```text
//!   GROUP BY ROLLUP (country, city)
//!
//!   ('fr', 'Nice')  =>  ('fr', 'Nice', 0b00), ('fr', NULL, 0b01), (NULL, NULL, 0b11)
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use datafusion::common::{Column, ScalarValue};
use datafusion::logical_expr::{
    self as logical, Expr, GroupingSet, LogicalPlan, LogicalPlanBuilder, ident, lit, when,
};

use super::patterns::unaliased;
use super::{Compiler, Properties, unsupported};
use crate::{Result, RowCodec};

/// The most keys, which leaves the other bits of an ID for telling equal sets apart.
const KEYS_MAX: usize = 32;
/// The most keys of a `CUBE`, which then has 4096 sets.
const CUBE_KEYS_MAX: usize = 12;

/// Returns the keys of each set.
fn list_sets(sets: &GroupingSet) -> Result<Vec<Vec<&Expr>>> {
    Ok(match sets {
        GroupingSet::GroupingSets(sets) => sets.iter().map(Vec::from_iter).collect(),
        GroupingSet::Rollup(keys) => (0..=keys.len())
            .map(|count| Vec::from_iter(&keys[..count]))
            .collect(),
        GroupingSet::Cube(keys) if keys.len() > CUBE_KEYS_MAX => {
            return unsupported(&format!("a CUBE of more than {CUBE_KEYS_MAX} keys"));
        }
        GroupingSet::Cube(keys) => logical::utils::powerset(keys)?,
    })
}

/// Returns the grouping ID of each set. The last key has the lowest bit. Above the keys' bits is the
/// number of earlier sets that are equal, because each of them has its own rows in the result.
fn grouping_ids(sets: &[Vec<&Expr>], keys: &[&Expr]) -> Vec<u64> {
    let mut repetitions = BTreeMap::<u64, u64>::new();
    let mut ids = Vec::new();
    for set in sets {
        let mut missing_keys = 0;
        for key in keys {
            missing_keys = missing_keys << 1 | u64::from(!set.contains(key));
        }

        let repetition = repetitions.entry(missing_keys).or_default();
        ids.push(*repetition << keys.len() | missing_keys);
        *repetition += 1;
    }
    ids
}

impl Compiler<'_> {
    /// Compiles an aggregate whose groups are `grouping`.
    pub(super) fn grouping_sets(
        &mut self,
        aggregate: &logical::Aggregate,
        grouping: &GroupingSet,
    ) -> Result<Properties> {
        let keys = grouping.distinct_expr();
        if keys.len() > KEYS_MAX {
            return unsupported(&format!("grouping sets of more than {KEYS_MAX} keys"));
        }
        let sets = list_sets(grouping)?;

        // The result has the keys, the ID and then the aggregates.
        let schema = &aggregate.schema;
        let id_field = schema.field(keys.len());
        let id_type = id_field.data_type();
        let mut ids = Vec::new();
        for id in grouping_ids(&sets, &keys) {
            ids.push(ScalarValue::from(id).cast_to(id_type)?);
        }

        // Copy each row for each ID.
        let input_columns = aggregate.input.schema().columns().into_iter();
        let id_list = ScalarValue::List(ScalarValue::new_list_nullable(&ids, id_type));
        let mut columns = Vec::from_iter(input_columns.map(Expr::Column));
        columns.push(lit(id_list).alias("#grouping_id"));
        let copies = LogicalPlanBuilder::from(Arc::clone(&aggregate.input))
            .project(columns)?
            .unnest_column(Column::from_name("#grouping_id"))?
            .build()?;

        // A key of all sets stays as it is, so that a window's bound keeps its watermark.
        let mut groups = Vec::new();
        for (key, column) in keys.iter().zip(schema.columns()) {
            let mut ids_with_key = Vec::new();
            for (set, id) in sets.iter().zip(&ids) {
                if set.contains(key) {
                    ids_with_key.push(lit(id.clone()));
                }
            }

            let mut group = unaliased(key).clone();
            if ids_with_key.len() < sets.len() {
                group = when(ident("#grouping_id").in_list(ids_with_key, false), group).end()?;
            }
            groups.push(group.alias_qualified(column.relation, column.name));
        }
        groups.push(ident("#grouping_id").alias(id_field.name()));

        // The set without keys has a row even if the input has none.
        let key_columns = schema.as_arrow().project(&Vec::from_iter(0..keys.len()))?;
        let null_keys = RowCodec::new(&key_columns)?.null_row()?;
        let id_codec = RowCodec::of_types([id_type.clone()])?;
        let mut permanent_groups = Vec::new();
        for (set, id) in sets.iter().zip(&ids) {
            if set.is_empty() {
                let encoded_id = id_codec.encode(&[id.to_array()?])?;
                permanent_groups.push([&null_keys, encoded_id.get(0)].concat());
            }
        }

        let plain = logical::Aggregate::try_new_with_schema(
            Arc::new(copies),
            groups,
            aggregate.aggr_expr.clone(),
            Arc::clone(schema),
        )?;
        self.group_by(
            &LogicalPlan::Aggregate(plain.clone()),
            &plain,
            permanent_groups,
        )
    }
}
