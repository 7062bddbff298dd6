//! `quotas`: lists and sets quotas for users, client IDs and IP addresses.

use clap::{Args, Subcommand};
use serde_json::json;
use tailwater_client::security::QuotaKey;
use tailwater_client::{QuotaEntity, block_on};
use tailwater_terminal::table::{Column, Row};
use tailwater_terminal::{Usage, notice};

use crate::output::ClusterArgs;

/// The `quotas` subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Quotas {
    /// List quotas
    #[command(aliases = ["ls", "describe"])]
    List {
        #[command(flatten)]
        cluster_args: ClusterArgs,
    },
    /// Set quotas, or remove them with NAME=none
    Set(Set),
}

#[derive(Debug, Args)]
pub(crate) struct Set {
    /// User name, or `default` for all users without their own quota
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Client ID, or `default` for all client IDs without their own quota
    #[arg(long, value_name = "NAME")]
    client_id: Option<String>,
    /// IP address, or `default` for all addresses without their own quota
    #[arg(long, value_name = "ADDRESS", conflicts_with_all = ["user", "client_id"])]
    ip: Option<String>,
    /// Quotas to set: produce=10MB or fetch=50MB (bytes per second), request=50 (percent of one
    /// CPU), mutations=10 (partitions per second), connections=20 (new connections per second, with
    /// --ip)
    #[arg(required = true, value_name = "NAME=VALUE")]
    quotas: Vec<String>,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

/// The short name, key and unit of each quota.
const NAMES: [(&str, QuotaKey, &str); 5] = [
    ("produce", QuotaKey::Produce, "bytes/s"),
    ("fetch", QuotaKey::Fetch, "bytes/s"),
    ("request", QuotaKey::Request, "% of one CPU"),
    ("mutations", QuotaKey::Mutation, "partitions/s"),
    ("connections", QuotaKey::Connection, "connections/s"),
];

/// The units in which a table shows a data rate, largest first, with their sizes in bytes.
const RATE_UNITS: [(&str, f64); 6] = [
    ("GiB/s", (1 << 30) as f64),
    ("GB/s", 1e9),
    ("MiB/s", (1 << 20) as f64),
    ("MB/s", 1e6),
    ("KiB/s", (1 << 10) as f64),
    ("kB/s", 1e3),
];

const COLUMNS: [Column; 5] = [
    Column("entity", "user, client ID or IP address"),
    Column("quota", "quota type"),
    Column("value", "the limit"),
    Column(
        "unit",
        "unit of the limit; in JSON, a data rate is always in bytes/s",
    ),
    Column("kafka_name", "Kafka's name for the quota"),
];

pub(crate) fn format_entity(entity: &QuotaEntity) -> String {
    let part = |(kind, name): &(String, Option<String>)| {
        format!("{kind}={}", name.as_deref().unwrap_or("default"))
    };
    entity.iter().map(part).collect::<Vec<_>>().join(" ")
}

/// Parses `NAME=VALUE` into Kafka's name for the quota and its value, which is `None` to remove it.
pub(crate) fn parse_quota(text: &str) -> Result<(String, Option<f64>), Usage> {
    let invalid = || {
        Usage(format!(
            "invalid quota `{text}`: expected NAME=VALUE, such as produce=10MB or fetch=none"
        ))
    };
    let (name, value) = text.split_once('=').ok_or_else(invalid)?;

    // Accept the short name or Kafka's name.
    let known = NAMES
        .iter()
        .find(|(short_name, quota_key, _)| *short_name == name || quota_key.name() == name);
    let (_, key, _) = known.ok_or_else(|| {
        let known: Vec<&str> = NAMES.iter().map(|(short_name, ..)| *short_name).collect();
        Usage(format!(
            "unknown quota `{name}`: expected one of {}",
            known.join(", ")
        ))
    })?;

    // Accept a plain number, or a size such as 10MB.
    let value = match value {
        "none" => None,
        value => {
            let size = || Some(value.parse::<bytesize::ByteSize>().ok()?.as_u64() as f64);
            Some(value.parse().ok().or_else(size).ok_or_else(invalid)?)
        }
    };
    Ok((key.name().to_owned(), value))
}

/// Returns the short name of a quota, given Kafka's name.
pub(crate) fn short_name(kafka_name: &str) -> &str {
    let known = NAMES.iter().find(|(_, key, _)| key.name() == kafka_name);
    known.map_or(kafka_name, |(short_name, ..)| short_name)
}

fn unit(kafka_name: &str) -> Option<&'static str> {
    let known = NAMES.iter().find(|(_, key, _)| key.name() == kafka_name);
    known.map(|(.., unit)| *unit)
}

