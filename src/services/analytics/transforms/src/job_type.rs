//! The checks of a new or changed transform.

use std::io;
use std::time::Duration;

use async_trait::async_trait;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use serde_bytes::ByteBuf;
use tailwater_analytics_api::{
    JobKind, JobOutput, JobSpec, MODULE_BYTES_MAX, TransformSpec, module_digest,
};
use tailwater_jobs::{JobError, Prepared, ProcessorType};
use tailwater_service::{Budget, Caller, WorkerChannel, WorkerProcess};

use crate::{processor, program};

/// The role of the workers that must call [`run_check`].
pub const CHECK_ROLE: &str = "check-transform";
/// Maximum concurrent checks. A user has one at a time, and further ones wait.
const CHECKS_MAX: usize = 4;
const CHECK_TIMEOUT: Duration = Duration::from_secs(50);
const CHECK_BYTES_MAX: usize = 512 << 20;

/// The kind of job `transform`.
pub struct Transforms {
    service: &'static str,
    checks: Budget,
}

/// Compiles the program that the service sends over the socket on standard input, and reports
/// whether it is valid.
///
/// # Errors
/// Standard input is not such a socket.
pub fn run_check() -> io::Result<()> {
    let channel = WorkerChannel::open(c"tailwater-check")?;
    channel.limit_memory(CHECK_BYTES_MAX)?;
    let (spec, module): (TransformSpec, ByteBuf) = channel.receive()?;
    channel.send(&program::load(&spec, "", &module, None).map(drop))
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

    async fn check(
        &self,
        spec: &TransformSpec,
        module: &[u8],
        principal: &str,
    ) -> io::Result<Result<(), String>> {
        let mut worker = WorkerProcess::for_job(self.service, CHECK_ROLE, principal)?;
        worker
            .send(&(spec, serde_bytes::Bytes::new(module)))
            .await?;
        Ok(
            match tokio::time::timeout(CHECK_TIMEOUT, worker.receive()).await {
                Ok(Ok((verdict, _))) => verdict,
                _ => Err("the program is too complex to compile".to_owned()),
            },
        )
    }
}

#[async_trait]
impl ProcessorType for Transforms {
    fn kind(&self) -> JobKind {
        JobKind::Transform
    }

    fn cpu_time_max(&self) -> Duration {
        Duration::from_secs(30)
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
        let invalid = |reason: &str| Err(JobError::Invalid(reason.to_owned()));
        let principal = caller.principal();
        let _permit = self.checks.acquire(&principal, 1).await;
        let Ok(module) = spec
            .module
            .take()
            .map(|encoded| BASE64_STANDARD.decode(encoded))
            .transpose()
        else {
            return invalid("`module` is not Base64");
        };
        spec.wasm = module.as_deref().map(module_digest).or(spec.wasm.take());
        program::variables(spec).map_err(JobError::Invalid)?;
        let module = Bytes::from(match (&spec.jq, &spec.wasm, module) {
            _ if spec.outputs.is_empty() => {
                return invalid("a transform needs an output topic (--output)");
            }
            (Some(_), Some(_), _) | (None, None, _) => {
                return invalid("a transform needs either --jq or --wasm");
            }
            (_, _, Some(module)) if module.len() > MODULE_BYTES_MAX => {
                return invalid("a module is limited to 16 MiB");
            }
            (_, Some(_), None)
                if old.is_some_and(|old| processor::settings(old).wasm == spec.wasm) =>
            {
                return Ok(Prepared::default());
            }
            (_, Some(_), None) => {
                return invalid(
                    "the transform does not have a module with this digest: name the module's file",
                );
            }
            (_, _, module) => module.unwrap_or_default(),
        });
        let checked = self.check(spec, &module, &principal).await;
        checked
            .map_err(|error| JobError::Unavailable(format!("cannot check the program: {error}")))?
            .map_err(JobError::Invalid)?;
        Ok(Prepared {
            records: spec
                .wasm
                .iter()
                .flat_map(|digest| processor::module_records(digest, &module))
                .collect(),
            ..Prepared::default()
        })
    }
}
