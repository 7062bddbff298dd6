//! Recognizes a *lockout*: an ACL change after which the *caller*, the user who runs `tailwater
//! apply`, could no longer list and change ACLs. `apply` makes such a change only with
//! `--allow-lockout`.
//!
//! A client cannot ask a broker for its principal, address or roles, or whether it is a super user.
//! [`may_lock_out`] therefore considers every identity that the caller may have, and compares that
//! identity's access before and after the change.

use std::collections::BTreeSet;

use tailwater_client::security::{Acl, AclDecision, Operation, Permission, ResourceType};
use tailwater_client::{Config, SaslCredentials};

/// Returns the principal of a client with this configuration, unless the broker derives it from a
/// token or certificate.
pub(super) fn caller(config: &Config) -> Option<String> {
    let has_certificate = config
        .tls
        .as_ref()
        .is_some_and(|tls| tls.client_auth_cert_resolver.has_certs());
    match &config.sasl {
        Some(
            SaslCredentials::Scram {
                user,
                by_token: false,
                ..
            }
            | SaslCredentials::SaltedScram { user, .. }
            | SaslCredentials::Plain { user, .. },
        ) => Some(format!("User:{user}")),
        None if !has_certificate => Some("User:ANONYMOUS".to_owned()),
        _ => None,
    }
}

/// Decides whether ACLs on the cluster let a principal list and change ACLs.
fn decide(acls: &[&Acl], principal: &str, host: &str) -> AclDecision {
    let has = |permission: Permission, operations: &[Operation]| {
        acls.iter().any(|acl| {
            [principal, "User:*"].contains(&&*acl.principal)
                && [host, "*"].contains(&&*acl.host)
                && acl.permission == permission
                && operations.contains(&acl.operation)
        })
    };
    let is_allowed = has(Permission::Allow, &[Operation::All, Operation::Alter])
        && !has(
            Permission::Deny,
            &[Operation::All, Operation::Alter, Operation::Describe],
        );

    if is_allowed {
        AclDecision::Allowed
    } else if acls.is_empty() {
        AclDecision::NoAclFound
    } else {
        AclDecision::Denied
    }
}

fn on_cluster(acls: &BTreeSet<Acl>) -> Vec<&Acl> {
    acls.iter()
        .filter(|acl| acl.resource == ResourceType::Cluster)
        .collect()
}

/// Returns whether replacing the ACLs `before` with `after` may lock out the caller.
pub(super) fn may_lock_out(
    caller: Option<&str>,
    before: &BTreeSet<Acl>,
    after: &BTreeSet<Acl>,
) -> bool {
    let before = on_cluster(before);
    let after = on_cluster(after);
    let all = || before.iter().chain(&after);

    // The caller's address is unknown, so try every host that an ACL names.
    let hosts: BTreeSet<&str> = all().map(|acl| &*acl.host).chain(["*"]).collect();
    let loses_access = |principal: &str| {
        hosts.iter().any(|host| {
            let old = decide(&before, principal, host);
            let new = decide(&after, principal, host);
            // Access is lost if the decision changes from `Allowed`, or from `NoAclFound` to
            // `Denied`. `NoAclFound` may mean access, because of `allow.everyone.if.no.acl.found`.
            old != AclDecision::Denied && new != AclDecision::Allowed && new != old
        })
    };

    let mut principals = all().map(|acl| &*acl.principal);
    match caller {
        // The principal is unknown, so the caller could be anyone.
        None => loses_access("User:*") || principals.any(loses_access),
        // No ACL allows the caller by name, so the caller is a super user or has a role. Check the
        // roles too, which are the principals that do not start with `User:`.
        Some(caller) if decide(&before, caller, "*") == AclDecision::Denied => {
            loses_access(caller)
                || principals.any(|name| !name.starts_with("User:") && loses_access(name))
        }
        Some(caller) => loses_access(caller),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acls::{new_acl, operation, resource};

    /// Parses ACLs on the cluster such as `+me alter, -other all`.
    fn acls(text: &str) -> BTreeSet<Acl> {
        let acl = |text: &str| {
            let (name, word) = text[1..].split_once(' ').unwrap();
            let permission = if text.starts_with('+') {
                Permission::Allow
            } else {
                Permission::Deny
            };
            new_acl(
                name,
                "*",
                permission,
                operation(word).unwrap(),
                &resource("cluster").unwrap(),
            )
        };
        text.split_terminator(", ").map(acl).collect()
    }

    #[test]
    fn detects_loss_of_the_permission_to_change_acls() {
        let me = Some("User:me");
        for (caller, before, after, expected) in [
            (me, "+me alter", "", true),
            (me, "+me alter", "+me all", false),
            (me, "+me alter", "+me describe", true),
            (me, "+me alter", "+me alter, -* describe", true),
            (me, "+me alter, +other alter", "+me alter", false),
            (me, "", "+other alter", true),
            (me, "", "+* alter", false),
            (me, "", "", false),
            (me, "+other alter", "", false),
            (me, "+Role:ops alter", "", true),
            (None, "+me alter, +other alter", "+me alter", true),
            (None, "+me alter", "+me alter, +other describe", false),
        ] {
            assert_eq!(
                may_lock_out(caller, &acls(before), &acls(after)),
                expected,
                "{before} -> {after}"
            );
        }
    }
}
