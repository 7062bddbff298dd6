//! The topic subscription and the group membership of a consumer *instance*, which is a Kafka
//! consumer that a client operates through the REST Proxy v2.
//!
//! Each *read*, a request for records, calls [`Subscription::prepare_fetch`], which joins the
//! group, commits and rebalances as needed. A rebalance waits for the other members and can outlast
//! a request, so it runs in a task that later requests wait for. It starts only during a read,
//! because until then the client may be processing records that it has yet to commit.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use regex::{Regex, RegexBuilder};
use tailwater_client::{Error as KafkaError, GroupConfig, GroupConsumer};
use tailwater_service::{Caller, WorkerPool};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::config::InstanceConfig;
use crate::v2::error::ProxyError;
use crate::v2::metadata::{check_topic_name, topic_in};

const PATTERN_BYTES_MAX: usize = 1000;
const COMPILED_PATTERN_BYTES_MAX: usize = 1 << 20;
const TOPICS_MAX: usize = 1000;
/// The interval at which reads check whether subscribed topics have been created or deleted.
const TOPIC_REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// The time for which the instances of a process that has stopped keep their partitions.
const SESSION_TIMEOUT: Duration = Duration::from_secs(15);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which a request other than a read waits for a rebalance.
const REBALANCE_WAIT: Duration = Duration::from_secs(5);

/// The topics that a client has asked for.
#[derive(Debug, Clone)]
pub(super) enum TopicSelector {
    Names(Arc<BTreeSet<Arc<str>>>),
    Pattern(Regex),
}

impl TopicSelector {
    pub(super) fn names(names: Vec<Arc<str>>) -> Result<Self, ProxyError> {
        check_topic_count(names.len())?;
        names.iter().try_for_each(|name| check_topic_name(name))?;
        Ok(Self::Names(Arc::new(names.into_iter().collect())))
    }

    /// Compiles a pattern, which must match a topic's whole name.
    pub(super) fn pattern(pattern: &str) -> Result<Self, ProxyError> {
        let invalid = |reason: String| ProxyError::Invalid(format!("topic_pattern: {reason}"));
        if pattern.len() > PATTERN_BYTES_MAX {
            return Err(invalid(format!("longer than {PATTERN_BYTES_MAX} bytes")));
        }
        let compile = |pattern: &str| {
            let mut builder = RegexBuilder::new(pattern);
            let built = builder.size_limit(COMPILED_PATTERN_BYTES_MAX).build();
            built.map_err(|error| invalid(error.to_string()))
        };

        // Compile the pattern alone first. `a)|(b` would be valid inside the anchors, and would
        // escape them.
        compile(pattern)?;
        compile(&format!("^(?:{pattern})$")).map(Self::Pattern)
    }

    /// Returns the selected topics that exist, in order.
    async fn resolve(&self, caller: &Caller) -> Result<Vec<Arc<str>>, ProxyError> {
        match self {
            Self::Names(names) => {
                let names: Vec<&str> = names.iter().map(|name| &**name).collect();
                let cluster = caller.client().await?.describe(Some(&names)).await?;
                let found = names.iter().map(|name| topic_in(&cluster, name));
                let found = found.filter_map(Result::transpose);
                found.map(|topic| Ok(Arc::clone(&topic?.name))).collect()
            }
            Self::Pattern(pattern) => {
                let cluster = caller.client().await?.describe(None).await?;
                let pattern = pattern.clone();
                let matching = move |_: &_| -> Vec<_> {
                    let topics = cluster.topics.into_iter();
                    let topics =
                        topics.filter(|(name, topic)| !topic.is_internal && pattern.is_match(name));
                    topics.map(|(name, _)| name).collect()
                };
                let names = WorkerPool::Compute
                    .run(&caller.principal(), matching)
                    .await?;
                check_topic_count(names.len())?;
                Ok(names)
            }
        }
    }
}

fn check_topic_count(count: usize) -> Result<(), ProxyError> {
    if count <= TOPICS_MAX {
        Ok(())
    } else {
        Err(ProxyError::Invalid(format!(
            "the subscription has {count} topics, and the limit is {TOPICS_MAX}"
        )))
    }
}

/// The state that moves into the rebalance task and back.
#[derive(Default)]
struct Membership {
    /// The member, once it has joined.
    member: Option<Box<GroupConsumer>>,
    /// The topics with which it has joined.
    topics: Vec<Arc<str>>,
}

impl Membership {
    /// Makes this a member of the current generation that subscribes to `topics`.
    async fn maintain(
        &mut self,
        caller: &Caller,
        config: GroupConfig,
        topics: Vec<Arc<str>>,
    ) -> Result<(), ProxyError> {
        // A member cannot change its topics, so it leaves and a new member joins.
        if topics != self.topics {
            self.topics = topics;
            self.leave().await?;
        }

        match &mut self.member {
            Some(member) => match member.maintain_membership().await {
                // The client has not read for too long. That is no error here, so try once more, to
                // rejoin.
                Err(KafkaError::MaxPollIntervalExceeded { .. }) => {
                    member.maintain_membership().await?;
                }
                maintained => maintained?,
            },
            None if self.topics.is_empty() => {}
            None => {
                let joining = GroupConsumer::join(caller.connect().await?, config, &self.topics);
                self.member = Some(Box::new(Box::pin(joining).await?));
            }
        }
        Ok(())
    }

