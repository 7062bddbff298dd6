//! `/v1/latency`: request latency at given percentiles, broken down into *stages*, the steps of
//! processing such as `read`, `wal_write` and `replication`.
//!
//! The query parameters are:
//!
//! - `api`: a Kafka API name. The default is every API with requests.
//! - `percentile`: a comma-separated list. The default is 50, 99 and 99.9.
//! - `shard`: the number of one broker thread. The default is all combined.
//! - `last`: the period in seconds, up to an hour. The default is the time since startup.
//! - `topic` and `client`: a topic name and a client ID. The broker keeps no history of these, so
//!   it [measures](crate::selection) the Produce requests of the next few seconds.
//!
//! The stage times of a percentile are averages over the requests in that percentile's histogram
//! bucket, whose resolution is one eighth. They therefore add up to the latency of such a request,
//! which separate percentiles of each stage would not.

use std::time::Duration;

use serde_json::{Map, Value, json};
use tailwater_shards::{ShardId, Snapshot, Stage};
use tailwater_wire::ApiKey;

use crate::IS_OPTIMIZED;
use crate::broker_state::ServingState;
use crate::limits::{PERCENTILES_MAX, SELECTION_TIME};
use crate::selection::Selection;

const PERCENTILES_DEFAULT: &[f64] = &[50.0, 99.0, 99.9];

/// The parsed query parameters.
#[derive(Debug, PartialEq)]
pub(crate) struct LatencyQuery {
    pub(crate) apis: Vec<ApiKey>,
    pub(crate) percentiles: Vec<f64>,
    shard: Option<u16>,
    pub(crate) last: Option<Duration>,
    pub(crate) selection: Option<Selection>,
}

/// Returns Kafka's name for an API.
pub(crate) fn name_of(api: ApiKey) -> String {
    format!("{api:?}")
}

/// The reason why a query string is rejected. The message is one line.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum QueryError {
    #[error("unknown parameter `{0}`: expected api, percentile, shard, last, topic or client")]
    UnknownParameter(String),
    #[error("unknown API `{0}`: use a Kafka API name such as Produce")]
    UnknownApi(String),
    #[error("invalid percentile `{0}`: expected 0 to 100")]
    InvalidPercentile(String),
    #[error("too many percentiles: the limit is {PERCENTILES_MAX}")]
    TooManyPercentiles,
    #[error("invalid shard `{0}`: expected a number")]
    InvalidShard(String),
    #[error("shard {} does not exist", .0.0)]
    NoSuchShard(ShardId),
    #[error("invalid value `{0}` for `last`: expected a number of seconds")]
    InvalidPeriod(String),
    #[error("a topic or client is measured from now on, so it cannot be combined with `last`")]
    SelectionWithPeriod,
    #[error("a topic or client can be selected only for Produce requests")]
    SelectionOfOtherApi,
    #[error("the diagnosis covers all topics and clients: omit `topic` and `client`")]
    SelectionInDiagnosis,
}

/// The requests of one API in the period that a query selects.
pub(crate) struct PeriodRequests {
    /// Their histograms, merged across the selected shards.
    pub(crate) snapshot: Snapshot,
    /// The period's actual length, or `None` if the period began at startup.
    pub(crate) covered: Option<Duration>,
}

impl LatencyQuery {
    /// Parses a query string.
    pub(crate) fn parse(query: &str) -> Result<Self, QueryError> {
        let mut requested = Self {
            apis: ApiKey::ALL.to_vec(),
            percentiles: PERCENTILES_DEFAULT.to_vec(),
            shard: None,
            last: None,
            selection: None,
        };

        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            let value = &*value;
            match &*name {
                "api" => requested.apis = vec![api(value)?],
                "percentile" => requested.percentiles = percentiles(value)?,
                "shard" => {
                    let shard = value.parse();
                    requested.shard =
                        Some(shard.map_err(|_| QueryError::InvalidShard(value.to_owned()))?);
                }
                "last" => {
                    let seconds = value.parse().map(Duration::from_secs);
                    requested.last =
                        Some(seconds.map_err(|_| QueryError::InvalidPeriod(value.to_owned()))?);
                }
                "topic" => {
                    requested.selection.get_or_insert_default().topic = Some(value.to_owned());
                }
                "client" => {
                    requested.selection.get_or_insert_default().client = Some(value.to_owned());
                }
                _ => return Err(QueryError::UnknownParameter(name.into_owned())),
            }
        }

