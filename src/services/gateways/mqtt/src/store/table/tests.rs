use std::num::NonZeroU32;

use tailwater_client::Header;
use tailwater_service::Priority;

use super::*;
use crate::session::Location;
use crate::testing::*;

const OWN: InstanceId = InstanceId(1);
const OTHER: InstanceId = InstanceId(2);

fn claim(instance: InstanceId, serial: u64) -> StateKey {
    StateKey::Claim("c".into(), instance, serial)
}

#[test]
fn claims_are_granted_in_order_and_few_may_wait() {
    let mut table = StateTable::new(OWN, StateMemory::new(0));
    for key in [claim(OTHER, 1), claim(OWN, 1)] {
        table.apply(key.with(&true), 0).unwrap();
    }
    assert_eq!(table.is_granted("c", 1, true), Ok(false));
    assert_eq!(table.is_granted("c", 2, false), Err(MqttError::TakenOver));
    table.apply(claim(OTHER, 1).tombstone(), 0).unwrap();
    table.apply(claim(OTHER, 2).with(&false), 0).unwrap();
    assert_eq!(table.is_granted("c", 1, true), Ok(true));
    assert!(table.taken_over.is_empty());
    table.apply(claim(OTHER, 3).with(&true), 0).unwrap();
    assert_eq!(
        table.taken_over,
        [Takeover {
            serial: 1,
            reason: MqttError::TakenOver
        }]
    );
    for serial in 4..=WAITING_MAX as u64 {
        assert_eq!(table.is_granted("c", 2, true), Ok(false));
        table.apply(claim(OTHER, serial).with(&true), 0).unwrap();
    }
    assert!(table.is_granted("c", 2, true).is_err());
}

#[test]
fn session_of_a_silent_instance_becomes_due_and_leaves_nothing_behind() {
    let mut table = StateTable::new(OWN, StateMemory::new(0));
    let key = StateKey::Session("c".into());
    table.apply(claim(OTHER, 1).with(&true), 0).unwrap();
    table.apply(key.with(&Session::default()), 0).unwrap();
    for _ in 0..SILENT_HEARTBEATS_MAX {
        assert_eq!(table.silent_instance(), None);
        table.apply(StateKey::Heartbeat.with(&OWN), 0).unwrap();
    }
    assert_eq!(
        (table.silent_instance(), table.due(0).count()),
        (Some(OTHER), 0)
    );
    table.apply(claim(OTHER, 1).tombstone(), 0).unwrap();
    assert_eq!(table.due(0).count(), 1);
    table.apply(key.tombstone(), 0).unwrap();
    assert!(table.entries.is_empty() && table.due.is_empty() && !table.has_claims());
    assert!(table.memory.holdings().is_empty());
}

#[test]
fn stops_at_its_own_fence_and_at_unknown_records() {
    let mut table = StateTable::new(OWN, StateMemory::new(0));
    assert!(table.apply(StateKey::Fence.with(&OTHER), 0).is_ok());
    assert!(table.apply(StateKey::Fence.with(&OWN), 0).is_err());
    assert!(table.apply(Record::new("").with_key("\x7f"), 0).is_err());
}

fn table_with(bytes_max: usize, records: impl IntoIterator<Item = Record>) -> StateTable {
    let mut table = StateTable::new(OWN, StateMemory::new(bytes_max));
    for record in records {
        table.apply(record, 0).unwrap();
    }
    table
}

/// Returns a retained message in the topic with ID 1 that takes `bytes` of a principal's quota.
fn retained(name: &str, principal: &str, bytes: usize, expiry_s: u32) -> Record {
    let mut message = Message {
        name: name.to_owned(),
        expiry_s: NonZeroU32::new(expiry_s),
        ..Message::default()
    };
    message.payload = vec![0; bytes - message.bytes()].into();
    StateKey::Retained(name.into()).with(&Retained {
        message,
        topic_id: 1,
        location: Location {
            partition: 0,
            offset: 0,
        },
        principal: principal.into(),
    })
}

