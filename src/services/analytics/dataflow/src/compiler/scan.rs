//! Scans of topics.

use std::collections::BTreeSet;
use std::sync::Arc;

use datafusion::logical_expr::TableScan;

use super::event_times::OriginSite;
use super::{Compiler, EventTimes, Node, Properties, StateBound, nullable, unsupported};
use crate::operators::source::Source;
use crate::{Result, RowCodec};

impl Compiler<'_> {
    /// Returns the index of a topic among the dataflow's inputs, and notes that `columns` are read.
    fn add_input(&mut self, topic: &str, columns: &[usize]) -> usize {
        let inputs = &mut self.dataflow.inputs;
        let known = inputs.iter().position(|(name, _)| name == topic);
        let index = known.unwrap_or_else(|| {
            inputs.push((topic.to_owned(), BTreeSet::new()));
            inputs.len() - 1
        });
        inputs[index].1.extend(columns);
        index
    }

    pub(super) fn scan(&mut self, scan: &TableScan) -> Result<Properties> {
        let Some(table) = (self.context.source)(scan) else {
            let name = &scan.table_name;
            return unsupported(&format!("{name}, which is neither a topic nor a view"));
        };
        let schema = &scan.projected_schema;
        let columns = scan.projection.clone();
        let columns = columns.unwrap_or_else(|| (0..schema.fields().len()).collect());
        let position = |column: &usize| columns.iter().position(|read| read == column);

        let topic = self.add_input(&table.topic, &columns);
        let index = self.next_node();
        self.dataflow.scanned_topics.insert(index, topic);

        let mut source = Source {
            topic,
            latest: None,
            keeps_tombstones: !table.is_view,
        };
        let key = (table.key.as_ref()).and_then(|key| key.iter().map(position).collect());
        let mut properties = Properties {
            keys: Vec::from_iter(key),
            is_append_only: !table.is_latest,
            grows: !table.is_latest || table.grows,
            ..Properties::default()
        };

        if table.is_latest {
            source.latest = Some(RowCodec::new(schema.as_arrow())?);
            let bound = if table.grows {
                StateBound::Unbounded("give that view EMIT ON WINDOW CLOSE or a ttl")
            } else {
                StateBound::Input
            };
            let content = format!("the current rows of {}", table.topic);
            self.push(Node::new("Table", nullable(schema), 0, source).with_state(content, bound));
            self.dataflow.tables.insert(table.topic);
            return Ok(properties);
        }

        self.push(Node::new("Stream", nullable(schema), 0, source));
        let ordered_columns = table.ordered_columns.iter().filter_map(position).collect();
        properties.stream_topics = (!table.is_view).then(|| vec![topic]);
        properties.times = EventTimes::origin(OriginSite {
            node: index,
            schema: Arc::clone(schema),
            topics: vec![topic],
            ordered_columns: table.is_view.then_some(ordered_columns),
            properties: self.context.properties.clone(),
        });
        Ok(properties)
    }
}
