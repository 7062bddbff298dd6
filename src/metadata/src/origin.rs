//! Records where a topic that is, or was, a copy of another cluster's topic came from, and the
//! state of the copying. The controller stores an [`Origin`] with the topic, and replaces it
//! whenever the copying starts, ends or changes direction.
//!
//! - A *link* copies topics from another cluster, its *source*.
//! - A *mirror* is the read-only copy of one topic, with the same offsets and leader epochs.
//! - A *promotion* ends the copying and makes the mirror writable.
//! - A *switchover* is a promotion after which the old source becomes a mirror of the promoted
//!   topic.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tailwater_codec::disk::{Reader, Writer};
use uuid::Uuid;

use crate::MetadataError;
use crate::link::MirrorMarks;

/// The source topic that a mirror topic mirrors.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The link's name. Empty once the link is deleted. Also empty on a read-only broker, which
    /// serves another cluster's topics from object storage without a link.
    pub link: Arc<str>,
    /// The reason why mirroring has stopped until an operator decides. `None` unless the topic is
    /// on hold.
    pub held: Option<Arc<str>>,
    /// The lowest leader epoch that the mirror may have on a standalone broker. A switchover turns
    /// an ordinary topic into a mirror, and the floor keeps that topic's epochs from going
    /// backwards.
    pub epoch_floor: i32,
    /// The source cluster's bootstrap servers, as `HOST:PORT,...`.
    pub source: Arc<str>,
    /// The source cluster's ID.
    pub cluster_id: Arc<str>,
    /// The topic's ID in the source cluster; nil for sources before Kafka 2.8.
    pub topic_id: Uuid,
    /// For each partition, the latest source leader epoch that mirroring has reached. A promotion
    /// raises the entry to the last local leader epoch before the promotion. No mirrored batch has
    /// a higher epoch.
    pub epochs: Vec<i32>,
    /// The mirror's lifecycle phase.
    pub phase: Phase,
    /// The progress and the warnings that the partitions' leaders have recorded, by partition
    /// index.
    #[serde(skip)]
    pub marks: BTreeMap<i32, MirrorMarks>,
}

/// The lifecycle of a mirror topic. The phases follow each other in this order, and only a
/// switchover returns a topic to `Following`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// Records come only from the source.
    #[default]
    Following,
    /// Mirroring has stopped, producers are still rejected, and the partitions abort their open
    /// transactions.
    Promoting {
        /// The generation (process run) in which mirroring stopped. Each later restart adds one to
        /// the leader epochs.
        generation: u64,
    },
    /// Promotion is complete, and the topic is an ordinary topic.
    Promoted {
        /// The generation (process run) in which mirroring stopped.
        generation: u64,
        /// The point at which mirroring ended, for each mirrored partition.
        handovers: Vec<Handover>,
    },
}

/// The point at which mirroring of a partition ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handover {
    /// The first offset that did not come from the source.
    pub offset: i64,
    /// The number of transactions that were still open and were aborted.
    pub aborted: i32,
}

impl Origin {
    /// Returns whether `id` is the mirrored topic rather than another with the same name. A nil ID
    /// matches any.
    pub fn is_topic(&self, id: Uuid) -> bool {
        self.topic_id == id || self.topic_id.is_nil() || id.is_nil()
    }

    /// Returns a partition's source leader epoch, or -1 if it was never mirrored.
    pub fn epoch(&self, partition: i32) -> i32 {
        let index = usize::try_from(partition).ok();
        index
            .and_then(|index| self.epochs.get(index))
            .map_or(-1, |epoch| *epoch)
    }

    /// Returns where mirroring of a partition ended, if the topic is promoted and the partition was
    /// mirrored.
    pub fn handover(&self, partition: i32) -> Option<Handover> {
        let Phase::Promoted { handovers, .. } = &self.phase else {
            return None;
        };
        handovers.get(usize::try_from(partition).ok()?).copied()
    }

    /// Returns a partition's leader epoch on a standalone broker, in generation (process run)
    /// `now`. A mirror has its source's leader epoch. A promotion adds one, and so does each later
    /// restart: a source epoch of 7 becomes 8, and 9 after a restart.
    pub(crate) fn leader_epoch(&self, partition: i32, now: u64) -> i32 {
        let local_epochs = match self.phase {
            Phase::Following => return self.epoch(partition).max(self.epoch_floor),
            Phase::Promoting { generation } | Phase::Promoted { generation, .. } => {
                now.saturating_sub(generation) + 1
            }
        };
        self.epoch(partition)
            .saturating_add(i32::try_from(local_epochs).unwrap_or(i32::MAX))
    }

    /// Clears the warnings in each partition's marks, and drops the marks that are then empty.
    pub(crate) fn clear_warnings(&mut self) {
        self.marks.retain(|_, marks| {
            *marks = marks.without_warnings();
            *marks != MirrorMarks::default()
        });
    }

    pub(super) fn encode(&self, out: &mut Writer) {
        out.str(&self.source);
        out.str(&self.cluster_id);
        out.uuid(self.topic_id);
        out.count(self.epochs.len());
        for epoch in &self.epochs {
            out.i32(*epoch);
        }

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

        out.str(&self.link);
        out.str(self.held.as_deref().unwrap_or_default());
        out.i32(self.epoch_floor);
        out.count(self.marks.len());
        for (index, marks) in &self.marks {
            out.i32(*index);
            marks.encode(out);
        }
    }

    pub(super) fn decode(from: &mut Reader<'_>) -> Result<Arc<Self>, MetadataError> {
        let source = from.str()?.into();
        let cluster_id = from.str()?.into();
        let topic_id = from.uuid()?;

        // The argument of each `count` is the smallest encoded size of an element, in bytes.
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
                return Err(MetadataError::StoredMetadata(format!(
                    "unknown mirror topic phase {other}"
                )));
            }
        };

        let link = from.str()?;
        let held = from.str()?;
        let epoch_floor = from.i32()?;
        let mut marks = BTreeMap::new();
        for _ in 0..from.count(10)? {
            marks.insert(from.i32()?, MirrorMarks::decode(from)?);
        }

        Ok(Arc::new(Self {
            link: link.into(),
            held: (!held.is_empty()).then(|| held.into()),
            epoch_floor,
            source,
            cluster_id,
            topic_id,
            epochs,
            phase,
            marks,
        }))
    }
}
