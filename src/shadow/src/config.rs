//! What is copied, from where, and how fast.

use std::num::NonZeroU64;
use std::str::FromStr;
use std::time::Duration;

use regex::Regex;
use tailwater_broker::metadata::check_topic_name;
use tailwater_client::{Client, Config, Error, OnShard};

/// A question to the source is tried again for so long; then its failure is told, and it is asked anew.
const TRY_MAX: Duration = Duration::from_secs(2);

/// See the module.
#[derive(Debug, Clone)]
pub struct ShadowConfig {
    /// How the source is reached.
    pub source: Config,
    /// Which of its topics. Its internal ones are never copied.
    pub topics: Pattern,
    /// Whose committed offsets, if anybody's.
    pub groups: Option<Pattern>,
    /// Of all shards together.
    pub bytes_per_s: Option<NonZeroU64>,
    /// How often the source is asked for its topics, their configurations and committed offsets.
    pub refresh: Duration,
}

impl ShadowConfig {
    /// The source's first brokers, as `HOST:PORT,...`.
    pub(crate) fn source_name(&self) -> String {
        let brokers: Vec<_> = self
            .source
            .bootstrap
            .iter()
            .map(ToString::to_string)
            .collect();
        brokers.join(",")
    }

    /// The client in `kept`, which is made if there is none.
    pub(crate) async fn client<'a>(
        &self,
        kept: &'a mut Option<Client<OnShard>>,
    ) -> Result<&'a mut Client<OnShard>, Error> {
        let client = match kept.take() {
            Some(client) => client,
            None => {
                let mut config = self.source.clone();
                config.timeout = TRY_MAX;
                Client::connect(OnShard, config).await?
            }
        };
        Ok(kept.insert(client))
    }
}

/// A regular expression that has to match a whole name. Commas part alternatives, too, unless it has braces.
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
        let whole = whole.map_err(|error| format!("{error}\nall names are '.*'"))?;
        Ok(Self { text, whole })
    }
}

impl Pattern {
    pub(crate) fn matches(&self, name: &str) -> bool {
        self.whole.is_match(name)
    }

    /// The alternatives that are plain names of topics.
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.text
            .split('|')
            .filter(|name| check_topic_name(name).is_ok() && self.matches(name))
    }

    pub(crate) fn text(&self) -> &str {
        &self.text
    }
}
