//! Probes that tell the controller whether an outage of the bucket (the object store) affects this
//! node.
//!
//! A diskless partition needs the bucket for every write. The controller moves it to another broker
//! only if its leader cannot reach the bucket and the other broker can.
//!
//! Each heartbeat calls [`Broker::probe_bucket`]. Probes are *wanted* if this node's requests have
//! failed, or if the controller asks for them. A task then tests the bucket after every
//! [`PROBE_PAUSE`]. A result is reported only after it has stayed the same for [`STABLE_TIME`].
//!
//! Marking the broker as degraded instead would also remove it from the ISRs of local topics.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use tailwater_metadata::cluster_request::BucketAccess;
use tailwater_shards::object_store::Lane;
use tailwater_shards::{now, sleep, spawn, timeout};

use crate::Broker;
use crate::broker::BrokerShard;

const PROBE_PAUSE: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for which probes must agree before their result is reported. It exceeds a pause plus a
/// timeout, so when an outage begins or ends for all nodes, each node withdraws its old result
/// before any node reports the new one.
const STABLE_TIME: Duration = Duration::from_secs(6);

/// The state of a node's probes, on the shard that sends its heartbeats.
#[derive(Default)]
pub(super) struct AccessProbe {
    is_wanted: Cell<bool>,
    is_running: Cell<bool>,
    /// The stable result, if there is one.
    result: Cell<Option<BucketAccess>>,
}

impl Broker {
    /// Starts or stops probing the bucket, and returns the current result if it is stable. Failing
    /// probes continue until a probe succeeds. A cluster without diskless topics sends no probes.
    pub fn probe_bucket(&self, is_wanted: bool) -> Option<BucketAccess> {
        let broker = &self.inner;
        let probe = &broker.remote.as_ref()?.access_probe;
        probe.is_wanted.set(is_wanted);
        if is_wanted && may_probe(broker) && !probe.is_running.replace(true) {
            spawn("bucket probe", Box::pin(run(Rc::clone(broker)))).detach();
        }

        // Report success only once this node has loaded or written a metadata backup. Until then it
        // has not established that it may write to the bucket, so it could not lead a diskless
        // partition.
        let is_reported = |access: &BucketAccess| {
            *access == BucketAccess::Failing || broker.backup.borrow().is_some()
        };
        probe.result.get().filter(is_reported)
    }
}

impl BrokerShard {
    /// Returns whether this shard probes the bucket without success.
    pub(crate) fn is_bucket_unreachable(&self) -> bool {
        let remote = self.remote.as_ref();
        remote.is_some_and(|remote| remote.access_probe.result.get() == Some(BucketAccess::Failing))
    }
}

/// Returns whether probes are useful and allowed. A probe writes an object, which a node must not
/// do after it has found that another cluster uses the bucket.
fn may_probe(broker: &BrokerShard) -> bool {
    broker.has_diskless_topics() && !broker.is_remote_halted() && !broker.is_stopping()
}

/// Probes the bucket for as long as probes are wanted or failing, and publishes the stable result.
async fn run(broker: Rc<BrokerShard>) {
    let Some(probe) = broker.remote.as_ref().map(|remote| &remote.access_probe) else {
        return;
    };

    let mut last = None;
    let mut since = now();
    while (probe.is_wanted.get() || last == Some(BucketAccess::Failing))
        && may_probe(&broker)
        // Probe on the request lane that the writes of diskless partitions use.
        && let Some(bucket) = broker.bucket().map(|bucket| bucket.in_lane(Lane::Journal))
    {
        let access = match timeout(PROBE_TIMEOUT, bucket.check_access()).await {
            Ok(Ok(())) => BucketAccess::Working,
            _ => BucketAccess::Failing,
        };

        // A changed result is withheld until it has been stable for long enough.
        if last != Some(access) {
            last = Some(access);
            since = now();
        }
        let is_stable = since.elapsed() >= STABLE_TIME;
        let result = is_stable.then_some(access);

        let previous = probe.result.replace(result);
        if result != previous && result == Some(BucketAccess::Failing) {
            tracing::warn!(
                url = %bucket.config().url,
                "cannot reach the bucket; diskless partitions move if another broker can"
            );
        }
        sleep(PROBE_PAUSE).await;
    }

    probe.result.set(None);
    probe.is_running.set(false);
}
