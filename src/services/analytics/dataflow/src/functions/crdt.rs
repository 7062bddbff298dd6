//! Aggregates that merge state-based CRDTs (Shapiro et al., "Conflict-free Replicated Data Types",
//! 2011).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use datafusion::arrow::array::{Array as _, ArrayRef, AsArray as _};
use datafusion::arrow::datatypes::DataType::{self, Binary, Boolean, Int64, Utf8};
use datafusion::arrow::datatypes::Int64Type;
use datafusion::common::{Result, ScalarValue, exec_datafusion_err};
use datafusion::logical_expr::{Accumulator, AggregateUDF, Volatility, create_udaf};

use crate::store::{decode, encode};

const INCREMENTS: &str = "+";
const DECREMENTS: &str = "-";

/// Returns `crdt_counter(replica, increments, decrements)` and
/// `crdt_set(element, tag, is_removed)`.
pub(super) fn all() -> [AggregateUDF; 2] {
    let define = |name, parameters, result: DataType| {
        let is_set = result.is_nested();
        create_udaf(
            name,
            parameters,
            Arc::new(result),
            Volatility::Immutable,
            Arc::new(move |_| {
                Ok(Box::new(Maxima {
                    is_set,
                    ..Maxima::default()
                }))
            }),
            Arc::new(vec![Binary]),
        )
    };
    [
        define("crdt_counter", vec![Utf8, Int64, Int64], Int64),
        define(
            "crdt_set",
            vec![Utf8, Utf8, Boolean],
            DataType::new_list(Utf8, true),
        ),
    ]
}

/// The greatest number for each pair of names, which depends on neither order nor duplicates. A
/// counter has the total of each replica and direction. A set has 1 for each element and tag that
/// was removed, and otherwise 0.
#[derive(Debug, Default)]
struct Maxima {
    is_set: bool,
    entries: BTreeMap<(String, String), i64>,
    bytes: usize,
}

impl Maxima {
    fn raise(&mut self, name: &str, part: &str, value: i64) {
        let entry = self
            .entries
            .entry((name.to_owned(), part.to_owned()))
            .or_insert_with(|| {
                self.bytes += size_of::<(String, String, i64)>() + name.len() + part.len();
                value
            });
        *entry = value.max(*entry);
    }
}

impl Accumulator for Maxima {
    fn update_batch(&mut self, columns: &[ArrayRef]) -> Result<()> {
        for (row, name) in columns[0].as_string::<i32>().iter().enumerate() {
            let Some(name) = name else { continue };
            if !self.is_set {
                for (part, totals) in [INCREMENTS, DECREMENTS]
                    .into_iter()
                    .zip(&columns[1..])
                    .filter(|(_, totals)| totals.is_valid(row))
                {
                    self.raise(name, part, totals.as_primitive::<Int64Type>().value(row));
                }
            } else if columns[1].is_valid(row) {
                let is_removed = columns[2].is_valid(row) && columns[2].as_boolean().value(row);
                self.raise(
                    name,
                    columns[1].as_string::<i32>().value(row),
                    is_removed.into(),
                );
            } else {
                return Err(exec_datafusion_err!(
                    "crdt_set needs a tag for each element"
                ));
            }
        }
        Ok(())
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        if self.is_set {
            let present = BTreeSet::from_iter(
                self.entries
                    .iter()
                    .filter(|(_, value)| **value == 0)
                    .map(|(key, _)| key.0.as_str()),
            );
            return Ok(ScalarValue::List(ScalarValue::new_list_nullable(
                &Vec::from_iter(present.into_iter().map(Into::into)),
                &Utf8,
            )));
        }
        let total: i128 = self
            .entries
            .iter()
            .map(|(key, total)| i128::from(*total) * if key.1 == INCREMENTS { 1 } else { -1 })
            .sum();
        Ok(i64::try_from(total)
            .map_err(|_| exec_datafusion_err!("bigint out of range"))?
            .into())
    }

    fn size(&self) -> usize {
        size_of::<Self>() + self.bytes
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        Ok(vec![ScalarValue::Binary(Some(encode(&self.entries)))])
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        for state in states[0].as_binary::<i32>().iter().flatten() {
            let entries: BTreeMap<(String, String), i64> =
                decode(state).map_err(|error| exec_datafusion_err!("{error}"))?;
            for ((name, part), value) in entries {
                self.raise(&name, &part, value);
            }
        }
        Ok(())
    }
}
