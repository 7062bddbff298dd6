//! Property: records acknowledged with acks=all, or exposed by the high watermark, are durable at
//! the moment of the response. The check inspects the simulated disk and bucket directly. It cannot
//! search an encrypted disk, where only the reads after a power loss check durability.

use memchr::memmem;
use tailwater_shards::BLOCK_BYTES;
use tailwater_storage::TopicPartition;

use super::Property;
use crate::event::{Event, Tp};
use crate::model::Model;

/// One in this many batches is searched for on the disk.
const ONE_IN: u64 = 3;

#[derive(Default)]
pub(crate) struct Durable {
    seen: u64,
}

impl Durable {
    fn is_chosen(&mut self) -> bool {
        self.seen += 1;
        self.seen.is_multiple_of(ONE_IN)
    }
}

fn is_durable(model: &Model, batch: &[u8]) -> bool {
    // The broker assigns the offset and leader epoch; the bytes from the checksum on are unchanged.
    let sent = batch.get(17..).unwrap_or_default();
    // Ignore trailing zeros: a record without headers ends in a zero, and the disk search skips
    // all-zero blocks.
    let upto = sent
        .iter()
        .rposition(|byte| *byte != 0)
        .map_or(0, |at| at + 1);
    let sent = sent.get(..upto).unwrap_or_default();
    is_on_disk(model, sent) || is_on_disk_in_two_parts(model, sent)
}

fn is_uploaded(model: &Model, tp: Tp, offset: i64) -> bool {
    let tp = TopicPartition::new(tp.0, tp.1);
    let manifest = model.bucket.as_ref().and_then(|bucket| bucket.manifest(tp));
    manifest.is_some_and(|of| (of.log_start..of.end_offset()).contains(&offset))
}

fn is_on_disk(model: &Model, bytes: &[u8]) -> bool {
    let finder = memmem::Finder::new(bytes);
    model.disk.any_run(|run| finder.find(run).is_some())
}

/// Returns whether a durable range ends with the start of `sent`, and the rest, at most one block,
/// is durable elsewhere. That is the state of a batch that bypassed the WAL while the last block of
/// its segment is written again.
fn is_on_disk_in_two_parts(model: &Model, sent: &[u8]) -> bool {
    let splits = sent.len().saturating_sub(BLOCK_BYTES).max(1)..sent.len();
    let mut found = Vec::new();
    model.disk.any_run(|run| {
        found.extend(splits.clone().filter(|at| run.ends_with(&sent[..*at])));
        false
    });
    found.into_iter().any(|at| is_on_disk(model, &sent[at..]))
}

impl Property for Durable {
    fn name(&self) -> &'static str {
        "durable"
    }

    fn observe(&mut self, model: &Model, event: &Event) -> Result<(), String> {
        match event {
            _ if model.is_encrypted => {}
            Event::Answered {
                batch: id,
                result: Ok(base),
            } => {
                let batch = &model.batches[*id];
                let rewritten = model
                    .topic(batch.tp)
                    .is_none_or(|topic| topic.is_rewritten());
                // Records deleted in the meantime may no longer be on the disk.
                let gone = *base
                    < model
                        .known_span(batch.tp)
                        .0
                        .max(model.log_start_requested(batch.tp));
                let judged = model.is_power_safe(batch) && model.lives(batch.tp) && !rewritten;
                if judged
                    && !gone
                    && model.keeps_all(batch.tp)
                    && !model.may_be_offline(batch.tp)
                    && self.is_chosen()
                    && !is_durable(model, &batch.body)
                    && !is_uploaded(model, batch.tp, *base)
                {
                    return Err(format!(
                        "{} was acknowledged at {base} but is not durable on disk",
                        model.name_of(*id)
                    ));
                }
            }
            Event::Fetched(fetched)
                if !model.ever_cached(fetched.tp) && model.lives(fetched.tp) =>
            {
                let Some(last) = fetched.batches.last() else {
                    return Ok(());
                };
                let gone = last.base < model.log_start_requested(fetched.tp);
                if !gone
                    && model.keeps_all(fetched.tp)
                    && !model.may_be_offline(fetched.tp)
                    && self.is_chosen()
                    && !is_durable(model, &last.bytes)
                    && !is_uploaded(model, fetched.tp, last.base)
                {
                    return Err(format!(
                        "{} was seen at {} but is not durable on disk",
                        model.name_of(last.batch),
                        last.base
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
