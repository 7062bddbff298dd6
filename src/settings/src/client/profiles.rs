//! Reads the user's connection profiles.
//!
//! A *profile* saves a cluster's bootstrap servers and client properties under a name. The client
//! commands use the profile that `--profile` names, or else the *active* one. Profiles are stored
//! in `$XDG_CONFIG_HOME/tailwater/profiles.json` or `~/.config/tailwater/profiles.json`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::Context;
use serde_json::{Value, json};
use tailwater_terminal::Usage;

/// A profile's bootstrap servers and client settings.
#[derive(Debug, Clone)]
pub struct Cluster {
    /// `HOST:PORT,...`.
    pub bootstrap: String,
    /// Client properties, each `KEY=VALUE`.
    pub settings: Vec<String>,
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
pub struct ProfileStore {
    /// The name of the active profile.
    pub used: Option<String>,
    /// The profiles by name.
    pub profiles: BTreeMap<String, Cluster>,
}

impl ProfileStore {
    /// Returns the contents of the profiles file.
    #[must_use]
    pub fn to_json(&self) -> Value {
        let profiles = self.profiles.iter().map(|(name, cluster)| {
            let profile = json!({"bootstrap": cluster.bootstrap, "settings": cluster.settings});
            (name.clone(), profile)
        });
        let profiles: serde_json::Map<String, Value> = profiles.collect();
        json!({"used": self.used, "profiles": profiles})
    }
}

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

/// Returns the directory for the secrets of the profiles that were imported from a file.
///
/// # Errors
/// There is no home directory.
pub fn imported_secrets_dir() -> anyhow::Result<PathBuf> {
    Ok(std::path::absolute(path()?)?.with_file_name("imported-secrets"))
}

/// Returns the path of the profiles file.
///
/// # Errors
/// There is no home directory.
pub fn path() -> anyhow::Result<PathBuf> {
    let set = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    let home = || set("HOME").map(|home| PathBuf::from(home).join(".config"));
    let dir = set("XDG_CONFIG_HOME").map(PathBuf::from).or_else(home);
    let dir = dir.context("cannot locate the profiles file: set XDG_CONFIG_HOME or HOME")?;
    Ok(dir.join("tailwater").join("profiles.json"))
}

/// Reads the profiles file. A missing file has no profiles.
///
/// # Errors
/// The file is unreadable or is not JSON.
pub fn read() -> anyhow::Result<ProfileStore> {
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
    let profiles = profiles.map(|(name, profile)| {
        let settings = profile["settings"].as_array().into_iter().flatten();
        let cluster = Cluster {
            bootstrap: text(&profile["bootstrap"]),
            settings: settings.map(text).collect(),
        };
        (name.clone(), cluster)
    });
    Ok(ProfileStore {
        used: store["used"].as_str().map(str::to_owned),
        profiles: profiles.collect(),
    })
}
