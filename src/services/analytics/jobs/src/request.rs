//! Carries out a user's request to create, change, show or delete a job, for the HTTP API and for
//! the Kafka Connect API.
//!
//! All jobs are stored in one compacted topic, the *jobs topic*, which every *instance* (process)
//! of the analytics service reads. A [`JobRequest`] first reads that topic to its end. It then
//! authorizes the caller, checks the settings, and appends one record with the change. The instance
//! to which the job is assigned acts on that record.
//!
//! - A *processor* is a job that writes to topics: a view, a transform, a pipeline or a CDC job.
//!   Its *own topics*, such as the topic for its state, are created and deleted with it.
//! - A *capture* is a job that reads a database's changes.
//! - A *fingerprint* summarizes a partition up to an offset, with a checksum of the last record. It
//!   lets a job notice later that the log has been replaced.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tailwater_analytics_api::{
    ConnectorConfig, Job, JobKind, JobSpec, RebuildStatus, StartPosition, TargetState,
};
use tailwater_client::{Client, Record, Tokio};
use tailwater_security::Operation;
use tailwater_service::{Caller, Priority, ServiceError};
use tailwater_source::{Fingerprint, Fingerprints, Offsets, TopicSnapshot};
use tokio::time::{Instant, sleep, timeout_at};
use uuid::Uuid;

use crate::budget::JobBudget;
use crate::instance::random_id;
use crate::loss::show_loss;
use crate::processing::provision;
use crate::progress::set_end_offsets;
use crate::runner::STOP_TIMEOUT;
use crate::state::{Definition, Entry as _, Replacement, Settings, StoredJob};
use crate::{JobError, JobRuntime, Prepared, access, history, lineage, login, topics, validation};

const BODY_BYTES_MAX: usize = 32 << 10;
/// Maximum size of a job's start offsets and fingerprints as JSON, because its definition must fit
/// in a record.
const START_BYTES_MAX: usize = 900_000;
/// The time that a response waits for current end offsets. After that, it shows the offsets that
/// the job last reported.
pub(crate) const OFFSETS_TIMEOUT: Duration = Duration::from_secs(5);
/// The time after which a new job's remaining partitions get no fingerprint of their last record.
/// The job then warns that it cannot verify them.
const FINGERPRINTS_TIMEOUT: Duration = Duration::from_secs(15);
/// The time between checks whether a job's instance has applied a change.
const CONFIRMATION_INTERVAL: Duration = Duration::from_millis(50);

type Result<T> = std::result::Result<T, JobError>;

/// Offsets in all topics of a job, in the form in which they are stored.
#[derive(Default)]
pub(crate) struct StoredOffsets {
    /// The offsets in the job's only topic. They are empty if the job can have several.
    pub(crate) of_only_topic: Offsets,
    /// The offsets of a job that can have several topics, by topic ID.
    pub(crate) by_topic: BTreeMap<Uuid, Offsets>,
}

/// Returns a job's topic, unless the job has none or can have several.
fn only_topic<'a>(spec: &JobSpec, topics: &'a [TopicSnapshot]) -> Option<&'a TopicSnapshot> {
    if spec.has_several_topics() {
        None
    } else {
        topics.first()
    }
}

/// Returns the offsets at one end of each of a job's topics.
pub(crate) fn offsets_to_store(
    spec: &JobSpec,
    topics: &[TopicSnapshot],
    position: impl Fn(&TopicSnapshot) -> StartPosition,
) -> StoredOffsets {
    let offsets = |topic: &TopicSnapshot| match position(topic) {
        StartPosition::Earliest => topic.start_offsets(),
        StartPosition::Latest => topic.end_offsets(),
    };

    let mut stored = StoredOffsets::default();
    match only_topic(spec, topics) {
        Some(topic) => stored.of_only_topic = offsets(topic),
        None => {
            stored.by_topic = topics
                .iter()
                .map(|topic| (topic.id, offsets(topic)))
                .collect()
        }
    }
    stored
}

