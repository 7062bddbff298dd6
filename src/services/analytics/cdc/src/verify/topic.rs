//! Reads a table's topic for a comparison.

use tailwater_analytics_api::Marker;
use tailwater_client::{Client, Config, Record, Tokio};
use tailwater_jobs::ProcessorContext;
use tailwater_source::{Offsets, TopicReader, TopicSnapshot, is_marker, marker_of, template_of};
use tokio::runtime::{Builder, Runtime};

use super::failed;
use super::rows::{ColumnsMarker, Fields, RowDecoder};
use super::tally::{Observation, Tally};
use crate::Result;

/// The limit on the migrations since a table was last read, which are kept in memory.
const MARKERS_MAX: usize = 10_000;

/// A topic, and its end when the comparison began.
pub(super) struct TopicScan {
    runtime: Runtime,
    kafka: Config,
    name: String,
    first_end: Offsets,
}

/// What the markers and TRUNCATEs of a topic mean for its other records.
#[derive(Default)]
struct History {
    /// The offset of the last TRUNCATE or reload, before which no record counts.
    cleared_at: Option<i64>,
    is_reloading: bool,
    markers: Vec<ColumnsMarker>,
}

impl TopicScan {
    pub(super) fn begin(context: &ProcessorContext, name: &str) -> Result<Self> {
        let mut scan = Self {
            runtime: Builder::new_current_thread()
                .enable_all()
                .build()
                .map_err(failed)?,
            kafka: context.kafka.clone(),
            name: name.to_owned(),
            first_end: Offsets::new(),
        };
        scan.first_end = scan.load()?.end_offsets();
        Ok(scan)
    }

    /// Requests the offsets. The ends include the capture's open transaction, which a read awaits.
    fn load(&self) -> Result<TopicSnapshot> {
        let config = Config {
            reads_uncommitted: true,
            ..self.kafka.clone()
        };
        self.runtime.block_on(Box::pin(async {
            let mut client = Client::connect(Tokio, config).await?;
            Ok(TopicSnapshot::load(&mut client, &self.name).await?)
        }))
    }

    /// Passes each record to `visit`, with whether it was written since the comparison began.
    fn for_each(
        &self,
        topic: &TopicSnapshot,
        mut visit: impl FnMut(&Record, bool) -> Result<()>,
    ) -> Result<()> {
        let connecting = Box::pin(Client::connect(Tokio, self.kafka.clone()));
        let mut reader = TopicReader::new(self.runtime.block_on(connecting)?, topic);
        for (partition, offsets) in &topic.partitions {
            reader.assign(*partition, offsets.clone());
        }

        while let Some(chunk) = self.runtime.block_on(Box::pin(reader.next()))? {
            let first_end = self.first_end.get(&chunk.partition).copied().unwrap_or(0);
            for record in &chunk.records {
                visit(record, record.offset >= first_end)?;
            }
        }
        Ok(())
    }

    fn history(&self, topic: &TopicSnapshot, decoder: &mut RowDecoder) -> Result<History> {
        let mut history = History::default();
        self.for_each(topic, |record, is_new| {
            if record.key.is_some() {
                return Ok(());
            }
            let is_truncate = decoder
                .envelope(record)?
                .is_some_and(|value| value.op == "t");
            let marker = marker_of(record)?;
            if is_new && (is_truncate || marker.is_some()) {
                return Err(failed("it was altered or read again meanwhile; try again"));
            }

            if is_truncate || marker == Some(Marker::ReloadStart) {
                history.cleared_at = Some(record.offset);
                history.markers.clear();
            }
            match marker {
                Some(Marker::ReloadStart) => history.is_reloading = true,
                Some(Marker::ReloadEnd) => history.is_reloading = false,
                Some(Marker::Columns(_)) if history.markers.len() == MARKERS_MAX => {
                    return Err(failed("its topic has too many changes of columns"));
                }
                Some(Marker::Columns(changes)) => history.markers.push(ColumnsMarker {
                    offset: record.offset,
                    changes,
                    template: template_row(record, decoder)?,
                }),
                None => {}
            }
            Ok(())
        })?;
        Ok(history)
    }

    /// Adds the topic's records to `tally`. Returns whether it should have every row of the table,
    /// which it need not after retention or if the job has `skipped_snapshot`.
    pub(super) fn read(
        &mut self,
        decoder: &mut RowDecoder,
        tally: &mut Tally,
        skipped_snapshot: bool,
    ) -> Result<bool> {
        let topic = self.load()?;
        let history = self.history(&topic, decoder)?;
        if history.is_reloading {
            return Err(failed("its last snapshot is incomplete"));
        }

        self.for_each(&topic, |record, is_new| {
            let is_cleared = history
                .cleared_at
                .is_some_and(|offset| record.offset <= offset);
            if is_cleared || is_marker(record) {
                return Ok(());
            }

            let rows = observations(record, decoder)?;
            for (row, observation) in rows {
                let hash = decoder.hash(record, row, &history.markers);
                let observation = if is_new {
                    Observation::Changed
                } else {
                    observation
                };
                tally.add(hash, observation).map_err(failed)?;
            }
            Ok(())
        })?;

        let has_start = topic.partitions.values().all(|offsets| offsets.start == 0);
        Ok(history.cleared_at.is_some() || (has_start && !skipped_snapshot))
    }
}

fn template_row(marker: &Record, decoder: &mut RowDecoder) -> Result<Fields> {
    let Some(template) = template_of(marker) else {
        return Ok(Fields::new());
    };
    let row = decoder
        .envelope(&template)?
        .and_then(|envelope| envelope.after);
    Ok(row.unwrap_or_default())
}

/// Returns the rows that a record removes and writes.
fn observations(record: &Record, decoder: &mut RowDecoder) -> Result<Vec<(Fields, Observation)>> {
    let Some(envelope) = decoder.envelope(record)? else {
        // Compaction may have left only this tombstone of a delete.
        let deletion = record
            .key
            .is_some()
            .then(|| (Fields::new(), Observation::Deleted));
        return Ok(Vec::from_iter(deletion));
    };

    let written = if envelope.is_partial {
        Observation::WrittenInPart
    } else {
        Observation::Written
    };
    let removed = envelope.before.map(|row| (row, Observation::Deleted));
    Ok(removed
        .into_iter()
        .chain(envelope.after.map(|row| (row, written)))
        .collect())
}
