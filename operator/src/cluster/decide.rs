//! Decides what to do next about a cluster. Nothing here does I/O.
//!
//! One reconciliation calls the functions of [`Situation`] in this order:
//!
//! 1. [`validate`](Situation::validate) rejects an unsafe spec.
//! 2. [`shape`](Situation::shape) gives the numbers of pods and voters that are right for now. They
//!    lag behind the spec while brokers are being emptied or voters changed. The caller renders the
//!    chart for them and compares it with Kubernetes, which gives an [`Admission`].
//! 3. [`remember`](Situation::remember) returns the status that must be stored before the action.
//! 4. [`next_step`](Situation::next_step) chooses one action, or says what it is waiting for.
//!
//! Each rule checks all of its own preconditions, so no rule assumes that another has just run, and
//! a rule that waits does not hold up the later ones. A dead broker, for example, blocks a rolling
//! restart but not its own removal.

use std::collections::BTreeSet;
use std::ops::Range;

use bytesize::ByteSize;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use semver::Version;

use super::action::Action;
use super::observed::{Brokers, ClaimState, Observed, PodState};
use super::quantity::parse_quantity;
use super::spec::{ClusterSpec, ClusterStatus};

/// The chart's values that a spec must not have, each with what to use instead.
const RESERVED_VALUES: [(&[&str], &str); 3] = [
    (&["apply"], "create Topic, User and ApplyFile resources"),
    (
        &["fullnameOverride"],
        "the objects get the name of the Cluster",
    ),
    (&["image", "tag"], "set version"),
];

/// The numbers for which the chart is rendered.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Shape {
    pub replicas: i32,
    /// The number of voters, or 1 for a standalone broker.
    pub voters: i32,
}

/// How the objects that the spec needs compare with those in Kubernetes.
#[derive(Debug, Clone, PartialEq)]
pub enum Admission {
    /// The operator, the chart or the API server rejects the spec, for this reason.
    Rejected(String),
    /// These objects must be created, updated or deleted.
    Differs(Vec<String>),
    Matches,
}

/// The result of a decision.
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    Act(Action),
    /// Nothing can be done now. The reason is one word, as in a condition.
    Wait {
        reason: &'static str,
        message: String,
    },
    /// The cluster matches the spec, and is in sync.
    Done,
}

fn wait(reason: &'static str, message: String) -> Step {
    Step::Wait { reason, message }
}

/// All that a decision depends on.
#[derive(Clone, Copy)]
pub struct Situation<'a> {
    pub spec: &'a ClusterSpec,
    pub status: &'a ClusterStatus,
    pub observed: &'a Observed,
}

