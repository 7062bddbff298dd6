//! Each case starts from a healthy cluster, changes its spec or its state, and names the next step.

use k8s_openapi::jiff::Timestamp;
use serde_json::json;

use super::*;
use crate::cluster::observed::{PartitionState, StatefulSetState};

const NOW_S: i64 = 1_000_000;
const GIB: u64 = 1 << 30;

fn seconds_ago(seconds: i64) -> Timestamp {
    Timestamp::from_second(NOW_S - seconds).expect("a valid time")
}

struct World {
    spec: ClusterSpec,
    status: ClusterStatus,
    observed: Observed,
    /// Whether the rendered objects differ from the stored ones, apart from the number of pods.
    objects_differ: bool,
}

impl World {
    /// Returns a cluster whose first three brokers are the voters. Each broker is the first of one
    /// partition's three replicas, and broker 1 is the controller.
    fn healthy(size: i32) -> Self {
        let pod = PodState {
            ready_since: Some(seconds_ago(3600)),
            is_running: true,
            revision: "working".to_owned(),
            connection_settings: "PLAINTEXT".to_owned(),
            ..PodState::default()
        };
        let claim = |id| ClaimState {
            uid: format!("claim-{id}"),
            requested_bytes: 20 * GIB,
            capacity_bytes: Some(20 * GIB),
            ..ClaimState::default()
        };
        let partition = |index: i32| {
            let replicas = Vec::from_iter((index..index + size.min(3)).map(|id| id % size));
            PartitionState {
                name: format!("orders-{index}"),
                replication_factor: replicas.len(),
                isr: replicas.clone(),
                replicas,
                adding: Vec::new(),
                has_leader: true,
            }
        };
        let brokers = Brokers {
            running: (0..size).collect(),
            controller: 1,
            voters: (0..size.min(3)).collect(),
            active_voters: (0..size.min(3)).collect(),
            partitions: (0..size).map(partition).collect(),
            feature_level: 1,
            feature_level_max: 1,
            ..Brokers::default()
        };
        let set = StatefulSetState {
            replicas: size,
            is_current: true,
            min_ready_s: 30,
            storage_class: String::new(),
            is_encrypted: false,
            connection_settings: "PLAINTEXT".to_owned(),
        };

        Self {
            spec: serde_json::from_value(json!({"replicas": size, "version": "0.2.0"}))
                .expect("a spec"),
            status: ClusterStatus {
                voters: Some(size.min(3)),
                working_revisions: ["working".to_owned()].into(),
                minimum_version: Some("0.2.0".to_owned()),
                ..ClusterStatus::default()
            },
            observed: Observed {
                now: seconds_ago(0),
                stateful_set: Some(set),
                pods: (0..size).map(|id| (id, pod.clone())).collect(),
                claims: (0..size).map(|id| (id, claim(id))).collect(),
                brokers: Ok(brokers),
            },
            objects_differ: false,
        }
    }

    fn set(&mut self) -> &mut StatefulSetState {
        self.observed.stateful_set.as_mut().expect("a StatefulSet")
    }

    fn pod(&mut self, id: i32) -> &mut PodState {
        self.observed.pods.get_mut(&id).expect("a pod")
    }

    fn claim(&mut self, id: i32) -> &mut ClaimState {
        self.observed.claims.get_mut(&id).expect("a claim")
    }

    fn brokers(&mut self) -> &mut Brokers {
        self.observed.brokers.as_mut().expect("a controller")
    }

    fn lose_controller(&mut self) {
        self.observed.brokers = Err("no controller".to_owned());
    }

    fn outdate(&mut self, ids: impl IntoIterator<Item = i32>) {
        for id in ids {
            self.pod(id).is_outdated = true;
        }
    }

    /// Stops a broker. The last replica in sync stays in its partition's ISR.
    fn stop(&mut self, id: i32) {
        self.pod(id).ready_since = None;
        self.pod(id).is_running = false;
        let brokers = self.brokers();
        brokers.running.remove(&id);
        brokers.active_voters.remove(&id);
        brokers.fenced.insert(id);
        for partition in brokers
            .partitions
            .iter_mut()
            .filter(|partition| partition.isr.len() > 1)
        {
            partition.isr.retain(|replica| *replica != id);
        }
    }

    fn lose_volume(&mut self, id: i32, since_s: i64) {
        self.stop(id);
        self.claim(id).is_lost = true;
        self.status
            .lost_volumes
            .insert(format!("claim-{id}"), Time(seconds_ago(since_s)));
    }

