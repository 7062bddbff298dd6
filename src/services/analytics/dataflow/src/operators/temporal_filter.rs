//! A filter that compares a value of each row with a function of the clock, such as
//! `paid_at > now() - interval '1 hour'`.
//!
//! The function's value is the *threshold*, which rises with the clock. Once the threshold has
//! *reached* a row's value, the row leaves the result, or for the opposite comparison enters it. The
//! operator stores the rows that have not been reached, in the order of their values, and sets one
//! timer for the moment at which the first of them will be.
//!
//! Whether a row is in the result follows only from whether it is stored. So a deletion finds its
//! row in the same state as the insertion and the timers have left it, also after a restart.

use std::collections::BTreeMap;
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, TimestampMicrosecondArray};
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::physical_expr::PhysicalExprRef;

use super::{Clock, Operator, Step};
use crate::changes::EncodedChanges;
use crate::encoding::KeyExprs;
use crate::store::{decode, prefixed};
use crate::{Changes, DataflowError, Result, RowCodec};

/// How far ahead a timer can be, which is a hundred years.
const HORIZON_MS: i64 = 100 * 365 * 86_400_000;

/// What happens to a row when the threshold reaches its value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Hash)]
pub(crate) enum Transition {
    Enters,
    Leaves,
}

/// One comparison with the clock.
pub(crate) struct TemporalFilter {
    /// The row's value, which has the type of the threshold.
    pub(crate) value: KeyExprs,
    /// An expression over `clock_schema`, whose only column is the time.
    pub(crate) threshold: PhysicalExprRef,
    pub(crate) clock_schema: SchemaRef,
    pub(crate) transition: Transition,
    /// Whether a value that equals the threshold has been reached.
    pub(crate) reaches_equal: bool,
    /// The condition under which a row passes at any time.
    pub(crate) exemption: Option<PhysicalExprRef>,
    pub(crate) rows: RowCodec,
}

/// The value of a stored row, whose key is its value followed by its content.
#[derive(serde::Serialize, serde::Deserialize)]
struct Entry(
    /// The number of copies.
    i64,
    /// The length of the content.
    usize,
);

impl TemporalFilter {
    /// Returns the key below which all rows have been reached at a time.
    fn boundary(&self, time_us: i64, step: &Step<'_>) -> Result<Vec<u8>> {
        let time: ArrayRef = Arc::new(TimestampMicrosecondArray::from(vec![time_us]));
        let clock = Changes::new(&self.clock_schema, &[time], vec![1])?;
        let threshold = clock.evaluate(&self.threshold)?;
        if threshold.logical_null_count() > 0 {
            let reason = "the side of a comparison that has now() is null";
            return Err(DataflowError::Limit(reason.to_owned()));
        }

        let encoded = self.value.codec.encode(&[threshold])?;
        let equal_rows = prefixed(&step.keys.data(&[encoded.get(0)]));
        Ok(if self.reaches_equal {
            equal_rows.end
        } else {
            equal_rows.start
        })
    }

    /// Sets a timer for the first millisecond in which the row with this key has been reached. The
    /// threshold has no inverse, so this is a binary search.
    fn schedule(&self, key: &[u8], step: &mut Step<'_>) -> Result<()> {
        let mut too_early_ms = step.now / 1000;
        let mut reached_ms = too_early_ms + HORIZON_MS;
        while reached_ms - too_early_ms > 1 {
            let middle_ms = too_early_ms.midpoint(reached_ms);
            if key < &self.boundary(middle_ms * 1000, step)?[..] {
                reached_ms = middle_ms;
            } else {
                too_early_ms = middle_ms;
            }
        }

        // A timer is due once the clock is past its time.
        step.set_timer(Clock::Processing, reached_ms * 1000 - 1, &[])
    }

    fn first_key(step: &Step<'_>) -> Result<Option<Vec<u8>>> {
        let first = step.store.first(prefixed(&step.keys.data(&[])), false)?;
        Ok(first.map(|(key, _)| key))
    }
}

impl Operator for TemporalFilter {
    fn apply(&self, inputs: &[Changes], step: &mut Step<'_>) -> Result<Changes> {
        let input = &inputs[0];
        let values = input.evaluate_all(&self.value.exprs)?;
        let nulls = values[0].logical_nulls();
        let sort_keys = self.value.codec.encode(&values)?;
        let contents = self.rows.encode(input.rows.columns())?;
        let exemptions = match &self.exemption {
            Some(exemption) => input.test(Some(exemption))?,
            None => vec![false; input.len()],
        };

        // Add up the weights of each row, so that a deletion cannot come before its insertion.
        let mut output = EncodedChanges::default();
        let mut weights = BTreeMap::<_, i64>::new();
        for (index, weight) in input.weights.iter().enumerate() {
            let content = contents.get(index);
            if exemptions[index] {
                output.push(&[content], *weight)?;
            } else if nulls.as_ref().is_none_or(|nulls| nulls.is_valid(index)) {
                *weights.entry((sort_keys.get(index), content)).or_default() += weight;
            }
        }

        let boundary = self.boundary(step.now, step)?;
        let old_first = Self::first_key(step)?;
        let mut first_stored = None;
        for ((sort_key, content), weight) in weights {
            // An insertion is stored unless it has been reached. A deletion takes stored copies
            // first, and any others have been reached.
            let key = step.keys.data(&[sort_key, content]);
            let mut stored_weight = 0;
            if weight < 0 || key >= boundary {
                let old_copies = step.store.load::<Entry>(&key)?.map_or(0, |entry| entry.0);
                stored_weight = weight.max(-old_copies);

                let copies = old_copies + stored_weight;
                if stored_weight > 0 {
                    first_stored.get_or_insert_with(|| key.clone());
                }
                if stored_weight != 0 {
                    let entry = (copies > 0).then_some(Entry(copies, content.len()));
                    step.store.save(key, entry)?;
                }
            }

            let emitted_weight = match self.transition {
                Transition::Leaves => stored_weight,
                Transition::Enters => weight - stored_weight,
            };
            if emitted_weight != 0 {
                output.push(&[content], emitted_weight)?;
            }
        }

        // If an earlier row was stored already, its timer comes first and will set the next.
        if let Some(key) = first_stored
            && old_first.is_none_or(|old_first| key < old_first)
        {
            self.schedule(&key, step)?;
        }
        output.decode(&self.rows, Vec::new(), step.schema)
    }

