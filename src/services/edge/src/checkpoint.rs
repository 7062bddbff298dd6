//! How far an edge *site* (this broker) has forwarded its topics to the central *upstream* cluster,
//! and how that progress is stored.
//!
//! The [`Checkpoint`] has a position for each local partition, and the *incidents*: counts and
//! descriptions of records that were lost or may be repeated. It is stored upstream in the site's
//! *positions topic*, in the same transaction as the forwarded records. Most commits write only a
//! small delta, and after [`DELTAS_MAX`] deltas a commit writes a snapshot:
//!
//! ```text
//!   key:  snapshot  1  2  ...  64  snapshot  1  2
//!                                  ^ a new session replays from here
//! ```
//!
//! A site that reconnects over a slow link therefore reads only the end of the topic, whether or
//! not the topic has been compacted.

use std::collections::BTreeMap;

use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};
use tailwater_client::Record;
use tailwater_client::stored_format::{StoredFormat, record_version};
use tailwater_fleet::Incidents;
use uuid::Uuid;

use crate::error::{EdgeError, Result};

/// The number of deltas after a snapshot. Each has its own key, so compaction keeps them all.
pub(crate) const DELTAS_MAX: u32 = 64;
/// The number of positions that fit into a snapshot.
const PARTITIONS_MAX: usize = 512;
const RECENT_INCIDENTS_MAX: usize = 5;
const SNAPSHOT_KEY: &str = "snapshot";
const FORMAT: StoredFormat = StoredFormat::new("the site's checkpoint", 1);

/// The offset and the hash of a forwarded record. If the local log still has this record, the log
/// is taken to be unchanged up to this offset.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct Fingerprint(i64, u64);

impl Fingerprint {
    pub(crate) fn offset(self) -> i64 {
        self.0
    }

    pub(crate) fn of(record: &Record) -> Self {
        let mut hash = Context::new(&SHA256);
        hash.update(&record.timestamp.to_be_bytes());
        let header_values = record
            .headers
            .iter()
            .filter_map(|header| header.value.as_ref());
        for bytes in record.key.iter().chain(&record.value).chain(header_values) {
            hash.update(bytes);
        }

        let digest = hash.finish();
        let prefix = digest.as_ref().first_chunk().expect("it has 32 bytes");
        Self(record.offset, u64::from_be_bytes(*prefix))
    }
}

/// The progress in one local partition.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Position {
    pub(crate) topic_id: Uuid,
    /// The number of times that the local log was found replaced or rolled back. It tells apart
    /// different records that have had the same offset.
    pub(crate) generation: u32,
    /// The next offset to forward.
    pub(crate) offset: i64,
    /// The greatest timestamp below `offset`, in Unix milliseconds.
    pub(crate) timestamp_max: i64,
    /// Fingerprints of forwarded records, in ascending order. After a rollback of the log,
    /// forwarding resumes behind the newest fingerprint that still matches.
    ///
    /// They are sparser towards the past, for example 0, 10, 20, 40 and 80 offsets back. The
    /// distance at most doubles from one to the next, so few fingerprints suffice, and the site
    /// repeats at most as many records as the rollback has lost.
    pub(crate) fingerprints: Vec<Fingerprint>,
    /// The upstream partition and offset of the last forwarded record.
    pub(crate) written_at: Option<(i32, i64)>,
}

impl Position {
    /// Appends a fingerprint, and thins out the earlier ones.
    fn add_fingerprint(&mut self, last: Fingerprint) {
        let distance = |fingerprint: Fingerprint| last.offset().abs_diff(fingerprint.offset());
        let all = &mut self.fingerprints;
        all.push(last);

        // A fingerprint is not needed if its older neighbour is less than twice as far back as its
        // newer neighbour.
        for index in (1..all.len() - 1).rev() {
            if distance(all[index - 1]) / 2 < distance(all[index + 1]) {
                all.remove(index);
            }
        }
    }
}

/// The change of a [`Position`] by consecutive records.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Advance {
    pub(crate) partition: i32,
    pub(crate) offset: i64,
    pub(crate) timestamp_max: i64,
    /// The fingerprint of the last record, if there was any.
    pub(crate) last: Option<Fingerprint>,
    pub(crate) written_at: Option<(i32, i64)>,
    /// The number of records that were left out because this site had forwarded them before, and
    /// they had come back to it.
    pub(crate) looped: u64,
    /// The number of records that were left out because the upstream topic does not accept them.
    #[serde(default)]
    pub(crate) rejected: u64,
    /// The number of records whose timestamps were replaced.
    #[serde(default)]
    pub(crate) retimed: u64,
}

/// The positions of a site, and what it could not forward exactly once.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Checkpoint {
    /// The positions by local topic and partition. A topic that is no longer forwarded stays, so
    /// that it can resume.
    pub(crate) positions: BTreeMap<String, BTreeMap<i32, Position>>,
    pub(crate) incidents: Incidents,
    /// The number of deltas since the snapshot.
    #[serde(skip)]
    deltas: u32,
}

fn encode(key: String, value: &impl Serialize) -> Record {
    Record::new(serde_json::to_vec(value).expect("the keys are strings and numbers")).with_key(key)
}

impl Checkpoint {
    pub(crate) fn position(&self, topic: &str, partition: i32) -> Option<&Position> {
        self.positions.get(topic)?.get(&partition)
    }