/// MQTT 5, section 3.1.4, and "Stored state" in `docs/mqtt.md`. The own claim has serial number
/// 1.
#[test]
fn later_connection_takes_the_session_over() {
    let connect = |instance, serial| claim(instance, serial).with(&true);
    let janitor = |instance, serial| claim(instance, serial).with(&false);
    let release = |instance, serial| claim(instance, serial).tombstone();
    let mut deletion = connect(OTHER, 1);
    deletion.headers.push(Header {
        key: DELETION_HEADER.into(),
        value: None,
    });
    let other_client = StateKey::Claim("d".into(), OTHER, 1).with(&true);

    #[rustfmt::skip]
    let rows = [
        // The records, whether the own claim is the holder, and the reason why it must end.
        (vec![],                                                    false, None),
        (vec![connect(OWN, 1)],                                     true,  None),
        (vec![connect(OWN, 1), other_client],                       true,  None),
        (vec![connect(OWN, 1), janitor(OTHER, 1)],                  true,  None),
        (vec![connect(OWN, 1), connect(OTHER, 1)],                  true,  Some(TAKEN_OVER)),
        (vec![connect(OWN, 1), connect(OWN, 2)],                    true,  Some(TAKEN_OVER)),
        (vec![connect(OWN, 1), deletion],                           true,  Some(ADMINISTRATIVE_ACTION)),
        (vec![connect(OWN, 1), release(OTHER, 1)],                  true,  None),
        (vec![connect(OWN, 1), release(OWN, 1), connect(OTHER, 1)], false, None),
        (vec![janitor(OTHER, 1), connect(OWN, 1)],                  false, None),
        (vec![janitor(OTHER, 1), connect(OWN, 1), release(OTHER, 1)], true, None),
        (vec![connect(OTHER, 1), connect(OWN, 1), connect(OTHER, 2)], false, Some(TAKEN_OVER)),
    ];
    for (row, (records, is_holder, reason)) in rows.into_iter().enumerate() {
        let table = table_with(0, records);
        assert_eq!(table.is_granted("c", 1, true), Ok(is_holder), "row {row}");
        let ended = table
            .taken_over
            .iter()
            .find(|takeover| takeover.serial == 1);
        assert_eq!(
            ended.map(|takeover| takeover.reason.reason(0)),
            reason,
            "row {row}"
        );
    }
}

/// MQTT 5, sections 3.3.1.3 and 4.7.
#[test]
fn scan_finds_the_retained_messages_of_a_filter() {
    let names = [
        "$SYS/a", "/a", "a", "a-b", "a/", "a/b", "a/b/c", "a/c", "ab", "b", "deleted",
    ];
    let mut table = table_with(0, names.map(|name| retained(name, "", 1000, 0)));
    table
        .apply(StateKey::Retained("deleted".into()).tombstone(), 0)
        .unwrap();

    let rows = [
        ("a", "a"),
        ("a/b", "a/b"),
        ("a/bb", ""),
        ("deleted", ""),
        ("a/+", "a/ a/b a/c"),
        ("a/#", "a a/ a/b a/b/c a/c"),
        ("a/+/c", "a/b/c"),
        ("a/b/#", "a/b a/b/c"),
        ("+", "a a-b ab b"),
        ("+/a", "/a"),
        ("/#", "/a"),
        ("#", "/a a a-b a/ a/b a/b/c a/c ab b"),
        ("$SYS/#", "$SYS/a"),
    ];
    for (pattern, expected) in rows {
        let mut found = Vec::new();
        let mut after = None;
        while let Some((name, _)) = table.next_retained(pattern, after.as_deref()) {
            if tailwater_feed::matches(pattern, &name) {
                found.push(Arc::clone(&name));
            }
            after = Some(name);
        }
        assert_eq!(found.join(" "), expected, "{pattern}");
    }
}

/// MQTT 5, section 3.3.2.3.3. The message `b` is replaced with one that expires later.
#[test]
fn lists_the_retained_messages_that_have_expired() {
    let messages = [("a", 2), ("b", 1), ("forever", 0), ("b", 3)];
    let table = table_with(
        0,
        messages.map(|(name, expiry_s)| retained(name, "", 1000, expiry_s)),
    );
    let topic = TopicKey {
        name: "".into(),
        id: 1,
    };
    for (by_ms, expected) in [
        (1999, ""),
        (2000, "a"),
        (3000, "a b"),
        (u64::MAX, "a b forever"),
    ] {
        let names = Vec::from_iter(table.retained_expiring(&topic, by_ms).cloned());
        assert_eq!(names.join(" "), expected, "{by_ms}");
    }
    assert_eq!(table.memory.used_bytes(), 3000);
}

