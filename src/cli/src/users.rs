//! `users`: manages the SCRAM credentials of SASL users.

use std::io::{BufRead as _, IsTerminal as _, Write as _};

use anyhow::bail;
use clap::{Args, Subcommand};
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use serde_json::json;
use tailwater_client::block_on;
use tailwater_client::security::tls::Secret;
use tailwater_client::security::{ITERATIONS_DEFAULT, Scram};
use tailwater_settings::client::credentials;
use tailwater_terminal::table::Column;
use tailwater_terminal::{Usage, notice};

use crate::dry_run::Execute;
use crate::output::ClusterArgs;
use crate::owners::ShowUsage;

/// The `users` subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Users {
    /// List users
    #[command(alias = "ls")]
    List {
        #[command(flatten)]
        cluster_args: ClusterArgs,
    },
    /// Create a user, or change a user's password
    #[command(alias = "create")]
    Add(Add),
    /// Remove a user's credentials
    #[command(alias = "delete")]
    Remove {
        /// User name
        name: String,
        #[command(flatten)]
        execute: Execute,
        #[command(flatten)]
        cluster_args: ClusterArgs,
    },
    /// Show the partitions, groups, configurations and other state that are charged to users
    Usage(ShowUsage),
}

#[derive(Debug, Args)]
pub(crate) struct Add {
    /// User name
    name: String,
    /// Source of the password [default: a prompt, or the first line of standard input]
    #[arg(short, long, value_name = "file:PATH|env:NAME|command:WORDS")]
    password: Option<String>,
    /// SCRAM iteration count. Higher values make stolen credentials harder to crack
    #[arg(long, default_value_t = ITERATIONS_DEFAULT)]
    iterations: i32,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

const COLUMNS: [Column; 3] = [
    Column("user", "user name"),
    Column(
        "mechanism",
        "SCRAM mechanism; either credential also works for PLAIN",
    ),
    Column("iterations", "SCRAM iteration count"),
];

impl Users {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        match self {
            Users::List { cluster_args } => cluster_args.show(&COLUMNS, |client| {
                let all = block_on(client.credentials())?.into_iter();
                let row = |credential: tailwater_client::ScramCredentialInfo| {
                    vec![
                        json!(credential.user),
                        json!(credential.mechanism.map(Scram::name)),
                        json!(credential.iterations),
                    ]
                };
                Ok(all.map(row).collect())
            }),
            Users::Usage(usage) => usage.run(),
            Users::Add(add) => add.cluster_args.change(&add.name, |target| {
                if let Some((kind, name)) = add.name.split_once(':')
                    && kind.eq_ignore_ascii_case("User")
                {
                    let message = format!(
                        "`{}` is a principal, as in an ACL: give only the user's name, `{name}`",
                        add.name
                    );
                    return Err(Usage(message).into());
                }

                let password = match &add.password {
                    Some(source) => {
                        if !credentials::is_reference(source) {
                            credentials::warn_of_command_line_secret("--password");
                        }
                        credentials::secret(source)?
                    }
                    None => prompt_password(&add.name)?,
                };
                if password.0.is_empty() {
                    let message = "the password must not be empty: type it at the prompt, pipe it \
                                   to standard input, or use --password file:PATH";
                    return Err(Usage(message.to_owned()).into());
                }

                let mut client = target.connect()?;
                let set = client.set_password(&add.name, &password, &Scram::ALL, add.iterations);
                block_on(set)?;
                notice!("saved the credentials of user {}", add.name);
                Ok(true)
            }),
            Users::Remove {
                name,
                execute,
                cluster_args,
            } => cluster_args.change(name, |target| {
                let mut client = target.connect()?;
                let all = block_on(client.credentials())?;
                let existing = all
                    .into_iter()
                    .filter(|credential| credential.user == *name);
                let existing: Vec<Scram> = existing
                    .filter_map(|credential| credential.mechanism)
                    .collect();
                if existing.is_empty() {
                    bail!("user {name} does not exist: see `tailwater users list`");
                }

                let is_confirmed = execute.is_confirmed();
                if is_confirmed {
                    block_on(client.delete_credentials(name, &existing))?;
                    notice!("removed user {name}");
                } else {
                    notice!("would remove user {name}");
                }
                notice!("the user's ACLs stay until you run `tailwater acls remove {name}`");
                Ok(is_confirmed)
            }),
        }
    }
}

/// Reads a password from standard input, with echo disabled on a terminal.
fn prompt_password(name: &str) -> anyhow::Result<Secret> {
    let input = std::io::stdin();

    // On a terminal, print a prompt and turn the echo off.
    let mut original_mode = None;
    if input.is_terminal() {
        write!(std::io::stderr(), "Password for {name}: ")?;
        std::io::stderr().flush()?;
        let shown = tcgetattr(&input)?;
        let mut hidden = shown.clone();
        hidden.local_modes.remove(LocalModes::ECHO);
        tcsetattr(&input, OptionalActions::Now, &hidden)?;
        original_mode = Some(shown);
    }

    // Restore the terminal even if reading fails.
    let mut line = String::new();
    let read = input.lock().read_line(&mut line);
    if let Some(shown) = original_mode {
        tcsetattr(&input, OptionalActions::Now, &shown)?;
        writeln!(std::io::stderr())?;
    }
    read?;
    Ok(Secret(line.trim_end_matches(['\r', '\n']).to_owned()))
}
