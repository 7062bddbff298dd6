//! Warns that a measurement comes from an *unoptimized* build: a binary that was compiled without
//! optimizations, as by `cargo build` without `--release`. Its latency and throughput are not
//! representative.
//!
//! The commands that show latencies call these functions first. A broker reports its build both in
//! its admin API and as a configuration value. Apache Kafka does not report its build, and gets no
//! warning. The warnings go to standard error, in every output format.

use std::time::Duration;

use serde_json::Value;
use tailwater_client::{Client, Config, Error, Thread, block_on};
use tailwater_metadata::config::OPTIMIZED_CONFIG;
use tailwater_terminal::{IS_OPTIMIZED, UNOPTIMIZED, notice};

use crate::nodes::Nodes;

/// The time for which a failing request for a broker's build is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns whether a response of `/v1/latency` or `/v1/slow` comes from an unoptimized broker.
pub(crate) fn is_reported(response: &Value) -> bool {
    response["optimized"] == false
}

/// Warns if a response of `/v1/latency` or `/v1/slow` comes from an unoptimized broker.
pub(crate) fn warn_if_reported(response: &Value) {
    if is_reported(response) {
        notice!("warning: the broker is an {UNOPTIMIZED}");
    }
}

/// Warns once if any of `nodes` is unoptimized.
pub(crate) fn warn_of_nodes(nodes: &Nodes) {
    // `/v1/slow` is requested only for its field `optimized`. Ignore errors, because the
    // measurement itself reports a node that fails.
    let responses = nodes.query(|node| node.api.json("/v1/slow"));
    if let Some(response) = responses
        .into_iter()
        .flat_map(|all| all.found)
        .find(is_reported)
    {
        warn_if_reported(&response);
    }
}

/// Warns if this binary or any of the cluster's brokers is unoptimized. It is for measurements that
/// this process takes itself.
pub(crate) fn warn_of_client_and_brokers(config: Config) {
    if !IS_OPTIMIZED {
        notice!("warning: this client is an {UNOPTIMIZED}");
    }
    // Ignore errors, because the measurement itself reports an unreachable cluster.
    for id in unoptimized_brokers(config).unwrap_or_default() {
        notice!("warning: broker {id} is an {UNOPTIMIZED}");
    }
}

/// Returns the IDs of the brokers that report an unoptimized build. This needs the DescribeConfigs
/// permission on the cluster.
fn unoptimized_brokers(mut config: Config) -> Result<Vec<i32>, Error> {
    config.timeout = RETRY_TIMEOUT;
    let mut client = block_on(Client::connect(Thread::default(), config))?;
    let brokers = block_on(client.describe_brokers())?.brokers;
    let is_unoptimized = |id: &i32| {
        let values = block_on(client.broker_configs(*id, &[OPTIMIZED_CONFIG])).unwrap_or_default();
        values
            .get(OPTIMIZED_CONFIG)
            .is_some_and(|value| value == "false")
    };
    Ok(brokers.into_keys().filter(is_unoptimized).collect())
}
