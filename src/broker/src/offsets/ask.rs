//! The asking side of questions about offsets: one message to each owner for a whole request.

use super::answer::{answer_delete_records, answer_list_offsets};
use super::{
    DeleteRecords, EpochEnd, EpochQuery, Isolation, LogDir, LogDirQuery, LowWatermark, OffsetFound,
    OffsetQuery, TopicSizes,
};
use crate::BrokerError;
use crate::broker::{Broker, Inner};
use crate::messages::{ShardReply, ShardRequest};
use crate::metadata::{MetadataImage, TopicTarget};
use crate::producer_state::ActiveProducer;
use crate::reach::Reach;
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tailwater_shards::{ShardId, timeout};
use tailwater_storage::TopicPartition;

impl Broker {
    /// Looks up offsets; one outcome for each query, in order.
    pub async fn list_offsets(
        &self,
        isolation: Isolation,
        queries: Vec<OffsetQuery>,
    ) -> Vec<Result<OffsetFound, BrokerError>> {
        let (broker, reach) = (&self.inner, self.reach);
        let targets = queries
            .iter()
            .map(|query| resolve(broker, reach, query.topic, query.partition))
            .collect();
        scatter(broker, targets, queries, async |owner, queries| {
            if owner == broker.shard {
                return Ok(answer_list_offsets(broker.clone(), isolation, queries).await);
            }
            let _turn = broker.disk_asks.acquire(1).await;
            match broker
                .call(owner, ShardRequest::ListOffsets(isolation, queries))
                .await
            {
                Ok(ShardReply::Offsets(outcomes)) => Ok(outcomes),
                _ => Err(BrokerError::ShuttingDown),
            }
        })
        .await
    }

    /// Where leader epochs end; one outcome for each query, in order.
    pub async fn epoch_ends(&self, queries: Vec<EpochQuery>) -> Vec<Result<EpochEnd, BrokerError>> {
        let (broker, reach) = (&self.inner, self.reach);
        let targets = queries
            .iter()
            .map(|query| resolve(broker, reach, query.topic, query.partition))
            .collect();
        scatter(
            broker,
            targets,
            queries,
            async |owner, queries| match broker.call(owner, ShardRequest::EpochEnds(queries)).await
            {
                Ok(ShardReply::EpochEnds(outcomes)) => Ok(outcomes),
                _ => Err(BrokerError::ShuttingDown),
            },
        )
        .await
    }

    /// Moves log starts up, durably; one outcome for each part, in order.
    pub async fn delete_records(
        &self,
        parts: Vec<DeleteRecords>,
        wait_max: Duration,
    ) -> Vec<LowWatermark> {
        let (broker, reach) = (&self.inner, self.reach);
        let targets = parts
            .iter()
            .map(|part| {
                check_deletable(broker, part.topic)?;
                resolve(broker, reach, part.topic, part.partition)
            })
            .collect();
        let offsets = parts.iter().map(|part| part.offset).collect();
        scatter(broker, targets, offsets, async |owner, parts| {
            let asked = async {
                if owner == broker.shard {
                    return Ok(answer_delete_records(broker.clone(), parts).await);
                }
                let _turn = broker.disk_asks.acquire(1).await;
                match broker.call(owner, ShardRequest::DeleteRecords(parts)).await {
                    Ok(ShardReply::LowWatermarks(outcomes)) => Ok(outcomes),
                    _ => Err(BrokerError::ShuttingDown),
                }
            };
            timeout(wait_max, asked)
                .await
                .unwrap_or(Err(BrokerError::RequestTimedOut))
        })
        .await
    }

    /// Sizes of partitions; of this shard's only if it answers for itself alone.
    /// Partitions that are not there are left out, as Kafka does.
    pub async fn describe_log_dirs(&self, query: LogDirQuery) -> Result<LogDir, BrokerError> {
        let (broker, reach) = (&self.inner, self.reach);
        let image = broker.image();
        let mut wanted = wanted_partitions(&image, query);
        wanted.retain(|(_, tp)| reach.covers_partition(broker, *tp));
        let targets = wanted.iter().map(|(_, tp)| Ok(*tp)).collect();
        let nothing = vec![(); wanted.len()];
        let sizes = scatter(broker, targets, nothing, async |owner, asked| {
            let tps = asked.into_iter().map(|(tp, _)| tp).collect();
            match broker.call(owner, ShardRequest::LogSizes(tps)).await {
                Ok(ShardReply::LogSizes(outcomes)) => Ok(outcomes.into_iter().map(Ok).collect()),
                _ => Err(BrokerError::ShuttingDown),
            }
        })
        .await;
        let mut topics: Vec<TopicSizes> = Vec::new();
        for ((name, tp), size) in wanted.into_iter().zip(sizes) {
            let size = size?;
            if size < 0 {
                continue;
            }
            match topics.last_mut() {
                Some((last, partitions)) if *last == name => partitions.push((tp.partition, size)),
                _ => topics.push((name, vec![(tp.partition, size)])),
            }
        }
        let path = std::path::PathBuf::from(&broker.data_dir);
        let space = tailwater_shards::dir::free_bytes(&path).await;
        let (free, total) = space.map_err(|error| BrokerError::Storage {
            detail: error.to_string(),
        })?;
        Ok(LogDir {
            path: broker.data_dir.clone(),
            total_bytes: i64::try_from(total).unwrap_or(i64::MAX),
            usable_bytes: i64::try_from(free).unwrap_or(i64::MAX),
            topics,
        })
    }
}

