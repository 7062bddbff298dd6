//! The console's pages for jobs, the background tasks of Tailwater's analytics service. [`list`]
//! shows the jobs of one kind with the form that creates one, and [`detail`] shows a job's status
//! with the buttons that change it.
//!
//! The kinds of job are:
//!
//! - A *sink* copies a topic to a table.
//! - An *index* makes a topic searchable.
//! - A *transform* maps records to other topics.
//! - A *view* maintains the result of an SQL query.
//! - A *capture* (CDC) copies a database's changes to topics.
//! - A *pipeline* has a source, steps and an output.
//!
//! A *secret* is a file with credentials, which a job refers to by name.

use maud::{Html, html};
use tailwater_analytics_api::{
    Job, JobKind, JobSpec, JobState, JobStatus, SourceStatus, setting_text,
};

use super::job_charts;
use crate::context::{Console, Context};
use crate::error::Result;
use crate::location::Location;
use crate::records::render::visible;
use crate::view::chart::Period;
use crate::view::layout::Page;
use crate::view::table::{Cell, Table};
use crate::view::{Tone, card, form, format, prose, stats};

pub(super) async fn list(cx: &mut Context, kind: JobKind) -> Result<Page> {
    let jobs = cx
        .console
        .analytics(&cx.session, move |client| client.jobs(kind))
        .await?;
    cx.console.history.record_jobs(&jobs);

    let rows = jobs.iter().map(|job| row(job, kind));
    let plural = if kind == JobKind::Cdc {
        "captures"
    } else {
        kind.plural()
    };
    let table = Table {
        id: "jobs",
        columns: &[
            "Name", "Topic", "State", "Output", "Lag", "Written", "Rejected",
        ],
        order: "Name",
        if_empty: &format!("There are no {plural} that you may see."),
    };

    let (title, settings) = match kind {
        JobKind::Sink => ("Sinks", sink_fields()),
        JobKind::Index => ("Indexes", index_fields()),
        JobKind::Transform => ("Transforms", transform_fields()),
        JobKind::View => ("Views", view_fields()),
        JobKind::Pipeline => ("Pipelines", pipeline_fields()),
        JobKind::Cdc => ("Change data capture", cdc_fields()),
    };
    let starts = [("earliest", "All messages"), ("latest", "New messages")];

    // `start_over` decides whether the start position also applies to topics that were copied from
    // another cluster, where the job may already have run.
    let after_migration = [("false", "Reject"), ("true", "Start over")];
    let fields = html! {
        (form::hidden("kind", &kind.to_string()))
        div.fields {
            (form::required("Name", "name", ""))
            @if !matches!(kind, JobKind::View | JobKind::Cdc | JobKind::Pipeline) {
                (form::required("Topic", "topic", ""))
            }
            @if kind != JobKind::Cdc {
                (form::select("Start with", "start", &starts, None))
                (form::select("After a migration", "start_over", &after_migration, None))
            }
        }
        (settings)
        (error_policy_fields(kind))
    };

    let create = match kind {
        JobKind::Cdc => "Create capture".to_owned(),
        _ => format!("Create {kind}"),
    };
    let body = html! {
        section.card { (table.render(&cx.location, rows.collect())) }
        (form::dialog(&cx.session, "create-job", &create, &fields))
    };
    Ok(Page::new(title, body).with_actions(form::open_button(
        "create-job",
        &create,
        "primary",
        &[],
    )))
}

fn row(Job { spec, status, .. }: &Job, kind: JobKind) -> Vec<Cell> {
    let topic = if spec.has_several_topics() || kind == JobKind::Cdc {
        Cell::text(&spec.topic)
    } else {
        Cell::link(&spec.topic, &Location::topic(&spec.topic))
    };
    let lag = match source_lag(status) {
        Some(text) => Cell::text(&text),
        None => Cell::integer(status.known_lag()),
    };

    vec![
        Cell::link(&spec.name, &Location::job(kind, &spec.name)),
        topic,
        state_cell(status),
        Cell::text(&visible(&spec.output_summary())),
        lag,
        Cell::count(status.records_written as usize),
        Cell::count(status.records_rejected as usize),
    ]
}

/// Formats the lag in bytes of a job that reads a database's log. Returns `None` if the job has no
/// database, or also lags in its partitions. The caller then shows the lag in records.
fn source_lag(status: &JobStatus) -> Option<String> {
    let source = status.source.as_ref()?;
    if status.lag() != 0 {
        return None;
    }
    Some(bytes(source.lag_bytes()))
}

