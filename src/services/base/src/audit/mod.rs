//! The services' audit log. Each entry is a line of JSON in the Open Cybersecurity Schema Framework
//! (OCSF) 1.3, like the entries of the broker's audit log. The numbers in fields such as
//! `class_uid` are OCSF's.
//!
//! Requests add entries to a queue, and a thread (`writer`) appends them to the file. An *event* is
//! an authentication or a denial. Anyone can cause events, so equal ones are merged, their number
//! is limited, and they are written once a second. A *change* is an operation that has modified
//! something, such as the registration of a schema. It is written at once.

mod writer;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::{Arc, Mutex};

use serde_json::{Value, json};
use tailwater_fair_share::{Priority, Usage};
use tailwater_security::escape::one_line;

use crate::connections::limit_key;
use crate::{lock, now_ms};
use writer::{AuditFile, Writer};

/// Maximum events of one category between two writes, which are a second apart, in total and from
/// one address. The addresses share the total fairly, so that a few cannot hide another's events.
const EVENTS_MAX: usize = 2000;
const EVENTS_PER_ADDRESS_MAX: usize = 500;
/// Maximum size of the unwritten changes. Further ones go to the process's log.
const CHANGE_BYTES_MAX: usize = 16 << 20;
const NAME_BYTES_MAX: usize = 256;
const CHANGED_NAME_BYTES_MAX: usize = 1024;

/// A file that records authentications, denials and changes. The default records nothing.
///
/// Clones share the file. When the last is dropped, the remaining entries are written.
#[derive(Debug, Clone, Default)]
pub struct AuditLog(Option<Arc<Writer>>);

/// The user, address and service of an audited action.
pub(crate) struct Actor<'a> {
    pub(crate) service: &'static str,
    pub(crate) user: &'a str,
    pub(crate) address: IpAddr,
}

/// The unwritten events of one category, such as `denial`. Each category has its own limit, so that
/// a flood of one kind cannot displace another.
#[derive(Debug, Default)]
struct Events {
    /// The distinct events, by their fields as JSON.
    merged: BTreeMap<String, Occurrences>,
    /// The number of distinct events from each address.
    by_address: BTreeMap<IpAddr, usize>,
    dropped: u64,
}

/// The repetitions of one event between two writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Occurrences {
    first_ms: u64,
    last_ms: u64,
    count: u64,
}

/// The entries that wait for the writer.
#[derive(Debug, Default)]
struct Queue {
    events: BTreeMap<&'static str, Events>,
    /// Complete lines.
    changes: String,
}

impl Queue {
    /// Merges an event with an equal one, or adds it. At a limit, it is only counted as dropped.
    fn add_event(
        &mut self,
        category: &'static str,
        address: IpAddr,
        fields: impl FnOnce() -> Value,
    ) {
        let events = self.events.entry(category).or_default();
        let fields = fields().to_string();
        let now = now_ms();
        if let Some(occurrences) = events.merged.get_mut(&fields) {
            occurrences.last_ms = now;
            occurrences.count += 1;
            return;
        }

        let of_address = events
            .by_address
            .get(&limit_key(address))
            .copied()
            .unwrap_or(0);
        let usage = Usage {
            limit: EVENTS_MAX,
            total: events.merged.len(),
            owned: of_address,
        };
        if usage.check(1, Priority::Normal).is_err() || of_address >= EVENTS_PER_ADDRESS_MAX {
            events.dropped += 1;
            return;
        }
        events.by_address.insert(limit_key(address), of_address + 1);
        events.merged.insert(
            fields,
            Occurrences {
                first_ms: now,
                last_ms: now,
                count: 1,
            },
        );
    }
}

