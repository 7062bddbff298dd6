//! Checks that a broker of the *source* cluster has the records that the local mirror has copied.
//! The fetcher does this before the first fetch on a connection or from a new leader, and appends
//! only to *verified* partitions.
//!
//! Leader epochs reveal a truncation. They do not reveal a source that was restored from a copy of
//! its disks and has used an epoch again. The fetcher therefore also fetches the batch at the
//! mirror's last offset, and compares it with the local batch. If a tiered mirror no longer has
//! that batch on its disk, it is read from the *bucket* (the object store).

use std::collections::BTreeSet;
use std::time::Duration;

use tailwater_broker::Broker;
use tailwater_client::Connection;
use tailwater_client::kafka_protocol::messages::FetchRequest;
use tailwater_client::kafka_protocol::messages::fetch_response::PartitionData;
use tailwater_client_shards::ShardStream;
use tailwater_metadata::error_code;
use tailwater_partition::batches_differ;
use tailwater_record::{BatchHeader, batches};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{Instant, now, timeout};

use super::{Fetcher, divergence, match_responses, record_bytes};
use crate::concurrency::run_concurrently;
use crate::error::LinkError;
use crate::fetch_state::PartitionFetch;
use crate::session::{DIVERGENCE_FROM, LAST_BATCH_MAX_WAIT, last_batch_request};
use crate::validate::verify_crc;

/// The longest time for which one round's reads from the bucket delay the other partitions.
const BUCKET_WAIT_MAX: Duration = Duration::from_secs(2);

/// The outcome of a comparison that has found no difference.
enum Comparison {
    /// The batches are equal, or a later fetch decides.
    Passed,
    /// The response has no whole batch.
    NoBatch,
    /// One side no longer has the batch.
    Removed,
}

impl Fetcher {
    /// Checks the partitions that are not verified yet, or as many as fit in one response. Returns
    /// `true` if all were verified already.
    pub(super) async fn verify(
        &mut self,
        connection: &mut Connection<ShardStream>,
        fetches: &[PartitionFetch],
        version: i16,
    ) -> Result<bool, LinkError> {
        let unverified = Vec::from_iter(fetches.iter().filter(|fetch| !fetch.is_verified()));
        if unverified.is_empty() {
            return Ok(true);
        }

        // An old source does not report a divergence in fetch responses, so it has to be asked.
        let mut diverged = BTreeSet::new();
        if version < DIVERGENCE_FROM {
            let truncations = divergence::compare(connection, &unverified).await?;
            let fetches = truncations.iter().map(|(fetch, _)| fetch);
            diverged.extend(fetches.map(|fetch| fetch.fetch_state.replica.tp()));
            self.truncate_all(truncations).await;
        }

        let mut pending = Vec::new();
        for fetch in unverified {
            if diverged.contains(&fetch.fetch_state.replica.tp()) {
                continue;
            }
            if fetch.fetch_state.replica.is_empty()
                || mutant::is_injected(Mutant::SourceForkIgnored)
            {
                // An empty log has nothing to compare. The mutant is a deliberate bug, which only
                // the simulator's self-test enables.
                fetch.fetch_state.set_verified(Some(fetch.position.leader));
            } else {
                pending.push(fetch.clone());
            }
        }

        if !pending.is_empty() {
            self.compare_last_batches(connection, &pending, version)
                .await?;
        }
        Ok(false)
    }

    /// Checks the partitions with new records once more, because a fetch by name may have read a
    /// recreated topic.
    pub(super) async fn verify_again(
        &mut self,
        connection: &mut Connection<ShardStream>,
        fetches: &[PartitionFetch],
        responses: &[Option<&PartitionData>],
        version: i16,
    ) -> Result<(), LinkError> {
        let mut pending = Vec::new();
        for (fetch, data) in fetches.iter().zip(responses) {
            if record_bytes(&[*data]) > 0
                && fetch.is_current()
                && !fetch.fetch_state.replica.is_empty()
            {
                fetch.fetch_state.set_verified(None);
                pending.push(fetch.clone());
            }
        }

        // One response may not hold all last batches, so repeat while there is progress.
        while !pending.is_empty() {
            let count_before = pending.len();
            self.compare_last_batches(connection, &pending, version)
                .await?;
            pending.retain(|fetch| fetch.is_current() && !fetch.is_verified());
            if pending.len() == count_before {
                break;
            }
        }
        Ok(())
    }

