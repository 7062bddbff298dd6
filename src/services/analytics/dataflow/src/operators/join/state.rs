//! A join's part of the store.
//!
//! Joins store keys within values, as cursors and in timers. So the keys here are relative to the
//! operator's key space, and their first byte says what they are for.

use std::ops::Range;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::Result;
use crate::operators::{Step, Timer};
use crate::store::{decode, prefixed};

/// The first byte of the keys of deferred work. Those of rows start with their side, 0 or 1.
pub(super) const DEFERRED: u8 = 2;
/// The key of an operator's single value, such as a cursor.
pub(super) const POSITION: [u8; 1] = [3];
/// The first byte of the keys that list rows by the end of their time to live.
pub(super) const EXPIRY: u8 = 4;

/// A relative key and its decoded value.
pub(super) struct Entry<T> {
    pub(super) key: Vec<u8>,
    pub(super) value: T,
}

fn absolute(step: &Step<'_>, range: &Range<Vec<u8>>) -> Range<Vec<u8>> {
    step.keys.data(&[&range.start])..step.keys.data(&[&range.end])
}

pub(super) fn load<T: DeserializeOwned>(step: &Step<'_>, key: &[u8]) -> Result<Option<T>> {
    step.store.load(&step.keys.data(&[key]))
}

pub(super) fn save(step: &mut Step<'_>, key: &[u8], value: &impl Serialize) -> Result<()> {
    step.store.save(step.keys.data(&[key]), Some(value))
}

pub(super) fn delete(step: &mut Step<'_>, key: &[u8]) -> Result<()> {
    step.store.put(step.keys.data(&[key]), None)
}

/// Visits the entries in a range in order, while `visit` returns true.
pub(super) fn scan<T: DeserializeOwned>(
    step: &Step<'_>,
    range: &Range<Vec<u8>>,
    mut visit: impl FnMut(&[u8], T) -> Result<bool>,
) -> Result<()> {
    let space_length = step.keys.data(&[]).len();
    step.store.scan(absolute(step, range), |key, value| {
        visit(&key[space_length..], decode(value)?)
    })
}

pub(super) fn first<T: DeserializeOwned>(
    step: &Step<'_>,
    range: &Range<Vec<u8>>,
) -> Result<Option<Entry<T>>> {
    let found = step.store.first(absolute(step, range), false)?;
    found.map(|entry| relative(step, &entry)).transpose()
}

pub(super) fn last<T: DeserializeOwned>(
    step: &Step<'_>,
    range: &Range<Vec<u8>>,
) -> Result<Option<Entry<T>>> {
    let found = step.store.first(absolute(step, range), true)?;
    found.map(|entry| relative(step, &entry)).transpose()
}

fn relative<T: DeserializeOwned>(
    step: &Step<'_>,
    (key, value): &(Vec<u8>, Vec<u8>),
) -> Result<Entry<T>> {
    Ok(Entry {
        key: key[step.keys.data(&[]).len()..].to_vec(),
        value: decode(value)?,
    })
}

/// Removes the entries whose keys start with `prefix` because `timer` has fired. It removes as many
/// as the step's budget allows, but at least one, and sets the timer again if any remain.
pub(super) fn take_prefix<T: DeserializeOwned>(
    step: &mut Step<'_>,
    prefix: &[u8],
    timer: &Timer,
) -> Result<Vec<Entry<T>>> {
    let taken = step.take_entries(absolute(step, &prefixed(prefix)))?;
    if taken.rest.is_some() {
        step.set_timer(timer.clock, timer.time, &timer.payload)?;
    }
    let entries = taken.entries.iter();
    entries.map(|entry| relative(step, entry)).collect()
}
