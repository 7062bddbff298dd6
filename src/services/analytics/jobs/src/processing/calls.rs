//! The calls that a view's worker makes to the service, about the plans of views.
//!
//! A view's plan changes when its types widen or its query is replaced. The worker decides that,
//! and *publishes* the new plan: the service stores it in the jobs topic, where all instances find
//! it. A worker waits for the reply to one call before it makes the next.

use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};

use serde::{Deserialize, Serialize};
use tailwater_analytics_api::JobKind;
use tailwater_service::{WorkerChannel, lock};

use super::protocol::{Failure, FromWorker};
use crate::runner::Runner;
use crate::state::{Entry as _, PublishedPlan, Settings};
use crate::{JobError, topics};

/// A call from a worker.
#[derive(Serialize, Deserialize)]
pub(super) enum Call {
    PublishPlan {
        plan: String,
        needed_topics: Option<Vec<String>>,
    },
    /// The reply is the published plan of the view with this name.
    PlanOfView(String),
}

/// The reply to a [`Call`].
pub(super) type Reply = Result<String, Failure>;

/// A worker's means of calling the service. Its methods block.
#[derive(Clone)]
pub struct ServiceCalls {
    channel: Arc<WorkerChannel>,
    replies: Arc<Mutex<Receiver<Reply>>>,
}

impl ServiceCalls {
    /// Also returns the sender to which the reader of `channel` must pass the replies.
    pub(super) fn new(channel: Arc<WorkerChannel>) -> (Self, SyncSender<Reply>) {
        let (sender, receiver) = sync_channel(1);
        let replies = Arc::new(Mutex::new(receiver));
        (Self { channel, replies }, sender)
    }

    fn call(&self, call: Call) -> Result<String, JobError> {
        let disconnected = || JobError::Unavailable("the service has gone".to_owned());
        let replies = lock(&self.replies);
        let sent = self.channel.send(&FromWorker::Call(call));
        sent.map_err(|_| disconnected())?;

        let reply = tokio::task::block_in_place(|| replies.recv());
        Ok(reply.map_err(|_| disconnected())??)
    }

    /// Stores the job's current plan durably. With `needed_topics`, the job also stops reading all
    /// other topics, which restarts it.
    ///
    /// # Errors
    /// The jobs topic is unavailable, or the job has moved to another instance.
    pub fn publish_plan(
        &self,
        plan: String,
        needed_topics: Option<Vec<String>>,
    ) -> Result<(), JobError> {
        let call = Call::PublishPlan {
            plan,
            needed_topics,
        };
        self.call(call).map(drop)
    }

    /// Returns the published plan of a view that the job reads.
    ///
    /// # Errors
    /// The jobs topic is unavailable, or the job reads no such view.
    pub fn plan_of_view(&self, name: &str) -> Result<String, JobError> {
        self.call(Call::PlanOfView(name.to_owned()))
    }
}

/// Carries out a call from the worker of `runner`.
pub(super) async fn answer(runner: &Runner, call: Call) -> Result<String, JobError> {
    let runtime = &runner.runtime;
    let own = &runner.job;
    runtime.log.sync().await?;

    match call {
        Call::PlanOfView(name) => {
            let view = runtime.state().find(JobKind::View, &name);
            let view = view.filter(|_| topics::is_named(&own.settings.spec, &name));
            let missing = || JobError::NotFound(format!("view {name} does not exist"));
            Ok(view.ok_or_else(missing)?.published_plan.to_string())
        }
        Call::PublishPlan {
            plan,
            needed_topics,
        } => {
            let _changing = runtime.changing.lock().await;
            let latest = runtime.state().find(JobKind::View, &own.settings.spec.name);
            let latest = latest.filter(|job| job.has_claim_of(own));
            let Some(latest) = latest else {
                return Err(JobError::Unavailable(
                    "the job has moved to another instance".to_owned(),
                ));
            };

            // Newer settings may need topics of which the worker does not know.
            let mut records = vec![PublishedPlan(plan.into()).record(own.id)];
            if let Some(topics) = needed_topics
                && latest.revision == own.revision
            {
                let mut settings = Settings::clone(&latest.settings);
                settings.spec.topic = topics.join(",");
                records.push(settings.record(own.id));
            }

            runtime.log.append(&records).await?;
            runtime.changed.notify_one();
            Ok(String::new())
        }
    }
}
