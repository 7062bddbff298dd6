//! The commands that speak to a running cluster, of any broker that speaks Kafka's protocol.
//!
//! What a command was asked for goes to standard output, everything else to standard error. Exit codes: 0
//! done, 1 refused or a problem found, 2 wrong usage, 3 no answer in time; who is interrupted ends by the
//! signal, which shells show as 130.

// Commands print text from brokers and other clients: use `notice!` and `TerminalSafe`, which escape it.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod acls;
mod bundle;
mod check;
mod client_file;
mod completions;
mod connections;
mod consume;
mod copies;
mod credentials;
mod escapes;
mod groups;
mod info;
mod json;
mod latency;
mod offsets;
mod operators;
mod orders;
mod output;
mod plan;
mod produce;
mod profiles;
mod quotas;
mod reading;
mod shadow;
mod shell;
mod target;
mod terminal;
mod times;
mod tokens;
mod top;
mod topics;
mod users;

use std::io::ErrorKind;

use clap::Subcommand;
use tailwater_client::Error;

use crate::escape::notice;

pub(crate) use check::UNKNOWN;
pub(crate) use completions::complete;
pub(crate) use orders::keep_ordering;
pub(crate) use shadow::Source;
pub(crate) use terminal::shell_word;

/// Kafka's code for a topic that is not there.
const TOPIC_UNKNOWN: i16 = 3;

/// Refused, or a problem found.
const REFUSED: u8 = 1;
const WRONG_USAGE: u8 = 2;
const NO_ANSWER: u8 = 3;
/// What shells show of who was ended by SIGINT.
const INTERRUPTED: i32 = 130;

/// What can be asked of a cluster.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show the cluster's brokers
    Info(info::Info),
    /// List, describe, create, change, delete, copy topics
    #[command(subcommand)]
    Topics(topics::Topics),
    /// List, describe, reset, delete consumer groups
    #[command(subcommand)]
    Groups(groups::Groups),
    /// Write records: a value, lines of standard input or a file, or made up ones
    Produce(produce::Produce),
    /// Read records, up to what is there now or following what comes
    Consume(consume::Consume),
    /// Show what the broker does now: by shard, stage, partition, client or group
    Top(top::Top),
    /// Show in which stages the time of requests went
    Latency(latency::Latency),
    /// Show who is connected, what each has asked, and what it holds
    Connections(connections::Connections),
    /// Show each partition with its leader, its records and what was slow about it
    Partitions(top::Partitions),
    /// Write all that a report of a fault needs into one file
    Bundle(bundle::Bundle),
    /// Say whether lag, latency, disk or readiness are within bounds, for cron and monitoring
    Check {
        #[command(subcommand)]
        check: check::Check,
        #[command(flatten)]
        output: output::Output,
    },
    /// List, add, remove users who log in with a password
    #[command(subcommand)]
    Users(users::Users),
    /// List, give, take back what users may do
    #[command(subcommand)]
    Acls(acls::Acls),
    /// List, set how much users, clients and addresses may use
    #[command(subcommand)]
    Quotas(quotas::Quotas),
    /// List, make, end tokens by which programs log in for a user
    #[command(subcommand)]
    Tokens(tokens::Tokens),
    /// Run a broker that copies live topics of any Kafka; see how far they are, verify and promote them
    #[command(subcommand)]
    Shadow(shadow::Shadow),
    /// Keep names for clusters
    Profile {
        #[command(subcommand)]
        profile: profiles::Profile,
        #[command(flatten)]
        output: output::Output,
    },
    /// Type commands one after the other
    Shell(shell::Shell),
    /// Print what a shell needs to complete commands, topics and groups
    Completions(completions::Completions),
}

/// A mistake in what the user wrote.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Usage(pub(crate) String);

/// Nobody answers, or not in time.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Silence(pub(crate) String);

