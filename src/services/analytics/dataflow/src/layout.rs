//! How a dataflow recognizes its own state, and when it can use the state of another.
//!
//! The operators are in postfix order, and each has its index in its keys. So two dataflows can
//! share state if they agree up to their last stateful operator. The stateless operators above that
//! one, the *tail*, may differ.

use std::fmt::Write as _;

use datafusion::arrow::datatypes::{DataType, FieldRef, Fields};

use crate::dataflow::PROGRESS_KEY;
use crate::node::Node;
use crate::operators::KeySpace;
use crate::progress::Progress;
use crate::{Dataflow, Namespace, Result, StateStore};

/// The version of the operators' keys and values.
pub(crate) const STATE_VERSION: u32 = 4;
/// The operators that have no state while the dataflow has no unfinished work.
const STATELESS: [&str; 9] = [
    "Check", "Filter", "Hop", "Pacing", "Project", "Result", "Stream", "Union", "Unnest",
];
/// The size of the state that one call copies.
const COPY_BYTES: usize = 12 << 20;
const COPY_ENTRY_OVERHEAD_BYTES: usize = 100;

/// Returns whether every stored value of the type `old` has the same bytes, and the same meaning,
/// in the type `new`. Text that becomes another type must have had only nulls.
#[must_use]
pub fn keeps_bytes(old: &DataType, new: &DataType) -> bool {
    use DataType as T;
    let is_whole = |data_type: &DataType| {
        data_type.is_integer() || matches!(data_type, T::Decimal128(_, 0) | T::Decimal256(_, 0))
    };

    match (old, new) {
        _ if old == new => true,
        // The dialect has JSON as large text, and null text could have been any text.
        (_, T::LargeUtf8) => false,
        (T::Null | T::Utf8, _) => true,
        (T::List(old), T::List(new)) | (T::Map(old, _), T::Map(new, _)) => {
            keeps_bytes(old.data_type(), new.data_type())
        }
        (T::Struct(old), T::Struct(new)) => {
            let is_kept = |(old, new): (&FieldRef, &FieldRef)| {
                old.name() == new.name() && keeps_bytes(old.data_type(), new.data_type())
            };
            old.len() <= new.len() && old.iter().zip(new).all(is_kept)
        }
        (T::Decimal128(old_digits, old_places), T::Decimal128(new_digits, new_places)) => {
            old_places == new_places && old_digits <= new_digits
        }
        (_, T::Float64) => is_whole(old),
        (_, T::Int64 | T::Decimal128(_, 0)) => old.is_signed_integer(),
        _ => false,
    }
}

fn are_kept(old: &Fields, new: &Fields, is_kept: impl Fn(&DataType, &DataType) -> bool) -> bool {
    let mut pairs = old.iter().zip(new);
    old.len() == new.len() && pairs.all(|(old, new)| is_kept(old.data_type(), new.data_type()))
}

impl Node {
    fn is_stateful(&self) -> bool {
        !STATELESS.contains(&self.name)
    }

    /// Describes the operator and its state, without its types.
    pub(crate) fn shape(&self) -> String {
        let has_watermark = self.watermark.is_some();
        let mut shape = format!("{} {} {has_watermark}", self.name, self.input_count);
        for state in &self.state {
            let _ = write!(shape, " {}", state.bound.code());
        }
        shape
    }
}

impl Dataflow {
    /// Describes the operators in the planner's terms, to compare two plans of one build. Release
    /// 0.1.0 stored a digest of this text instead of a [`StoredLayout`](crate::StoredLayout).
    #[must_use]
    pub fn layout(&self) -> String {
        format!("{:?} {}", self.key, self.layout_of(&self.nodes))
    }

    fn layout_of(&self, nodes: &[Node]) -> String {
        let origins = self.origins.len();
        let mut layout = format!("{STATE_VERSION} {origins} {}", self.emits_on_close);
        for node in nodes {
            let _ = write!(layout, " ({}", node.shape());
            for field in node.schema.fields() {
                let _ = write!(layout, " {} {},", field.name(), field.data_type());
            }
            layout.push(')');
        }
        layout
    }

