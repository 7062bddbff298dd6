use super::*;
use crate::testing::*;

#[test]
fn packet_ids_wrap_around_and_skip_those_in_use() {
    let mut session = Session {
        last_packet_id: u16::MAX,
        ..Session::default()
    };
    session.in_flight.push_back(InFlight {
        id: NonZeroU16::MIN,
        delivery: None,
        is_sent: true,
    });
    assert_eq!(session.next_packet_id(|id| id.get() == 2).get(), 3);
}

#[test]
fn will_is_due_after_its_delay_or_at_the_end_of_the_session() {
    for (delay_s, expiry_s) in [(2, 5), (5, 2)] {
        let will = Some(Box::new(Will {
            authorization: crate::access::WillAuthorization::granted(),
            message: Message::default(),
            delay_s,
        }));
        let mut session = Session {
            will,
            expiry_s,
            ..Session::default()
        };
        for now_ms in [1000, 2999] {
            let settled = session.settle(now_ms);
            assert!(settled.will.is_none() && !settled.has_expired);
        }
        assert_eq!(session.due_ms(), 3000);
        let settled = session.settle(3000);
        assert_eq!(settled.will.unwrap().timestamp_ms, 3000);
        assert_eq!(settled.has_expired, expiry_s == 2);
    }
}

/// MQTT 5, section 4.8.2.
#[test]
fn parses_shared_filters() {
    #[rustfmt::skip]
    let rows = [
        // The text, and whether it is shared with its pattern.
        ("a/+",               Some((false, "a/+"))),
        ("$share",            Some((false, "$share"))),
        ("$shared/g/a",       Some((false, "$shared/g/a"))),
        ("$share/g/a/#",      Some((true, "a/#"))),
        ("$share/g//a",       Some((true, "/a"))),
        ("$share/g/$share/h", Some((true, "$share/h"))),
        ("$share/",           None),
        ("$share/g",          None),
        ("$share/g/",         None),
        ("$share//a",         None),
        ("$share/+/a",        None),
        ("$share/g#/a",       None),
        ("$share/g/a#",       None),
    ];
    for (text, expected) in rows {
        let parsed = Filter::parse(text).ok();
        let parts = parsed
            .as_ref()
            .map(|filter| (filter.is_shared(), filter.pattern()));
        assert_eq!(parts, expected, "{text}");
    }
}

/// MQTT 5, section 4.8.2: the share name and the filter together identify a shared subscription.
#[test]
fn share_group_depends_on_name_and_pattern() {
    let group = filter("$share/g/a").group_id();
    assert!(group.starts_with("tailwater-mqtt.g."));
    assert_ne!(group, filter("$share/g/b").group_id());
    assert_ne!(group, filter("$share/h/a").group_id());
}

/// MQTT 5, sections 4.3.2, 4.3.3 and 4.6. Exchange 1 has QoS 1, and 2 and 3 have QoS 2.
#[test]
fn acknowledgements_advance_only_their_own_step() {
    use Awaited::{Puback, Pubcomp, Pubrec};
    type Packets = &'static [(Awaited, u16, bool)];
    #[rustfmt::skip]
    let rows: &[(Packets, &str)] = &[
        // Each packet with its ID and whether it is expected, and what a reconnection then repeats.
        (&[],                                        "PUBLISH 1, PUBLISH 2, PUBLISH 3"),
        (&[(Puback, 1, true)],                       "PUBLISH 2, PUBLISH 3"),
        (&[(Puback, 1, true), (Puback, 1, false)],   "PUBLISH 2, PUBLISH 3"),
        (&[(Puback, 2, false)],                      "PUBLISH 1, PUBLISH 2, PUBLISH 3"),
        (&[(Puback, 9, false)],                      "PUBLISH 1, PUBLISH 2, PUBLISH 3"),
        (&[(Pubrec, 1, false)],                      "PUBLISH 1, PUBLISH 2, PUBLISH 3"),
        (&[(Pubrec, 9, false)],                      "PUBLISH 1, PUBLISH 2, PUBLISH 3"),
        (&[(Pubcomp, 1, false)],                     "PUBLISH 1, PUBLISH 2, PUBLISH 3"),
        (&[(Pubcomp, 2, false)],                     "PUBLISH 1, PUBLISH 2, PUBLISH 3"),
        (&[(Pubrec, 2, true)],                       "PUBLISH 1, PUBLISH 3, PUBREL 2"),
        (&[(Pubrec, 2, true), (Pubrec, 2, true)],    "PUBLISH 1, PUBLISH 3, PUBREL 2"),
        (&[(Pubrec, 2, true), (Puback, 2, false)],   "PUBLISH 1, PUBLISH 3, PUBREL 2"),
        (&[(Pubrec, 3, true), (Pubrec, 2, true)],    "PUBLISH 1, PUBREL 3, PUBREL 2"),
        (&[(Pubrec, 2, true), (Pubcomp, 2, true)],   "PUBLISH 1, PUBLISH 3"),
        (&[(Pubrec, 2, true), (Pubcomp, 2, true), (Pubrec, 2, false)], "PUBLISH 1, PUBLISH 3"),
    ];
    for &(packets, expected) in rows {
        let mut session = Session::default();
        session
            .in_flight
            .extend([published(1, 1, 0), published(2, 2, 1), published(3, 2, 2)]);
        for &(packet, number, is_expected) in packets {
            let is_known = match packet {
                Pubrec => session.release(id(number)),
                Puback | Pubcomp => session.complete(id(number), packet),
            };
            assert_eq!(is_known, is_expected, "{packets:?}");
        }

        let repeated = session
            .in_flight
            .iter()
            .map(|exchange| match exchange.delivery {
                Some(_) => format!("PUBLISH {}", exchange.id),
                None => format!("PUBREL {}", exchange.id),
            });
        assert_eq!(Vec::from_iter(repeated).join(", "), expected, "{packets:?}");
    }
}

