//! The Redis commands `XCLAIM` and `XAUTOCLAIM`, which give pending entries to another consumer.
//!
//! A claim chooses candidates from the state, reads them from the stream, and only then appends its
//! operation, which checks their idle times again. A claim that fails has thus changed nothing, and
//! of two concurrent claims with a minimum idle time only one gets an entry.

use std::sync::Arc;

use tailwater_service::now_ms;

use super::commands::OpenGroup;
use super::operation::{Change, Claim, ClaimTerms, Outcome};
use super::read::ENTRIES_MAX;
use super::state::Group;
use crate::error::{RedisError, Result};
use crate::resp::Reply;
use crate::stream::{Entries, EntryId, EntryLocation, Snapshot};

/// `XAUTOCLAIM` examines at most this many pending entries for each that it may return.
const EXAMINED_PER_ENTRY: usize = 10;
/// The most IDs in an `XCLAIM` with `FORCE`, each of which may need a search of the stream.
const FORCED_MAX: usize = 1000;

/// The arguments of `XCLAIM` or `XAUTOCLAIM`.
pub(crate) struct ClaimRequest {
    pub(crate) consumer: Arc<str>,
    pub(crate) selection: Selection,
    pub(crate) terms: ClaimTerms,
}

/// The pending entries that a claim considers.
pub(crate) enum Selection {
    Ids(Vec<EntryId>),
    Scan { start: EntryId, count: usize },
}

/// The entries that a claim has chosen.
#[derive(Debug, Default)]
pub(super) struct Candidates {
    /// The entries in the order of the reply. One that is not pending has no known offset yet.
    pub(super) entries: Vec<Candidate>,
    /// The ID at which a scan continues, or [`EntryId::MIN`] if it has reached the end.
    pub(super) next: EntryId,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Candidate {
    pub(super) id: EntryId,
    offset: Option<i64>,
}

impl ClaimRequest {
    /// Chooses the entries that are idle for long enough, or that are below `log_start` and will be
    /// forgotten.
    pub(super) fn choose(&self, group: &Group, log_start: i64, now_ms: u64) -> Candidates {
        let candidate = |id| {
            let Some(held) = group.find(id) else {
                return self
                    .terms
                    .is_forced
                    .then_some(Candidate { id, offset: None });
            };
            let is_idle = held.pending.idle_ms(now_ms) >= self.terms.min_idle_ms;
            let offset = Some(held.pending.offset);
            (is_idle || held.pending.offset < log_start).then_some(Candidate { id, offset })
        };

        let mut chosen = Candidates::default();
        match self.selection {
            Selection::Ids(ref ids) => chosen
                .entries
                .extend(ids.iter().copied().filter_map(candidate)),
            Selection::Scan { start, count } => {
                let count = count.min(ENTRIES_MAX);
                for (examined, id) in group.holders.range(start..).map(|(id, _)| *id).enumerate() {
                    if chosen.entries.len() == count || examined == count * EXAMINED_PER_ENTRY {
                        chosen.next = id;
                        break;
                    }
                    chosen.entries.extend(candidate(id));
                }
            }
        }
        chosen
    }

    pub(super) async fn execute(&self, group: &OpenGroup<'_>) -> Result<Reply> {
        let stream = &group.stream;
        let turns = group.turns();
        let _turn = turns.choosing.lock().await;
        let chosen = group.inspect(|state| self.choose(state, stream.offsets.start, now_ms()));
        let chosen = chosen.await?;

        let mut locations = locate(stream, &chosen.entries).await?;
        let stored = Entries::at(stream, &mut locations, None).await?;
        let (existing, missing): (Vec<_>, Vec<_>) = locations
            .into_iter()
            .partition(|location| stored.contains(location.offset));
        let claim = Claim {
            consumer: Arc::clone(&self.consumer),
            entries: existing,
            deleted: missing.iter().map(|location| location.id).collect(),
            terms: self.terms,
        };

        let mut claimed = Vec::new();
        let mut forgotten = Vec::new();
        if claim.entries.is_empty() && claim.deleted.is_empty() && self.terms.last_id.is_none() {
            group.see(&self.consumer).await?;
        } else if let Outcome::Claimed { entries, deleted } =
            group.change(Change::Claim(claim)).await?
        {
            claimed = entries;
            forgotten = deleted;
        }

        let entries = if self.terms.is_id_only {
            Reply::Array(claimed.iter().map(|entry| entry.id.into()).collect())
        } else {
            stored.into_selection(stream.user, &claimed)
        };
        Ok(match self.selection {
            Selection::Ids(_) => entries,
            Selection::Scan { .. } => {
                let forgotten = forgotten.into_iter().map(Reply::from).collect();
                Reply::Array(vec![chosen.next.into(), entries, Reply::Array(forgotten)])
            }
        })
    }
}

/// Returns the candidates with their offsets. Leaves out a forced ID that is no entry.
async fn locate(stream: &Snapshot<'_>, candidates: &[Candidate]) -> Result<Vec<EntryLocation>> {
    let unlocated = candidates.iter().filter(|entry| entry.offset.is_none());
    if unlocated.count() > FORCED_MAX {
        return Err(RedisError::Limit(FORCED_MAX, "IDs can be forced at once"));
    }

    let mut locations = Vec::with_capacity(candidates.len());
    for &Candidate { id, mut offset } in candidates {
        if offset.is_none() {
            let before = stream.seek(id.previous().unwrap_or(EntryId::MIN)).await?;
            let next = Entries::first(stream, before, stream.offsets.end, 1, None).await?;
            let found = next.checkpoints().pop().filter(|next| next.last_id == id);
            offset = found.map(|after| after.offset - 1);
        }
        locations.extend(offset.map(|offset| EntryLocation { id, offset }));
    }
    Ok(locations)
}
