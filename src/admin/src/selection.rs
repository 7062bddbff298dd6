//! Measures the Produce requests of one topic or client, for `/v1/latency`.
//!
//! A histogram for every topic and client would cost each request a lookup. The *shards* (the
//! broker's per-CPU threads) therefore look at these names only while a query waits for the result.

use serde_json::Value;
use tailwater_shards::SlowRequest;
use tailwater_wire::ApiKey;

use crate::broker_state::ServingState;
use crate::history::kind_of;
use crate::latency::{self, LatencyQuery, QueryError};
use crate::limits::SELECTION_TIME;

/// The topic and the client ID that a request must have. `None` matches any.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Selection {
    pub(crate) topic: Option<String>,
    pub(crate) client: Option<String>,
}

impl Selection {
    /// Measures the selected requests for [`SELECTION_TIME`], and builds the JSON response.
    pub(crate) async fn measure(
        &self,
        serving: &ServingState,
        query: &LatencyQuery,
    ) -> Result<Value, QueryError> {
        let shards = query.shards(serving)?;
        let selection = self.clone();
        let log = &serving.metrics.slowest;

        let capture = log.capture(move |request| selection.matches(request));
        tokio::time::sleep(SELECTION_TIME).await;
        Ok(latency::selection_response(query, &capture.finish(&shards)))
    }

    /// Returns whether a request is selected. A request with several topics counts for its first.
    fn matches(&self, request: &SlowRequest) -> bool {
        // The subject is "TOPIC-INDEX" or "TOPIC-INDEX and N more".
        let topic = request.about.rsplit_once('-').map(|(topic, _)| topic);

        Some(request.kind) == kind_of(ApiKey::Produce)
            && (self.topic.is_none() || self.topic.as_deref() == topic)
            && (self.client.is_none() || self.client.as_deref() == Some(&*request.client))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tailwater_shards::sim::Simulation;
    use tailwater_shards::{ShardId, Stage, StageTimes, is_slow, metrics, now, record_slow};

    use super::*;

    /// Finishes a request as the server does.
    fn finish(api: ApiKey, client: &str, about: &str, nanos: u64) {
        let mut times = StageTimes::default();
        times.add(Stage::WalFsync, nanos);
        if is_slow(nanos, now()) {
            record_slow(api as usize, times, Arc::from(client), about.into(), false);
        }
    }

    #[test]
    fn fast_requests_are_examined_only_while_they_are_measured() {
        Simulation::new(1).run(async {
            for _ in 0..100 {
                finish(ApiKey::Produce, "earlier", "orders-0", 9_000_000);
            }
            assert!(!is_slow(1_000, now()));

            let start = |query: &str| {
                let selection = LatencyQuery::parse(query).unwrap().selection.unwrap();
                let log = metrics().slowest;
                log.capture(move |request| selection.matches(request))
            };
            let of_topic = start("topic=orders");
            let of_both = start("topic=orders&client=my+app%26");
            let abandoned = start("client=other");
            finish(ApiKey::Produce, "my app&", "orders-0", 1_000);
            finish(ApiKey::Produce, "other", "orders-12 and 3 more", 2_000);
            finish(ApiKey::Produce, "my app&", "orders-eu-0", 3_000);
            finish(ApiKey::Metadata, "my app&", "", 4_000);

            let of_topic = of_topic.finish(&[ShardId(0)]);
            assert_eq!(of_topic.count(), 2);
            assert_eq!(of_topic.stage(Stage::WalFsync).sum_ns, 3_000);
            assert_eq!(of_both.finish(&[ShardId(0)]).count(), 1);
            assert!(is_slow(1_000, now()));
            drop(abandoned);
            assert!(!is_slow(1_000, now()));
        });
    }

    #[test]
    fn selection_excludes_a_period_and_other_apis() {
        let error = |query| LatencyQuery::parse(query).unwrap_err();
        assert_eq!(error("topic=t&last=60"), QueryError::SelectionWithPeriod);
        assert_eq!(error("api=Fetch&client=c"), QueryError::SelectionOfOtherApi);
    }
}