    fn on_timers(&self, step: &mut Step<'_>) -> Result<Changes> {
        let mut output = EncodedChanges::default();
        while let Some(timer) = step.next_timer()? {
            let reached = step.keys.data(&[])..self.boundary(step.now, step)?;
            let taken = step.take_entries(reached)?;
            for (key, entry) in &taken.entries {
                let Entry(copies, length) = decode(entry)?;
                let weight = match self.transition {
                    Transition::Enters => copies,
                    Transition::Leaves => -copies,
                };
                output.push(&[&key[key.len().saturating_sub(length)..]], weight)?;
            }

            if taken.rest.is_some() {
                step.set_timer(Clock::Processing, timer.time, &[])?;
            } else if let Some(key) = Self::first_key(step)? {
                self.schedule(&key, step)?;
            }
        }
        output.decode(&self.rows, Vec::new(), step.schema)
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::Harness;

    const NOW: i64 = Harness::START_SECONDS;
    const COLUMNS: &str = "id bigint, ts timestamptz";

    fn view(condition: &str) -> Harness {
        let builder = Harness::builder().table("t", COLUMNS).budget(2);
        builder.build(&format!("SELECT id FROM t WHERE {condition}"))
    }

    /// Inserts rows whose IDs are their times, in seconds from the start of the test.
    fn insert(view: &mut Harness, offsets: &[i64]) {
        for offset in offsets {
            view.insert("t", &[&format!("{offset},{}", NOW + offset)]);
        }
    }

    #[test]
    fn rows_enter_and_leave_without_input_and_across_restarts() {
        let mut view = view("ts BETWEEN now() - INTERVAL '1 minute' AND now()");
        let empty_entries = view.state_entries();
        insert(&mut view, &[-61, -60, 0, 10, 11, 12, 13, 500]);
        assert_eq!(view.rows(), ["-60", "0"]);

        view.sleep(10);
        assert_eq!(view.rows(), ["0", "10"]);
        view.restart();
        view.sleep(60);
        assert_eq!(view.rows(), ["10", "11", "12", "13"]);

        view.sleep(1000);
        assert_eq!(view.rows(), [""; 0]);
        assert!(
            view.state_entries() <= empty_entries + 9,
            "only the table remains"
        );
    }

    #[test]
    fn a_deletion_retracts_only_a_row_that_is_in_the_result() {
        let mut view = view("now() > ts AND ts + INTERVAL '1 minute' > now()");
        insert(&mut view, &[-100, -30, -1, 0, 100]);
        view.sleep(30);
        view.take_changes();

        for id in ["-100", "-30", "-1", "100"] {
            view.delete("t", id);
        }
        view.sleep(200);
        assert_eq!(view.take_changes(), ["--1", "-0"]);
    }

    #[test]
    fn a_waiting_row_causes_no_work_before_it_is_due() {
        let mut view = view("ts >= date_trunc('hour', now()) OR id = -9000");
        insert(&mut view, &[-9000, -8000, 0]);
        view.advance();
        assert_eq!(view.rows(), ["-9000", "0"]);

        // The test starts 2000 seconds after a full hour.
        let pieces = view.pieces;
        view.sleep(1599);
        assert_eq!(view.pieces, pieces);
        view.sleep(1);
        assert_eq!(view.rows(), ["-9000"]);
    }

    #[test]
    fn a_filter_on_the_clock_bounds_the_state_above_it() {
        let mut view = Harness::builder().stream("t", COLUMNS).build(
            "SELECT id, count(*) FROM t WHERE ts > now() - INTERVAL '1 minute' AND id >= 0 GROUP BY id",
        );
        assert_eq!(view.dataflow.unbounded_state(), [""; 0]);

        insert(&mut view, &[0, 0, 30]);
        assert_eq!(view.rows(), ["0,2", "30,1"]);
        view.sleep(60);
        assert_eq!(view.rows(), ["30,1"]);
    }

    #[test]
    fn a_condition_that_does_not_rise_with_the_clock_is_rejected() {
        for condition in [
            "date_part('hour', now()) > id",
            "ts <> now()",
            "ts > now() OR ts < now() - INTERVAL '1 day'",
            "now() - ts < INTERVAL '1 day'",
        ] {
            let sql = format!("SELECT id FROM t WHERE {condition}");
            let outcome = Harness::builder().table("t", COLUMNS).try_build(&sql);
            assert!(outcome.is_err_and(|error| error.to_string().contains("rises with the clock")));
        }
    }
}
