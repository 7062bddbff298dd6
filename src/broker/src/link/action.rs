//! Runs an operator's actions on a link, which mirrors topics from another cluster.
//!
//! An action arrives as a change to the link's configuration. [`action_of`] decodes it, and
//! [`Broker::run_link_action`] runs it. Most actions only need the controller. They are the steps
//! of moving a topic between two clusters:
//!
//! - *Freeze* makes the original topic read-only, so that its mirror can catch up.
//! - *Promote* turns the mirror into a writable topic. *Failover* does the same although the source
//!   may have further records.
//! - *Reverse* turns the frozen original into a mirror of its promoted copy.
//! - *Sync* reads the source's topic list and group offsets now.
//!
//! A promotion has three steps:
//!
//! 1. The controller stops mirroring and raises the leader epochs.
//! 2. Each leader aborts the open transactions.
//! 3. Any node collects the *handover offsets* (where mirroring ended), and the controller makes
//!    the topic writable.

use std::collections::BTreeMap;
use std::time::Duration;

use tailwater_metadata::config::{Alteration, ConfigChange, ConfigOperation, ResourceKind, SET};
use tailwater_metadata::link::{ACTION_CONFIG, LinkAction, PromotedTopic, TopicState};
use tailwater_metadata::request::MirrorRequest;
use tailwater_metadata::{MetadataError, Topic};
use tailwater_shards::{now, random_u64, sleep};
use tailwater_storage::TopicPartition;

use super::SyncRequest;
use crate::{Broker, BrokerError};

/// The longest time that a request waits for its promotion. The promotion continues after the
/// timeout.
const PROMOTION_WAIT_MAX: Duration = Duration::from_secs(20);
const PROMOTION_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The size limit of an action's JSON.
const ACTION_BYTES_MAX: usize = 4 << 20;

/// Returns the action that `change` requests, or `None` for an ordinary configuration change.
pub(crate) fn action_of(
    change: &ConfigChange,
    validate_only: bool,
) -> Option<Result<LinkAction, MetadataError>> {
    let Alteration::Operations(operations) = &change.alteration else {
        return None;
    };
    if change.resource.kind != ResourceKind::LINK || operations.is_empty() {
        return None;
    }

    // The change is an action if every operation sets the action key. A long action is split over
    // several operations.
    let mut json = String::new();
    for ConfigOperation {
        name,
        operation,
        value: part,
    } in operations
    {
        if name != ACTION_CONFIG || *operation != SET {
            return None;
        }
        json.push_str(part.as_deref()?);
    }

    Some(parse_action(&json, validate_only))
}

/// Decodes an action's JSON. An action cannot be `validate_only`.
fn parse_action(json: &str, validate_only: bool) -> Result<LinkAction, MetadataError> {
    let invalid = |why: &str| MetadataError::InvalidRequest(format!("Invalid link action: {why}."));
    if validate_only {
        return Err(invalid("it cannot be validated without running it"));
    }
    if json.len() > ACTION_BYTES_MAX {
        return Err(invalid(&format!("it exceeds {ACTION_BYTES_MAX} bytes")));
    }
    serde_json::from_str(json)
        .map_err(|error| invalid(&format!("malformed at column {}", error.column())))
}

impl Broker {
    /// Runs an action on a link, and returns when the action has finished.
    pub(crate) async fn run_link_action(
        &self,
        link: &str,
        action: LinkAction,
    ) -> Result<(), BrokerError> {
        let send_action = |action| {
            self.change_mirrors(MirrorRequest::Act {
                link: link.to_owned(),
                action,
            })
        };

        if matches!(
            action,
            LinkAction::Sync | LinkAction::ResumableSync { .. } | LinkAction::Reverse { .. }
        ) {
            // The controller changes nothing for a sync, but the round trip brings this node's
            // metadata up to date.
            send_action(LinkAction::Sync).await?;
        }

        match &action {
            LinkAction::Sync => self.sync_link(link, random_u64(), &[]).await,
            LinkAction::ResumableSync { id, switching } => {
                self.sync_link(link, *id, switching).await
            }
            LinkAction::Freeze(_)
            | LinkAction::Unfreeze(_)
            | LinkAction::UnfreezeIf(_)
            | LinkAction::Fence(_)
            | LinkAction::ClearWarningsIf(_) => send_action(action).await,
            LinkAction::PromoteIf(expected) => {
                let topics =
                    Vec::from_iter(expected.iter().map(|expectation| expectation.topic.clone()));
                send_action(action).await?;
                self.wait_until_promoted(link, &topics).await
            }
            LinkAction::Promote(topics) | LinkAction::Failover(topics) => {
                send_action(action.clone()).await?;
                self.wait_until_promoted(link, topics).await
            }
            LinkAction::Reverse { topics, .. } => {
                self.check_frozen_ends(link, topics).await?;
                send_action(action).await
            }
        }
    }