impl Situation<'_> {
    /// Returns the reason why the spec must not be applied, if there is one.
    pub fn validate(&self) -> Result<(), String> {
        for (path, remedy) in RESERVED_VALUES {
            if self.spec.value(path).is_some() {
                return Err(format!("{} cannot be set: {remedy}", path.join(".")));
            }
        }

        self.spec.rebalance.throttle()?;
        self.validate_version()?;
        self.validate_replicas()?;
        self.validate_storage()?;
        self.validate_protection()?;

        let desired = self.spec.connection_settings();
        if let Some(set) = &self.observed.stateful_set
            && set.connection_settings != desired
            && !self.spec.allow_downtime
        {
            return Err(format!(
                "the change from `{}` to `{desired}` restarts all brokers at once, and clients may \
                 need new settings: set allowDowntime to go ahead",
                set.connection_settings
            ));
        }
        Ok(())
    }

    /// Rejects the removal of TLS or SASL without `secure=false`, because no broker would start.
    fn validate_protection(&self) -> Result<(), String> {
        let set = self.observed.stateful_set.as_ref();
        let installed = set.and_then(|set| set.connection_settings.split(' ').next());
        let is_removed = |layer| {
            installed.is_some_and(|protocol| protocol.contains(layer))
                && !self.spec.security_protocol().contains(layer)
        };

        let secure = self.spec.value(&["config", "secure"]);
        let is_intended = secure.is_some_and(|value| *value == false || *value == "false");
        if (is_removed("SSL") || is_removed("SASL")) && !is_intended {
            return Err(
                "the change disables TLS or SASL: set config.secure to false to go ahead"
                    .to_owned(),
            );
        }
        Ok(())
    }

    fn validate_version(&self) -> Result<(), String> {
        let text = &self.spec.version;
        let version = Version::parse(text)
            .map_err(|_| format!("version is `{text}`: expected a version such as 0.1.0"))?;

        let minimum = self.status.minimum_version.as_deref();
        match minimum.and_then(|minimum| Version::parse(minimum).ok()) {
            Some(minimum) if version < minimum => Err(format!(
                "version {version} is a downgrade, and may not read the data: use {minimum} or later"
            )),
            _ => Ok(()),
        }
    }

    fn validate_replicas(&self) -> Result<(), String> {
        let ClusterSpec {
            replicas, voters, ..
        } = *self.spec;
        if ![3, 5].contains(&voters) {
            return Err(format!("voters is {voters}: use 3 or 5"));
        }
        let was_standalone = match self.status.voters {
            Some(voters) => Some(voters == 1),
            // The volumes may be those of a deleted Cluster.
            None => self
                .observed
                .claims
                .get(&0)
                .and_then(|claim| claim.is_standalone),
        };
        if was_standalone.is_some_and(|was| was != self.spec.is_standalone()) {
            return Err(format!(
                "replicas is {replicas}, but a standalone broker and a cluster cannot become each \
                 other: create another Cluster, and mirror the topics with a link"
            ));
        }
        if !self.spec.is_standalone() && replicas < voters {
            return Err(format!(
                "replicas is {replicas}, fewer than the {voters} voters"
            ));
        }

        // Only the brokers know whether fewer of them suffice. A removal that has begun was checked.
        let size = self.observed.size();
        if let Err(error) = &self.observed.brokers
            && self
                .leaving()
                .any(|id| !self.status.decommissioned.contains(&id))
        {
            return Err(format!(
                "replicas cannot be lowered from {size} while the brokers do not respond: {error}"
            ));
        }

        let partitions = self.observed.brokers.iter().flat_map(|all| &all.partitions);
        match partitions.max_by_key(|partition| partition.replication_factor) {
            Some(widest) if widest.replication_factor > replicas as usize => Err(format!(
                "replicas is {replicas}, but partition {} has {} replicas: lower its replication \
                 factor first",
                widest.name, widest.replication_factor
            )),
            _ => Ok(()),
        }
    }

    fn validate_storage(&self) -> Result<(), String> {
        let size = &self.spec.storage.size;
        let Some(size_bytes) = parse_quantity(size) else {
            return Err(format!(
                "storage.size is `{size}`: expected a size such as 20Gi"
            ));
        };
        for (id, claim) in &self.observed.claims {
            if claim.requested_bytes > size_bytes {
                return Err(format!(
                    "storage.size is {size}, but the volume of broker {id} has {}, and volumes \
                     cannot shrink",
                    ByteSize(claim.requested_bytes)
                ));
            }
        }

        let encrypts = self.spec.text(&["encryption", "secretName"]).is_some();
        match &self.observed.stateful_set {
            Some(set) if set.is_encrypted != encrypts => {
                Err("encryption cannot be enabled or disabled for existing volumes".to_owned())
            }
            Some(set) if set.storage_class != self.spec.storage.class_name => Err(format!(
                "storage.className cannot change from `{}`, because the volumes would stay",
                set.storage_class
            )),
            _ => Ok(()),
        }
    }

    /// Returns the brokers that have a pod but are not in the spec. Further pods of a standalone
    /// broker are not part of it, so there is nothing to move off them.
    fn leaving(&self) -> Range<i32> {
        if self.spec.is_standalone() {
            return 0..0;
        }
        self.spec.replicas..self.observed.size()
    }

    /// Returns the numbers of pods and voters to run now. A pod stays for as long as its broker has
    /// a replica or a vote, or could still get a replica. It even returns if someone else has scaled
    /// the StatefulSet down.
    pub fn shape(&self) -> Shape {
        if self.spec.is_standalone() {
            return Shape {
                replicas: 1,
                voters: 1,
            };
        }
        let Observed {
            claims, brokers, ..
        } = self.observed;
        let size = self.observed.size();

        let is_needed = |id: &i32| match brokers {
            Ok(brokers) => {
                let accepts_replicas =
                    brokers.running.contains(id) && !brokers.cordoned.contains(id);
                brokers.depends_on(*id) || (*id < size && accepts_replicas)
            }
            // Without the brokers' view, any volume may have data, unless it is being removed.
            Err(_) => *id < size || !self.status.decommissioned.contains(id),
        };
        let candidates = claims.keys().copied().chain(0..size);
        let needed = candidates.filter(is_needed).max().map_or(0, |id| id + 1);

        // Pods learn of new voters only after the quorum has changed.
        let desired_voters = self.spec.voters;
        let has_changed = |brokers: &Brokers| brokers.voters.iter().copied().eq(0..desired_voters);
        let voters = match self.status.voters {
            Some(voters) if !brokers.as_ref().is_ok_and(has_changed) => voters,
            _ => desired_voters,
        };

        Shape {
            replicas: self.spec.replicas.max(needed).max(voters),
            voters,
        }
    }

    /// Returns the status with the facts that later decisions need and cannot observe.
    pub fn remember(&self, admission: &Admission) -> ClusterStatus {
        let mut status = self.status.clone();

        // A volume that returns, however briefly, gets the whole delay again.
        let lost_since = |(_, claim): (i32, &ClaimState)| {
            let since = self.status.lost_volumes.get(&claim.uid).cloned();
            (claim.uid.clone(), since.unwrap_or(Time(self.observed.now)))
        };
        status.lost_volumes = self.lost_claims().map(lost_since).collect();

        status.working_revisions.clear();
        for pod in self.observed.pods.values() {
            if pod.ready_since.is_some() || self.status.working_revisions.contains(&pod.revision) {
                status.working_revisions.insert(pod.revision.clone());
            }
        }
        if self.spec.paused || matches!(admission, Admission::Rejected(_)) {
            return status;
        }

        let size = self.observed.size();
        status.voters = Some(self.shape().voters);
        status.needs_rebalance |= size > 0 && size != self.spec.replicas;
        status.decommissioned.extend(self.leaving());
        if let Ok(brokers) = &self.observed.brokers {
            let has_returned = |id: &i32| {
                *id < self.spec.replicas
                    && brokers.running.contains(id)
                    && !brokers.cordoned.contains(id)
            };
            status.decommissioned.retain(|id| !has_returned(id));
        }

        // The version becomes the minimum before the feature level rises. A new cluster starts at
        // the highest level.
        let is_final = self.spec.raise_feature_levels || status.minimum_version.is_none();
        if is_final && *admission == Admission::Matches && self.settled_brokers().is_some() {
            status.minimum_version = Some(self.spec.version.clone());
        }
        status
    }

    /// Returns the first action that a rule allows, or else what the first rule is waiting for.
    pub fn next_step(&self, admission: &Admission) -> Step {
        if self.spec.paused {
            return wait(
                "Paused",
                "the operator changes nothing while paused is set".to_owned(),
            );
        }

        // Healing needs no spec, so a rejected spec does not prevent it.
        let mut steps = vec![self.heal()];
        match admission {
            Admission::Rejected(reason) => steps.push(wait("Rejected", reason.clone())),
            Admission::Differs(objects) => steps.push(Step::Act(Action::Apply(objects.clone()))),
            Admission::Matches => steps.extend([
                self.grow_volumes(),
                self.uncordon(),
                self.restart(),
                self.change_voters(),
                self.drain(),
                self.forget_removed_brokers(),
                self.rebalance(),
                self.raise_feature_level(),
                self.check_health(),
            ]),
        }

        let action = steps.iter().find(|step| matches!(step, Step::Act(_)));
        let waiting = steps.iter().find(|step| **step != Step::Done);
        action.or(waiting).cloned().unwrap_or(Step::Done)
    }

    /// Returns the claims of the brokers that are down because their volume is lost. A broker that
    /// still runs proves that its volume exists, whatever Kubernetes knows of the node.
    fn lost_claims(&self) -> impl Iterator<Item = (i32, &ClaimState)> {
        let brokers = self.observed.brokers.as_ref();
        let claims = self.observed.claims.range(..self.observed.size());
        claims.filter_map(move |(id, claim)| {
            let is_running = brokers.is_ok_and(|brokers| brokers.running.contains(id));
            (claim.is_lost && !is_running).then_some((*id, claim))
        })
    }

    /// Replaces a lost volume, if the cluster has all of its data elsewhere.
    fn heal(&self) -> Step {
        let mut step = Step::Done;
        for (id, claim) in self.lost_claims() {
            match self.check_replaceable(id, claim) {
                Ok(()) => return Step::Act(Action::ReplaceVolume(id)),
                Err(obstacle) if step == Step::Done => {
                    let message = format!("the volume of broker {id} is lost, but {obstacle}");
                    step = wait("VolumeLost", message);
                }
                Err(_) => {}
            }
        }
        step
    }

    fn check_replaceable(&self, id: i32, claim: &ClaimState) -> Result<(), String> {
        if !self.spec.healing.enabled {
            return Err("healing is disabled".to_owned());
        }
        if self.status.voters == Some(1) {
            return Err("a standalone broker has no other replicas".to_owned());
        }

        let brokers = self.observed.brokers.as_ref().map_err(|error| {
            format!("the remaining voters have no majority or cannot be reached: {error}")
        })?;
        let remaining = brokers.active_voters.iter().filter(|voter| **voter != id);
        if remaining.count() * 2 <= brokers.voters.len() {
            return Err("the remaining voters have no majority".to_owned());
        }

        let is_elsewhere = |replica: &i32| *replica != id && brokers.running.contains(replica);
        for partition in &brokers.partitions {
            if partition.replicas.contains(&id) && !partition.isr.iter().any(is_elsewhere) {
                return Err(format!(
                    "partition {} has no in-sync replica elsewhere: bring the node back, or delete \
                     the topic",
                    partition.name
                ));
            }
        }

        let now = self.observed.now.as_second();
        let since = self.status.lost_volumes.get(&claim.uid);
        let since = since.map_or(now, |since| since.0.as_second());
        let delay_s = self.spec.healing.delay_seconds;
        if now - since < i64::from(delay_s) {
            return Err(format!(
                "its node has {delay_s} s to return (healing.delaySeconds)"
            ));
        }
        Ok(())
    }

    /// Returns the brokers whose claims ask for less than the spec, and can be resized.
    pub fn small_volumes(&self) -> Vec<i32> {
        let size_bytes = parse_quantity(&self.spec.storage.size).unwrap_or(0);
        let is_small = |claim: &ClaimState| {
            let is_resizable = claim.capacity_bytes.is_some() && !claim.is_terminating;
            is_resizable && claim.requested_bytes < size_bytes
        };
        let claims = self.observed.claims.range(..self.spec.replicas);
        let small = claims.filter(|(_, claim)| is_small(claim));
        small.map(|(id, _)| *id).collect()
    }

    /// Raises the requests of the claims. A StatefulSet's claim template cannot change, so this
    /// also applies to each claim that is created later.
    fn grow_volumes(&self) -> Step {
        if let Some(id) = self.small_volumes().first() {
            return Step::Act(Action::GrowVolume(*id));
        }
        for (id, claim) in self.observed.claims.range(..self.spec.replicas) {
            if claim
                .capacity_bytes
                .is_some_and(|bytes| bytes < claim.requested_bytes)
            {
                let message = format!("the volume of broker {id} has not grown yet: see its claim");
                return wait("GrowingVolumes", message);
            }
        }
        Step::Done
    }

    /// Lets a broker get replicas again if its removal was called off, or its ID is used again.
    fn uncordon(&self) -> Step {
        let Ok(brokers) = &self.observed.brokers else {
            return Step::Done;
        };
        let mut returned = self.status.decommissioned.range(..self.spec.replicas);
        match returned.find(|id| brokers.cordoned.contains(id)) {
            Some(id) => Step::Act(Action::Uncordon(*id)),
            None => Step::Done,
        }
    }

    /// Replaces the outdated pods, one at a time and only while all other brokers are in sync.
    fn restart(&self) -> Step {
        let set = self.observed.stateful_set.as_ref();
        let Some(set) = set.filter(|set| set.is_current) else {
            return wait(
                "Restarting",
                "Kubernetes has not seen the StatefulSet yet".to_owned(),
            );
        };
        let pods = self.observed.pods.range(..set.replicas);
        let outdated = pods.filter(|(_, pod)| pod.is_outdated && !pod.is_terminating);
        let mut outdated: Vec<(i32, &PodState)> = outdated.map(|(id, pod)| (*id, pod)).collect();

        let out_of_turn = self.out_of_turn(&outdated, &set.connection_settings);
        if !out_of_turn.is_empty() {
            return Step::Act(Action::Restart(out_of_turn));
        }

        // Take an unready pod first, because no other can go before it. Take the controller last,
        // so that it changes only once. A broker that is being removed needs no restart.
        let controller = self
            .observed
            .brokers
            .as_ref()
            .map(|all| all.controller)
            .ok();
        outdated.retain(|(id, _)| *id < self.spec.replicas);
        outdated.sort_by_key(|(id, pod)| (pod.ready_since.is_some(), Some(*id) == controller, -id));
        let Some(&(id, _)) = outdated.first() else {
            return Step::Done;
        };

        if !self.spec.is_standalone()
            && let Err(obstacle) = self.observed.check_in_sync(|other| other == id)
        {
            return wait("Restarting", format!("broker {id} is next, but {obstacle}"));
        }
        let now = self.observed.now.as_second();
        for (other, pod) in &self.observed.pods {
            let ready_s = pod.ready_since.map(|since| now - since.as_second());
            if *other != id && ready_s.is_some_and(|seconds| seconds < i64::from(set.min_ready_s)) {
                let message = format!("broker {id} is next, but broker {other} has just started");
                return wait("Restarting", message);
            }
        }
        Step::Act(Action::Restart(vec![id]))
    }

    /// Returns the outdated pods that need not wait for the others to be in sync, because they may
    /// be the reason why the others are not.
    fn out_of_turn(&self, outdated: &[(i32, &PodState)], connection_settings: &str) -> Vec<i32> {
        // A pod is of no use if it cannot reach the updated ones, or its template has never worked.
        let mut useless = Vec::new();
        for (id, pod) in outdated {
            if pod.connection_settings != connection_settings
                || !self.status.working_revisions.contains(&pod.revision)
            {
                useless.push(*id);
            }
        }
        if !useless.is_empty() {
            return useless;
        }

        // A broker that has stopped may need the new template, say for more memory. But if that
        // template fails too, the kubelet's restart with the old one is the better chance.
        let is_failing = |pod: &PodState| {
            let is_starting = pod.is_running && !pod.has_restarted;
            pod.is_terminating || (!pod.is_outdated && pod.ready_since.is_none() && !is_starting)
        };
        let pods = &self.observed.pods;
        let may_try = |id| pods.get(&id).is_some_and(|pod| !is_failing(pod));
        if !(0..self.observed.size()).all(may_try) {
            return Vec::new();
        }
        let stopped = outdated.iter().find(|(_, pod)| !pod.is_running);
        Vec::from_iter(stopped.map(|(id, _)| *id))
    }

    /// Makes the first brokers the voters, by one change at a time (KIP-853).
    fn change_voters(&self) -> Step {
        let brokers = self.observed.brokers.as_ref().ok();
        let Some(brokers) = brokers.filter(|_| !self.spec.is_standalone()) else {
            return Step::Done;
        };

        let desired = BTreeSet::from_iter(0..self.spec.voters);
        let action = if let Some(id) = desired.difference(&brokers.voters).next() {
            Action::AddVoter(*id)
        } else if let Some(id) = brokers.voters.difference(&desired).last() {
            Action::RemoveVoter(*id)
        } else {
            return Step::Done;
        };

        match self.observed.check_in_sync(|id| !desired.contains(&id)) {
            Ok(_) => Step::Act(action),
            Err(obstacle) => wait("ChangingVoters", format!("cannot {action}: {obstacle}")),
        }
    }

    /// Moves all replicas off the brokers that are to be removed. [`Self::shape`] then drops their
    /// pods.
    fn drain(&self) -> Step {
        let leaving = Vec::from_iter(self.leaving());
        if leaving.is_empty() {
            return Step::Done;
        }
        let brokers = match self.observed.check_in_sync(|id| leaving.contains(&id)) {
            Ok(brokers) => brokers,
            Err(obstacle) => {
                return wait(
                    "Decommissioning",
                    format!("cannot remove brokers: {obstacle}"),
                );
            }
        };

        for id in &leaving {
            if brokers.running.contains(id) && !brokers.cordoned.contains(id) {
                return Step::Act(Action::Cordon(*id));
            }
        }
        if leaving.iter().any(|id| brokers.replica_count(*id) > 0) {
            return Step::Act(Action::Drain(leaving));
        }
        Step::Done
    }

    /// Deletes the claim of each broker that this operator has emptied, and then unregisters the
    /// broker. Its pod must be gone first, or the broker would register again.
    ///
    /// The claim of a broker that is not registered stays, because nothing shows that it is empty.
    /// It may have the data of an earlier cluster, or have been restored from a snapshot.
    fn forget_removed_brokers(&self) -> Step {
        let Ok(brokers) = &self.observed.brokers else {
            return Step::Done;
        };

        let mut step = Step::Done;
        let first_removed = self.spec.replicas.max(self.observed.size());
        for &id in self.status.decommissioned.range(first_removed..) {
            let pod = self.observed.pods.get(&id);
            let claim = self.observed.claims.get(&id);
            if brokers.running.contains(&id) || pod.is_some_and(|pod| !pod.is_overdue) {
                step = wait(
                    "Decommissioning",
                    format!("broker {id} has not stopped yet"),
                );
            } else if brokers.depends_on(id) {
                step = wait(
                    "Decommissioning",
                    format!("broker {id} still has replicas or a vote"),
                );
            } else if pod.is_some() {
                return Step::Act(Action::ForceStop(id));
            } else if brokers.fenced.contains(&id) {
                if claim.is_some_and(|claim| !claim.is_terminating) {
                    return Step::Act(Action::DeleteClaim(id));
                }
                return Step::Act(Action::Unregister(id));
            }
        }
        step
    }

    /// Returns the brokers if exactly the desired pods run, from the latest template and in sync.
    fn settled_brokers(&self) -> Option<&Brokers> {
        let set = self.observed.stateful_set.as_ref()?;
        let is_rolled_out = set.is_current
            && set.replicas == self.spec.replicas
            && self.observed.pods.keys().copied().eq(0..set.replicas)
            && self.observed.pods.values().all(|pod| !pod.is_outdated);
        let brokers = self.observed.check_in_sync(|_| false).ok()?;
        is_rolled_out.then_some(brokers)
    }

    fn rebalance(&self) -> Step {
        if self.status.needs_rebalance && self.settled_brokers().is_some() {
            return Step::Act(Action::Rebalance);
        }
        Step::Done
    }

    /// Raises the feature level, once all brokers run the version that the status has recorded.
    fn raise_feature_level(&self) -> Step {
        let is_recorded = self.status.minimum_version.as_ref() == Some(&self.spec.version);
        match self.settled_brokers() {
            Some(brokers)
                if self.spec.raise_feature_levels
                    && is_recorded
                    && brokers.feature_level < brokers.feature_level_max =>
            {
                Step::Act(Action::RaiseFeatureLevel(brokers.feature_level_max))
            }
            _ => Step::Done,
        }
    }

    fn check_health(&self) -> Step {
        match self.observed.check_in_sync(|_| false) {
            Err(obstacle) => wait("NotInSync", obstacle),
            Ok(_) if self.settled_brokers().is_none() => {
                wait("NotInSync", "the pods do not match the spec yet".to_owned())
            }
            Ok(_) => Step::Done,
        }
    }
}

#[cfg(test)]
mod tests;
