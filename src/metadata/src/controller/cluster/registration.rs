//! Broker registration, heartbeats, fencing and controlled shutdown (KIP-631).
//!
//! Each run of a broker's process, called an incarnation, registers once and starts fenced. A
//! heartbeat unfences it when it is ready and has caught up with the metadata. It is fenced again
//! when its session expires or its controlled shutdown completes.
//!
//! What a registration does to the broker's replicas depends on what the broker may have lost:
//!
//! ```text
//!   the new incarnation              its replicas
//!   has all its records              leave the ISR, and may stay in the ELR
//!   may have lost the end of a log   leave the ISR and the ELR
//!   has another data directory       leave the ISR and the ELR, and count as lost
//! ```
//!
//! The ELR is the set of eligible leader replicas (KIP-966). A *lost* replica can be elected only
//! as a last resort, until it has rejoined the ISR. A broker is *degraded* while its disk is full
//! or stalled. Each `mutant::is_injected` call guards a deliberate bug, which only the simulator's
//! self-test enables.

use std::collections::BTreeSet;
use std::sync::Arc;

use tailwater_mutant::{self as mutant, Mutant};
use uuid::Uuid;

use super::partition_change::without;
use super::{BROKERS_MAX, Records};
use crate::cluster_request::{
    BrokerHeartbeatRequest, BrokerHeartbeatResponse, BucketAccess, RegisterBrokerRequest,
};
use crate::{
    BrokerIdentity, BrokerRegistration, BucketReaders, Controller, Endpoint, MetadataError,
    MetadataRecord, NO_LEADER, Topic,
};

/// The most listeners, and the most features, in a registration.
const ENTRIES_MAX: usize = 64;
/// The longest host, listener, rack or feature name.
const NAME_BYTES_MAX: usize = 255;

impl Controller {
    /// Registers an incarnation of a broker, which starts fenced. Returns its broker epoch.
    pub(in crate::controller) fn register_broker(
        &mut self,
        request: RegisterBrokerRequest,
        records: &mut Records,
    ) -> Result<i64, MetadataError> {
        let mut identity = request.identity;
        identity.rack = identity.rack.filter(|rack| !rack.is_empty());
        self.check_identity(&identity)?;
        let id = identity.id;

        // Compare the broker with its previous registration, to find out what it may have lost. It
        // is *unclean* if the end of its logs may be missing, and *lost* if it has another data
        // directory. It is *restored* if it was unregistered, and now returns with old data.
        let mut is_unclean = request.may_have_lost_records;
        let mut is_lost = false;
        let is_restored = is_unclean && self.broker(id).is_none();
        if let Some(old) = self.broker(id).cloned() {
            // A repeated request gets the same epoch.
            if old.identity.incarnation == identity.incarnation {
                self.control_mut().sessions.renew(id);
                return Ok(old.epoch);
            }

            is_lost = old.identity.directory != identity.directory;
            // The generation counts the startups on a directory. A process locks its directory, so
            // a later startup on the same directory proves that the old process has exited.
            // Otherwise the old incarnation's session must have ended.
            let is_restart = !is_lost && identity.generation > old.identity.generation;
            if !is_restart && self.control().sessions.is_live(id) {
                let Endpoint { host, port, .. } = &old.identity.cluster_endpoint;
                return Err(MetadataError::DuplicateBrokerRegistration(format!(
                    "Node ID {id} is in use by the broker at {host}:{port}. Stop that broker, or \
                     choose another node ID."
                )));
            }
            is_unclean |= !is_restart;
        } else if self.brokers().count() >= BROKERS_MAX {
            return Err(MetadataError::InvalidRegistration(format!(
                "A cluster has at most {BROKERS_MAX} brokers. Unregister those that are no longer \
                 used."
            )));
        }

        if let Some(min_isr) = request.static_min_isr {
            self.raise_default_min_isr(min_isr, records);
        }

        let epoch = self.state.version().cast_signed();
        let registration = BrokerRegistration {
            identity: Arc::new(identity),
            epoch,
            is_fenced: true,
            is_shutting_down: false,
            is_unfit_bucket_reader: false,
        };
        self.write(MetadataRecord::SetBroker(registration), records);
        let image = self.state.image().clone();
        let control = self.control_mut();
        control.sessions.remove(id);
        control.sessions.renew(id);
        control
            .reports
            .forget_broker(id, &image, control.sessions.now());

        if is_lost {
            self.remove_lost_broker(id, records);
            return Ok(epoch);
        }
        if is_restored {
            // The broker's replicas have counted as lost since it was unregistered. Where all
            // replicas are lost, clear that mark, so that an unclean election prefers this broker's
            // log to an empty one.
            self.change_partitions(
                |_, state| {
                    state.leader == NO_LEADER
                        && without(&state.replicas, &state.lost_replicas).is_empty()
                },
                |change| change.draft.lost_replicas.retain(|lost| *lost != id),
                records,
            );
        }
        self.remove_incomplete_replicas(id, is_unclean, &request.cached_topics, records);

        // Take away the old incarnation's leaderships, so that the new incarnation never continues
        // its leader epochs.
        if !mutant::is_injected(Mutant::NewIncarnationKeepsLeaderEpoch) {
            self.remove_from_isrs(id, records);
        }
        Ok(epoch)
    }