        if requested.selection.is_some() {
            if requested.last.is_some() {
                return Err(QueryError::SelectionWithPeriod);
            }
            if !requested.apis.contains(&ApiKey::Produce) {
                return Err(QueryError::SelectionOfOtherApi);
            }
        }
        Ok(requested)
    }

    /// Returns the selected shards.
    pub(crate) fn shards(&self, serving: &ServingState) -> Result<Vec<ShardId>, QueryError> {
        match self.shard {
            None => Ok(serving.shards().collect()),
            Some(shard) if serving.shards().any(|known| known.0 == shard) => {
                Ok(vec![ShardId(shard)])
            }
            Some(shard) => Err(QueryError::NoSuchShard(ShardId(shard))),
        }
    }

    /// Returns the histograms of the selected period, or `None` if it had no requests.
    pub(crate) fn snapshot(
        &self,
        serving: &ServingState,
        api: ApiKey,
        shards: &[ShardId],
    ) -> Option<PeriodRequests> {
        let Some(last) = self.last else {
            return Some(PeriodRequests {
                snapshot: snapshot(serving, api, shards)?,
                covered: None,
            });
        };
        let (all, covered) = serving.history.since(serving, api, shards, last)?;
        Some(PeriodRequests {
            snapshot: all,
            covered: Some(covered),
        })
    }
}

pub(crate) fn api(name: &str) -> Result<ApiKey, QueryError> {
    let mut all = ApiKey::ALL.iter().copied();
    all.find(|api| name_of(*api).eq_ignore_ascii_case(name))
        .ok_or_else(|| QueryError::UnknownApi(name.to_owned()))
}

fn percentiles(text: &str) -> Result<Vec<f64>, QueryError> {
    let parse_percentile = |word: &str| match word.parse::<f64>() {
        Ok(percent) if (0.0..=100.0).contains(&percent) => Ok(percent),
        _ => Err(QueryError::InvalidPercentile(word.to_owned())),
    };

    let all: Vec<_> = text.split(',').take(PERCENTILES_MAX + 1).collect();
    if all.len() > PERCENTILES_MAX {
        return Err(QueryError::TooManyPercentiles);
    }
    all.into_iter().map(parse_percentile).collect()
}

/// Builds the JSON response.
pub(crate) fn response(
    serving: &ServingState,
    requested: &LatencyQuery,
) -> Result<Value, QueryError> {
    let shards = requested.shards(serving)?;

    let mut apis = Vec::new();
    let mut covered_seconds = None;
    for api in &requested.apis {
        let Some(PeriodRequests {
            snapshot: all,
            covered,
        }) = requested.snapshot(serving, *api, &shards)
        else {
            continue;
        };
        covered_seconds = covered_seconds.or(covered.map(|covered| covered.as_secs().max(1)));
        apis.push(api_row(*api, &all, requested));
    }

    let since = match requested.last {
        None => json!("start"),
        Some(last) => json!({"seconds": covered_seconds.unwrap_or(last.as_secs())}),
    };
    Ok(envelope(requested, &since, &apis))
}

/// Builds the JSON response from the measured Produce requests of a topic or client.
pub(crate) fn selection_response(requested: &LatencyQuery, selected: &Snapshot) -> Value {
    let mut apis = Vec::new();
    if selected.count() > 0 {
        apis.push(api_row(ApiKey::Produce, selected, requested));
    }
    let since = json!({"seconds": SELECTION_TIME.as_secs()});
    envelope(requested, &since, &apis)
}

fn envelope(requested: &LatencyQuery, since: &Value, apis: &[Value]) -> Value {
    let shard = requested.shard.map_or(json!("all"), |shard| json!(shard));
    json!({"unit": "ns", "optimized": IS_OPTIMIZED, "since": since, "shard": shard, "apis": apis})
}

/// Describes the requested percentiles of one API.
fn api_row(api: ApiKey, all: &Snapshot, requested: &LatencyQuery) -> Value {
    let at = requested.percentiles.iter();
    let at: Vec<_> = at.filter_map(|percent| row(all, *percent)).collect();
    json!({"api": name_of(api), "requests": all.count(), "percentiles": at})
}

/// Merges the histograms of `api` across `shards`.
fn snapshot(serving: &ServingState, api: ApiKey, shards: &[ShardId]) -> Option<Snapshot> {
    let kind = usize::try_from(api as i16).ok()?;
    let shards = shards.iter();
    let each = shards.filter_map(|shard| serving.metrics.latencies.snapshot(*shard, kind));
    each.reduce(|mut merged, snapshot| {
        merged.merge(&snapshot);
        merged
    })
}

/// Describes the bucket of one percentile, with the stages that any request has passed through.
fn row(all: &Snapshot, percent: f64) -> Option<Value> {
    let at = all.at_percentile(percent)?;
    let stages = Stage::ALL.iter().zip(at.stages_ns);
    let stages = stages.filter(|(stage, _)| all.stage(**stage).count() > 0);
    let stages: Map<String, Value> = stages
        .map(|(stage, nanos)| (stage.name().to_owned(), json!(nanos)))
        .collect();
    Some(json!({
        "percentile": percent,
        "lower_bound_ns": at.from_ns,
        "upper_bound_ns": at.below_ns,
        "requests": at.requests,
        "stages": stages,
    }))
}
