//! Shrinks a failing history by removing as many steps as possible while the same property is still
//! violated.

use crate::history::{History, Step};
use crate::{Options, Violation, run_history};

/// A minimized failing history.
#[derive(Clone, Debug)]
pub struct Shrunk {
    /// The minimized history.
    pub history: History,
    /// The violation that the minimized history causes.
    pub violation: Violation,
    /// The number of steps before shrinking.
    pub steps_before: usize,
}

/// The maximum number of candidate runs.
const TRIES_MAX: u32 = 3000;
/// The number of simulator seeds tried for each shortened history. Removing a step shifts all later
/// random choices, so the failure may not recur with the original seed.
const SEEDS_PER_CANDIDATE: u64 = 4;

/// Shrinks the history for `seed`. Returns `None` if it passes.
pub fn shrink(seed: u64, options: &Options) -> Option<Shrunk> {
    let mut history = History::of_seed(seed, options);
    let mut violation = run_history(&history, options).err()?;
    let steps_before = history.steps.len();
    history.steps.truncate(violation.step + 1);
    // If the truncated history passes, go back to the full one: a violation found by the final
    // checks may need every step.
    if run_history(&history, options).is_ok() {
        history = History::of_seed(seed, options);
    }
    let mut part = history.steps.len().div_ceil(2);
    let mut tries = 0;
    loop {
        let mut at = 0;
        while at < history.steps.len() && tries < TRIES_MAX {
            let upto = (at + part).min(history.steps.len());
            let without: Vec<Step> = [&history.steps[..at], &history.steps[upto..]].concat();
            let smaller = History {
                steps: without,
                ..history.clone()
            };
            let failed = (0..SEEDS_PER_CANDIDATE).find_map(|chance| {
                tries += 1;
                let seed = history.seed + chance;
                let smaller = History {
                    seed,
                    ..smaller.clone()
                };
                let still = run_history(&smaller, options).err()?;
                (still.property == violation.property).then_some((smaller, still))
            });
            match failed {
                Some(failed) => (history, violation) = failed,
                None => at = upto,
            }
        }
        if part == 1 || tries >= TRIES_MAX {
            break;
        }
        part = part.div_ceil(2);
    }
    Some(Shrunk {
        history,
        violation,
        steps_before,
    })
}
