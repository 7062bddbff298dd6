//! The shadow's configuration: source cluster, topic and group selection, and rate limit.

use std::num::NonZeroU64;
use std::str::FromStr;
use std::time::Duration;

use regex::Regex;
use tailwater_client::{Client, Config, Error};
use tailwater_client_shards::OnShard;
use tailwater_metadata::check_topic_name;

/// How long a request to the source cluster is retried. After that, the failure is reported and the next sync tries
/// again.
const RETRY_TIMEOUT: Duration = Duration::from_secs(2);

/// The configuration for mirroring a source cluster.
#[derive(Debug, Clone)]
pub struct ShadowConfig {
    /// The client configuration for the source cluster.
    pub source: Config,
    /// The topics to mirror. Internal topics are never mirrored.
    pub topics: Pattern,
    /// The groups whose committed offsets are synced, if any.
    pub groups: Option<Pattern>,
    /// The fetch rate limit in bytes per second, summed over all shards.
    pub bytes_per_s: Option<NonZeroU64>,
    /// The interval for syncing topics, configurations and committed offsets from the source.
    pub refresh: Duration,
}

impl ShadowConfig {
    /// Returns the source's bootstrap servers as `HOST:PORT,...`.
    pub(crate) fn source_name(&self) -> String {
        let brokers: Vec<_> = self
            .source
            .bootstrap
            .iter()
            .map(ToString::to_string)
            .collect();
        brokers.join(",")
    }

    /// Returns the client cached in `cached`, connecting first if there is none.
    pub(crate) async fn client<'a>(
        &self,
        cached: &'a mut Option<Client<OnShard>>,
    ) -> Result<&'a mut Client<OnShard>, Error> {
        let client = match cached.take() {
            Some(client) => client,
            None => {
                let mut config = self.source.clone();
                config.timeout = RETRY_TIMEOUT;
                Client::connect(OnShard, config).await?
            }
        };
        Ok(cached.insert(client))
    }
}

/// A regular expression that must match a whole name. Commas also separate alternatives, unless the expression contains
/// braces.
#[derive(Debug, Clone)]
pub struct Pattern {
    text: String,
    whole: Regex,
}

impl FromStr for Pattern {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = if text.contains('{') {
            text.to_owned()
        } else {
            text.replace(',', "|")
        };
        let whole = Regex::new(&text).and_then(|_| Regex::new(&format!("^(?:{text})$")));
        let whole = whole.map_err(|error| format!("{error}\nuse '.*' to match all names"))?;
        Ok(Self { text, whole })
    }
}

impl Pattern {
    pub(crate) fn matches(&self, name: &str) -> bool {
        self.whole.is_match(name)
    }

    /// Returns the alternatives that are literal topic names.
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.text
            .split('|')
            .filter(|name| check_topic_name(name).is_ok() && self.matches(name))
    }

    pub(crate) fn text(&self) -> &str {
        &self.text
    }
}
