//! Checks that a source broker has the local log's records, before the first fetch on a connection or from a new leader.
//!
//! Leader epochs reveal a truncation. They do not reveal a source that was restored from a copy of its disks and has used
//! an epoch again, so the last batch is compared too.

use tailwater_client::Connection;
use tailwater_client::kafka_protocol::messages::FetchRequest;
use tailwater_client::kafka_protocol::messages::fetch_response::PartitionData;
use tailwater_client_shards::ShardStream;
use tailwater_metadata::error_code;
use tailwater_record::batches;
use tailwater_shards::mutant::{self, Mutant};

use super::{Fetcher, divergence, match_responses, record_bytes};
use crate::error::LinkError;
use crate::fetch_state::PartitionFetch;
use crate::session::{DIVERGENCE_FROM, last_batch_request};
use crate::validate::verify_crc;

impl Fetcher {
    /// Checks the partitions that are not verified, or some of them. Returns `true` if there was none.
    pub(super) async fn verify(
        &mut self,
        connection: &mut Connection<ShardStream>,
        fetches: &[PartitionFetch],
        version: i16,
    ) -> Result<bool, LinkError> {
        let (mut were_verified, mut pending) = (true, Vec::new());
        for fetch in fetches
            .iter()
            .filter(|it| !it.fetch_state.is_verified_against(it.position.leader))
        {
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
        if pending.is_empty() {
            return Ok(were_verified);
        }
        let request = last_batch_request(&pending, version, self.shard.fetch_bytes_max());
        let response = connection.call::<FetchRequest>(version, &request).await?;
        let responses = match_responses(&pending, &response, version);
        // The source returns at least one whole batch if it has any. Without one, it was not limited by the size.
        let mut records = responses
            .iter()
            .flatten()
            .filter_map(|it| it.records.as_ref());
        let may_be_cut = records.any(|it| batches(it).next().is_some_and(|batch| batch.is_ok()));
        for (fetch, data) in pending.iter().zip(&responses) {
            let Some(_claim) = fetch.claim() else {
                continue;
            };
            match compare_last_batch(fetch, *data).await {
                Ok(false) if may_be_cut => {}
                Ok(_) => fetch.fetch_state.set_verified(Some(fetch.position.leader)),
                Err(problem) => self.fail(fetch, problem).await,
            }
        }
        self.shard.throttle(record_bytes(&responses)).await;
        Ok(false)
    }
}

/// Fails if the source has another batch where the local log ends. Returns `false` if the response has no whole batch.
async fn compare_last_batch(
    fetch: &PartitionFetch,
    data: Option<&PartitionData>,
) -> Result<bool, LinkError> {
    let data = data.ok_or_else(|| {
        LinkError::Source("the source throttles or omits the partition".to_owned())
    })?;
    match data.error_code {
        error_code::NONE => {}
        // The next fetch finds out on which side of the source's log the offset is.
        error_code::OFFSET_OUT_OF_RANGE => return Ok(true),
        code => return Err(LinkError::of_code(code)),
    }
    let records = data.records.clone().unwrap_or_default();
    let Some(Ok(batch)) = batches(&records).next() else {
        return Ok(false);
    };
    let (header, offset) = (batch.header, fetch.position.offset - 1);
    verify_crc(&header, &records[batch.range]).await?;
    let is_comparable =
        header.base_offset <= offset && header.partition_leader_epoch == fetch.position.last_epoch;
    match is_comparable
        && fetch
            .fetch_state
            .replica
            .differs_from(&header, offset)
            .await?
    {
        true => Err(LinkError::Forked {
            offset: header.base_offset,
            crc: header.crc,
        }),
        false => Ok(true),
    }
}