    /// Returns the operators below the tail.
    pub(crate) fn body(&self) -> &[Node] {
        let last = self.nodes.iter().rposition(Node::is_stateful);
        &self.nodes[..last.map_or(0, |index| index + 1)]
    }

    /// Returns the number of operators that have state.
    #[must_use]
    pub fn stateful_operators(&self) -> usize {
        self.nodes.iter().filter(|node| node.is_stateful()).count()
    }

    /// Returns whether this dataflow can continue with the state and the rows of `old`, which is the
    /// same query over narrower types. It does not check that the expressions mean the same.
    #[must_use]
    pub fn can_continue(&self, old: &Self) -> bool {
        let body = self.body();
        if body.len() != old.body().len()
            || self.origins.len() != old.origins.len()
            || self.key != old.key
            || self.is_append_only != old.is_append_only
        {
            return false;
        }

        for (index, (old_node, node)) in old.nodes.iter().zip(body).enumerate() {
            // The last aggregate's results are in no key, so an exact average may become a double.
            let is_last_aggregate = index + 1 == body.len() && node.name == "Aggregate";
            let is_kept = |old: &DataType, new: &DataType| {
                keeps_bytes(old, new) || is_last_aggregate && old.is_decimal() && new.is_numeric()
            };
            if old_node.shape() != node.shape()
                || !are_kept(old_node.schema.fields(), node.schema.fields(), is_kept)
            {
                return false;
            }
        }
        are_kept(&old.row_identity(), &self.row_identity(), keeps_bytes)
    }

    /// Returns the columns by which the caller finds a row of the result again.
    fn row_identity(&self) -> Fields {
        let columns = self.nodes.last().map(|root| root.schema.fields().clone());
        let columns = columns.unwrap_or_default();
        match &self.key {
            Some(key) => key.iter().map(|index| columns[*index].clone()).collect(),
            None if self.is_append_only => Fields::empty(),
            None => columns,
        }
    }

    /// Returns whether this dataflow can compute its whole result from the state of `old`, provided
    /// that their expressions agree below their tails.
    #[must_use]
    pub fn can_replay(&self, old: &Self) -> bool {
        let last = self.body().last();
        last.is_some_and(|node| node.operator.can_replay())
            && self.layout_of(self.body()) == old.layout_of(old.body())
    }

    /// Copies a part of the state below the tail from the namespace `from` to `to`. `position` is
    /// empty in the first call. Returns the position for the next call, or `None` after the last.
    ///
    /// # Errors
    /// The store has failed.
    pub fn copy_state(
        &self,
        store: &mut StateStore,
        from: Namespace,
        to: Namespace,
        position: &[u8],
    ) -> Result<Option<Vec<u8>>> {
        let body_length = self.body().len();
        let start = KeySpace::new(0).start().max(position.to_vec());
        let end = KeySpace::new(body_length).start();

        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut rest = None;
        let progress: Option<Progress> = store.within(from, |store| {
            store.scan(start..end, |key, value| {
                if bytes >= COPY_BYTES {
                    rest = Some(key.to_vec());
                    return Ok(false);
                }
                bytes += COPY_ENTRY_OVERHEAD_BYTES + key.len() + value.len();
                entries.push((key.to_vec(), value.to_vec()));
                Ok(true)
            })?;
            store.load(PROGRESS_KEY)
        })?;

        store.within(to, |store| {
            for (key, value) in entries {
                store.put(key, Some(value))?;
            }
            let mut progress = progress.unwrap_or_default();
            progress.nodes.truncate(body_length);
            store.save(PROGRESS_KEY.into(), Some(progress))
        })?;
        Ok(rest)
    }

    /// Gives a dataflow that [can replay](Dataflow::can_replay), and has started with the copied
    /// state, the work of emitting its whole result.
    pub fn start_replay(&mut self) {
        let last = self.body().len() - 1;
        self.progress.nodes[last].is_deferred = true;
        self.needs_saving = true;
    }
}