    /// Removes a registering broker from the ISR and the ELR of the partitions whose last records
    /// it may have lost: all partitions if `is_unclean`, and otherwise the partitions of
    /// `cached_topics`. Those topics use `write.caching`, which acknowledges records before the
    /// fsync.
    fn remove_incomplete_replicas(
        &mut self,
        id: i32,
        is_unclean: bool,
        cached_topics: &BTreeSet<Uuid>,
        records: &mut Records,
    ) {
        let is_incomplete = |topic: &Topic| {
            (is_unclean || cached_topics.contains(&topic.id))
                && !mutant::is_injected(Mutant::ElrKeptAfterUncleanRegistration)
        };
        self.change_partitions(
            |topic, state| {
                is_incomplete(topic) && (state.isr.contains(&id) || state.elr.contains(&id))
            },
            |change| change.remove_incomplete(id),
            records,
        );

        // Treat the broker's compacted replicas as lost. Its disk may come from an old backup, and
        // have a key that was deleted since. If the other replicas have already removed the
        // tombstone, catching up would never delete that key. Do this only where the ISR has a
        // broker whose heartbeats this controller has seen.
        let confirmed = self.control().sessions.confirmed();
        self.change_partitions(
            |topic, state| {
                is_unclean
                    && topic.config.compact
                    && state.replicas.contains(&id)
                    && state.isr.iter().any(|other| confirmed.contains(other))
            },
            |change| change.remove_lost(id),
            records,
        );
    }

    /// Checks the sizes in a registration, and that the broker supports every finalized feature
    /// level.
    fn check_identity(&self, identity: &BrokerIdentity) -> Result<(), MetadataError> {
        let id = identity.id;
        let reject = |fault: &str| {
            let message = format!("The registration of broker {id} is invalid: {fault}.");
            Err(MetadataError::InvalidRegistration(message))
        };

        if id < 0 || identity.shards == 0 {
            return reject("the node ID is negative or the shard count is zero");
        }
        if !(1..=identity.shards.min(crate::SLOTS_MAX)).contains(&identity.log_shards) {
            return reject("the number of log shards is zero or too large");
        }
        if identity.listeners.len().max(identity.features.len()) > ENTRIES_MAX {
            return reject(&format!(
                "it has more than {ENTRIES_MAX} listeners or features"
            ));
        }

        let endpoints = identity
            .listeners
            .iter()
            .chain([&identity.cluster_endpoint]);
        let names = endpoints.flat_map(|endpoint| [&endpoint.listener, &endpoint.host]);
        let mut names = names.chain(&identity.rack).chain(identity.features.keys());
        if names.any(|name| name.len() > NAME_BYTES_MAX) {
            return reject(&format!(
                "a host, listener, rack or feature name is longer than {NAME_BYTES_MAX} bytes"
            ));
        }

        let cluster = self.state.image().cluster();
        for (name, level) in cluster.into_iter().flat_map(|cluster| cluster.features()) {
            if !identity.supports(name, *level) {
                return reject(&format!(
                    "it does not support level {level} of the feature {name}"
                ));
            }
        }
        Ok(())
    }