/// Returns the fingerprints at one end of each topic, by ID.
async fn fingerprints_to_store(
    client: &mut Client<Tokio>,
    topics: &[TopicSnapshot],
    position: impl Fn(&TopicSnapshot) -> StartPosition,
) -> BTreeMap<Uuid, Fingerprints> {
    let deadline = Instant::now() + FINGERPRINTS_TIMEOUT;
    let mut all = BTreeMap::<Uuid, Fingerprints>::new();
    for topic in topics {
        for (&partition, available) in &topic.partitions {
            let fingerprint = match position(topic) {
                StartPosition::Earliest => Fingerprint::at_log_start(available.start),
                StartPosition::Latest if Instant::now() >= deadline => {
                    Fingerprint::at_log_start(available.end)
                }
                StartPosition::Latest => {
                    Fingerprint::after(client, &topic.name, partition, available.clone()).await
                }
            };

            // At offset 0 there is nothing to verify.
            if fingerprint.end_offset() > 0 {
                all.entry(topic.id)
                    .or_default()
                    .insert(partition, fingerprint);
            }
        }
    }
    all
}

/// Fails if a job's start offsets and fingerprints are too large for the record of its definition.
fn check_start_size(start: &impl Serialize) -> Result<()> {
    let json = serde_json::to_vec(start).expect("offsets are valid JSON");
    match json.len() {
        ..=START_BYTES_MAX => Ok(()),
        bytes => Err(JobError::Invalid(format!(
            "the job has too many partitions: their start positions take {bytes} bytes, and the \
             limit is {START_BYTES_MAX}. Divide the topics among several jobs"
        ))),
    }
}

pub(crate) fn priority_of(is_administrator: bool) -> Priority {
    if is_administrator {
        Priority::Reserved
    } else {
        Priority::Normal
    }
}

/// Returns the size of a spec as JSON.
fn spec_bytes(spec: &JobSpec) -> usize {
    json!(spec).to_string().len()
}

/// Returns what a view stores for a new query, which has `plan` and reads `topics`.
fn replacement(view: &StoredJob, plan: &str, topics: &[TopicSnapshot]) -> Replacement {
    let earlier = view.settings.replacement.clone().unwrap_or_default();
    let mut added_topics = earlier.added_topics;
    added_topics.retain(|id, _| topics.iter().any(|topic| topic.id == *id));

    for topic in topics {
        if !topics::is_named(&view.settings.spec, &topic.name) {
            added_topics.insert(topic.id, topic.end_offsets());
        }
    }
    Replacement {
        plan: plan.into(),
        added_topics,
    }
}

/// Parses a JSON request body of limited size.
pub(crate) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    if body.len() > BODY_BYTES_MAX {
        return Err(ServiceError::BodyTooLarge(BODY_BYTES_MAX).into());
    }
    parse_any_size(body)
}

fn parse_any_size<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    serde_json::from_slice(body)
        .map_err(|error| JobError::Invalid(format!("invalid request body: {error}")))
}

/// A request about one kind of job. It sees every change that any instance had confirmed before it
/// arrived.
pub(crate) struct JobRequest {
    pub(crate) runtime: Arc<JobRuntime>,
    pub(crate) caller: Caller,
    pub(crate) kind: JobKind,
}

impl FromRequestParts<(Arc<JobRuntime>, JobKind)> for JobRequest {
    type Rejection = JobError;

    async fn from_request_parts(
        parts: &mut Parts,
        (runtime, kind): &(Arc<JobRuntime>, JobKind),
    ) -> Result<Self> {
        let caller = parts
            .extensions
            .get::<Caller>()
            .ok_or(ServiceError::Internal)?
            .clone();
        Self::new(Arc::clone(runtime), caller, *kind).await
    }
}

