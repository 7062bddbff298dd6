//! Checks that a source broker has the local log's records, before the first fetch on a connection or from a new leader.
//!
//! Leader epochs reveal a truncation. They do not reveal a source that was restored from a copy of its disks and has used
//! an epoch again, so the last batch is compared too.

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
use crate::error::LinkError;
use crate::fetch_state::PartitionFetch;
use crate::session::{DIVERGENCE_FROM, last_batch_request};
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
    /// Checks the partitions that are not verified, or some of them. Returns `true` if there was none.
    pub(super) async fn verify(
        &mut self,
        connection: &mut Connection<ShardStream>,
        fetches: &[PartitionFetch],
        version: i16,
    ) -> Result<bool, LinkError> {
        let mut were_verified = true;
        let mut pending = Vec::new();
        for fetch in fetches.iter().filter(|it| !it.is_verified()) {
            were_verified = false;
            if version < DIVERGENCE_FROM
                && let Some(back) = divergence::compare(connection, fetch).await?.transpose()
            {
                self.truncate(fetch, back).await;
            } else if fetch.fetch_state.replica.is_empty() || mutant::is(Mutant::SourceForkIgnored)
            {
                fetch.fetch_state.set_verified(Some(fetch.position.leader));
            } else {
                pending.push(fetch.clone());
            }
        }
        if !pending.is_empty() {
            self.compare_last_batches(connection, &pending, version)
                .await?;
        }
        Ok(were_verified)
    }

    /// Checks the partitions with new records once more, because a fetch by name may have read a recreated topic.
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
        let mut count_before = usize::MAX;
        while (1..count_before).contains(&pending.len()) {
            count_before = pending.len();
            self.compare_last_batches(connection, &pending, version)
                .await?;
            pending.retain(|it| it.is_current() && !it.is_verified());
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
        let response = connection.call::<FetchRequest>(version, &request).await?;
        let responses = match_responses(pending, &response, version);
        // The source returns at least one whole batch if it has any. Without one, it was not limited by the size.
        let mut records = responses
            .iter()
            .flatten()
            .filter_map(|it| it.records.as_ref());
        let may_be_cut = records.any(|it| batches(it).next().is_some_and(|batch| batch.is_ok()));
        let deadline = now() + BUCKET_WAIT_MAX;
        for (fetch, data) in pending.iter().zip(&responses) {
            let Some(_claim) = fetch.claim() else {
                continue;
            };
            let fetch_state = &fetch.fetch_state;
            let end = fetch.position.offset;
            let compared = compare_last_batch(&self.shard.broker, fetch, *data, version, deadline);
            let result = match compared.await {
                Ok(Comparison::Passed) => Ok(()),
                Ok(Comparison::NoBatch) if may_be_cut => continue,
                Ok(Comparison::NoBatch | Comparison::Removed) => {
                    fetch_state.warn(|it| it.uncompared = Some(end)).await
                }
                Err(problem) => Err(problem),
            };
            match result {
                Ok(()) => fetch_state.set_verified(Some(fetch.position.leader)),
                Err(problem) => self.fail(fetch, problem).await,
            }
        }
        self.shard.throttle(record_bytes(&responses)).await;
        Ok(())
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
        if data.high_watermark < fetch.position.offset {
            fetch.fetch_state.defer_comparison();
            return Ok(Comparison::Passed);
        }
        return Ok(Comparison::NoBatch);
    };
    let header = batch.header;
    let offset = fetch.position.offset - 1;
    verify_crc(&header, &records[batch.range]).await?;
    let is_other_epoch = header.partition_leader_epoch != fetch.position.last_epoch;
    let own = match header.base_offset <= offset {
        // The next fetch finds where the epochs diverge.
        true if is_other_epoch && version >= DIVERGENCE_FROM => return Ok(Comparison::Passed),
        true => last_header(broker, fetch, deadline).await?,
        false => None,
    };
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
    let Some(bucket) = broker
        .bucket()
        .filter(|_| local.is_none() && replica.uses_tiering())
    else {
        return Ok(local);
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