/// MQTT 5, sections 3.1.2.11.2 and 3.1.3.2.2.
#[test]
fn settles_the_will_and_the_expiry() {
    #[rustfmt::skip]
    let rows = [
        // The will's delay, the expiry, the time since the disconnection, and whether each is due.
        (None,           0,        0,             false, true),
        (None,           5,        4_999,         false, false),
        (None,           5,        5_000,         false, true),
        (None,           u32::MAX, 3_000_000_000, false, false),
        (Some(0),        0,        0,             true,  true),
        (Some(0),        5,        0,             true,  false),
        (Some(9),        0,        0,             true,  true),
        (Some(5),        5,        4_999,         false, false),
        (Some(5),        5,        5_000,         true,  true),
        (Some(2),        5,        9_000,         true,  true),
        (Some(u32::MAX), u32::MAX, 3_000_000_000, false, false),
        // Another gateway's clock may be behind.
        (Some(1),        5,        -2_000,        false, false),
    ];
    for row in rows {
        let (delay_s, expiry_s, elapsed_ms, is_will_due, has_expired) = row;
        let will = delay_s.map(|delay_s| {
            Box::new(Will {
                authorization: crate::access::WillAuthorization::granted(),
                message: Message::default(),
                delay_s,
            })
        });
        let mut session = Session {
            will,
            expiry_s,
            disconnected_ms: Some(10_000),
            ..Session::default()
        };
        let now_ms = 10_000_u64.saturating_add_signed(elapsed_ms);
        assert_eq!(
            session.is_due(now_ms),
            is_will_due || has_expired,
            "{row:?}"
        );

        let settled = session.settle(now_ms);
        assert_eq!(settled.will.is_some(), is_will_due, "{row:?}");
        assert_eq!(settled.has_expired, has_expired, "{row:?}");
        assert_eq!(
            session.settle(now_ms).will,
            None,
            "a will is published once"
        );
    }
}

/// Returns a session in one topic. Each subscription's identifier is its position, from 1 on.
fn session_with(subscriptions: Vec<Subscription>) -> Session {
    let mut session = Session::default();
    session.topics.push(TopicProgress::default());
    for (number, subscription) in (1..).zip(subscriptions) {
        session.subscribe(Subscription {
            id: NonZeroU32::new(number),
            ..subscription
        });
    }
    session
}

/// Selects a message named `a/b` in partition 0.
fn select(
    session: &Session,
    offset: i64,
    qos: u8,
    retain: bool,
    is_own: bool,
) -> Option<SendOptions> {
    let message = Message {
        name: "a/b".to_owned(),
        qos,
        retain,
        ..Message::default()
    };
    session.select(
        0,
        Location {
            partition: 0,
            offset,
        },
        &message,
        is_own,
    )
}

