//! The commands that use the analytics service.
//!
//! That service runs SQL queries, searches, and *jobs*: long-running tasks such as a sink that
//! writes a topic to a table. The commands only call the service's HTTP API, so they also work in a
//! build without the service. [`AnalyticsArgs`] finds the service's URL and creates the client.

mod cdc;
mod cdc_verify;
mod connectors;
mod job_options;
mod jobs;
mod lineage;
mod pipelines;
mod query;
mod search;
mod transforms;
mod views;

use std::sync::OnceLock;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use serde::de::DeserializeOwned;
use tailwater_analytics_api::{AnalyticsClient, AnalyticsError};

pub(super) use self::cdc::CdcOptions;
pub(super) use self::connectors::Connectors;
pub(super) use self::job_options::{IndexOptions, SinkOptions, resolve_paths};
pub(super) use self::jobs::Jobs;
pub(super) use self::lineage::Lineage;
pub(super) use self::pipelines::PipelineOptions;
pub(super) use self::query::Query;
pub(super) use self::search::Search;
pub use self::transforms::TransformLoader;
pub(super) use self::transforms::TransformOptions;
pub(super) use self::views::ViewOptions;
use super::service_url::{ServiceUrl, is_default_broker};
use tailwater_client::block_on;
use tailwater_settings::client::{ANALYTICS_URL_KEY, Target};
use tailwater_terminal::Usage;

/// The time limit of a request other than a query. Creating a job may involve a catalog, a bucket
/// or a model.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// The argument that selects an analytics service.
#[derive(Debug, Args)]
pub(crate) struct AnalyticsArgs {
    /// Analytics service URL. Your Kafka credentials are sent only to a URL from this flag or the client
    /// settings [default: analytics.url in -F or the profile, $TAILWATER_ANALYTICS_URL, or port 8084 if the broker is localhost:9092]
    #[arg(long, global = true, value_name = "URL")]
    analytics_url: Option<String>,
    /// Set once the service is known to belong to the selected cluster.
    #[arg(skip)]
    verified: OnceLock<()>,
}

impl AnalyticsArgs {
    pub(super) fn url(&self) -> ServiceUrl<'_> {
        ServiceUrl {
            flag: self.analytics_url.as_deref(),
            property: ANALYTICS_URL_KEY,
            variable: "TAILWATER_ANALYTICS_URL",
            local: "http://127.0.0.1:8084",
        }
    }

    /// Returns a client, or `None` if no service is named and the broker is not at the default
    /// address.
    pub(super) fn client_if_known(
        &self,
        target: &Target,
    ) -> anyhow::Result<Option<AnalyticsClient>> {
        let Some(endpoint) = self.url().resolve(target)? else {
            return Ok(None);
        };
        let client = AnalyticsClient::new(&endpoint.url, endpoint.trust.as_ref());
        let client = client
            .map_err(|error| Usage(error.to_string()))?
            .with_timeout(Some(REQUEST_TIMEOUT));

        // If the user has not selected a broker, the service alone determines the cluster, and
        // there is nothing to verify.
        if target.is_explicit() || !is_default_broker(&target.resolved()?.bootstrap)? {
            self.verify(&client, target)?;
        }
        Ok(Some(client.with_authorization(endpoint.authorization)))
    }

    /// Checks that a service named by the environment variable belongs to the cluster of `target`.
    /// The variable may have been set for another cluster.
    pub(super) fn verify(&self, client: &AnalyticsClient, target: &Target) -> anyhow::Result<()> {
        let named = self.url().named(target)?;
        let is_from_environment = named.is_some_and(|url| url.is_from_environment);
        if !is_from_environment || self.verified.get().is_some() {
            return Ok(());
        }

        let actual = match client.cluster_id() {
            // Another kind of service answers at this URL.
            Err(AnalyticsError::Rejected { status: 404, .. }) => None,
            id => id?,
        };
        let expected = block_on(target.connect()?.describe_brokers())?.id;
        if actual.is_none() || actual != expected {
            let verb = if actual.is_some() {
                "belongs"
            } else {
                "may belong"
            };
            let bootstrap = target.resolved()?.bootstrap;
            let message = format!(
                "the service in $TAILWATER_ANALYTICS_URL {verb} to another cluster than \
                 {bootstrap}: name the right one with --analytics-url URL"
            );
            return Err(Usage(message).into());
        }

        self.verified.get_or_init(|| ());
        Ok(())
    }

    /// Returns a client.
    pub(super) fn client(&self, target: &Target) -> anyhow::Result<AnalyticsClient> {
        let message = "no analytics service is configured: pass --analytics-url URL, such as \
                       http://127.0.0.1:8084";
        let missing = || Usage(message.to_owned());
        Ok(self.client_if_known(target)?.ok_or_else(missing)?)
    }
}

/// Returns a hint on how to fix an error, if one is known.
pub(super) fn hint(error: &AnalyticsError) -> Option<&'static str> {
    match error {
        AnalyticsError::Unreachable(_) => Some(
            "start it with `tailwater serve --services analytics`, which needs the full edition (cargo build --features full), \
             or select another one with --analytics-url URL",
        ),
        AnalyticsError::Rejected { status: 401, .. } => Some(
            "check your Kafka credentials, which are sent only to a service named with --analytics-url or the client property analytics.url",
        ),
        _ => None,
    }
}

/// Returns a parser for the variants of an enum of the API, given their names in JSON.
fn one_of<T: DeserializeOwned + Clone + Send + Sync + 'static>(
    names: &'static [&'static str],
) -> impl TypedValueParser<Value = T> {
    PossibleValuesParser::new(names).try_map(|name| serde_json::from_value::<T>(name.into()))
}

/// Parses a duration such as `30s` into milliseconds.
fn parse_duration_ms(text: &str) -> anyhow::Result<u64> {
    const INVALID: &str = "expected a duration such as 500ms, 30s, 5m, 24h or 7d";
    if text == "0" {
        return Ok(0);
    }

    let span: jiff::Span = text.parse().ok().context(INVALID)?;
    let duration = span
        .to_duration(jiff::SpanRelativeTo::days_are_24_hours())
        .ok()
        .context(INVALID)?;

    // Reject less than a millisecond, because rounding down to 0 would turn some settings off.
    if !duration.is_zero() && duration.as_millis() <= 0 {
        anyhow::bail!(INVALID);
    }
    u64::try_from(duration.as_millis()).ok().context(INVALID)
}

/// Formats Unix milliseconds as in RFC 3339.
fn format_time(unix_ms: i64) -> String {
    let time = jiff::Timestamp::from_millisecond(unix_ms);
    time.map_or_else(|_| unix_ms.to_string(), |time| format!("{time:.3}"))
}
