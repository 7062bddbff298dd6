//! Formats the lines of the audit log as JSON, in the Open Cybersecurity Schema Framework (OCSF
//! 1.3).
//!
//! [`event`] formats an authentication or an authorization decision, [`change`] the effect of an
//! administrative request, and [`dropped`] a count of lost events. Each line is merged from several
//! JSON objects.
//!
//! The numbers are OCSF's. The classes (`class_uid`) are 3002 (Authentication), 6003 (API Activity)
//! and 0 (Base Event). Each class numbers its activities, with 99 for "Other", and `type_uid` is
//! `class_uid * 100 + activity_id`.

use std::net::IpAddr;

use serde_json::{Value, json};
use tailwater_security::escape::one_line;
use tailwater_security::{Operation, ResourceType};
use tailwater_shards::wall_clock_ms;
use tailwater_wire::ApiKey;

use super::change::{AffectedResource, ChangeRecord, Text};
use super::events::{Action, Category, Entry, Event};

/// An OCSF `status_id` and its name.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Status {
    id: u8,
    name: &'static str,
}

const UNKNOWN: Status = Status {
    id: 0,
    name: "Unknown",
};
const SUCCESS: Status = Status {
    id: 1,
    name: "Success",
};
const FAILURE: Status = Status {
    id: 2,
    name: "Failure",
};

/// OCSF's `severity_id` values.
const INFORMATIONAL: u8 = 1;
const LOW: u8 = 2;

/// Returns the audit log line for an authentication or an authorization decision.
pub(super) fn event(entry: &Entry) -> String {
    let event = entry.event();
    let status = if event.succeeded { SUCCESS } else { FAILURE };
    let common = common(event.category().name(), status, entry.first_ms, entry.count);
    let times = json!({"start_time": entry.first_ms, "end_time": entry.last_ms});

    let fields = match event.action {
        Action::Authenticate(mechanism, reason) => {
            let mut user = json!({"name": event.user});
            if !event.name.is_empty() {
                user = merge([user, json!({"credential_uid": event.name})]);
            }
            let logon = json!({
                "class_uid": 3002, "class_name": "Authentication", "category_uid": 3,
                "activity_id": 1, "activity_name": "Logon", "type_uid": 300_201,
                "auth_protocol": mechanism, "user": user,
            });
            merge([
                logon,
                reason.map(|reason| json!({"status_detail": reason})).into(),
            ])
        }
        Action::Authorize(api, operation, resource) => {
            authorization(&event, kafka_api(api), operation, resource)
        }
        Action::AuthorizeAdminApi(operation) => {
            let api = json!({"operation": "GET", "service": {"name": "admin"}});
            authorization(&event, api, operation, ResourceType::Cluster)
        }
    };
    line(&merge([common, times, source(event.host), fields]))
}

/// Returns the fields that describe an authorization decision for a request to `api`.
fn authorization(
    event: &Event<'_>,
    api: Value,
    operation: Operation,
    resource: ResourceType,
) -> Value {
    merge([
        api_activity(api, operation, event.user),
        json!({
            "resources": [{"type": resource.name(), "name": event.name}],
            "unmapped": {"acl_operation": operation.name()},
        }),
    ])
}

/// Returns the value of the field `api` for a Kafka request.
fn kafka_api(api: ApiKey) -> Value {
    json!({"operation": api.name(), "service": {"name": "kafka"}})
}

/// Returns the audit log line for an administrative change.
pub(super) fn change(record: &ChangeRecord) -> String {
    let status = if record.is_certain { SUCCESS } else { UNKNOWN };
    let change = &record.change;
    let user = Text::new(record.principal.name());
    let AffectedResource { kind, name } = change.resource();
    let parts = [
        common("change", status, record.time_ms, 1),
        source(record.host),
        api_activity(kafka_api(record.api), change.operation(), user.as_str()),
        json!({"resources": [{"type": kind, "name": name, "data": change.details()}]}),
    ];
    line(&merge(parts))
}

/// Returns the API's name if this audit log line records an administrative change. File rotation
/// uses the name to archive old changes by API.
pub(super) fn api_of_change(line: &str) -> Option<&str> {
    // A client cannot forge the two substrings searched for here: inside a JSON string their quotes
    // would be escaped.
    let (_, rest) = line.split_once(r#""api":{"operation":""#)?;
    let (api, _) = rest.split_once('"')?;

    // The name becomes part of a file name, so accept only letters and digits.
    let is_name = api.bytes().all(|byte| byte.is_ascii_alphanumeric());
    (is_name && line.contains(r#""message":"change""#)).then_some(api)
}

/// Returns the audit log line that reports how many events of a category were dropped for exceeding
/// its limit.
pub(super) fn dropped(category: Category, count: u64) -> String {
    let fields = json!({
        "class_uid": 0, "class_name": "Base Event", "category_uid": 0, "activity_id": 99, "type_uid": 99,
        "status_detail": category.name(),
    });
    merge([common("dropped", FAILURE, wall_clock_ms(), count), fields]).to_string()
}

/// Serializes an audit log entry, also escaping the line separators and terminal control characters
/// that JSON leaves unescaped.
fn line(entry: &Value) -> String {
    one_line(&entry.to_string())
}

/// Returns the fields that every line has.
fn common(message: &str, status: Status, time_ms: i64, count: u64) -> Value {
    json!({
        "metadata": {
            "version": "1.3.0",
            "product": {"name": "Tailwater", "version": env!("CARGO_PKG_VERSION")},
        },
        "message": message,
        "time": time_ms,
        "count": count,
        "severity_id": if status == SUCCESS { INFORMATIONAL } else { LOW },
        "status_id": status.id,
        "status": status.name,
    })
}

fn source(host: IpAddr) -> Value {
    json!({"src_endpoint": {"ip": host.to_canonical().to_string()}})
}

/// Returns the fields of the class API Activity.
fn api_activity(api: Value, operation: Operation, user: &str) -> Value {
    let (activity_id, activity) = match operation {
        Operation::Create | Operation::CreateTokens => (1, "Create"),
        Operation::Read
        | Operation::Describe
        | Operation::DescribeConfigs
        | Operation::DescribeTokens => (2, "Read"),
        Operation::Delete => (4, "Delete"),
        _ => (3, "Update"),
    };
    json!({
        "class_uid": 6003, "class_name": "API Activity", "category_uid": 6,
        "activity_id": activity_id, "activity_name": activity, "type_uid": 600_300 + activity_id,
        "actor": {"user": {"name": user}},
        "api": api,
    })
}

/// Combines the fields of objects, ignoring other values.
fn merge<const N: usize>(objects: [Value; N]) -> Value {
    let fields = objects.into_iter().filter_map(|object| match object {
        Value::Object(fields) => Some(fields),
        _ => None,
    });
    Value::Object(fields.flatten().collect())
}
