//! The schema registry's endpoints that take a schema or change what is stored. The handlers do not
//! write to Kafka themselves, but submit each change to a single task.
//!
//! - The *writer* is that task, which appends to the `_schemas` topic.
//! - The *state* is this instance's in-memory copy of that topic.
//! - To *catch up* is to wait until the state has reached the topic's current end.
//! - A *scope* is a subject, or [`GLOBAL`] for the whole registry.
//!
//! A registration is optimistic: the handler checks the schema against a copy of the subject's
//! state, and submits it to the writer. If the subject has changed meanwhile, the writer reports
//! the registration as stale and the handler starts again. Other writes need no parsing, and go
//! straight to the writer.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use axum::http::StatusCode;
use serde_json::{Value, json};
use tailwater_security::Operation;
use tailwater_service::{WorkerPool, lock};
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout};

use super::Call;
use super::request::{ConfigUpdate, Submitted, parse_config, parse_mode, parse_schema};
use super::response::{Reply, reply};
use crate::catalog::{Analyzer, Candidate, Conflict, Placement, Prepared};
use crate::error::ApiError;
use crate::model::{Mode, VersionSelector};
use crate::owners::Author;
use crate::planner::Command;
use crate::state::State;
use crate::subject::GLOBAL;
use crate::worker::run_in_worker;

/// The time within which a write must be committed.
const WRITE_TIMEOUT: Duration = Duration::from_secs(20);
/// The time within which a schema must be compared with a subject's versions.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for which a request that can be served from memory waits for the end of the topic.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason for which a request submits a schema.
#[derive(Clone, Copy, PartialEq)]
enum Purpose {
    /// To find an existing version. The schema may reference soft-deleted versions.
    Lookup,
    /// To register a new version, or to check the compatibility of one.
    NewVersion,
}

/// A lock for each subject with contended registrations. Without the lock, each commit would make
/// all other pending registrations of the subject stale.
#[derive(Default)]
pub(super) struct SubjectLocks(Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>);

impl SubjectLocks {
    async fn acquire(&self, subject: &str) -> OwnedMutexGuard<()> {
        let mutex = {
            let mut all = lock(&self.0);

            // Forget the locks that nobody holds or waits for.
            all.retain(|_, mutex| mutex.strong_count() > 0);
            let entry = all.entry(subject.to_owned()).or_default();
            let mutex = entry.upgrade().unwrap_or_default();
            *entry = Arc::downgrade(&mutex);
            mutex
        };
        mutex.lock_owned().await
    }
}

impl Call {
    /// Catches up with the topic unless that takes long, and returns whether it did.
    pub(super) async fn refresh(&self) -> bool {
        let caught_up = timeout(REFRESH_TIMEOUT, self.registry.store.catch_up()).await;
        caught_up == Ok(Ok(()))
    }

    /// Catches up with the topic, retrying until the caller's timeout cancels it.
    async fn catch_up_for_write(&self) {
        while self.registry.store.catch_up().await.is_err() {}
    }

    async fn with_write_timeout(&self, write: impl Future<Output = Reply>) -> Reply {
        let written = timeout(WRITE_TIMEOUT, Box::pin(write)).await;
        written.unwrap_or_else(|_| Err(ApiError::Timeout(self.registry.store.failure())))
    }

    /// Returns the submitted schema with its references resolved and a copy of the subject's state.
    /// The caller must be allowed to read every referenced subject.
    async fn candidate(
        &self,
        subject: &str,
        schema: &Submitted,
        purpose: Purpose,
    ) -> Result<Candidate, ApiError> {
        // Authorize the direct references first, so that an error does not reveal whether they
        // exist.
        for reference in &schema.source.references {
            self.require(Operation::Describe, &reference.subject)
                .await?;
        }

        let normalize = self.params.flag("normalize");
        let is_new = purpose == Purpose::NewVersion;
        let create = |state: &State| {
            let deadline = Instant::now() + COMPARISON_TIMEOUT;
            Candidate::new(
                state,
                subject,
                schema.source.clone(),
                normalize,
                is_new,
                deadline,
            )
        };
        let mut candidate = self.read(create).await?;
        candidate.is_type_omitted = schema.is_type_omitted;

        // Resolving has found the indirect references, which need permission too.
        let dependencies = candidate.dependencies.iter();
        let subjects: Vec<&str> = dependencies
            .map(|dependency| &*dependency.reference.subject)
            .collect();
        if !self.may_read_all(&subjects).await? {
            let reason =
                "the schema indirectly references a subject that needs Describe".to_owned();
            return Err(self.deny(Operation::Describe, "subject", subject, reason));
        }
        Ok(candidate)
    }

