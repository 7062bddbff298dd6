//! Log output of simulated nodes, with the virtual time and the node of each line.

use std::fmt;
use std::time::Duration;

use tailwater_shards::sim::current_machine;
use tailwater_shards::{Instant, in_shard, now, shard};
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;
use tracing_subscriber::layer::SubscriberExt;

/// The environment variable that enables log output. Its value is a filter such as `info` or
/// `warn,tailwater_cluster=debug`.
pub const LOG_VARIABLE: &str = "TAILWATER_SIM_LOG";

struct VirtualTime {
    start: Instant,
}

impl FormatTime for VirtualTime {
    fn format_time(&self, out: &mut Writer<'_>) -> fmt::Result {
        if !in_shard() {
            return write!(out, "test");
        }
        write!(out, "{} ", seconds(now() - self.start))?;
        match current_machine() {
            Some(machine) => write!(out, "node {}/{}", machine.index(), shard().0),
            None => write!(out, "client  "),
        }
    }
}

pub(super) fn seconds(time: Duration) -> String {
    format!("{:10.6}", time.as_secs_f64())
}

/// Sends this thread's log messages to standard error until the guard is dropped, if
/// [`LOG_VARIABLE`] is set.
pub(crate) fn enable_from_environment(start: Instant) -> Option<DefaultGuard> {
    let filter = std::env::var(LOG_VARIABLE).ok()?;
    let filter: Targets = filter
        .parse()
        .unwrap_or_else(|error| panic!("{LOG_VARIABLE}={filter} is not a log filter: {error}"));
    let output = tracing_subscriber::fmt::layer()
        .with_timer(VirtualTime { start })
        .with_ansi(false)
        .with_writer(std::io::stderr);
    let subscriber = tracing_subscriber::registry().with(output).with(filter);
    Some(tracing::subscriber::set_default(subscriber))
}
