//! Tests of how transactional IDs are charged to principals, and of what that admits.

use super::*;

fn act_as(harness: &mut Harness, principal: &str, priority: Priority) {
    harness.requester = Some(Owner {
        principal: principal.into(),
        priority,
    });
}

/// Initializes a transactional ID, and opens a transaction. Returns false if the memory limit
/// rejects that.
fn open(harness: &mut Harness, id: &str) -> bool {
    let request = Request::Init(Init {
        id: id.into(),
        timeout_ms: MINUTE_MS,
        expected: None,
        new_producer_id: 1,
    });
    let Reply::Initialized(Ok(producer)) = harness.call(request) else {
        panic!("the memory limit must not reject an ID");
    };

    let add = AddPartitions {
        id: id.into(),
        ..add_request(producer, &[0])
    };
    match harness.call(Request::Add(add)) {
        Reply::Added(Ok(_)) => true,
        Reply::Added(Err(TransactionError::LimitReached)) => false,
        other => panic!("{other:?}"),
    }
}

/// Lets `principal` open transactions until it is rejected. Returns their number.
fn fill(harness: &mut Harness, principal: &str, priority: Priority) -> usize {
    act_as(harness, principal, priority);
    let numbers = 0..;
    numbers
        .take_while(|number| open(harness, &format!("{principal}-{number}")))
        .count()
}

#[test]
fn greedy_users_leave_room_for_others_also_after_a_restart() {
    let mut harness = Harness::new();
    harness.budget = 100_000;
    for principal in ["a", "b", "c", "d"] {
        assert!(fill(&mut harness, principal, Priority::Normal) > 0);
    }
    let charges = harness.charges.clone();
    harness.restart();
    assert_eq!(harness.charges, charges);

    act_as(&mut harness, "a", Priority::Normal);
    assert!(!open(&mut harness, "a-more"));
    assert!(fill(&mut harness, "newcomer", Priority::Normal) > 0);
    assert!(fill(&mut harness, "admin", Priority::Reserved) > 10);

    // Finished IDs are charged to nobody.
    harness.advance(Duration::from_mins(1));
    while !harness.work.is_empty() {
        harness.write_markers();
    }
    assert_eq!(harness.charges, Charges::default());
    assert_eq!(harness.coordinator.bytes(), 0);
}

#[test]
fn partitions_are_charged_to_the_principal_that_last_initialized_the_id() {
    let mut harness = Harness::new();
    act_as(&mut harness, "admin", Priority::Reserved);
    let producer = harness.init(None).unwrap();
    harness.add(producer, &[0]).unwrap();

    // The takeover aborts the open transaction, and must be retried afterwards.
    act_as(&mut harness, "eve", Priority::Normal);
    let concurrent = Err(TransactionError::ConcurrentTransactions);
    assert_eq!(harness.init(None), concurrent);
    harness.write_markers();
    let producer = harness.init(None).unwrap();
    assert_eq!(harness.charges.held_by("admin"), 0);

    // A partition's leader adds partitions without saying for whom.
    harness.requester = None;
    harness.budget = 10_000;
    harness.add(producer, &[0]).unwrap();
    assert_eq!(harness.charges.held_by("eve"), harness.coordinator.bytes());
    let many: Vec<i32> = (0..150).collect();
    assert_eq!(
        harness.add(producer, &many),
        Err(TransactionError::LimitReached)
    );
}

#[test]
fn user_cannot_reach_the_reserve_through_an_id_of_an_administrator() {
    let mut harness = Harness::new();
    harness.budget = 10_000;
    act_as(&mut harness, "admin", Priority::Reserved);
    let producer = harness.init(None).unwrap();
    let many: Vec<i32> = (0..150).collect();
    let rejected = Err(TransactionError::LimitReached);

    act_as(&mut harness, "eve", Priority::Normal);
    assert_eq!(harness.add(producer, &many), rejected);
    harness.requester = None;
    assert_eq!(harness.add(producer, &many), rejected);

    act_as(&mut harness, "admin", Priority::Reserved);
    harness.add(producer, &many).unwrap();
}
