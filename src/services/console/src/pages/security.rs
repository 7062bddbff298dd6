//! The console's security page, with one tab each for SCRAM users, ACLs and client quotas. Each tab
//! lists what the broker reports, and has the forms that change it.

use std::collections::BTreeMap;

use maud::{Html, html};
use tailwater_security::{NamePattern, Operation, Permission, QuotaKey, ResourceType, Scram};

use crate::changes::entity_text;
use crate::context::Context;
use crate::error::Result;
use crate::location::Location;
use crate::view::layout::Page;
use crate::view::table::{Cell, Table};
use crate::view::{Tone, form, format, problem, tabs};

pub(super) async fn page(cx: &mut Context) -> Result<Page> {
    let tab = cx.location.get("tab").unwrap_or("users").to_owned();

    // Each tab has a table, and a dialog for one kind of change.
    let (content, kind, label, fields) = match tab.as_str() {
        "acls" => (acls(cx).await, "create-acl", "Create ACL", acl_fields()),
        "quotas" => (quotas(cx).await, "set-quota", "Set quota", quota_fields()),
        _ => (users(cx).await, "set-password", "Add user", user_fields()),
    };

    let actions =
        html! { @if content.is_ok() { (form::open_button(kind, label, "primary", &[])) } };
    let title = if kind == "set-password" {
        "Add a user or change a password"
    } else {
        label
    };
    let body = html! {
        (tabs(&Location::new("/security"), &[("users", "Users"), ("acls", "ACLs"), ("quotas", "Quotas")], &tab))
        section.card { (content.unwrap_or_else(|error| problem(&error))) }
        (form::dialog(&cx.session, kind, title, &fields))
    };
    Ok(Page::new("Security", body).with_actions(actions))
}

async fn users(cx: &mut Context) -> Result<Html> {
    // Check the permission here, because Apache Kafka does not reject an unauthorized listing with
    // an authorization error.
    cx.check_may_describe_cluster()?;
    let mut users: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for credential in cx.client.credentials().await? {
        users
            .entry(credential.user)
            .or_default()
            .push(credential.mechanism.map_or("unknown", Scram::name));
    }

    let rows = users.iter().map(|(user, mechanisms)| {
        let actions = html! {
            // The parameter `acls.q` is the search text of the ACL table.
            a href=(Location::new("/security").with("tab", "acls").with("acls.q", format!("User:{user}"))) { "ACLs" }
            (form::open_button("set-password", "Change password", "link", &[("user", user)]))
            (form::change_button("delete-user", "Delete", "link danger", &[("user", user)]))
        };
        vec![Cell::text(user), Cell::text(&format::list(mechanisms)), Cell::actions(actions)]
    });

    let table = Table {
        id: "users",
        columns: &["User", "Mechanisms", ""],
        order: "User",
        if_empty: "There are no SCRAM users.",
    };
    Ok(table.render(&cx.location, rows.collect()))
}

fn user_fields() -> Html {
    html! {
        (form::required("User", "user", ""))
        label { span { "Password" } input type="password" name="password" autocomplete="new-password" required; }
        p.muted { "The password is set for SCRAM-SHA-256 and SCRAM-SHA-512." }
    }
}