/// Renders a job's state. A running capture gets a warning if tables are paused, or have *diverged*,
/// which means that they may differ from their topics until a new snapshot.
fn state_cell(status: &JobStatus) -> Cell {
    if let Some(source) = &status.source
        && status.state == JobState::Running
    {
        let counts = [
            (source.paused_tables, "paused"),
            (source.diverged_tables, "diverged"),
        ];
        if let Some((count, problem)) = counts.into_iter().find(|(count, _)| *count > 0) {
            let text = format!("running, {} {problem}", format::counted(count, "table"));
            return Cell::badge(&text, Tone::Warning);
        }
    }
    Cell::badge(&status.state.to_string(), tone(status.state))
}

fn tone(state: JobState) -> Tone {
    match state {
        JobState::Starting | JobState::Paused => Tone::Neutral,
        JobState::Running => Tone::Good,
        JobState::Retrying => Tone::Warning,
        JobState::Failed => Tone::Bad,
    }
}

fn sink_fields() -> Html {
    let formats = [
        ("iceberg", "Iceberg"),
        ("delta", "Delta Lake"),
        ("parquet", "Parquet files"),
    ];
    let codecs = ["zstd", "snappy", "gzip", "lz4", "none"].map(|codec| (codec, codec));
    let write_modes = ["append", "merge", "overwrite"].map(|mode| (mode, mode));
    let modes = [("add-columns", "Add columns"), ("strict", "Reject")];
    html! {
        div.fields {
            (form::select("Format", "format", &formats, None))
            (form::select("Mode", "mode", &write_modes, None))
            (form::optional("Partition by", "partition_by", "hour, day, month or a column"))
        }
        (form::required("Iceberg catalog, or the location of other formats", "location", "https://catalog.example, s3://bucket/path or /directory"))
        div.fields {
            (form::optional("Iceberg table", "table", "shop.orders"))
            (form::optional("Warehouse", "warehouse", "default"))
        }
        div.fields {
            (form::select("Compression", "compression", &codecs, None))
            (form::optional("Commit interval in ms", "commit_interval_ms", "60000"))
            (form::select("New fields", "schema_mode", &modes, None))
        }
        div.fields {
            (secret("Catalog secret", "catalog_secret"))
            (secret("Storage secret", "storage_secret"))
            (secret("Kafka secret", "credentials_secret"))
        }
    }
}

fn index_fields() -> Html {
    html! {
        (form::optional("Fields, separated by commas", "fields", "all"))
        (form::optional("Embedding model, for semantic search", "vectors.model", "none, or sentence-transformers/all-MiniLM-L6-v2"))
        div.fields {
            (form::optional("Fields to embed", "vectors.text_fields", "all text"))
            (form::optional("Field with a vector", "vectors.field", "none"))
        }
        (form::optional("OpenAI-compatible endpoint", "vectors.endpoint", "none: the model runs in the service"))
        div.fields { (secret("API key secret", "vectors.api_key_secret")) (secret("Kafka secret", "credentials_secret")) }
    }
}

