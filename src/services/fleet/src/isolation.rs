//! Checks that this cluster isolates and limits its edge *sites*, the remote brokers that forward
//! topics to it. The checks run when a site is enrolled, and whenever sites are described.
//!
//! The authorizer confines the sites' own users. These checks find what would let a site act as
//! someone else, such as an ACL for `User:*`. They also find quotas and size limits that are looser
//! than `edge.quota` in the site's *file*, its assigned configuration.
//!
//! Deny ACLs could not confine a site, because they cannot express "all sites but this one".

use tailwater_client::{Client, Cluster, QuotaEntity, Runtime};

use crate::enrollment::exposes_sites;
use crate::limits::{PARTITION_LIMIT, partition_counts, quota_entity};
use crate::topic_configs::parse_limit;
use crate::{FleetError, Result, SiteFile, SiteName};

pub(crate) const EVERYONE: &str = "User:*";
const ALLOW_EVERYONE: &str = "allow.everyone.if.no.acl.found";
const AUTHORIZER: &str = "authorizer.class.name";

/// Fails with [`FleetError::Conflict`] if the sites' topics are open to all clients.
pub(crate) async fn check_isolation<R: Runtime>(client: &mut Client<R>) -> Result<()> {
    let reject = |reason: &str| {
        Err(FleetError::Conflict(format!(
            "other clients could read or forge the sites' data, because {reason}"
        )))
    };

    let acls = client.acls().await?;
    if let Some(acl) = acls
        .iter()
        .find(|acl| &*acl.principal == EVERYONE && exposes_sites(acl))
    {
        return reject(&format!(
            "an ACL allows User:* to {} `{}`; remove it",
            acl.operation.name(),
            acl.name
        ));
    }

    // Every broker must enforce ACLs, and deny what no ACL allows.
    for broker in client.describe_brokers().await?.brokers.into_keys() {
        let configs = client
            .broker_configs(broker, &[ALLOW_EVERYONE, AUTHORIZER])
            .await?;
        if configs.get(AUTHORIZER).is_none_or(String::is_empty) {
            return reject(&format!("broker {broker} has no authorizer"));
        }
        match configs.get(ALLOW_EVERYONE) {
            Some(value) if value.eq_ignore_ascii_case("false") => {}
            Some(_) => return reject(&format!("broker {broker} has {ALLOW_EVERYONE}=true")),
            // A broker that does not report this key predates fleets. It would also let a user with
            // an ACL on all topics write the sites' config topics.
            None => {
                return reject(&format!(
                    "broker {broker} is not a version of Tailwater that supports fleets"
                ));
            }
        }
    }
    Ok(())
}

/// The reason why a site's isolation or limits are not known to hold.
#[derive(Clone)]
pub(crate) enum Finding {
    Violated(String),
    Unchecked(String),
}

impl From<FleetError> for Finding {
    fn from(error: FleetError) -> Self {
        match error {
            FleetError::Conflict(reason) => Self::Violated(reason),
            other => Self::Unchecked(format!("cannot check its isolation and limits: {other}")),
        }
    }
}

type ClientQuotas = Vec<(QuotaEntity, Vec<(String, f64)>)>;

/// The state of the cluster against which sites are checked.
pub(crate) struct UpstreamCheck {
    pub(crate) cluster: Cluster,
    /// The client quotas, or a finding that concerns all sites.
    quotas: Result<ClientQuotas, Finding>,
}

impl UpstreamCheck {
    pub(crate) async fn load<R: Runtime>(client: &mut Client<R>) -> Result<Self> {
        let cluster = Box::pin(client.describe(None)).await?;
        let quotas = match Box::pin(check_isolation(client)).await {
            Ok(()) => Box::pin(client.quotas()).await.map_err(FleetError::from),
            Err(error) => Err(error),
        };
        Ok(Self {
            cluster,
            quotas: quotas.map_err(Finding::from),
        })
    }

    /// Fails unless a site is isolated, and is limited at least as strictly as its file says.
    pub(crate) async fn check<R: Runtime>(
        &self,
        client: &mut Client<R>,
        site: &SiteName,
        user: &str,
        file: &str,
    ) -> Result<(), Finding> {
        let lifted = |limit: String| {
            Err(Finding::Violated(format!(
                "{limit} is not set or exceeds `edge.quota`; assign the site's file again"
            )))
        };

        let quotas = self.quotas.as_ref().map_err(Finding::clone)?;
        let quota = SiteFile::parse(file)?.edge.quota;
        let entity = quota_entity(user);

        // Reject a quota for this user with a client ID. It would take precedence, and the site
        // chooses its client IDs.
        if quotas
            .iter()
            .any(|(other, _)| other.len() > 1 && other.contains(&entity[0]))
        {
            return Err(Finding::Violated(format!(
                "a quota of {user} with a client ID overrides `edge.quota`; remove it"
            )));
        }

        // Check the user's client quotas.
        let own = quotas.iter().find(|(other, _)| *other == entity);
        let own = own.map_or(&[][..], |(_, values)| values);
        for (key, limit) in quota.client_quotas() {
            if !own
                .iter()
                .any(|(name, value)| name == key && *value <= limit)
            {
                return lifted(format!("{key} of {user}"));
            }
        }

        // Check the size limit of each topic that the site can write.
        let limits = quota.partition_limits(site, &partition_counts(&self.cluster, site));
        let names = Vec::from_iter(limits.keys().map(String::as_str));
        let values = client.topic_config_values(&names, PARTITION_LIMIT).await;
        let values = values.map_err(FleetError::from)?;
        for (topic, limit) in &limits {
            match values.get(topic) {
                Some(value) if parse_limit(value) <= *limit => {}
                Some(_) => return lifted(format!("{PARTITION_LIMIT} of {topic}")),
                None => {
                    return Err(Finding::Unchecked(format!(
                        "cannot read {PARTITION_LIMIT} of {topic}"
                    )));
                }
            }
        }
        Ok(())
    }
}
