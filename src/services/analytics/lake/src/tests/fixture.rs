//! A table in a temporary directory, with a catalog.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri};
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use iceberg::spec::{
    FormatVersion, Manifest, ManifestList, SortOrder, TableMetadata, TableMetadataBuilder,
};
use iceberg_catalog_rest::{CommitTableRequest, CreateTableRequest};
use serde_json::{Value, json};
use tailwater_analytics_api::{SinkMode, SinkSpec};
use tailwater_jobs::{CommitReport, JobWriter, Secrets};
use tailwater_source::{Record, RecordChunk};
use tempfile::TempDir;

use super::reader::{self, LiveFiles};
use crate::Sinks;
use crate::committer::{Committer, TableOptions};
use crate::error::Result;
use crate::rows::{RowDecoder, RowOptions};
use crate::workspace::Workspaces;
use crate::writer::SinkWriter;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Format {
    Iceberg,
    Delta,
    Plain,
}

/// The number of keys, which the records of [`chunk`] have in turn.
const KEYS: i64 = 3;
pub(super) const FORMATS: [Format; 3] = [Format::Iceberg, Format::Delta, Format::Plain];

/// The state of a REST catalog with one table.
#[derive(Default)]
pub(super) struct Catalog {
    location: String,
    pub table: Option<TableMetadata>,
    /// The only valid token, if one is required.
    pub token: Option<&'static str>,
}

async fn serve(
    State(catalog): State<Arc<Mutex<Catalog>>>,
    uri: Uri,
    headers: HeaderMap,
    body: String,
) -> Result<String, StatusCode> {
    let mut catalog = catalog.lock().unwrap();
    let is_authorized = catalog.token.is_none_or(|token| {
        headers
            .get("authorization")
            .is_some_and(|value| *value == format!("Bearer {token}"))
    });
    let changed = match (uri.path(), catalog.table.clone()) {
        ("/v1/oauth/tokens", _) if body.contains("client_id=sink&client_secret=right") => {
            return Ok(json!({"access_token": catalog.token}).to_string());
        }
        _ if !is_authorized => return Err(StatusCode::UNAUTHORIZED),
        ("/v1/config", _) => return Ok(json!({"overrides": {"prefix": "p"}}).to_string()),
        ("/v1/p/namespaces", _) | ("/v1/p/namespaces/shop/tables", Some(_)) => {
            return Err(StatusCode::CONFLICT);
        }
        ("/v1/p/namespaces/shop/tables", None) => {
            let new: CreateTableRequest = serde_json::from_str(&body).unwrap();
            let order = SortOrder::unsorted_order();
            let location = catalog.location.clone();
            TableMetadataBuilder::new(
                new.schema,
                new.partition_spec.unwrap(),
                order,
                location,
                FormatVersion::V2,
                [].into(),
            )
        }
        ("/v1/p/namespaces/shop/tables/orders", Some(table)) if body.is_empty() => {
            return Ok(json!({"metadata": table}).to_string());
        }
        ("/v1/p/namespaces/shop/tables/orders", Some(table)) => {
            let commit: CommitTableRequest = serde_json::from_str(&body).unwrap();
            if commit
                .requirements
                .iter()
                .any(|requirement| requirement.check(Some(&table)).is_err())
            {
                return Err(StatusCode::CONFLICT);
            }
            commit
                .updates
                .into_iter()
                .try_fold(table.into_builder(None), |builder, update| {
                    update.apply(builder)
                })
        }
        _ => return Err(StatusCode::NOT_FOUND),
    };
    catalog.table = Some(changed.unwrap().build().unwrap().metadata);
    Ok(json!({"metadata": catalog.table}).to_string())
}

/// Serves HTTP on loopback until the test ends, and returns the URL.
pub(super) async fn listen(router: Router) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let service = TowerToHyperService::new(router.clone());
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
        }
    });
    url
}

pub(super) struct Fixture {
    format: Format,
    pub directory: TempDir,
    pub spec: SinkSpec,
    pub catalog: Arc<Mutex<Catalog>>,
    pub stops_at_rejection: bool,
    pub workspaces: Arc<Workspaces>,
}

impl Fixture {
    pub(super) async fn new(format: Format) -> Self {
        // In memory if possible, because these tests cause thousands of fsyncs.
        let directory = TempDir::new_in("/dev/shm")
            .or_else(|_| TempDir::new())
            .unwrap();
        let location = directory.path().display().to_string();
        let catalog = Arc::new(Mutex::new(Catalog {
            location: location.clone(),
            ..Catalog::default()
        }));
        let mut spec = SinkSpec {
            partition_by: Some("region".to_owned()),
            ..SinkSpec::default()
        };
        match format {
            Format::Iceberg => {
                spec.iceberg =
                    Some(listen(Router::new().fallback(serve).with_state(catalog.clone())).await);
                spec.table = Some("shop.orders".to_owned());
            }
            Format::Delta => spec.delta = Some(location),
            Format::Plain => spec.parquet = Some(location),
        }
        Self {
            format,
            directory,
            spec,
            catalog,
            stops_at_rejection: false,
            workspaces: Workspaces::new(std::env::temp_dir()),
        }
    }

