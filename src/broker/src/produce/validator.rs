//! Decides where and when each batch of a Produce request is validated.
//!
//! Validating an ordinary batch takes microseconds, but a few kilobytes can decompress to 128 MiB.
//! The cost is not known in advance, so every batch goes through the same sequence of [`Stage`]s.
//! Each stage allows more work than the one before, and the first stage that finishes the batch
//! decides its result:
//!
//! ```text
//! inline, if quick --> in steps --> inline, usual work --> inline, whole slice --> worker thread
//!                          |                                                           ^
//!                          +-------------- the batch exceeds a whole slice ------------+
//! ```
//!
//! Nearly all batches finish in the first stage, which needs no await and no allocation.
//!
//! Schema ID validation is an option of the same sequence. The stage that validates the batch also
//! collects its schema IDs, and the validator then looks them up. Such a batch skips
//! [`Stage::InSteps`].
//!
//! A *slice* is the validation work that a request may do between two yields. A batch that cannot
//! be finished in [`BatchValidator::validate_now`] is *deferred* to the asynchronous
//! [`BatchValidator::validate`].

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::lock::Mutex;
use tailwater_metadata::{MetadataError, MetadataImage, Topic, TopicTarget};
use tailwater_record::{BatchHeader, Codec, Limits, Workspace};
use tailwater_shards::{Instant, is_yield_due, now, offload, yield_if_due, yield_now};
use tailwater_storage::TopicPartition;

use super::check::{BatchCheck, CheckFailure, ValidatedBatch};
use super::check_budget::{Attempt, CheckBudget, is_slow_to_check};
use super::part::{PendingBatch, ProducePartition};
use super::schema_check::{ScannedBatch, check_and_scan, check_registered};
use super::{ProduceParams, ProduceRejection};
use crate::BrokerError;
use crate::broker::BrokerShard;
use crate::routing::{Routing, topic_with_partition};
use crate::schema_ids::SchemaWait;

/// A batch that has not been validated yet.
pub(super) struct UncheckedBatch {
    pub(super) topic: TopicTarget,
    pub(super) partition: i32,
    pub(super) records: Bytes,
}

/// The validation state of one Produce request.
pub(super) struct BatchValidator {
    pub(super) params: ProduceParams,
    routing: Routing,
    /// When the request arrived, in Unix ms.
    pub(super) now_ms: i64,
    budget: CheckBudget,
    /// Whether any batch of the request has a result yet.
    has_results: bool,
    /// Whether any batch of the request belongs to a diskless topic.
    pub(super) has_diskless: bool,
}

/// The clocks that start when a request first defers a batch. All its deferred batches share them.
#[derive(Clone, Copy)]
pub(super) struct Deferral {
    started: Instant,
    schema_wait: SchemaWait,
}

impl Deferral {
    pub(super) fn begin(broker: &BrokerShard) -> Self {
        Self {
            started: now(),
            schema_wait: broker.schema_ids.begin_wait(),
        }
    }
}

/// One way to validate a batch. The module's documentation shows their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// On this shard without interruption, using as much of the slice as the attempt allows.
    Inline(Attempt),
    /// On this shard, with yields inside the batch.
    InSteps,
    /// On a worker thread, with the full decompression limits.
    Worker,
}

/// The result of one stage.
enum StageResult {
    /// The batch is valid, apart from the lookup of its schema IDs, or it is rejected.
    Checked(Result<ScannedBatch, CheckFailure>),
    /// The stage did not try the batch.
    Skipped,
    /// The batch decompresses to more than the stage allows.
    TooLarge,
}

impl StageResult {
    /// Interprets the result of a check that was limited to part of the request's budget.
    fn of_limited_check(checked: Result<ScannedBatch, CheckFailure>) -> Self {
        match checked {
            Err(failure) if failure.exceeds_limit => Self::TooLarge,
            checked => Self::Checked(checked),
        }
    }
}

impl Stage {
    /// Returns the stage that follows this one for a batch of `topic`.
    fn next(self, topic: &Topic) -> Self {
        match self {
            Self::Inline(Attempt::Quick) if scans_schema_ids(topic) => Self::Inline(Attempt::Usual),
            Self::Inline(Attempt::Quick) => Self::InSteps,
            Self::InSteps => Self::Inline(Attempt::Usual),
            Self::Inline(Attempt::Usual) => Self::Inline(Attempt::WholeSlice),
            Self::Inline(Attempt::WholeSlice) | Self::Worker => Self::Worker,
        }
    }
}

/// Returns whether validation also collects the batch's schema IDs. That scan cannot yield.
#[inline]
fn scans_schema_ids(topic: &Topic) -> bool {
    topic.config.schema_validation.is_some()
}

impl BatchValidator {
    #[inline]
    pub(super) fn new(params: ProduceParams, routing: Routing, now_ms: i64) -> Self {
        Self {
            params,
            routing,
            now_ms,
            budget: CheckBudget::default(),
            has_results: false,
            has_diskless: false,
        }
    }