impl JobRequest {
    pub(crate) async fn new(
        runtime: Arc<JobRuntime>,
        caller: Caller,
        kind: JobKind,
    ) -> Result<Self> {
        if !runtime.is_enabled() {
            return Err(JobError::Disabled);
        }
        runtime.log.sync().await?;
        Ok(Self {
            runtime,
            caller,
            kind,
        })
    }

    /// Checks a new job, creates the topics that belong to it, and stores its definition.
    pub(crate) async fn create(&self, mut spec: JobSpec) -> Result<()> {
        let Self {
            runtime,
            caller,
            kind,
        } = self;

        let prepared = self.check("create", &mut spec, None).await?;

        // A job with a credentials secret logs in with that secret, so its owner need not be able
        // to create delegation tokens.
        let owner = match spec.credentials_secret {
            Some(_) => caller.name().to_owned(),
            None => access::principal(runtime, caller).await?,
        };
        let id = random_id();
        let name = spec.name.clone();
        spec.state_owner = login::user_of(runtime, &owner, &spec)?;
        let by_administrator = access::is_administrator(caller).await?;
        if self.visible(&name).await.is_ok() {
            return Err(self.already_exists(&name));
        }
        self.check_limits(&owner, 0, priority_of(by_administrator))?;

        // Fail now if this instance cannot use its directory.
        runtime.instance_id().await?;

        // Compare the job with other users' jobs only after all authorization. A caller who could
        // not create it anyway then gets the same error whether or not those jobs exist.
        let (topics, mut client) =
            Box::pin(validation::authorize(runtime, caller, id, &owner, &spec)).await?;
        self.check_name(id, &spec).await?;
        lineage::check_flows(&runtime.state().jobs(), &spec)?;
        if !kind.is_processor() {
            runtime.job_type(*kind).probe(&spec).await?;
        }
        Box::pin(validation::create_topics(caller, &spec, &topics)).await?;

        // Record where the job starts. A table would lack rows without its older records.
        let position = |topic: &TopicSnapshot| {
            if prepared.tables.contains(&*topic.name) {
                StartPosition::Earliest
            } else {
                spec.start
            }
        };
        let start_fingerprints = fingerprints_to_store(&mut client, &topics, position).await;
        let start = offsets_to_store(&spec, &topics, position);
        check_start_size(&(&start.of_only_topic, &start.by_topic, &start_fingerprints))?;

        // A processor's topics and initial state must exist before any instance sees the job.
        let mut own_topics = BTreeMap::new();
        if kind.is_processor() {
            own_topics = Box::pin(provision::create_own_topics(
                &mut *caller.client().await?,
                id,
                &spec,
            ))
            .await?;
            let state_topic = spec.state_topic(id);
            Box::pin(provision::store(client, state_topic, &prepared.records)).await?;
        }

        let connector = spec.connector.as_ref();
        let is_paused = connector.is_some_and(|connector| connector.target != TargetState::Running);
        let mut definition = Definition {
            owner,
            by_administrator,
            topic_id: only_topic(&spec, &topics).map_or(Uuid::nil(), |topic| topic.id),
            start_offsets: start.of_only_topic,
            start_offsets_by_topic: start.by_topic,
            start_fingerprints,
            own_topics,
            plan: prepared.plan.into(),
            initial: Arc::new(Settings {
                is_paused,
                spec,
                skip_to: Offsets::new(),
                skip_to_by_topic: BTreeMap::new(),
                accepted_losses: BTreeMap::new(),
                replacement: None,
            }),
        };
        let stored = self.store_definition(id, &definition).await;

        // If another request was faster, delete the topics of this job again.
        if let Err(JobError::Conflict(_) | JobError::Forbidden(_)) = stored {
            // Keep a view's topic, which has the view's name and may belong to the other job.
            definition.own_topics.remove(&name);
            Box::pin(provision::delete_own_topics(
                &mut *caller.client().await?,
                &definition.own_topics,
            ))
            .await?;
        }
        stored
    }

