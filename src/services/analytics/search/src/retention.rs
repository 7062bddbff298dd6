//! A Tantivy query that matches the documents whose records retention or `DeleteRecords` has
//! removed from the topic.
//!
//! The indexer uses the query to delete these documents, and a search uses it to hide them until
//! then. It compares the partition and offset of every document with the log start offsets.

use tailwater_source::Offsets;
use tantivy::query::{
    BitSetDocSet, ConstScorer, EnableScoring, Explanation, Query, Scorer, Weight,
};
use tantivy::{BitSet, DocId, Score, SegmentReader};

use crate::schema::{OFFSET, PARTITION};

/// The documents below their partition's log start offset. It needs one pass, whatever the number
/// of partitions.
#[derive(Debug, Clone)]
pub(crate) struct BelowLogStart {
    pub(crate) log_start: Offsets,
}

impl BelowLogStart {
    /// Returns the query for the partitions whose log start has advanced, if there are any.
    pub(crate) fn since(previous: &Offsets, current: &Offsets) -> Option<Self> {
        let mut advanced = current.clone();
        advanced.retain(|partition, start| *start > previous.get(partition).copied().unwrap_or(0));
        (!advanced.is_empty()).then_some(Self {
            log_start: advanced,
        })
    }
}

impl Query for BelowLogStart {
    fn weight(&self, _: EnableScoring<'_>) -> tantivy::Result<Box<dyn Weight>> {
        Ok(Box::new(self.clone()))
    }
}

impl Weight for BelowLogStart {
    fn scorer(&self, segment: &SegmentReader, _: Score) -> tantivy::Result<Box<dyn Scorer>> {
        let partitions = segment.fast_fields().i64(PARTITION)?;
        let offsets = segment.fast_fields().i64(OFFSET)?;
        let is_below = |doc| {
            let partition = partitions.first(doc)? as i32;
            Some(offsets.first(doc)? < *self.log_start.get(&partition)?)
        };

        // Skip the scan if even the segment's lowest offset is retained in every partition.
        let mut matches = BitSet::with_max_value(segment.max_doc());
        if self
            .log_start
            .values()
            .any(|start| offsets.min_value() < *start)
        {
            for doc in (0..segment.max_doc()).filter(|doc| is_below(*doc) == Some(true)) {
                matches.insert(doc);
            }
        }
        Ok(Box::new(ConstScorer::new(BitSetDocSet::from(matches), 0.0)))
    }

    fn explain(&self, _: &SegmentReader, _: DocId) -> tantivy::Result<Explanation> {
        Ok(Explanation::new("below the log start offset", 0.0))
    }
}