    /// Shrinks the spec to three brokers, and cordons and empties the others.
    fn drain(&mut self) {
        let leaving = 3..self.observed.size();
        self.spec.replicas = 3;
        self.status.decommissioned.extend(leaving.clone());
        self.brokers().cordoned.extend(leaving);
        for partition in &mut self.brokers().partitions {
            partition.replicas = vec![0, 1, 2];
            partition.isr = vec![0, 1, 2];
        }
    }

    /// Drains broker 3 and removes its pod.
    fn scale_down(&mut self) {
        self.drain();
        self.stop(3);
        self.set().replicas = 3;
        self.observed.pods.remove(&3);
    }

    fn five_voters(&mut self) {
        self.brokers().voters = (0..5).collect();
        self.brokers().active_voters = (0..5).collect();
    }

    /// Decides as a reconciliation does, and describes the step.
    fn step(&mut self) -> String {
        let situation = Situation {
            spec: &self.spec,
            status: &self.status,
            observed: &self.observed,
        };
        let Shape { replicas, voters } = situation.shape();
        let is_same_shape = replicas == self.observed.size() && Some(voters) == self.status.voters;
        let admission = match situation.validate() {
            Err(reason) => Admission::Rejected(reason),
            Ok(()) if is_same_shape && !self.objects_differ => Admission::Matches,
            Ok(()) => Admission::Differs(vec![format!("to {replicas} pods and {voters} voters")]),
        };

        let status = situation.remember(&admission);
        let step = Situation {
            status: &status,
            ..situation
        }
        .next_step(&admission);
        self.status = status;
        match step {
            Step::Act(action) => action.to_string(),
            Step::Wait { reason, message } => format!("{reason}: {message}"),
            Step::Done => "done".to_owned(),
        }
    }
}

