//! The consumer side of an incremental fetch session (KIP-227).

use std::collections::BTreeMap;

use tailwater_broker::fetch::{FetchOutcome, FetchRequest};
use tailwater_metadata::{TopicKey, error_code as code};

use crate::event::Tp;

/// The session epoch that requests a new session.
const INITIAL_EPOCH: i32 = 0;

/// A consumer's view of its fetch session.
#[derive(Debug, Default)]
pub(super) struct Session {
    /// The session ID; 0 if there is no session.
    id: i32,
    epoch: i32,
    /// The generation (startup counter) of the broker process that created the session.
    generation: u64,
    /// The fetch offset and last fetched epoch most recently sent for each partition.
    sent_positions: BTreeMap<Tp, (i64, i32)>,
    /// Partitions to remove from the session in the next request.
    gone: Vec<Tp>,
}

/// A session fetch request and all partitions that it covers, including those that it does not
/// list.
pub(super) struct SessionRequest {
    pub(super) request: FetchRequest,
    pub(super) wants: Vec<(Tp, i64, i32)>,
}

impl Session {
    /// Turns `request` into an incremental fetch, or into a full fetch that creates a session. The
    /// result covers all partitions in the session. If `forgets` is set, one partition not in
    /// `wants` is removed from the session.
    pub(super) fn ask(
        &mut self,
        mut request: FetchRequest,
        wants: &[(Tp, i64, i32)],
        positions: &BTreeMap<Tp, (i64, i32)>,
        forgets: bool,
    ) -> SessionRequest {
        request.session_id = self.id;
        if self.id == 0 {
            request.session_epoch = INITIAL_EPOCH;
            self.gone.clear();
            self.sent_positions = wants
                .iter()
                .map(|(tp, from, epoch)| (*tp, (*from, *epoch)))
                .collect();
            return SessionRequest {
                request,
                wants: wants.to_vec(),
            };
        }
        request.session_epoch = self.epoch;
        let is_wanted = |tp: &Tp| wants.iter().any(|(wanted, _, _)| wanted == tp);
        let other = self
            .sent_positions
            .keys()
            .find(|tp| !is_wanted(tp))
            .copied();
        self.gone.extend(other.filter(|_| forgets));
        for tp in self.gone.drain(..) {
            if !is_wanted(&tp) && self.sent_positions.remove(&tp).is_some() {
                request.forgotten.push((TopicKey::Id(tp.0), tp.1));
            }
        }
        let mut changed = Vec::new();
        let all: Vec<Tp> = self.sent_positions.keys().copied().collect();
        for tp in all.into_iter().chain(wants.iter().map(|(tp, _, _)| *tp)) {
            let position = positions.get(&tp).copied().unwrap_or((0, -1));
            if self.sent_positions.insert(tp, position) != Some(position) {
                changed.push((tp, position.0, position.1));
            }
        }
        let from_key = super::request(&changed, 0, 0, request.isolation);
        request.partitions = from_key.partitions;
        for partition in &mut request.partitions {
            partition.max_bytes = request.max_bytes;
        }
        let wants = self.sent_positions.iter();
        SessionRequest {
            request,
            wants: wants
                .map(|(tp, (from, epoch))| (*tp, *from, *epoch))
                .collect(),
        }
    }

    /// Updates the session from a response. Returns the error code if the broker lost the session
    /// without restarting.
    pub(super) fn responded(&mut self, outcome: &FetchOutcome, generation: u64) -> Result<(), i16> {
        if let Some(error) = &outcome.error {
            let lost = std::mem::take(self);
            let unknown = matches!(
                error.code(),
                code::FETCH_SESSION_ID_NOT_FOUND | code::INVALID_FETCH_SESSION_EPOCH
            );
            return if unknown && lost.generation == generation {
                Err(error.code())
            } else {
                Ok(())
            };
        }
        if self.id == outcome.session_id {
            self.epoch += 1;
        } else {
            self.epoch = 1;
            self.generation = generation;
        }
        self.id = outcome.session_id;
        Ok(())
    }

    /// Removes a deleted partition from the session with the next request.
    pub(super) fn lost(&mut self, tp: Tp) {
        self.gone.push(tp);
    }
}