/// Returns the lines of these events, and of the number that were dropped.
fn event_lines(all: BTreeMap<&'static str, Events>) -> String {
    let mut text = String::new();
    for (category, events) in all {
        let mut merged = Vec::from_iter(events.merged);
        merged.sort_by_key(|(_, occurrences)| *occurrences);
        for (
            fields,
            Occurrences {
                first_ms,
                last_ms,
                count,
            },
        ) in merged
        {
            let mut fields: Value =
                serde_json::from_str(&fields).expect("the key is serialized JSON");
            fields["start_time"] = first_ms.into();
            fields["end_time"] = last_ms.into();
            text += &line(fields, category, first_ms, count);
        }

        // Record how many events were dropped. In OCSF, activity 99 means "Other".
        if events.dropped > 0 {
            let fields = json!({
                "class_uid": 0, "class_name": "Base Event", "category_uid": 0, "activity_id": 99, "type_uid": 99,
                "status_detail": category,
            });
            text += &line(fields, "dropped", now_ms(), events.dropped);
        }
    }
    text
}

/// Adds the fields that all entries have, and returns the entry as a line.
fn line(mut fields: Value, message: &str, time_ms: u64, count: u64) -> String {
    // One number serves as both `status_id` (1 Success, 2 Failure) and `severity_id` (1
    // Informational, 2 Low).
    let (id, status) = match message {
        "authentication" | "change" => (1, "Success"),
        _ => (2, "Failure"),
    };
    fields["metadata"] = json!({
        "version": "1.3.0",
        "product": {"name": "Tailwater", "version": env!("CARGO_PKG_VERSION")},
    });
    fields["message"] = message.into();
    fields["time"] = time_ms.into();
    fields["count"] = count.into();
    fields["severity_id"] = id.into();
    fields["status_id"] = id.into();
    fields["status"] = status.into();
    one_line(&fields.to_string()) + "\n"
}

fn truncate(text: &str, bytes_max: usize) -> &str {
    &text[..text.floor_char_boundary(bytes_max)]
}

/// Returns the fields of OCSF's class Authentication.
fn logon(actor: &Actor<'_>, protocol: &str) -> Value {
    json!({
        "class_uid": 3002, "class_name": "Authentication", "category_uid": 3,
        "activity_id": 1, "activity_name": "Logon", "type_uid": 300_201,
        "auth_protocol": protocol, "user": {"name": truncate(actor.user, NAME_BYTES_MAX)},
        "service": {"name": actor.service}, "src_endpoint": {"ip": actor.address.to_string()},
    })
}

/// Returns the fields of OCSF's class API Activity. The operation's verb selects the activity.
fn api_activity(actor: &Actor<'_>, operation: &str, resource_type: &str, resource: &str) -> Value {
    let lower = operation.to_ascii_lowercase();
    let starts_with = |verbs: &[&str]| verbs.iter().any(|verb| lower.starts_with(verb));
    let (activity_id, activity) = if starts_with(&["create", "register"]) {
        (1, "Create")
    } else if starts_with(&["read", "describe", "get", "list"]) {
        (2, "Read")
    } else if starts_with(&["delete"]) {
        (4, "Delete")
    } else {
        (3, "Update")
    };

    json!({
        "class_uid": 6003, "class_name": "API Activity", "category_uid": 6,
        "activity_id": activity_id, "activity_name": activity, "type_uid": 600_300 + activity_id,
        "actor": {"user": {"name": truncate(actor.user, NAME_BYTES_MAX)}},
        "api": {"operation": operation, "service": {"name": actor.service}},
        "resources": [{"type": resource_type, "name": resource}],
        "src_endpoint": {"ip": actor.address.to_string()},
    })
}

