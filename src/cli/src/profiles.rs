//! `profile`: manages named connection profiles.
//!
//! A *profile* is a saved list of bootstrap servers with client properties. Other commands use the
//! *active* profile by default. Each subcommand reads all profiles from the user's file, and writes
//! them back if it changes any.

use clap::{Args, Subcommand};
use serde_json::json;
use tailwater_settings::client::profiles::{self, Cluster, ProfileStore};
use tailwater_settings::client::{client_config, credentials};
use tailwater_terminal::table::{Column, Row};
use tailwater_terminal::{Usage, notice};

use crate::output::Output;

/// The `profile` subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Profile {
    /// Save bootstrap servers and client settings as a profile
    #[command(alias = "create")]
    Add(Add),
    /// Make a profile the active one
    Use {
        /// Profile name
        name: String,
    },
    /// List profiles
    List,
    /// Show a profile
    Show {
        /// Profile name [default: the active profile]
        name: Option<String>,
    },
    /// Remove a profile
    #[command(alias = "delete")]
    Remove {
        /// Profile name
        name: String,
    },
}

/// Arguments of `profile add`.
#[derive(Debug, Args)]
pub(crate) struct Add {
    /// Profile name
    name: String,
    /// Bootstrap servers
    #[arg(short = 'b', long, aliases = ["bootstrap-server", "brokers"], value_name = "HOST:PORT,...")]
    bootstrap: String,
    /// Kafka client property; may be repeated
    #[arg(short = 'X', value_name = "KEY=VALUE")]
    setting: Vec<String>,
}

const COLUMNS: [Column; 4] = [
    Column("profile", "profile name"),
    Column("active", "whether the profile is used by default"),
    Column("bootstrap", "bootstrap servers"),
    Column("settings", "client properties"),
];

impl Profile {
    pub(crate) fn run(&self, output: &Output) -> anyhow::Result<()> {
        let mut store = profiles::read()?;
        let check_exists = |store: &ProfileStore, name: &str| {
            if store.profiles.contains_key(name) {
                Ok(())
            } else {
                Err(Usage(format!(
                    "profile {name} does not exist: see `tailwater profile list`"
                )))
            }
        };

        // Change the profiles in memory. The read-only subcommands return early.
        let (name, done) = match self {
            Profile::Add(add) => {
                // Validate the settings before saving them.
                for setting in &add.setting {
                    credentials::check_no_secret(setting)?;
                }
                client_config(&add.bootstrap, &add.setting)?;

                let cluster = Cluster {
                    bootstrap: add.bootstrap.clone(),
                    settings: add.setting.clone(),
                };
                store.profiles.insert(add.name.clone(), cluster);

                // The new profile becomes active if no other profile is.
                store.used.get_or_insert_with(|| add.name.clone());
                let is_active = store.used.as_ref() == Some(&add.name);
                let done = if is_active {
                    "was saved and is active"
                } else {
                    "was saved"
                };
                (&add.name, done)
            }
            Profile::Use { name } => {
                check_exists(&store, name)?;
                store.used = Some(name.clone());
                (name, "is now active")
            }
            Profile::Remove { name } => {
                check_exists(&store, name)?;
                store.profiles.remove(name);
                store.used = store.used.filter(|used| used != name);
                (name, "was removed")
            }
            Profile::List => return output.print(&COLUMNS, rows(&store)),
            Profile::Show { name } => {
                let name = name.clone().or(store.used.clone()).ok_or_else(|| {
                    Usage(
                        "no profile is active: select one with `tailwater profile use NAME`"
                            .to_owned(),
                    )
                })?;
                check_exists(&store, &name)?;
                store.profiles.retain(|other, _| *other == name);
                return output.print(&COLUMNS, rows(&store));
            }
        };

        output.change(name, || {
            profiles::write(&store)?;
            notice!("profile {name} {done}");
            Ok(true)
        })
    }
}

fn rows(store: &ProfileStore) -> Vec<Row> {
    let row = |(name, cluster): (&String, &Cluster)| {
        vec![
            json!(name),
            json!(store.used.as_ref() == Some(name)),
            json!(cluster.bootstrap),
            json!(cluster.settings.join(" ")),
        ]
    };
    store.profiles.iter().map(row).collect()
}
