//! Runs the steps of a switchover or failover.
//!
//! A promotion has three steps. The controller stops mirroring and raises the leader epochs. Each leader aborts the open
//! transactions. Any node then collects the handover offsets, and the controller makes the topic writable.

use std::collections::BTreeMap;
use std::time::Duration;

use tailwater_metadata::config::{Alteration, ConfigChange, ResourceKind, SET};
use tailwater_metadata::link::{ACTION_CONFIG, LinkAction, PromotedTopic, TopicState};
use tailwater_metadata::request::MirrorRequest;
use tailwater_metadata::{MetadataError, Topic};
use tailwater_shards::{now, sleep};

use crate::{Broker, BrokerError};

/// The longest wait of a request for its promotion, which continues afterwards.
const PROMOTION_WAIT_MAX: Duration = Duration::from_secs(20);
const PROMOTION_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The size limit of an action's JSON.
const ACTION_BYTES_MAX: usize = 4 << 20;

/// Returns the action that `change` requests, or `None` for an ordinary configuration change.
pub(crate) fn action_of(
    change: &ConfigChange,
    validate_only: bool,
) -> Option<Result<LinkAction, MetadataError>> {
    let (ResourceKind::LINK, Alteration::Operations(operations)) =
        (change.resource.kind, &change.alteration)
    else {
        return None;
    };
    // A long action is split over several operations.
    let parts = operations.iter().map(|(name, operation, part)| {
        part.as_deref()
            .filter(|_| name == ACTION_CONFIG && *operation == SET)
    });
    let action = match parts.collect::<Option<String>>()? {
        _ if operations.is_empty() => return None,
        _ if validate_only => Err("it cannot be validated without running it".to_owned()),
        json if json.len() > ACTION_BYTES_MAX => {
            Err(format!("it exceeds {ACTION_BYTES_MAX} bytes"))
        }
        json => serde_json::from_str(&json)
            .map_err(|error| format!("malformed at column {}", error.column())),
    };
    Some(
        action.map_err(|why| MetadataError::InvalidRequest(format!("Invalid link action: {why}."))),
    )
}

impl Broker {
    pub(crate) async fn run_link_action(
        &self,
        link: &str,
        action: LinkAction,
    ) -> Result<(), BrokerError> {
        let act = |action| {
            self.change_mirrors(MirrorRequest::Act {
                link: link.to_owned(),
                action,
            })
        };
        if matches!(action, LinkAction::Sync | LinkAction::Reverse { .. }) {
            // This changes nothing, and brings this node's metadata up to date.
            act(LinkAction::Sync).await?;
        }
        match &action {
            LinkAction::Sync => self.sync_link(link).await,
            LinkAction::Freeze(_)
            | LinkAction::Unfreeze(_)
            | LinkAction::UnfreezeIf(_)
            | LinkAction::Fence(_)
            | LinkAction::ClearWarningsIf(_) => act(action).await,
            LinkAction::PromoteIf(expected) => {
                let topics = Vec::from_iter(expected.iter().map(|it| it.topic.clone()));
                act(action).await?;
                self.wait_until_promoted(link, &topics).await
            }
            LinkAction::Promote(topics) | LinkAction::Failover(topics) => {
                act(action.clone()).await?;
                self.wait_until_promoted(link, topics).await
            }
            LinkAction::Reverse { topics, .. } => {
                self.check_frozen_ends(link, topics).await?;
                act(action).await
            }
        }
    }

    async fn sync_link(&self, link: &str) -> Result<(), BrokerError> {
        let image = self.image();
        if image.link(link)?.is_paused {
            return Err(rejected(format!("Link {link} is paused.")));
        }
        let report = self.collect_reports(&image, link, true).await?;
        let problem = report.problem.or(report.groups_problem);
        problem.map_or(Ok(()), |problem| {
            Err(rejected(format!("Link {link} cannot sync: {problem}")))
        })
    }

    async fn wait_until_promoted(&self, link: &str, topics: &[String]) -> Result<(), BrokerError> {
        let deadline = now() + PROMOTION_WAIT_MAX;
        while now() < deadline {
            self.end_promotions(link).await?;
            let image = self.image();
            if topics
                .iter()
                .all(|name| image.topic(name).is_some_and(|it| it.mirror().is_none()))
            {
                return Ok(());
            }
            sleep(PROMOTION_POLL_INTERVAL).await;
        }
        Err(BrokerError::RequestTimedOut)
    }

    /// Makes the link's topics writable whose leaders have all committed their part of a promotion.
    ///
    /// # Errors
    /// The controller does not respond.
    pub async fn end_promotions(&self, link: &str) -> Result<(), BrokerError> {
        let image = self.image();
        let promoting = Vec::from_iter(
            image
                .topics_of_link(link)
                .filter(|it| it.mirror().is_some() && it.followed().is_none()),
        );
        if promoting.is_empty() {
            return Ok(());
        }
        let reports = Box::pin(self.collect_reports(&image, link, false))
            .await?
            .by_partition();
        let handovers = |topic: &Topic| {
            (0..topic.partitions)
                .map(|index| reports.get(&(topic.id, index))?.handover)
                .collect::<Option<Vec<_>>>()
        };
        let ended = Vec::from_iter(
            promoting
                .into_iter()
                .filter_map(|topic| Some((topic.id, handovers(topic)?))),
        );
        if ended.is_empty() {
            Ok(())
        } else {
            self.change_mirrors(MirrorRequest::EndPromotions(ended))
                .await
        }
    }

    /// Checks that the frozen topics end where their copies were promoted. Otherwise both may have different records in
    /// one leader epoch.
    async fn check_frozen_ends(
        &self,
        link: &str,
        copies: &[PromotedTopic],
    ) -> Result<(), BrokerError> {
        let status = self.link_status(link).await?;
        let topics = BTreeMap::from_iter(status.topics.iter().map(|it| (&it.topic, it)));
        for copy in copies {
            let name = &copy.topic;
            match topics.get(name).map(|it| (it.state, it.settled_ends())) {
                Some((TopicState::Following | TopicState::Paused | TopicState::Held, _)) => {}
                Some((TopicState::Frozen, None)) => return Err(BrokerError::RequestTimedOut),
                Some((TopicState::Frozen, Some(ends))) if ends == copy.ends => {}
                Some((TopicState::Frozen, Some(_))) => {
                    return Err(rejected(format!(
                        "Topic {name} does not end where its copy was promoted. Export the records that were not mirrored, and delete the topic to mirror it again."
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
