//! Reading and changing the configuration of an edge *site*, a remote broker that this cluster
//! manages.
//!
//! Each site has a *config topic* with one partition, and each version of its configuration is a
//! *revision*. Several administrators may write at once, so [`replace_config`] is a
//! compare-and-swap.
//!
//! **Invariant:** each record names the revision that it replaces, and only the first record to
//! name a revision takes effect. That record's offset is the next revision:
//!
//! ```text
//! offset 0  replaces -1  takes effect: revision 0
//! offset 1  replaces  0  takes effect: revision 1
//! offset 2  replaces  0  has no effect, because offset 1 came first
//! offset 3  replaces  1  takes effect: revision 3
//! ```
//!
//! The topic is not compacted, because compaction could leave only a record without effect.

use serde::{Deserialize, Serialize};
use tailwater_client::{Client, Producer, Record, Runtime};

use crate::sites::{read_at, read_last};
use crate::{FleetError, Labels, Result, SiteName};

/// The revision of a site that has never been enrolled.
pub(crate) const NO_REVISION: i64 = -1;

/// What the administrators have assigned to a site.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct SiteConfig {
    /// The site's user, or `None` if it is revoked.
    pub user: Option<String>,
    /// The labels.
    pub labels: Labels,
    /// The text of the [`SiteFile`](crate::SiteFile).
    pub file: String,
}

#[derive(Serialize, Deserialize)]
struct ConfigRecord {
    replaces: i64,
    config: SiteConfig,
}

/// One revision of a site's configuration.
#[derive(Debug)]
pub struct RevisedConfig {
    /// The offset of the configuration's record.
    pub revision: i64,
    /// The configuration.
    pub config: SiteConfig,
}

/// Returns a site's current revision and configuration.
///
/// # Errors
/// The site has never been enrolled, or its config topic cannot be read.
pub async fn read_config<R: Runtime>(
    client: &mut Client<R>,
    name: &SiteName,
) -> Result<RevisedConfig> {
    let topic = name.config_topic();
    let (record, last): (_, ConfigRecord) = Box::pin(read_last(client, &topic))
        .await?
        .ok_or_else(|| FleetError::NotFound(format!("site {name} is not enrolled")))?;

    // The last record is the current revision, unless an earlier record replaced the same revision.
    let newer = latest_between(client, &topic, last.replaces, record.offset).await?;
    Ok(newer.unwrap_or(RevisedConfig {
        revision: record.offset,
        config: last.config,
    }))
}

/// Replaces a revision, and returns false if another change has done so first.
pub(crate) async fn replace_config<R: Runtime>(
    producer: &mut Producer<R>,
    name: &SiteName,
    replaces: i64,
    config: SiteConfig,
) -> Result<bool> {
    let topic = name.config_topic().into();
    let value =
        serde_json::to_vec(&ConfigRecord { replaces, config }).expect("the keys are strings");
    Box::pin(producer.send(&topic, Some(0), &Record::new(value))).await?;
    let delivered = Box::pin(producer.flush()).await?;
    let offset = delivered
        .iter()
        .map(|delivery| delivery.base_offset)
        .find(|offset| *offset >= 0);
    let offset = offset.ok_or_else(|| {
        FleetError::Conflict(format!(
            "the change to site {name} may not have taken effect; repeat it"
        ))
    })?;

    // The new record has taken effect unless another one replaced the same revision before it.
    let newer = latest_between(producer.client(), &topic, replaces, offset).await?;
    Ok(newer.is_none())
}

/// Follows the records that took effect after `revision` and before the offset `end`, and returns
/// the last with its revision. Without a race, there are no records in that range.
async fn latest_between<R: Runtime>(
    client: &mut Client<R>,
    topic: &str,
    revision: i64,
    end: i64,
) -> Result<Option<RevisedConfig>> {
    let mut current = revision;
    let mut config = None;
    for offset in revision.saturating_add(1)..end {
        let (_, record): (_, ConfigRecord) = Box::pin(read_at(client, topic, offset)).await?;
        if record.replaces == current {
            current = offset;
            config = Some(record.config);
        }
    }
    Ok(config.map(|config| RevisedConfig {
        revision: current,
        config,
    }))
}
