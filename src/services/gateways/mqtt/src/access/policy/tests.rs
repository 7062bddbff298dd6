use proptest::prelude::*;
use tailwater_feed::{is_valid_filter, matches};
use tailwater_security::{NamePattern, ResourceType};

use super::*;

const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));

/// Parses rules such as `allow User:* all devices/%u/#`, with an optional host at the end.
fn table(rules: &[&str]) -> RuleTable {
    let acl = |rule: &&str| {
        let words = Vec::from_iter(rule.split(' '));
        Acl {
            resource: ResourceType::Topic,
            pattern: NamePattern::Literal,
            name: format!("mqtt:{}", words[3]).into(),
            principal: words[1].into(),
            host: (*words.get(4).unwrap_or(&"*")).into(),
            operation: match words[2] {
                "publish" => Operation::Write,
                "subscribe" => Operation::Read,
                _ => Operation::All,
            },
            permission: match words[0] {
                "allow" => Permission::Allow,
                _ => Permission::Deny,
            },
        }
    };
    RuleTable::new(MqttRules {
        acls: rules.iter().map(acl).collect(),
        roles: BTreeMap::from([("pumps".to_owned(), vec!["User:pump7".to_owned()])]),
    })
}

fn policy(rules: &[&str], user: &str, client_id: &str) -> Policy {
    let grants = Grants::none(Principal::user(user).unwrap());
    Policy::new(&table(rules), Arc::new(grants), client_id, ADDRESS)
}

fn routes() -> Routes {
    Routes::parse("#=messages").unwrap()
}

fn may_publish(policy: &Policy, name: &str) -> bool {
    policy.check_publish(&routes(), name).is_ok()
}

fn may_subscribe(policy: &Policy, filter: &str) -> bool {
    policy.check_subscribe(&routes(), filter).is_ok()
}

#[test]
fn publishing_and_subscribing_have_separate_rules() {
    let rules = [
        "allow User:* publish up/%u/%c",
        "allow User:* subscribe down/%u/#",
    ];
    let policy = policy(&rules, "pump7", "main");
    assert!(may_publish(&policy, "up/pump7/main"));
    for name in ["up/pump7/other", "up/pump8/main", "down/pump7", "up/%u/%c"] {
        assert!(!may_publish(&policy, name), "{name}");
    }
    for filter in ["down/pump7", "down/pump7/#", "down/pump7/+/a"] {
        assert!(may_subscribe(&policy, filter), "{filter}");
    }
    for filter in ["#", "down/+/a", "down/#", "down/pump70", "up/pump7/main"] {
        assert!(!may_subscribe(&policy, filter), "{filter}");
    }
}

#[test]
fn a_value_that_is_not_one_level_allows_nothing_and_escapes_no_denial() {
    for value in ["+", "#", "pump7/keys", "/", "$share"] {
        let by_user = policy(&["allow User:* all %u/#"], value, "id");
        let by_id = policy(&["allow User:* all %c/#"], "user", value);
        assert!(by_user.check_connect().is_err(), "{value}");
        assert!(by_id.check_connect().is_err(), "{value}");
    }

    let rules = ["allow User:* all #", "deny User:* all a/%c/keys"];
    let policy = policy(&rules, "user", "x/y");
    assert!(!may_publish(&policy, "a/x/y/keys") && may_publish(&policy, "b"));
}

#[test]
fn a_value_is_not_expanded_again() {
    let policy = policy(&["allow User:* all devices/%u/#"], "%c", "pump7");
    assert!(!may_publish(&policy, "devices/pump7/a") && may_publish(&policy, "devices/%c/a"));
}

#[test]
fn a_denial_overrides_rules_and_grants() {
    let mut grants = Grants::none(Principal::user("backend").unwrap());
    grants.readable.push("messages".into());
    let table = table(&["deny User:* subscribe +/keys"]);
    let policy = Policy::new(&table, Arc::new(grants), "id", ADDRESS);

    assert!(may_subscribe(&policy, "#") && !may_subscribe(&policy, "a/keys"));
    assert!(policy.may_receive(&routes(), "a/b") && !policy.may_receive(&routes(), "a/keys"));
    let share = |text| policy.check_share(&Filter::parse(text).unwrap());
    assert!(share("$share/g/a/#").is_err());
    assert_eq!(share("$share/g/a/b"), Ok(false));
}

#[test]
fn an_invalid_rule_allows_nothing_or_denies_everything() {
    let allowed = policy(&["allow User:* all a/*"], "user", "id");
    let denied = policy(&["allow User:* all #", "deny User:* all a/*"], "user", "id");
    assert!(allowed.check_connect().is_err() && denied.check_connect().is_err());
}

#[test]
fn rules_apply_by_user_role_and_host() {
    let rules = [
        "allow Role:pumps all role",
        "allow User:pump8 all other",
        "allow User:* all here 10.0.0.1",
        "allow User:* all there 10.0.0.2",
    ];
    let policy = policy(&rules, "pump7", "id");
    let allowed = ["role", "other", "here", "there"].map(|name| may_publish(&policy, name));
    assert_eq!(allowed, [true, false, true, false]);
}

#[test]
fn a_share_rule_allows_only_joining() {
    let policy = policy(&["allow User:* subscribe $share/%u/#"], "pump7", "id");
    let share = |text| policy.check_share(&Filter::parse(text).unwrap());
    assert_eq!(share("$share/pump7/a"), Ok(true));
    assert_eq!(share("$share/workers/a"), Ok(false));
    assert!(!may_subscribe(&policy, "a"));
}

#[test]
fn no_rule_opens_the_system_names() {
    let policy = policy(&["allow User:* all $SYS/#", "allow User:* all #"], "a", "a");
    for name in ["$SYS", "$SYS/broker/uptime", "$other"] {
        assert!(!may_publish(&policy, name) && !policy.may_receive(&routes(), name));
    }
}

#[test]
fn a_will_needs_its_rule_until_it_is_published() {
    let rules = ["allow User:* publish devices/%u/%c"];
    let authorization = policy(&rules, "pump7", "id").will_authorization(&"messages".into());
    assert!(table(&rules).allows_will(&authorization, "id", "devices/pump7/id"));
    assert!(!table(&[]).allows_will(&authorization, "id", "devices/pump7/id"));
}

proptest! {
    #[test]
    fn a_granted_filter_matches_only_names_of_the_rule(
        rule in "[ab+$](/[ab+]){0,2}(/#)?|#",
        filter in "[ab+$](/[ab+]){0,2}(/#)?|#",
        name in "[ab$](/[ab]){0,3}",
    ) {
        prop_assert!(is_valid_filter(&rule));
        let policy = policy(&[&format!("allow User:* subscribe {rule}")], "user", "id");
        prop_assert_eq!(policy.may_receive(&routes(), &name), matches(&rule, &name));
        if may_subscribe(&policy, &filter) && matches(&filter, &name) {
            prop_assert!(matches(&rule, &name));
        }
    }
}