/// MQTT 5, sections 3.3.4 and 3.8.4.
#[test]
fn sends_one_copy_with_the_highest_granted_qos() {
    #[rustfmt::skip]
    let rows = [
        // The subscriptions, the message's QoS, and the QoS and subscription identifiers sent.
        (vec![],                                2, None),
        (vec![("a/c", 2)],                      2, None),
        (vec![("$share/g/a/b", 1)],             2, None),
        (vec![("a/b", 0)],                      2, Some((0, vec![1]))),
        (vec![("a/b", 1)],                      2, Some((1, vec![1]))),
        (vec![("a/b", 2)],                      2, Some((2, vec![1]))),
        (vec![("a/b", 2)],                      1, Some((1, vec![1]))),
        (vec![("a/b", 2)],                      0, Some((0, vec![1]))),
        (vec![("a/+", 0), ("#", 2)],            2, Some((2, vec![1, 2]))),
        (vec![("a/+", 2), ("#", 0)],            1, Some((1, vec![1, 2]))),
        (vec![("a/+", 0), ("b", 2), ("#", 1)],  2, Some((1, vec![1, 3]))),
        (vec![("a/b", 0), ("$share/g/#", 1)],   2, Some((0, vec![1]))),
        // The same filter replaces the earlier subscription.
        (vec![("a/b", 2), ("a/b", 0)],          2, Some((0, vec![2]))),
    ];
    for (filters, qos, expected) in rows {
        let subscriptions = filters.iter().map(|(text, qos)| subscription(text, *qos));
        let options = select(&session_with(subscriptions.collect()), 0, qos, false, false);
        let sent = options.map(|options| {
            let ids = options.subscription_ids.iter().map(|id| id.get());
            (options.qos, Vec::from_iter(ids))
        });
        assert_eq!(sent, expected, "{filters:?}");
    }
}

/// MQTT 5, sections 3.3.1.3 and 3.8.3.1.
#[test]
fn applies_no_local_and_retain_as_published() {
    #[rustfmt::skip]
    let rows = [
        // No Local, Retain As Published, whether the message is own and retained, and RETAIN as
        // sent.
        (false, false, true,  false, Some(false)),
        (true,  false, true,  false, None),
        (true,  false, false, false, Some(false)),
        (false, false, false, true,  Some(false)),
        (false, true,  false, true,  Some(true)),
        (false, true,  false, false, Some(false)),
        (true,  true,  true,  true,  None),
    ];
    for row in rows {
        let (no_local, retain_as_published, is_own, retain, expected) = row;
        let session = session_with(vec![Subscription {
            no_local,
            retain_as_published,
            ..subscription("a/b", 1)
        }]);
        let options = select(&session, 0, 1, retain, is_own);
        assert_eq!(options.map(|options| options.retain), expected, "{row:?}");
        assert_eq!(session.signing_key.is_some(), no_local, "{row:?}");
    }
}

/// "Reading" in `docs/gateways.md`. An open transaction holds offsets 5 to 7 back during SUBSCRIBE.
#[test]
fn new_subscription_skips_older_messages() {
    let mut session = session_with(vec![subscription("a/b", 1)]);
    session.topics[0]
        .starts
        .push((filter("a/b"), Offsets(vec![5])));
    session.topics[0]
        .unretained_starts
        .push((filter("a/b"), Offsets(vec![8])));
    let rows = [
        (4, false, false),
        (4, true, false),
        (5, false, false),
        (5, true, true),
        (7, false, false),
        (8, false, true),
    ];
    for (offset, retain, is_sent) in rows {
        let options = select(&session, offset, 1, retain, false);
        assert_eq!(
            options.is_some(),
            is_sent,
            "offset {offset}, RETAIN {retain}"
        );
    }

    // The starting offsets belong to one filter.
    session.subscribe(subscription("#", 0));
    assert_eq!(select(&session, 4, 1, false, false).unwrap().qos, 0);
}

/// MQTT 5, section 3.10.4: filters are compared character by character.
#[test]
fn unsubscribes_only_an_identical_filter() {
    for (text, existed) in [
        ("a/+", true),
        ("a/b", false),
        ("#", false),
        ("$share/g/a/+", false),
    ] {
        let mut session = session_with(vec![subscription("a/+", 1)]);
        let progress = &mut session.topics[0];
        progress.starts.push((filter("a/+"), Offsets::default()));
        progress
            .unretained_starts
            .push((filter("a/+"), Offsets::default()));
        progress.scans.push_back(RetainedScan {
            filter: filter("a/+"),
            at: Offsets::default(),
            after: None,
        });

        assert_eq!(session.unsubscribe(&filter(text)), existed, "{text}");
        assert_eq!(session.subscriptions.len() == 0, existed, "{text}");
        assert_eq!(session.pending_bytes() == 0, existed, "{text}");
    }
}