fn admits(table: &StateTable, part: Part, principal: &str, bytes: usize) -> bool {
    let reserved = table
        .memory
        .reserve(part, principal, bytes, Priority::Normal);
    reserved.is_ok()
}

#[test]
fn greedy_users_leave_room_for_a_newcomer_also_after_a_restart() {
    let mut table = table_with(4 << 20, []);
    let mut log = Vec::new();
    for user in ["a", "b", "c", "d", "e", "f", "g", "h"] {
        while admits(&table, Part::Content, user, 1000) {
            let record = retained(&log.len().to_string(), user, 1000, 0);
            log.push(record.clone());
            table.apply(record, 0).unwrap();
        }
    }

    let restarted = table_with(4 << 20, log);
    assert_eq!(restarted.memory.holdings(), table.memory.holdings());
    assert!(!admits(&restarted, Part::Content, "a", 1000));
    assert!(admits(&restarted, Part::Content, "newcomer", 10_000));
    assert!(admits(&restarted, Part::Progress, "a", 100_000));

    let reserved = restarted
        .memory
        .reserve(Part::Content, "admin", 500_000, Priority::Reserved);
    assert_eq!(reason_of(&reserved), SUCCESS);
}

#[test]
fn only_the_growth_of_an_own_retained_message_counts() {
    let table = table_with(0, [retained("a", "owner", 1000, 0)]);
    let growth = |principal, payload_bytes| {
        let message = Message {
            name: "a".to_owned(),
            payload: vec![0; payload_bytes].into(),
            retain: true,
            ..Message::default()
        };
        table.retained_growth(principal, &message)
    };

    let stored_bytes = table.retained("a").unwrap().message.payload.len();
    assert_eq!(growth("owner", stored_bytes), 0);
    assert_eq!(growth("owner", stored_bytes + 7), 7);
    assert_eq!(growth("other", stored_bytes), 1000);
    assert_eq!(growth("other", 0), 0);
}

#[test]
fn write_counts_until_it_is_applied() {
    let mut table = table_with(1 << 20, []);
    let hold = |table: &mut StateTable, offset| {
        let reserved = table
            .memory
            .reserve(Part::Content, "a", 1000, Priority::Normal);
        table.hold_until_applied(offset, Vec::from_iter(reserved.unwrap()));
    };

    hold(&mut table, 5);
    table.advance(5);
    assert_eq!(table.memory.used_bytes(), 1000);
    table.advance(6);
    assert_eq!(table.memory.used_bytes(), 0);

    // The table can have a record before its writer learns the offset.
    hold(&mut table, 5);
    assert_eq!(table.memory.used_bytes(), 0);
}

/// MQTT 5, section 4.8.2: a shared subscription ends when no session has it.
#[test]
fn share_is_due_for_deletion_only_without_sessions() {
    let shared = subscription("$share/g/a", 1);
    let group = shared.filter.group_id();
    let name = share_name(&group);
    let share = Share {
        group,
        starts: BTreeMap::new(),
        principal: "".into(),
    };
    let subscribed = Session {
        subscriptions: [shared].into_iter().collect(),
        ..Session::default()
    };
    let key = |client_id: &str| StateKey::Session(client_id.into());

    // Each record, and whether the share has sessions after it.
    let rows = [
        (StateKey::Share(Arc::clone(&name)).with(&share), false),
        (key("c").with(&subscribed), true),
        (key("c").with(&subscribed), true),
        (key("d").with(&subscribed), true),
        (key("c").tombstone(), true),
        (key("d").with(&Session::default()), false),
    ];
    let mut table = StateTable::new(OWN, StateMemory::new(0));
    for (row, (record, has_sessions)) in rows.into_iter().enumerate() {
        table.apply(record, 0).unwrap();
        assert_eq!(
            table.share(&name).unwrap().has_sessions,
            has_sessions,
            "row {row}"
        );
        let is_due = |now_ms| table.due(now_ms).any(|due| *due == name);
        assert!(!is_due(SHARE_LINGER_MS - 1), "row {row}");
        assert_eq!(is_due(SHARE_LINGER_MS), !has_sessions, "row {row}");
    }
}