    async fn leave(&mut self) -> Result<(), ProxyError> {
        match self.member.take() {
            Some(member) => ignore_rebalance(Box::pin(member.close()).await),
            None => Ok(()),
        }
    }
}

/// Ignores the failure of an automatic commit if the group's state has caused it. The uncommitted
/// records are then delivered again.
pub(super) fn ignore_rebalance(committed: Result<(), KafkaError>) -> Result<(), ProxyError> {
    match committed {
        Err(error) if !error.requires_rejoin() => Err(error.into()),
        _ => Ok(()),
    }
}

/// An instance's subscription.
pub(super) struct Subscription {
    selector: TopicSelector,
    /// The selected topics that existed at `resolved_at`.
    topics: Vec<Arc<str>>,
    resolved_at: Instant,
    /// The membership. It is empty while the task holds it.
    membership: Membership,
    /// At most one task, which is aborted when the subscription is dropped.
    task: JoinSet<(Membership, Result<(), ProxyError>)>,
}

impl Subscription {
    /// Creates a subscription. The first read joins the group.
    pub(super) async fn new(selector: TopicSelector, caller: &Caller) -> Result<Self, ProxyError> {
        Ok(Self {
            topics: selector.resolve(caller).await?,
            selector,
            resolved_at: Instant::now(),
            membership: Membership::default(),
            task: JoinSet::new(),
        })
    }

    /// Selects other topics. The next read rejoins the group if they differ.
    pub(super) async fn change(
        &mut self,
        selector: TopicSelector,
        caller: &Caller,
    ) -> Result<(), ProxyError> {
        self.topics = selector.resolve(caller).await?;
        self.selector = selector;
        Ok(())
    }

    /// Returns the subscribed topics: those that were named, or those that match the pattern.
    pub(super) fn topics(&self) -> Vec<Arc<str>> {
        match &self.selector {
            TopicSelector::Names(names) => names.iter().cloned().collect(),
            TopicSelector::Pattern(_) => self.topics.clone(),
        }
    }

    /// Joins the group, commits automatically and rebalances, as far as these are due. Returns the
    /// member, or `None` if no topic exists or a rebalance is still in progress at `deadline`.
    pub(super) async fn prepare_fetch(
        &mut self,
        caller: &Caller,
        config: &InstanceConfig,
        deadline: Instant,
    ) -> Result<Option<&mut GroupConsumer>, ProxyError> {
        if !self.wait_for_task(deadline).await? {
            return Ok(None);
        }

        if self.resolved_at.elapsed() >= TOPIC_REFRESH_INTERVAL {
            self.topics = self.selector.resolve(caller).await?;
            self.resolved_at = Instant::now();
        }

        let mut group = GroupConfig::new(&config.group);
        group.start = config.start;
        group.reset = Some(config.start);
        group.session_timeout = SESSION_TIMEOUT;
        group.heartbeat_interval = HEARTBEAT_INTERVAL;
        group.auto_commit = config.auto_commit;

        // Hand the membership to a task, which continues if this request ends first.
        let caller = caller.clone();
        let topics = self.topics.clone();
        let mut membership = std::mem::take(&mut self.membership);
        self.task.spawn(async move {
            let maintained = Box::pin(membership.maintain(&caller, group, topics)).await;
            (membership, maintained)
        });
        self.wait_for_task(deadline).await?;
        Ok(self.membership.member.as_deref_mut())
    }

    /// Returns the member, or `None` if it has not joined. Fails if a rebalance does not end soon.
    pub(super) async fn member(&mut self) -> Result<Option<&mut GroupConsumer>, ProxyError> {
        if self.wait_for_task(Instant::now() + REBALANCE_WAIT).await? {
            Ok(self.membership.member.as_deref_mut())
        } else {
            Err(ProxyError::Rebalancing)
        }
    }

    /// Commits automatically and leaves the group. A rebalance that does not end soon is abandoned,
    /// and the group removes the member after the session timeout.
    pub(super) async fn close(mut self) -> Result<(), ProxyError> {
        if let Err(error) = self.member().await {
            tracing::debug!(%error, "closing a consumer instance that has not rejoined its group");
        }
        self.membership.leave().await
    }

    /// Takes the membership back from the task. Returns `false` if the task is still running at
    /// `deadline`.
    async fn wait_for_task(&mut self, deadline: Instant) -> Result<bool, ProxyError> {
        match timeout_at(deadline, self.task.join_next()).await {
            Ok(None) => Ok(true),
            Ok(Some(Ok((membership, maintained)))) => {
                self.membership = membership;
                maintained.map(|()| true)
            }
            Ok(Some(Err(_))) => Err(ProxyError::Internal("the rebalance task has stopped")),
            Err(_) => Ok(false),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_matches_whole_names() {
        let Ok(TopicSelector::Pattern(pattern)) = TopicSelector::pattern(r"a|b\w+") else {
            panic!("the pattern is valid");
        };
        let matches = ["a", "bc", "ax", "xbc"].map(|name| pattern.is_match(name));
        assert_eq!(matches, [true, true, false, false]);
    }

    #[test]
    fn invalid_and_oversized_selectors_are_rejected() {
        let long = "a".repeat(PATTERN_BYTES_MAX + 1);
        for pattern in ["a)|(b", "((a{100}){100}){100}", &long] {
            assert!(TopicSelector::pattern(pattern).is_err(), "{pattern}");
        }
        assert!(TopicSelector::names(vec!["a".into(); TOPICS_MAX + 1]).is_err());
    }
}
