//! The imports from `redpanda_schema_registry`, version 0. They act as the transform's owner.
//!
//! A guest gets a schema with two calls: the first returns its length, and the second fills a buffer
//! of that length.

use tailwater_jobs::JobError;
use tailwater_schema::{Reference, RegistryClient, RegistryError, SchemaSource, SchemaType};

use super::encoding::{Decoder, put_bytes, put_integer};
use super::host::{Arguments, Guest, Host, HostFunction, Stop};

const SUCCESS: i32 = 0;
/// The result of a request that the registry has rejected.
const REJECTED: i32 = -2;
/// The ABI numbers the types in this order.
const TYPES: [SchemaType; 3] = [SchemaType::Avro, SchemaType::Protobuf, SchemaType::Json];

/// The way in which a guest has named a schema.
#[derive(PartialEq, Eq)]
enum SchemaName {
    Id(i32),
    /// A version of a subject, or its latest.
    Version {
        subject: String,
        version: Option<i32>,
    },
}

/// The schema whose length the guest has requested. It must get the same one next, even if the
/// subject has a newer version by then.
pub(super) struct MeasuredSchema {
    name: SchemaName,
    encoded: Vec<u8>,
}

pub(super) fn function(name: &str) -> Option<HostFunction> {
    Some(match name {
        "check_abi_version_0" => HostFunction::new(0, |_, _| Ok(SUCCESS)),
        "get_schema_definition_len" => HostFunction::new(2, |guest, [id, out, ..]| {
            write_length(guest, SchemaName::Id(id as i32), out)
        }),
        "get_schema_definition" => HostFunction::new(3, |guest, [id, buffer, capacity, ..]| {
            write_schema(guest, &SchemaName::Id(id as i32), buffer, capacity)
        }),
        "get_subject_schema_len" => {
            HostFunction::new(4, |guest, arguments @ [_, _, _, out, ..]| {
                let name = read_version(guest, arguments)?;
                write_length(guest, name, out)
            })
        }
        "get_subject_schema" => HostFunction::new(5, |guest, arguments| {
            let [_, _, _, buffer, capacity, ..] = arguments;
            let name = read_version(guest, arguments)?;
            write_schema(guest, &name, buffer, capacity)
        }),
        "create_subject_schema" => HostFunction::new(5, create_subject_schema),
        _ => return None,
    })
}

fn read_subject(guest: &mut Guest<'_>, address: usize, length: usize) -> Result<String, Stop> {
    let bytes = guest.memory.bytes(address, length)?.to_vec();
    String::from_utf8(bytes).map_err(|_| Stop::Malformed)
}

/// Reads a subject and a version, which is negative for the latest.
fn read_version(
    guest: &mut Guest<'_>,
    [address, length, version, ..]: Arguments,
) -> Result<SchemaName, Stop> {
    Ok(SchemaName::Version {
        subject: read_subject(guest, address, length)?,
        version: i32::try_from(version).ok(),
    })
}

/// Sends a request, and returns `None` if it is rejected. An outage stops the guest, which might
/// otherwise drop a valid record.
fn request<T>(
    host: &mut Host,
    send: impl FnOnce(&RegistryClient) -> Result<T, RegistryError>,
) -> Result<Option<T>, Stop> {
    host.usage.count_request()?;
    let Some(registry) = &host.module.environment.registry else {
        let reason = "the module needs a schema registry, and none is configured";
        return Err(Stop::Fault(JobError::Fatal(reason.to_owned()).into()));
    };

    match send(registry) {
        Ok(response) => Ok(Some(response)),
        Err(
            error @ RegistryError::Rejected {
                status: 400 | 403 | 404 | 409 | 413 | 422,
                ..
            },
        ) => {
            host.log(format!("{:.300}\n", error.to_string()).as_bytes());
            Ok(None)
        }
        Err(error) => Err(Stop::Fault(JobError::Unavailable(error.to_string()).into())),
    }
}

/// Requests a schema, and returns it in the ABI's encoding.
fn fetch(registry: &RegistryClient, name: &SchemaName) -> Result<Vec<u8>, RegistryError> {
    let mut out = Vec::new();
    let source = match name {
        SchemaName::Id(id) => registry.source(*id)?,
        SchemaName::Version { subject, version } => {
            let found = registry.version(subject, *version)?;
            put_integer(&mut out, found.id.into());
            put_integer(&mut out, found.version.into());
            found.source
        }
    };

    let type_number = TYPES.iter().position(|known| *known == source.schema_type);
    put_integer(&mut out, type_number.expect("all types are listed") as i64);
    put_bytes(&mut out, Some(source.schema.as_bytes()));

    put_integer(&mut out, source.references.len() as i64);
    for reference in &source.references {
        put_bytes(&mut out, Some(reference.name.as_bytes()));
        put_bytes(&mut out, Some(reference.subject.as_bytes()));
        put_integer(&mut out, reference.version.into());
    }
    Ok(out)
}

fn write_length(guest: &mut Guest<'_>, name: SchemaName, out: usize) -> Result<i32, Stop> {
    let Some(encoded) = request(guest.host, |registry| fetch(registry, &name))? else {
        return Ok(REJECTED);
    };

    guest.memory.write_size(out, encoded.len())?;
    guest.host.measured_schema = Some(MeasuredSchema { name, encoded });
    Ok(SUCCESS)
}

/// Copies a schema to the guest, and returns its length.
fn write_schema(
    guest: &mut Guest<'_>,
    name: &SchemaName,
    buffer: usize,
    capacity: usize,
) -> Result<i32, Stop> {
    let encoded = match guest.host.measured_schema.take() {
        Some(measured) if measured.name == *name => Some(measured.encoded),
        _ => request(guest.host, |registry| fetch(registry, name))?,
    };
    let Some(encoded) = encoded else {
        return Ok(REJECTED);
    };

    if encoded.len() > capacity {
        return Err(Stop::BufferTooSmall);
    }
    guest.memory.write(buffer, &encoded)?;
    Ok(encoded.len() as i32)
}

/// Registers a schema, and writes its ID to `out`.
fn create_subject_schema(
    guest: &mut Guest<'_>,
    [name, name_length, buffer, length, out, ..]: Arguments,
) -> Result<i32, Stop> {
    let read_reference = |decoder: &mut Decoder| {
        Ok(Reference {
            name: decoder.text()?,
            subject: decoder.text()?,
            version: decoder.integer()?,
        })
    };
    let source = Decoder::parse(guest.memory.bytes(buffer, length)?, |decoder| {
        let type_number: usize = decoder.integer()?;
        Ok(SchemaSource {
            schema_type: *TYPES.get(type_number).ok_or(Stop::Malformed)?,
            schema: decoder.text()?,
            references: decoder.list(read_reference)?,
        })
    })?;
    let subject = read_subject(guest, name, name_length)?;

    let Some(id) = request(guest.host, |registry| registry.register(&subject, &source))? else {
        return Ok(REJECTED);
    };
    guest.memory.write(out, &id.to_le_bytes())?;
    Ok(SUCCESS)
}
