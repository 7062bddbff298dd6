//! `tailwater quickstart`: sets up a first broker.
//!
//! [`Quickstart::run`] asks a few questions and collects the answers in a [`Plan`]. It validates
//! the plan as `tailwater serve` would, and checks the host as `tailwater doctor` does. It then
//! writes a configuration file and prints the commands to run next. It does not start the broker.

mod plan;
mod questions;

use std::fs::{self, File};
use std::io::{self, IsTerminal, Write as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::Args;
use tailwater_client::{Address, PORT};
use tailwater_server::Voter;
use tailwater_settings::{CommandLine, Key, advertised, keyword, number, parse_listen_address};
use tailwater_terminal::{TerminalSafe, Usage};

use crate::{ADMIN_DEFAULT, boot, doctor, machine};
use plan::{Membership, Plan, Setup, is_loopback};
use questions::{Question, Questions};

const SETUP_QUESTION: &str = "What do you want to set up?
  try      a broker for trying Tailwater on this machine
  node     one production broker
  cluster  a node of a replicated cluster
Setup";

const SECURITY_QUESTION: &str = "How should clients connect?
  tls   with TLS and a password; the first startup generates the certificates and an admin user
  none  without encryption or authentication
Security";

/// The answers that only a cluster node needs.
struct ClusterAnswers {
    membership: Membership,
    /// This node's host in the list of voters.
    host: String,
}

/// Arguments of `quickstart`. Each flag answers one question.
#[derive(Debug, Args)]
pub struct Quickstart {
    /// What to set up: a trial on this machine, one production broker, or a node of a cluster
    #[arg(long, value_name = "try|node|cluster")]
    setup: Option<String>,
    /// For a cluster: the ID and cluster listener of each voter, usually three
    #[arg(long, value_name = "ID@HOST:PORT,...")]
    voters: Option<String>,
    /// For a cluster: the ID of this node, one of the voters
    #[arg(long, value_name = "N")]
    node_id: Option<String>,
    /// Data directory [default: ./data for a trial, else /var/lib/tailwater]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// Address at which clients reach the broker [default: port 9092 of loopback for a trial, else
    /// of this host]
    #[arg(long, value_name = "HOST:PORT")]
    address: Option<String>,
    /// Whether clients need TLS and a password [default: none for a trial on loopback, else tls]
    #[arg(long, value_name = "tls|none")]
    security: Option<String>,
    /// Address of the admin API
    #[arg(long, value_name = "HOST:PORT", default_value = ADMIN_DEFAULT, value_parser = parse_listen_address)]
    admin: SocketAddr,
    /// Configuration file to write; it must not exist
    #[arg(short, long, value_name = "FILE", default_value = "tailwater.toml")]
    output: PathBuf,
    /// Use the default for every question that no flag answers, as happens without a terminal
    #[arg(short, long)]
    yes: bool,
}

impl Quickstart {
    /// Asks the questions and writes the file.
    ///
    /// `service_keys` are the configuration keys of the optional services. Validation needs them,
    /// because `TAILWATER_*` environment variables may set them.
    ///
    /// # Errors
    /// An answer is invalid, the file cannot be created, or the host has problems.
    pub fn run(&self, service_keys: &'static [Key]) -> anyhow::Result<()> {
        let file = self.output.display();
        ensure!(
            self.output.symlink_metadata().is_err(),
            "{file} already exists and was not changed; choose another file with --output"
        );
        if self
            .output
            .extension()
            .is_some_and(|extension| extension == "properties")
        {
            return Err(Usage(format!(
                "{file} would be read as Kafka properties; use a name that ends in .toml"
            ))
            .into());
        }

        // Without a terminal, or with `--yes`, every question takes its flag's value or its
        // default.
        let mut input = io::stdin().lock();
        let mut prompts = io::stderr();
        let mut questions = Questions { terminal: None };
        if !self.yes && input.is_terminal() && prompts.is_terminal() {
            questions.terminal = Some((&mut input, &mut prompts));
        }
        let plan = self.ask(&mut questions)?;

        // Validate the answers as `serve` would.
        let line = CommandLine {
            service_keys,
            ..plan.command_line()
        };
        let config = boot::settings(&line).and_then(|settings| boot::server_config(&settings));
        config.map_err(|error| Usage(format!("{error}; nothing was written")))?;

        // Check the host, with text output (`false`) and without connecting to a broker (`None`).
        // Any problems fail the command only at the end, because the file is still valid.
        writeln!(
            io::stdout(),
            "\nChecking this host, as `tailwater doctor` does:"
        )?;
        let checked = doctor::doctor(&line, false, None);

        write_new(&self.output, &plan.toml()).with_context(|| format!("cannot write {file}"))?;
        let next_steps = plan.next_steps(&self.output);
        write!(
            TerminalSafe::stdout(io::stdout()),
            "\nWrote {file}.\n\n{next_steps}"
        )?;
        checked.map_err(|problems| {
            anyhow!("{problems} on this host: apply the fixes above before you start the broker")
        })
    }

    fn ask(&self, questions: &mut Questions<'_>) -> anyhow::Result<Plan> {
        let setups = [
            ("try", Setup::Try),
            ("node", Setup::Node),
            ("cluster", Setup::Cluster),
        ];
        let question = Question {
            flag: "--setup",
            text: SETUP_QUESTION,
            given: self.setup.as_deref(),
            default: Some("try"),
        };
        let setup = questions.ask(&question, |text| keyword(text, &setups))?;

        let (membership, host) = match setup {
            Setup::Cluster => {
                let ClusterAnswers { membership, host } = self.ask_membership(questions)?;
                (Some(membership), host)
            }
            _ if self.voters.is_some() || self.node_id.is_some() => {
                return Err(
                    Usage("--voters and --node-id require --setup cluster".to_owned()).into(),
                );
            }
            Setup::Try => (None, "127.0.0.1".to_owned()),
            Setup::Node => (None, machine::host_name()),
        };

        let question = Question {
            flag: "--data-dir",
            text: "Data directory",
            given: self.data_dir.as_deref(),
            default: Some(if setup == Setup::Try {
                "./data"
            } else {
                "/var/lib/tailwater"
            }),
        };
        let data_dir = questions.ask(&question, parse_data_dir)?;

        let usual_address = Address { host, port: PORT }.to_string();
        let question = Question {
            flag: "--address",
            text: "Address at which clients reach this broker",
            given: self.address.as_deref(),
            default: Some(&usual_address),
        };
        let address = questions.ask(&question, parse_address)?;

        let question = Question {
            flag: "--security",
            text: SECURITY_QUESTION,
            given: self.security.as_deref(),
            default: Some(if setup == Setup::Try && is_loopback(&address) {
                "none"
            } else {
                "tls"
            }),
        };
        let is_secure = questions.ask(&question, |text| {
            keyword(text, &[("tls", true), ("none", false)])
        })?;

        Ok(Plan {
            setup,
            membership,
            data_dir,
            address,
            admin: self.admin,
            is_secure,
        })
    }

    /// Asks for the voters and this node's ID. Also returns this node's host.
    fn ask_membership(&self, questions: &mut Questions<'_>) -> anyhow::Result<ClusterAnswers> {
        let question = Question {
            flag: "--voters",
            text: "ID and address of each voter, such as 1@h1:9093,2@h2:9093,3@h3:9093",
            given: self.voters.as_deref(),
            default: None,
        };
        let voters = questions.ask(&question, boot::voters)?;

        // Suggest the voter that has this host's name.
        let host_name = machine::host_name();
        let own = voters.iter().find(|voter| voter.address.host == host_name);
        let own_id = own.map(|voter| voter.node_id.to_string());
        let question = Question {
            flag: "--node-id",
            text: "ID of this node",
            given: self.node_id.as_deref(),
            default: own_id.as_deref(),
        };
        let own = questions.ask(&question, |text| {
            let id = number(text, 0, i32::MAX)?;
            let own = voters.iter().find(|voter| voter.node_id == id);
            own.context("expected the ID of one of the voters")
        })?;

        let entry = |voter: &Voter| format!("{}@{}", voter.node_id, voter.address);
        let membership = Membership {
            voters: voters.iter().map(entry).collect::<Vec<_>>().join(","),
            first_voter: voters[0].node_id,
            node_id: own.node_id,
        };
        let host = own.address.host.clone();
        Ok(ClusterAnswers { membership, host })
    }
}

fn parse_address(text: &str) -> anyhow::Result<Address> {
    let address = advertised(text)?;
    ensure!(address.port != 0, "clients need a fixed port");
    Ok(address)
}

/// Returns the absolute path of a data directory that this user can create or write to.
fn parse_data_dir(text: &str) -> anyhow::Result<String> {
    if text.starts_with('~') || text.contains(char::is_control) {
        bail!("expected a path without a leading `~` or control characters");
    }
    let path = std::path::absolute(text)?;

    // The broker creates missing directories, so check the nearest one that exists.
    let existing = path
        .ancestors()
        .find(|above| above.exists())
        .unwrap_or(&path);
    if !existing.is_dir() {
        bail!("{} is not a directory", existing.display());
    }
    if rustix::fs::access(existing, rustix::fs::Access::WRITE_OK).is_err() {
        bail!(
            "this user cannot write to {}; choose another directory, or first create it for the \
             user who runs the broker",
            existing.display()
        );
    }

    let text = path.to_str().context("the path is not valid UTF-8")?;
    Ok(text.to_owned())
}

/// Creates a file, and fails if it exists. An incomplete file is removed.
fn write_new(path: &Path, text: &str) -> io::Result<()> {
    let mut file = File::create_new(path)?;
    let written = file
        .write_all(text.as_bytes())
        .and_then(|()| file.sync_all());
    if written.is_err() {
        // Report the original error, not a failure to clean up.
        let _ = fs::remove_file(path);
    }
    written
}