async fn acls(cx: &mut Context) -> Result<Html> {
    let mut acls = cx.client.acls().await?;
    acls.sort();
    let rows = acls.iter().map(|acl| {
        // These are the fields that identify the ACL in the form that deletes it.
        let values = [
            ("principal", &*acl.principal),
            ("permission", acl.permission.name()),
            ("operation", acl.operation.name()),
            ("resource", acl.resource.name()),
            ("name", &*acl.name),
            ("pattern", acl.pattern.name()),
            ("host", &*acl.host),
        ];
        let tone = if acl.permission == Permission::Allow {
            Tone::Good
        } else {
            Tone::Bad
        };
        // Other tools can store an ACL that has no effect.
        let permission = match acl.check_matchable() {
            Ok(()) => Cell::badge(acl.permission.name(), tone),
            Err(_) => Cell::text(&format!("{} (matches nothing)", acl.permission.name())),
        };
        vec![
            Cell::text(&acl.principal),
            permission,
            Cell::text(acl.operation.name()),
            Cell::text(acl.resource.name()),
            Cell::code(&acl.name),
            Cell::text(acl.pattern.name()),
            Cell::code(&acl.host),
            Cell::actions(form::change_button(
                "delete-acl",
                "Delete",
                "link danger",
                &values,
            )),
        ]
    });

    let columns = &[
        "Principal",
        "Permission",
        "Operation",
        "Resource",
        "Name",
        "Pattern",
        "Host",
        "",
    ];
    Ok(Table {
        id: "acls",
        columns,
        order: "Principal",
        if_empty: "There are no ACLs.",
    }
    .render(&cx.location, rows.collect()))
}

/// Renders a drop-down list with the names of `all` values.
fn choice<T: Copy>(
    label: &str,
    field: &str,
    all: &[T],
    name: fn(T) -> &'static str,
    chosen: T,
) -> Html {
    let options: Vec<_> = all
        .iter()
        .map(|value| (name(*value), name(*value)))
        .collect();
    form::select(label, field, &options, Some(name(chosen)))
}

fn acl_fields() -> Html {
    html! {
        div.fields { (form::required("Principal", "principal", "User:alice")) (form::optional("Host", "host", "*")) }
        div.fields {
            (choice("Permission", "permission", Permission::ALL, Permission::name, Permission::Allow))
            (choice("Operation", "operation", Operation::ALL, Operation::name, Operation::Read))
        }
        div.fields {
            (choice("Resource", "resource", ResourceType::ALL, ResourceType::name, ResourceType::Topic))
            (choice("Pattern", "pattern", NamePattern::ALL, NamePattern::name, NamePattern::Literal))
        }
        (form::optional("Resource name", "name", "a name, a prefix without *, or * for all; empty for the cluster"))
    }
}

async fn quotas(cx: &mut Context) -> Result<Html> {
    let mut rows = Vec::new();
    for (entity, quotas) in cx.client.quotas().await? {
        for (key, value) in &quotas {
            let parts = entity
                .iter()
                .map(|(kind, name)| (kind.as_str(), name.as_deref().unwrap_or("(default)")));
            let exact = value.to_string();
            let values: Vec<_> = parts
                .chain([("key", key.as_str()), ("value", exact.as_str())])
                .collect();
            let actions = html! {
                (form::open_button("set-quota", "Edit", "link", &values))
                (form::change_button("remove-quota", "Remove", "link danger", &values))
            };

            let format_limit = match QuotaKey::from_name(key) {
                Some(QuotaKey::Produce | QuotaKey::Fetch) => format::byte_rate,
                Some(QuotaKey::Request) => |value| format!("{value}%"),
                _ => format::rate,
            };
            rows.push(vec![
                Cell::text(&entity_text(&entity)),
                Cell::code(key),
                Cell::number(Some(*value), format_limit),
                Cell::actions(actions),
            ]);
        }
    }

    let table = Table {
        id: "quotas",
        columns: &["Entity", "Quota", "Limit", ""],
        order: "Entity",
        if_empty: "There are no quotas.",
    };
    Ok(table.render(&cx.location, rows))
}

fn quota_fields() -> Html {
    html! {
        div.fields {
            (form::optional("User", "user", ""))
            (form::optional("Client ID", "client-id", ""))
            (form::optional("IP address", "ip", ""))
        }
        p.muted { "Name a user, a client ID or both, or else an IP address. " code { "(default)" } " applies to all without their own quota." }
        div.fields {
            (choice("Quota", "key", &QuotaKey::ALL, QuotaKey::name, QuotaKey::Produce))
            (form::required("Limit per second", "value", "1000000"))
        }
    }
}