    pub(super) async fn committer(&self, topic: &str) -> Result<Box<dyn Committer>> {
        let destination = Sinks::new(Secrets::new(Some(self.directory.path().into())))
            .destination(&self.spec)
            .await?;
        Box::pin(destination.open(TableOptions {
            source: topic.to_owned(),
            partitioning: RowOptions::new(&self.spec, topic)?.partitioning,
            removes_files: self.spec.removes_files(),
            overwriting_job: (self.spec.mode == SinkMode::Overwrite).then_some(uuid::Uuid::nil()),
            deletes_rows: self.spec.mode == SinkMode::Merge && !self.spec.copy_on_write,
            is_staging: false,
        }))
        .await
    }

    pub(super) async fn open(&self, topic: &str) -> Result<SinkWriter> {
        let mut options = RowOptions::new(&self.spec, topic)?;
        options.stops_at_rejection = self.stops_at_rejection;
        let committer = self.committer(topic).await?;
        let decoder = RowDecoder::new(options, Vec::new());
        let workspace = self.workspaces.lease("", &self.spec);
        let mut writer = SinkWriter::new(&self.spec, committer, decoder, workspace)?;
        writer.resume_reload().await?;
        Ok(writer)
    }

    /// Opens a writer, and commits up to each of `ends` that the table has not reached.
    pub(super) async fn run(&self, ends: impl IntoIterator<Item = i64>) -> Result<()> {
        let mut writer = self.open("orders").await?;
        for end in ends {
            advance(&mut writer, end).await?;
        }
        Ok(())
    }

    /// Returns all files whose paths contain `part`.
    pub(super) fn files(&self, part: &str) -> Vec<PathBuf> {
        fn walk(path: &Path) -> Vec<PathBuf> {
            path.read_dir().map_or(vec![path.into()], |entries| {
                entries
                    .flat_map(|entry| walk(&entry.unwrap().path()))
                    .collect()
            })
        }
        walk(self.directory.path())
            .into_iter()
            .filter(|path| path.to_str().unwrap().contains(part))
            .collect()
    }

    pub(super) fn change_table(
        &self,
        change: impl FnOnce(TableMetadataBuilder) -> iceberg::Result<TableMetadataBuilder>,
    ) {
        let table = &mut self.catalog.lock().unwrap().table;
        *table = Some(
            change(table.take().unwrap().into_builder(None))
                .unwrap()
                .build()
                .unwrap()
                .metadata,
        );
    }

    pub(super) fn table(&self) -> Option<TableMetadata> {
        self.catalog.lock().unwrap().table.clone()
    }

    pub(super) fn manifests(&self) -> Vec<Manifest> {
        let Some(snapshot) = self
            .table()
            .and_then(|table| table.current_snapshot().cloned())
        else {
            return Vec::new();
        };
        let list =
            ManifestList::parse_with_version(&read(snapshot.manifest_list()), FormatVersion::V2)
                .unwrap();
        list.entries()
            .iter()
            .map(|entry| Manifest::parse_avro(&read(&entry.manifest_path)).unwrap())
            .collect()
    }

    /// Returns the data files that a reader sees.
    pub(super) fn live_files(&self) -> LiveFiles {
        match self.format {
            Format::Iceberg => reader::iceberg_files(&self.manifests()),
            Format::Delta => reader::delta_files(self.directory.path()),
            Format::Plain => {
                let mut files = self.files("");
                files.retain(|path| path.extension() == Some("parquet".as_ref()));
                files.into_iter().map(|path| (path, [].into())).collect()
            }
        }
    }

    /// Returns the rows that a reader sees.
    pub(super) fn rows(&self) -> Vec<Value> {
        reader::rows(&self.live_files())
    }

    /// Returns the sorted offsets of the rows that a reader sees.
    pub(super) fn offsets(&self) -> Vec<i64> {
        let rows = self.rows();
        let mut offsets = Vec::from_iter(rows.iter().map(|row| row["_offset"].as_i64().unwrap()));
        offsets.sort_unstable();
        offsets
    }
}

fn read(path: impl AsRef<Path>) -> bytes::Bytes {
    std::fs::read(path).unwrap().into()
}

pub(super) fn chunk(start: i64, values: impl IntoIterator<Item = Value>) -> Arc<RecordChunk> {
    let records: Vec<_> = (start..)
        .zip(values)
        .map(|(offset, value)| Record {
            offset,
            key: Some((offset % KEYS).to_string().into()),
            ..Record::new(value.to_string())
        })
        .collect();
    Arc::new(RecordChunk {
        partition: 0,
        next_offset: start + records.len() as i64,
        records,
    })
}

/// Writes and commits the records up to `end`. Every other one is in the same partition, and offset
/// 2 adds a column.
pub(super) async fn advance(writer: &mut SinkWriter, end: i64) -> Result<CommitReport> {
    let start = writer.committed().get(&0).copied().unwrap_or(0);
    if start >= end {
        return Ok(CommitReport::default());
    }
    let value = |offset: i64| json!({"region": offset % 2, if offset < 2 { "old" } else { "new" }: [offset]});
    assert_eq!(
        writer
            .write(chunk(start, (start..end).map(value)))
            .await?
            .rejections,
        []
    );
    writer.commit(&[(0, end)].into()).await
}
