//! The limits and failure cases of the audit log. `tests/system/security/test_audit.py` checks its
//! ordinary contents.

use std::net::Ipv4Addr;

use futures_util::FutureExt as _;
use serde_json::Value;
use tailwater_security::{Operation, Principal, ResourceType};
use tailwater_shards::sim::Simulation;
use tailwater_wire::ApiKey;
use tailwater_wire::messages::delete_acls_request::DeleteAclsFilter;
use tailwater_wire::messages::delete_acls_response::DeleteAclsFilterResult;
use tailwater_wire::messages::{DeleteAclsRequest, DeleteAclsResponse};

use super::change::Text;
use super::*;
use crate::constants::{AUDIT_FAILURES_MAX, AUDIT_FAILURES_PER_CLIENT_MAX, AUDIT_SUCCESSES_MAX};

fn audit() -> Audit {
    Audit::new(Arc::new(AuditSink::Topic("unused".to_owned())))
}

fn authorize(audit: &Audit, user: &str, operation: Operation, name: &str, succeeded: bool) {
    audit.record(&Event {
        user,
        host: Ipv4Addr::LOCALHOST.into(),
        action: Action::Authorize(ApiKey::Metadata, operation, ResourceType::Topic),
        name,
        succeeded,
    });
}

fn delete_topic(audit: &Audit, name: &str) {
    audit.push_change(ChangeRecord {
        time_ms: 0,
        principal: Principal::user(name).unwrap(),
        host: Ipv4Addr::LOCALHOST.into(),
        api: ApiKey::DeleteTopics,
        is_certain: true,
        change: Change::DeleteTopic(Text::new(name)),
    });
}

async fn flushed(audit: &Audit) -> Vec<String> {
    let written = RefCell::new(Vec::new());
    let write = async |lines: Vec<String>| {
        written.borrow_mut().extend(lines);
        Ok(())
    };
    audit.flush(&write, |_| true).await;
    written.into_inner()
}

#[test]
fn floods_are_limited_by_category_and_client_and_displace_no_change() {
    let lines = Simulation::new(1).run(async {
        let audit = audit();
        for n in 0..AUDIT_SUCCESSES_MAX + 7 {
            authorize(&audit, "mallory", Operation::Read, &n.to_string(), true);
            authorize(&audit, "mallory", Operation::Read, &n.to_string(), false);
        }
        for n in 0..AUDIT_FAILURES_MAX {
            authorize(&audit, &n.to_string(), Operation::Write, "t", false);
        }
        (0..=AUDIT_CHANGES_MAX).for_each(|n| delete_topic(&audit, &n.to_string()));
        flushed(&audit).await
    });
    let marked = lines
        .iter()
        .filter(|line| ocsf::api_of_change(line).is_some());
    assert_eq!(marked.count(), AUDIT_CHANGES_MAX + 1);
    let lines: Vec<Value> = lines.iter().map(|line| line.parse().unwrap()).collect();
    let of = |message: &'static str| lines.iter().filter(move |line| line["message"] == message);
    assert_eq!(of("access").count(), AUDIT_SUCCESSES_MAX);
    assert_eq!(of("denial").count(), AUDIT_FAILURES_MAX);
    let flooded = of("denial").filter(|line| line["actor"]["user"]["name"] == "mallory");
    assert_eq!(flooded.count(), AUDIT_FAILURES_PER_CLIENT_MAX);
    let dropped: Vec<_> = of("dropped").map(|line| &line["count"]).collect();
    assert_eq!(dropped, [AUDIT_SUCCESSES_MAX + 7, 7]);
}

#[test]
fn entries_are_bounded_in_bytes_and_equal_events_are_merged() {
    let lines = Simulation::new(1).run(async {
        let audit = audit();
        let long = "\u{1}".repeat(100_000);
        authorize(&audit, &long, Operation::Read, &long, false);
        authorize(&audit, &long, Operation::Read, &long, false);
        delete_topic(&audit, &long);
        flushed(&audit).await
    });
    assert!(lines.iter().all(|line| line.len() < 16 * 1024));
    assert!(lines.len() == 2 && lines[1].contains(r#""count":2"#));
}

#[test]
fn a_stalled_sink_applies_backpressure_and_loses_no_change() {
    Simulation::new(1).run(async {
        let audit = audit();
        (0..AUDIT_CHANGES_MAX).for_each(|_| delete_topic(&audit, "t"));
        let stalled = async |_| std::future::pending().await;
        assert!(audit.flush(&stalled, |_| true).now_or_never().is_none());
        let mut has_capacity = Box::pin(audit.wait_until(|audit| !audit.is_full()));
        assert!((&mut has_capacity).now_or_never().is_none());
        assert_eq!(flushed(&audit).await.len(), AUDIT_CHANGES_MAX);
        has_capacity.await;
    });
}

#[test]
fn a_failed_write_is_retried_and_never_blocks_administration() {
    Simulation::new(1).run(async {
        let audit = audit();
        let broken = async |_| Err(sink::SinkError::MissingTopic("audit".to_owned()));
        delete_topic(&audit, "t");
        audit.flush(&broken, |_| true).await;
        assert_eq!(flushed(&audit).await.len(), 1);
        (0..2 * AUDIT_CHANGES_MAX).for_each(|_| delete_topic(&audit, "t"));
        audit.flush(&broken, |_| true).await;
        assert!(!audit.is_full());
    });
}

#[test]
fn a_name_cannot_break_its_line_or_pass_for_a_change() {
    let name = "\n\u{85}\u{2028}\u{9b}\"message\":\"change\"".to_owned();
    let user = name.clone();
    let lines = Simulation::new(1).run(async move {
        let audit = audit();
        authorize(&audit, &user, Operation::Read, "t", false);
        flushed(&audit).await
    });
    assert!(lines[0].is_ascii() && ocsf::api_of_change(&lines[0]).is_none());
    assert_eq!(
        lines[0].parse::<Value>().unwrap()["actor"]["user"]["name"],
        name
    );
}

#[test]
fn secret_config_values_are_hidden() {
    for key in [
        "listener.name.a.ssl.key.password",
        "listener.name.a.plain.sasl.jaas.config",
    ] {
        assert_eq!(Text::config_value(key, "hunter2").as_str(), "[hidden]");
    }
    assert_eq!(Text::config_value("retention.ms", "1").as_str(), "1");
}

#[test]
fn timed_out_delete_acls_records_its_filter() {
    let filter = DeleteAclsFilter::default().with_principal_filter(Some("User:alice".into()));
    let request = DeleteAclsRequest::default().with_filters(vec![filter]);
    let timed_out = DeleteAclsFilterResult::default().with_error_code(REQUEST_TIMED_OUT);
    let response = DeleteAclsResponse::default().with_filter_results(vec![timed_out]);
    let changes: Vec<_> = recorder::acl_deletions(&request, &response).collect();
    let [recorder::AclDeletion { error_code, change }] = &changes[..] else {
        panic!("{changes:?}");
    };
    assert!(may_have_changed(*error_code));
    assert_eq!(change.operation(), Operation::Delete);
    assert_eq!(change.details()["filter"]["principal"], "User:alice");
}