    /// Runs the first stage without waiting. Returns `None` if the batch needs [`Self::validate`].
    #[inline]
    pub(super) fn validate_now(
        &mut self,
        broker: &BrokerShard,
        batch: &UncheckedBatch,
    ) -> Option<ProducePartition> {
        let image = broker.image.borrow();
        let topic = match self.writable_topic(broker, &image, batch) {
            Ok(topic) => topic,
            Err(rejection) => return Some(self.reject(rejection)),
        };

        // The lookup of schema IDs may have to wait.
        if scans_schema_ids(topic) {
            return None;
        }

        let limits = self.reserve(topic, batch, Attempt::Quick)?;
        let check = self.check_of(topic, batch);
        let checked = check.run(&batch.records, limits, &mut broker.workspace.borrow_mut());
        if checked.as_ref().is_err_and(|failure| failure.exceeds_limit) {
            return None;
        }
        Some(self.conclude(broker, topic, batch, checked))
    }

    /// Runs the stages in order until one of them finishes the batch.
    pub(super) async fn validate(
        &mut self,
        broker: &Rc<BrokerShard>,
        batch: &UncheckedBatch,
        deferral: Deferral,
    ) -> ProducePartition {
        let mut stage = Stage::Inline(Attempt::Quick);
        let (topic, scanned) = loop {
            self.yield_before(stage, deferral).await;

            // Look the topic up in every stage, because it may have changed during the yield.
            let topic = match self.shared_writable_topic(broker, batch) {
                Ok(topic) => topic,
                Err(rejection) => return self.reject(rejection),
            };

            let result = match stage {
                Stage::Inline(attempt) => self.check_inline(broker, &topic, batch, attempt),
                Stage::InSteps => self.check_in_steps(broker, &topic, batch).await,
                Stage::Worker => StageResult::Checked(self.check_on_worker(&topic, batch).await),
            };
            stage = match result {
                StageResult::Checked(scanned) => break (topic, scanned),
                // `InSteps` had a whole slice, so the inline stages would not finish either.
                StageResult::TooLarge if stage == Stage::InSteps => Stage::Worker,
                StageResult::TooLarge | StageResult::Skipped => stage.next(&topic),
            };
        };

        let checked = match scanned {
            Ok(scanned) => {
                let wait = deferral.schema_wait;
                check_registered(broker, wait, &topic, batch.partition, scanned).await
            }
            Err(failure) => Err(failure),
        };
        self.conclude(broker, &topic, batch, checked)
    }

    /// Lets the shard's other tasks run before `stage`, and starts a new slice if the stage needs
    /// one.
    async fn yield_before(&mut self, stage: Stage, deferral: Deferral) {
        match stage {
            Stage::Inline(Attempt::Quick) => yield_if_due().await,
            Stage::Inline(_) | Stage::InSteps => {
                yield_now().await;
                self.budget.next_slice(now() - deferral.started);
            }
            Stage::Worker => {}
        }
    }

    fn check_inline(
        &mut self,
        broker: &BrokerShard,
        topic: &Topic,
        batch: &UncheckedBatch,
        attempt: Attempt,
    ) -> StageResult {
        let Some(limits) = self.reserve(topic, batch, attempt) else {
            return StageResult::Skipped;
        };
        let check = self.check_of(topic, batch);
        let workspace = &mut broker.workspace.borrow_mut();
        StageResult::of_limited_check(check_and_scan(check, &batch.records, limits, workspace))
    }

    async fn check_in_steps(
        &mut self,
        broker: &BrokerShard,
        topic: &Topic,
        batch: &UncheckedBatch,
    ) -> StageResult {
        // The topic may have turned on schema ID validation during the yield.
        if scans_schema_ids(topic) {
            return StageResult::Skipped;
        }
        // Do not queue for a workspace. That would bypass the fair scheduling of connections.
        let Some(mut workspace) = broker.yielding_workspaces.iter().find_map(Mutex::try_lock)
        else {
            return StageResult::Skipped;
        };
        let Some(limits) = self.reserve(topic, batch, Attempt::WholeSlice) else {
            return StageResult::Skipped;
        };

        let check = self.check_of(topic, batch);
        let checked = check
            .run_in_steps(&batch.records, limits, &mut workspace)
            .await;
        StageResult::of_limited_check(checked.map(ScannedBatch::without_ids))
    }

    async fn check_on_worker(
        &self,
        topic: &Arc<Topic>,
        batch: &UncheckedBatch,
    ) -> Result<ScannedBatch, CheckFailure> {
        let topic = Arc::clone(topic);
        let records = batch.records.clone();
        let partition = batch.partition;
        let zstd_allowed = self.params.zstd_allowed;
        let now_ms = self.now_ms;
        offload(move || {
            let check = BatchCheck {
                topic: &topic,
                partition,
                zstd_allowed,
                now_ms,
            };
            check_and_scan(check, &records, Limits::default(), &mut Workspace::new())
        })
        .await
    }

