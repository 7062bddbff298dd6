//! A compiled plan, and its execution.

use std::collections::{BTreeMap, BTreeSet};

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::SchemaRef;
use tailwater_client::Record;

use crate::operators::{KeySpace, Operator, Step};
use crate::watermark::Watermark;
use crate::{Changes, PartitionId, Result, StateStore, WatermarkPolicy};

/// The version of the operators' keys and values.
const STATE_VERSION: u32 = 2;

/// The reason why a topic with a TRUNCATE is not a table.
pub const UNORDERED_TRUNCATE: &str =
    "a TRUNCATE has no order among the records of other partitions; use a topic with one partition";

/// Consecutive records of one partition.
#[derive(Clone, Copy)]
pub struct Input<'a> {
    /// The partition.
    pub partition: PartitionId,
    /// The records.
    pub records: &'a [Record],
    /// A row for each record, with the topic's columns in [`Dataflow::inputs`].
    pub rows: &'a RecordBatch,
    /// In a step without records, the rows to remove from each table.
    pub removal: Option<Removal>,
    /// Whether the first record is a TRUNCATE, which earlier steps have applied.
    pub is_truncate: bool,
}

/// One step of removing a table's old rows, for a TRUNCATE or at the end of a capture's reload. The
/// step is repeated while [`Dataflow::is_removing`] is set.
#[derive(Clone, Copy)]
pub struct Removal {
    /// The offset below which a key's last record is old.
    pub before_offset: i64,
    /// The number of keys that the step examines.
    pub keys_max: usize,
}

pub(crate) struct Node {
    pub(crate) operator: Box<dyn Operator>,
    pub(crate) input_count: usize,
    pub(crate) schema: SchemaRef,
    pub(crate) watermark: Option<Watermark>,
}

/// The operators of one plan.
#[derive(Default)]
pub struct Dataflow {
    /// In postfix order.
    pub(crate) nodes: Vec<Node>,
    /// The topics, each with the positions of the columns that are read.
    pub inputs: Vec<(String, BTreeSet<usize>)>,
    /// Columns of the result in which no two rows agree, if any are known.
    pub key: Option<Vec<usize>>,
    /// Whether no row of the result is ever deleted.
    pub is_append_only: bool,
    /// The topics whose tombstones delete rows.
    pub tables: BTreeSet<String>,
    /// The last thing that was odd about a record, as a message for the user.
    pub warning: Option<&'static str>,
    /// Whether the last step has left keys that its [`Removal`] must still examine.
    pub is_removing: bool,
}

impl Dataflow {
    /// Describes the stored state. That of a dataflow with another description must not be used.
    #[must_use]
    pub fn layout(&self) -> String {
        let nodes = self.nodes.iter().map(|node| {
            let columns = node
                .schema
                .fields()
                .iter()
                .map(|field| format!("{} {},", field.name(), field.data_type()));
            format!(
                "({} {} {})",
                node.input_count,
                node.watermark.is_some(),
                String::from_iter(columns)
            )
        });
        format!(
            "{STATE_VERSION} {:?} {}",
            self.key,
            String::from_iter(nodes)
        )
    }

    /// Processes records, and passes the result's changes to `emit`. The first step must have no
    /// input: it loads the watermarks, and emits the rows of an empty input unless an earlier run
    /// has.
    ///
    /// # Errors
    /// An operator or `emit` has failed. The store is unchanged.
    pub fn step(
        &mut self,
        store: &mut StateStore,
        input: Option<Input<'_>>,
        emit: impl FnOnce(&mut StateStore, Changes) -> Result<()>,
    ) -> Result<()> {
        let mut times = Vec::new();
        self.is_removing = false;
        store.atomically(|store| {
            let mut stack = Vec::<Changes>::new();
            for (index, node) in self.nodes.iter_mut().enumerate() {
                let inputs = stack.split_off(stack.len() - node.input_count);
                let keys = KeySpace::new(index);
                if let (None, Some(watermark)) = (input, &mut node.watermark) {
                    watermark.time = store.load(&keys.watermark())?.unwrap_or(i64::MIN);
                }
                let watermark = node
                    .watermark
                    .as_ref()
                    .map_or(i64::MIN, |watermark| watermark.time);
                let mut step = Step {
                    store,
                    keys,
                    input,
                    schema: &node.schema,
                    watermark,
                    last_time: None,
                    warning: None,
                    is_removing: false,
                };
                stack.push(
                    if input.is_some()
                        && !inputs.is_empty()
                        && inputs.iter().all(|input| input.len() == 0)
                    {
                        Changes::empty(&node.schema)
                    } else {
                        node.operator.apply(&inputs, &mut step)?
                    },
                );
                times.push(step.last_time);
                self.is_removing |= step.is_removing;
                self.warning = step.warning.or(self.warning);
            }
            emit(store, stack.pop().expect("a plan has a root"))
        })?;
        for (node, time) in self.nodes.iter_mut().zip(times) {
            if let (Some(watermark), Some(time), Some(input)) = (&mut node.watermark, time, input) {
                watermark.observe(input.partition, time);
            }
        }
        Ok(())
    }

    /// Advances the watermarks and drops state behind them. `is_read` says for every partition
    /// whether it has been read to its high watermark. Returns the number of idle partitions, or
    /// `None` if no operator has a watermark.
    ///
    /// # Errors
    /// The store has failed.
    pub fn advance(
        &mut self,
        store: &mut StateStore,
        is_read: &BTreeMap<PartitionId, bool>,
        policy: WatermarkPolicy,
    ) -> Result<Option<usize>> {
        let mut idle = None::<BTreeSet<_>>;
        for (index, node) in self.nodes.iter_mut().enumerate() {
            let Some(watermark) = &mut node.watermark else {
                continue;
            };
            let before = watermark.time;
            let keys = KeySpace::new(index);
            idle.get_or_insert_default()
                .extend(watermark.advance(is_read, policy));
            if watermark.time != before {
                store.save(keys.watermark(), Some(watermark.time))?;
            }
            node.operator.expire(store, keys, watermark.time)?;
        }
        Ok(idle.map(|partitions| partitions.len()))
    }

    fn watermarks(&self) -> impl Iterator<Item = &Watermark> {
        self.nodes.iter().filter_map(|node| node.watermark.as_ref())
    }

    /// Returns the latest watermark in Unix milliseconds.
    #[must_use]
    pub fn watermark_ms(&self) -> Option<i64> {
        self.watermarks()
            .map(|watermark| watermark.time)
            .max()
            .filter(|time_us| *time_us >= 0)
            .map(|time_us| time_us / 1000)
    }

    /// Returns those of the partitions with a backlog that should wait, because their state could
    /// not be dropped. It never returns all, which is why only one watermark decides.
    #[must_use]
    pub fn partitions_ahead(
        &self,
        lagging: &[PartitionId],
        policy: WatermarkPolicy,
    ) -> Vec<PartitionId> {
        self.watermarks()
            .next()
            .map(|watermark| watermark.ahead(lagging, policy))
            .unwrap_or_default()
    }
}
