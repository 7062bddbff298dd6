//! The registry's GET endpoints, which are served from the *state*: this instance's in-memory copy
//! of the `_schemas` topic.
//!
//! The state may lag behind writes made through other instances. To *catch up* is to wait until it
//! has reached the topic's current end. A lookup catches up only if it finds nothing. A list of
//! subjects or schemas cannot tell that something is missing, so it first calls `refresh`, which
//! tries to catch up for a short time. Lists leave out the subjects that the caller may not read.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::json;
use tailwater_schema::SchemaType;
use tailwater_security::Operation;

use super::Call;
use super::access::SUBJECTS_PER_CHECK;
use super::response::{Page, Reply, SchemaView, reply};
use crate::error::ApiError;
use crate::model::{StoredSchema, Version, VersionSelector};
use crate::state::{State, VersionKey};
use crate::subject::{self, GLOBAL};

impl Call {
    /// Reads the state without catching up with the topic.
    pub(super) fn peek<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        read(&self.registry.store.catalog.read())
    }

    /// Reads the state. On a miss it catches up and reads again, because another instance may just
    /// have written.
    pub(super) async fn read<T>(
        &self,
        read: impl Fn(&State) -> Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        if let Ok(found) = self.peek(&read) {
            return Ok(found);
        }
        self.registry.store.catch_up().await?;
        self.peek(read)
    }

    /// Returns a schema's text in the requested format.
    async fn formatted<'a>(&self, stored: &'a Arc<StoredSchema>) -> Result<Cow<'a, str>, ApiError> {
        let mut serialized = None;
        if self.params.is_serialized()? && stored.source.schema_type == SchemaType::Protobuf {
            let stored = Arc::clone(stored);
            serialized = self
                .analyze(move |analyzer| analyzer.serialized(&stored))
                .await?;
        }
        Ok(serialized.map_or(Cow::Borrowed(stored.source.schema.as_str()), Cow::Owned))
    }

    pub(super) async fn version_reply(&self, subject: &str, version: &Version) -> Reply {
        let text = self.formatted(&version.schema).await?;
        let mut view = SchemaView::of_version(subject, version);
        view.schema = &text;
        reply(&view)
    }

    /// Fails unless the caller may read one of the subjects that have the id. A denial is returned
    /// as `IdNotFound`, which `schema_by_id` retries and then converts.
    async fn require_id(&self, id: i32) -> Result<(), ApiError> {
        // Check the first subject alone before collecting all of them, because it nearly always
        // decides.
        for count in [1, usize::MAX] {
            let uses = |state: &State| state.versions_with_id(id).take(count).cloned().collect();
            let mut uses: Vec<VersionKey> = self.peek(uses);
            uses.dedup_by(|next, previous| next.subject == previous.subject);
            for chunk in uses.chunks(SUBJECTS_PER_CHECK) {
                if !self
                    .readable(chunk.to_vec(), |key| &key.subject)
                    .await?
                    .is_empty()
                {
                    return Ok(());
                }
            }
        }
        Err(ApiError::IdNotFound(id))
    }

    /// Returns the schema with an id, if the caller may read it.
    async fn schema_by_id(&self, id: i32) -> Result<Arc<StoredSchema>, ApiError> {
        // Validate the `subject` parameter, but do not use it. It only selects one of Confluent's
        // contexts (namespaces), and this registry has just the default context.
        subject::parse_prefix(self.params.text("subject"))?;
        let find = |state: &State| state.schema(id).cloned().ok_or(ApiError::IdNotFound(id));
        let stored = self.read(find).await?;

        let mut allowed = self.require_id(id).await;
        if allowed == Err(ApiError::IdNotFound(id)) {
            // The schema may just have been registered under a subject that the caller can read.
            self.registry.store.catch_up().await?;
            self.peek(find)?;
            allowed = self.require_id(id).await;
        }

        if allowed == Err(ApiError::IdNotFound(id)) {
            let reason = format!("schema {id} needs Describe on the topic of one of its subjects");
            return Err(self.deny(Operation::Describe, "schema", &id.to_string(), reason));
        }
        allowed.map(|()| stored)
    }

    /// Serves `GET /schemas/ids/{id}`, or with `is_text_only` its `/schema` variant.
    pub(super) async fn get_schema(&self, id: i32, is_text_only: bool) -> Reply {
        let stored = self.schema_by_id(id).await?;
        let text = self.formatted(&stored).await?;
        if is_text_only {
            return Ok(text.into_owned().into_bytes());
        }

        let mut view = SchemaView::of_schema(&stored);
        view.schema = &text;
        if self.params.flag("fetchMaxId") {
            view.max_id = Some(self.peek(State::max_id));
        }
        reply(&view)
    }

    /// Lists the subjects, or the subjects and versions, that have an id.
    pub(super) async fn list_uses(&self, id: i32, with_versions: bool) -> Reply {
        let page = self.params.page()?;
        let with_deleted = self.params.flag("deleted");
        self.refresh().await;

        // Check that the id exists and that the caller may read it.
        self.schema_by_id(id).await?;

        let mut uses: Vec<VersionKey> = self.peek(|state| {
            let is_listed = |key: &&VersionKey| {
                state
                    .version(&key.subject, key.number.into(), with_deleted)
                    .is_ok()
            };
            state
                .versions_with_id(id)
                .filter(is_listed)
                .cloned()
                .collect()
        });

        if !with_versions {
            uses.dedup_by(|next, previous| next.subject == previous.subject);
        }
        let uses = self.readable(uses, |key| &key.subject).await?.into_iter();
        page.of(uses.map(|VersionKey { subject, number }| {
            if with_versions {
                json!({"subject": subject, "version": number})
            } else {
                json!(subject)
            }
        }))
    }

    /// Fills a page by calling `visit` for each readable subject that starts with `subjectPrefix`.
    async fn scan(
        &self,
        mut visit: impl FnMut(&State, &str, &mut Page) -> Result<(), ApiError>,
    ) -> Reply {
        let prefix = subject::parse_prefix(self.params.text("subjectPrefix"))?;
        let mut page = self.params.page()?;
        let mut after = None::<Arc<str>>;
        self.refresh().await;

        while !page.is_full() {
            // Take the subjects in chunks, because the state cannot stay locked while permissions
            // are checked.
            let names: Vec<Arc<str>> = self.peek(|state| {
                let names = state.subjects(prefix, after.as_deref());
                names.take(SUBJECTS_PER_CHECK).cloned().collect()
            });
            after = names.last().cloned();
            if after.is_none() {
                break;
            }

            for name in self.readable(names, |name| name).await? {
                self.peek(|state| visit(state, &name, &mut page))?;
            }
            tokio::task::yield_now().await;
        }
        page.finish()
    }

    /// Returns whether the query parameters `deleted` and `deletedOnly` select an item.
    /// `is_deleted` says whether the item is soft-deleted.
    fn is_selected(&self, is_deleted: bool) -> bool {
        if self.params.flag("deletedOnly") {
            is_deleted
        } else {
            !is_deleted || self.params.flag("deleted")
        }
    }

    pub(super) async fn list_subjects(&self) -> Reply {
        self.scan(|state, name, page| {
            // A subject is soft-deleted if it has no live version.
            let is_deleted = state.versions(name, false).next_back().is_none();
            if self.is_selected(is_deleted) {
                page.push(&name)
            } else {
                Ok(())
            }
        })
        .await
    }

    pub(super) async fn list_schemas(&self) -> Reply {
        let count = if self.params.flag("latestOnly") {
            1
        } else {
            usize::MAX
        };
        self.scan(|state, name, page| {
            let versions = state.versions(name, self.params.flag("deleted"));
            let newest_first: Vec<&Version> = versions.rev().take(count).collect();
            for version in newest_first.into_iter().rev() {
                page.push(&SchemaView::of_version(name, version))?;
            }
            Ok(())
        })
        .await
    }

    pub(super) async fn list_versions(&self, subject: &str) -> Reply {
        self.require(Operation::Describe, subject).await?;
        let with_deleted = self.is_selected(true);
        self.read(|state| {
            state.require_subject(subject, with_deleted)?;
            let versions = state.versions(subject, true);
            let selected = versions.filter(|version| self.is_selected(version.is_deleted));
            self.params
                .page()?
                .of(selected.map(|version| version.number))
        })
        .await
    }

    pub(super) async fn get_version(
        &self,
        subject: &str,
        selector: VersionSelector,
        is_text_only: bool,
    ) -> Reply {
        self.require(Operation::Describe, subject).await?;
        let with_deleted = self.params.flag("deleted");
        let find = |state: &State| state.version(subject, selector, with_deleted).cloned();
        let version = self.read(find).await?;
        if is_text_only {
            Ok(self.formatted(&version.schema).await?.as_bytes().to_vec())
        } else {
            self.version_reply(subject, &version).await
        }
    }

    /// Lists the ids of the readable schemas that reference a version.
    pub(super) async fn list_referrers(&self, subject: &str, selector: VersionSelector) -> Reply {
        self.require(Operation::Describe, subject).await?;
        let referrers = self.read(|state| {
            let number = state.version(subject, selector, true)?.number;
            let referrers = state.referrers(subject, number, false);
            Ok(referrers
                .map(|(name, version)| (Arc::clone(name), version.id))
                .collect())
        });
        let referrers: Vec<(Arc<str>, i32)> = referrers.await?;

        let referrers = self.readable(referrers, |(subject, _)| subject).await?;
        let ids: BTreeSet<i32> = referrers.into_iter().map(|(_, id)| id).collect();
        self.params.page()?.of(ids)
    }

    /// Authorizes reading the configuration or mode of `scope`, which is a subject or [`GLOBAL`].
    /// Every caller may read the global settings, because they apply to every subject.
    ///
    /// Returns true if the request asks only for the subject's own value, without a fallback to the
    /// global value.
    async fn authorize_setting(&self, scope: &str) -> Result<bool, ApiError> {
        if scope != GLOBAL {
            self.require(Operation::Describe, scope).await?;
        }
        Ok(scope != GLOBAL && !self.params.flag("defaultToGlobal"))
    }

    pub(super) async fn get_config(&self, scope: &str) -> Reply {
        let needs_own = self.authorize_setting(scope).await?;
        self.read(|state| match state.own_config(scope) {
            None if needs_own => Err(ApiError::ConfigNotFound(scope.to_owned())),
            _ => reply(&state.config(scope)),
        })
        .await
    }

    pub(super) async fn get_mode(&self, scope: &str) -> Reply {
        let needs_own = self.authorize_setting(scope).await?;
        self.read(|state| match state.own_mode(scope) {
            None if needs_own => Err(ApiError::ModeNotFound(scope.to_owned())),
            Some(mode) if needs_own => reply(&json!({"mode": mode})),
            _ => reply(&json!({"mode": state.mode(scope)})),
        })
        .await
    }
}
