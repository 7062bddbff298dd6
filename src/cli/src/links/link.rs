//! The requests with which the `links` commands inspect and control the copying of topics from
//! another cluster. Changes take effect asynchronously, so the commands poll the status with
//! [`wait_until`].
//!
//! - A *link* copies topics from one other cluster, its *source*. In the protocol, it is a
//!   configuration resource. Each request here is about one link on one cluster.
//! - A *mirror* is the read-only copy of one topic.
//! - A *promotion* makes a mirror writable.
//! - An *action* is an operation on a link, such as a promotion. It is sent as JSON in the value of
//!   a special configuration key.

use std::hash::{BuildHasher, RandomState};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use tailwater_client::{ConfigChange, Error, ErrorCode, LinkConfigs, block_on, split_config_value};
use tailwater_metadata::link::{ACTION_CONFIG, LinkAction, LinkStatus, TopicState, TopicStatus};
use tailwater_settings::client::BlockingClient;
use tailwater_terminal::{Progress, counted};

use crate::NoResponse;

const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// The `state` argument of [`Link::wait_for_topics`] for mirrors that must keep copying their
/// source during the wait.
pub(super) const FOLLOWING: Option<TopicState> = Some(TopicState::Following);

/// A link, and a client of the cluster that has it.
pub(super) struct Link<'a> {
    pub(super) client: &'a mut BlockingClient,
    pub(super) name: &'a str,
}

/// The outcome of one poll: a result, or the reason why there is no result yet.
type Attempt<T> = Result<T, Waiting>;

/// The reason why a command is still waiting. The progress line shows it.
#[derive(Debug, thiserror::Error)]
enum Waiting {
    #[error("{0}")]
    RequestFailed(tailwater_client::Error),
    #[error("{topic} is not in the link")]
    NotInLink { topic: String },
    #[error("{topic} {reason}")]
    Topic { topic: String, reason: NotReady },
    /// `problem` is the text that the broker reports for the topic or its link.
    #[error("{topic} {reason} ({problem})")]
    TopicWithProblem {
        topic: String,
        reason: NotReady,
        problem: String,
    },
}

/// The reason why a topic is not ready for a command's next step. The message follows its name.
#[derive(Debug, thiserror::Error)]
pub(super) enum NotReady {
    #[error("is {}", .0.name())]
    InState(TopicState),
    #[error("is not being copied")]
    NotCopied,
    #[error("is {} behind", counted(*.offsets, "offset"))]
    Behind { offsets: i64 },
    #[error("has not reached the source's end offsets")]
    BeforeEnd,
    #[error("has an open transaction, unreplicated records or no leader")]
    Unsettled,
    #[error("has an open transaction, for which the group offsets wait")]
    BlocksOffsets,
}

pub(super) fn link_names(client: &mut BlockingClient) -> anyhow::Result<Vec<String>> {
    block_on(client.links())?.context(
        "this cluster does not support links: -b must name the Tailwater cluster that mirrors, \
         not its source",
    )
}

/// Returns the names of the topics that have one of `states`.
pub(super) fn names_in(topics: &[TopicStatus], states: &[TopicState]) -> Vec<String> {
    let found = topics.iter().filter(|topic| states.contains(&topic.state));
    found.map(|topic| topic.topic.clone()).collect()
}

/// Repeats `attempt` until it has a result or fails. `attempt` returns `Ok(Ok(result))` when it is
/// done, `Ok(Err(reason))` to be called again, and `Err` to fail at once. After `deadline`, this
/// fails with the last reason.
fn wait_until<T>(
    what: &str,
    deadline: Instant,
    mut attempt: impl FnMut() -> anyhow::Result<Attempt<T>>,
) -> anyhow::Result<T> {
    let progress = Progress::waiting(what);
    let began = Instant::now();
    loop {
        let reason = match attempt()? {
            Ok(result) => return Ok(result),
            Err(reason) => reason,
        };
        if Instant::now() >= deadline {
            return Err(NoResponse(format!("timed out {what}: {reason}")).into());
        }

        // Poll quickly at first, and less often the longer the wait lasts.
        progress.set_status(&reason.to_string());
        sleep((began.elapsed() / 10).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX));
    }
}