    /// Replaces a job's settings. `based_on` has the connector properties from which `spec` was
    /// derived, if any.
    pub(crate) async fn alter(
        &self,
        job: &StoredJob,
        mut spec: JobSpec,
        based_on: Option<&ConnectorConfig>,
    ) -> Result<()> {
        let name = &job.settings.spec.name;
        if let Some(setting) = job.settings.spec.immutable_difference(&spec) {
            return Err(JobError::Invalid(format!(
                "cannot change the {setting} of {} {name}: delete it and create a new one",
                self.kind
            )));
        }

        let prepared = self
            .check("alter", &mut spec, Some(&job.settings.spec))
            .await?;
        let owner = &job.definition.owner;

        // A state topic cannot be renamed, so it keeps its owner even if the job's user changes.
        spec.state_owner = if self.kind.is_processor() {
            job.settings.spec.state_owner.clone()
        } else {
            login::user_of(&self.runtime, owner, &spec)?
        };

        let authorizing = validation::authorize(&self.runtime, &self.caller, job.id, owner, &spec);
        let (topics, client) = Box::pin(authorizing).await?;
        lineage::check_flows(&self.runtime.state().jobs(), &spec)?;

        // Check for room before anything is written, and again under the lock of `change`.
        let priority = priority_of(access::is_administrator(&self.caller).await?);
        let has_new_query = self.kind == JobKind::View && !prepared.plan.is_empty();
        let replacement = has_new_query.then(|| replacement(job, &prepared.plan, &topics));
        let new_bytes = spec_bytes(&spec)
            + if has_new_query {
                prepared.plan.len()
            } else {
                0
            };
        let check_growth = |old: &Settings| {
            let growth = new_bytes.saturating_sub(spec_bytes(&old.spec));
            JobBudget::of(&self.runtime.state()).check_growth(owner, growth, priority)
        };
        check_growth(&job.settings)?;

        Box::pin(validation::create_topics(&self.caller, &spec, &topics)).await?;
        if !prepared.records.is_empty() {
            let state_topic = spec.state_topic(job.id);
            Box::pin(provision::store(client, state_topic, &prepared.records)).await?;
        }

        let edit = |settings: &mut Settings| {
            check_growth(settings)?;

            // A view's topics and its plan follow from the settings that this request has read.
            if self.kind == JobKind::View && settings.spec != job.settings.spec {
                return Err(JobError::Conflict(format!(
                    "view {name} has just changed; retry"
                )));
            }
            if replacement.is_some() {
                settings.replacement = replacement;
            }
            settings.set_spec(spec, based_on)
        };
        self.change("alter", job, edit).await
    }

    /// Restarts a job, in another state if there is a `target`.
    pub(crate) async fn restart(&self, name: &str, target: Option<TargetState>) -> Result<()> {
        let operation = match target {
            None => "restart",
            Some(TargetState::Running) => "resume",
            Some(_) => "pause",
        };
        let job = self.controlled(operation, name).await?;
        self.change(operation, &job, |settings| {
            if let Some(target) = target {
                settings.set_target(target);
            }
            Ok(())
        })
        .await
    }

    /// Appends a new job's definition. Fails with a conflict if its name or its connector's name is
    /// taken.
    async fn store_definition(&self, id: Uuid, definition: &Definition) -> Result<()> {
        // Check again under the lock, because other requests may have created jobs meanwhile.
        let _changing = self.runtime.changing.lock().await;
        let spec = &definition.initial.spec;
        self.check_name(id, spec).await?;
        let bytes = definition.bytes() + definition.initial.bytes();
        self.check_limits(&definition.owner, bytes, definition.priority())?;
        let check_connector = || self.runtime.state().check_connector(id, spec);
        check_connector()?;

        self.write("create", spec, definition.record(id)).await?;

        // Another instance may have created the same name first.
        self.check_name(id, spec).await?;
        check_connector()
    }

