//! The checks and changes of a request about jobs, for the HTTP API and for connectors.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tailwater_analytics_api::{ConnectorConfig, Job, JobKind, JobSpec, StartPosition, TargetState};
use tailwater_client::{Client, Record, Tokio};
use tailwater_security::Operation;
use tailwater_service::{Caller, ServiceError};
use tailwater_source::{Fingerprint, Fingerprints, Offsets, TopicSnapshot};
use tokio::time::{Instant, sleep, timeout_at};
use uuid::Uuid;

use crate::instance::random_id;
use crate::loss::show_loss;
use crate::processing::provision;
use crate::progress::set_end_offsets;
use crate::runner::STOP_TIMEOUT;
use crate::state::{Definition, Entry as _, Settings, StoredJob};
use crate::{JobError, JobRuntime, Prepared, access, history, lineage, topics, validation};

const JOBS_MAX: usize = 256;
/// Maximum jobs of an owner who lacks `Alter` on the cluster.
const JOBS_PER_OWNER_MAX: usize = 8;
const BODY_BYTES_MAX: usize = 32 << 10;
/// Maximum size of a job's start offsets and fingerprints as JSON, because its definition must fit in a record.
const START_BYTES_MAX: usize = 900_000;
/// Time that a response waits for current end offsets. After that it has the reported ones.
pub(crate) const OFFSETS_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after which a new job's remaining partitions are not looked up, so that it warns of them.
const FINGERPRINTS_TIMEOUT: Duration = Duration::from_secs(15);
const CONFIRMATION_INTERVAL: Duration = Duration::from_millis(50);

type Result<T> = std::result::Result<T, JobError>;

/// Returns the offsets at one end of a job's only topic, or else those of each of its topics by ID.
pub(crate) fn offsets_to_store(
    spec: &JobSpec,
    topics: &[TopicSnapshot],
    position: StartPosition,
) -> (Offsets, BTreeMap<Uuid, Offsets>) {
    let offsets = |topic: &TopicSnapshot| match position {
        StartPosition::Earliest => topic.start_offsets(),
        StartPosition::Latest => topic.end_offsets(),
    };
    if spec.has_several_topics() || topics.is_empty() {
        (
            Offsets::new(),
            topics.iter().map(|it| (it.id, offsets(it))).collect(),
        )
    } else {
        (offsets(&topics[0]), BTreeMap::new())
    }
}

/// Returns the fingerprints at one end of each topic, by ID.
async fn fingerprints_to_store(
    client: &mut Client<Tokio>,
    topics: &[TopicSnapshot],
    position: StartPosition,
) -> BTreeMap<Uuid, Fingerprints> {
    let deadline = Instant::now() + FINGERPRINTS_TIMEOUT;
    let mut all = BTreeMap::<Uuid, Fingerprints>::new();
    for topic in topics {
        for (&partition, available) in &topic.partitions {
            let fingerprint = match position {
                StartPosition::Earliest => Fingerprint::at_log_start(available.start),
                StartPosition::Latest if Instant::now() >= deadline => {
                    Fingerprint::at_log_start(available.end)
                }
                StartPosition::Latest => {
                    Fingerprint::after(client, &topic.name, partition, available.clone()).await
                }
            };
            if fingerprint.end_offset() > 0 {
                all.entry(topic.id)
                    .or_default()
                    .insert(partition, fingerprint);
            }
        }
    }
    all
}

fn check_start_size(start: &impl Serialize) -> Result<()> {
    match serde_json::to_vec(start)
        .expect("offsets are valid JSON")
        .len()
    {
        ..=START_BYTES_MAX => Ok(()),
        bytes => Err(JobError::Invalid(format!(
            "the job has too many partitions: their start positions take {bytes} bytes, and the limit is {START_BYTES_MAX}. Divide the topics among several jobs"
        ))),
    }
}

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

