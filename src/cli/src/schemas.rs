//! `schemas`: manages the subjects of a schema registry.
//!
//! A *subject* is a named series of schema versions, such as `orders-value`. Each subcommand calls
//! the registry's REST API, not the brokers.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use serde_json::json;
use tailwater_schema::{
    CompatibilityLevel, Json, Reference, RegistryClient, RegistryError, SchemaSource, SchemaType,
    SubjectVersion,
};
use tailwater_settings::client::Target;
use tailwater_terminal::table::{Column, Row};
use tailwater_terminal::{TerminalSafe, Usage, counted, notice};

use crate::output::{CHANGED, Output};
use crate::registry::RegistryArgs;

/// Arguments of `schemas`.
#[derive(Debug, Args)]
pub(crate) struct Schemas {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    registry: RegistryArgs,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List the latest version of every subject, or all versions of one subject
    List {
        /// Subject, such as orders-value for the values of the topic orders
        subject: Option<String>,
    },
    /// Print a schema
    Get {
        /// Subject
        subject: String,
        /// Version [default: the latest]
        #[arg(long, value_name = "N")]
        version: Option<i32>,
    },
    /// Register a schema as the next version of a subject, if it is new and compatible
    Register {
        #[command(flatten)]
        schema: SchemaFile,
        /// Set the subject's compatibility level first, such as BACKWARD, FULL_TRANSITIVE or NONE
        #[arg(long, value_name = "LEVEL")]
        compatibility: Option<CompatibilityLevel>,
    },
    /// Check whether a schema is compatible with a subject, and exit with 1 if it is not
    Check(SchemaFile),
    /// Delete a subject or one version. Records can still be decoded, unless the deletion is
    /// permanent
    Delete {
        /// Subject
        subject: String,
        /// Version [default: all]
        #[arg(long, value_name = "N")]
        version: Option<i32>,
        /// Permanently remove a subject or version that has already been deleted
        #[arg(long)]
        permanent: bool,
    },
}

#[derive(Debug, Args)]
struct SchemaFile {
    /// Subject, such as orders-value for the values of the topic orders
    subject: String,
    /// File with the schema, or - for standard input
    #[arg(id = "schema-file", value_name = "FILE")]
    file: PathBuf,
    /// avro, protobuf or json [default: by the extension .avsc, .proto or .json]
    #[arg(long = "type", value_name = "TYPE")]
    schema_type: Option<SchemaType>,
    /// Another schema that this schema refers to as NAME, by default its latest version; may be
    /// repeated
    #[arg(long, value_name = "NAME=SUBJECT[:VERSION]", value_parser = parse_reference)]
    reference: Vec<Reference>,
}

const VERSION_COLUMNS: [Column; 4] = [
    Column("subject", "subject name"),
    Column("version", "version within the subject"),
    Column("id", "schema ID, which records carry"),
    Column("type", "AVRO, PROTOBUF or JSON"),
];
const SCHEMA_COLUMNS: [Column; 2] = [
    Column("schema", "text of the schema"),
    Column(
        "references",
        "array of objects with a name, a subject and a version",
    ),
];
const CHECK_COLUMNS: [Column; 1] = [Column("incompatibility", "what is incompatible, and where")];

fn parse_reference(text: &str) -> anyhow::Result<Reference> {
    let (name, subject) = text
        .split_once('=')
        .context("expected NAME=SUBJECT[:VERSION]")?;

    // A subject may contain colons, so only a numeric suffix is a version. Version -1 is the
    // latest.
    let versioned = subject.rsplit_once(':');
    let versioned = versioned.and_then(|(subject, version)| Some((subject, version.parse().ok()?)));
    let (subject, version) = versioned.unwrap_or((subject, -1));
    Ok(Reference {
        name: name.to_owned(),
        subject: subject.to_owned(),
        version,
    })
}

/// Returns the schema format that a file name suggests.
pub(crate) fn type_of_file(path: &Path) -> Option<SchemaType> {
    match path.extension()?.to_str()? {
        "avsc" => Some(SchemaType::Avro),
        "proto" => Some(SchemaType::Protobuf),
        "json" => Some(SchemaType::Json),
        _ => None,
    }
}

impl SchemaFile {
    fn read(&self) -> anyhow::Result<SchemaSource> {
        let unknown = || {
            Usage(format!(
                "cannot tell the format of {} from its extension: pass --type avro, protobuf or \
                 json",
                self.file.display()
            ))
        };
        let schema_type = self.schema_type.or_else(|| type_of_file(&self.file));
        let schema_type = schema_type.ok_or_else(unknown)?;

        let schema = if self.file == Path::new("-") {
            std::io::read_to_string(std::io::stdin())
        } else {
            std::fs::read_to_string(&self.file)
        };
        Ok(SchemaSource {
            schema_type,
            schema: schema.with_context(|| format!("cannot read {}", self.file.display()))?,
            references: self.reference.clone(),
        })
    }
}

fn version_row(found: &SubjectVersion) -> Row {
    let schema_type = found.source.schema_type;
    vec![
        json!(found.subject),
        json!(found.version),
        json!(found.id),
        json!(schema_type),
    ]
}

