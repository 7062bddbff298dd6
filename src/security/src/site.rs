//! The limits on the users of edge sites, which no ACL, role or setting lifts.
//!
//! An *edge site* is a remote Tailwater installation that forwards its topics to this cluster, and
//! the sites together are the *fleet*. *Enrollment* registers a site and generates its user. The
//! authorizer recognizes such a user by its name ([`site_of_user`]), and denies whatever
//! `is_grantable` excludes. For example, the user `site.oslo.1a2b3c4d` can be allowed to write only
//! the topics `sites.oslo.*`, `_tailwater_fleet.oslo.status` and `_tailwater_fleet.oslo.positions`.

use crate::acl::{Operation, ResourceType};

/// The prefix of a site's user, which is `site.SITE.` and eight hexadecimal digits.
pub const USER_PREFIX: &str = "site.";
/// The prefix of the topics to which sites forward.
pub const DATA_PREFIX: &str = "sites.";
/// The prefix of the fleet's own topics and transactional IDs.
pub const CONTROL_PREFIX: &str = "_tailwater_fleet.";

/// Returns the name of the site, if this user has the form that enrollment generates.
pub fn site_of_user(user: &str) -> Option<&str> {
    let (site, suffix) = user.strip_prefix(USER_PREFIX)?.split_once('.')?;
    (suffix.len() == 8 && suffix.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(site)
}

/// Returns whether an ACL can allow an operation to a site. A site can write only its own topics,
/// and read any topic except those of other sites.
pub(crate) fn is_grantable(
    site: &str,
    operation: Operation,
    resource: ResourceType,
    name: &str,
) -> bool {
    use Operation::{Describe, DescribeConfigs, IdempotentWrite, Read, Write};
    let after_site = |prefix: &str| name.strip_prefix(prefix)?.strip_prefix(site);
    let is_own = |prefix: &str| after_site(prefix).is_some_and(|rest| rest.starts_with('.'));

    match (resource, operation) {
        // These give access to the delegation tokens of other users.
        (ResourceType::User | ResourceType::DelegationToken, _) => false,
        (_, Describe | DescribeConfigs | IdempotentWrite) | (ResourceType::Group, Read) => true,
        // Under the prefixes that sites share, a site can read only its own topics.
        (ResourceType::Topic, Read) => [DATA_PREFIX, CONTROL_PREFIX]
            .into_iter()
            .all(|prefix| !name.starts_with(prefix) || is_own(prefix)),
        (ResourceType::Topic, Write) => {
            is_own(DATA_PREFIX)
                || matches!(after_site(CONTROL_PREFIX), Some(".status" | ".positions"))
        }
        // A site has one transactional ID, `_tailwater_fleet.SITE`.
        (ResourceType::TransactionalId, Write) => after_site(CONTROL_PREFIX) == Some(""),
        _ => false,
    }
}
