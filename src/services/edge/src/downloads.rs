//! Health checks of an edge site's *downloads*: the cluster links with which its broker copies
//! topics from other clusters.
//!
//! The links are defined in the *site file*, the configuration that the central cluster assigns to
//! this broker. [`check_changed`] runs when a new file is tried, and [`check_running`] for each
//! status report.

use std::io;

use serde_json::{Value, json};
use tailwater_client::{Client, ConfigChange, Tokio};
use tailwater_fleet::SiteFile;
use tailwater_metadata::link::{ACTION_CONFIG, LinkAction, LinkStatus};

use crate::error::{EdgeError, Result};

/// Returns the names and settings of the links.
pub(crate) fn links(file: &SiteFile) -> Vec<(&String, &Value)> {
    file.sections
        .get("links")
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
        .collect()
}

async fn status(client: &mut Client<Tokio>, link: &str) -> Result<LinkStatus> {
    Ok(serde_json::from_str(&client.link_status(link).await?).map_err(io::Error::other)?)
}

/// Checks that the links which `file` adds or changes reach their sources. A failing link that is
/// unchanged must not block a new file.
pub(crate) async fn check_changed(
    client: &mut Client<Tokio>,
    file: &SiteFile,
    previous: &SiteFile,
) -> Result<()> {
    let sync = [ConfigChange::Set(
        ACTION_CONFIG.to_owned(),
        json!(LinkAction::Sync).to_string(),
    )];

    // Make each such link sync now, which succeeds only if it can read its source. The argument
    // `false` is `only_validate`.
    let previous_links = links(previous);
    for (name, settings) in links(file) {
        let is_changed = !previous_links.contains(&(name, settings));
        if is_changed && !status(client, name).await?.paused {
            client.alter_link(name, &sync, false).await?;
        }
    }
    Ok(())
}

/// Fails with the first problem of these links.
pub(crate) async fn check_running(client: &mut Client<Tokio>, links: Vec<String>) -> Result<()> {
    for link in links {
        if let Some(problem) = status(client, &link).await?.first_problem() {
            return Err(EdgeError::Link { link, problem });
        }
    }
    Ok(())
}
