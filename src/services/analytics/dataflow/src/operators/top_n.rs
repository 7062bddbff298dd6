//! `ORDER BY .. LIMIT`, and a filter on `row_number()`.
//!
//! The rows of each partition are stored in their sort order, so the result is the start of a range.
//! All keys start with the partition's window, as those of an aggregate do:
//!
//! ```text
//!   window | 'r' | partition | sort key | row   =>  the row's copies and length
//!   window | 'd' | partition                    =>  the end of the partition's TTL
//! ```

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use datafusion::arrow::array::UInt64Array;
use datafusion::arrow::datatypes::DataType;

use super::aggregate::{NO_WINDOW, open_window};
use super::{Clock, Operator, Step, Timer};
use crate::changes::EncodedChanges;
use crate::encoding::{EncodedRows, KeyExprs, time_key};
use crate::store::{decode, prefixed};
use crate::{Changes, Result, RowCodec, StateStore};

const ROWS: u8 = b'r';
const DEADLINE: u8 = b'd';

/// When a partition leaves the state.
#[derive(Clone, Copy)]
pub(crate) enum PartitionExpiry {
    /// When its last row is deleted.
    Never,
    /// When the watermark passes the partition key with this index. Its rows stay in the result.
    Window { key: usize },
    /// When it has had no row for this many microseconds. Its rows leave the result.
    Ttl { ttl_us: i64 },
}

/// The first rows of each partition.
pub(crate) struct TopN {
    pub(crate) partitions: KeyExprs,
    pub(crate) order: KeyExprs,
    pub(crate) input: RowCodec,
    pub(crate) output: RowCodec,
    /// The positions that are in the result, from 0.
    pub(crate) positions: Range<usize>,
    /// The row number of each position, if it is a column of the output.
    pub(crate) numbers: Option<EncodedRows>,
    /// Whether a row that has left the first ones can never return.
    pub(crate) is_append_only: bool,
    pub(crate) expiry: PartitionExpiry,
}

impl TopN {
    /// Encodes the row numbers from 1 to `count`.
    pub(crate) fn row_numbers(count: usize) -> Result<EncodedRows> {
        let numbers = UInt64Array::from_iter_values(1..=count as u64);
        RowCodec::of_types([DataType::UInt64])?.encode(&[Arc::new(numbers)])
    }

    /// Emits a partition's current result with `weight`, and returns the first key after it.
    fn emit(
        &self,
        prefix: &[u8],
        weight: i64,
        store: &StateStore,
        output: &mut EncodedChanges,
    ) -> Result<Option<Vec<u8>>> {
        let mut next_position = 0;
        let mut rest = None;
        store.scan(prefixed(prefix), |key, entry| {
            if next_position >= self.positions.end {
                rest = Some(key.to_vec());
                return Ok(false);
            }

            let (copies, length): (usize, usize) = decode(entry)?;
            let row = &key[key.len().saturating_sub(length)..];
            let first = next_position.max(self.positions.start);
            next_position += copies;

            for position in first..next_position.min(self.positions.end) {
                let number = self.numbers.as_ref().map(|numbers| numbers.get(position));
                output.push(&[row, number.unwrap_or_default()], weight)?;
            }
            Ok(true)
        })?;
        Ok(rest)
    }

    fn windows(&self, input: &Changes, step: &Step<'_>) -> Result<Vec<i64>> {
        let PartitionExpiry::Window { key } = self.expiry else {
            return Ok(vec![NO_WINDOW; input.len()]);
        };
        let times = input.times(&self.partitions.exprs[key])?.into_iter();
        times
            .map(|time| open_window(time, step.watermark, false))
            .collect()
    }

    /// Makes sure that a partition which has just changed will expire.
    fn schedule_expiry(&self, window: i64, partition: &[u8], step: &mut Step<'_>) -> Result<()> {
        if window != NO_WINDOW {
            return step.set_timer(Clock::Event, window, &[]);
        }
        let PartitionExpiry::Ttl { ttl_us } = self.expiry else {
            return Ok(());
        };

        // Only a new partition needs a timer. An earlier one is set again when it fires.
        let key = step.keys.data(&[&time_key(window), &[DEADLINE], partition]);
        let deadline = step.now.saturating_add(ttl_us);
        if step.store.get(&key)?.is_none() {
            step.set_timer(Clock::Processing, deadline, partition)?;
        }
        step.store.save(key, Some(deadline))
    }

    /// Deletes the partition that a timer names, unless it has had a row since.
    fn expire_partition(
        &self,
        timer: &Timer,
        step: &mut Step<'_>,
        output: &mut EncodedChanges,
    ) -> Result<()> {
        let partition = &timer.payload[..];
        let window = time_key(NO_WINDOW);
        let prefix = step.keys.data(&[&window, &[ROWS], partition]);

        let deadline_key = step.keys.data(&[&window, &[DEADLINE], partition]);
        if let Some(deadline) = step.store.load::<i64>(&deadline_key)? {
            if deadline > timer.time {
                return step.set_timer(timer.clock, deadline, partition);
            }
            step.store.put(deadline_key, None)?;
            self.emit(&prefix, -1, step.store, output)?;
        }

        if step.take_entries(prefixed(&prefix))?.rest.is_some() {
            step.set_timer(timer.clock, timer.time, partition)?;
        }
        Ok(())
    }
}

impl Operator for TopN {
    fn apply(&self, inputs: &[Changes], step: &mut Step<'_>) -> Result<Changes> {
        let input = &inputs[0];
        let windows = self.windows(input, step)?;
        let partitions = self.partitions.encode(input)?;
        let order = self.order.encode(input)?;
        let rows = self.input.encode(input.rows.columns())?;

        let mut changed = BTreeMap::<_, Vec<usize>>::new();
        for (index, window) in windows.into_iter().enumerate() {
            let partition = partitions.get(index);
            changed.entry((window, partition)).or_default().push(index);
        }

        // Retract each partition's old result and emit the new one. What they share cancels out.
        let mut output = EncodedChanges::default();
        for ((window, partition), indexes) in changed {
            let prefix = step.keys.data(&[&time_key(window), &[ROWS], partition]);
            self.emit(&prefix, -1, step.store, &mut output)?;

            for index in indexes {
                let row = rows.get(index);
                let key = [&prefix, order.get(index), row].concat();
                let stored: Option<(i64, usize)> = step.store.load(&key)?;
                let copies = stored.map_or(0, |(copies, _)| copies) + input.weights[index];
                step.store
                    .save(key, (copies != 0).then_some((copies, row.len())))?;
            }

            let rest = self.emit(&prefix, 1, step.store, &mut output)?;
            if let Some(rest) = rest.filter(|_| self.is_append_only) {
                for key in step.store.keys(rest..prefixed(&prefix).end)? {
                    step.store.put(key, None)?;
                }
            }
            self.schedule_expiry(window, partition, step)?;
        }

        output
            .consolidate()
            .decode(&self.output, Vec::new(), step.schema)
    }

    fn on_timers(&self, step: &mut Step<'_>) -> Result<Changes> {
        let mut output = EncodedChanges::default();
        while let Some(timer) = step.next_timer()? {
            match timer.clock {
                Clock::Event => drop(step.take_window(&timer)?),
                Clock::Processing => self.expire_partition(&timer, step, &mut output)?,
            }
        }
        output.decode(&self.output, Vec::new(), step.schema)
    }
}