fn transform_fields() -> Html {
    html! {
        (form::required("Output topics, separated by commas", "outputs", ""))
        (form::textarea("jq expression. WebAssembly modules are uploaded from the command line", "jq", r#"select(.value.status == "paid")"#, 4))
    }
}

fn pipeline_fields() -> Html {
    html! {
        (form::required("Source, in YAML", "source", "topics: [orders]"))
        (form::optional("Steps, in YAML", "steps", "[jq: select(.value.paid)]"))
        (form::required("Output, in YAML", "output", "webhook: {url: https://example.com/orders}"))
    }
}

fn cdc_fields() -> Html {
    let encodings = [
        ("json", "JSON with schemas"),
        ("schemaless-json", "JSON"),
        ("avro", "Avro"),
    ];
    let decimals = ["precise", "string", "double"].map(|mode| (mode, mode));
    html! {
        (form::required("PostgreSQL, MySQL or MariaDB URL", "database", "postgres://cdc@db/shop or mysql://cdc@db"))
        (form::required("Tables or patterns, separated by commas", "tables", "public.orders"))
        div.fields { (secret("Password secret", "password_secret")) (secret("CA secret", "ca_secret")) }
        div.fields {
            (form::select("Encoding", "encoding", &encodings, None))
            (form::select("Decimals", "decimals", &decimals, None))
        }
    }
}

fn bytes(count: Option<u64>) -> String {
    format::or_unknown(count.map(|count| count as f64), format::bytes)
}

fn source_card(source: &SourceStatus, spec: &JobSpec) -> Html {
    // The topics of a capture's patterns are found in the list of all topics.
    let capture = spec.capture().filter(|_| spec.kind() == JobKind::Cdc);
    let prefix = capture
        .filter(|capture| capture.has_table_patterns() && capture.routes.is_empty())
        .map(|capture| format!("{}.", capture.topic_prefix(&spec.name)));
    let body = html! { table { tbody {
        @if let Some(prefix) = prefix { tr { td.muted { "Topics" } td { a href=(Location::new("/topics").with("topics.q", &prefix)) { (prefix) "*" } } } }
        @for topic in &spec.written_topics() { tr { td.muted { "Topic" } td { a href=(Location::topic(topic)) { (topic) } } } }
        @if !source.slot.is_empty() { tr { td.muted { "Slot" } td.mono { (source.slot) } } }
        tr { td.muted { "Retained log" } td { (bytes(source.retained_bytes)) } }
        @if source.paused_tables > 0 { tr { td.muted { "Paused tables" } td { (source.paused_tables) } } }
        @if let Some(snapshot) = &source.snapshot { tr { td.muted { "Snapshot" } td { (visible(&snapshot.to_string())) } } }
    } } };
    card("Database", "", &body)
}

fn view_fields() -> Html {
    html! {
        (form::textarea("Query", "sql", "SELECT item, sum(price) FROM orders GROUP BY item", 6))
        div.fields {
            (form::optional("Allowed lateness in ms", "lateness_ms", "3600000"))
            (form::optional("Topic for late messages", "late_topic", "none"))
        }
    }
}

fn view_stats(status: &JobStatus) -> Html {
    let unknown = || format::UNKNOWN.to_owned();
    stats(&[
        ("Late", format::count(status.records_late as usize)),
        (
            "Watermark",
            status
                .watermark_ms
                .map_or_else(unknown, |at| format::time(at, "%b %-d, %H:%M")),
        ),
        (
            "Idle partitions",
            status.idle_partitions.map_or_else(unknown, format::count),
        ),
        ("State size", bytes(status.state_bytes)),
    ])
}

/// Renders an optional field for the name of a secret's file.
fn secret(label: &str, name: &str) -> Html {
    form::optional(label, name, "file name, optional")
}

fn error_policy_fields(kind: JobKind) -> Html {
    let policies = [
        ("stop", "Stop the job"),
        ("skip", "Skip it"),
        ("dead-letter", "Send it to a dead-letter topic"),
    ];

    // A capture cannot use a dead-letter topic, so it gets only the first two policies.
    if kind == JobKind::Cdc {
        return form::select(
            "On a change that cannot be captured",
            "on_error",
            &policies[..2],
            None,
        );
    }
    html! {
        div.fields {
            (form::select("On an invalid message", "on_error", &policies, None))
            (form::optional("Dead-letter topic", "dead_letter_topic", "none"))
        }
    }
}

pub(super) async fn detail(cx: &mut Context, kind: JobKind) -> Result<Page> {
    let name = cx.location.required("name")?.to_owned();
    let job = cx
        .console
        .analytics(&cx.session, move |client| client.job(kind, &name))
        .await?;
    let Job { spec, status, .. } = &job;
    cx.console.history.record_jobs([&job]);
    let period = Period::of(&cx.location);

    let message = |text: &str| match cx.console.why_errors_are_hidden() {
        Some(reason) => prose(&format!(
            "{reason} See `tailwater {} status`.",
            kind.plural()
        )),
        None => html! { (visible(text)) },
    };

    let identity =
        html! { (form::hidden("kind", &kind.to_string())) (form::hidden("name", &spec.name)) };
    let if_deleted = [("fail", "Stop the job"), ("skip", "Skip them")];
    let resume = html! { (identity) (form::select("If unread messages have been deleted", "deleted", &if_deleted, None)) };

    let body = html! {
        @if let Some(error) = &status.error { p.banner.(tone(status.state).class()) { strong { "Error: " } (message(error)) } }
        @if let Some(warning) = &status.warning { p.banner.warning { strong { "Warning: " } (message(warning)) } }
        @for warning in status.source.iter().flat_map(|source| &source.warnings) {
            p.banner.warning { strong { "Warning: " } (visible(warning)) }
        }
        @if status.records_overflowed > 0 {
            p.banner.warning { "Values of " (format::counted(status.records_overflowed as usize, "message")) " fit no column, and are in " code { "_overflow" } "." }
        }
        (stats(&[
            ("State", status.state.to_string()),
            ("Lag", source_lag(status).or_else(|| status.known_lag().map(format::integer)).unwrap_or_else(|| format::UNKNOWN.to_owned())),
            ("Written", format::count(status.records_written as usize)),
            ("Rejected", format::count(status.records_rejected as usize)),
            ("Last commit", status.last_commit_ms.map_or_else(|| format::UNKNOWN.to_owned(), |at| format::time(at, "%b %-d, %H:%M"))),
        ]))
        @if kind == JobKind::View { (view_stats(status)) }
        (job_charts::render(&cx.console, &job, period))
        (tables(&job, &cx.location))
        (form::dialog(&cx.session, "set-job-policy", "Error policy", &html! { (identity) (error_policy_fields(kind)) }))
        (form::dialog(&cx.session, "resume-job", &format!("Resume {}", spec.name), &resume))
    };
    Ok(Page::new(&spec.name, body)
        .with_actions(html! { (period.selector(&cx.location)) (actions(&cx.console, &job)) }))
}

/// Renders a job's progress, by partition or in its source database, beside its settings.
fn tables(job: &Job, location: &Location) -> Html {
    let partitions = job.status.partitions.iter().map(|partition| {
        vec![
            match partition.topic {
                Some(_) => Cell::text(&partition.name()),
                None => Cell::id(partition.partition.into(), None),
            },
            Cell::integer(partition.committed_offset),
            Cell::integer(partition.end_offset),
            Cell::integer(job.status.known_lag().map(|_| partition.lag())),
        ]
    });

    let table = Table {
        id: "partitions",
        columns: &["Partition", "Committed offset", "End offset", "Lag"],
        order: "Partition",
        if_empty: "The job has not reported its progress yet.",
    };

    let settings = html! {
        table { tbody {
            @for (key, value) in job.spec.settings() {
                tr { td.muted { (key) } td.mono { (visible(&setting_text(&value))) } }
            }
        } }
    };
    let instance = job
        .instance
        .as_ref()
        .map(|url| format!("Assigned to {url}"));
    html! {
        div.grid {
            @if let Some(source) = &job.status.source {
                (source_card(source, &job.spec))
            } @else {
                (card("Partitions", &instance.unwrap_or_default(), &table.render(location, partitions.collect())))
            }
            (card("Settings", &format!("Owned by {}", job.owner), &settings))
        }
    }
}

fn actions(console: &Console, Job { spec, status, .. }: &Job) -> Html {
    let kind = spec.kind().to_string();
    let policy = setting_text(&serde_json::json!(spec.on_error));
    let identity = [("kind", kind.as_str()), ("name", &spec.name)];
    let policy = [
        ("on_error", policy.as_str()),
        (
            "dead_letter_topic",
            spec.dead_letter_topic.as_deref().unwrap_or_default(),
        ),
    ];

    html! {
        @if spec.kind() == JobKind::Index && console.config.masks.of_topic(&spec.topic).is_none() { a.button href=(Location::messages(&spec.topic).with("match", "index")) { "Search" } }
        @if spec.kind() == JobKind::View && console.config.masks.is_empty() {
            @let sql = format!("SELECT * FROM \"{}\" LIMIT 100", spec.name);
            a.button href=(Location::new("/query").with("sql", sql)) { "Query" }
        }
        @if let Some(topic) = spec.written_topics().first() {
            a.button href=(Location::new("/lineage").with("topic", topic)) { "Lineage" }
        }
        @if let Some(topic) = &spec.dead_letter_topic { a.button href=(Location::messages(topic)) { "Dead letters" } }
        (form::open_button("set-job-policy", "Error policy", "", &policy))
        @if matches!(status.state, JobState::Paused | JobState::Failed) {
            (form::open_button("resume-job", "Resume", "primary", &[]))
        } @else {
            (form::change_button("pause-job", "Pause", "", &identity))
        }
        (form::change_button("delete-job", "Delete", "danger", &identity))
    }
}
