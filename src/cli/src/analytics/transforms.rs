//! `transforms`: the flags of transforms, and their extra subcommands `init`, `test` and `logs`.
//!
//! A *transform* is a job of the analytics service that runs a jq expression or a WebAssembly
//! module on each record of a topic, and writes the results to other topics. `init` creates a
//! project for such a module, `test` runs a transform in this process, and `logs` reads what a
//! running transform has printed. [`Jobs`] implements the common subcommands, such as `create`.

use std::fs;
use std::io::{BufRead as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand, ValueEnum};
use serde::Serialize;
use tailwater_analytics_api::{JobKind, LOG_KEY_PREFIX, OutputSchema, TransformSpec};
use tailwater_client::{Consumer, OffsetLookup, OffsetQuery, Record, block_on, now_ms};
use tailwater_schema::RegistryClient;
use tailwater_terminal::table::Column;
use tailwater_terminal::{TerminalSafe, Usage, counted, notice, one_line};

use super::job_options::{CommonOptions, JobOptions, StartOptions};
use super::{Jobs, format_time};
use crate::output::JsonStream;
use crate::registry::RegistryArgs;
use crate::{completions, json};

/// The function that loads a transform for `transforms test`. Only the full edition (`--features
/// full`) has one.
///
/// Its arguments are the transform's settings, the WebAssembly module, a schema registry and a
/// function that receives log lines. It returns a function that maps a record to its results, each
/// with the index of its output topic.
pub type TransformLoader =
    fn(
        &TransformSpec,
        &[u8],
        Option<RegistryClient>,
        fn(String),
    ) -> Result<Box<dyn FnMut(&Record) -> Result<Vec<(usize, Record)>, String>>, String>;

const GO_FILES: [(&str, &str); 3] = [
    ("go.mod", include_str!("../../templates/go/go.mod")),
    ("main.go", include_str!("../../templates/go/main.go")),
    ("host.go", include_str!("../../templates/go/host.go")),
];
const RUST_FILES: [(&str, &str); 3] = [
    (
        "Cargo.toml",
        include_str!("../../templates/rust/Cargo.toml.in"),
    ),
    ("src/lib.rs", include_str!("../../templates/rust/lib.rs")),
    ("src/host.rs", include_str!("../../templates/rust/host.rs")),
];
/// The project name in the templates, which `init` replaces.
const PLACEHOLDER: &str = "my_transform";
const OUTPUT_SCHEMAS: [&str; 3] = ["none", "input", "latest"];

#[derive(Debug, Args, Serialize)]
pub(crate) struct InputOptions {
    /// Topics to read
    #[arg(long = "input", alias = "topic", value_name = "TOPIC,...", add = completions::topics())]
    topic: String,
    #[command(flatten)]
    #[serde(flatten)]
    start: StartOptions,
}

#[derive(Debug, Args, Serialize)]
pub(crate) struct ProgramOptions {
    /// jq expression from a record to any number of records, such as 'select(.value.paid) |
    /// del(.value.card)'
    #[arg(long, value_name = "EXPR")]
    jq: Option<String>,
    /// Topics to write to. Records that do not name a topic go to the first one
    #[arg(long = "output", value_name = "TOPIC,...", value_delimiter = ',')]
    outputs: Option<Vec<String>>,
    /// Environment variable, available to jq as $ENV; may be repeated. `alter` keeps the other
    /// variables, and NAME= removes a variable
    #[arg(long, value_name = "NAME=VALUE")]
    env: Option<Vec<String>>,
    /// Write the keys of --jq without a schema, with the one that they had, or with the latest of
    /// the output's subject [default: none]
    #[arg(long, value_name = "SCHEMA", value_parser = OUTPUT_SCHEMAS)]
    key_schema: Option<String>,
    /// Write the values of --jq without a schema, with the one that they had, or with the latest
    /// of the output's subject [default: none]
    #[arg(long, value_name = "SCHEMA", value_parser = OUTPUT_SCHEMAS)]
    value_schema: Option<String>,
}