impl AuditLog {
    /// Opens the file for appending, or creates it with mode 0600. It is rotated at 64 MiB, and
    /// reopened if another program moves it.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn open(path: &Path) -> io::Result<Self> {
        let writer = Writer::start(AuditFile::open(path)?, Arc::new(Mutex::default()))?;
        Ok(Self(Some(Arc::new(writer))))
    }

    fn event(&self, category: &'static str, actor: &Actor<'_>, fields: impl FnOnce() -> Value) {
        if let Some(writer) = &self.0 {
            lock(&writer.queue).add_event(category, actor.address, fields);
        }
    }

    pub(crate) fn authentication(&self, actor: &Actor<'_>, mechanism: &str) {
        self.event("authentication", actor, || logon(actor, mechanism));
    }

    pub(crate) fn failed_authentication(
        &self,
        actor: &Actor<'_>,
        protocol: &str,
        reason: &dyn Display,
    ) {
        self.event("failed authentication", actor, || {
            let mut fields = logon(actor, protocol);
            fields["status_detail"] = reason.to_string().into();
            fields
        });
    }

    pub(crate) fn denial(&self, actor: &Actor<'_>, operation: &str, kind: &str, name: &str) {
        self.event("denial", actor, || {
            api_activity(actor, operation, kind, truncate(name, NAME_BYTES_MAX))
        });
    }

    pub(crate) fn change(
        &self,
        actor: &Actor<'_>,
        operation: &str,
        kind: &str,
        name: &str,
        details: Value,
    ) {
        let Some(writer) = &self.0 else { return };
        let mut fields = api_activity(
            actor,
            operation,
            kind,
            truncate(name, CHANGED_NAME_BYTES_MAX),
        );

        fields["resources"][0]["data"] = details;
        let line = line(fields, "change", now_ms(), 1);

        // A change is never dropped. If the queue is full, it goes to the process's log.
        let mut queue = lock(&writer.queue);
        if queue.changes.len() + line.len() > CHANGE_BYTES_MAX {
            drop(queue);
            return writer::log_changes(&line);
        }
        queue.changes += &line;
        writer.wake();
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    const ACTOR: Actor<'static> = Actor {
        service: "registry",
        user: "alice",
        address: IpAddr::V4(std::net::Ipv4Addr::LOCALHOST),
    };

    fn entries(text: &str) -> Vec<Value> {
        text.lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    }

    #[test]
    fn writes_every_change_to_a_private_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("audit.log");
        let log = AuditLog::open(&path).unwrap();
        for version in 0..=EVENTS_PER_ADDRESS_MAX {
            log.change(
                &ACTOR,
                "DeleteSubject",
                "Subject",
                "a\n\u{2028}",
                json!({"version": version}),
            );
        }
        log.failed_authentication(&ACTOR, "PLAIN", &"rejected");
        drop(log);
        assert_eq!(
            std::fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600
        );
        let written = entries(&std::fs::read_to_string(&path).unwrap());
        let changes: Vec<_> = written
            .iter()
            .filter(|entry| entry["message"] == "change")
            .collect();
        assert_eq!(
            (changes.len(), written.len()),
            (EVENTS_PER_ADDRESS_MAX + 1, EVENTS_PER_ADDRESS_MAX + 2)
        );
        assert_eq!(
            changes[1]["resources"],
            json!([{"type": "Subject", "name": "a\n\u{2028}", "data": {"version": 1}}])
        );
        assert_eq!(changes[1]["type_uid"], 600_304);
    }

    #[test]
    fn floods_from_several_addresses_do_not_hide_the_event_of_another() {
        let mut queue = Queue::default();
        for host in 0..8 {
            for name in 0..EVENTS_PER_ADDRESS_MAX {
                queue.add_event("denial", [10, 0, 1, host].into(), || json!([host, name]));
            }
        }

        let dropped = queue.events["denial"].dropped;
        queue.add_event("denial", ACTOR.address, || json!("other address"));
        assert_eq!(queue.events["denial"].dropped, dropped);
    }

    #[test]
    fn merges_identical_events_and_counts_those_over_the_limit() {
        let mut queue = Queue::default();
        for name in (0..EVENTS_PER_ADDRESS_MAX + 7).chain([0]) {
            queue.add_event("denial", ACTOR.address, || json!({"name": name}));
        }
        queue.add_event(
            "denial",
            [10, 0, 0, 1].into(),
            || json!({"name": "other address"}),
        );
        let written = entries(&event_lines(queue.events));
        let count = |key: &str, value: Value| {
            written.iter().find(|entry| entry[key] == value).unwrap()["count"].clone()
        };
        assert_eq!(
            [
                count("name", 0.into()),
                count("name", "other address".into()),
                count("message", "dropped".into())
            ],
            [2, 1, 7]
        );
    }
}
