//! The imports from `redpanda_schema_registry`, version 0. They act as the transform's owner.

use tailwater_jobs::JobError;
use tailwater_schema::{Reference, RegistryClient, RegistryError, SchemaSource, SchemaType};
use wasmi::Error;

use super::encoding::{Decoder, malformed, put_bytes, put_integer};
use super::host::{Arguments, Guest, HostFunction};

/// The result of a request that the registry has rejected.
const REJECTED: i32 = -2;
/// The ABI numbers the types in this order.
const TYPES: [SchemaType; 3] = [SchemaType::Avro, SchemaType::Protobuf, SchemaType::Json];
/// It allows 200 requests for one record.
const REQUEST_FUEL: u64 = 5_000_000;

/// A schema's ID, or a subject and its version, which is negative for the latest.
type SchemaName = (Option<String>, i32);
/// The schema whose length the guest has requested. It must get the same one next.
pub(super) type ResponseCache = Option<(SchemaName, Vec<u8>)>;

pub(super) fn function(name: &str) -> Option<HostFunction> {
    Some(match name {
        "check_abi_version_0" => (0, |_, _| Ok(0)),
        "get_schema_definition_len" => (2, |guest, [id, out, ..]| {
            write_length(guest, (None, id as i32), out)
        }),
        "get_schema_definition" => (3, |guest, [id, buffer, capacity, ..]| {
            write_schema(guest, &(None, id as i32), buffer, capacity)
        }),
        "get_subject_schema_len" => (4, |guest, [name, length, version, out, ..]| {
            let name = (Some(subject(guest, name, length)?), version as i32);
            write_length(guest, name, out)
        }),
        "get_subject_schema" => (5, |guest, [name, length, version, buffer, capacity, ..]| {
            let name = (Some(subject(guest, name, length)?), version as i32);
            write_schema(guest, &name, buffer, capacity)
        }),
        "create_subject_schema" => (5, create),
        _ => return None,
    })
}

fn subject(guest: &mut Guest<'_>, address: usize, length: usize) -> Result<String, Error> {
    String::from_utf8(guest.bytes(address, length)?.to_vec()).map_err(|_| malformed())
}

/// Sends a request, and returns `None` if it is rejected. An outage stops the guest, which might
/// otherwise drop a valid record.
fn request<T>(
    guest: &mut Guest<'_>,
    send: impl FnOnce(&RegistryClient) -> Result<T, RegistryError>,
) -> Result<Option<T>, Error> {
    guest.cost += REQUEST_FUEL;
    guest.host.outage = Some(match guest.host.settings.registry.as_ref().map(send) {
        Some(Ok(response)) => return Ok(Some(response)),
        Some(Err(
            error @ RegistryError::Rejected {
                status: 400 | 403 | 404 | 409 | 413 | 422,
                ..
            },
        )) => {
            guest
                .host
                .log
                .extend(format!("{:.300}\n", error.to_string()).as_bytes());
            return Ok(None);
        }
        Some(Err(error)) => JobError::Unavailable(error.to_string()),
        None => {
            JobError::Fatal("the module needs a schema registry, and none is configured".to_owned())
        }
    });
    Err(Error::new("the schema registry is unavailable"))
}

fn fetch(guest: &mut Guest<'_>, (subject, number): &SchemaName) -> Result<Option<Vec<u8>>, Error> {
    request(guest, |registry| {
        let mut out = Vec::new();
        let source = match subject {
            None => registry.source(*number)?,
            Some(subject) => {
                let found =
                    registry.version(subject, Some(*number).filter(|number| *number >= 0))?;
                put_integer(&mut out, found.id.into());
                put_integer(&mut out, found.version.into());
                found.source
            }
        };
        put_integer(
            &mut out,
            TYPES
                .iter()
                .take_while(|name| **name != source.schema_type)
                .count() as i64,
        );
        put_bytes(&mut out, Some(source.schema.as_bytes()));
        put_integer(&mut out, source.references.len() as i64);
        for reference in &source.references {
            put_bytes(&mut out, Some(reference.name.as_bytes()));
            put_bytes(&mut out, Some(reference.subject.as_bytes()));
            put_integer(&mut out, reference.version.into());
        }
        Ok(out)
    })
}

fn write_length(guest: &mut Guest<'_>, name: SchemaName, out: usize) -> Result<i32, Error> {
    let Some(schema) = fetch(guest, &name)? else {
        return Ok(REJECTED);
    };
    guest.write_size(out, schema.len())?;
    guest.host.schemas = Some((name, schema));
    Ok(0)
}

fn write_schema(
    guest: &mut Guest<'_>,
    name: &SchemaName,
    buffer: usize,
    capacity: usize,
) -> Result<i32, Error> {
    let schema = match guest.host.schemas.take() {
        Some((cached, schema)) if cached == *name => Some(schema),
        _ => fetch(guest, name)?,
    };
    schema.map_or(Ok(REJECTED), |encoded| {
        guest.fill(buffer, capacity, &encoded)
    })
}

fn create(
    guest: &mut Guest<'_>,
    [name, name_length, buffer, length, out, ..]: Arguments,
) -> Result<i32, Error> {
    let reference = |decoder: &mut Decoder| {
        Some(Reference {
            name: decoder.text()?,
            subject: decoder.text()?,
            version: decoder.integer()?.try_into().ok()?,
        })
    };
    let source = Decoder::parse(guest.bytes(buffer, length)?, |decoder| {
        Some(SchemaSource {
            schema_type: *TYPES.get(decoder.integer()? as usize)?,
            schema: decoder.text()?,
            references: decoder.list(reference)?,
        })
    })?;
    let subject = subject(guest, name, name_length)?;
    request(guest, |registry| registry.register(&subject, &source))?.map_or(Ok(REJECTED), |id| {
        guest.write(out, &id.to_le_bytes()).map(|()| 0)
    })
}
