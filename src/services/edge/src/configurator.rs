//! The task that keeps an edge *site* (this broker) configured as the central *upstream* cluster
//! wants.
//!
//! The configuration is the *site file*, YAML in a topic of the upstream cluster, and each version
//! of it is a *revision*. [`Configurator::run`] looks for a new revision once in each heartbeat
//! interval, and makes a *trial* of it.
//!
//! Nobody may be at the site to repair it, so a bad file must not cut it off.
//! [`Configurator::try_revision`] therefore stores the current ACLs, quotas and broker settings,
//! applies the file, and then checks that the site still reaches its topics and the upstream
//! cluster. Only then does the revision become the current one. Otherwise, and after a crash in
//! between, [`Configurator::roll_back`] restores what was stored.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tailwater_client::stored_format::{NewerFormat, StoredFormat, json_version};
use tailwater_client::{Client, OffsetLookup, OffsetQuery, Tokio};
use tailwater_fleet::{EdgeSettings, RevisedConfig, SiteFile, read_config};
use tailwater_security::Operation;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::apply::{ApplyCommand, Sections};
use crate::downloads;
use crate::error::{EdgeError, Result};
use crate::site::{Activity, RetrySchedule, Site, connect, describe};

const STATE_FILE: &str = "site.json";
const STATE_FORMAT: StoredFormat = StoredFormat::new("the edge site's file site.json", 1);
/// The longest delay before a file that failed is tried again. The cause may have been temporary.
const RETRY_DELAY_MAX: Duration = Duration::from_hours(1);
/// The interval between attempts to fetch the first file.
const FIRST_FETCH_INTERVAL: Duration = Duration::from_secs(2);

/// A connection to the upstream cluster.
struct Connection {
    client: Client<Tokio>,
    /// The end of the config topic when the wanted revision was read.
    config_end: i64,
}

/// One version of the site's file.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Revision {
    number: i64,
    text: String,
}

/// The contents of [`STATE_FILE`].
#[derive(Clone, Default, Serialize, Deserialize)]
struct StoredState {
    /// The last revision that worked.
    current: Option<Revision>,
    /// What a rollback restores. It is stored before a file is tried, so that a crash also ends in
    /// a rollback.
    undo: Option<Sections>,
}

impl StoredState {
    fn decode(json: &[u8]) -> Result<Self> {
        STATE_FORMAT.check(json_version(json))?;
        Ok(serde_json::from_slice(json).map_err(io::Error::other)?)
    }
}

pub(crate) struct Configurator {
    site: Arc<Site>,
    command: ApplyCommand,
    directory: PathBuf,
    stored: StoredState,
    /// The parsed form of `stored.current`.
    file: SiteFile,
    /// The latest revision that the upstream cluster has assigned.
    wanted: Option<Revision>,
    upstream: Option<Connection>,
    retry: RetrySchedule,
}

impl Configurator {
    /// Puts the stored file into effect. If it is unreadable, the site waits for the upstream
    /// cluster's copy. Fails if the file has a newer format, because that copy would overwrite it.
    pub(crate) fn open(
        site: Arc<Site>,
        command: ApplyCommand,
        directory: PathBuf,
    ) -> Result<Self, NewerFormat> {
        let load = || -> Result<(StoredState, SiteFile)> {
            let stored: StoredState = match fs::read(directory.join(STATE_FILE)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => StoredState::default(),
                bytes => StoredState::decode(&bytes?)?,
            };
            let file = SiteFile::parse(
                stored
                    .current
                    .as_ref()
                    .map_or("", |revision| &revision.text),
            )?;
            Ok((stored, file))
        };
        let loaded = match load() {
            Err(EdgeError::NewerFormat(error)) => return Err(error),
            loaded => loaded.map_err(|error| format!("cannot read {STATE_FILE}: {error}")),
        };
        let (stored, file) = site.report(Activity::Apply, loaded).unwrap_or_default();

        let this = Self {
            site,
            command,
            directory,
            stored,
            file,
            wanted: None,
            upstream: None,
            retry: RetrySchedule::default(),
        };
        this.publish();
        Ok(this)
    }

    /// Keeps the site at the wanted revision, for ever.
    pub(crate) async fn run(mut self) {
        // Undo a trial that a crash has interrupted.
        self.roll_back().await;

        loop {
            let fetched = Box::pin(self.fetch()).await;
            let is_connected = self.site.report(Activity::Fetch, fetched).is_some();

            // Try a new revision. The rollback does nothing unless a trial has failed. The attempt
            // counts as a success if neither a revision nor a rollback is left to do.
            if self.retry.is_due() {
                if is_connected && let Some(wanted) = self.pending() {
                    let tried = Box::pin(self.try_revision(wanted.clone())).await;
                    let describe = |error| format!("rejected revision {}: {error}", wanted.number);
                    self.site.report(Activity::Apply, tried.map_err(describe));
                }
                self.roll_back().await;
                self.retry.record(
                    self.pending().is_none() && self.stored.undo.is_none(),
                    RETRY_DELAY_MAX,
                );
            }

            let interval = if self.stored.current.is_some() {
                self.file.edge.heartbeat
            } else {
                FIRST_FETCH_INTERVAL
            };
            sleep(interval).await;
        }
    }

    /// Returns the wanted revision, unless it is the current one.
    fn pending(&self) -> Option<Revision> {
        if self.wanted == self.stored.current {
            return None;
        }
        self.wanted.clone()
    }

