//! The flags of transforms, and the subcommands that other jobs lack.

use std::fs;
use std::io::{BufRead as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand, ValueEnum};
use serde::Serialize;
use tailwater_analytics_api::{JobKind, LOG_KEY_PREFIX, TransformSpec};
use tailwater_client::{Consumer, OffsetQuery, Record, block_on};
use tailwater_schema::RegistryClient;
use tailwater_terminal::table::Column;
use tailwater_terminal::{TerminalSafe, Usage, counted, notice, one_line};

use super::job_options::{CommonOptions, JobOptions, StartOptions};
use super::{Jobs, format_time};
use crate::output::JsonStream;
use crate::registry::RegistryArgs;
use crate::{completions, json};

/// The full edition's engine for `transforms test`. Given a module, a registry and a log, it returns a function from a record to
/// its results, each with the index of its output.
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
/// The templates' name of the project.
const PLACEHOLDER: &str = "my_transform";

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
    /// jq expression from a record to any number of records, such as 'select(.value.paid) | del(.value.card)'
    #[arg(long, value_name = "EXPR")]
    jq: Option<String>,
    /// Topics to write to. The first gets the records that name none
    #[arg(long = "output", value_name = "TOPIC,...", value_delimiter = ',')]
    outputs: Option<Vec<String>>,
    /// Environment variable, which jq finds in $ENV; may be repeated. `alter` keeps the others, and NAME= removes one
    #[arg(long, value_name = "NAME=VALUE")]
    env: Option<Vec<String>>,
}

#[derive(Debug, Args, Serialize)]
pub(crate) struct TransformOptions {
    /// WebAssembly module to upload
    #[arg(long, value_name = "FILE", conflicts_with = "jq")]
    wasm: Option<String>,
    #[command(flatten)]
    #[serde(flatten)]
    program: ProgramOptions,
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
    /// Run a transform on the lines of standard input, without a cluster, and print its records as JSON
    Test(Test),
    /// Print what a transform has written to standard output and standard error
    Logs {
        /// Job name
        name: String,
        /// Keep waiting for more
        #[arg(short, long)]
        follow: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Test {
    /// WebAssembly module
    #[arg(required_unless_present = "jq", conflicts_with = "jq")]
    module: Option<PathBuf>,
    /// Read whole records with keys and headers, as `consume --format jsonl` prints them [default: each line is a value]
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
                load.context("this needs the full edition (cargo build --features full)")?,
            ),
            Self::Logs { name, follow } => print_log(command, name, *follow),
        }
    }
}

fn init(directory: &Path, language: Language) -> anyhow::Result<()> {
    let name = directory
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .replace('-', "_");
    if !name.starts_with(char::is_alphabetic)
        || !name
            .chars()
            .all(|it| it.is_ascii_alphanumeric() || it == '_')
    {
        bail!(Usage("the directory's name must start with a letter, and have only letters, digits, '-' and '_'".to_owned()));
    }
    let (files, build) = match language {
        Language::Go => (
            GO_FILES,
            format!("GOOS=wasip1 GOARCH=wasm go build -o {name}.wasm"),
        ),
        Language::Rust => (
            RUST_FILES,
            format!(
                "cargo build --release --target wasm32-unknown-unknown && cp target/wasm32-unknown-unknown/release/{name}.wasm ."
            ),
        ),
    };
    fs::create_dir(directory).with_context(|| format!("cannot create {}", directory.display()))?;
    for (file, text) in files.map(|(file, text)| (directory.join(file), text)) {
        fs::create_dir_all(file.parent().unwrap_or(directory))?;
        fs::write(file, text.replace(PLACEHOLDER, &name))?;
    }
    notice!(
        "created {}; in it, edit {}, and run:",
        directory.display(),
        files[1].0
    );
    notice!("  {build}");
    notice!(
        r#"  echo '{{"id": 1, "email": "a@example.com"}}' | tailwater transforms test {name}.wasm"#
    );
    Ok(())
}

impl Test {
    fn run(&self, command: &Jobs<TransformOptions>, load: TransformLoader) -> anyhow::Result<()> {
        let ProgramOptions { jq, outputs, env } = &self.program;
        let spec = TransformSpec {
            jq: jq.clone(),
            outputs: outputs.clone().unwrap_or_else(|| vec!["output".to_owned()]),
            env: env.clone().unwrap_or_default(),
            ..TransformSpec::default()
        };
        let module = self
            .module
            .as_ref()
            .map(|it| fs::read(it).with_context(|| format!("cannot read {}", it.display())))
            .transpose()?;
        let transform = load(
            &spec,
            &module.unwrap_or_default(),
            self.registry.client_if_known(&command.target)?,
            |line| notice!("log: {line}"),
        );
        let (mut transform, mut out, mut failures) = (
            transform.map_err(anyhow::Error::msg)?,
            std::io::stdout().lock(),
            0_u64,
        );
        let mut has_results = false;
        let mut stream = JsonStream::new(command.output.is_json());
        for (line, offset) in std::io::stdin().lock().lines().zip(0..) {
            let record = match line? {
                line if line.is_empty() => continue,
                line if self.records => {
                    json::to_record(&line)
                        .with_context(|| format!("line {}", offset + 1))?
                        .1
                }
                line => Record {
                    timestamp: jiff::Timestamp::now().as_millisecond(),
                    ..Record::new(line)
                },
            };
            match transform(&Record { offset, ..record })
                .inspect(|it| has_results |= !it.is_empty())
            {
                Ok(results) => results.into_iter().try_for_each(|(index, record)| {
                    stream.begin_item(&mut out)?;
                    json::write_record(
                        &mut out,
                        &spec.outputs[index],
                        0,
                        &Record { offset, ..record },
                    )
                })?,
                Err(reason) => {
                    notice!("line {}: {reason}", offset + 1);
                    failures += 1;
                }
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
}

/// Prints the log lines in the state topic, which the user must be allowed to read.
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
                Column("message", "its text"),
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
    let end = block_on(consumer.client().offsets_or_end(&[(
        Arc::clone(&topic),
        0,
        OffsetQuery::Latest,
    )]))?[0];
    consumer.assign(&topic, 0, 0);
    while follows || consumer.positions().values().any(|it| *it < end) {
        for record in block_on(consumer.poll(Duration::from_secs(1)))?
            .into_iter()
            .flat_map(|it| it.records)
        {
            if record
                .key
                .is_some_and(|it| it.starts_with(LOG_KEY_PREFIX.as_bytes()))
            {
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
    }
    Ok(stream.finish(&mut out)?)
}