/// Returns the row of [`COLUMNS`] for one quota. A table shows a data rate in the largest unit that
/// needs no rounding, such as 10 MB/s.
fn row(entity: &QuotaEntity, kafka_name: &str, mut value: f64, is_table: bool) -> Row {
    let mut unit = unit(kafka_name);
    if is_table
        && unit == Some("bytes/s")
        && let Some((name, size)) = RATE_UNITS.iter().find(|(_, size)| value % size == 0.0)
    {
        value /= size;
        unit = Some(name);
    }

    // Print a whole number without `.0`.
    let whole_value = value as i64;
    let value = if whole_value as f64 == value {
        json!(whole_value)
    } else {
        json!(value)
    };
    vec![
        json!(format_entity(entity)),
        json!(short_name(kafka_name)),
        value,
        json!(unit),
        json!(kafka_name),
    ]
}

impl Set {
    fn entity(&self) -> Result<QuotaEntity, Usage> {
        let flags = [
            ("user", &self.user),
            ("client-id", &self.client_id),
            ("ip", &self.ip),
        ];
        let mut parts = Vec::new();
        for (kind, name) in flags {
            let Some(name) = name else {
                continue;
            };
            // In the protocol, the default entity has a null name.
            let name = if name == "default" {
                None
            } else {
                Some(name.clone())
            };
            parts.push((kind.to_owned(), name));
        }

        let entity: QuotaEntity = parts.into_iter().collect();
        if entity.is_empty() {
            Err(Usage("specify --user, --client-id or --ip".to_owned()))
        } else {
            Ok(entity)
        }
    }
}

impl Quotas {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        match self {
            Quotas::Set(set) => {
                let entity = set.entity()?;
                let quotas: Result<Vec<_>, Usage> =
                    set.quotas.iter().map(|text| parse_quota(text)).collect();
                let quotas = quotas?;
                set.cluster_args.change(&format_entity(&entity), |target| {
                    block_on(target.connect()?.set_quotas(&entity, &quotas))?;
                    notice!(
                        "set the quotas of {}: {}",
                        format_entity(&entity),
                        set.quotas.join(", ")
                    );
                    Ok(true)
                })
            }
            Quotas::List { cluster_args } => cluster_args.show(&COLUMNS, |client| {
                let is_table = !cluster_args.has_non_default_format();
                let mut rows = Vec::new();
                for (entity, quotas) in block_on(client.quotas())? {
                    for (name, value) in quotas {
                        rows.push(row(&entity, &name, value, is_table));
                    }
                }
                Ok(rows)
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_table_scales_data_rates() {
        for (name, value, is_table, expected) in [
            ("producer_byte_rate", 10e6, true, json!([10, "MB/s"])),
            (
                "consumer_byte_rate",
                52_428_800.0,
                true,
                json!([50, "MiB/s"]),
            ),
            ("producer_byte_rate", 1.5e6, true, json!([1500, "kB/s"])),
            ("producer_byte_rate", 1001.0, true, json!([1001, "bytes/s"])),
            (
                "producer_byte_rate",
                10e6,
                false,
                json!([10_000_000, "bytes/s"]),
            ),
            (
                "request_percentage",
                1000.0,
                true,
                json!([1000, "% of one CPU"]),
            ),
            (
                "request_percentage",
                0.5,
                true,
                json!([0.5, "% of one CPU"]),
            ),
        ] {
            let row = row(&QuotaEntity::default(), name, value, is_table);
            assert_eq!(json!(row[2..4]), expected);
        }
    }

    #[test]
    fn parses_quota_names_and_values() {
        let produce = || "producer_byte_rate".to_owned();
        assert_eq!(
            parse_quota("produce=10MB").unwrap(),
            (produce(), Some(10e6))
        );
        assert_eq!(
            parse_quota("producer_byte_rate=1.5").unwrap(),
            (produce(), Some(1.5))
        );
        assert_eq!(parse_quota("produce=none").unwrap(), (produce(), None));
        for invalid in ["produce", "produce=", "records=5"] {
            assert!(parse_quota(invalid).is_err(), "{invalid}");
        }
    }
}
