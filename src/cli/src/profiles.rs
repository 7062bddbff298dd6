//! `profile`: named connection profiles, stored in `$XDG_CONFIG_HOME/tailwater/profiles.json` or
//! `~/.config/tailwater/profiles.json`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::Context;
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::output::{Column, Output, Row};
use super::{Usage, credentials, target};
use crate::escape::notice;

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

/// A profile's bootstrap servers and client settings.
#[derive(Debug, Clone)]
pub(super) struct Cluster {
    pub(super) bootstrap: String,
    pub(super) settings: Vec<String>,
}

impl Default for Cluster {
    fn default() -> Self {
        Self {
            bootstrap: "localhost:9092".to_owned(),
            settings: Vec::new(),
        }
    }
}

/// The contents of the profiles file.
#[derive(Debug, Default)]
struct ProfileStore {
    used: Option<String>,
    profiles: BTreeMap<String, Cluster>,
}

const COLUMNS: [Column; 4] = [
    Column("profile", "profile name"),
    Column("active", "whether the profile is used by default"),
    Column("bootstrap", "bootstrap servers"),
    Column("settings", "client properties"),
];

/// Returns the named profile, or else the active one, or else the defaults.
pub(super) fn chosen(name: Option<&str>) -> anyhow::Result<Cluster> {
    let mut store = read()?;
    let Some(name) = name.map(str::to_owned).or(store.used) else {
        return Ok(Cluster::default());
    };
    let found = store.profiles.remove(&name);
    found.ok_or_else(|| {
        Usage(format!(
            "profile {name} does not exist: see `tailwater profile list`"
        ))
        .into()
    })
}

fn path() -> anyhow::Result<PathBuf> {
    let set = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    let home = || set("HOME").map(|home| PathBuf::from(home).join(".config"));
    let dir = set("XDG_CONFIG_HOME").map(PathBuf::from).or_else(home);
    let dir = dir.context("cannot locate the profiles file: set XDG_CONFIG_HOME or HOME")?;
    Ok(dir.join("tailwater").join("profiles.json"))
}

fn read() -> anyhow::Result<ProfileStore> {
    // Without a home directory there are no profiles.
    let Ok(path) = path() else {
        return Ok(ProfileStore::default());
    };
    let text = match std::fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return Ok(ProfileStore::default());
        }
        Err(error) => return Err(error).context(path.display().to_string()),
    };
    let store: Value = serde_json::from_str(&text).context(path.display().to_string())?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let profiles = store["profiles"].as_object().into_iter().flatten();
    let profiles = profiles.map(|(name, of)| {
        let settings = of["settings"].as_array().into_iter().flatten();
        let cluster = Cluster {
            bootstrap: text(&of["bootstrap"]),
            settings: settings.map(text).collect(),
        };
        (name.clone(), cluster)
    });
    Ok(ProfileStore {
        used: store["used"].as_str().map(str::to_owned),
        profiles: profiles.collect(),
    })
}

/// Replaces the profiles file atomically.
fn write(store: &ProfileStore) -> anyhow::Result<()> {
    let profiles = store.profiles.iter().map(|(name, cluster)| {
        let of = json!({"bootstrap": cluster.bootstrap, "settings": cluster.settings});
        (name.clone(), of)
    });
    let profiles: serde_json::Map<String, Value> = profiles.collect();
    let text = serde_json::to_string_pretty(&json!({"used": store.used, "profiles": profiles}))?;
    let path = path()?;
    let fresh = path.with_extension("new");
    let written = path
        .parent()
        .map_or(Ok(()), std::fs::create_dir_all)
        .and_then(|()| std::fs::write(&fresh, text + "\n"))
        .and_then(|()| std::fs::rename(&fresh, &path));
    written.context(path.display().to_string())
}

impl Profile {
    pub(super) fn run(&self, output: &Output) -> anyhow::Result<()> {
        let mut store = read()?;
        let known = |store: &ProfileStore, name: &str| match store.profiles.contains_key(name) {
            true => Ok(()),
            false => Err(Usage(format!("profile {name} does not exist"))),
        };
        let (name, done) = match self {
            Profile::Add(add) => {
                // Validate the settings before saving them.
                add.setting
                    .iter()
                    .try_for_each(|one| credentials::check_no_secret(one))?;
                target::config(&add.bootstrap, &add.setting)?;
                let cluster = Cluster {
                    bootstrap: add.bootstrap.clone(),
                    settings: add.setting.clone(),
                };
                store.profiles.insert(add.name.clone(), cluster);
                store.used.get_or_insert_with(|| add.name.clone());
                let is_active = store.used.as_ref() == Some(&add.name);
                (
                    &add.name,
                    if is_active {
                        "was saved and is active"
                    } else {
                        "was saved"
                    },
                )
            }
            Profile::Use { name } => {
                known(&store, name)?;
                store.used = Some(name.clone());
                (name, "is now active")
            }
            Profile::Remove { name } => {
                known(&store, name)?;
                store.profiles.remove(name);
                store.used = store.used.filter(|used| used != name);
                (name, "was removed")
            }
            Profile::List => return output.print(&COLUMNS, store.rows()),
            Profile::Show { name } => {
                let name = name.clone().or(store.used.clone()).ok_or_else(|| {
                    Usage(
                        "no profile is active: select one with `tailwater profile use NAME`"
                            .to_owned(),
                    )
                })?;
                known(&store, &name)?;
                store.profiles.retain(|other, _| *other == name);
                return output.print(&COLUMNS, store.rows());
            }
        };
        output.change(name, || {
            write(&store)?;
            notice!("profile {name} {done}");
            Ok(true)
        })
    }
}

impl ProfileStore {
    fn rows(&self) -> Vec<Row> {
        let row = |(name, cluster): (&String, &Cluster)| {
            vec![
                json!(name),
                json!(self.used.as_ref() == Some(name)),
                json!(cluster.bootstrap),
                json!(cluster.settings.join(" ")),
            ]
        };
        self.profiles.iter().map(row).collect()
    }
}
