//! `tokens`: delegation tokens, by which a program logs in as its user without their password.

use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use jiff::Timestamp;
use serde_json::json;
use tailwater_client::{DelegationToken, block_on};

use super::output::{Column, Question};
use super::target::Target;
use crate::escape::notice;
use crate::settings::properties;

/// What to do with tokens.
#[derive(Debug, Subcommand)]
pub(crate) enum Tokens {
    /// List them
    List {
        #[command(flatten)]
        question: Question,
    },
    /// Make one that stands for the user who is logged in
    Create(Create),
    /// End one now
    Expire {
        /// Its id
        id: String,
        #[command(flatten)]
        question: Question,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Create {
    /// The file to write a client's settings to; only its owner can read it
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
    /// Who else may renew it
    #[arg(long, value_name = "USER")]
    renewer: Vec<String>,
    /// How long it lives at most [default: as the cluster has it]
    #[arg(long, value_name = "HOURS")]
    hours: Option<u32>,
    #[command(flatten)]
    question: Question,
}

const COLUMNS: [Column; 4] = [
    Column("token", "its id"),
    Column("owner", "whom it stands for"),
    Column("ends", "when, unless it is renewed"),
    Column("ends_at_last", "when, whatever happens"),
];

fn time(ms: i64) -> serde_json::Value {
    Timestamp::from_millisecond(ms).map_or(serde_json::Value::Null, |time| json!(time.to_string()))
}

/// As Java's clients read it, and the commands here.
fn settings(token: &DelegationToken, target: &Target) -> anyhow::Result<String> {
    // The id comes from the broker, and must not add options or lines to the file.
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
    anyhow::ensure!(
        token.id.chars().all(is_plain),
        "the broker returned an invalid token id: {}",
        token.id
    );
    let (bootstrap, others) = target.resolved()?;
    let is_login = |setting: &&String| setting.starts_with("sasl.");
    let others = others.iter().filter(|setting| !is_login(setting));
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
    /// Makes the file first: a token that cannot be kept is not made.
    fn make(&self, target: &Target) -> anyhow::Result<bool> {
        let path = &self.to;
        let file = std::fs::OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path);
        let mut file = file.with_context(|| format!("{} cannot be written", path.display()))?;
        let made = target.connect().and_then(|mut client| {
            let lifetime_ms = self.hours.map(|hours| i64::from(hours) * 3_600_000);
            Ok(block_on(client.create_token(&self.renewer, lifetime_ms))?)
        });
        let token = match made {
            Ok(token) => token,
            Err(error) => {
                std::fs::remove_file(path)?;
                return Err(error);
            }
        };
        file.write_all(settings(&token, target)?.as_bytes())?;
        notice!("token {} of {}: {}", token.id, token.owner, path.display());
        Ok(true)
    }
}

impl Tokens {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        match self {
            Tokens::Create(create) => {
                let name = create.to.to_string_lossy();
                create.question.change(&name, |target| create.make(target))
            }
            Tokens::Expire { id, question } => question.change(id, |target| {
                block_on(target.connect()?.end_token(id))?;
                Ok(true)
            }),
            Tokens::List { question } => question.show(&COLUMNS, |client| {
                let all = block_on(client.tokens())?.into_iter();
                let row = |of: DelegationToken| {
                    vec![
                        json!(of.id),
                        json!(of.owner),
                        time(of.ends_ms.0),
                        time(of.ends_ms.1),
                    ]
                };
                Ok(all.map(row).collect())
            }),
        }
    }
}
