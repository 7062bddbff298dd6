//! `profile`: manages named connection profiles.
//!
//! A *profile* is a saved list of bootstrap servers with client properties. Other commands use the
//! *active* profile by default. Each subcommand reads all profiles from the user's file, and writes
//! them back if it changes any.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use serde_json::json;
use tailwater_settings::client::profiles::{self, Cluster, ProfileStore};
use tailwater_settings::client::{client_config, credentials};
use tailwater_terminal::table::{Column, Row};
use tailwater_terminal::{Usage, notice};

use crate::output::Output;
use crate::output_file::write_text;
use crate::profile_import::{Import, remove_secrets};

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
    /// Bootstrap servers [default: those in the file of -F]
    #[arg(short = 'b', long, aliases = ["bootstrap-server", "brokers"], required_unless_present = "command-config", value_name = "HOST:PORT,...")]
    bootstrap: Option<String>,
    /// Client properties file to import. Its secrets are copied to files that only you can read
    #[arg(
        id = "command-config",
        short = 'F',
        long = "command-config",
        value_name = "FILE"
    )]
    file: Option<PathBuf>,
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

impl Add {
    /// Validates the servers and the settings, and returns them as a profile. The flags override
    /// the imported file.
    fn profile(&self, import: &Import) -> anyhow::Result<Cluster> {
        for setting in &self.setting {
            credentials::check_no_secret(setting)?;
        }
        let bootstrap = self.bootstrap.as_ref().unwrap_or(&import.bootstrap);
        if self.bootstrap.is_none() && bootstrap.is_empty() {
            let message = "the file has no bootstrap.servers: pass -b HOST:PORT,...";
            return Err(Usage(message.to_owned()).into());
        }

        let with_flags = |imported: &[String]| [imported, &self.setting].concat();
        client_config(bootstrap, &with_flags(&import.literal_settings))?;
        Ok(Cluster {
            bootstrap: bootstrap.clone(),
            settings: with_flags(&import.settings),
        })
    }
}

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
        let mut import = Import::default();
        let mut removed = None;
        let (name, done) = match self {
            Profile::Add(add) => {
                if let Some(file) = &add.file {
                    import = Import::read(file)?;
                }
                removed = store
                    .profiles
                    .insert(add.name.clone(), add.profile(&import)?);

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
                removed = store.profiles.remove(name);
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
            import.write_secrets()?;
            save(&store)?;
            if let Some(removed) = &removed {
                remove_secrets(removed, &store)?;
            }
            notice!("profile {name} {done}");
            Ok(true)
        })
    }
}

/// Replaces the profiles file atomically.
fn save(store: &ProfileStore) -> anyhow::Result<()> {
    let path = profiles::path()?;
    if let Some(dir) = path.parent() {
        std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    }
    write_text(&path, &format!("{:#}\n", store.to_json()))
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
