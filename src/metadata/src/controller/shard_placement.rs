//! Chooses the [placement](crate::Placement) of new topics on shards, handles PlaceTopic and
//! ReportShardLoad, and reacts to changes of `shard.width`.

use std::sync::Arc;

use uuid::Uuid;

use super::Controller;
use crate::config::{Overrides, SHARD_WIDTH_CONFIG, tiering};
use crate::image::is_internal_topic;
use crate::placement::balancer::BalancerContext;
use crate::request::{PlaceTopicRequest, ReportShardLoadRequest};
use crate::{MetadataError, MetadataRecord, Placement, PlacementCause, PlacementReason};
use crate::{ShardLoad, Topic};

impl Controller {
    /// Returns the record that puts a topic on the least used slot. Must be called before the topic
    /// is created, so that the topic does not count itself.
    ///
    /// Among equally used slots, the choice goes round robin. The topics of a broker with one slot
    /// thus get the values 0, 1, 2 and so on, and spread evenly after a restart with more shards.
    pub(super) fn first_placement(&mut self, id: Uuid, partitions: i32) -> MetadataRecord {
        let slots = self.state.image().slots(self.log_shards);
        let first = self.state.slot_usage(slots).least_used(self.next_first);
        self.next_first = first + 1;

        MetadataRecord::SetPlacement {
            id,
            placement: Placement {
                first,
                width: Placement::initial_width(partitions),
            },
            cause: PlacementCause::default(),
        }
    }

    /// Returns the topics whose fixed width `record` could unset. Must be called before the record
    /// is written. A cluster's per-broker values are ignored, because brokers share a placement.
    pub(super) fn fixed_width_topics(&self, record: &MetadataRecord) -> Vec<Arc<Topic>> {
        let image = self.state.image();
        let has_fixed_width = |topic: &&Arc<Topic>| topic.config.shard_width.is_some();
        match record {
            MetadataRecord::SetTopicOverrides { id, .. } => {
                Vec::from_iter(image.topic_by_id(*id).filter(has_fixed_width).cloned())
            }
            MetadataRecord::SetBrokerValues { .. } => {
                image.topics().filter(has_fixed_width).cloned().collect()
            }
            _ => Vec::new(),
        }
    }

    /// Keeps the topics whose width is no longer fixed on their current shards, so that only the
    /// shard balancer narrows them. `fixed_before` comes from [`Self::fixed_width_topics`].
    pub(super) fn keep_unset_widths(
        &mut self,
        fixed_before: &[Arc<Topic>],
        records: &mut Vec<MetadataRecord>,
    ) {
        let slots = self.state.image().slots(self.log_shards);
        for before in fixed_before {
            let placement = before.used_window(slots);
            let after = self.state.image().topic_by_id(before.id);
            let is_unset = after.is_some_and(|topic| topic.is_placed_automatically());
            if !is_unset || placement == before.placement {
                continue;
            }

            let record = MetadataRecord::SetPlacement {
                id: before.id,
                placement,
                cause: PlacementCause {
                    reason: PlacementReason::WidthUnset,
                    time_ms: 0,
                },
            };
            self.write(record, records);
        }
    }

    /// Passes a broker's loads to the shard balancer, and writes the changes that it decides.
    /// Returns their reasons.
    pub(super) fn balance_shards(
        &mut self,
        request: ReportShardLoadRequest,
        records: &mut Vec<MetadataRecord>,
    ) -> Result<Vec<PlacementReason>, MetadataError> {
        let image = self.state.image();
        let broker = request.broker;
        let log_shards = match image.cluster() {
            Some(cluster) => cluster
                .broker(broker)
                .map(|broker| broker.identity.log_shards),
            None => self.nodes.has(broker).then_some(self.log_shards),
        };
        let log_shards = log_shards.ok_or(MetadataError::BrokerIdNotRegistered(broker))?;
        if request.shards.is_empty()
            || request.shards.len() != usize::from(log_shards)
            || !request.shards.iter().all(ShardLoad::is_valid)
        {
            return Err(MetadataError::InvalidRequest(format!(
                "The load report of broker {broker} does not have one valid load for each of its \
                 {log_shards} log shards."
            )));
        }

        if !image.settings().balances_shards {
            self.shard_balancer = Arc::default();
            return Ok(Vec::new());
        }

        let context = BalancerContext {
            image,
            slots: image.slots(self.log_shards),
            now: self.cluster_time().unwrap_or(request.monotonic_time),
        };
        let balancer = Arc::make_mut(&mut self.shard_balancer);
        let changes = balancer.handle_report(broker, request.shards, context);

        for change in &changes {
            let record = MetadataRecord::SetPlacement {
                id: change.id,
                placement: change.placement,
                cause: PlacementCause {
                    reason: change.reason,
                    time_ms: request.now_ms.max(0),
                },
            };
            self.write(record, records);
        }
        Ok(changes.iter().map(|change| change.reason).collect())
    }

