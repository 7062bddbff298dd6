//! The limits on what an edge *site*, a remote broker that forwards its topics here, may use of
//! this *upstream* cluster.
//!
//! The site's configuration has a [`SiteQuota`], which becomes Kafka client quotas for the site's
//! user, and a `max.partition.bytes` for each of its topics. The brokers enforce those, by
//! throttling and by rejecting records.
//!
//! `retention.bytes` would delete forwarded records, and does not limit a compacted topic. A fixed
//! share for each partition needs no accounting between brokers.

use std::collections::BTreeMap;
use std::num::NonZeroU16;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use tailwater_client::{Cluster, QuotaEntity};
use tailwater_security::QuotaKey;
use tailwater_settings::size;

use crate::SiteName;

pub(crate) const PARTITION_LIMIT: &str = "max.partition.bytes";
/// The size limit of the status topic and of the positions topic. Compaction keeps an honest site's
/// topics far below it.
const CONTROL_BYTES_MAX: u64 = 128 << 20;

/// The section `edge.quota` of a site's file.
#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SiteQuota {
    /// The bytes per second that the site may write to each broker, and may read from it.
    #[serde(deserialize_with = "bytes")]
    pub rate: u64,
    /// The percentage of one CPU that its requests may use on each broker.
    pub cpu_percent: NonZeroU16,
    /// The bytes that its forwarded topics may have together, without replication.
    #[serde(deserialize_with = "bytes")]
    pub storage: u64,
}

impl Default for SiteQuota {
    fn default() -> Self {
        Self {
            rate: 10_000_000,
            cpu_percent: NonZeroU16::new(25).expect("it is not zero"),
            storage: 10_000_000_000,
        }
    }
}

fn bytes<'de, D: Deserializer<'de>>(input: D) -> Result<u64, D::Error> {
    match size(&String::deserialize(input)?) {
        Ok(bytes @ 100_000..) => Ok(bytes),
        _ => Err(D::Error::custom("a quota must be a size of at least 100KB")),
    }
}

impl SiteQuota {
    /// Returns the client quotas of the site's user, by Kafka's names.
    pub(crate) fn client_quotas(&self) -> [(&'static str, f64); 3] {
        [
            (QuotaKey::Produce.name(), self.rate as f64),
            (QuotaKey::Fetch.name(), self.rate as f64),
            (QuotaKey::Request.name(), self.cpu_percent.get().into()),
        ]
    }

    /// Returns `max.partition.bytes` for each topic that the site can write, given the
    /// [`partition_counts`]. The storage quota is divided equally among the partitions of the
    /// forwarded topics.
    pub(crate) fn partition_limits(
        &self,
        site: &SiteName,
        counts: &BTreeMap<String, u64>,
    ) -> BTreeMap<String, u64> {
        let share = self.storage / counts.values().sum::<u64>().max(1);
        let control = [site.status_topic(), site.positions_topic()];
        let data = counts.keys().map(|name| (name.clone(), share));
        data.chain(control.map(|name| (name, CONTROL_BYTES_MAX)))
            .collect()
    }
}

/// Returns the partition counts of a site's data topics. They include the topics that its file no
/// longer names, because the site can still write them.
pub(crate) fn partition_counts(cluster: &Cluster, site: &SiteName) -> BTreeMap<String, u64> {
    let prefix = site.data_topic("");
    let own = cluster
        .topics
        .values()
        .filter(|topic| topic.name.starts_with(&prefix));
    own.map(|topic| (topic.name.to_string(), topic.partitions.len() as u64))
        .collect()
}

pub(crate) fn quota_entity(user: &str) -> QuotaEntity {
    vec![("user".to_owned(), Some(user.to_owned()))]
}
