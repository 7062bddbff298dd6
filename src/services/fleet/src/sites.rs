//! Listing and describing edge *sites*, the remote brokers that forward their topics to this
//! *upstream* cluster. The command line, the HTTP API and the console call these functions.
//!
//! No site is contacted. [`describe_site`] reads two of the site's topics in this cluster: the
//! config topic has the *revision* (version) of the configuration *file* that the site should run,
//! and the status topic has the site's last report. It also checks that the cluster isolates and
//! limits the site, and derives a [`SiteState`] from all that.

use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tailwater_client::stored_format::{StoredFormat, record_version};
use tailwater_client::{
    Client, Error, ErrorCode, OffsetLookup, OffsetQuery, Record, Runtime, now_ms,
};
use utoipa::ToSchema;

use crate::file::INTERVAL_MAX;
use crate::isolation::{Finding, UpstreamCheck};
use crate::revisions::RevisedConfig;
use crate::{FleetError, Labels, Result, SiteName, format_labels, read_config};

/// A site is offline after this many heartbeat intervals without a status, plus the allowance for
/// latency and clocks.
const MISSED_HEARTBEATS: u128 = 3;
const ALLOWANCE_MS: u128 = 5000;
const FORMAT: StoredFormat = StoredFormat::new("the site's configuration or status", 1);

/// The last record of a site's status topic. The site writes it, so nothing in it is trusted.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct SiteStatus {
    /// The site's version of Tailwater.
    pub version: String,
    /// The time until the next status, in milliseconds.
    pub heartbeat_ms: u32,
    /// The revision that is in effect.
    pub revision: Option<i64>,
    /// Whether another process reports as the same site.
    pub has_conflict: bool,
    /// The offsets that remain to be forwarded, if that is known.
    pub lag: Option<u64>,
    /// What was not forwarded, once the site has read its positions.
    pub incidents: Option<Incidents>,
    /// The current problems.
    pub errors: Vec<String>,
}

impl SiteStatus {
    /// Limits the text, so that one site's report cannot crowd out the others in a list.
    fn truncated(mut self) -> Self {
        const VERSION_BYTES_MAX: usize = 32;
        const MESSAGES_MAX: usize = 16;
        const MESSAGE_BYTES_MAX: usize = 600;
        let truncate = |text: &mut String, bytes| text.truncate(text.floor_char_boundary(bytes));
        truncate(&mut self.version, VERSION_BYTES_MAX);
        let recent = self
            .incidents
            .iter_mut()
            .map(|incidents| &mut incidents.recent);
        for messages in recent.chain([&mut self.errors]) {
            messages.truncate(MESSAGES_MAX);
            for message in messages {
                truncate(message, MESSAGE_BYTES_MAX);
            }
        }
        self
    }
}

/// The departures from forwarding each record once, since the first enrollment.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Incidents {
    /// The offsets that were deleted before they were forwarded.
    pub lost: u64,
    /// The number of times that a log was found replaced or rolled back.
    pub resets: u64,
    /// The records that were left out because they had passed the site before.
    pub looped: u64,
    /// The records that were left out because the upstream topic does not accept them.
    #[serde(default)]
    pub rejected: u64,
    /// The records that were forwarded with the upstream cluster's time instead of their timestamp.
    #[serde(default)]
    pub retimed: u64,
    /// Descriptions of the latest incidents, oldest first.
    pub recent: Vec<String>,
}

/// The summary of a site's condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum SiteState {
    /// It has never reported.
    Enrolled,
    /// It runs the current revision without errors.
    Online,
    /// It is starting, or has yet to apply the current revision.
    Updating,
    /// It reports errors, or the cluster does not isolate or limit it.
    Failing,
    /// Several processes use its credentials.
    Conflict,
    /// It has stopped reporting.
    Offline,
    /// Its credentials have been revoked.
    Revoked,
    /// Its records cannot be read, or its isolation and limits cannot be checked.
    Unknown,
}

impl SiteState {
    /// Returns the name, as in JSON.
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// An edge site.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct Site {
    /// The name.
    pub name: String,
    /// The condition.
    pub state: SiteState,
    /// The labels.
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    pub labels: Labels,
    /// The upstream user.
    pub user: Option<String>,
    /// The revision that the site should run.
    pub revision: Option<i64>,
    /// The file of that revision. Lists omit it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
    /// When the upstream cluster received `status`, in Unix milliseconds.
    pub last_seen_ms: Option<i64>,
    /// The site's last report.
    pub status: Option<SiteStatus>,
    /// The reason why the site's records cannot be read, or why its isolation or limits may not
    /// hold.
    pub error: Option<String>,
}

