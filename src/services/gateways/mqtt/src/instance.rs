//! One run of the MQTT gateway, from loading the state topic until a failure or the shutdown.
//!
//! The *state topic* is the Kafka topic in which all gateways store the sessions, the retained
//! messages and the *claims*, which are locks on client IDs. The `Gateway` calls
//! [`Instance::start`] for its first client, and again after an instance has stopped. To *settle* a
//! session is to store or delete it after its connection has ended.

use std::sync::Arc;

use tailwater_service::now_ms;
use tokio::sync::{mpsc, oneshot};

use crate::delivery::{Hubs, ShareWorkers};
use crate::error::{MqttError, Result};
use crate::gateway::Environment;
use crate::janitor;
use crate::session::{Session, Settled};
use crate::store::{Claim, SessionOwner, Store, session_record, split_session_name};
use crate::write::{Appender, AtomicWrite, OwnerDeletion, RetainedCleaner, Topics, Transactions};

/// The state that all connections share. An instance has a random ID, and ends together with its
/// connections when it is fenced or loses the broker.
pub(crate) struct Instance {
    pub(crate) environment: Arc<Environment>,
    /// The writer for records that need no transaction.
    pub(crate) appender: Arc<Appender>,
    pub(crate) transactions: Transactions,
    /// This instance's copy of the state topic.
    pub(crate) store: Arc<Store>,
    pub(crate) topics: Arc<Topics>,
    /// The reader of each Kafka topic, for ordinary subscriptions.
    pub(crate) hubs: Hubs,
    /// The share consumers, for shared subscriptions.
    pub(crate) share_workers: ShareWorkers,
    /// The queue of the [`RetainedCleaner`]. Further requests wait for room in it.
    owner_deletions: mpsc::Sender<OwnerDeletion>,
}

impl Instance {
    /// Creates the state topic if it is missing, loads it, and starts the background tasks.
    pub(crate) async fn start(environment: &Arc<Environment>) -> Result<Arc<Self>> {
        let topics = Topics::new(environment);
        let appender = Arc::new(Appender::new(environment, &topics));
        let store = Store::load(environment, &appender).await?;
        let (owner_deletions, requests) = mpsc::channel(1);
        let cleaner = RetainedCleaner::new(environment, &store, requests);
        let instance = Arc::new(Self {
            environment: Arc::clone(environment),
            appender,
            transactions: Transactions::start(environment, &store, &topics),
            hubs: Hubs::start(environment, &store),
            store,
            topics,
            share_workers: ShareWorkers::default(),
            owner_deletions,
        });
        tokio::spawn(janitor::run(Arc::clone(&instance), cleaner));
        Ok(instance)
    }

    /// Deletes a principal's retained messages. Some remain if the principal is still publishing.
    pub(crate) async fn delete_retained_of(&self, principal: &str) -> Result<()> {
        let (outcome, finished) = oneshot::channel();
        let request = OwnerDeletion {
            principal: principal.to_owned(),
            outcome,
        };

        // If the cleaner has stopped, this drops the request, and `finished` fails.
        _ = self.owner_deletions.send(request).await;
        finished
            .await
            .map_err(|_| MqttError::unavailable("the gateway is restarting"))?
    }

    /// Removes a session's will if the MQTT rules no longer allow it.
    async fn discard_forbidden_will(&self, claim: &Claim, session: &mut Session) -> Result<()> {
        let Some(will) = &session.will else {
            return Ok(());
        };

        let rules = self.environment.rules.current().await?;
        let SessionOwner { client_id, user } = split_session_name(claim.name());
        if !rules.allows_will(&will.authorization, client_id, &will.message.name) {
            tracing::warn!(
                client_id,
                user,
                "discarded a will that the MQTT rules forbid"
            );
            self.environment.metrics.rejected_messages.inc();
            session.will = None;
        }
        Ok(())
    }

    /// Stores a session that has no connection, and publishes its will in the same transaction if
    /// that is due. If the session has expired, deletes it instead and returns `None`.
    pub(crate) async fn settle(
        &self,
        claim: &Arc<Claim>,
        mut session: Session,
    ) -> Result<Option<Session>> {
        self.discard_forbidden_will(claim, &mut session).await?;
        let Settled { will, has_expired } = session.settle(now_ms());

        // A retained will takes its memory from the session along, so the user's total cannot grow.
        if let Some(will) = &will {
            let growth = self.store.table().retained_growth(&session.principal, will);
            session.will_room_bytes = session.will_room_bytes.saturating_sub(growth);
        }

        let kept = (!has_expired).then_some(&session);
        let write = |messages| AtomicWrite {
            claim: Arc::clone(claim),
            principal: Arc::clone(&session.principal),
            messages,
            session: Some(session_record(claim.name(), kept)),
            reservations: Vec::new(),
        };

        let has_will = will.is_some();
        match self.transactions.submit(write(Vec::from_iter(will))).await {
            // Drop a will that the broker rejects, so that the session can still be settled.
            Err(error @ MqttError::Rejected(_)) if has_will => {
                let SessionOwner { client_id, user } = split_session_name(claim.name());
                tracing::warn!(client_id, user, %error, "cannot publish an MQTT will");
                self.environment.metrics.rejected_messages.inc();
                self.transactions.submit(write(Vec::new())).await?;
            }
            written => written?,
        }
        Ok((!has_expired).then_some(session))
    }
}
