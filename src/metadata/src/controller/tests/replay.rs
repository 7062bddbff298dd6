//! Tests of metadata replay and producer ID allocation.

use super::*;

#[test]
fn producer_id_blocks_do_not_overlap() {
    let mut world = World::new();
    let decision = world.controller.allocate_producer_ids();
    let first = world.take(decision).unwrap();
    let decision = world.controller.allocate_producer_ids();
    assert_eq!(world.take(decision), Ok(first + PRODUCER_ID_BLOCK));
}

#[test]
fn producer_ids_are_not_reused_after_lost_allocation() {
    let granted = |generation| {
        let settings = Arc::new(BrokerSettings::default());
        let state = MetadataState::new(settings);
        let mut controller = Controller::new(state, generation, Nodes::one(NODE));
        controller.allocate_producer_ids().response.unwrap()
    };
    assert!(granted(1) + PRODUCER_ID_BLOCK <= granted(2));
}

#[test]
fn replay_from_log_snapshot_or_both_gives_same_state() {
    let mut world = World::new();
    world.create(&[topic("a"), topic("b"), topic("c")]);
    world.delete(&[TopicKey::Name("b".into())]);
    world
        .alter(of_topic("a"), &[("retention.ms", 0, Some("5"))])
        .unwrap();
    world
        .alter(of_broker(""), &[("log.retention.ms", 0, Some("3000"))])
        .unwrap();
    let half = world.controller.state().snapshot();
    let logged_by_half = world.logged.len();
    world.increase("c", 4, None).unwrap();
    world.create_one(topic("b")).unwrap();
    let decision = world.controller.allocate_producer_ids();
    world.take(decision).unwrap();
    let entries: Vec<_> = world.logged.iter().map(MetadataRecord::encode).collect();
    let whole = world.controller.state().snapshot();
    let settings = Arc::new(BrokerSettings::default());
    let replayed = [
        MetadataState::replay(settings.clone(), None, &entries),
        MetadataState::replay(settings.clone(), Some(&half), &entries[logged_by_half..]),
        MetadataState::replay(settings.clone(), Some(&whole), Vec::<Vec<u8>>::new()),
    ];
    for state in replayed {
        let state = state.unwrap();
        state.image().check_invariants();
        assert_eq!(state.snapshot(), whole);
        assert_eq!(state.image().topic("a").unwrap().config.retention_ms, 5);
        assert_eq!(state.image().topic("b").unwrap().config.retention_ms, 3000);
    }
    for end in 0..whole.len() {
        MetadataState::replay(settings.clone(), Some(&whole[..end]), Vec::<Vec<u8>>::new())
            .unwrap_err();
    }
}

#[test]
fn alter_configs_with_null_value_is_invalid_request() {
    let mut world = World::new();
    world.create_one(topic("t")).unwrap();
    let replacement = ConfigChange {
        resource: of_topic("t"),
        alteration: Alteration::Replace(vec![("segment.ms".to_owned(), None)]),
    };
    let decision = world
        .controller
        .alter_configs(&[replacement], false, &Requester::Administrator);
    let rejected = world.take(decision).remove(0).1.unwrap_err();
    assert!(
        matches!(rejected, MetadataError::InvalidRequest(_)),
        "{rejected}"
    );
}
