//! Parses the authorization settings: super users, roles and the default for resources without
//! ACLs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tailwater_security::Rules;

use super::BrokerSettings;

/// Splits a list, trimming each part and skipping the empty parts.
fn parts(text: &str, separator: char) -> impl Iterator<Item = &str> {
    let parts = text.split(separator).map(str::trim);
    parts.filter(|part| !part.is_empty())
}

/// A malformed part of a list of principals or roles.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum AccessSyntaxError {
    #[error("expected TYPE:NAME, such as User:alice, not `{0}`")]
    Principal(String),
    #[error("expected ROLE=TYPE:NAME,..., not `{0}`")]
    Role(String),
}

fn principal(text: &str) -> Result<String, AccessSyntaxError> {
    match text.split_once(':') {
        Some((kind, name)) if !kind.is_empty() && !name.is_empty() => Ok(text.to_owned()),
        _ => Err(AccessSyntaxError::Principal(text.to_owned())),
    }
}

/// Parses `User:a;User:b`. The separator is a semicolon because certificate names contain commas.
pub(super) fn principals(text: &str) -> Result<BTreeSet<String>, AccessSyntaxError> {
    parts(text, ';').map(principal).collect()
}

/// Parses a role's member. A slip such as `group: devs` would exempt the members from the role's
/// DENY ACLs, so the type may have any case, and spaces around the colon are ignored.
fn member(text: &str) -> Result<String, AccessSyntaxError> {
    let written = principal(text)?;
    let (kind, name) = text.split_once(':').unwrap_or_default();
    let mut known = ["User", "Group"].into_iter();
    let kind = known.find(|known| known.eq_ignore_ascii_case(kind.trim()));
    Ok(kind.map_or(written, |kind| format!("{kind}:{}", name.trim())))
}

/// Parses `NAME=User:a,Group:b;NAME=...`. A role that is listed twice has the members of both.
pub(super) fn roles(text: &str) -> Result<BTreeMap<String, Vec<String>>, AccessSyntaxError> {
    let mut roles: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for role in parts(text, ';') {
        let (name, listed) = role
            .split_once('=')
            .ok_or_else(|| AccessSyntaxError::Role(role.to_owned()))?;
        let members = roles.entry(name.trim().to_owned()).or_default();
        for text in parts(listed, ',') {
            members.push(member(text)?);
        }
    }
    Ok(roles)
}

impl BrokerSettings {
    /// Returns the authorization rules that apply in addition to ACLs, or `None` if no authorizer
    /// is configured.
    pub(super) fn access_rules(&self) -> Option<Arc<Rules>> {
        let text = |name| self.value(name).unwrap_or_default();
        if text("authorizer.class.name").is_empty() {
            return None;
        }
        let checked = "value was validated when it was set";
        Some(Arc::new(Rules {
            super_users: principals(text("super.users")).expect(checked),
            allow_if_no_acl_found: text("allow.everyone.if.no.acl.found") == "true",
            roles: roles(text("roles")).expect(checked),
        }))
    }
}