    /// Returns the registration that has this broker epoch.
    pub(super) fn check_broker_epoch(
        &self,
        id: i32,
        epoch: i64,
    ) -> Result<&BrokerRegistration, MetadataError> {
        match self.broker(id) {
            Some(broker) if epoch == broker.epoch => Ok(broker),
            // Only a later controller can have assigned such an epoch.
            Some(broker) if epoch > broker.epoch => Err(MetadataError::NotController),
            None if epoch >= self.state.version().cast_signed() => {
                Err(MetadataError::NotController)
            }
            _ => Err(MetadataError::StaleBrokerEpoch),
        }
    }

    /// Renews a broker's session, and acts on what the heartbeat reports: its replicas, a shutdown,
    /// readiness or a change of health.
    pub(in crate::controller) fn handle_heartbeat(
        &mut self,
        request: &BrokerHeartbeatRequest,
        records: &mut Records,
    ) -> Result<BrokerHeartbeatResponse, MetadataError> {
        let id = request.broker_id;
        let broker = self.check_broker_epoch(id, request.broker_epoch)?.clone();
        let is_handing_over = self.is_handing_over(id);
        let control = self.control_mut();
        let was_degraded = control.sessions.is_degraded(id);
        control.sessions.record_delays(request, is_handing_over);
        let session = control.sessions.renew(id);
        session.metadata_version = request.metadata_version;
        session.awaits_bucket = request.awaits_bucket;
        session.vouched_generation = request.vouched_generation;
        let old_access = std::mem::replace(&mut session.bucket, request.bucket);

        self.handle_reports(id, &request.reports, records);

        let mut should_shut_down = false;
        if request.wants_shutdown || broker.is_shutting_down {
            should_shut_down = self.continue_shutdown(broker, records);
        } else if broker.is_fenced {
            // An unfenced broker gets a lease, so it must know which leaderships it has lost.
            let is_caught_up = request.metadata_version > broker.epoch.cast_unsigned()
                && self.control().sessions.knows_of_fencing(id);
            // A broker that keeps failing stays fenced for a while, unless a partition needs it.
            let is_delayed = || self.control().sessions.is_flapping(id) && !self.is_needed(id);
            if request.is_ready && is_caught_up && !is_delayed() {
                self.unfence(broker, records);
            }
        }

        // The next tick would do this too, but writes may be failing until then.
        if was_degraded != self.control().sessions.is_degraded(id) || old_access != request.bucket {
            self.reconcile(records);
        }

        self.update_bucket_reader(request, records);

        let vouched_generation = if request.awaits_bucket {
            self.control().sessions.vouched_generation()
        } else {
            None
        };
        Ok(BrokerHeartbeatResponse {
            vouched_generation,
            is_fenced: self.broker(id).is_none_or(|broker| broker.is_fenced),
            lease_ms: None,
            report_requests: self.report_requests(id),
            should_shut_down,
            should_probe_bucket: self.control().sessions.has_bucket_outage(),
        })
    }

    /// Records in a broker's registration whether it can serve consumers from the bucket, so that
    /// leaders redirect them only to a broker that can.
    fn update_bucket_reader(&mut self, heartbeat: &BrokerHeartbeatRequest, records: &mut Records) {
        let is_unfit = BucketReaders::are_enabled(self.state.image())
            && (heartbeat.is_degraded || heartbeat.bucket == Some(BucketAccess::Failing));

        if let Some(broker) = self.broker(heartbeat.broker_id)
            && broker.is_unfit_bucket_reader != is_unfit
        {
            let broker = BrokerRegistration {
                is_unfit_bucket_reader: is_unfit,
                ..broker.clone()
            };
            self.write(MetadataRecord::SetBroker(broker), records);
        }
    }