/// Which producers partitions remember.
pub(crate) async fn ask_producers(
    broker: &Rc<Inner>,
    reach: Reach,
    partitions: Vec<(TopicTarget, i32)>,
) -> Vec<Result<Vec<ActiveProducer>, BrokerError>> {
    let targets = partitions.iter();
    let targets = targets.map(|(topic, partition)| resolve(broker, reach, *topic, *partition));
    let targets = targets.collect();
    scatter(broker, targets, partitions, async |owner, asked| {
        let tps = asked.into_iter().map(|(tp, _)| tp).collect();
        match broker.call(owner, ShardRequest::Producers(tps)).await {
            Ok(ShardReply::Producers(outcomes)) => Ok(outcomes),
            _ => Err(BrokerError::ShuttingDown),
        }
    })
    .await
}

/// What coordinators live by is not for others to delete.
fn check_deletable(broker: &Inner, topic: TopicTarget) -> Result<(), BrokerError> {
    let image = broker.image();
    let TopicTarget::Known(id) = topic else {
        return Ok(());
    };
    match image.topic_by_id(id) {
        Some(topic) if topic.is_internal() => Err(BrokerError::InvalidTopic(format!(
            "Cannot delete records of internal topic {}.",
            topic.name
        ))),
        Some(topic) => topic.check_own(),
        None => Ok(()),
    }
}

fn wanted_partitions(image: &MetadataImage, query: LogDirQuery) -> Vec<(Arc<str>, TopicPartition)> {
    let Some(topics) = query else {
        let all = image.topics().flat_map(|topic| {
            (0..topic.partitions)
                .map(|partition| (topic.name.clone(), TopicPartition::new(topic.id, partition)))
        });
        return all.collect();
    };
    // A topic or partition named twice is told once.
    let mut wanted = BTreeMap::new();
    for (name, partitions) in topics {
        let Some(topic) = image.topic(&name) else {
            continue;
        };
        for partition in partitions
            .into_iter()
            .filter(|partition| (0..topic.partitions).contains(partition))
        {
            wanted.insert(
                (name.clone(), partition),
                TopicPartition::new(topic.id, partition),
            );
        }
    }
    wanted
        .into_iter()
        .map(|((name, _), tp)| (name, tp))
        .collect()
}

fn resolve(
    broker: &Rc<Inner>,
    reach: Reach,
    topic: TopicTarget,
    partition: i32,
) -> Result<TopicPartition, BrokerError> {
    let tp = TopicPartition::new(broker.image().topic_with(topic, partition)?.id, partition);
    if reach.covers_partition(broker, tp) {
        Ok(tp)
    } else {
        Err(BrokerError::NotLeaderOrFollower)
    }
}

/// The places of some questions in the request, and the questions.
type Share<Q> = (Vec<usize>, Vec<(TopicPartition, Q)>);

/// Splits questions by owner, asks all owners at once, and puts the answers in the questions' order.
async fn scatter<Q, A>(
    broker: &Rc<Inner>,
    targets: Vec<Result<TopicPartition, BrokerError>>,
    questions: Vec<Q>,
    ask: impl AsyncFn(
        ShardId,
        Vec<(TopicPartition, Q)>,
    ) -> Result<Vec<Result<A, BrokerError>>, BrokerError>,
) -> Vec<Result<A, BrokerError>> {
    assert_eq!(
        targets.len(),
        questions.len(),
        "every question has a target"
    );
    let mut answers: Vec<Option<Result<A, BrokerError>>> = Vec::with_capacity(targets.len());
    let mut shares: BTreeMap<ShardId, Share<Q>> = BTreeMap::new();
    for (place, (target, question)) in targets.into_iter().zip(questions).enumerate() {
        match target {
            Err(error) => answers.push(Some(Err(error))),
            Ok(tp) => {
                let (places, share) = shares.entry(broker.owner(tp)).or_default();
                places.push(place);
                share.push((tp, question));
                answers.push(None);
            }
        }
    }
    let (places, asked): (Vec<_>, Vec<_>) = shares
        .into_iter()
        .map(|(owner, (places, share))| (places, ask(owner, share)))
        .unzip();
    for (places, outcomes) in places.into_iter().zip(join_all(asked).await) {
        let failed = |error: BrokerError| places.iter().map(|_| Err(error.clone())).collect();
        let outcomes = outcomes.unwrap_or_else(failed);
        assert_eq!(
            places.len(),
            outcomes.len(),
            "an owner answers every question"
        );
        for (place, outcome) in places.into_iter().zip(outcomes) {
            answers[place] = Some(outcome);
        }
    }
    answers
        .into_iter()
        .map(|answer| answer.expect("every question was asked or refused"))
        .collect()
}
