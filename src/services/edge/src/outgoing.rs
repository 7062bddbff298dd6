//! Converts the records of an edge *site* (this broker) before they are forwarded to the central
//! *upstream* cluster.
//!
//! [`Converter::convert`] adds a header that names the site. A record that already has this site's
//! header has *looped*: it was forwarded before and then copied back to the site. It is not
//! forwarded again. Schema IDs are replaced with the IDs of the same schemas in the upstream
//! registry.
//!
//! A timestamp that the upstream topic would reject, or by which the record would expire on
//! arrival, is replaced with the upstream time. A record that the topic cannot accept is left out.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use tailwater_client::{Fetched, Header, Record};
use tailwater_fleet::{
    Delivery, EdgeSettings, ForwardedTopic, RejectionPolicy, SchemaIds, SiteName,
};
use tailwater_schema::RegistryClient;
use tailwater_service::lock;
use tailwater_source::{SchemaTranslator, registered_schema_id};
use tokio::task::spawn_blocking;

use crate::checkpoint::{Advance, Fingerprint, Position};
use crate::error::{EdgeError, Result};
use crate::limits::TopicLimits;
use crate::rejections::RejectionSearch;
use crate::site::Site;

/// The header `SITE@UPSTREAM_CLUSTER_ID`, which a record has once for each site that it has passed.
/// It includes the cluster, because the names of sites are unique only within a fleet.
const SITE_HEADER: &str = "tailwater.site";
/// The header `TOPIC_ID/PARTITION/GENERATION/OFFSET` of a record that is delivered at least once.
/// It is the same in each copy of the record, so consumers can drop duplicates.
const ORIGIN_HEADER: &str = "tailwater.origin";
/// The header with the original timestamp of a record that has got the upstream time instead, in
/// decimal Unix milliseconds.
const TIMESTAMP_HEADER: &str = "tailwater.timestamp";

/// What is known about the upstream topic when its records are converted.
pub(crate) struct Destination<'a> {
    pub(crate) settings: ForwardedTopic,
    pub(crate) limits: TopicLimits,
    /// The upstream time in Unix milliseconds.
    pub(crate) now_ms: i64,
    pub(crate) search: &'a RejectionSearch,
}

impl Destination<'_> {
    /// Returns why a record is to be left out, if it is.
    fn rejection_of(&self, record: &Record) -> Option<&str> {
        if self.settings.rejected == RejectionPolicy::Wait {
            None
        } else if self.limits.lacks_key(record) {
            Some("the upstream topic is compacted, and requires a key")
        } else {
            self.search.reason_for(record)
        }
    }

    fn is_mistimed(&self, record: &Record) -> bool {
        self.limits.is_mistimed(record, self.now_ms)
    }

    /// Returns whether a record is to be left out or to get another timestamp.
    pub(crate) fn affects(&self, record: &Record) -> bool {
        self.rejection_of(record).is_some() || self.is_mistimed(record)
    }

    /// Removes the records that are to be left out. Returns their description, if there are any.
    fn remove_rejected(&self, records: &mut Vec<Record>) -> Option<String> {
        let is_rejected = |record: &mut Record| self.rejection_of(record).is_some();
        let rejected = Vec::from_iter(records.extract_if(.., is_rejected));
        let first = rejected.first()?;
        let reason = self.rejection_of(first)?;
        Some(match &rejected[1..] {
            [] => format!("offset {} was not forwarded: {reason}", first.offset),
            [.., last] => format!(
                "{} records from offset {} to {} were not forwarded: {reason}",
                rejected.len(),
                first.offset,
                last.offset
            ),
        })
    }
}

/// The converted records of one partition.
pub(crate) struct Chunk {
    pub(crate) records: Vec<Record>,
    pub(crate) advance: Advance,
    /// The description of the records that were left out as rejected.
    pub(crate) incident: Option<String>,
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
        destination: &Destination<'_>,
    ) -> Result<Chunk> {
        let settings = destination.settings;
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
        let mut advance = Advance {
            partition,
            offset: next_offset,
            timestamp_max: records
                .iter()
                .map(|record| record.timestamp)
                .max()
                .unwrap_or(0),
            last: records.last().map(Fingerprint::of),
            looped: records.iter().filter(|record| has_looped(record)).count() as u64,
            ..Advance::default()
        };

        records.retain(|record| !has_looped(record));
        let count = records.len();
        let incident = destination.remove_rejected(&mut records);
        let incident = incident.map(|text| format!("{topic}-{partition}: {text}"));
        advance.rejected = (count - records.len()) as u64;

        for record in &mut records {
            if destination.is_mistimed(record) {
                let original = std::mem::replace(&mut record.timestamp, destination.now_ms);
                record
                    .headers
                    .push(header(TIMESTAMP_HEADER, original.to_string()));
                advance.retimed += 1;
            }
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
        Ok(Chunk {
            records,
            advance,
            incident,
        })
    }
}
