//! Where a topic comes from that is, or was, a shadow of another cluster's.

use std::sync::Arc;

use uuid::Uuid;

use crate::BrokerError;
use crate::codec::{Decoder, Encoder};

/// The configuration that names a shadow's source. To delete it promotes the topic.
pub const SOURCE_CONFIG: &str = "shadow.source";

/// The topic that a shadow copies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Origin {
    /// Brokers of its cluster, as `HOST:PORT,...`.
    pub source: Arc<str>,
    /// The id of its cluster.
    pub cluster_id: Arc<str>,
    /// Its id there; nil from brokers before Kafka 2.8.
    pub topic_id: Uuid,
    /// For each partition the source's leader epoch that the copy has come to. No copied batch has a later one.
    pub epochs: Vec<i32>,
    /// Whether the copying has ended.
    pub phase: Phase,
}

/// The life of a shadow. It never goes back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Records come from the source alone.
    Following,
    /// Records come from nobody: the partitions end their open transactions.
    Promoting {
        /// The start in which the copying ended: leader epochs count from there.
        generation: u64,
    },
    /// An ordinary topic.
    Promoted {
        /// As above.
        generation: u64,
        /// One for each partition that was copied.
        handovers: Vec<Handover>,
    },
}

/// Where the copying of a partition ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Handover {
    /// The first offset that is not the source's.
    pub offset: i64,
    /// How many transactions were open there, and were aborted.
    pub aborted: i32,
}

impl Origin {
    /// Whether that is the topic which is copied, and not another of its name.
    pub fn is_topic(&self, id: Uuid) -> bool {
        self.topic_id == id || self.topic_id.is_nil() || id.is_nil()
    }

    /// The source's epoch of a partition; -1 of one that was never copied.
    pub fn epoch(&self, partition: i32) -> i32 {
        let index = usize::try_from(partition).ok();
        index
            .and_then(|index| self.epochs.get(index))
            .map_or(-1, |epoch| *epoch)
    }

    /// A partition's leader epoch in this start: the source's, and after a promotion one more for it and for each
    /// start since.
    pub(crate) fn leader_epoch(&self, partition: i32, now: u64) -> i32 {
        let own = match self.phase {
            Phase::Following => 0,
            Phase::Promoting { generation } | Phase::Promoted { generation, .. } => {
                now.saturating_sub(generation) + 1
            }
        };
        self.epoch(partition)
            .saturating_add(i32::try_from(own).unwrap_or(i32::MAX))
    }

    pub(super) fn encode(&self, out: &mut Encoder) {
        out.text(&self.source);
        out.text(&self.cluster_id);
        out.uuid(self.topic_id);
        out.count(self.epochs.len());
        self.epochs.iter().for_each(|epoch| out.i32(*epoch));
        match &self.phase {
            Phase::Following => out.u8(0),
            Phase::Promoting { generation } => {
                out.u8(1);
                out.u64(*generation);
            }
            Phase::Promoted {
                generation,
                handovers,
            } => {
                out.u8(2);
                out.u64(*generation);
                out.count(handovers.len());
                for handover in handovers {
                    out.i64(handover.offset);
                    out.i32(handover.aborted);
                }
            }
        }
    }

    pub(super) fn decode(from: &mut Decoder<'_>) -> Result<Arc<Self>, BrokerError> {
        let (source, cluster_id, topic_id) =
            (from.text()?.into(), from.text()?.into(), from.uuid()?);
        let epochs = (0..from.count(4)?)
            .map(|_| from.i32())
            .collect::<Result<_, _>>()?;
        let phase = match from.u8()? {
            0 => Phase::Following,
            1 => Phase::Promoting {
                generation: from.u64()?,
            },
            2 => {
                let generation = from.u64()?;
                let mut handovers = Vec::new();
                for _ in 0..from.count(12)? {
                    handovers.push(Handover {
                        offset: from.i64()?,
                        aborted: from.i32()?,
                    });
                }
                Phase::Promoted {
                    generation,
                    handovers,
                }
            }
            other => {
                return Err(BrokerError::StoredMetadata(format!(
                    "phase {other} of a shadow is not known"
                )));
            }
        };
        Ok(Arc::new(Self {
            source,
            cluster_id,
            topic_id,
            epochs,
            phase,
        }))
    }
}