impl Site {
    fn unknown(name: &SiteName, error: Option<String>) -> Self {
        Self {
            name: name.to_string(),
            state: SiteState::Unknown,
            labels: Labels::new(),
            user: None,
            revision: None,
            file: None,
            last_seen_ms: None,
            status: None,
            error,
        }
    }

    /// Returns the current problems, and then the recent incidents.
    pub fn messages(&self) -> Vec<&str> {
        let errors = self.status.iter().flat_map(|status| &status.errors);
        let recent = self
            .incidents()
            .into_iter()
            .flat_map(|incidents| &incidents.recent);
        self.error
            .iter()
            .chain(errors)
            .chain(recent)
            .map(String::as_str)
            .collect()
    }

    /// Returns the incidents in the last report.
    pub fn incidents(&self) -> Option<&Incidents> {
        self.status.as_ref()?.incidents.as_ref()
    }

    /// Records a problem with the site's isolation or limits. A violation makes the site `Failing`,
    /// and a check that failed makes an online site `Unknown`.
    fn add_finding(&mut self, finding: Finding) {
        let (state, message) = match (finding, self.state) {
            (Finding::Violated(message), _) => (SiteState::Failing, message),
            (Finding::Unchecked(message), SiteState::Online) => (SiteState::Unknown, message),
            (Finding::Unchecked(message), state) => (state, message),
        };
        self.state = state;
        self.error = Some(match self.error.take() {
            Some(error) => format!("{message}; {error}"),
            None => message,
        });
    }

    /// Derives the state from the site's last report. The first matching arm applies.
    fn current_state(&self) -> SiteState {
        let last_seen_ms = self.last_seen_ms.unwrap_or(0).unsigned_abs();
        let age_ms = u128::from(now_ms().unsigned_abs().saturating_sub(last_seen_ms));
        let timeout_ms = |status: &SiteStatus| {
            INTERVAL_MAX.as_millis().min(status.heartbeat_ms.into()) * MISSED_HEARTBEATS
                + ALLOWANCE_MS
        };

        match &self.status {
            _ if self.user.is_none() => SiteState::Revoked,
            _ if self.error.is_some() => SiteState::Unknown,
            None => SiteState::Enrolled,
            Some(status) if age_ms > timeout_ms(status) => SiteState::Offline,
            Some(status) if status.has_conflict => SiteState::Conflict,
            Some(status) if !status.errors.is_empty() => SiteState::Failing,
            Some(status) if status.revision != self.revision || status.lag.is_none() => {
                SiteState::Updating
            }
            Some(_) => SiteState::Online,
        }
    }
}

/// Reads and parses the last record of a topic with one partition. Returns `None` if the topic is
/// missing or empty.
pub(crate) async fn read_last<R: Runtime, T: DeserializeOwned>(
    client: &mut Client<R>,
    topic: &str,
) -> Result<Option<(Record, T)>> {
    let cluster = client.describe(Some(&[topic])).await?;
    let found = cluster
        .topics
        .get(topic)
        .ok_or_else(|| unreadable(topic, "it is not in the metadata"))?;
    if found.error == ErrorCode::UnknownTopicOrPartition.code() {
        return Ok(None);
    }
    Error::check(found.error, None, || format!("describing {topic}"))?;

    // Fail at once without a leader, because waiting for one would delay the list of all sites.
    if found
        .partition(0)
        .is_none_or(|partition| partition.leader.is_none())
    {
        return Err(unreadable(topic, "it has no leader"));
    }

    let end = client
        .offsets_or_end(&[OffsetLookup::new(
            Arc::from(topic),
            0,
            OffsetQuery::HighWatermark,
        )])
        .await?[0];
    if end <= 0 {
        return Ok(None);
    }
    read_at(client, topic, end - 1).await.map(Some)
}

/// Reads and parses a record that must exist.
pub(crate) async fn read_at<R: Runtime, T: DeserializeOwned>(
    client: &mut Client<R>,
    topic: &str,
    offset: i64,
) -> Result<(Record, T)> {
    let mut records = client.records_at(topic, 0, &[offset], 1).await?.records;
    let record = records.pop().unwrap_or_default();
    let parsed = parse_record(topic, offset, &record)?;
    Ok((record, parsed))
}

