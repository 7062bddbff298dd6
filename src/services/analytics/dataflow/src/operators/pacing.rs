//! The operator at the top of every dataflow that spreads a very large output over several steps.
//!
//! The other operators limit the number of distinct rows that they handle in a step. But one row
//! can have millions of copies, each of which becomes a record of the view, and one record can have
//! an array with very many elements. Such an output waits in the store.

use serde::{Deserialize, Serialize};

use super::{Operator, Step};
use crate::changes::EncodedChanges;
use crate::store::{decode, prefixed};
use crate::{Changes, Result, RowCodec};

/// The number of copies that a step emits for each row of its budget. It is more than the operators
/// below emit in ordinary steps, which therefore write nothing here.
const COPIES_PER_BUDGETED_ROW: usize = 16;
/// The size of the waiting copies that one step emits.
const STEP_BYTES: usize = 16 << 20;

/// Passes its input on, with a limited number of copies of rows in each step.
pub(crate) struct Pacing {
    pub(crate) rows: RowCodec,
    pub(crate) order: WaitingOrder,
}

/// The order in which waiting rows are emitted.
pub(crate) enum WaitingOrder {
    /// That of the input, for an append-only result.
    Arrival,
    /// That of the result's key columns, so that the old and the new row of a key are adjacent.
    Key {
        columns: Vec<usize>,
        codec: RowCodec,
    },
    /// That of the rows themselves, so that a deletion cancels an insertion.
    Content,
}

/// The value of a waiting row, which is stored under its place in the order and its content.
#[derive(Serialize, Deserialize)]
struct WaitingRow {
    weight: i64,
    /// The length of the content.
    length: usize,
}

impl Operator for Pacing {
    fn apply(&self, inputs: &[Changes], step: &mut Step<'_>) -> Result<Changes> {
        let input = &inputs[0];
        let copies = input.weights.iter().map(|weight| weight.unsigned_abs());
        let copies_max = COPIES_PER_BUDGETED_ROW * step.budget();

        // If the output of several records is too large, the caller tries fewer, which is cheaper.
        let has_several_records = step.input.is_some_and(|input| input.records.len() > 1);
        if has_several_records || copies.fold(0, u64::saturating_add) <= copies_max as u64 {
            return Ok(input.clone());
        }

        let rows = self.rows.encode(input.rows.columns())?;
        let mut keys = None;
        if let WaitingOrder::Key { columns, codec } = &self.order {
            keys = Some(codec.encode(input.rows.project(columns)?.columns())?);
        }

        for (index, weight) in input.weights.iter().enumerate() {
            let row = rows.get(index);
            let key = match (&self.order, &keys) {
                (WaitingOrder::Arrival, _) => step.keys.data(&[&(index as u64).to_be_bytes(), row]),
                (_, Some(keys)) => step.keys.data(&[keys.get(index), row]),
                (_, None) => step.keys.data(&[row]),
            };

            let earlier = step.store.load::<WaitingRow>(&key)?;
            let waiting = WaitingRow {
                weight: weight + earlier.map_or(0, |earlier| earlier.weight),
                length: row.len(),
            };
            step.store
                .save(key, (waiting.weight != 0).then_some(waiting))?;
        }
        self.resume(step)
    }

    fn resume(&self, step: &mut Step<'_>) -> Result<Changes> {
        let mut copies_left = COPIES_PER_BUDGETED_ROW * step.budget();
        let mut bytes_left = STEP_BYTES;
        let mut output = EncodedChanges::default();
        let mut remainders = Vec::new();
        let has_key = matches!(self.order, WaitingOrder::Key { .. });
        let mut previous_place = Vec::new();
        let mut has_more = false;

        step.store
            .scan(prefixed(&step.keys.data(&[])), |key, value| {
                let mut waiting: WaitingRow = decode(value)?;
                let (place, row) = key.split_at(key.len() - waiting.length);

                // The deletion and the insertion that update one key must be in the same step.
                let completes_update = has_key && place == previous_place;
                if (copies_left == 0 || bytes_left == 0) && !completes_update {
                    has_more = true;
                    return Ok(false);
                }
                previous_place = place.to_vec();

                let allowed = copies_left.min(bytes_left / row.len().max(1)).max(1);
                let copies = allowed.min(waiting.weight.unsigned_abs() as usize);
                copies_left = copies_left.saturating_sub(copies);
                bytes_left = bytes_left.saturating_sub(copies * row.len());

                let weight = waiting.weight.signum() * copies as i64;
                output.push(&[row], weight)?;
                waiting.weight -= weight;
                has_more |= waiting.weight != 0;
                remainders.push((key.to_vec(), waiting));
                Ok(true)
            })?;

        for (key, waiting) in remainders {
            step.store
                .save(key, (waiting.weight != 0).then_some(waiting))?;
        }
        if has_more {
            step.defer();
        }
        output.decode(&self.rows, Vec::new(), step.schema)
    }
}