    /// Verifies or fails as many partitions as fit in one response.
    async fn compare_last_batches(
        &mut self,
        connection: &mut Connection<ShardStream>,
        pending: &[PartitionFetch],
        version: i16,
    ) -> Result<(), LinkError> {
        let request = last_batch_request(pending, version, self.shard.fetch_bytes_max());
        connection
            .send(version, &request, LAST_BATCH_MAX_WAIT)
            .await?;
        let response = connection.receive::<FetchRequest>().await?;
        let responses = match_responses(pending, &response, version);

        // The source returns at least one whole batch if it has any. So only a response with a
        // batch can have been cut off by the size limit.
        let mut records = responses
            .iter()
            .flatten()
            .filter_map(|data| data.records.as_ref());
        let may_be_cut =
            records.any(|bytes| batches(bytes).next().is_some_and(|batch| batch.is_ok()));

        let deadline = now() + BUCKET_WAIT_MAX;
        let steps = pending.iter().zip(&responses).map(|(fetch, data)| {
            self.verify_last_batch(fetch, *data, version, may_be_cut, deadline)
        });
        run_concurrently(steps).await;

        self.shard.throttle(record_bytes(&responses)).await;
        Ok(())
    }

    /// Verifies or fails one partition, unless it has no batch in a response that `may_be_cut`.
    async fn verify_last_batch(
        &self,
        fetch: &PartitionFetch,
        data: Option<&PartitionData>,
        version: i16,
        may_be_cut: bool,
        deadline: Instant,
    ) {
        // Take exclusive access to the partition. This fails if its leader or log end has changed
        // since the request.
        let Some(_claim) = fetch.claim() else {
            return;
        };
        let fetch_state = &fetch.fetch_state;
        let end = fetch.position.offset;
        let compared = compare_last_batch(&self.shard.broker, fetch, data, version, deadline).await;

        // If the replica has left this shard during the read, the read may have found nothing.
        if !fetch_state.replica.follows() {
            return;
        }

        let result = match compared {
            Ok(Comparison::Passed) => Ok(()),
            Ok(Comparison::NoBatch) if may_be_cut => return,
            // No comparison is possible. Record a warning for the operator, and go on mirroring.
            Ok(Comparison::NoBatch | Comparison::Removed) => {
                fetch_state.warn(|marks| marks.uncompared = Some(end)).await
            }
            Err(problem) => Err(problem),
        };
        match result {
            Ok(()) => fetch_state.set_verified(Some(fetch.position.leader)),
            Err(problem) => self.fail(fetch, problem).await,
        }
    }
}

/// Fails if the source has another batch where the local log ends.
async fn compare_last_batch(
    broker: &Broker,
    fetch: &PartitionFetch,
    data: Option<&PartitionData>,
    version: i16,
    deadline: Instant,
) -> Result<Comparison, LinkError> {
    let data = data.ok_or_else(|| {
        LinkError::Source("the source throttles or omits the partition".to_owned())
    })?;
    match data.error_code {
        error_code::NONE => {}
        // The next fetch finds out on which side of the source's log the offset is.
        error_code::OFFSET_OUT_OF_RANGE => return Ok(Comparison::Passed),
        code => return Err(LinkError::of_code(code)),
    }

    let records = data.records.clone().unwrap_or_default();
    let Some(Ok(batch)) = batches(&records).next() else {
        // A new source leader's high watermark may lag. Compare once it has caught up.
        if data.high_watermark < fetch.position.offset {
            fetch.fetch_state.defer_comparison();
            return Ok(Comparison::Passed);
        }
        return Ok(Comparison::NoBatch);
    };
    let header = batch.header;
    let offset = fetch.position.offset - 1;
    verify_crc(&header, &records[batch.range]).await?;

    // A batch that starts later means that compaction on the source has removed the last offset.
    if header.base_offset > offset {
        return Ok(Comparison::Removed);
    }
    // If the epochs differ, the next fetch finds where they diverge.
    let is_other_epoch = header.partition_leader_epoch != fetch.position.last_epoch;
    if is_other_epoch && version >= DIVERGENCE_FROM {
        return Ok(Comparison::Passed);
    }

    let own = last_header(broker, fetch, deadline).await?;
    match own {
        Some(own) if batches_differ(&own, &header) => Err(LinkError::Forked {
            offset: header.base_offset,
            crc: header.crc,
        }),
        Some(_) => Ok(Comparison::Passed),
        None => Ok(Comparison::Removed),
    }
}

/// Reads the header of the mirror's last batch from the disk, or until `deadline` from the bucket.
async fn last_header(
    broker: &Broker,
    fetch: &PartitionFetch,
    deadline: Instant,
) -> Result<Option<BatchHeader>, LinkError> {
    let replica = &fetch.fetch_state.replica;
    let offset = fetch.position.offset - 1;
    let local = replica.local_header_at(offset).await?;
    if local.is_some() || !replica.uses_tiering() {
        return Ok(local);
    }
    let Some(bucket) = broker.bucket() else {
        return Ok(None);
    };

    let remaining = deadline - now().min(deadline);
    match timeout(
        remaining,
        Box::pin(replica.remote_header_at(&bucket, offset)),
    )
    .await
    {
        Ok(result) => result.map_err(|error| LinkError::Bucket(error.to_string())),
        Err(_) => Err(LinkError::Bucket("timed out".to_owned())),
    }
}