    /// Changes a topic's placement, if it still has the expected one.
    pub(super) fn set_placement(
        &mut self,
        request: &PlaceTopicRequest,
        records: &mut Vec<MetadataRecord>,
    ) -> Result<(), MetadataError> {
        let image = self.state.image();
        let topic = image
            .topic_by_id(request.id)
            .ok_or(MetadataError::UnknownTopicId)?;
        let reject = |fault: &str| {
            let message = format!("Topic {} cannot be placed: {fault}.", topic.name);
            Err(MetadataError::InvalidRequest(message))
        };

        if topic.is_pinned() {
            return reject("it is pinned to its shards");
        }
        if !topic.is_placed_automatically() {
            return reject("shard.width fixes its width");
        }
        let slots = image.slots(self.log_shards);
        let width = request.placement.width;
        if !(1..=slots).contains(&width) {
            return reject(&format!("the width {width} is not from 1 to {slots}"));
        }
        if !is_valid_change(request.reason) || request.now_ms < 0 {
            return reject("the reason or the time of the change is invalid");
        }

        // A request that is repeated after a lost response succeeds without another record.
        if topic.placement == request.placement {
            return Ok(());
        }
        if topic.placement != request.expected {
            return reject("its placement has changed since the request was made");
        }

        let record = MetadataRecord::SetPlacement {
            id: request.id,
            placement: request.placement,
            cause: PlacementCause {
                reason: request.reason,
                time_ms: request.now_ms,
            },
        };
        self.write(record, records);
        Ok(())
    }
}

/// Rejects a new `shard.width` on a topic that always uses all log shards, where it would have no
/// effect. `--shard-direct` is no reason to reject it, because a restart can remove that flag.
pub(super) fn check_shard_width(
    name: &str,
    old: &Overrides,
    new: &Overrides,
) -> Result<(), MetadataError> {
    let width = new.get(SHARD_WIDTH_CONFIG);
    if width.is_none() || width == old.get(SHARD_WIDTH_CONFIG) {
        return Ok(());
    }

    let kind = if is_internal_topic(name) {
        "internal"
    } else if tiering::is_diskless(new) {
        "diskless"
    } else {
        return Ok(());
    };
    Err(MetadataError::InvalidConfig(format!(
        "{SHARD_WIDTH_CONFIG} cannot be set on the {kind} topic {name}, which always uses all log \
         shards."
    )))
}