    /// Deletes a job, and the topics that were created for it.
    pub(crate) async fn delete(&self, name: &str) -> Result<()> {
        let job = self.controlled("delete", name).await?;
        if self.kind == JobKind::View {
            self.check_no_job_reads(&job)?;
        }
        if self.kind.is_processor() {
            self.release_processor(&job).await?;
        }
        self.write("delete", &job.settings.spec, Definition::tombstone(job.id))
            .await
    }

    /// Fails if a job of the same owner reads a view. Another user's job must not keep the owner
    /// from deleting it.
    fn check_no_job_reads(&self, view: &StoredJob) -> Result<()> {
        let name = &view.settings.spec.name;
        let jobs = self.runtime.state().jobs();
        for job in &jobs {
            let reader = &job.settings.spec;
            if job.definition.owner == view.definition.owner && topics::is_named(reader, name) {
                return Err(JobError::Conflict(format!(
                    "{} {} reads view {name}: delete that first",
                    reader.kind(),
                    reader.name
                )));
            }
        }
        Ok(())
    }

    /// Stops a processor, frees what it holds in external systems, and deletes its own topics.
    async fn release_processor(&self, job: &StoredJob) -> Result<()> {
        let spec = &job.settings.spec;
        let own_topics = &job.definition.own_topics;
        for topic in own_topics.keys() {
            let operations = self.caller.topic_operations(&[topic]).await?.concat();
            if !operations.contains(&Operation::Delete) {
                return Err(JobError::Forbidden(format!(
                    "to delete {} {}, you need Delete on topic {topic}",
                    self.kind, spec.name
                )));
            }
        }

        // Pause the job first. A running job would leave a transaction open, or create the topics
        // again.
        let pause = |settings: &mut Settings| {
            settings.set_target(TargetState::Paused);
            Ok(())
        };
        self.change("pause", job, pause).await?;

        let processor_type = self.runtime.processor_type(self.kind);
        processor_type.release(job.id, spec).await?;
        let mut client = self.caller.client().await?;
        Box::pin(provision::delete_own_topics(&mut client, own_topics)).await
    }

    /// Checks the settings and the caller's permissions, and completes the settings of a processor.
    /// `old` has the previous settings of a job that exists.
    async fn check(
        &self,
        operation: &str,
        spec: &mut JobSpec,
        old: Option<&JobSpec>,
    ) -> Result<Prepared> {
        spec.derive_topics();

        // Authorize the caller before a program is parsed or a host is contacted. The planning of a
        // view does that itself.
        if self.kind.is_processor() && self.kind != JobKind::View {
            validation::check_spec(&self.runtime, spec)?;
            access::check_settings(&self.caller, operation, spec).await?;
        }
        // Look for conflicts before a capture is prepared, because that changes its database. Only
        // administrators get here with a capture, and they may see all jobs.
        if spec.capture().is_some() && old.is_none() {
            self.check_name(Uuid::nil(), spec).await?;
            // `create` checks the owner's share later.
            self.check_limits(self.caller.name(), 0, Priority::Reserved)?;
            lineage::check_flows(&self.runtime.state().jobs(), spec)?;
        }
        if self.kind == JobKind::Cdc {
            let mut client = self.caller.client().await?;
            Box::pin(provision::check_capture_topics(&mut client, spec, old)).await?;
        }

        let mut prepared = Prepared::default();
        if self.kind.is_processor() {
            let processor_type = self.runtime.processor_type(self.kind);
            prepared = processor_type.prepare(spec, old, &self.caller).await?;
            if spec_bytes(spec) > BODY_BYTES_MAX {
                return Err(JobError::Invalid(format!(
                    "the settings of a job are limited to {BODY_BYTES_MAX} bytes"
                )));
            }
        }

        // Check the completed settings, which can name further topics.
        validation::check_spec(&self.runtime, spec)?;
        access::check_settings(&self.caller, operation, spec).await?;
        if old.is_none() {
            let mut client = self.caller.client().await?;
            Box::pin(history::check_start(&mut client, spec)).await?;
        }
        Ok(prepared)
    }

