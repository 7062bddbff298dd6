//! Authorization of requests about jobs.
//!
//! A job is visible to its owner, to users who may read all its topics, and to administrators, who
//! are the users with `Alter` on the cluster. Only the owner and administrators may change it. A
//! *privileged* job uses the service's files, network or secrets, so only administrators may create
//! or change one.
//!
//! Names are unique in the cluster, because every URL, metric and `apply` file would otherwise need
//! the owner too. A name is therefore compared with other users' jobs only after all authorization
//! checks, and the error says nothing about those jobs.

use tailwater_analytics_api::JobSpec;
use tailwater_security::Operation;
use tailwater_service::{Caller, ServiceError};
use tokio::sync::OnceCell;

use crate::state::StoredJob;
use crate::{JobError, JobRuntime, topics};

/// The cached result of [`principal`] for one login.
#[derive(Default)]
struct Principal(OnceCell<String>);

/// Returns the user name that the broker knows the caller by.
///
/// No Kafka request returns that name, but a new delegation token names its owner. So this creates
/// a token that expires at once, which also proves that the broker lets this login delegate its
/// permissions.
pub(crate) async fn principal(runtime: &JobRuntime, caller: &Caller) -> Result<String, JobError> {
    if !runtime.authenticates() {
        return Ok(caller.name().to_owned());
    }

    let request = || async {
        // The token has no renewers, and a lifetime of 1 ms.
        match Box::pin(caller.client().await?.create_token(&[], Some(1))).await {
            Ok(token) => Ok(token.owner),
            Err(error) if error.error_code().is_none() || error.is_retriable() => {
                Err(JobError::from(ServiceError::from(error)))
            }
            Err(error) => Err(JobError::Forbidden(format!(
                "a job runs with a delegation token of its owner, which the broker refused \
                 ({error}): set delegation.token.secret.key on the brokers and log in with a \
                 password, or use --credentials-secret"
            ))),
        }
    };
    let principal = caller.state(Principal::default);
    principal.0.get_or_try_init(request).await.cloned()
}

pub(crate) async fn is_administrator(caller: &Caller) -> Result<bool, ServiceError> {
    Ok(caller
        .cluster_operations()
        .await?
        .contains(&Operation::Alter))
}

/// Returns whether the caller may read all of `topics`.
pub(crate) async fn may_read(caller: &Caller, topics: &[&str]) -> Result<bool, ServiceError> {
    let allowed = caller.topic_operations(topics).await?;
    Ok(allowed
        .iter()
        .all(|operations| operations.contains(&Operation::Read)))
}

/// Returns whether the caller may see a job's settings and status.
pub(crate) async fn may_see(caller: &Caller, job: &StoredJob) -> Result<bool, ServiceError> {
    if caller.principal() == job.definition.owner {
        return Ok(true);
    }

    let status = job.status();
    let names = topics::known(&job.settings.spec, &status);
    if !names.is_empty() && may_read(caller, &names).await? {
        return Ok(true);
    }
    is_administrator(caller).await
}

/// Checks that the caller may give a job these settings.
pub(crate) async fn check_settings(
    caller: &Caller,
    operation: &str,
    spec: &JobSpec,
) -> Result<(), JobError> {
    // Check only the topics that the job names. A pattern is resolved later, and then matches only
    // the topics that the job's user may read.
    for topic in topics::selectors(spec).filter(|selector| !selector.contains('*')) {
        if !may_read(caller, &[topic]).await? {
            return Err(deny(
                caller,
                operation,
                spec,
                &format!("Read on topic {topic}"),
            ));
        }
    }

    if spec.is_privileged() && !is_administrator(caller).await? {
        return Err(deny(
            caller,
            operation,
            spec,
            "Alter on the cluster, because it uses the service's files, network or secrets",
        ));
    }
    Ok(())
}

/// Checks that the caller may change or delete a job.
pub(crate) async fn check_control(
    runtime: &JobRuntime,
    caller: &Caller,
    operation: &str,
    job: &StoredJob,
) -> Result<(), JobError> {
    let spec = &job.settings.spec;
    if is_administrator(caller).await? {
        Ok(())
    } else if spec.is_privileged() {
        Err(deny(caller, operation, spec, "Alter on the cluster"))
    } else if principal(runtime, caller).await? != job.definition.owner {
        Err(deny(
            caller,
            operation,
            spec,
            "to be its owner, or Alter on the cluster",
        ))
    } else {
        Ok(())
    }
}

/// Returns the error for a new job whose name belongs to a job that the caller may not see. The
/// error says nothing of that job, and the audit log shows a caller who guesses names.
pub(crate) fn deny_name(caller: &Caller, spec: &JobSpec) -> JobError {
    caller.audit_denial("create", &spec.kind().to_string(), &spec.name);
    JobError::Forbidden(format!(
        "you may not create {} {}: use another name",
        spec.kind(),
        spec.name
    ))
}

/// Records a denied operation in the audit log, and returns the error that says what the caller
/// lacks.
fn deny(caller: &Caller, operation: &str, spec: &JobSpec, requirement: &str) -> JobError {
    caller.audit_denial(operation, &spec.kind().to_string(), &spec.name);
    JobError::Forbidden(format!(
        "to {operation} {} {}, you need {requirement}",
        spec.kind(),
        spec.name
    ))
}
