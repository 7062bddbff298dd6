//! The changed rows that a [`Join`](super::Join) is working on, and their form in the store.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::Side;
use super::state::{self, DEFERRED, POSITION};
use crate::Result;
use crate::operators::Step;

/// A row of an input, with the values under which it is stored. Rows sort as they do in the store.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct InputRow {
    /// The join key, or `None` if the row cannot match.
    pub(super) key: Option<ByteBuf>,
    /// The event time in an interval join, and otherwise 0.
    pub(super) time: i64,
    pub(super) content: ByteBuf,
}

/// The total weight of each changed row of one input.
pub(super) type Weights = BTreeMap<InputRow, i64>;

/// A distinct row among the changes of one input.
#[derive(Serialize, Deserialize)]
pub(super) struct Probe {
    pub(super) row: InputRow,
    pub(super) weight: i64,
    /// 1 if the row is new, -1 if its last copy is deleted, and otherwise 0. It is set only in joins
    /// that count matches.
    pub(super) presence: i64,
    /// The number of matching rows that have been found so far.
    pub(super) matches: i64,
}

/// The changes of both inputs that have not been joined completely.
#[derive(Default)]
pub(super) struct Update {
    /// The sorted probes of each side.
    pub(super) probes: [Vec<Probe>; 2],
    /// The key of the first stored row that the side in progress has not visited.
    pub(super) cursor: Vec<u8>,
    /// The number of probes of each side that are in the store.
    stored_counts: [usize; 2],
}

/// What the store has about a deferred update besides its probes.
#[derive(Serialize, Deserialize)]
struct Position {
    cursor: ByteBuf,
    probe_counts: [usize; 2],
}

fn probe_key(side: Side, index: usize) -> Vec<u8> {
    [&[DEFERRED, side as u8][..], &(index as u64).to_be_bytes()].concat()
}

impl Update {
    pub(super) fn new(left: Vec<Probe>, right: Vec<Probe>) -> Self {
        Self {
            probes: [left, right],
            ..Self::default()
        }
    }

    /// Reads the deferred update.
    pub(super) fn load(step: &Step<'_>) -> Result<Self> {
        let Some(position) = state::load::<Position>(step, &POSITION)? else {
            return Ok(Self::default());
        };

        let mut update = Self {
            cursor: position.cursor.into_vec(),
            stored_counts: position.probe_counts,
            ..Self::default()
        };
        for side in [Side::Left, Side::Right] {
            let keys = probe_key(side, 0)..probe_key(side, position.probe_counts[side as usize]);
            state::scan(step, &keys, |_, probe| {
                update.probes[side as usize].push(probe);
                Ok(true)
            })?;
        }
        Ok(update)
    }

    /// Writes what remains of the update, which removes a finished update from the store.
    pub(super) fn save(&self, step: &mut Step<'_>) -> Result<()> {
        for side in [Side::Left, Side::Right] {
            let probes = &self.probes[side as usize];
            let stored_count = self.stored_counts[side as usize];

            // A stored probe changes only in its number of matches.
            for (index, probe) in probes.iter().enumerate() {
                if index >= stored_count || probe.matches > 0 {
                    state::save(step, &probe_key(side, index), probe)?;
                }
            }
            for index in probes.len()..stored_count {
                state::delete(step, &probe_key(side, index))?;
            }
        }

        let probe_counts = self.probes.each_ref().map(Vec::len);
        if probe_counts != [0, 0] {
            let position = Position {
                cursor: self.cursor.clone().into(),
                probe_counts,
            };
            state::save(step, &POSITION, &position)?;
        } else if self.stored_counts != [0, 0] {
            state::delete(step, &POSITION)?;
        }
        Ok(())
    }
}
