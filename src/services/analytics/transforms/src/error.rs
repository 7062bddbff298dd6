//! The errors of programs.

use std::time::Duration;

use tailwater_jobs::JobError;
use tailwater_jq::JqError;

/// The reason why a program cannot be loaded. Every message is shown to users.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoadError {
    #[error("invalid variable {0:?}: expected NAME=VALUE")]
    Variable(String),
    #[error(transparent)]
    Jq(#[from] JqError),
    #[error("--key-schema and --value-schema need --jq; a module writes its own bytes")]
    SchemaWithoutJq,
    #[error("--key-schema and --value-schema need a schema registry, and none is configured")]
    NoRegistry,
    #[error("invalid module: the file is not a WebAssembly binary")]
    NotWasm,
    #[error("invalid module: {0}")]
    InvalidModule(#[from] wasmparser::BinaryReaderError),
    #[error(
        "invalid module: transforms have no function {module:.100}.{name:.100} of the type that it \
         imports"
    )]
    UnknownImport { module: String, name: String },
    #[error(
        "invalid module: a transform exports `_start` and `memory`, and reads records through \
         redpanda_transform; see `tailwater transforms init`"
    )]
    NotTransform,
    #[error("invalid module: it needs more than {} MiB of memory", .bytes_max >> 20)]
    TooMuchMemory { bytes_max: usize },
    #[error("cannot compile the module: {0:#}")]
    Compilation(wasmtime::Error),
    #[error("the module is too complex: compiling it takes more than {0:?} of CPU time")]
    TooComplex(Duration),
    #[error("cannot start a thread for the program: {0}")]
    Thread(std::io::Error),
}

impl From<LoadError> for JobError {
    fn from(error: LoadError) -> Self {
        match error {
            LoadError::Thread(_) => Self::Unavailable(error.to_string()),
            _ => Self::Fatal(error.to_string()),
        }
    }
}

/// The reason why a record has no results.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Fault {
    /// The record is rejected for this reason, and the job's error policy applies.
    #[error("{0}")]
    Record(String),
    /// The job cannot continue, although the record may be valid.
    #[error(transparent)]
    Job(Box<JobError>),
}

impl From<JobError> for Fault {
    fn from(error: JobError) -> Self {
        Self::Job(Box::new(error))
    }
}

impl From<JqError> for Fault {
    fn from(error: JqError) -> Self {
        Self::Record(error.to_string())
    }
}
