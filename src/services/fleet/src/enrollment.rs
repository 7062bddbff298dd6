//! The credentials and ACLs of an edge *site*, a remote broker that forwards its topics to this
//! *upstream* cluster.
//!
//! To *enroll* a site, an administrator generates an [`Enrollment`], creates its user and ACLs with
//! `FleetAdmin::enroll`, and copies [`Enrollment::properties`] to the site. A site can be stolen,
//! so its ACLs cover only its own topics and the topics that it may *download* (copy from this
//! cluster).

use tailwater_client::Cluster;
use tailwater_security::site::{CONTROL_PREFIX, DATA_PREFIX};
use tailwater_security::tls::Secret;
use tailwater_security::{
    Acl, NamePattern, Operation, Permission, ResourceType, Scram, base64, random_bytes,
};
use tailwater_settings::properties::escape;

use crate::names::is_word;
use crate::{FleetError, Result, SiteName};

pub(crate) const MECHANISM: Scram = Scram::Sha512;
const READABLE_MAX: usize = 64;
const TOPIC_BYTES_MAX: usize = 249;

/// New credentials for a site, which work after [`FleetAdmin::enroll`](crate::FleetAdmin::enroll).
///
/// Each enrollment has its own user, so that the connections and delegation tokens of a revoked one
/// never regain access.
#[derive(Debug, Clone)]
pub struct Enrollment {
    /// The site.
    pub site: SiteName,
    /// The upstream user.
    pub user: String,
    pub(crate) password: Secret,
    pub(crate) acls: Vec<Acl>,
}

/// Returns an ACL that allows an operation on a topic, or on a prefix if `name` ends with `*`.
fn topic_acl(user: &str, operation: Operation, name: &str) -> Acl {
    let prefix = name.strip_suffix('*').filter(|prefix| !prefix.is_empty());
    Acl {
        resource: ResourceType::Topic,
        pattern: prefix.map_or(NamePattern::Literal, |_| NamePattern::Prefixed),
        name: prefix.unwrap_or(name).into(),
        principal: format!("User:{user}").into(),
        host: "*".into(),
        operation,
        permission: Permission::Allow,
    }
}

/// Returns whether an ACL gives access to some site's topics or transactional ID, beyond describing
/// them. Permissions on the cluster, on users and on delegation tokens count too, because they can
/// be used to gain that access.
pub(crate) fn exposes_sites(acl: &Acl) -> bool {
    let overlaps = |prefix: &str| {
        &*acl.name == "*"
            || acl.name.starts_with(prefix)
            || acl.pattern == NamePattern::Prefixed && prefix.starts_with(&*acl.name)
    };
    let only_describes = matches!(
        acl.operation,
        Operation::Describe | Operation::DescribeConfigs
    );

    if acl.permission != Permission::Allow {
        return false;
    }
    match acl.resource {
        ResourceType::Topic | ResourceType::TransactionalId => {
            !only_describes && (overlaps(DATA_PREFIX) || overlaps(CONTROL_PREFIX))
        }
        ResourceType::Cluster => !only_describes && acl.operation != Operation::IdempotentWrite,
        // These give access to the delegation tokens of other users.
        ResourceType::User | ResourceType::DelegationToken => true,
        ResourceType::Group => false,
    }
}

impl Enrollment {
    /// Generates credentials. `readable` has the upstream topics that the site may download, each
    /// `NAME` or `PREFIX*`.
    ///
    /// # Errors
    /// `readable` is invalid, has more than 64 entries, or covers topics of sites.
    pub fn new(site: SiteName, readable: &[String]) -> Result<Self> {
        if readable.len() > READABLE_MAX {
            return Err(FleetError::Invalid(format!(
                "a site can read at most {READABLE_MAX} topics or prefixes"
            )));
        }

        // Allow the site its own topics and its transactional ID.
        let user = site.user(u32::from_be_bytes(random_bytes()));
        let allow = |operation, name: &str| topic_acl(&user, operation, name);
        let mut acls = vec![
            allow(Operation::Write, &site.data_topic("*")),
            allow(Operation::DescribeConfigs, &site.data_topic("*")),
            allow(Operation::Read, &site.config_topic()),
            allow(Operation::Write, &site.status_topic()),
            allow(Operation::Read, &site.positions_topic()),
            allow(Operation::Write, &site.positions_topic()),
            Acl {
                resource: ResourceType::TransactionalId,
                ..allow(Operation::Write, &site.transactional_id())
            },
        ];

        // Allow the downloads, none of which may cover a site's topics.
        for name in readable {
            let read = allow(Operation::Read, name);
            if !is_word(&read.name, TOPIC_BYTES_MAX) || exposes_sites(&read) {
                return Err(FleetError::Invalid(format!(
                    "a site cannot read `{name}`: expected a topic or PREFIX* outside \
                     {DATA_PREFIX}* and {CONTROL_PREFIX}*"
                )));
            }
            acls.extend([read, allow(Operation::DescribeConfigs, name)]);
        }

        Ok(Self {
            site,
            user,
            password: Secret(base64(&random_bytes::<24>())),
            acls,
        })
    }

    /// Returns the client properties file for `--edge-upstream`, with the password. It names
    /// `bootstrap`, or else the brokers of `cluster`. `ca` is PEM text.
    pub fn properties(
        &self,
        cluster: &Cluster,
        bootstrap: Option<&str>,
        uses_tls: bool,
        ca: Option<&str>,
    ) -> String {
        let brokers: Vec<_> = cluster
            .brokers
            .values()
            .map(|broker| broker.addr.to_string())
            .collect();
        let brokers = brokers.join(",");

        let entries = [
            ("bootstrap.servers", bootstrap.unwrap_or(&brokers)),
            (
                "security.protocol",
                if uses_tls {
                    "SASL_SSL"
                } else {
                    "SASL_PLAINTEXT"
                },
            ),
            ("sasl.mechanism", MECHANISM.name()),
            ("sasl.username", &self.user),
            ("sasl.password", &self.password.0),
        ];
        let entries = entries.into_iter().chain(ca.map(|pem| ("ssl.ca.pem", pem)));
        entries
            .map(|(key, value)| format!("{key}={}\n", escape(value)))
            .collect()
    }
}
