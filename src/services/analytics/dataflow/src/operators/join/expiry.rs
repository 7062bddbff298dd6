//! The time to live of stored rows, for an input that has no watermark.
//!
//! Each arrival of a row is noted under the time at which it expires, so that the copies of a row
//! expire one by one, and the rows of one step share a timer.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::state::{self, EXPIRY};
use crate::Result;
use crate::encoding::time_key;
use crate::operators::{Clock, Step, Timer};
use crate::store::{decode, encode};

/// Copies of a row whose time to live has ended.
pub(super) struct Expired<T> {
    pub(super) row: T,
    pub(super) copies: i64,
}

fn prefix(expiry_us: i64) -> Vec<u8> {
    [&[EXPIRY][..], &time_key(expiry_us)].concat()
}

/// Schedules the expiry of `copies` that have just arrived.
pub(super) fn schedule(
    step: &mut Step<'_>,
    ttl_us: i64,
    row: &impl Serialize,
    copies: i64,
) -> Result<()> {
    let expiry_us = step.now.saturating_add(ttl_us);
    let key = [prefix(expiry_us), encode(row)].concat();
    let earlier = state::load(step, &key)?.unwrap_or(0_i64);
    state::save(step, &key, &(earlier + copies))?;
    step.set_timer(Clock::Processing, expiry_us, &[])
}

/// Returns the rows of a timer that [`schedule`] has set, as far as the step's budget allows. The
/// timer fires again for the rest.
pub(super) fn take<T: DeserializeOwned>(
    step: &mut Step<'_>,
    timer: &Timer,
) -> Result<Vec<Expired<T>>> {
    let prefix = prefix(timer.time);
    let taken = state::take_prefix::<i64>(step, &prefix, timer)?;

    let mut expired = Vec::new();
    for entry in taken {
        expired.push(Expired {
            row: decode(&entry.key[prefix.len()..])?,
            copies: entry.value,
        });
    }
    Ok(expired)
}
