//! The broker's port for operators: what `serve --admin` answers.

use std::time::Duration;

use anyhow::bail;
use clap::Args;
use serde_json::Value;

use super::{Silence, Usage, credentials};

/// How long it may take to answer.
const ANSWER_MAX: Duration = Duration::from_secs(10);
/// The variable that says where the token is.
const TOKEN: &str = "TAILWATER_OPERATORS_TOKEN";
const UNAUTHORIZED: u16 = 401;

/// Where it is.
#[derive(Debug, Clone, Args)]
pub(crate) struct Operators {
    /// Where the broker answers operators: what `serve --admin` was given [default: TAILWATER_OPERATORS, or 127.0.0.1:9644]
    #[arg(long, value_name = "HOST:PORT")]
    admin: Option<String>,
}

impl Operators {
    fn address(&self) -> String {
        let variable = std::env::var("TAILWATER_OPERATORS").ok();
        let address = self.admin.clone().or(variable);
        address.unwrap_or_else(|| "127.0.0.1:9644".to_owned())
    }

    /// Status and text of a path.
    pub(super) fn get(&self, path: &str) -> anyhow::Result<(i32, String)> {
        let address = self.address();
        // A name that a user has written may have letters that no address has.
        let path: String = path
            .chars()
            .map(|c| if c.is_ascii_graphic() { c } else { '?' })
            .collect();
        let nobody = |error: String| {
            Silence(format!(
                "nobody answers operators at {address}: `tailwater serve --admin {address}` does ({error})"
            ))
        };
        let token = std::env::var(TOKEN)
            .ok()
            .map(|place| credentials::secret(&place))
            .transpose()?;
        let asked =
            tailwater_client::security::http::get(&address, &path, token.as_ref(), ANSWER_MAX);
        let (status, text) = asked.map_err(nobody)?;
        if status == UNAUTHORIZED {
            let sentence =
                format!("operators at {address} have to show a token: {TOKEN}=file:PATH names it");
            return Err(anyhow::Error::msg(sentence));
        }
        Ok((status.into(), text))
    }

    /// What a path says, as JSON.
    pub(super) fn json(&self, path: &str) -> anyhow::Result<Value> {
        match self.get(path)? {
            (200, text) => Ok(serde_json::from_str(&text)?),
            (400, sentence) if !sentence.trim().is_empty() => {
                Err(Usage(sentence.trim().to_owned()).into())
            }
            (_, sentence) if !sentence.trim().is_empty() => bail!("{}", sentence.trim()),
            (status, _) => bail!(
                "{} answers with status {status}, as no broker does",
                self.address()
            ),
        }
    }
}

/// Of a metric, each shard's value.
pub(super) fn of_shards(metrics: &str, name: &str) -> Vec<f64> {
    let prefix = format!("{name}{{shard=\"");
    let lines = metrics.lines().filter(|line| line.starts_with(&prefix));
    let values = lines.filter_map(|line| line.rsplit(' ').next()?.parse().ok());
    values.collect()
}

/// Microseconds of an answer's nanoseconds.
pub(super) fn us(nanos: &Value) -> Value {
    let nanos = nanos.as_u64();
    nanos.map_or(Value::Null, |nanos| (nanos / 1_000).into())
}

/// Nanoseconds as people read them.
pub(super) fn duration(nanos: u64) -> String {
    match nanos {
        0..10_000 => format!("{nanos} ns"),
        10_000..10_000_000 => format!("{} us", nanos / 1_000),
        10_000_000..10_000_000_000 => format!("{} ms", nanos / 1_000_000),
        _ => format!("{} s", nanos / 1_000_000_000),
    }
}

/// The stage that took longest, of an object of stages.
pub(super) fn longest(stages: &Value) -> Option<(&str, u64)> {
    let stages = stages.as_object()?.iter();
    let stages = stages.map(|(name, nanos)| (name.as_str(), nanos.as_u64().unwrap_or(0)));
    stages.max_by_key(|(_, nanos)| *nanos)
}