fn parse_record<T: DeserializeOwned>(topic: &str, offset: i64, record: &Record) -> Result<T> {
    FORMAT
        .check(record_version(record))
        .map_err(|error| unreadable(topic, &error.to_string()))?;
    serde_json::from_slice(record.value.as_deref().unwrap_or_default())
        .map_err(|_| unreadable(topic, &format!("offset {offset} has no valid record")))
}

fn unreadable(topic: &str, reason: &str) -> FleetError {
    FleetError::Conflict(format!("cannot read topic {topic}: {reason}"))
}

/// Returns a site with its file.
///
/// # Errors
/// Same as [`read_config`]. An unreadable status is [`Site::error`].
pub async fn describe_site<R: Runtime>(client: &mut Client<R>, name: &SiteName) -> Result<Site> {
    let upstream = UpstreamCheck::load(client).await?;
    read_site(client, name, &upstream).await
}

/// Reads a site's configuration and last status, and checks its isolation and limits.
async fn read_site<R: Runtime>(
    client: &mut Client<R>,
    name: &SiteName,
    upstream: &UpstreamCheck,
) -> Result<Site> {
    let RevisedConfig { revision, config } = read_config(client, name).await?;
    let checked = match &config.user {
        Some(user) => Box::pin(upstream.check(client, name, user, &config.file)).await,
        None => Ok(()),
    };

    let mut site = Site {
        labels: config.labels,
        user: config.user,
        revision: Some(revision),
        file: Some(config.file),
        ..Site::unknown(name, None)
    };

    // An unreadable status is reported in the site, and does not fail the call.
    match Box::pin(read_last(client, &name.status_topic())).await {
        Ok(Some((record, status))) => {
            site.last_seen_ms = Some(record.timestamp);
            site.status = Some(SiteStatus::truncated(status));
        }
        Ok(None) => {}
        Err(error) => site.error = Some(error.to_string()),
    }

    site.state = site.current_state();
    if let Err(finding) = checked {
        site.add_finding(finding);
    }
    Ok(site)
}

/// Returns the sites that the user may describe and that match `selector`, sorted by name. Sites
/// whose labels cannot be read are always included.
///
/// # Errors
/// The cluster is unreachable.
pub async fn list_sites<R: Runtime>(
    client: &mut Client<R>,
    selector: &Labels,
) -> Result<Vec<Site>> {
    let upstream = UpstreamCheck::load(client).await?;
    let topics = &upstream.cluster.topics;
    let mut names: Vec<_> = topics
        .keys()
        .filter_map(|topic| SiteName::of_config_topic(topic))
        .collect();
    names.sort();

    let mut sites = Vec::new();
    for name in names {
        match read_site(client, &name, &upstream).await {
            Ok(site)
                if selector
                    .iter()
                    .all(|(key, value)| site.labels.get(key) == Some(value)) =>
            {
                sites.push(Site { file: None, ..site })
            }
            Ok(_) | Err(FleetError::NotFound(_)) => {}
            // Without a connection, the remaining sites would fail too.
            Err(FleetError::Kafka(error)) if error.is_connection_failure() => {
                return Err(FleetError::Kafka(error));
            }
            Err(error) => sites.push(Site::unknown(&name, Some(error.to_string()))),
        }
    }
    Ok(sites)
}

/// Returns the names of the sites that match `selector` and are not revoked.
///
/// # Errors
/// The selector is empty or matches no site, or the labels of a site cannot be read.
pub async fn select_sites<R: Runtime>(
    client: &mut Client<R>,
    selector: &Labels,
) -> Result<Vec<SiteName>> {
    if selector.is_empty() {
        return Err(FleetError::Invalid(
            "name a site, or select sites with labels KEY=VALUE".to_owned(),
        ));
    }

    let mut names = Vec::new();
    for site in list_sites(client, selector).await? {
        // Without a revision, the site's labels are unknown, so the selection might be incomplete.
        if site.revision.is_none() {
            return Err(FleetError::Conflict(site.error.unwrap_or_default()));
        }
        if site.user.is_some() {
            names.push(site.name.parse()?);
        }
    }
    if names.is_empty() {
        return Err(FleetError::NotFound(format!(
            "no site has the labels {}",
            format_labels(selector)
        )));
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use tailwater_client::stored_format::with_version;

    use super::*;

    #[test]
    fn record_of_a_newer_format_is_rejected() {
        let record = Record::new(serde_json::to_vec(&SiteStatus::default()).unwrap());
        assert!(parse_record::<SiteStatus>("status", 0, &record).is_ok());

        let error = parse_record::<SiteStatus>("status", 0, &with_version(record, 2)).unwrap_err();
        assert!(error.to_string().contains("format version 2"), "{error}");
    }
}