    /// Reserves work for one attempt, and returns the limits that keep the check within it. Returns
    /// `None` if the attempt must not be made.
    #[inline]
    fn reserve(
        &mut self,
        topic: &Topic,
        batch: &UncheckedBatch,
        attempt: Attempt,
    ) -> Option<Limits> {
        // Leave a slow batch to the next stage, unless it cannot be checked in steps anyway.
        if attempt == Attempt::Quick
            && !scans_schema_ids(topic)
            && self.would_delay_others(topic, batch)
        {
            return None;
        }
        self.budget.reserve(&batch.records, &topic.config, attempt)
    }

    /// Returns whether checking `batch` without a yield would keep the shard's other tasks waiting.
    #[inline]
    fn would_delay_others(&self, topic: &Topic, batch: &UncheckedBatch) -> bool {
        if is_slow_to_check(&batch.records, &topic.config) {
            return true;
        }
        // Small compressed batches add up, so stop once the request has used its time slice.
        self.has_results
            && BatchHeader::peek_codec(&batch.records) != Some(Codec::None)
            && is_yield_due()
    }

    #[inline]
    fn check_of<'a>(&self, topic: &'a Topic, batch: &UncheckedBatch) -> BatchCheck<'a> {
        BatchCheck {
            topic,
            partition: batch.partition,
            zstd_allowed: self.params.zstd_allowed,
            now_ms: self.now_ms,
        }
    }

    /// Returns the topic of `batch` if the request may write to that partition here.
    #[inline]
    fn writable_topic<'a>(
        &mut self,
        broker: &BrokerShard,
        image: &'a MetadataImage,
        batch: &UncheckedBatch,
    ) -> Result<&'a Topic, Box<ProduceRejection>> {
        let topic = topic_with_partition(image, batch.topic, batch.partition)?;

        // Kafka reports some malformed batches ahead of an invalid `acks`.
        if self.params.required_acks().is_none() {
            let check = self.check_of(topic, batch);
            let workspace = &mut broker.workspace.borrow_mut();
            let malformed = check.rejection_before_acks(&batch.records, workspace);
            let acks = self.params.acks;
            return Err(malformed.unwrap_or(BrokerError::InvalidRequiredAcks { acks }.into()));
        }

        if topic.is_internal() && !self.params.internal_allowed {
            let message = format!("Cannot append to internal topic {}", topic.name);
            return Err(BrokerError::Metadata(MetadataError::InvalidTopic(message)).into());
        }
        // Reject a topic that is being mirrored from another cluster. A topic can also be read-only
        // for a short time while it moves between clusters, but each partition checks for that
        // itself.
        if topic.followed().is_some() {
            topic.check_writable().map_err(BrokerError::from)?;
        }
        let tp = TopicPartition::new(topic.id, batch.partition);
        if !self.routing.covers(broker.shard, broker.owner(tp)) {
            return Err(BrokerError::NotLeaderOrFollower.into());
        }
        if self.budget.is_exhausted() {
            return Err(BrokerError::RequestTimedOut.into());
        }

        self.has_diskless |= topic.config.is_diskless;
        Ok(topic)
    }

    /// Like [`Self::writable_topic`], for a caller that keeps the topic across an await.
    fn shared_writable_topic(
        &mut self,
        broker: &BrokerShard,
        batch: &UncheckedBatch,
    ) -> Result<Arc<Topic>, Box<ProduceRejection>> {
        let image = broker.image.borrow();
        let id = self.writable_topic(broker, &image, batch)?.id;
        let topic = image.topic_by_id(id).expect("the image has the topic");
        Ok(Arc::clone(topic))
    }

    #[inline]
    fn reject(&mut self, rejection: Box<ProduceRejection>) -> ProducePartition {
        self.has_results = true;
        ProducePartition::Done(Err(rejection))
    }

    /// Charges the result of a check to the request's budget, and returns the partition's state.
    #[inline]
    fn conclude(
        &mut self,
        broker: &BrokerShard,
        topic: &Topic,
        batch: &UncheckedBatch,
        checked: Result<ValidatedBatch, CheckFailure>,
    ) -> ProducePartition {
        self.has_results = true;
        let checked = match checked {
            Ok(validated) => {
                self.budget
                    .add_batch(batch.records.len(), validated.batch.len());
                Ok(validated)
            }
            Err(failure) => {
                self.budget.add_rejection(&failure.rejection);
                if !failure.includes_log_start {
                    return ProducePartition::Done(Err(failure.rejection));
                }
                // Only the owning shard knows the log start offset, so the rejection goes there.
                Err(failure.rejection)
            }
        };

        let tp = TopicPartition::new(topic.id, batch.partition);
        ProducePartition::Open(PendingBatch {
            owner: broker.owner(tp),
            tp,
            transaction: None,
            batch: checked,
        })
    }
}
