//! Who somebody is.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::acl::ANY_NAME;

/// The name of whoever does not say who they are.
pub const ANONYMOUS: &str = "ANONYMOUS";

/// Somebody who has logged in, or has not had to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Principal {
    /// `User:NAME`.
    full: Arc<str>,
    /// The groups that their identity provider says they are in, as `Group:NAME`.
    pub groups: Arc<[Arc<str>]>,
    /// Whether a delegation token spoke for them: with one nobody gets another.
    pub by_token: bool,
}

/// The only type of principal that logs in.
const USER: &str = "User:";

impl Principal {
    /// Creates `User:NAME`. Returns `None` for an empty name and for `*`, which in an ACL means every user.
    pub fn user(name: &str) -> Option<Self> {
        (!name.is_empty() && name != ANY_NAME).then(|| Self::named(name))
    }

    /// Parses `User:NAME`. Returns `None` for other principal types, and where [`Principal::user`] does.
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

    /// Whether nobody knows who it is.
    pub fn is_anonymous(&self) -> bool {
        self.name() == ANONYMOUS
    }

    /// The name without the type.
    pub fn name(&self) -> &str {
        self.full.strip_prefix(USER).unwrap_or(&self.full)
    }

    /// `User:NAME`, as access rights name it.
    pub fn full(&self) -> &Arc<str> {
        &self.full
    }
}

/// The roles that somebody has, as `Role:NAME`: `roles` has the members of each.
pub fn roles_of(principal: &Principal, roles: &BTreeMap<String, Vec<String>>) -> Vec<Arc<str>> {
    let is_one = |member: &String| {
        **member == *principal.full || principal.groups.iter().any(|group| **member == **group)
    };
    let has = |(name, members): (&String, &Vec<String>)| {
        members
            .iter()
            .any(is_one)
            .then(|| Arc::from(format!("Role:{name}")))
    };
    roles.iter().filter_map(has).collect()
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
