//! Aggregates that merge state-based CRDTs (Shapiro et al., "Conflict-free Replicated Data Types",
//! 2011).
//!
//! Both aggregates keep the greatest number for each pair of names. A maximum depends on neither
//! the order of the records nor their duplicates, which is what makes the result converge.
//!
//! | aggregate | names | number |
//! |---|---|---|
//! | `crdt_counter` | a replica, and a direction | the replica's total in that direction |
//! | `crdt_set` | an element, and a tag | 1 if that addition has been removed, and otherwise 0 |

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use datafusion::arrow::array::{Array as _, ArrayRef, AsArray as _};
use datafusion::arrow::datatypes::DataType::{self, Binary, Boolean, Int64, Utf8};
use datafusion::arrow::datatypes::Int64Type;
use datafusion::common::{Result, ScalarValue, exec_datafusion_err, exec_err};
use datafusion::logical_expr::{Accumulator, AggregateUDF, Volatility, create_udaf};

use crate::store::{decode, encode};

const INCREMENTS: &str = "+";
const DECREMENTS: &str = "-";

/// Returns `crdt_counter(replica, increments, decrements)` and
/// `crdt_set(element, tag, is_removed)`.
pub(super) fn all() -> [AggregateUDF; 2] {
    let elements = DataType::new_list(Utf8, true);
    [
        define(Crdt::Counter, "crdt_counter", [Utf8, Int64, Int64], Int64),
        define(Crdt::Set, "crdt_set", [Utf8, Utf8, Boolean], elements),
    ]
}

fn define(crdt: Crdt, name: &str, parameters: [DataType; 3], result: DataType) -> AggregateUDF {
    create_udaf(
        name,
        parameters.into(),
        Arc::new(result),
        Volatility::Immutable,
        Arc::new(move |_| {
            Ok(Box::new(Maxima {
                crdt,
                entries: BTreeMap::new(),
                bytes: 0,
            }))
        }),
        Arc::new(vec![Binary]),
    )
}

#[derive(Debug, Clone, Copy)]
enum Crdt {
    /// A PN-counter.
    Counter,
    /// An observed-remove set.
    Set,
}

/// The greatest number for each pair of names.
#[derive(Debug)]
struct Maxima {
    crdt: Crdt,
    entries: BTreeMap<(String, String), i64>,
    /// The memory of the entries.
    bytes: usize,
}

impl Maxima {
    fn raise(&mut self, name: &str, part: &str, value: i64) {
        match self.entries.entry((name.to_owned(), part.to_owned())) {
            Entry::Occupied(mut entry) => {
                let greatest = entry.get_mut();
                *greatest = value.max(*greatest);
            }
            Entry::Vacant(entry) => {
                self.bytes += size_of::<(String, String, i64)>() + name.len() + part.len();
                entry.insert(value);
            }
        }
    }

    fn update_counter(&mut self, columns: &[ArrayRef]) {
        let replicas = columns[0].as_string::<i32>();
        for (direction, totals) in [(INCREMENTS, &columns[1]), (DECREMENTS, &columns[2])] {
            for (replica, total) in replicas.iter().zip(totals.as_primitive::<Int64Type>()) {
                if let (Some(replica), Some(total)) = (replica, total) {
                    self.raise(replica, direction, total);
                }
            }
        }
    }

    fn update_set(&mut self, columns: &[ArrayRef]) -> Result<()> {
        let tags = columns[1].as_string::<i32>();
        let removals = columns[2].as_boolean();
        for (row, element) in columns[0].as_string::<i32>().iter().enumerate() {
            let Some(element) = element else {
                continue;
            };
            if tags.is_null(row) {
                return exec_err!("crdt_set needs a tag for each element");
            }

            let is_removed = removals.is_valid(row) && removals.value(row);
            self.raise(element, tags.value(row), is_removed.into());
        }
        Ok(())
    }

    fn counter_value(&self) -> Result<ScalarValue> {
        let mut value = 0;
        for ((_, direction), total) in &self.entries {
            if direction == INCREMENTS {
                value += i128::from(*total);
            } else {
                value -= i128::from(*total);
            }
        }

        match i64::try_from(value) {
            Ok(value) => Ok(value.into()),
            Err(_) => exec_err!("bigint out of range"),
        }
    }

    /// Returns the elements that have an addition which has not been removed.
    fn set_value(&self) -> ScalarValue {
        let mut present = BTreeSet::new();
        for ((element, _), is_removed) in &self.entries {
            if *is_removed == 0 {
                present.insert(element.as_str());
            }
        }

        let elements = Vec::from_iter(present.into_iter().map(ScalarValue::from));
        ScalarValue::List(ScalarValue::new_list_nullable(&elements, &Utf8))
    }
}

impl Accumulator for Maxima {
    fn update_batch(&mut self, columns: &[ArrayRef]) -> Result<()> {
        match self.crdt {
            Crdt::Counter => self.update_counter(columns),
            Crdt::Set => self.update_set(columns)?,
        }
        Ok(())
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        match self.crdt {
            Crdt::Counter => self.counter_value(),
            Crdt::Set => Ok(self.set_value()),
        }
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