/// Whoever reads the output has gone.
fn is_closed_pipe(error: &anyhow::Error) -> bool {
    let mut io = error
        .chain()
        .filter_map(|cause| cause.downcast_ref::<std::io::Error>());
    io.any(|error| error.kind() == ErrorKind::BrokenPipe) && error.downcast_ref::<Error>().is_none()
}

/// The credentials of all users of the broker that a client's settings name.
pub(crate) fn credentials_of(
    settings: &std::path::Path,
) -> anyhow::Result<Vec<tailwater_client::KnownCredential>> {
    let mut client = target::Target::of_file(settings).connect()?;
    Ok(tailwater_client::block_on(client.credentials())?)
}

fn exit_code(error: &anyhow::Error) -> u8 {
    match error.downcast_ref::<Error>() {
        Some(error) if error.is_silence() => NO_ANSWER,
        Some(Error::Usage(_)) => WRONG_USAGE,
        Some(_) => REFUSED,
        None if error.downcast_ref::<Usage>().is_some() => WRONG_USAGE,
        None if error.downcast_ref::<Silence>().is_some() => NO_ANSWER,
        None => REFUSED,
    }
}

/// Carries a command out. The exit code.
pub(crate) fn run(command: &Command) -> u8 {
    let done = match command {
        Command::Info(info) => info.run(),
        Command::Topics(topics) => topics.run(),
        Command::Groups(groups) => groups.run(),
        Command::Produce(produce) => produce.run(),
        Command::Consume(consume) => consume.run(),
        Command::Top(top) => top.run(),
        Command::Latency(latency) => latency.run(),
        Command::Connections(connections) => connections.run(),
        Command::Partitions(partitions) => partitions.run(),
        Command::Bundle(bundle) => bundle.run(),
        Command::Check { check, output } => return check.run(output),
        Command::Users(users) => users.run(),
        Command::Acls(acls) => acls.run(),
        Command::Quotas(quotas) => quotas.run(),
        Command::Tokens(tokens) => tokens.run(),
        Command::Shadow(shadow) => shadow.run(),
        Command::Profile { profile, output } => profile.run(output),
        Command::Shell(shell) => shell.run(),
        Command::Completions(completions) => completions.run(),
    };
    match done {
        Ok(()) => 0,
        // As `head` does: it has seen enough.
        Err(error) if is_closed_pipe(&error) => 0,
        Err(error) => {
            notice!("tailwater: {error:#}");
            if let Some(step) = next_step(&error) {
                notice!("  {step}");
            }
            exit_code(&error)
        }
    }
}

/// What to do about it, where that is known.
fn next_step(error: &anyhow::Error) -> Option<&'static str> {
    const NO_LEADER: i16 = 5;
    const TOPIC_EXISTS: i16 = 36;
    const LOGIN_FAILED: i16 = 58;
    let error = error.downcast_ref::<Error>()?;
    let step = match error {
        Error::Unreachable { .. } => {
            "`tailwater serve` starts a broker; -b HOST:PORT names another one"
        }
        Error::Misdirected { .. } => {
            "the broker has to tell clients an address that they reach: its --advertise, or \
             advertised.listeners of a Kafka"
        }
        Error::NotKafka { .. } => {
            "is it another port, or one that wants TLS? -X security.protocol=SASL_SSL, or -F FILE with a client's settings"
        }
        Error::NotEncrypted { .. } => {
            "check the CA (ssl.truststore.location or ssl.ca.location), that the broker's certificate has \
             this host name, and the client certificate (ssl.keystore.location) if one is required"
        }
        _ => match error.code() {
            Some(TOPIC_UNKNOWN) => "`tailwater topics list` shows which there are",
            Some(NO_LEADER) => {
                "`tailwater topics describe` shows who leads what; -p names the other partitions"
            }
            Some(LOGIN_FAILED) => "check the credentials; the broker's log has the reason",
            Some(TOPIC_EXISTS) => "`tailwater topics alter` changes it",
            _ => return None,
        },
    };
    Some(step)
}
