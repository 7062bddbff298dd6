//! An operator in its place in a plan.

use datafusion::arrow::datatypes::SchemaRef;

use crate::event_time::EventTime;
use crate::explain::{StateBound, StateDescription};
use crate::operators::Operator;

/// An operator, and what the frame must know about it.
pub(crate) struct Node {
    /// The name that `EXPLAIN` shows.
    pub(crate) name: &'static str,
    /// The output columns.
    pub(crate) schema: SchemaRef,
    pub(crate) input_count: usize,
    pub(crate) operator: Box<dyn Operator>,
    /// The formula for the operator's watermark.
    pub(crate) watermark: Option<EventTime>,
    pub(crate) state: Vec<StateDescription>,
}

impl Node {
    /// Creates a node without a watermark or state.
    pub(crate) fn new(
        name: &'static str,
        schema: SchemaRef,
        input_count: usize,
        operator: impl Operator + 'static,
    ) -> Self {
        Self {
            name,
            schema,
            input_count,
            operator: Box::new(operator),
            watermark: None,
            state: Vec::new(),
        }
    }

    /// Gives the operator the watermark of an event time.
    pub(crate) fn with_watermark(mut self, time: Option<EventTime>) -> Self {
        self.watermark = time;
        self
    }

    /// Declares one kind of state. `content` completes the sentence "It keeps ...".
    pub(crate) fn with_state(mut self, content: impl Into<String>, bound: StateBound) -> Self {
        self.state.push(StateDescription {
            content: content.into(),
            bound,
        });
        self
    }
}
