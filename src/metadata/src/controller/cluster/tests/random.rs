//! Random histories of one partition, checked against a model of which replicas have all committed
//! records.

use std::collections::BTreeSet;

use super::*;

const BROKERS: i32 = 5;

struct History {
    cluster: Cluster,
    random: u64,
    /// The brokers that have every committed record.
    complete: BTreeSet<i32>,
    /// The brokers whose log was lost, and has not been fetched again.
    lost: BTreeSet<i32>,
}

impl History {
    fn below(&mut self, limit: u64) -> u64 {
        self.random = self
            .random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (self.random >> 33) % limit
    }

    fn broker(&mut self) -> i32 {
        1 + i32::try_from(self.below(BROKERS.unsigned_abs().into())).unwrap()
    }

    /// Restarts a broker, with a random amount of data loss.
    fn restart(&mut self, id: i32) {
        let restart = [
            Restart::Clean,
            Restart::Clean,
            Restart::Unclean,
            Restart::EmptyDisk,
        ][self.below(4) as usize];
        if restart != Restart::Clean {
            self.complete.remove(&id);
        }
        let replicas = self.cluster.state().replicas;
        if restart == Restart::EmptyDisk && replicas.len() > 1 && replicas.contains(&id) {
            self.lost.insert(id);
        }
        self.update_logs();
        self.cluster.restart(id, restart);
    }

    /// Makes the brokers with all committed records report longer logs than the others.
    fn update_logs(&mut self) {
        let log = |id| LogSummary {
            end_offset: self.complete.contains(&id).into(),
            has_been_in_sync: true,
            ..LogSummary::default()
        };
        self.cluster.logs = (1..=BROKERS).map(|id| (id, log(id))).collect();
    }

    /// Has the leader add a replica to the ISR, or remove it.
    fn toggle_isr_member(&mut self, id: i32) {
        let state = self.cluster.state();
        if state.leader == NO_LEADER || id == state.leader || !state.replicas.contains(&id) {
            return;
        }
        let mut isr = state.isr.to_vec();
        if !isr.contains(&id) {
            isr.push(id);
            self.complete.insert(id);
            self.lost.remove(&id);
        } else if self.below(3) == 0 {
            isr.retain(|member| *member != id);
        }
        let result = self.cluster.alter_isr(&isr);
        assert!(
            matches!(result, Ok(_) | Err(MetadataError::IneligibleReplica)),
            "{result:?}"
        );
    }

    /// Takes a random step. Returns whether it requested an unclean election.
    fn step(&mut self) -> bool {
        self.update_logs();
        let id = self.broker();
        let coin = self.below(4) == 0;
        match self.below(32) {
            0 | 1 => self.restart(id),
            2 => self.cluster.fence(id),
            3 => {
                _ = self.cluster.heartbeat_with(id, |request| {
                    (request.wants_shutdown, request.is_degraded) = (coin, !coin)
                })
            }
            4 => {
                let target = BTreeSet::from([id, self.broker(), self.broker(), self.broker()]);
                _ = self
                    .cluster
                    .reassign((!coin).then_some(&Vec::from_iter(target)));
            }
            5 => {
                let min_isr = (1 + self.below(3)).to_string();
                self.cluster
                    .configure("t", MIN_ISR, Some(&min_isr))
                    .unwrap();
            }
            6 => self
                .cluster
                .configure(
                    &id.to_string(),
                    "broker.maintenance",
                    coin.then_some("true"),
                )
                .unwrap(),
            7 => return self.cluster.elect(coin).is_ok() && coin,
            8 if coin => self.cluster.report_lost(id),
            9 if coin => {
                self.cluster.controller = Controller::activate(
                    restore(&self.cluster.follower, &[]),
                    CONFIG,
                    self.cluster.now,
                );
                self.cluster.run(|controller| controller.set_voter_count(3));
            }
            8..12 => self.cluster.advance(100, &[id]),
            12..18 => _ = self.cluster.heartbeat(id),
            _ => self.toggle_isr_member(id),
        }
        false
    }

    fn check(&mut self, old: &PartitionState, was_unclean: bool) {
        let new = self.cluster.state();
        let is_eligible = |id| {
            self.complete.contains(id)
                && new.replicas.contains(id)
                && !new.lost_replicas.contains(id)
        };
        let is_fallback = old.isr.is_empty()
            && old.last_known_leader != NO_LEADER
            && !old.elr.iter().any(is_eligible);
        if new.leader != NO_LEADER && (was_unclean || is_fallback) {
            assert!(
                was_unclean || !self.lost.contains(&new.leader),
                "{old:?} {new:?}"
            );
            self.lost.remove(&new.leader);
            self.complete.insert(new.leader);
        }
        self.lost.retain(|id| new.replicas.contains(id));
        for id in new.isr.iter().chain(&new.elr) {
            assert!(
                self.complete.contains(id) && new.replicas.contains(id),
                "{old:?} {new:?}"
            );
        }
        for id in &new.isr {
            let is_resigning = new.is_handing_over && *id == new.leader;
            assert!(self.cluster.broker(*id).is_active() || is_resigning);
            assert!(!new.elr.contains(id));
        }
        assert!(new.isr.contains(&new.leader) || (new.leader == NO_LEADER && new.isr.is_empty()));
        let sessions = &self.cluster.controller.control().sessions;
        let is_awaited = |id: &i32| sessions.is_live(*id) == self.cluster.broker(*id).is_fenced;
        assert!(
            !new.isr.is_empty()
                || new.replicas.iter().any(is_awaited)
                || old.isr.is_empty()
                || new
                    .elr
                    .iter()
                    .all(|id| !self.cluster.broker(*id).is_active())
        );
        assert!(new.leader_epoch >= old.leader_epoch + i32::from(new.leader != old.leader));
        assert!(new == *old || new.partition_epoch > old.partition_epoch);

        // The leader commits a record whenever it may.
        let min_isr = self
            .cluster
            .image()
            .topic("t")
            .unwrap()
            .config
            .min_insync_replicas;
        if new.isr.len() >= new.effective_min_isr(min_isr) {
            self.complete.retain(|id| new.isr.contains(id));
        }
    }
}

#[test]
fn random_histories_keep_committed_records_and_replay_identically() {
    for seed in 0..100 {
        let mut cluster = Cluster::with_topic();
        cluster.join(identity(BROKERS));
        let mut history = History {
            cluster,
            random: seed,
            complete: [1, 2, 3].into(),
            lost: BTreeSet::new(),
        };
        for _ in 0..500 {
            let old = history.cluster.state();
            let was_unclean = history.step();
            history.check(&old, was_unclean);
        }
        let Cluster {
            controller,
            follower,
            ..
        } = history.cluster;
        follower.image().check_invariants();
        let restored = restore(&follower, &[]);
        for state in [&follower, &restored] {
            let image = state.image();
            let expected = controller.state().image();
            assert_eq!(
                state.snapshot(),
                controller.state().snapshot(),
                "seed {seed}"
            );
            assert_eq!(
                (image.version(), image.cluster()),
                (expected.version(), expected.cluster())
            );
            assert!(image.topics().eq(expected.topics()), "seed {seed}");
        }
    }
}
