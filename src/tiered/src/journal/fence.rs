//! Fences, with which a new leader of a diskless partition stops the old leader from acknowledging
//! more batches.
//!
//! The old leader uploads batches to its *journal*, a series of objects in the bucket, and labels
//! them with its *session*, a number that grows with each leader of the partition. A *fence* is a
//! small object that lists partitions with the sessions that have ended. The new leader writes one
//! with [`store`]. The journal's writer calls [`Fences::refresh`] after every upload, and
//! acknowledges only the batches whose session is not fenced.
//!
//! A journal's fences are numbered from 0 without gaps, so one get of the next number shows that
//! there is no new one.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use bytes::Bytes;
use tailwater_codec::disk::{Reader, Writer};
use tailwater_shards::object_store::PutMode;
use tailwater_storage::TopicPartition;
use uuid::Uuid;

use super::{pause, retry};
use crate::error::FormatError;
use crate::manifest::decode_list;
use crate::{Bucket, RemoteError};

/// The encoded size of a partition and its session.
const ENTRY_BYTES: usize = 28;
/// The most times that a leader tries another number because other leaders were faster.
const CONFLICTS_MAX: u32 = 32;

/// The fences of one journal that have been read so far.
#[derive(Default)]
pub(super) struct Fences {
    next_number: Cell<u64>,
    /// The last fenced session of each partition.
    sessions: RefCell<BTreeMap<TopicPartition, u64>>,
}

impl Fences {
    /// Reads every fence that was stored before this call. Calls may overlap.
    pub(super) async fn refresh(&self, bucket: &Bucket, id: Uuid) -> Result<(), RemoteError> {
        loop {
            let number = self.next_number.get();
            let name = fence_name(id, number);
            let Some(bytes) = retry(|| bucket.get_cluster_object(&name)).await? else {
                return Ok(());
            };

            for (tp, session) in decode(&bytes).map_err(|error| bucket.corrupt(&name, error))? {
                let mut sessions = self.sessions.borrow_mut();
                let last = sessions.entry(tp).or_default();
                *last = session.max(*last);
            }
            self.next_number.update(|next| next.max(number + 1));
        }
    }

    /// Returns whether a fence that has been read covers this session of the partition.
    pub(super) fn contains(&self, tp: TopicPartition, session: u64) -> bool {
        self.sessions.borrow().get(&tp) >= Some(&session)
    }
}

/// Stores a fence for the given sessions, and returns its number.
pub(super) async fn store(
    bucket: &Bucket,
    id: Uuid,
    sessions: &[(TopicPartition, u64)],
) -> Result<u64, RemoteError> {
    let directory = format!("journals/{id}/fences");
    let contents = encode(sessions);
    let put_next = || async {
        let listed = bucket.list_cluster_objects(&directory).await?;
        let number = listed.last().and_then(|last| last.parse::<u64>().ok());
        let number = number.map_or(0, |last| last.saturating_add(1));
        let name = fence_name(id, number);
        let put = bucket.put_cluster_object(&name, contents.clone(), PutMode::Create);
        put.await.map(|()| number)
    };
    let mut conflicts = 0;
    loop {
        match retry(put_next).await {
            // Another leader has used this number. Its put may yet fail, so only a new listing can
            // tell the next number.
            Err(RemoteError::Conflict { .. }) if conflicts < CONFLICTS_MAX => pause().await,
            result => return result,
        }
        conflicts += 1;
    }
}

fn fence_name(id: Uuid, number: u64) -> String {
    format!("journals/{id}/fences/{number:020}")
}

fn encode(sessions: &[(TopicPartition, u64)]) -> Bytes {
    let mut writer = Writer::default();
    writer.count(sessions.len());
    for (tp, session) in sessions {
        writer.uuid(tp.topic);
        writer.i32(tp.partition);
        writer.u64(*session);
    }
    writer.into_vec().into()
}

fn decode(bytes: &[u8]) -> Result<Vec<(TopicPartition, u64)>, FormatError> {
    let mut reader = Reader::new(bytes);
    let sessions = decode_list(&mut reader, ENTRY_BYTES, |reader| {
        let tp = TopicPartition::new(reader.uuid()?, reader.i32()?);
        Ok((tp, reader.u62()?))
    })?;
    reader.finish()?;
    Ok(sessions)
}