    /// Sets a position. Fails if it is new and a snapshot would become too large.
    pub(crate) fn set_position(
        &mut self,
        topic: &str,
        partition: i32,
        position: Position,
    ) -> Result<()> {
        if self.position(topic, partition).is_none()
            && self.positions.values().map(BTreeMap::len).sum::<usize>() >= PARTITIONS_MAX
        {
            return Err(EdgeError::TooManyPartitions(PARTITIONS_MAX));
        }

        self.positions
            .entry(topic.to_owned())
            .or_default()
            .insert(partition, position);
        Ok(())
    }

    pub(crate) fn add_incident(&mut self, incident: String) {
        tracing::warn!(
            incident,
            "edge site cannot forward each record once and unchanged"
        );
        let recent = &mut self.incidents.recent;
        recent.push(incident);
        recent.drain(..recent.len().saturating_sub(RECENT_INCIDENTS_MAX));
    }

    /// Returns the record that stores the whole checkpoint.
    pub(crate) fn snapshot(&mut self) -> Record {
        self.deltas = 0;
        encode(SNAPSHOT_KEY.to_owned(), self)
    }

    /// Advances existing positions, and returns the record that stores the change.
    pub(crate) fn advance(&mut self, topic: &str, advances: &[Advance]) -> Result<Record> {
        self.apply(topic, advances)?;
        if self.deltas > DELTAS_MAX {
            return Ok(self.snapshot());
        }
        Ok(encode(self.deltas.to_string(), &(topic, advances)))
    }

    /// Applies one delta.
    fn apply(&mut self, topic: &str, advances: &[Advance]) -> Result<()> {
        self.deltas += 1;
        for advance in advances {
            let position = self
                .positions
                .get_mut(topic)
                .and_then(|all| all.get_mut(&advance.partition));
            let position = position
                .ok_or_else(|| EdgeError::InvalidCheckpoint(format!("no position in {topic}")))?;

            position.offset = advance.offset;
            position.timestamp_max = position.timestamp_max.max(advance.timestamp_max);
            position.written_at = advance.written_at.or(position.written_at);
            if let Some(last) = advance.last {
                position.add_fingerprint(last);
            }
            self.incidents.looped += advance.looped;
            self.incidents.rejected += advance.rejected;
            self.incidents.retimed += advance.retimed;
        }
        Ok(())
    }

    /// Applies the next record of the positions topic. `state` stays `None` until a snapshot.
    pub(crate) fn replay(state: &mut Option<Self>, record: &Record) -> Result<()> {
        FORMAT.check(record_version(record))?;

        let invalid = |error: serde_json::Error| {
            EdgeError::InvalidCheckpoint(format!("offset {}: {error}", record.offset))
        };
        let value = record.value.as_deref().unwrap_or_default();

        if record.key.as_deref() == Some(SNAPSHOT_KEY.as_bytes()) {
            *state = Some(serde_json::from_slice(value).map_err(invalid)?);
        } else if let Some(checkpoint) = state {
            let (topic, advances): (String, Vec<Advance>) =
                serde_json::from_slice(value).map_err(invalid)?;
            checkpoint.apply(&topic, &advances)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tailwater_client::stored_format::with_version;

    use super::*;

    #[test]
    fn few_fingerprints_repeat_no_more_than_a_rollback_has_removed() {
        const LAST: i64 = 50_000;
        let mut position = Position::default();
        (0..=LAST).for_each(|offset| position.add_fingerprint(Fingerprint(offset, 0)));
        assert!(position.fingerprints.len() <= 32);
        for last_kept in 0..LAST {
            let matching = position
                .fingerprints
                .iter()
                .rfind(|it| it.0 <= last_kept)
                .unwrap();
            assert!(last_kept - matching.0 <= LAST - last_kept);
        }
    }

    #[test]
    fn compacted_records_replay_to_the_checkpoint() {
        let mut checkpoint = Checkpoint::default();
        checkpoint
            .set_position("a", 0, Position::default())
            .unwrap();
        let mut log = vec![checkpoint.snapshot()];
        for offset in 1..150 {
            let advance = Advance {
                offset,
                last: Some(Fingerprint(offset - 1, 7)),
                looped: 1,
                ..Advance::default()
            };
            let record = checkpoint.advance("a", &[advance]).unwrap();
            log.retain(|older| older.key != record.key);
            log.push(record);
            let mut replayed = None;
            log.iter()
                .try_for_each(|record| Checkpoint::replay(&mut replayed, record))
                .unwrap();
            assert_eq!(replayed.as_ref(), Some(&checkpoint));
        }
        assert_eq!(log.len(), DELTAS_MAX as usize + 1);
    }

    #[test]
    fn limits_the_partitions() {
        let mut checkpoint = Checkpoint::default();
        let added = (0..1000).filter(|index| {
            checkpoint
                .set_position("a", *index, Position::default())
                .is_ok()
        });
        assert_eq!(added.count(), PARTITIONS_MAX);
    }

    #[test]
    fn checkpoint_of_a_newer_format_is_rejected() {
        let newer = with_version(Checkpoint::default().snapshot(), 2);
        let error = Checkpoint::replay(&mut None, &newer).unwrap_err();
        assert!(matches!(error, EdgeError::NewerFormat(_)), "{error}");
    }
}