    /// Makes every node sync the link's topics and group offsets, and returns the first problem as
    /// an error. [`LinkAction::ResumableSync`] describes `id` and `switching`.
    async fn sync_link(
        &self,
        link: &str,
        id: u64,
        switching: &[String],
    ) -> Result<(), BrokerError> {
        let image = self.image();
        if image.link(link)?.is_paused {
            return Err(rejected(format!("Link {link} is paused.")));
        }

        let request = SyncRequest::new(id, switching.to_vec(), &image);
        let report = self.collect_reports(&image, link, Some(request)).await?;
        if report.is_syncing {
            return Err(BrokerError::RequestTimedOut);
        }
        match report.problem.or(report.groups_problem) {
            Some(problem) => Err(rejected(format!("Link {link} cannot sync: {problem}"))),
            None => Ok(()),
        }
    }

    /// Drives the link's promotions until none of `topics` is a mirror, for at most
    /// [`PROMOTION_WAIT_MAX`].
    async fn wait_until_promoted(&self, link: &str, topics: &[String]) -> Result<(), BrokerError> {
        let deadline = now() + PROMOTION_WAIT_MAX;
        while now() < deadline {
            self.end_promotions(link).await?;

            let image = self.image();
            let is_promoted = |name: &String| {
                image
                    .topic(name)
                    .is_some_and(|topic| topic.mirror().is_none())
            };
            if topics.iter().all(is_promoted) {
                return Ok(());
            }
            sleep(PROMOTION_POLL_INTERVAL).await;
        }
        Err(BrokerError::RequestTimedOut)
    }

    /// Ends the promotion of each of the link's topics whose leaders have all committed their part.
    /// The topic then becomes writable.
    ///
    /// # Errors
    /// The controller does not respond.
    pub async fn end_promotions(&self, link: &str) -> Result<(), BrokerError> {
        let image = self.image();

        // A topic that is being promoted is still a mirror, but no longer follows its
        // source.
        let promoting = Vec::from_iter(
            image
                .topics_of_link(link)
                .filter(|topic| topic.mirror().is_some() && topic.followed().is_none()),
        );
        if promoting.is_empty() {
            return Ok(());
        }

        // Ask the leaders for their reports, without a sync. A topic is done once every partition
        // has reported its handover offset.
        let reports = Box::pin(self.collect_reports(&image, link, None))
            .await?
            .by_partition();
        let handovers = |topic: &Topic| {
            (0..topic.partitions)
                .map(|index| reports.get(&TopicPartition::new(topic.id, index))?.handover)
                .collect::<Option<Vec<_>>>()
        };
        let ended = Vec::from_iter(
            promoting
                .into_iter()
                .filter_map(|topic| Some((topic.id, handovers(topic)?))),
        );
        if ended.is_empty() {
            return Ok(());
        }

        self.change_mirrors(MirrorRequest::EndPromotions(ended))
            .await
    }

    /// Checks, before a reversal, that each frozen topic ends at the offsets at which its copy was
    /// promoted.
    ///
    /// Suppose the original has offsets up to 120, and its copy was promoted at 100. The copy may
    /// have other records at offsets 100 to 120, possibly in the same leader epoch, so the original
    /// cannot become its mirror.
    async fn check_frozen_ends(
        &self,
        link: &str,
        copies: &[PromotedTopic],
    ) -> Result<(), BrokerError> {
        let status = self.link_status(link).await?;
        let topics = BTreeMap::from_iter(status.topics.iter().map(|topic| (&topic.topic, topic)));

        for copy in copies {
            let name = &copy.topic;
            match topics
                .get(name)
                .map(|topic| (topic.state, topic.settled_ends()))
            {
                // The topic is already a mirror.
                Some((TopicState::Following | TopicState::Paused | TopicState::Held, _)) => {}
                // The end offsets are not final yet: a transaction is open, or the replicas differ.
                Some((TopicState::Frozen, None)) => return Err(BrokerError::RequestTimedOut),
                Some((TopicState::Frozen, Some(ends))) if ends == copy.ends => {}
                Some((TopicState::Frozen, Some(_))) => {
                    return Err(rejected(format!(
                        "Topic {name} does not end where its copy was promoted. Export the \
                         records that were not mirrored, and delete the topic to mirror it again."
                    )));
                }
                _ => {
                    return Err(rejected(format!(
                        "Topic {name} is not frozen for this link."
                    )));
                }
            }
        }
        Ok(())
    }
}

fn rejected(message: String) -> BrokerError {
    MetadataError::InvalidRequest(message).into()
}
