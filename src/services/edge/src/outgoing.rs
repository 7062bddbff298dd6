//! Converts local records for the upstream cluster: their headers and schema IDs.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use tailwater_client::{Fetched, Header, Record};
use tailwater_fleet::{Delivery, EdgeSettings, ForwardedTopic, SchemaIds, SiteName};
use tailwater_schema::RegistryClient;
use tailwater_service::lock;
use tailwater_source::{SchemaTranslator, registered_schema_id};
use tokio::task::spawn_blocking;

use crate::checkpoint::{Advance, Fingerprint, Position};
use crate::error::{EdgeError, Result};
use crate::site::Site;

/// `SITE@UPSTREAM_CLUSTER_ID`, once for each site that the record has passed. Names are unique only within a fleet.
const SITE_HEADER: &str = "tailwater.site";
/// `TOPIC_ID/PARTITION/GENERATION/OFFSET`, which is the same in each copy of a record that is delivered at least once.
const ORIGIN_HEADER: &str = "tailwater.origin";

/// The converted records of one partition.
pub(crate) struct Chunk {
    pub(crate) records: Vec<Record>,
    pub(crate) advance: Advance,
}

pub(crate) struct Converter {
    site: SiteName,
    site_header: Header,
    registries: Option<Arc<Mutex<Registries>>>,
}

enum Registries {
    OnlyLocal(Box<RegistryClient>),
    Both(Box<SchemaTranslator>),
}

impl Registries {
    /// Blocks during requests.
    fn translate(&mut self, topic: &str, record: Record) -> Result<Record> {
        let offset = record.offset;
        let failed = |error| EdgeError::Schema(format!("offset {offset}: {error}"));
        match self {
            Self::Both(translator) => translator.translate(topic, record).map_err(failed),
            Self::OnlyLocal(registry) => {
                let id = |is_key| registered_schema_id(registry, &record, is_key).map_err(failed);
                match id(false)?.or(id(true)?) {
                    Some(id) => Err(EdgeError::UntranslatedSchema(id)),
                    None => Ok(record),
                }
            }
        }
    }
}

fn header(key: &'static str, value: String) -> Header {
    Header {
        key: Bytes::from_static(key.as_bytes()),
        value: Some(value.into()),
    }
}

impl Converter {
    pub(crate) fn new(site: &Site, settings: &EdgeSettings, cluster_id: &str) -> Result<Self> {
        let name = &site.upstream.site;
        let upstream = settings
            .registry
            .as_ref()
            .map(|url| site.upstream.registry(url))
            .transpose()?;
        let registries = site.registry.clone().map(|local| match upstream {
            Some(upstream) => Registries::Both(Box::new(
                SchemaTranslator::new(local, upstream).with_reference_prefix(name.data_topic("")),
            )),
            None => Registries::OnlyLocal(Box::new(local)),
        });
        Ok(Self {
            site: name.clone(),
            site_header: header(SITE_HEADER, format!("{name}@{cluster_id}")),
            registries: registries.map(|it| Arc::new(Mutex::new(it))),
        })
    }

    pub(crate) async fn convert(
        &self,
        fetched: Fetched,
        position: &Position,
        settings: ForwardedTopic,
    ) -> Result<Chunk> {
        let Fetched {
            topic,
            partition,
            mut records,
            next_offset,
            ..
        } = fetched;
        let has_looped = |record: &Record| record.headers.contains(&self.site_header);
        let advance = Advance {
            partition,
            offset: next_offset,
            timestamp_max: records.iter().map(|it| it.timestamp).max().unwrap_or(0),
            last: records.last().map(Fingerprint::of),
            written_at: None,
            looped: records.iter().filter(|it| has_looped(it)).count() as u64,
        };
        records.retain(|record| !has_looped(record));
        for record in &mut records {
            record.headers.push(self.site_header.clone());
            if settings.delivery == Delivery::AtLeastOnce {
                let origin = format!(
                    "{}/{partition}/{}/{}",
                    position.topic_id, position.generation, record.offset
                );
                record.headers.push(header(ORIGIN_HEADER, origin));
            }
        }
        if settings.schema_ids == SchemaIds::Translate
            && let Some(registries) = self.registries.clone()
        {
            let topic = self.site.data_topic(&topic);
            let translate = move || {
                records
                    .into_iter()
                    .map(|record| lock(&registries).translate(&topic, record))
                    .collect::<Result<_>>()
            };
            records = spawn_blocking(translate).await??;
        }
        Ok(Chunk { records, advance })
    }
}