/// The beginning of the expected step, and what leads to it.
type Case = (&'static str, fn(&mut World));

fn check(size: i32, cases: &[Case]) {
    for (index, (expected, prepare)) in cases.iter().enumerate() {
        let mut world = World::healthy(size);
        prepare(&mut world);
        let step = world.step();
        assert!(
            step.starts_with(expected),
            "case {index}: expected `{expected}`, got `{step}`"
        );
    }
}

#[test]
fn healthy_cluster_needs_nothing_and_an_unhealthy_one_is_not_ready() {
    check(1, &[("done", |_| {})]);
    check(
        3,
        &[
            ("done", |_| {}),
            ("NotInSync: the pod of broker 2", |world| world.stop(2)),
            ("NotInSync: no controller", World::lose_controller),
            ("NotInSync: the replica of orders-0 on broker 2", |world| {
                world.brokers().partitions[0].isr.pop();
            }),
            ("Paused", |world| {
                world.spec.paused = true;
                world.lose_volume(2, 3600);
            }),
        ],
    );
}

#[test]
fn unsafe_specs_are_rejected() {
    check(
        4,
        &[
            ("Rejected: version 0.1.9 is a downgrade", |world| {
                world.spec.version = "0.1.9".into()
            }),
            ("Rejected: version is `latest`", |world| {
                world.spec.version = "latest".into()
            }),
            ("Rejected: storage.size is 10Gi", |world| {
                world.spec.storage.size = "10Gi".into()
            }),
            ("Rejected: storage.size is 20G,", |world| {
                world.spec.storage.size = "20G".into()
            }),
            ("Rejected: storage.className", |world| {
                world.spec.storage.class_name = "nvme".into()
            }),
            (
                "Rejected: replicas is 2, fewer than the 3 voters",
                |world| world.spec.replicas = 2,
            ),
            (
                "Rejected: replicas is 4, fewer than the 5 voters",
                |world| world.spec.voters = 5,
            ),
            ("Rejected: replicas is 1, but a standalone", |world| {
                world.spec.replicas = 1
            }),
            ("Rejected: replicas cannot be lowered from 4", |world| {
                world.spec.replicas = 3;
                world.lose_controller();
            }),
            ("Rejected: replicas is 1, but a standalone", |world| {
                world.spec.replicas = 1;
                world.status = ClusterStatus::default();
                world.claim(0).is_standalone = Some(false);
            }),
            (
                "Rejected: the change from `PLAINTEXT` to `PLAINTEXT clusterDomain=corp`",
                |world| {
                    world
                        .spec
                        .values
                        .insert("clusterDomain".into(), json!("corp"));
                },
            ),
            ("Rejected: encryption cannot", |world| {
                world.set().is_encrypted = true
            }),
            ("Rejected: voters is 4", |world| world.spec.voters = 4),
            (
                "Rejected: replicas is 3, but partition orders-2 has 4 replicas",
                |world| {
                    world.spec.replicas = 3;
                    world.brokers().partitions[2].replication_factor = 4;
                },
            ),
            (
                "Rejected: the change from `PLAINTEXT` to `SASL_PLAINTEXT`",
                |world| {
                    world.spec.sasl.enabled = true;
                },
            ),
            ("Rejected: image.tag cannot be set", |world| {
                world
                    .spec
                    .values
                    .insert("image".into(), json!({"tag": "x"}));
            }),
        ],
    );
}

#[test]
fn rejected_spec_changes_nothing_but_does_not_stop_healing() {
    let mut world = World::healthy(4);
    world.spec.replicas = 3;
    world.spec.version = "0.1.0".into();
    world.outdate(0..4);
    let status = world.status.clone();
    assert!(world.step().starts_with("Rejected"));
    assert_eq!(world.status, status);

    world.lose_volume(2, 900);
    assert_eq!(world.step(), "replace the lost volume of broker 2");
}

#[test]
fn restarts_take_one_broker_while_the_rest_is_in_sync() {
    check(
        3,
        &[
            ("restart broker 2", |world| world.outdate(0..3)),
            // The controller is last.
            ("restart broker 0", |world| world.outdate(0..2)),
            ("restart broker 1", |world| world.outdate([1])),
            (
                "Restarting: broker 0 is next, but the pod of broker 2",
                |world| {
                    world.outdate(0..2);
                    world.stop(2);
                },
            ),
            (
                "Restarting: broker 0 is next, but the pod of broker 2",
                |world| {
                    world.outdate(0..3);
                    world.pod(2).is_terminating = true;
                    world.pod(2).ready_since = None;
                },
            ),
            (
                "Restarting: broker 0 is next, but broker 2 has no pod",
                |world| {
                    world.outdate(0..2);
                    world.observed.pods.remove(&2);
                },
            ),
            (
                "Restarting: broker 0 is next, but the replica of orders-0 on broker 2",
                |world| {
                    world.outdate(0..2);
                    world.brokers().partitions[0].isr.pop();
                },
            ),
            ("Restarting: broker 0 is next, but voter 2", |world| {
                world.outdate(0..2);
                world.brokers().active_voters.remove(&2);
            }),
            (
                "Restarting: broker 0 is next, but broker 2 has just started",
                |world| {
                    world.outdate(0..2);
                    world.pod(2).ready_since = Some(seconds_ago(29));
                },
            ),
            ("Restarting: broker 2 is next, but no controller", |world| {
                world.outdate(0..3);
                world.lose_controller();
            }),
            ("Restarting: Kubernetes has not seen", |world| {
                world.outdate(0..3);
                world.set().is_current = false;
            }),
        ],
    );
}

#[test]
fn pods_that_a_bad_spec_has_broken_get_the_corrected_one() {
    check(
        3,
        &[
            ("restart broker 0", |world| {
                world.outdate(0..3);
                world.stop(0);
            }),
            ("restart broker 1", |world| {
                world.outdate(0..3);
                world.stop(1);
                world.pod(1).is_running = true;
            }),
            // Brokers that have worked before get the new template one at a time.
            ("restart broker 0", |world| {
                world.outdate(0..3);
                world.stop(0);
                world.stop(2);
                world.lose_controller();
            }),
            ("restart brokers 0, 1, 2", |world| {
                world.outdate(0..3);
                world.status.working_revisions.clear();
                for id in 0..3 {
                    world.pod(id).ready_since = None;
                }
                world.lose_controller();
            }),
            // The new template fails on broker 1, so broker 0 keeps the old one through its crash.
            (
                "Restarting: broker 0 is next, but the pod of broker 1",
                |world| {
                    world.outdate([0, 2]);
                    world.pod(1).revision = "broken".into();
                    world.stop(1);
                    world.stop(0);
                },
            ),
        ],
    );
    check(
        1,
        &[("restart broker 0", |world| {
            world.outdate([0]);
            world.lose_controller();
        })],
    );
}

#[test]
fn protection_is_removed_only_on_request() {
    for installed in ["SASL_PLAINTEXT", "SSL tls.secretName=tls"] {
        let mut world = World::healthy(3);
        world.set().connection_settings = installed.into();
        world.spec.allow_downtime = true;
        world.objects_differ = true;
        assert!(world.step().contains("set config.secure to false"));

        let config = json!({"secure": false});
        world.spec.values.insert("config".into(), config);
        assert!(world.step().starts_with("update"));
    }
}

#[test]
fn another_connection_settings_restarts_all_brokers_with_consent() {
    let mut world = World::healthy(3);
    world.spec.tls.secret_name = "tls".into();
    world.spec.allow_downtime = true;
    world.objects_differ = true;
    assert!(world.step().starts_with("update"));

    world.objects_differ = false;
    world.set().connection_settings = "SSL tls.secretName=tls".into();
    world.outdate(0..3);
    assert_eq!(world.step(), "restart brokers 0, 1, 2");
}

#[test]
fn upgrade_can_be_rolled_back_until_the_feature_level_rises() {
    let mut world = World::healthy(3);
    world.spec.version = "0.3.0".into();
    world.brokers().feature_level_max = 2;
    world.outdate([1]);
    assert_eq!(world.step(), "restart broker 1");
    assert_eq!(world.status.minimum_version.as_deref(), Some("0.2.0"));

    world.pod(1).is_outdated = false;
    world.spec.raise_feature_levels = false;
    assert_eq!(world.step(), "done");
    assert_eq!(world.status.minimum_version.as_deref(), Some("0.2.0"));

    world.spec.raise_feature_levels = true;
    assert_eq!(world.step(), "raise the feature level to 2");
    world.spec.version = "0.2.0".into();
    assert!(world.step().starts_with("Rejected"));
}

#[test]
fn growth_rebalances_once_the_new_brokers_are_in_sync() {
    let mut world = World::healthy(3);
    world.spec.replicas = 4;
    assert_eq!(world.step(), "update to 4 pods and 3 voters");
    world.set().replicas = 4;
    assert_eq!(world.step(), "NotInSync: broker 3 has no pod");

    world.observed = World::healthy(4).observed;
    assert_eq!(world.step(), "rebalance the replicas");
}

#[test]
fn brokers_are_emptied_before_their_pods_go() {
    check(
        4,
        &[
            ("stop placing replicas on broker 3", |world| {
                world.spec.replicas = 3
            }),
            ("move all replicas off broker 3", |world| {
                world.spec.replicas = 3;
                world.brokers().cordoned.insert(3);
            }),
            // A dead broker cannot be cordoned, and blocks no more than the restarts.
            ("move all replicas off broker 3", |world| {
                world.spec.replicas = 3;
                world.outdate(0..3);
                world.stop(3);
            }),
            (
                "Decommissioning: cannot remove brokers: the pod of broker 0",
                |world| {
                    world.spec.replicas = 3;
                    world.stop(0);
                },
            ),
            (
                "Decommissioning: cannot remove brokers: no controller",
                |world| {
                    world.drain();
                    world.lose_controller();
                },
            ),
            ("move all replicas off broker 3", |world| {
                world.drain();
                world.brokers().partitions[0].adding.push(3);
            }),
            ("update to 3 pods", World::drain),
            ("Decommissioning: broker 3 has not stopped", |world| {
                world.drain();
                world.set().replicas = 3;
            }),
            ("delete the pod of broker 3 by force", |world| {
                world.drain();
                world.stop(3);
                world.set().replicas = 3;
                world.pod(3).is_overdue = true;
            }),
            ("delete the empty volume of broker 3", World::scale_down),
            ("unregister broker 3", |world| {
                world.scale_down();
                world.claim(3).is_terminating = true;
            }),
            // The volume of a broker that this cluster does not know may have other data.
            ("done", |world| {
                world.scale_down();
                world.brokers().fenced.clear();
            }),
            // A replica that arrived after all brings the pod back.
            ("update to 4 pods", |world| {
                world.scale_down();
                world.brokers().partitions[0].replicas.push(3);
            }),
            // The operator deletes only the volumes that it has emptied itself.
            ("done", |world| {
                world.scale_down();
                world.brokers().fenced.clear();
                world.status.decommissioned.clear();
            }),
            ("place replicas on broker 3 again", |world| {
                world.drain();
                world.spec.replicas = 4;
            }),
        ],
    );
}

#[test]
fn volumes_of_a_deleted_cluster_all_get_a_pod() {
    check(
        5,
        &[("update to 5 pods and 3 voters", |world| {
            world.spec.replicas = 3;
            world.status = ClusterStatus::default();
            world.observed.stateful_set = None;
            world.observed.pods.clear();
            world.lose_controller();
        })],
    );
}

#[test]
fn standalone_broker_stays_alone_when_its_stateful_set_is_scaled() {
    check(
        1,
        &[("update to 1 pods", |world| {
            world.set().replicas = 3;
            world.lose_controller();
        })],
    );
}

#[test]
fn voters_change_in_the_quorum_before_they_change_in_the_pods() {
    check(
        3,
        &[("update to 5 pods and 3 voters", |world| {
            world.spec.replicas = 5;
            world.spec.voters = 5;
        })],
    );
    check(
        5,
        &[
            ("add voter 3", |world| world.spec.voters = 5),
            (
                "ChangingVoters: cannot add voter 3: the pod of broker 4",
                |world| {
                    world.spec.voters = 5;
                    world.stop(4);
                },
            ),
            ("update to 5 pods and 5 voters", |world| {
                world.spec.voters = 5;
                world.five_voters();
            }),
            ("remove voter 4", |world| {
                world.status.voters = Some(5);
                world.five_voters();
                world.drain();
            }),
            ("update to 5 pods and 3 voters", |world| {
                world.status.voters = Some(5)
            }),
        ],
    );
}

#[test]
fn bound_volumes_grow() {
    check(
        3,
        &[
            ("grow the volume of broker 0", |world| {
                world.spec.storage.size = "1Ti".into()
            }),
            ("done", |world| world.spec.storage.size = "20480Mi".into()),
            ("GrowingVolumes: the volume of broker 1", |world| {
                world.claim(1).capacity_bytes = Some(GIB);
            }),
            ("NotInSync", |world| {
                world.stop(2);
                world.claim(2).requested_bytes = GIB;
                world.claim(2).capacity_bytes = None;
            }),
        ],
    );
}

#[test]
fn lost_volume_is_replaced_only_if_nothing_is_lost_with_it() {
    check(
        4,
        &[
            ("replace the lost volume of broker 2", |world| {
                world.lose_volume(2, 900)
            }),
            (
                "VolumeLost: the volume of broker 2 is lost, but its node has 900 s",
                |world| {
                    world.lose_volume(2, 899);
                },
            ),
            (
                "VolumeLost: the volume of broker 2 is lost, but its node has 900 s",
                |world| {
                    world.lose_volume(2, 900);
                    world.claim(2).uid = "the replacement".into();
                },
            ),
            (
                "VolumeLost: the volume of broker 2 is lost, but healing is disabled",
                |world| {
                    world.lose_volume(2, 900);
                    world.spec.healing.enabled = false;
                },
            ),
            (
                "VolumeLost: the volume of broker 2 is lost, but partition orders-1 has no",
                |world| {
                    world.brokers().partitions[1].isr = vec![2];
                    world.lose_volume(2, 900);
                },
            ),
            // The replica that is in sync is on another broker that is down.
            (
                "VolumeLost: the volume of broker 2 is lost, but partition orders-1 has no",
                |world| {
                    world.brokers().partitions[1].isr = vec![3];
                    world.stop(3);
                    world.lose_volume(2, 900);
                },
            ),
            (
                "VolumeLost: the volume of broker 2 is lost, but the remaining voters",
                |world| {
                    world.lose_volume(2, 900);
                    world.brokers().active_voters.remove(&0);
                },
            ),
            (
                "VolumeLost: the volume of broker 2 is lost, but the remaining voters",
                |world| {
                    world.lose_volume(2, 900);
                    world.lose_controller();
                },
            ),
            // Only the kubelet has died.
            ("NotInSync", |world| {
                world.lose_volume(2, 900);
                world.brokers().running.insert(2);
            }),
            // The operator was killed between its two deletions.
            ("replace the lost volume of broker 2", |world| {
                world.lose_volume(2, 900);
                world.claim(2).is_terminating = true;
            }),
            // Someone has deleted the claim of a running broker, which Kubernetes defers.
            ("done", |world| world.claim(2).is_terminating = true),
        ],
    );
    check(
        1,
        &[(
            "VolumeLost: the volume of broker 0 is lost, but a standalone",
            |world| {
                world.lose_volume(0, 900);
            },
        )],
    );
}

#[test]
fn delay_starts_again_when_a_node_has_returned() {
    let mut world = World::healthy(3);
    world.lose_volume(2, 3600);
    world.claim(2).is_lost = false;
    world.step();
    world.claim(2).is_lost = true;
    assert!(world.step().contains("has 900 s to return"));
}