#[derive(Debug, Args, Serialize)]
pub(crate) struct TransformOptions {
    /// WebAssembly module to upload
    #[arg(long, value_name = "FILE", conflicts_with = "jq")]
    wasm: Option<String>,
    #[command(flatten)]
    #[serde(flatten)]
    program: ProgramOptions,
    /// Most threads on which each task runs the program, up to 8 [default: one for each CPU]
    #[arg(long, value_name = "COUNT")]
    threads: Option<usize>,
    /// Divide the partitions among this many tasks, up to 16, which can run on different instances
    /// of the service [default: 1]
    #[arg(long, value_name = "COUNT")]
    tasks: Option<usize>,
    #[command(flatten)]
    #[serde(flatten)]
    common: CommonOptions,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Language {
    Go,
    Rust,
}

#[derive(Debug, Subcommand)]
pub(crate) enum TransformAction {
    /// Create a project for a WebAssembly transform
    Init {
        /// New directory, which also names the project
        directory: PathBuf,
        /// Language
        #[arg(long, value_enum)]
        language: Language,
    },
    /// Run a transform on the lines of standard input, without a cluster, and print its records as
    /// JSON
    Test(Test),
    /// Print what a transform has written to standard output and standard error
    Logs {
        /// Job name
        name: String,
        /// Keep waiting for new output
        #[arg(short, long)]
        follow: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Test {
    /// WebAssembly module
    #[arg(required_unless_present = "jq", conflicts_with = "jq")]
    module: Option<PathBuf>,
    /// Read whole records with keys and headers, as `consume --format jsonl` prints them [default:
    /// each line is a value]
    #[arg(long)]
    records: bool,
    #[command(flatten)]
    program: ProgramOptions,
    #[command(flatten)]
    registry: RegistryArgs,
}

impl JobOptions for TransformOptions {
    const KIND: JobKind = JobKind::Transform;
    type Immutable = InputOptions;
    type Action = TransformAction;
}

impl TransformAction {
    pub(crate) fn run(
        &self,
        command: &Jobs<TransformOptions>,
        load: Option<TransformLoader>,
    ) -> anyhow::Result<()> {
        match self {
            Self::Init {
                directory,
                language,
            } => init(directory, *language),
            Self::Test(test) => test.run(
                command,
                load.context(
                    "`transforms test` needs the full edition (cargo build --features full)",
                )?,
            ),
            Self::Logs { name, follow } => print_log(command, name, *follow),
        }
    }
}

/// Creates a project in the new `directory` from the language's template.
fn init(directory: &Path, language: Language) -> anyhow::Result<()> {
    let name = directory
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .replace('-', "_");
    if !name.starts_with(char::is_alphabetic)
        || !name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
    {
        bail!(Usage(
            "the directory's name must start with a letter, and have only letters, digits, '-' \
             and '_'"
                .to_owned()
        ));
    }

    let (files, build) = match language {
        Language::Go => (
            GO_FILES,
            format!("GOOS=wasip1 GOARCH=wasm go build -o {name}.wasm"),
        ),
        Language::Rust => (
            RUST_FILES,
            format!(
                "cargo build --release --target wasm32-unknown-unknown && cp \
                 target/wasm32-unknown-unknown/release/{name}.wasm ."
            ),
        ),
    };

    fs::create_dir(directory).with_context(|| format!("cannot create {}", directory.display()))?;
    for (file, text) in files {
        let file = directory.join(file);
        fs::create_dir_all(file.parent().unwrap_or(directory))?;
        fs::write(file, text.replace(PLACEHOLDER, &name))?;
    }

    // The second file of each template is the source file that the user edits.
    notice!(
        "created {}; in that directory, edit {} and then run:",
        directory.display(),
        files[1].0
    );
    notice!("  {build}");
    notice!(
        r#"  echo '{{"id": 1, "email": "a@example.com"}}' | tailwater transforms test {name}.wasm"#
    );
    Ok(())
}

/// Converts the value of `--key-schema` or `--value-schema`.
fn output_schema(name: Option<&str>) -> OutputSchema {
    match name {
        Some("input") => OutputSchema::Input,
        Some("latest") => OutputSchema::Latest,
        _ => OutputSchema::None,
    }
}

impl Test {
    /// Runs the transform on each line of standard input. Fails if the transform rejects any
    /// record.
    fn run(&self, command: &Jobs<TransformOptions>, load: TransformLoader) -> anyhow::Result<()> {
        let ProgramOptions {
            jq,
            outputs,
            env,
            key_schema,
            value_schema,
        } = &self.program;
        let spec = TransformSpec {
            jq: jq.clone(),
            outputs: outputs.clone().unwrap_or_else(|| vec!["output".to_owned()]),
            env: env.clone().unwrap_or_default(),
            key_schema: output_schema(key_schema.as_deref()),
            value_schema: output_schema(value_schema.as_deref()),
            ..TransformSpec::default()
        };
        let module = self
            .module
            .as_ref()
            .map(|path| fs::read(path).with_context(|| format!("cannot read {}", path.display())))
            .transpose()?;
        let transform = load(
            &spec,
            &module.unwrap_or_default(),
            self.registry.client_if_known(&command.target)?,
            |line| notice!("log: {line}"),
        );
        let mut transform = transform.map_err(anyhow::Error::msg)?;

        let mut out = std::io::stdout().lock();
        let mut failures = 0_u64;

        let mut has_results = false;
        let mut stream = JsonStream::new(command.output.is_json());
        for (line, offset) in std::io::stdin().lock().lines().zip(0..) {
            // A line's index serves as the offset of its record.
            let line = line?;
            if line.is_empty() {
                continue;
            }
            let record = self
                .parse_line(line)
                .with_context(|| format!("line {}", offset + 1))?;

            let results = match transform(&Record { offset, ..record }) {
                Ok(results) => results,
                Err(reason) => {
                    notice!("line {}: {reason}", offset + 1);
                    failures += 1;
                    continue;
                }
            };
            for (index, record) in results {
                has_results = true;
                stream.begin_item(&mut out)?;
                json::write_record(
                    &mut out,
                    &spec.outputs[index],
                    0,
                    &Record { offset, ..record },
                )?;
            }
        }

        stream.finish(&mut out)?;
        if !has_results {
            notice!("the transform wrote no records");
        }
        anyhow::ensure!(
            failures == 0,
            "the transform rejected {}",
            counted(failures, "record")
        );
        Ok(())
    }

    /// Parses a line as a whole record with `--records`, and as a value otherwise.
    fn parse_line(&self, line: String) -> anyhow::Result<Record> {
        if self.records {
            return Ok(json::to_record(&line)?.record);
        }
        Ok(Record {
            timestamp: now_ms(),
            ..Record::new(line)
        })
    }
}

/// Prints a job's log lines. They are stored in partition 0 of the job's *state topic*, an internal
/// topic that also has other records. The user must be allowed to read that topic.
pub(super) fn print_log<O: JobOptions>(
    command: &Jobs<O>,
    name: &str,
    follows: bool,
) -> anyhow::Result<()> {
    let output = &command.output;
    if output.is_help() {
        return output.print(
            &[
                Column("time", "time of the line"),
                Column("message", "text of the line"),
            ],
            Vec::new(),
        );
    }
    if follows {
        output.check_repeatable()?;
    }

    let mut out = TerminalSafe::stdout(std::io::stdout());
    let mut stream = JsonStream::new(output.is_json());
    let job = command.client()?.job(O::KIND, name)?;
    let topic = Arc::from(job.spec.state_topic(&job.id));
    let mut consumer = Consumer::new(command.target.connect()?);

    // Read the state topic from its start. Unless following, stop at its current end.
    let end_query = [OffsetLookup::new(
        Arc::clone(&topic),
        0,
        OffsetQuery::Latest,
    )];
    let end = block_on(consumer.client().offsets_or_end(&end_query))?[0];
    consumer.assign(&topic, 0, 0);
    while follows
        || consumer
            .positions()
            .values()
            .any(|position| *position < end)
    {
        let fetched = block_on(consumer.poll(Duration::from_secs(1)))?;
        for record in fetched.into_iter().flat_map(|fetched| fetched.records) {
            let is_log_line = record
                .key
                .is_some_and(|key| key.starts_with(LOG_KEY_PREFIX.as_bytes()));
            if !is_log_line {
                continue;
            }

            let time = format_time(record.timestamp);
            let message = String::from_utf8_lossy(record.value.as_deref().unwrap_or_default());
            let line = if output.is_non_default() {
                serde_json::json!({"time": time, "message": message}).to_string()
            } else {
                format!("{time} {}", one_line(&message))
            };
            stream.begin_item(&mut out)?;
            writeln!(out, "{line}")?;
        }
    }
    Ok(stream.finish(&mut out)?)
}
