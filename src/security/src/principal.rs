//! Principals and their roles.
//!
//! Authentication gives a connection a [`Principal`]. A *role* is a Tailwater extension: a named
//! list of users and identity provider groups. An ACL for `Role:NAME` applies to every member, and
//! [`roles_of`] finds the roles that include a principal.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::acl::ANY_NAME;

/// The user name of unauthenticated clients.
pub const ANONYMOUS: &str = "ANONYMOUS";

/// A client's identity: an authenticated user, or the anonymous user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Principal {
    /// `User:NAME`.
    full: Arc<str>,
    /// The user's groups according to the identity provider, as `Group:NAME`.
    pub groups: Arc<[Arc<str>]>,
    /// Whether the user authenticated with a delegation token. Such a user may not obtain another
    /// token.
    pub by_token: bool,
}

/// The prefix of the only principal type that can authenticate.
const USER: &str = "User:";

impl Principal {
    /// Creates `User:NAME`. Returns `None` for an empty name and for `*`, which in an ACL means
    /// every user.
    pub fn user(name: &str) -> Option<Self> {
        (!name.is_empty() && name != ANY_NAME).then(|| Self::named(name))
    }

    /// Parses `User:NAME`. Returns `None` for other principal types, and for names that
    /// [`Principal::user`] rejects.
    pub fn parse(full: &str) -> Option<Self> {
        Self::user(full.strip_prefix(USER)?)
    }

    /// Returns the principal of unauthenticated connections.
    pub fn anonymous() -> Self {
        Self::named(ANONYMOUS)
    }

    fn named(name: &str) -> Self {
        Self {
            full: Arc::from(format!("{USER}{name}")),
            groups: Arc::from([]),
            by_token: false,
        }
    }

    /// Returns whether this is the anonymous user.
    pub fn is_anonymous(&self) -> bool {
        self.name() == ANONYMOUS
    }

    /// Returns the name without the `User:` prefix.
    pub fn name(&self) -> &str {
        self.full.strip_prefix(USER).unwrap_or(&self.full)
    }

    /// Returns `User:NAME`, the form used in ACLs.
    pub fn full(&self) -> &Arc<str> {
        &self.full
    }
}

/// Returns the principal's roles, as `Role:NAME`. `roles` maps each role to its members.
pub fn roles_of(principal: &Principal, roles: &BTreeMap<String, Vec<String>>) -> Vec<Arc<str>> {
    let includes_principal = |member: &String| {
        **member == *principal.full || principal.groups.iter().any(|group| **member == **group)
    };
    roles
        .iter()
        .filter(|(_, members)| members.iter().any(includes_principal))
        .map(|(name, _)| Arc::from(format!("Role:{name}")))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_principal_is_never_empty_a_wildcard_or_of_another_type() {
        for invalid in ["", "User:", "User:*", "alice", "Group:devs", "Role:admins"] {
            assert_eq!(Principal::parse(invalid), None, "{invalid}");
        }
        let user = Principal::user("Role:admins").unwrap();
        assert_eq!(&**user.full(), "User:Role:admins");
    }
}