    /// Shows the current revision to the other tasks.
    fn publish(&self) {
        let links = downloads::links(&self.file).into_iter();
        self.site.progress().links = links.map(|(name, _)| name.clone()).collect();
        self.site.progress().revision =
            self.stored.current.as_ref().map(|revision| revision.number);

        // New settings restart the forwarder, so send them only if they have changed.
        if *self.site.current_settings() != self.file.edge {
            self.site
                .settings
                .send_replace(Arc::new(self.file.edge.clone()));
        }
    }

    /// Updates `wanted`. On an open connection, it downloads the file only if the topic's end has
    /// moved.
    async fn fetch(&mut self) -> Result<()> {
        let name = &self.site.upstream.site;
        let known_end = self
            .upstream
            .as_ref()
            .map(|connection| connection.config_end);
        let mut client = match self.upstream.take() {
            Some(connection) => connection.client,
            None => connect(&self.site.upstream.config).await?,
        };

        let end = client
            .offsets_or_end(&[OffsetLookup::new(
                name.config_topic().into(),
                0,
                OffsetQuery::HighWatermark,
            )])
            .await?[0];
        if known_end != Some(end) {
            let RevisedConfig {
                revision: number,
                config,
            } = read_config(&mut client, name).await?;
            self.wanted = Some(Revision {
                number,
                text: config.file,
            });
            self.retry = RetrySchedule::default();
        }
        self.upstream = Some(Connection {
            client,
            config_end: end,
        });
        Ok(())
    }

    /// Applies a revision, and makes it the current one if the site still works. After an error,
    /// the caller must roll back.
    async fn try_revision(&mut self, revision: Revision) -> Result<()> {
        let file = SiteFile::parse(&revision.text)?;
        self.check_upstream(&file.edge).await?;

        // Store what a rollback needs before anything changes.
        let mut undo = self.command.export_access(&file).await?;
        // If an earlier rollback has failed, its stored sections replace the exported ones, because
        // they are the last state that worked.
        undo.extend(self.stored.undo.clone().unwrap_or_default());
        self.store(StoredState {
            undo: Some(undo),
            ..self.stored.clone()
        })
        .await?;

        self.command.apply(&file).await?;
        self.check_local(&file).await?;
        self.check_upstream(&file.edge).await?;

        self.store(StoredState {
            current: Some(revision),
            undo: None,
        })
        .await?;
        self.file = file;
        self.publish();
        Ok(())
    }

    /// Undoes a trial that has not succeeded, if there is one.
    async fn roll_back(&mut self) {
        let outcome = self.undo_trial().await;
        self.site.report(Activity::Rollback, outcome);
    }

    async fn undo_trial(&mut self) -> Result<()> {
        let Some(undo) = &self.stored.undo else {
            return Ok(());
        };
        self.command.restore_access(undo).await?;

        // Apply the previous file again. That can fail for good, for example if the trial has added
        // partitions, which cannot be removed. So a failure is reported, but the rollback counts as
        // done.
        let reapplied = self.command.reapply(&self.file).await;
        self.store(StoredState {
            undo: None,
            ..self.stored.clone()
        })
        .await?;
        reapplied
    }

    /// Checks on new connections that the upstream topics and the registry can be reached.
    async fn check_upstream(&self, settings: &EdgeSettings) -> Result<()> {
        let upstream = &self.site.upstream;
        let mut client = connect(&upstream.config).await?;
        for topic in settings.forward.keys() {
            describe(&mut client, &upstream.site.data_topic(topic)).await?;
        }

        if let Some(url) = &settings.registry {
            if self.site.registry.is_none() {
                let reason = "`edge.registry` needs a registry at the site: add `registry` to its \
                              --services";
                return Err(EdgeError::Schema(reason.to_owned()));
            }
            let registry = upstream.registry(url)?;
            spawn_blocking(move || registry.subjects())
                .await?
                .map_err(|error| EdgeError::Schema(error.to_string()))?;
        }
        Ok(())
    }

    /// Checks on a new connection that the service may read the forwarded topics, which need not
    /// exist yet. Also checks the file's new or changed links, which copy topics from other
    /// clusters.
    async fn check_local(&self, file: &SiteFile) -> Result<()> {
        let mut client = connect(&self.site.local).await?;
        downloads::check_changed(&mut client, file, &self.file).await?;

        let topics: Vec<_> = file.edge.forward.keys().map(String::as_str).collect();
        for (topic, allowed) in client.topic_operations(&topics).await? {
            if !allowed.contains(&Operation::Read) {
                return Err(EdgeError::Apply(format!(
                    "the edge service would not be allowed to read topic {topic}"
                )));
            }
        }
        Ok(())
    }

    /// Replaces the stored state atomically and durably.
    async fn store(&mut self, state: StoredState) -> Result<()> {
        let directory = self.directory.clone();
        let bytes = serde_json::to_vec(&state).map_err(io::Error::other)?;
        let write = move || {
            let new = directory.join(STATE_FILE).with_extension("new");
            fs::create_dir_all(&directory)?;
            let mut file = File::options()
                .write(true)
                .create(true)
                .truncate(true)
                .mode(0o600)
                .open(&new)?;
            file.write_all(&bytes)?;
            file.sync_all()?;
            fs::rename(new, directory.join(STATE_FILE))?;
            File::open(directory)?.sync_all()
        };

        spawn_blocking(write).await?.map_err(|error| {
            EdgeError::Apply(format!(
                "cannot write to {}: {error}",
                self.directory.display()
            ))
        })?;
        self.stored = state;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_file_of_a_newer_format_is_rejected() {
        assert!(StoredState::decode(br#"{"current": null, "undo": null}"#).is_ok());

        let newer = StoredState::decode(br#"{"format_version": 2}"#);
        assert!(matches!(newer, Err(EdgeError::NewerFormat(_))));
    }
}
