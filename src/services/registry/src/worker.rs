//! The parsing and comparing of schemas, in worker processes.
//!
//! Schemas are untrusted, and a parser that overflows its stack or runs out of memory ends its
//! process. The registry's own process therefore never parses a schema. [`run_in_worker`] sends a
//! schema and a [`Task`] to a worker, which runs [`serve`].

use std::io;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tailwater_schema::{
    CompatibilityLevel, Dependency, Schema, SchemaError, SchemaSource, SchemaType,
};
use tailwater_service::{Cancellation, ProcessPool, ServiceError, WorkerChannel, WorkerExit};
use tokio::runtime::Handle;
use tokio::time::sleep;

use crate::error::ApiError;
use crate::references::Resolved;

/// The memory limit of a worker.
const MEMORY_BYTES_MAX: usize = 512 << 20;
const TASK_TIMEOUT: Duration = Duration::from_secs(20);
const CANCELLATION_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A schema with all that it references.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SchemaText {
    schema_type: SchemaType,
    text: String,
    /// The name and text of each schema that it references, directly or indirectly.
    dependencies: Vec<(String, String)>,
}

impl SchemaText {
    pub(crate) fn new(source: &SchemaSource, resolved: &[Resolved]) -> Self {
        let dependency = |resolved: &Resolved| {
            let name = &resolved.reference.name;
            let text = &resolved.schema.source.schema;
            (name.clone(), text.clone())
        };
        Self {
            schema_type: source.schema_type,
            text: source.schema.clone(),
            dependencies: resolved.iter().map(dependency).collect(),
        }
    }

    fn parse(&self) -> Result<Schema, SchemaError> {
        let dependencies = self.dependencies.iter();
        let dependencies = dependencies.map(|(name, text)| Dependency { name, text });
        Schema::parse(self.schema_type, &self.text, &Vec::from_iter(dependencies))
    }
}

/// What to compute from a schema.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Task {
    /// Its canonical text.
    Canonical,
    /// Its normalized text.
    Normalized,
    /// Its Protobuf descriptor in Base64, and nothing for other formats.
    Serialized,
    /// Nothing, but it fails if the schema may not be newly registered.
    CheckNew,
    /// The messages of its incompatibilities with an older schema.
    Compare(CompatibilityLevel, SchemaText),
}

/// A function that runs a task. It fails with [`ApiError::InvalidSchema`] if the schemas are at
/// fault.
pub(crate) type TaskRunner<'a> = &'a dyn Fn(SchemaText, Task) -> Result<Vec<String>, ApiError>;

impl Task {
    pub(crate) fn run(self, schema: &Schema) -> Result<Vec<String>, SchemaError> {
        Ok(match self {
            Self::Canonical => vec![schema.canonical().to_owned()],
            Self::Normalized => vec![schema.normalized()],
            Self::Serialized => Vec::from_iter(schema.serialized()),
            Self::CheckNew => schema.check_new().map(|()| Vec::new())?,
            Self::Compare(level, old) => level.check(schema, &old.parse()?)?,
        })
    }
}

/// Runs a task in the calling process.
#[cfg(test)]
pub(crate) fn run_here(text: SchemaText, task: Task) -> Result<Vec<String>, ApiError> {
    Ok(task.run(&text.parse()?)?)
}

/// Runs the tasks that the registry sends. It takes over the whole process.
pub(crate) fn serve() -> io::Result<()> {
    let channel = WorkerChannel::open(c"tailwater-schema")?;
    channel.limit_memory(MEMORY_BYTES_MAX)?;
    // Keep the last parsed schema, because the tasks of one request are about the same schema.
    let mut last: Option<(SchemaText, Result<Schema, SchemaError>)> = None;
    loop {
        let (text, task): (SchemaText, Task) = channel.receive()?;

        // Drop the kept schema if this task is about another one.
        last.take_if(|(known, _)| *known != text);
        let (_, schema) = last.get_or_insert_with(|| (text.clone(), text.parse()));
        let schema = schema.as_ref().map_err(SchemaError::clone);

        let outcome = schema.and_then(|schema| task.run(schema));
        channel.send(&outcome.map_err(|error| match error {
            SchemaError::InvalidSchema(message) => message,
            other => other.to_string(),
        }))?;
    }
}

/// Runs a task in a worker process, and blocks until it is done. A worker is reused only for
/// requests of the same `principal`.
pub(crate) fn run_in_worker(
    pool: &Arc<ProcessPool>,
    principal: &str,
    cancellation: &Cancellation,
    request: &(SchemaText, Task),
) -> Result<Vec<String>, ApiError> {
    let busy = |resource| ApiError::from(ServiceError::Busy(resource));
    let invalid = |reason: &str| ApiError::InvalidSchema(reason.to_owned());

    // `false` asks for a worker with normal priority instead of background priority.
    let mut worker = pool.take(principal, false).map_err(|_| busy("processes"))?;

    let cancelled = async {
        while cancellation.check().is_ok() {
            sleep(CANCELLATION_CHECK_INTERVAL).await;
        }
    };
    Handle::current().block_on(async {
        // Wait for the response, unless the request is cancelled, the task takes too long, or the
        // worker is evicted because the services have reached their memory limit.
        let evicted = worker.watch();
        let exchange = async {
            worker.send(request).await?;
            worker.receive::<Result<Vec<String>, String>>().await
        };
        let outcome = tokio::select! {
            outcome = exchange => outcome,
            () = evicted => return Err(busy("memory (--services-memory)")),
            () = cancelled => return Err(ServiceError::TimedOut.into()),
            () = sleep(TASK_TIMEOUT) => return Err(ServiceError::TimedOut.into()),
        };

        // Only a worker that has responded can be reused.
        match outcome {
            Ok((outcome, _)) => {
                pool.release(worker);
                return outcome.map_err(ApiError::InvalidSchema);
            }
            Err(error) if error.kind() == io::ErrorKind::OutOfMemory => {
                return Err(busy("memory (--services-memory)"));
            }
            Err(_) => {}
        }

        // The exchange failed. The way in which the worker ended tells whether the schema is at
        // fault.
        Err(match worker.stop().await {
            WorkerExit::OutOfMemory => invalid("it needs more than 512 MiB of memory"),
            WorkerExit::StackOverflow => invalid("it is nested too deeply"),
            WorkerExit::Other(reason) => {
                tracing::warn!(reason, "schema worker ended unexpectedly");
                ServiceError::Internal.into()
            }
        })
    })
}