    /// Parses the settings of a job of this request's kind.
    pub(crate) fn parse_spec(&self, body: &[u8]) -> Result<JobSpec> {
        // Only a body with a WebAssembly module may be large. Many small JSON values would take
        // much memory to parse, so limit their number: each array element and object field follows
        // one of `,[{`. The module is in Base64, which has none of these characters.
        let has_module = matches!(self.kind, JobKind::Transform | JobKind::Pipeline)
            && body.iter().filter(|byte| b",[{".contains(byte)).count() < BODY_BYTES_MAX;
        let spec: JobSpec = if has_module {
            parse_any_size(body)?
        } else {
            parse(body)?
        };

        if spec.kind() != self.kind {
            return Err(JobError::Invalid(format!(
                "invalid request body: missing field `{}`",
                self.kind
            )));
        }

        Ok(spec)
    }

    /// Fails if a job other than `id` has the name in `spec`.
    async fn check_name(&self, id: Uuid, spec: &JobSpec) -> Result<()> {
        let found = self.runtime.state().find(self.kind, &spec.name);
        let Some(other) = found.filter(|job| job.id != id) else {
            return Ok(());
        };

        if access::may_see(&self.caller, &other).await? {
            Err(self.already_exists(&spec.name))
        } else {
            Err(access::deny_name(&self.caller, spec))
        }
    }

    /// Fails if the owner has no room for a job whose records have `bytes`.
    fn check_limits(&self, owner: &str, bytes: usize, priority: Priority) -> Result<()> {
        let state = self.runtime.state();
        JobBudget::of(&state).check(owner, bytes, priority)
    }

    fn already_exists(&self, name: &str) -> JobError {
        JobError::Conflict(format!("{} {name} already exists", self.kind))
    }

    fn not_found(&self, name: &str) -> JobError {
        JobError::NotFound(format!("{} {name} does not exist", self.kind))
    }

    /// Returns a job that the caller may see. Any other job seems not to exist.
    pub(crate) async fn visible(&self, name: &str) -> Result<StoredJob> {
        let found = self.runtime.state().find(self.kind, name);
        match found {
            Some(job) if access::may_see(&self.caller, &job).await? => Ok(job),
            _ => Err(self.not_found(name)),
        }
    }

    /// Returns a job that the caller may change or delete.
    pub(crate) async fn controlled(&self, operation: &str, name: &str) -> Result<StoredJob> {
        let job = self.visible(name).await?;
        access::check_control(&self.runtime, &self.caller, operation, &job).await?;
        Ok(job)
    }

    /// Returns a job as the caller may see it, with the offsets and the database state that arrive
    /// before `deadline`.
    pub(crate) async fn describe(&self, stored: &StoredJob, deadline: Instant) -> Result<Job> {
        let mut job = self.runtime.state().describe(stored);
        let invalid = lineage::invalid_views(&self.runtime.state().jobs());
        if let Some(view) = topics::selectors(&job.spec).find(|topic| invalid.contains(*topic)) {
            job.status.error.get_or_insert(format!(
                "its input is out of date; see `tailwater views status {view}`"
            ));
        }
        if self.kind.is_processor() {
            let processor_type = self.runtime.processor_type(self.kind);
            job.status.unbounded_state = processor_type.unbounded_state(stored.requested_plan());
            let refreshing = processor_type.refresh(stored.id, &mut job);

            // After a timeout, the response has the stored status.
            let _ = timeout_at(deadline, refreshing).await;
        }

        let names = topics::known(&job.spec, &job.status);
        if !access::may_read(&self.caller, &names).await? {
            // Hide the error and the warning, which can quote records.
            let status = &mut job.status;
            let mut messages = Vec::from_iter(status.error.iter_mut().chain(&mut status.warning));
            if let Some(RebuildStatus::Failed(reason)) = &mut status.rebuild {
                messages.push(reason);
            }
            for message in messages {
                *message = format!("hidden, because you may not read topic {}", job.spec.topic);
            }
        } else if job.status.omitted_partitions == 0 {
            self.update_end_offsets(stored, &mut job, deadline).await;
        }

        let omitted = job.status.omitted_partitions;
        if omitted > 0 {
            let note = format!(
                "the lag is what the job last saw, without {omitted} partitions that lagged least"
            );
            job.status.warning = Some(match job.status.warning.take() {
                Some(warning) => format!("{warning}; {note}"),
                None => note,
            });
        }
        Ok(job)
    }

