//! Converts the records of an edge *site* (this broker) before they are forwarded to the central
//! *upstream* cluster.
//!
//! [`Converter::convert`] adds a header that names the site. A record that already has this site's
//! header has *looped*: it was forwarded before and then copied back to the site. It is not
//! forwarded again. Schema IDs are replaced with the IDs of the same schemas in the upstream
//! registry.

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

/// The header `SITE@UPSTREAM_CLUSTER_ID`, which a record has once for each site that it has passed.
/// It includes the cluster, because the names of sites are unique only within a fleet.
const SITE_HEADER: &str = "tailwater.site";
/// The header `TOPIC_ID/PARTITION/GENERATION/OFFSET` of a record that is delivered at least once.
/// It is the same in each copy of the record, so consumers can drop duplicates.
const ORIGIN_HEADER: &str = "tailwater.origin";

/// The converted records of one partition.
pub(crate) struct Chunk {
    pub(crate) records: Vec<Record>,
    pub(crate) advance: Advance,
}

pub(crate) struct Converter {
    site: SiteName,
    site_header: Header,
    /// `None` if the site has no registry.
    registries: Option<Arc<Mutex<Registries>>>,
}

enum Registries {
    /// No upstream registry is configured, so a record with a schema ID cannot be forwarded.
    OnlyLocal(Box<RegistryClient>),
    Both(Box<SchemaTranslator>),
}

impl Registries {
    /// Gives a record the upstream IDs of its schemas. Blocks during requests.
    fn translate(&mut self, topic: &str, record: Record) -> Result<Record> {
        let offset = record.offset;
        let failed = |error| EdgeError::Schema(format!("offset {offset}: {error}"));
        match self {
            Self::Both(translator) => translator.translate(topic, record).map_err(failed),
            Self::OnlyLocal(registry) => {
                // The last argument is `is_key`.
                let value_id = registered_schema_id(registry, &record, false).map_err(failed)?;
                let key_id = registered_schema_id(registry, &record, true).map_err(failed)?;
                match value_id.or(key_id) {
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
            registries: registries.map(|registries| Arc::new(Mutex::new(registries))),
        })
    }

    /// Converts the records that were fetched at `position`.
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

        // Compute the new position first. Its fingerprint will be compared with the local log, so
        // it must hash the record before any header is added.
        let has_looped = |record: &Record| record.headers.contains(&self.site_header);
        let advance = Advance {
            partition,
            offset: next_offset,
            timestamp_max: records
                .iter()
                .map(|record| record.timestamp)
                .max()
                .unwrap_or(0),
            last: records.last().map(Fingerprint::of),
            written_at: None,
            looped: records.iter().filter(|record| has_looped(record)).count() as u64,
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
