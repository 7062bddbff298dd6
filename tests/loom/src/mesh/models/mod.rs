//! The loom models. Each runs a few operations on a few threads, in every interleaving within its
//! preemption bound.

mod inbox;
mod mesh;
mod ready_set;
mod ring;
mod wake_cell;

/// Checks `model` under every interleaving with at most `preemptions` preemptions: threads may
/// still switch freely wherever one waits or ends.
fn check(preemptions: usize, model: impl Fn() + Send + Sync + 'static) {
    let mut builder = loom::model::Builder::new();
    // `LOOM_MAX_PREEMPTIONS` takes precedence.
    builder.preemption_bound = builder.preemption_bound.or(Some(preemptions));
    builder.max_branches = 10_000;
    builder.check(model);
}
