//! Property: the log start offset never decreases, is durable once acknowledged, and only advances
//! past records deleted by DeleteRecords or retention.

use super::Property;
use crate::event::{Event, Tp};
use crate::model::Model;

#[derive(Default)]
pub(crate) struct LogStart;

fn passes_nothing(model: &Model, tp: Tp, log_start: i64) -> Result<(), String> {
    let Some(partition) = model.partitions.get(&tp) else {
        return Ok(());
    };
    let Some(topic) = model.topic(tp) else {
        return Ok(());
    };
    if log_start <= partition.log_start_requested || topic.retention_bytes_min >= 0 {
        return Ok(());
    }
    let oldest = model.wall_ms_max - topic.retention_ms_min;
    let given_up = partition
        .places
        .range(partition.log_start_requested..log_start);
    for (base, place) in given_up {
        let times = &model.batches[place.batch].timestamps;
        let newest = times.iter().max().copied().unwrap_or(-1);
        if newest > oldest && !topic.is_rewritten() && place.end <= log_start {
            return Err(format!(
                "log start offset {log_start} is past {} at {base}, which was neither deleted nor expired",
                model.name_of(place.batch)
            ));
        }
    }
    Ok(())
}

impl Property for LogStart {
    fn name(&self) -> &'static str {
        "log_start"
    }

    fn observe(&mut self, model: &Model, event: &Event) -> Result<(), String> {
        match event {
            Event::FullRead(read) if read.error.is_none() && model.lives(read.tp) => {
                let acknowledged_start =
                    model.partitions.get(&read.tp).map_or(0, |p| p.acked_start);
                if read.log_start < acknowledged_start {
                    return Err(format!(
                        "{:?}: log start offset {acknowledged_start} was acknowledged but is now {}",
                        read.tp, read.log_start
                    ));
                }
                passes_nothing(model, read.tp, read.log_start)
            }
            Event::Fetched(fetched) if fetched.error.is_none() => {
                passes_nothing(model, fetched.tp, fetched.log_start)
            }
            _ => Ok(()),
        }
    }
}