/// Returns whether an existing topic's placement can change for `reason`.
fn is_valid_change(reason: PlacementReason) -> bool {
    match reason {
        PlacementReason::Created | PlacementReason::WidthUnset => false,
        PlacementReason::Requested | PlacementReason::Narrowed { .. } => true,
        PlacementReason::Widened(saturation) | PlacementReason::Shifted(saturation) => {
            saturation.topic_percent <= saturation.load_percent && saturation.load_percent <= 100
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::config::{Alteration, BrokerSettings, ConfigChange, ConfigResource, ResourceKind};
    use crate::request::{CreateTopicsRequest, DeleteTopicsRequest};
    use crate::{CreateTopic, MetadataImage, MetadataState, Nodes, OFFSETS_TOPIC};
    use crate::{Requester, Saturation, TopicKey};

    fn controller(log_shards: u16) -> Controller {
        Controller::new(MetadataState::new(Arc::default()), 1, Nodes::one(1))
            .with_log_shards(log_shards)
    }

    fn create(
        controller: &mut Controller,
        name: &str,
        partitions: i32,
        configs: &[(&str, &str)],
    ) -> Arc<Topic> {
        let configs = configs
            .iter()
            .map(|(key, value)| ((*key).to_owned(), Some((*value).to_owned())));
        let topic = CreateTopic {
            name: name.to_owned(),
            num_partitions: partitions,
            replication_factor: 1,
            assignments: Vec::new(),
            configs: configs.collect(),
        };
        let id = Uuid::from_u128(u128::from(controller.state.version()) + 1);
        let request = CreateTopicsRequest {
            topics: vec![(topic, id)],
            validate_only: false,
            requester: Requester::Administrator,
        };
        controller.handle(request.into());
        controller.state.image().check_invariants();
        Arc::clone(controller.state.image().topic(name).unwrap())
    }

    fn delete(controller: &mut Controller, name: &str) {
        let request = DeleteTopicsRequest {
            topics: vec![TopicKey::Name(name.into())],
            requester: Requester::Administrator,
        };
        controller.handle(request.into());
    }

    /// Replaces all values of a resource, and returns the records.
    fn replace_configs(
        controller: &mut Controller,
        kind: ResourceKind,
        name: &str,
        configs: &[(&str, &str)],
    ) -> Result<Vec<MetadataRecord>, MetadataError> {
        let configs = configs
            .iter()
            .map(|(key, value)| ((*key).to_owned(), Some((*value).to_owned())));
        let change = ConfigChange {
            resource: ConfigResource {
                kind,
                name: name.to_owned(),
            },
            alteration: Alteration::Replace(configs.collect()),
        };
        let mut decision = controller.alter_configs(&[change], false, &Requester::Administrator);
        controller.state.image().check_invariants();

        let (_, result) = decision.response.remove(0);
        result.map(|()| decision.records)
    }

    fn shards_of(topic: &Topic, slots: u16, log_shards: u16) -> Vec<u16> {
        (0..topic.partitions)
            .map(|partition| topic.placed_shard(partition, slots, log_shards).0)
            .collect()
    }

    fn used_shard_count(image: &MetadataImage, log_shards: u16) -> usize {
        let topics = image.topics().filter(|topic| !topic.is_internal());
        let shards = topics.flat_map(|topic| shards_of(topic, log_shards, log_shards));
        shards.collect::<BTreeSet<_>>().len()
    }

    fn request(topic: &Topic, first: u16, width: u16) -> PlaceTopicRequest {
        PlaceTopicRequest {
            id: topic.id,
            expected: topic.placement,
            placement: Placement { first, width },
            reason: PlacementReason::Requested,
            now_ms: 7,
        }
    }

    #[test]
    fn as_many_topics_as_shards_cover_all_shards_also_after_deletions() {
        let mut controller = controller(64);
        create(&mut controller, OFFSETS_TOPIC, 50, &[]);
        for index in 0..64 {
            create(&mut controller, &format!("a{index}"), 1, &[]);
        }
        assert_eq!(used_shard_count(controller.state.image(), 64), 64);

        for index in (0..64).step_by(3) {
            delete(&mut controller, &format!("a{index}"));
        }
        for index in (0..64).step_by(3) {
            create(&mut controller, &format!("b{index}"), 1, &[]);
        }
        assert_eq!(used_shard_count(controller.state.image(), 64), 64);
    }

    #[test]
    fn topics_spread_after_a_restart_with_more_shards_or_a_restore() {
        let mut controller = controller(1);
        for index in 0..48 {
            create(&mut controller, &format!("t{index}"), 1, &[]);
        }
        let image = controller.state.image();
        assert_eq!(used_shard_count(image, 48), 48);

        let backup: Vec<_> = image
            .backup_records()
            .iter()
            .map(MetadataRecord::encode)
            .collect();
        let restored = MetadataState::from_backup(Arc::default(), &backup).unwrap();
        assert_eq!(used_shard_count(restored.image(), 48), 48);
    }

    #[test]
    fn width_follows_partitions_configuration_and_pinning() {
        let mut controller = controller(4);
        let narrow = create(&mut controller, "narrow", 4, &[]);
        assert_eq!(shards_of(&narrow, 4, 4), [0, 0, 0, 0]);
        let fixed = create(&mut controller, "fixed", 4, &[("shard.width", "2")]);
        assert_eq!(shards_of(&fixed, 4, 4), [1, 2, 1, 2]);
        let all = create(&mut controller, "all", 5, &[("shard.width", "1024")]);
        assert_eq!(shards_of(&all, 4, 4), [3, 0, 1, 2, 3]);
        assert_eq!(shards_of(&all, 4, 3), [0, 0, 1, 2, 0]);
        assert_eq!(create(&mut controller, "large", 2048, &[]).width(4), 3);
        assert_eq!(create(&mut controller, OFFSETS_TOPIC, 4, &[]).width(4), 4);

        let grown = MetadataRecord::SetPartitions {
            id: narrow.id,
            partitions: 1024,
        };
        controller.apply(&grown);
        assert_eq!(
            controller.state.image().topic("narrow").unwrap().width(4),
            2
        );

        let settings = Arc::new(BrokerSettings::default().with_pinned_topics());
        let mut direct = Controller::new(MetadataState::new(settings), 1, Nodes::one(1));
        assert_eq!(
            create(&mut direct, "t", 4, &[("shard.width", "2")]).width(4),
            4
        );
    }

    #[test]
    fn topic_keeps_its_shards_for_the_balancer_when_its_width_is_unset() {
        for (kind, name, key) in [
            (ResourceKind::Topic, "t", "shard.width"),
            (ResourceKind::Broker, "", "log.shard.width"),
        ] {
            let mut controller = controller(4);
            create(&mut controller, "t", 4, &[]);
            create(&mut controller, "single", 1, &[]);
            create(&mut controller, "fixed", 4, &[("shard.width", "2")]);
            replace_configs(&mut controller, kind, name, &[(key, "3")]).unwrap();

            // Only `t` needs a new placement, which follows the configuration's record.
            let records = replace_configs(&mut controller, kind, name, &[]).unwrap();
            let [_, placed] = &records[..] else {
                panic!("unexpected records {records:?}");
            };
            assert_eq!(
                MetadataRecord::decode(&placed.encode()).as_ref(),
                Ok(placed)
            );

            let topic = controller.state.image().topic("t").unwrap();
            assert_eq!(shards_of(topic, 4, 4), [0, 1, 2, 0], "{key}");
            assert!(topic.is_wide(), "{key}");
        }
    }

    #[test]
    fn width_of_internal_and_diskless_topics_is_rejected() {
        let mut controller = controller(4);
        create(&mut controller, OFFSETS_TOPIC, 4, &[]);
        let width = ("shard.width", "2");
        let result = replace_configs(
            &mut controller,
            ResourceKind::Topic,
            OFFSETS_TOPIC,
            &[width],
        );
        assert!(matches!(result, Err(MetadataError::InvalidConfig(_))));

        let diskless = [width, ("storage.mode", "diskless")];
        let diskless = diskless.map(|(key, value)| (key.to_owned(), value.to_owned()));
        let error = check_shard_width("t", &Overrides::new(), &diskless.into()).unwrap_err();
        assert!(
            error.to_string().contains("the diskless topic t"),
            "{error}"
        );
    }

    #[test]
    fn placement_changes_once_and_keeps_its_cause() {
        let mut controller = controller(4);
        let topic = create(&mut controller, "t", 4, &[]);
        let request = request(&topic, 3, 2);
        assert_eq!(controller.handle(request.into()).records.len(), 1);
        assert_eq!(controller.set_placement(&request, &mut Vec::new()), Ok(()));
        assert!(controller.handle(request.into()).records.is_empty());

        let image = controller.state.image();
        image.check_invariants();
        let topic = image.topic("t").unwrap();
        assert_eq!(shards_of(topic, 4, 4), [3, 0, 3, 0]);
        assert_eq!(topic.placement_cause.reason, PlacementReason::Requested);
        assert_eq!(topic.placement_cause.time_ms, 7);
    }

    #[test]
    fn invalid_placements_are_rejected() {
        let mut controller = controller(4);
        let topic = create(&mut controller, "t", 4, &[]);
        let fixed = create(&mut controller, "fixed", 4, &[("shard.width", "2")]);
        let pinned = create(&mut controller, OFFSETS_TOPIC, 4, &[]);
        let valid = request(&topic, 1, 2);
        let overload = Saturation {
            broker: 1,
            shard: 0,
            load_percent: 101,
            topic_percent: 1,
        };

        for request in [
            request(&fixed, 1, 2),
            request(&pinned, 1, 2),
            request(&topic, 1, 0),
            request(&topic, 1, 5),
            PlaceTopicRequest {
                id: Uuid::nil(),
                ..valid
            },
            PlaceTopicRequest {
                expected: Placement { first: 9, width: 1 },
                ..valid
            },
            PlaceTopicRequest {
                reason: PlacementReason::Created,
                ..valid
            },
            PlaceTopicRequest {
                reason: PlacementReason::Widened(overload),
                ..valid
            },
        ] {
            let mut records = Vec::new();
            controller
                .set_placement(&request, &mut records)
                .unwrap_err();
            assert!(records.is_empty());
        }
    }
}