impl<'a> Link<'a> {
    /// Fails if the cluster has no such link.
    pub(super) fn existing(client: &'a mut BlockingClient, name: &'a str) -> anyhow::Result<Self> {
        let mut link = Self { client, name };
        ensure!(
            link.exists()?,
            "link {name} does not exist: see `tailwater links list`"
        );
        Ok(link)
    }

    pub(super) fn exists(&mut self) -> anyhow::Result<bool> {
        Ok(link_names(self.client)?
            .iter()
            .any(|name| name == self.name))
    }

    pub(super) fn configs(&mut self) -> Result<LinkConfigs, Error> {
        block_on(self.client.link_configs(self.name))
    }

    pub(super) fn status(&mut self) -> anyhow::Result<LinkStatus> {
        let json = block_on(self.client.link_status(self.name))?;
        serde_json::from_str(&json).context("invalid link status")
    }

    /// Sets values, and creates the link unless it exists.
    pub(super) fn set(&mut self, values: LinkConfigs, only_validate: bool) -> Result<(), Error> {
        let changes: Vec<_> = values
            .into_iter()
            .map(|(key, value)| ConfigChange::Set(key, value))
            .collect();
        self.alter(&changes, only_validate)
    }

    pub(super) fn alter(
        &mut self,
        changes: &[ConfigChange],
        only_validate: bool,
    ) -> Result<(), Error> {
        block_on(self.client.alter_link(self.name, changes, only_validate))
    }

    /// Deletes the link by removing all of its settings.
    pub(super) fn delete(&mut self, only_validate: bool) -> Result<(), Error> {
        let resets: Vec<_> = self
            .configs()?
            .into_keys()
            .map(ConfigChange::Reset)
            .collect();
        self.alter(&resets, only_validate)
    }

    /// Sends an action once. Long JSON is split into several values of the same key.
    pub(super) fn send(&mut self, action: &LinkAction) -> Result<(), Error> {
        let json = serde_json::to_string(action).expect("an action is serializable");
        let set = |part: &str| ConfigChange::Set(ACTION_CONFIG.to_owned(), part.to_owned());
        self.alter(
            &Vec::from_iter(split_config_value(&json).into_iter().map(set)),
            false,
        )
    }

    /// Sends an action until it succeeds or is rejected, for as long as the client retries any
    /// other call.
    pub(super) fn perform(&mut self, action: &LinkAction) -> anyhow::Result<()> {
        wait_until(
            "changing the topics",
            Instant::now() + self.client.retry_timeout(),
            || match self.send(action) {
                Err(error) if error.is_retriable() || error.is_connection_failure() => {
                    Ok(Err(Waiting::RequestFailed(error)))
                }
                result => Ok(Ok(result?)),
            },
        )
    }

    /// Waits until the next status shows every earlier action. It does so with an action that
    /// changes nothing, a `Fence` of no topics.
    pub(super) fn wait_for_earlier_actions(&mut self) -> anyhow::Result<()> {
        self.perform(&LinkAction::Fence(Vec::new()))
    }

    /// Waits until the link has copied the source's current topics and configurations, and has read
    /// its group offsets. Those may still wait for mirrors that lag.
    pub(super) fn sync(&mut self, deadline: Instant) -> anyhow::Result<()> {
        self.run_sync(&[], deadline, deadline)
    }

    /// Like [`Self::sync`], but also waits until the offsets in `mirrors` are committed.
    pub(super) fn sync_for_switchover(
        &mut self,
        mirrors: &[String],
        deadline: Instant,
    ) -> anyhow::Result<()> {
        self.run_sync(mirrors, deadline, deadline)
    }