/// A request about one kind of job. It sees every change that any instance had confirmed before it arrived.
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

    pub(crate) async fn create(&self, mut spec: JobSpec) -> Result<()> {
        let Self {
            runtime,
            caller,
            kind,
        } = self;
        let prepared = self.check("create", &mut spec, None).await?;
        let owner = match spec.credentials_secret {
            Some(_) => caller.name().to_owned(),
            None => access::principal(runtime, caller).await?,
        };
        let id = random_id();
        let name = spec.name.clone();
        let is_limited = !access::is_administrator(caller).await?;
        self.check_room(&name, &owner, is_limited)?;
        runtime.instance_id().await?;
        let (topics, mut client) =
            Box::pin(validation::prepare(runtime, caller, id, &owner, &spec)).await?;
        let start_fingerprints = fingerprints_to_store(&mut client, &topics, spec.start).await;
        let (start_offsets, start_offsets_by_topic) = offsets_to_store(&spec, &topics, spec.start);
        check_start_size(&(&start_offsets, &start_offsets_by_topic, &start_fingerprints))?;
        let mut own_topics = BTreeMap::new();
        if kind.is_processor() {
            own_topics = Box::pin(provision::create_own_topics(
                &mut *caller.client().await?,
                id,
                &spec,
            ))
            .await?;
            Box::pin(provision::store(
                client,
                spec.state_topic(id),
                &prepared.records,
            ))
            .await?;
        }
        let mut definition = Definition {
            owner,
            topic_id: if spec.has_several_topics() || topics.is_empty() {
                Uuid::nil()
            } else {
                topics[0].id
            },
            start_offsets,
            start_offsets_by_topic,
            start_fingerprints,
            own_topics,
            plan: prepared.plan.into(),
            initial: Arc::new(Settings {
                is_paused: spec
                    .connector
                    .as_ref()
                    .is_some_and(|it| it.target != TargetState::Running),
                spec,
                skip_to: Offsets::new(),
                skip_to_by_topic: BTreeMap::new(),
                accepted_losses: BTreeMap::new(),
            }),
        };
        let stored = self.store_definition(id, &definition, is_limited).await;
        if let Err(JobError::Conflict(_)) = stored {
            // A view's topic may belong to the job that was faster.
            definition.own_topics.remove(&name);
            Box::pin(provision::delete_own_topics(
                &mut *caller.client().await?,
                &definition.own_topics,
            ))
            .await?;
        }
        stored
    }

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
        let records = self
            .check("alter", &mut spec, Some(&job.settings.spec))
            .await?
            .records;
        let (_, client) = Box::pin(validation::prepare(
            &self.runtime,
            &self.caller,
            job.id,
            &job.definition.owner,
            &spec,
        ))
        .await?;
        if !records.is_empty() {
            Box::pin(provision::store(client, spec.state_topic(job.id), &records)).await?;
        }
        self.change("alter", job, |settings| settings.set_spec(spec, based_on))
            .await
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

    async fn store_definition(
        &self,
        id: Uuid,
        definition: &Definition,
        is_limited: bool,
    ) -> Result<()> {
        let (_changing, spec) = (self.runtime.changing.lock().await, &definition.initial.spec);
        self.check_room(&spec.name, &definition.owner, is_limited)?;
        let check_connector = || self.runtime.state().check_connector(id, spec);
        check_connector()?;
        self.write("create", spec, definition.record(id)).await?;
        // Another instance may have created the same name first.
        let winner = self.runtime.state().find(self.kind, &spec.name);
        match winner {
            Some(job) if job.id != id => Err(self.already_exists(&spec.name)),
            _ => check_connector(),
        }
    }

    pub(crate) async fn delete(&self, name: &str) -> Result<()> {
        let job = self.controlled("delete", name).await?;
        let jobs = self.runtime.state().jobs();
        // Another user's job must not keep the owner from deleting a view.
        let is_dependent = |it: &&StoredJob| {
            it.definition.owner == job.definition.owner && topics::is_named(&it.settings.spec, name)
        };
        if self.kind == JobKind::View
            && let Some(reader) = jobs.iter().find(is_dependent).map(|it| &it.settings.spec)
        {
            return Err(JobError::Conflict(format!(
                "{} {} reads view {name}: delete that first",
                reader.kind(),
                reader.name
            )));
        }
        if self.kind.is_processor() {
            for topic in job.definition.own_topics.keys() {
                if !self
                    .caller
                    .topic_operations(&[topic])
                    .await?
                    .concat()
                    .contains(&Operation::Delete)
                {
                    return Err(JobError::Forbidden(format!(
                        "to delete {} {name}, you need Delete on topic {topic}",
                        self.kind
                    )));
                }
            }
            // A running job would leave a transaction open, or create the topics again.
            self.change("pause", &job, |settings| {
                settings.set_target(TargetState::Paused);
                Ok(())
            })
            .await?;
            self.runtime
                .processor_type(self.kind)
                .release(job.id, &job.settings.spec)
                .await?;
            Box::pin(provision::delete_own_topics(
                &mut *self.caller.client().await?,
                &job.definition.own_topics,
            ))
            .await?;
        }
        self.write("delete", &job.settings.spec, Definition::tombstone(job.id))
            .await
    }

    /// Checks the settings and the caller's permissions, and completes those of a processor.
    async fn check(
        &self,
        operation: &str,
        spec: &mut JobSpec,
        old: Option<&JobSpec>,
    ) -> Result<Prepared> {
        let mut prepared = Prepared::default();
        spec.derive_topics();
        if self.kind.is_processor() && self.kind != JobKind::View {
            // The caller is authorized before a program is parsed or a host is contacted. Planning a view does that itself.
            validation::check_spec(&self.runtime, spec)?;
            access::check_settings(&self.caller, operation, spec).await?;
        }
        if spec.capture().is_some() && old.is_none() {
            // Preparing it changes the database.
            self.check_room(&spec.name, self.caller.name(), false)?;
            lineage::check_flows(&self.runtime.state().jobs(), spec)?;
        }
        if self.kind == JobKind::Cdc {
            Box::pin(provision::check_unused(
                &mut *self.caller.client().await?,
                spec,
                old,
            ))
            .await?;
        }
        if self.kind.is_processor() {
            prepared = self
                .runtime
                .processor_type(self.kind)
                .prepare(spec, old, &self.caller)
                .await?;
            if json!(spec).to_string().len() > BODY_BYTES_MAX {
                return Err(JobError::Invalid(format!(
                    "the settings of a job are limited to {BODY_BYTES_MAX} bytes"
                )));
            }
        }
        validation::check_spec(&self.runtime, spec)?;
        access::check_settings(&self.caller, operation, spec).await?;
        if old.is_none() {
            Box::pin(history::check_start(
                &mut *self.caller.client().await?,
                spec,
            ))
            .await?;
        }
        let jobs = self.runtime.state().jobs();
        lineage::check_flows(&jobs, spec).map(|()| prepared)
    }

    pub(crate) fn parse_spec(&self, body: &[u8]) -> Result<JobSpec> {
        // Only a module may be large. Its Base64 has none of the characters that make JSON grow when it is parsed.
        let has_module = matches!(self.kind, JobKind::Transform | JobKind::Pipeline)
            && body.iter().filter(|it| b",[{".contains(it)).count() < BODY_BYTES_MAX;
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

    fn check_room(&self, name: &str, owner: &str, is_limited: bool) -> Result<()> {
        let state = self.runtime.state();
        let jobs = state.jobs();
        if state.find(self.kind, name).is_some() {
            Err(self.already_exists(name))
        } else if jobs.len() >= JOBS_MAX {
            Err(JobError::Conflict(format!(
                "the cluster has reached its limit of {JOBS_MAX} jobs"
            )))
        } else if is_limited
            && jobs
                .iter()
                .filter(|job| job.definition.owner == owner)
                .count()
                >= JOBS_PER_OWNER_MAX
        {
            Err(JobError::Conflict(format!(
                "a user without Alter on the cluster can own at most {JOBS_PER_OWNER_MAX} jobs"
            )))
        } else {
            Ok(())
        }
    }

    fn already_exists(&self, name: &str) -> JobError {
        JobError::Conflict(format!("{} {name} already exists", self.kind))
    }

    fn not_found(&self, name: &str) -> JobError {
        JobError::NotFound(format!("{} {name} does not exist", self.kind))
    }

    async fn visible(&self, name: &str) -> Result<StoredJob> {
        let found = self.runtime.state().find(self.kind, name);
        match found {
            Some(job) if access::may_see(&self.caller, &job).await? => Ok(job),
            _ => Err(self.not_found(name)),
        }
    }

    pub(crate) async fn controlled(&self, operation: &str, name: &str) -> Result<StoredJob> {
        let job = self.visible(name).await?;
        access::check_control(&self.runtime, &self.caller, operation, &job).await?;
        Ok(job)
    }

    pub(crate) async fn describe(&self, stored: &StoredJob, deadline: Instant) -> Result<Job> {
        let mut job = self.runtime.state().describe(stored);
        let invalid = lineage::invalid_views(&self.runtime.state().jobs());
        if let Some(view) = topics::selectors(&job.spec).find(|it| invalid.contains(*it)) {
            job.status.error.get_or_insert(format!(
                "its input is out of date; see `tailwater views status {view}`"
            ));
        }
        if self.kind.is_processor() {
            let _ = timeout_at(
                deadline,
                self.runtime
                    .processor_type(self.kind)
                    .refresh(stored.id, &mut job),
            )
            .await;
        }
        let names = topics::known(&job.spec, &job.status);
        let may_read = access::may_read(&self.caller, &names).await?;
        let snapshots = Box::pin(validation::snapshots(
            &self.caller,
            &stored.settings.spec,
            Some(stored.id),
        ));
        if !may_read {
            // These can quote records.
            for message in [&mut job.status.error, &mut job.status.warning]
                .into_iter()
                .flatten()
            {
                *message = format!("hidden, because you may not read topic {}", job.spec.topic);
            }
        } else if job.status.omitted_partitions == 0
            && let Ok(Ok(topics)) = timeout_at(deadline, snapshots).await
        {
            for topic in &topics {
                let start = stored.definition.start_in(topic.id);
                set_end_offsets(&mut job.status, &job.spec, topic, &start);
            }
            show_loss(&mut job.status);
            if job.status.warning.is_none() {
                job.status.warning = topics::unmatched_warning(&job.spec, &job.status);
            }
        }
        if let omitted @ 1.. = job.status.omitted_partitions {
            let note = format!(
                "the lag is what the job last saw, without {omitted} partitions that lagged least"
            );
            let warnings = Vec::from_iter(job.status.warning.take().into_iter().chain([note]));
            job.status.warning = Some(warnings.join("; "));
        }
        Ok(job)
    }

    pub(crate) async fn respond(&self, name: &str) -> Result<Json<Job>> {
        let job = self.visible(name).await?;
        self.describe(&job, Instant::now() + OFFSETS_TIMEOUT)
            .await
            .map(Json)
    }

    async fn write(&self, operation: &str, spec: &JobSpec, record: Record) -> Result<()> {
        self.runtime.log.append(&[record]).await?;
        self.runtime.changed.notify_one();
        self.caller
            .audit_change(operation, &self.kind.to_string(), &spec.name, json!(spec));
        Ok(())
    }

    /// Changes a job's settings, and waits a limited time until its instance has stopped using the old ones.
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
        let changing = self.runtime.changing.lock().await;
        let mut settings =
            Settings::clone(&current().ok_or_else(|| self.not_found(name))?.settings);
        edit(&mut settings)?;
        self.write(operation, &settings.spec, settings.record(job.id))
            .await?;
        drop(changing);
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