    /// Runs `work` on a blocking thread. The [`Analyzer`] that `work` receives parses schemas in
    /// the caller's worker processes.
    pub(super) async fn analyze<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Analyzer<'_>) -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let registry = Arc::clone(&self.registry);
        let principal = self.caller.principal();
        let work = move |cancellation: &_| {
            let workers = &registry.workers;
            let run = |text, task| run_in_worker(workers, &principal, cancellation, &(text, task));
            work(&registry.store.catalog.analyzer(&run))
        };
        WorkerPool::Compute
            .run(&self.caller.principal(), work)
            .await?
    }

    /// Returns the messages of `conflicts`. Messages that could describe a subject that the caller
    /// may not read are replaced.
    async fn messages(&self, conflicts: Vec<Conflict>) -> Result<Vec<String>, ApiError> {
        let mut all = Vec::new();
        for conflict in conflicts {
            let subjects: Vec<&str> = conflict.subjects.iter().map(String::as_str).collect();
            let messages = if self.may_read_all(&subjects).await? {
                conflict.messages
            } else {
                vec!["the details need Describe on the subjects that it references".into()]
            };
            let version = conflict.version;
            all.extend(
                messages
                    .iter()
                    .map(|message| format!("version {version}: {message:.2000}")),
            );
        }
        Ok(all)
    }

    /// Serves `POST /subjects/{subject}`: finds the version that has the submitted schema.
    pub(super) async fn look_up(&self, subject: &str) -> Reply {
        self.require(Operation::Describe, subject).await?;
        let (schema, _) = parse_schema(&self.headers, &self.body)?;
        let with_deleted = self.params.flag("deleted");

        // After a miss, catch up once and try again, because another instance may just have
        // written.
        let mut is_fresh = false;
        loop {
            let candidate = self.candidate(subject, &schema, Purpose::Lookup).await?;
            match self
                .analyze(move |analyzer| analyzer.look_up(&candidate, with_deleted))
                .await
            {
                Err(error) if error.status() == StatusCode::NOT_FOUND && !is_fresh => {
                    self.registry.store.catch_up().await?;
                    is_fresh = true;
                }
                found => return self.version_reply(subject, &found?).await,
            }
        }
    }

    /// Serves `POST /compatibility/...`: checks the submitted schema without registering it.
    pub(super) async fn check(&self, subject: &str, selector: Option<VersionSelector>) -> Reply {
        self.require(Operation::Describe, subject).await?;
        let (schema, _) = parse_schema(&self.headers, &self.body)?;
        self.registry.store.catch_up().await?;

        // Find the version to compare with. `None` leaves the choice to the compatibility level.
        let with_deleted = false;
        let only_version = self.peek(|state| match selector {
            None => Ok(None),
            // Any schema may become the first version.
            Some(VersionSelector::Latest) if !state.has_live_version(subject) => Ok(None),
            Some(selector) => state
                .version(subject, selector, with_deleted)
                .map(|version| Some(version.number)),
        })?;

        let candidate = self
            .candidate(subject, &schema, Purpose::NewVersion)
            .await?;
        let conflicts = self
            .analyze(move |analyzer| analyzer.check(&candidate, only_version))
            .await?;
        let mut body = json!({"is_compatible": conflicts.is_empty()});
        if self.params.flag("verbose") {
            body["messages"] = self.messages(conflicts).await?.into();
        }
        reply(&body)
    }

    pub(super) async fn register(&self, subject: &str) -> Reply {
        self.require(Operation::Write, subject).await?;
        let (schema, placement) = parse_schema(&self.headers, &self.body)?;
        let registered = self.register_until_current(subject, &schema, placement);
        self.with_write_timeout(registered).await
    }

    /// Checks and submits a registration, and repeats both whenever the writer finds that the check
    /// is out of date.
    async fn register_until_current(
        &self,
        subject: &str,
        schema: &Submitted,
        placement: Placement,
    ) -> Reply {
        // Try to catch up, but go on regardless. Serializers register their schema when they start,
        // and an existing schema can be returned even during a leader election.
        let mut is_fresh = self.refresh().await;
        let mut subject_guard = None;
        loop {
            let candidate = self.candidate(subject, schema, Purpose::NewVersion).await?;
            let prepared = self
                .analyze(move |analyzer| analyzer.prepare(&candidate, placement))
                .await?;
            let registration = match prepared {
                Prepared::Existing(id) => return reply(&json!({"id": id})),
                // Any other result is valid only for an up-to-date state.
                _ if !is_fresh => {
                    self.catch_up_for_write().await;
                    is_fresh = true;
                    continue;
                }
                Prepared::Incompatible(conflicts) => {
                    let details = self.messages(conflicts).await?.join("; ");
                    return Err(ApiError::Incompatible(subject.to_owned(), details));
                }
                Prepared::New(registration) => registration,
            };

            if placement.id.is_some() {
                // Choosing an id needs the same permission as entering import mode. Otherwise any
                // writer could use up all ids while that mode lasts.
                self.require(Operation::AlterConfigs, GLOBAL).await?;
            }

            let command = Command::Register(registration);
            if let Some(body) = self.submit("RegisterSchema", subject, command).await? {
                return reply(&body);
            }

            // The registration was stale, so the subject is contended. Hold its lock for the
            // remaining attempts.
            if subject_guard.is_none() {
                subject_guard = Some(self.registry.subject_locks.acquire(subject).await);
            }
        }
    }

    /// Queues a command once the caller's quota of the queue has room. Returns the response body,
    /// or `None` for a stale registration.
    async fn submit(
        &self,
        operation: &str,
        scope: &str,
        command: Command,
    ) -> Result<Option<Value>, ApiError> {
        // The writer writes the audit entry, because this request may be cancelled before the
        // commit.
        let (resource_type, resource) = match scope {
            GLOBAL => ("cluster", "kafka-cluster"),
            _ => ("subject", scope),
        };
        let caller = self.caller.clone();
        let operation = operation.to_owned();
        let resource = resource.to_owned();
        let audit = move |body: Option<&Value>| {
            let details = match body {
                Some(body) => json!({"response": body}),
                None => json!({"outcome": "unknown"}),
            };
            caller.audit_change(&operation, resource_type, &resource, details);
        };

        let quotas = &self.registry.write_quotas;
        let principal = self.caller.principal();
        let _permit = quotas.acquire(&principal, &command).await;

        let author = Author {
            name: principal,
            priority: self.caller.priority(),
        };
        self.registry
            .queue
            .submit(command, author, Box::new(audit))
            .await
    }

    /// Commits a command other than a registration.
    async fn execute(&self, operation: &str, scope: &str, command: Command) -> Reply {
        self.with_write_timeout(async {
            self.catch_up_for_write().await;
            let body = self.submit(operation, scope, command).await?;
            reply(&body.expect("only registrations become stale"))
        })
        .await
    }

    pub(super) async fn delete(&self, name: &str, version: Option<VersionSelector>) -> Reply {
        self.require(Operation::Delete, name).await?;
        let subject = name.to_owned();
        let is_permanent = self.params.flag("permanent");
        let (noun, command) = match version {
            Some(version) => {
                let command = Command::DeleteVersion {
                    subject,
                    version,
                    is_permanent,
                };
                ("SchemaVersion", command)
            }
            None => (
                "Subject",
                Command::DeleteSubject {
                    subject,
                    is_permanent,
                },
            ),
        };

        // The operation's name in the audit log.
        let adverb = if is_permanent { "Permanently" } else { "" };
        self.execute(&format!("Delete{noun}{adverb}"), name, command)
            .await
    }

    pub(super) async fn set_config(&self, scope: &str) -> Reply {
        self.require(Operation::AlterConfigs, scope).await?;
        let ConfigUpdate { level, normalize } = parse_config(&self.headers, &self.body)?;
        let command = Command::SetConfig {
            scope: scope.to_owned(),
            level,
            normalize,
        };
        self.execute("SetSchemaConfig", scope, command).await
    }

    pub(super) async fn delete_config(&self, name: &str) -> Reply {
        self.require(Operation::AlterConfigs, name).await?;
        let command = Command::DeleteConfig {
            scope: name.to_owned(),
        };
        self.execute("DeleteSchemaConfig", name, command).await
    }

    pub(super) async fn set_mode(&self, scope: &str) -> Reply {
        self.require(Operation::AlterConfigs, scope).await?;
        let mode = parse_mode(&self.headers, &self.body)?;
        if mode == Mode::Import {
            // Import mode lets requests choose ids, which all subjects share, so it needs
            // permission on the cluster. An import could use up the ids, or give a deleted id a new
            // meaning.
            self.require(Operation::AlterConfigs, GLOBAL).await?;
        }
        let command = Command::SetMode {
            scope: scope.to_owned(),
            mode,
            is_forced: self.params.flag("force"),
        };
        self.execute("SetSchemaMode", scope, command).await
    }

    pub(super) async fn delete_mode(&self, name: &str) -> Reply {
        self.require(Operation::AlterConfigs, name).await?;
        let command = Command::DeleteMode {
            scope: name.to_owned(),
        };
        self.execute("DeleteSchemaMode", name, command).await
    }
}
