use super::*;

fn routes() -> Routes {
    Routes::parse("a/+/alarm=alarms, a/#=a,#=rest").unwrap()
}

#[test]
fn filter_needs_only_the_topics_that_can_match() {
    let topics =
        ["a/1/alarm", "a/1/#", "a", "+", "b/#"].map(|filter| routes().topics_of(filter).join(","));
    assert_eq!(topics, ["alarms", "alarms,a", "a", "a,rest", "rest"]);
}

#[test]
fn prefix_needs_only_the_topics_that_can_match() {
    let topics = ["", "a/1/al", "a/1/b", "a/#/", "ab"]
        .map(|prefix| routes().topics_with_prefix(prefix).join(","));
    assert_eq!(
        topics,
        ["alarms,a,rest", "alarms,a", "a", "alarms,a", "rest"]
    );
}

#[test]
fn key_of_another_route_is_not_a_name() {
    let routes = routes();
    assert_eq!(routes.name_of("rest", Some(b"b/1")), "b/1");
    assert_eq!(routes.name_of("rest", Some(b"a/1")), "rest");
    assert_eq!(routes.name_of("a", Some(b"\xff")), "a");
    assert_eq!(routes.name_of("alarms", None), "a/alarms/alarm");
}

#[test]
fn rejects_invalid_and_hidden_routes() {
    for text in [
        "",
        "a",
        "a#=b",
        "*=b",
        "a.*=b",
        "#/a=b",
        "a=b c",
        "#=_schemas",
        "#=a,b/#=b",
    ] {
        assert!(Routes::parse(text).is_err(), "{text}");
    }
}

/// MQTT 5, sections 4.7.1 and 4.7.3.
#[test]
fn validates_names_and_filters() {
    let longest = "a".repeat(65_535);
    let too_long = "a".repeat(65_536);
    #[rustfmt::skip]
    let rows = [
        // The text, and whether it is a name and a filter.
        ("a",       true,  true),
        ("/",       true,  true),
        ("a//b/",   true,  true),
        ("a b",     true,  true),
        ("$SYS/a",  true,  true),
        (&longest,  true,  true),
        ("#",       false, true),
        ("/#",      false, true),
        ("a/b/#",   false, true),
        ("+",       false, true),
        ("/+",      false, true),
        ("+/a/#",   false, true),
        ("a/+/+/b", false, true),
        ("",        false, false),
        ("a\0",     false, false),
        (&too_long, false, false),
        ("a#",      false, false),
        ("a/b#",    false, false),
        ("#/",      false, false),
        ("a/#/b",   false, false),
        ("#/#",     false, false),
        ("a+",      false, false),
        ("+a/b",    false, false),
        ("++",      false, false),
    ];
    for (text, is_name, is_filter) in rows {
        assert_eq!(is_valid_name(text), is_name, "{text:.20}");
        assert_eq!(is_valid_filter(text), is_filter, "{text:.20}");
    }
}

/// MQTT 5, sections 4.7.1 to 4.7.3.
#[test]
fn matches_names_level_by_level() {
    #[rustfmt::skip]
    let rows = [
        ("a/b",      "a/b",      true),
        ("a/b",      "A/b",      false),
        ("a/b",      "a/b/",     false),
        ("a/b",      "/a/b",     false),
        ("a/b",      "a",        false),
        ("a",        "ab",       false),
        ("#",        "a",        true),
        ("#",        "/",        true),
        ("a/#",      "a",        true),
        ("a/#",      "a/",       true),
        ("a/#",      "a/b/c",    true),
        ("a/#",      "ab",       false),
        ("+",        "a",        true),
        ("+",        "/a",       false),
        ("/+",       "/a",       true),
        ("+/+",      "/a",       true),
        ("+/+",      "/",        true),
        ("a/+",      "a",        false),
        ("a/+",      "a/",       true),
        ("a/+",      "a/b/c",    false),
        ("a/+/c",    "a//c",     true),
        ("a/+/#",    "a",        false),
        ("a/+/#",    "a/b",      true),
        ("#",        "$SYS",     false),
        ("+/a",      "$SYS/a",   false),
        ("$SYS/#",   "$SYS/a/b", true),
        ("$SYS/+",   "$SYS/a",   true),
        ("a/+",      "a/$b",     true),
    ];
    for (filter, name, expected) in rows {
        assert_eq!(matches(filter, name), expected, "{filter} and {name}");
    }
}

/// "Routes" in `docs/gateways.md`.
#[test]
fn first_matching_route_takes_a_name() {
    let routes = Routes::parse("a/+/alarm=alarms,a/#=a,+/b=b").unwrap();
    let rows = [
        ("a/1/alarm", Some("alarms")),
        ("a/1/alarm/2", Some("a")),
        ("a", Some("a")),
        ("a/b", Some("a")),
        ("c/b", Some("b")),
        ("$c/b", Some("b")),
        ("c", None),
    ];
    for (name, topic) in rows {
        assert_eq!(routes.topic_of(name).map(|topic| &**topic), topic, "{name}");
    }
}