    /// Returns whether the broker has a replica of a partition that is offline or below its minimum
    /// ISR size.
    fn is_needed(&self, id: i32) -> bool {
        self.state.image().topics().any(|topic| {
            let min_isr = topic.config.min_insync_replicas;
            let mut states = topic.states.iter();
            states.any(|state| {
                state.isr.len() < state.effective_min_isr(min_isr) && state.replicas.contains(&id)
            })
        })
    }

    /// Starts or continues a controlled shutdown. Returns whether the broker may exit.
    fn continue_shutdown(&mut self, mut broker: BrokerRegistration, records: &mut Records) -> bool {
        let id = broker.identity.id;
        let was_shutting_down = std::mem::replace(&mut broker.is_shutting_down, true);
        // A fenced broker is marked too, so that a delayed heartbeat cannot unfence it after it has
        // exited.
        if !was_shutting_down {
            self.write(MetadataRecord::SetBroker(broker.clone()), records);
            self.remove_from_isrs(id, records);
        }

        // Wait for the handovers, and then until all unfenced brokers know the new leaders, so that
        // none still directs clients to this broker.
        if !broker.is_fenced {
            if self.is_handing_over(id) {
                return false;
            }
            let unfenced = self.brokers().filter(|broker| !broker.is_fenced);
            let observers: Vec<i32> = unfenced.map(|broker| broker.identity.id).collect();
            let version = self.state.version();
            let sessions = &mut self.control_mut().sessions;
            if !sessions.is_shutdown_complete(id, version, &observers) {
                return false;
            }
            self.fence(broker, records);
        }

        self.control_mut().sessions.end(id);
        true
    }

    pub(super) fn fence(&mut self, mut broker: BrokerRegistration, records: &mut Records) {
        let id = broker.identity.id;
        broker.is_fenced = true;
        self.write(MetadataRecord::SetBroker(broker), records);
        self.remove_from_isrs(id, records);

        let version = self.state.version();
        self.control_mut().sessions.record_fencing(id, version);
    }

    fn unfence(&mut self, mut broker: BrokerRegistration, records: &mut Records) {
        let id = broker.identity.id;
        broker.is_fenced = false;
        self.write(MetadataRecord::SetBroker(broker), records);
        self.elect_missing_leaders(records);
        self.schedule_diskless_returns(id);
    }

    /// Holds an election for every partition that has no leader.
    pub(super) fn elect_missing_leaders(&mut self, records: &mut Records) {
        self.change_partitions(|_, state| state.leader == NO_LEADER, |_| {}, records);
    }

    fn remove_from_isrs(&mut self, id: i32, records: &mut Records) {
        self.change_partitions(
            |_, state| state.isr.contains(&id),
            |change| change.remove_from_isr(id),
            records,
        );
    }

    /// Marks all of a broker's replicas as lost.
    fn remove_lost_broker(&mut self, id: i32, records: &mut Records) {
        self.change_partitions(
            |_, state| state.replicas.contains(&id),
            |change| change.remove_lost(id),
            records,
        );
    }

    /// Removes a registration. The broker's replicas stay assigned, but count as lost, because the
    /// directory of the next broker with this ID cannot be compared with the old one.
    pub(in crate::controller) fn unregister_broker(
        &mut self,
        id: i32,
        records: &mut Records,
    ) -> Result<(), MetadataError> {
        if !self.is_clustered() && self.nodes.has(id) {
            let message = "A standalone broker cannot be unregistered.";
            return Err(MetadataError::InvalidRequest(message.to_owned()));
        }
        if self.broker(id).is_none() {
            return Err(MetadataError::BrokerIdNotRegistered(id));
        }

        self.write(MetadataRecord::RemoveBroker { id }, records);
        self.control_mut().sessions.remove(id);
        self.remove_lost_broker(id, records);
        Ok(())
    }
}
