//! The description of a dataflow's operators and their state, for users.

use std::fmt;

use crate::Dataflow;
use crate::node::Node;

/// What limits the size of some state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StateBound {
    /// Its size does not depend on the input.
    Constant,
    /// It is dropped behind the watermark.
    Watermark,
    /// It is dropped after the view's TTL.
    Ttl,
    /// It is dropped when a condition on `now()` no longer holds.
    Clock,
    /// It is no larger than a table, or than an input whose rows are deleted in time.
    Input,
    /// It grows with the stream. The text tells the user how to avoid that.
    Unbounded(&'static str),
}

impl StateBound {
    /// Returns a letter for the bound, which does not change with the wording of its advice.
    pub(crate) fn code(self) -> char {
        match self {
            Self::Watermark => 'w',
            Self::Ttl => 't',
            Self::Clock => 'c',
            Self::Constant | Self::Input | Self::Unbounded(_) => 'k',
        }
    }
}

/// One kind of an operator's state.
pub(crate) struct StateDescription {
    /// What is kept, such as "one entry for each group".
    pub(crate) content: String,
    pub(crate) bound: StateBound,
}

impl fmt::Display for StateDescription {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "keeps {}", self.content)?;
        match self.bound {
            StateBound::Constant => Ok(()),
            StateBound::Watermark => write!(formatter, ", until the watermark passes"),
            StateBound::Ttl => write!(formatter, ", until the ttl ends"),
            StateBound::Clock => write!(formatter, ", while the condition on now() can hold"),
            StateBound::Input => write!(formatter, ", as long as its input has them"),
            StateBound::Unbounded(advice) => write!(formatter, ", unbounded: {advice}"),
        }
    }
}

impl Dataflow {
    /// Returns a line for each operator, with its state. The inputs of an operator follow it, and
    /// are indented.
    #[must_use]
    pub fn explain(&self) -> Vec<String> {
        // The nodes are in postfix order, so the lines of a node's inputs are on top of the stack.
        let mut stack = Vec::<Vec<String>>::new();
        for (index, node) in self.nodes.iter().enumerate() {
            let inputs = stack.split_off(stack.len() - node.input_count);
            let mut lines = vec![self.describe(index, node)];
            lines.extend(inputs.iter().flatten().map(|line| format!("  {line}")));
            stack.push(lines);
        }
        stack.concat()
    }

    fn describe(&self, index: usize, node: &Node) -> String {
        let mut facts = Vec::new();
        if let Some(topic) = self.scanned_topics.get(&index) {
            facts.push(format!("reads {}", self.inputs[*topic].0));
        }
        for origin in self.origins.iter().filter(|origin| origin.node == index) {
            let mut columns = Vec::from_iter(origin.expr.column_refs());
            columns.sort();
            let names = Vec::from_iter(columns.iter().map(|column| column.name()));
            facts.push(format!("has a watermark on {}", names.join(" and ")));
        }
        facts.extend(node.state.iter().map(ToString::to_string));

        if facts.is_empty() {
            node.name.to_owned()
        } else {
            format!("{}: {}", node.name, facts.join("; "))
        }
    }

    /// Returns a sentence for each kind of state that grows for as long as records arrive.
    #[must_use]
    pub fn unbounded_state(&self) -> Vec<String> {
        let mut sentences = Vec::new();
        for node in &self.nodes {
            for state in &node.state {
                let StateBound::Unbounded(advice) = state.bound else {
                    continue;
                };
                let sentence = format!("{} keeps {}: {advice}", node.name, state.content);
                if !sentences.contains(&sentence) {
                    sentences.push(sentence);
                }
            }
        }
        sentences
    }
}
