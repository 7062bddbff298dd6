//! `tokens`: manages delegation tokens, which let a program authenticate as a user without the
//! user's password.

use std::io::Write as _;
use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use jiff::Timestamp;
use serde_json::json;
use tailwater_client::{DelegationToken, block_on};
use tailwater_settings::client::Target;
use tailwater_settings::properties;
use tailwater_terminal::notice;
use tailwater_terminal::table::Column;

use crate::output::ClusterArgs;
use crate::output_file::create_private;

/// The `tokens` subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Tokens {
    /// List delegation tokens
    List {
        #[command(flatten)]
        cluster_args: ClusterArgs,
    },
    /// Create a delegation token for the authenticated user
    Create(Create),
    /// Expire a delegation token immediately
    Expire {
        /// Token ID
        id: String,
        #[command(flatten)]
        cluster_args: ClusterArgs,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Create {
    /// Client properties file to create for the token, readable only by its owner
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
    /// Additional user who may renew the token; may be repeated
    #[arg(long, value_name = "USER")]
    renewer: Vec<String>,
    /// Maximum lifetime in hours [default: the broker's setting]
    #[arg(long, value_name = "HOURS")]
    hours: Option<u32>,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

const COLUMNS: [Column; 4] = [
    Column("token", "token ID"),
    Column("owner", "principal that the token authenticates as"),
    Column(
        "expiry_time",
        "time at which the token expires unless it is renewed",
    ),
    Column("max_time", "time beyond which the token cannot be renewed"),
];

fn time(ms: i64) -> serde_json::Value {
    Timestamp::from_millisecond(ms).map_or(serde_json::Value::Null, |time| json!(time.to_string()))
}

/// Returns a client properties file for the token, usable by Java clients and by these commands.
fn settings(token: &DelegationToken, target: &Target) -> anyhow::Result<String> {
    // The ID comes from the broker, so check that it cannot inject options or lines into the file.
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
    anyhow::ensure!(
        token.id.chars().all(is_plain),
        "the broker returned an invalid token id: {}",
        token.id
    );

    // Keep the user's connection settings, and replace the SASL settings with the token.
    let resolved = target.resolved()?;
    let bootstrap = resolved.bootstrap;
    let is_sasl = |setting: &&String| setting.starts_with("sasl.");
    let others = resolved.settings.iter().filter(|setting| !is_sasl(setting));
    let others: String = others
        .map(|setting| properties::escape(setting) + "\n")
        .collect();
    Ok(format!(
        "bootstrap.servers={bootstrap}\n{others}sasl.mechanism=SCRAM-SHA-256\n\
         sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required \
         username=\"{}\" password=\"{}\" tokenauth=\"true\";\n",
        token.id, token.hmac.0
    ))
}

impl Create {
    /// Creates the token and writes its properties file. The file is created first, so that no
    /// token is issued that cannot be saved.
    fn issue(&self, target: &Target) -> anyhow::Result<bool> {
        let path = &self.to;
        let file = create_private(path);
        let mut file = file.with_context(|| format!("cannot create {}", path.display()))?;

        let created = target.connect().and_then(|mut client| {
            let lifetime_ms = self.hours.map(|hours| i64::from(hours) * 3_600_000);
            Ok(block_on(client.create_token(&self.renewer, lifetime_ms))?)
        });
        let token = match created {
            Ok(token) => token,
            Err(error) => {
                std::fs::remove_file(path)?;
                return Err(error);
            }
        };

        file.write_all(settings(&token, target)?.as_bytes())?;
        notice!(
            "created token {} for {}; client properties written to {}",
            token.id,
            token.owner,
            path.display()
        );
        Ok(true)
    }
}

impl Tokens {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        match self {
            Tokens::Create(create) => {
                let name = create.to.to_string_lossy();
                create
                    .cluster_args
                    .change(&name, |target| create.issue(target))
            }
            Tokens::Expire { id, cluster_args } => cluster_args.change(id, |target| {
                block_on(target.connect()?.expire_token(id))?;
                notice!("expired token {id}");
                Ok(true)
            }),
            Tokens::List { cluster_args } => cluster_args.show(&COLUMNS, |client| {
                let all = block_on(client.tokens())?.into_iter();
                let row = |token: DelegationToken| {
                    // `ends_ms` is the pair of the expiry time and the maximum time.
                    vec![
                        json!(token.id),
                        json!(token.owner),
                        time(token.ends_ms.0),
                        time(token.ends_ms.1),
                    ]
                };
                Ok(all.map(row).collect())
            }),
        }
    }
}