    /// Like [`Self::sync_for_switchover`], but repeats a failed sync only until `retry_until`. A
    /// sync that is only slow has until `deadline`.
    pub(super) fn run_sync(
        &mut self,
        mirrors: &[String],
        retry_until: Instant,
        deadline: Instant,
    ) -> anyhow::Result<()> {
        let mut id = RandomState::new().hash_one(self.name);
        wait_until("synchronizing topics and group offsets", deadline, || {
            let switching = mirrors.to_vec();
            let error = match self.send(&LinkAction::ResumableSync { id, switching }) {
                Ok(()) => return Ok(Ok(())),
                Err(error) if error.is_unauthorized() => return Err(error.into()),
                Err(error) => error,
            };

            // Keep waiting for a sync that is still running, and replace one that has failed.
            if error.error_code() != Some(ErrorCode::RequestTimedOut) {
                if (retry_until..deadline).contains(&Instant::now()) {
                    return Err(NoResponse(format!("the sync keeps failing: {error}")).into());
                }
                id = id.wrapping_add(1);
            }
            Ok(Err(Waiting::RequestFailed(error)))
        })
    }

    /// Waits until `check` accepts all of `topics` in the same status response, and returns its
    /// results in the order of `topics`. If `state` is given, fails at once when a topic is in
    /// another state.
    pub(super) fn wait_for_topics<T>(
        &mut self,
        what: &str,
        topics: &[String],
        state: Option<TopicState>,
        deadline: Instant,
        check: impl Fn(&TopicStatus) -> Result<T, NotReady>,
    ) -> anyhow::Result<Vec<T>> {
        wait_until(what, deadline, || {
            let status = self.status()?;
            if let Some(state) = state {
                for name in topics {
                    let found = status.topic(name).map(|topic| topic.state);
                    ensure!(
                        found == Some(state),
                        "{name} is now {}: see `tailwater links status`, and check whether \
                         another command is running",
                        found.map_or("not in the link", TopicState::name)
                    );
                }
            }

            // The first topic that is not ready gives the reason for waiting.
            let results = topics.iter().map(|name| {
                let topic = status.topic(name).ok_or_else(|| Waiting::NotInLink {
                    topic: name.clone(),
                })?;
                check(topic).map_err(|reason| {
                    match topic.problem.as_ref().or(status.problem.as_ref()) {
                        Some(problem) => Waiting::TopicWithProblem {
                            topic: name.clone(),
                            reason,
                            problem: problem.clone(),
                        },
                        None => Waiting::Topic {
                            topic: name.clone(),
                            reason,
                        },
                    }
                })
            });
            Ok(results.collect())
        })
    }

    /// Promotes `topics` with `action`, and returns their status once they are writable.
    pub(super) fn promote(
        &mut self,
        action: fn(Vec<String>) -> LinkAction,
        topics: &[String],
    ) -> anyhow::Result<Vec<TopicStatus>> {
        self.perform(&action(topics.to_vec()))?;
        self.wait_until_promoted(topics)
    }

    pub(super) fn wait_until_promoted(
        &mut self,
        topics: &[String],
    ) -> anyhow::Result<Vec<TopicStatus>> {
        self.wait_for_topics(
            "promoting",
            topics,
            None,
            Instant::now() + self.client.retry_timeout(),
            |topic| require_state(topic, TopicState::Promoted).map(|()| topic.clone()),
        )
    }
}

fn require_state(topic: &TopicStatus, state: TopicState) -> Result<(), NotReady> {
    if topic.state == state {
        Ok(())
    } else {
        Err(NotReady::InState(topic.state))
    }
}

/// Checks that a mirror has committed exactly the records below the source's `ends`.
pub(super) fn require_ends(mirror: &TopicStatus, ends: &[i64]) -> Result<(), NotReady> {
    // Equal offsets mean equal records only once the leaders have checked their logs against the
    // source. A known lag shows that they have.
    let is_checked = mirror.problem.is_none() && mirror.lag_records().is_some();
    if is_checked && mirror.settled_ends().as_deref() == Some(ends) {
        Ok(())
    } else {
        Err(NotReady::BeforeEnd)
    }
}
