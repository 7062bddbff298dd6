//! Reads a whole table for `tailwater cdc verify`, independently of the stream.

use tailwater_jobs::{JobError, ProcessorContext};

use super::captured_table::Shared;
use super::catalog::{self, Collations, quoted};
use super::chunks::{self, query_chunk};
use super::connection::{cells, failed};
use super::keyset::{Keyset, selection};
use super::server::{self, Server};
use super::stream::Transaction;
use super::table::{Origin, TableWriter};
use crate::Result;
use crate::envelope::Change;
use crate::job_type::settings;
use crate::table_state::{KeyRange, TableState};
use crate::topic::TopicWriter;
use crate::verify::SourceRows;

/// Passes the records of all rows of the table `name` to `rows`. Returns false if the table does
/// not exist.
pub(crate) fn read_table(
    context: &ProcessorContext,
    name: &str,
    topic: &str,
    rows: &mut SourceRows,
) -> Result<bool> {
    let spec = &context.setup.spec;
    let server =
        Server::choose(&server::endpoints(settings(spec), &context.setup.secrets)?)?.server;
    let mut connection = chunks::connect(&server)?;
    if !catalog::exists(&mut connection, name)? {
        return Ok(false);
    }
    let info = catalog::table(&mut connection, name, true)?;

    let shared = Shared {
        spec: spec.clone(),
        collations: Collations::new(),
        is_mariadb: connection.is_mariadb,
        allows_cascades: true,
    };
    let mut topics = TopicWriter::new(context, Origin::schema(shared.is_mariadb))?;
    let mut state = TableState::new(name.to_owned(), topic.to_owned());
    let definition = info.declaration.definition();
    let Some(writer) = TableWriter::new(spec, &mut state, &definition, &mut topics)? else {
        let reason = state.pause().map(|pause| pause.reason.clone());
        return Err(JobError::Invalid(reason.unwrap_or_default()));
    };

    let transaction = Transaction::at(0);
    let origin = Origin {
        transaction: &transaction,
        file: "",
        offset: 0,
        row: 0,
        snapshot: "true",
    };
    let source = origin.datum(&shared, name);
    let add_row = |rows: &mut SourceRows, packet: &[u8]| {
        let mut row = cells(packet).map_err(failed)?;
        row.truncate(definition.columns.len());
        rows.add(writer.records(&Change::Read(row), &source))
    };

    // One query holds the table's metadata lock throughout, so it is not slowed down.
    let Some(index) = &info.key_index else {
        let query = format!(
            "SELECT {} FROM {}",
            selection(&info.declaration),
            quoted(name)
        );
        connection.start(&query).map_err(failed)?;
        while let Some(packet) = connection.next_row().map_err(failed)? {
            add_row(rows, &packet)?;
        }
        return Ok(true);
    };

    let keyset = Keyset::new(name, &info.declaration, index);
    let mut remaining = None;
    let mut limit = chunks::FIRST_CHUNK_ROWS;
    loop {
        limit = limit.min(rows.chunk_rows_max());
        let chunk = query_chunk(&mut connection, &keyset, remaining.as_ref(), &mut limit)?;
        if chunk.is_cut_off {
            connection = chunks::connect(&server)?;
        } else {
            connection.execute("COMMIT")?;
        }

        for packet in &chunk.packets {
            add_row(rows, packet)?;
        }
        let Some(after) = chunk.covered else {
            return Ok(true);
        };
        let last = chunk.last_key;
        remaining = Some(KeyRange { after, last });
        rows.rest();
    }
}
