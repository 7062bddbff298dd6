//! Reads a whole table for `tailwater cdc verify`, independently of the stream.

use std::time::Instant;

use postgres_protocol::message::backend::Message;
use tailwater_jobs::{JobError, ProcessorContext};

use super::catalog::{self, TableInfo};
use super::chunk_query;
use super::connection::{Connection, failed};
use super::rows::{Origin, RowConverter};
use super::session::Session;
use super::shape::Shape;
use super::snapshot::{cells, read_last_key};
use crate::Result;
use crate::envelope::Change;
use crate::table_state::{Key, TableState};
use crate::transport::QUERY_TIMEOUT;
use crate::verify::SourceRows;

const CHUNK_ROWS: usize = 1024;

struct TableReader<'a> {
    session: Session,
    connection: Connection,
    info: TableInfo,
    state: TableState,
    converter: RowConverter,
    rows: &'a mut SourceRows,
}

/// Passes the records of all rows of the table `name` to `rows`. Returns false if the table does
/// not exist.
pub(crate) fn read_table(
    context: &ProcessorContext,
    name: &str,
    topic: &str,
    rows: &mut SourceRows,
) -> Result<bool> {
    let mut session = Session::open(context)?;
    let Some(info) = find_table(&mut session, name)? else {
        return Ok(false);
    };
    let shape = Shape::of_layout(&info.layout);
    let mut reader = TableReader {
        converter: RowConverter::new(name, &shape, &info.layout, &mut session)?,
        connection: session.take_connection()?,
        state: TableState::new(name.to_owned(), topic.to_owned()),
        session,
        info,
        rows,
    };

    // One query holds the table's lock throughout, so it is not slowed down.
    if shape.key.is_empty() {
        reader.read(&chunk_query::all_rows(&reader.info))?;
        return Ok(true);
    }

    let Some(last) = read_last_key(&reader.info, &mut reader.connection)? else {
        return Ok(true);
    };
    let limit = CHUNK_ROWS.min(reader.rows.chunk_rows_max());
    let mut after = None;
    loop {
        after = reader.read(&chunk_query::range(
            &reader.info,
            after.as_ref(),
            &last,
            limit,
        ))?;
        if after.is_none() {
            return Ok(true);
        }
        reader.rows.rest();
    }
}

fn find_table(session: &mut Session, name: &str) -> Result<Option<TableInfo>> {
    let Session {
        control,
        spec,
        rules,
        ..
    } = session;
    let publication = catalog::publication(control, spec)?;
    let is_via_root = publication.is_none_or(|publication| publication.is_via_root);
    let tables = catalog::list(control, spec, rules, is_via_root)?;

    let Some(listing) = tables.iter().find(|table| table.name == name) else {
        return Ok(None);
    };
    Ok(catalog::describe(control, spec, &[listing.oid])?.pop())
}

impl TableReader<'_> {
    /// Passes on the rows of a query. Returns the key of the last one, if there is any.
    fn read(&mut self, query: &str) -> Result<Option<Key>> {
        let session = &mut self.session;
        let database = &session.primary.endpoint.database;
        let origin = Origin::now();
        let source = origin.datum(&session.spec, database, &self.info.schema, &self.info.table);

        let mut last_key = None;
        self.connection.start(query)?;
        loop {
            let row = match self.connection.receive(Instant::now() + QUERY_TIMEOUT)? {
                Some(Message::DataRow(row)) => row,
                Some(Message::ReadyForQuery(_)) => return Ok(last_key),
                Some(_) => continue,
                None => return Err(failed("a query has timed out")),
            };

            let tuple = cells(&row)?;
            if !self
                .converter
                .prepare(&[&tuple], &mut self.state, &mut session.writer)?
            {
                let reason = self.state.pause().map(|pause| pause.reason.clone());
                return Err(JobError::Invalid(reason.unwrap_or_default()));
            }
            last_key = Some(self.converter.row_id(&tuple).key);
            self.rows
                .add(self.converter.records(&Change::Read(tuple), &source))?;
        }
    }
}