impl Schemas {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        if self.output.is_help() {
            return self.print_help();
        }
        let registry = self.registry.client(&self.target)?;
        match &self.action {
            Action::List { subject } => self.list(&registry, subject.as_deref()),
            Action::Get { subject, version } => self.get(&registry.version(subject, *version)?),
            Action::Register {
                schema,
                compatibility,
            } => self.register(&registry, schema, *compatibility),
            Action::Check(schema) => self.check(&registry, schema),
            Action::Delete {
                subject,
                version,
                permanent,
            } => self.output.change(subject, || {
                let deleted = registry.delete(subject, *version, *permanent)?.len();
                notice!(
                    "deleted {} of {subject}",
                    counted(deleted as u64, "version")
                );
                Ok(true)
            }),
        }
    }

    /// Describes the subcommand's columns, for `--format help`.
    fn print_help(&self) -> anyhow::Result<()> {
        let columns = match self.action {
            Action::List { .. } | Action::Register { .. } => VERSION_COLUMNS.to_vec(),
            Action::Get { .. } => [&VERSION_COLUMNS[..], &SCHEMA_COLUMNS].concat(),
            Action::Check(_) => CHECK_COLUMNS.to_vec(),
            Action::Delete { .. } => CHANGED.to_vec(),
        };
        self.output.print(&columns, Vec::new())
    }

    fn list(&self, registry: &RegistryClient, subject: Option<&str>) -> anyhow::Result<()> {
        let wanted: Vec<(String, Option<i32>)> = match subject {
            Some(subject) => {
                let versions = registry.versions(subject)?.into_iter();
                versions
                    .map(|version| (subject.to_owned(), Some(version)))
                    .collect()
            }
            None => registry
                .subjects()?
                .into_iter()
                .map(|name| (name, None))
                .collect(),
        };

        let mut rows = Vec::new();
        for (subject, version) in wanted {
            match registry.version(&subject, version) {
                // The subject or version was deleted after it was listed.
                Err(RegistryError::Rejected { status: 404, .. }) => {}
                found => rows.push(version_row(&found?)),
            }
        }
        self.output.print(&VERSION_COLUMNS, rows)
    }

    fn get(&self, found: &SubjectVersion) -> anyhow::Result<()> {
        let SchemaSource {
            schema, references, ..
        } = &found.source;
        if self.output.is_non_default() {
            let row = [version_row(found), vec![json!(schema), json!(references)]].concat();
            let columns = [&VERSION_COLUMNS[..], &SCHEMA_COLUMNS].concat();
            return self.output.print(&columns, vec![row]);
        }

        // Print only the schema to standard output, indented if it is JSON.
        for reference in references {
            notice!(
                "references {}={}:{}",
                reference.name,
                reference.subject,
                reference.version
            );
        }
        let indented = Json::parse(schema).and_then(|json| serde_json::to_string_pretty(&json));
        let text = indented.as_deref().unwrap_or(schema);
        let mut out = TerminalSafe::stdout(std::io::stdout());
        writeln!(out, "{}", text.trim_end())?;
        Ok(out.flush()?)
    }

    fn register(
        &self,
        registry: &RegistryClient,
        file: &SchemaFile,
        compatibility: Option<CompatibilityLevel>,
    ) -> anyhow::Result<()> {
        let subject = &file.subject;
        let source = file.read()?;

        // Set the compatibility level first. If the registration fails, restore the previous level.
        let mut previous = None;
        if let Some(level) = compatibility {
            let current = registry.compatibility(Some(subject))?;
            if current != level {
                previous = Some(current);
            }
            registry.set_compatibility(Some(subject), level)?;
        }
        let registered = registry.register(subject, &source);
        if let (Err(_), Some(level)) = (&registered, previous) {
            let restored = registry.set_compatibility(Some(subject), level);
            restored
                .with_context(|| format!("cannot set the level of {subject} back to {level}"))?;
        }

        let path = file.file.display();
        let format = source.schema_type;
        let id = registered.with_context(|| format!("cannot register {path} as {format}"))?;

        // Registration returns only the schema ID, so look up the version.
        let found = registry.lookup(subject, &source)?;
        let found = found
            .with_context(|| format!("schema {id} was registered, but has already been deleted"))?;
        self.output
            .print(&VERSION_COLUMNS, vec![version_row(&found)])
    }

    fn check(&self, registry: &RegistryClient, file: &SchemaFile) -> anyhow::Result<()> {
        let subject = &file.subject;
        let messages = registry.check(subject, &file.read()?)?;
        if self.output.is_non_default() {
            let rows = messages.iter().map(|message| vec![json!(message)]);
            self.output.print(&CHECK_COLUMNS, rows.collect())?;
        } else {
            let mut out = TerminalSafe::stdout(std::io::stdout());
            for message in &messages {
                writeln!(out, "{message}")?;
            }
            out.flush()?;
        }

        if !messages.is_empty() {
            bail!("the schema is not compatible with {subject}");
        }

        // Any schema passes the check against a subject that does not exist, so point out that
        // case.
        match registry.versions(subject) {
            Err(RegistryError::Rejected { status: 404, .. }) => {
                notice!("{subject} has no versions to compare the schema with")
            }
            _ => notice!("the schema is compatible with {subject}"),
        }
        Ok(())
    }
}
