//! The checks of a new or changed transform, which run in the service.
//!
//! Parsing a hostile program can take any amount of memory or stack, so the service leaves that to
//! a short-lived worker process. A module is only validated there. The job's own worker compiles
//! it, because that takes seconds, and machine code is of use only on the machine that runs it.

use std::io;
use std::time::Duration;

use async_trait::async_trait;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use serde_bytes::ByteBuf;
use tailwater_analytics_api::{
    JobKind, JobOutput, JobSpec, MODULE_BYTES_MAX, TASKS_MAX, THREADS_MAX, TransformSpec,
    module_digest,
};
use tailwater_jobs::{JobError, Prepared, ProcessorType};
use tailwater_service::{Budget, Caller, WorkerChannel, WorkerProcess};

use crate::error::LoadError;
use crate::processor::settings;
use crate::program;
use crate::stored_modules::module_records;

/// The role of the workers that must call [`run_check`].
pub const CHECK_ROLE: &str = "check-transform";
/// Maximum concurrent checks. A user has one at a time, and further ones wait.
const CHECKS_MAX: usize = 4;
const CHECK_TIMEOUT: Duration = Duration::from_secs(50);
const CHECK_BYTES_MAX: usize = 512 << 20;
/// The CPU time in which some thread of a job must finish a record. It is more than the modules of
/// all threads may take together, so it stops only jq.
const CPU_TIME_MAX: Duration = Duration::from_secs(30);

/// What a check's worker reports: nothing, or the reason why the program is invalid.
type Verdict = Result<(), String>;

/// The kind of job `transform`.
pub struct Transforms {
    service: &'static str,
    checks: Budget,
}

/// Checks the program that the service sends over the socket on standard input, and reports whether
/// it is valid.
///
/// # Errors
/// Standard input is not such a socket.
pub fn run_check() -> io::Result<()> {
    let channel = WorkerChannel::open(c"tailwater-check")?;
    channel.limit_memory(CHECK_BYTES_MAX)?;

    let (spec, module): (TransformSpec, ByteBuf) = channel.receive()?;
    let verdict: Verdict = program::check(&spec, &module).map_err(|error| error.to_string());
    channel.send(&verdict)
}

impl Transforms {
    /// Creates the type for the service that runs its workers.
    #[must_use]
    pub fn new(service: &'static str) -> Self {
        Self {
            service,
            checks: Budget::new(CHECKS_MAX).with_owner_max(1),
        }
    }

    /// Checks a program in a worker process.
    async fn check(
        &self,
        spec: &TransformSpec,
        module: &[u8],
        principal: &str,
    ) -> Result<(), JobError> {
        let unavailable =
            |error: io::Error| JobError::Unavailable(format!("cannot check the program: {error}"));
        let mut worker =
            WorkerProcess::for_job(self.service, CHECK_ROLE, principal).map_err(unavailable)?;
        let request = (spec, serde_bytes::Bytes::new(module));
        worker.send(&request).await.map_err(unavailable)?;

        match tokio::time::timeout(CHECK_TIMEOUT, worker.receive::<Verdict>()).await {
            Ok(Ok((verdict, _memory))) => verdict.map_err(JobError::Invalid),
            _ => Err(invalid("the program is too complex to compile")),
        }
    }
}

fn invalid(reason: impl ToString) -> JobError {
    JobError::Invalid(reason.to_string())
}

/// Removes the module that a request has uploaded from its settings, and leaves its digest there.
fn take_upload(spec: &mut TransformSpec) -> Result<Option<Bytes>, JobError> {
    let Some(encoded) = spec.module.take() else {
        return Ok(None);
    };

    let decoded = BASE64_STANDARD.decode(encoded);
    let module = decoded.map_err(|_| invalid("`module` is not Base64"))?;
    if module.len() > MODULE_BYTES_MAX {
        return Err(invalid("a module is limited to 16 MiB"));
    }
    spec.wasm = Some(module_digest(&module));
    Ok(Some(module.into()))
}

/// Checks all settings but the program itself.
fn check_settings(spec: &TransformSpec) -> Result<(), JobError> {
    program::variables(spec).map_err(invalid)?;
    if spec.outputs.is_empty() {
        return Err(invalid("a transform needs an output topic (--output)"));
    }
    if spec.jq.is_some() == spec.wasm.is_some() {
        return Err(invalid("a transform needs either --jq or --wasm"));
    }
    if spec.wasm.is_some() && program::uses_output_schemas(spec) {
        return Err(invalid(LoadError::SchemaWithoutJq));
    }

    for (flag, count, count_max) in [
        ("--threads", spec.threads, THREADS_MAX),
        ("--tasks", spec.tasks, TASKS_MAX),
    ] {
        if let Some(count) = count
            && !(1..=count_max).contains(&count)
        {
            return Err(invalid(format!(
                "{flag} is {count}, but must be from 1 to {count_max}"
            )));
        }
    }
    Ok(())
}

#[async_trait]
impl ProcessorType for Transforms {
    fn kind(&self) -> JobKind {
        JobKind::Transform
    }

    fn cpu_time_max(&self) -> Duration {
        CPU_TIME_MAX
    }

    async fn prepare(
        &self,
        spec: &mut JobSpec,
        old: Option<&JobSpec>,
        caller: &Caller,
    ) -> Result<Prepared, JobError> {
        let JobOutput::Transform(spec) = &mut spec.output else {
            unreachable!("jobs are selected by their kind")
        };
        let principal = caller.principal();
        let _permit = self.checks.acquire(&principal, 1).await;

        let upload = take_upload(spec)?;
        check_settings(spec)?;

        let mut prepared = Prepared::default();
        match (&spec.wasm, upload) {
            (None, _) => self.check(spec, &[], &principal).await?,
            (Some(digest), Some(module)) => {
                self.check(spec, &module, &principal).await?;
                prepared.records = module_records(digest, &module);
            }
            // The job keeps its module, which was checked when it was uploaded.
            (Some(_), None) if old.is_some_and(|old| settings(old).wasm == spec.wasm) => {}
            (Some(_), None) => {
                return Err(invalid(
                    "the transform does not have a module with this digest: name the module's file",
                ));
            }
        }
        Ok(prepared)
    }
}
