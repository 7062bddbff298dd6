//! Runs one step for many topics or partitions at the same time. The steps then share their writes
//! to the disk and their commits of the metadata, instead of each waiting for its own.

use futures_util::{StreamExt, stream};

/// The most steps that run at the same time.
const IN_FLIGHT_MAX: usize = 256;

/// Runs `steps`, and returns their results in order.
pub(crate) async fn run_concurrently<F: Future>(
    steps: impl IntoIterator<Item = F>,
) -> Vec<F::Output> {
    stream::iter(steps).buffered(IN_FLIGHT_MAX).collect().await
}