    /// Replaces the end offsets that a job has reported with current ones, if those arrive before
    /// `deadline`.
    async fn update_end_offsets(&self, stored: &StoredJob, job: &mut Job, deadline: Instant) {
        let loading = validation::snapshots(&self.caller, &stored.settings.spec, Some(stored.id));
        let Ok(Ok(topics)) = timeout_at(deadline, Box::pin(loading)).await else {
            return;
        };
        for topic in &topics {
            let start = stored.definition.start_in(topic.id);
            set_end_offsets(&mut job.status, &job.spec, topic, &start);
        }

        // `set_end_offsets` reports a loss if a topic was recreated, so show that loss too.
        show_loss(&mut job.status);
        if job.status.warning.is_none() {
            job.status.warning = topics::unmatched_warning(&job.spec, &job.status);
        }
    }

    pub(crate) async fn respond(&self, name: &str) -> Result<Json<Job>> {
        let job = self.visible(name).await?;
        self.describe(&job, Instant::now() + OFFSETS_TIMEOUT)
            .await
            .map(Json)
    }

    /// Appends a change to the jobs topic, and records it in the audit log.
    async fn write(&self, operation: &str, spec: &JobSpec, record: Record) -> Result<()> {
        self.runtime.log.append(&[record]).await?;
        self.runtime.changed.notify_one();
        self.caller
            .audit_change(operation, &self.kind.to_string(), &spec.name, json!(spec));
        Ok(())
    }

    /// Changes a job's settings, and waits a limited time until its instance has stopped using the
    /// old ones.
    pub(crate) async fn change(
        &self,
        operation: &str,
        job: &StoredJob,
        edit: impl FnOnce(&mut Settings) -> Result<()>,
    ) -> Result<()> {
        let name = &job.settings.spec.name;
        let current = || {
            self.runtime
                .state()
                .find(self.kind, name)
                .filter(|current| current.id == job.id)
        };

        // Edit the latest settings under the lock, so that concurrent requests on this instance
        // keep each other's changes.
        let changing = self.runtime.changing.lock().await;
        let latest = current().ok_or_else(|| self.not_found(name))?;
        let mut settings = Settings::clone(&latest.settings);
        edit(&mut settings)?;
        self.write(operation, &settings.spec, settings.record(job.id))
            .await?;
        drop(changing);

        // The job has no reported state until its instance has applied the new settings.
        let deadline = Instant::now() + 2 * STOP_TIMEOUT;
        while Instant::now() < deadline
            && current().is_some_and(|job| job.reported_state().is_none())
        {
            sleep(CONFIRMATION_INTERVAL).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_positions_of_ten_thousand_partitions_fit() {
        let offset = 999_999_999;
        let fingerprint = [offset, offset, offset, u32::MAX.into(), 999, 1 << 41].into();
        let check = |count| {
            let offsets = Offsets::from_iter((0..count).map(|it| (it, offset)));
            let fingerprints = Fingerprints::from_iter((0..count).map(|it| (it, fingerprint)));
            check_start_size(&(offsets, fingerprints))
        };
        assert!(check(10_000).is_ok());
        assert!(matches!(check(11_000), Err(JobError::Invalid(_))));
    }
}
