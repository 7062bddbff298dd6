//! Records slow requests with their client, partition and stage timings, so that the admin API can
//! list them. A request is *slow* if it is among the slowest on its thread.
//!
//! [`SlowRequestInfo::of`] decides when the response is ready, and [`SlowRequestInfo::record`]
//! stores the timings once the response is sent. A request that is slow only in sending is
//! therefore not recorded. Long-polling requests are never recorded.

use std::sync::Arc;

use tailwater_shards::{Instant, is_slow, record_slow};

use crate::observability::request_stages::Stages;

/// Every request of a client whose ID has this prefix is recorded, slow or not.
pub(crate) const EXPLAINED_CLIENT: &str = "tailwater-explain";

/// The client and subject of a slow request, kept until its response is sent.
#[derive(Debug)]
pub(crate) struct SlowRequestInfo {
    client: Arc<str>,
    subject: String,
    /// Whether the client asked for every request to be recorded; see [`EXPLAINED_CLIENT`].
    explains: bool,
}

impl SlowRequestInfo {
    /// Returns the details to record if the request is slow, or if `explains` is set
    /// ([`EXPLAINED_CLIENT`]). `subject` describes what the request is about, such as a partition.
    pub(crate) fn of(
        client_id: Option<&Arc<str>>,
        explains: bool,
        stages: &Stages,
        subject: impl FnOnce() -> String,
    ) -> Option<Box<Self>> {
        let took_ns = stages.socket_wait_ns + stages.done_ns.saturating_sub(stages.began_ns);
        if !explains && !is_slow(took_ns, Instant::from_nanos(stages.done_ns)) {
            return None;
        }
        Some(Box::new(Self {
            client: client_id.cloned().unwrap_or_default(),
            subject: subject(),
            explains,
        }))
    }

    /// Records the request once its response is sent.
    pub(crate) fn record(self, stages: &Stages) {
        if let Some(kind) = stages.kind() {
            record_slow(
                kind,
                stages.times(),
                self.client,
                self.subject,
                self.explains,
            );
        }
    }
}
