//! Property: each shard stays within its memory limits. Caches hold at most their budget plus the
//! data being written to disk. Pending appends hold at most their limit plus one request. The
//! buffers that fetched records keep allocated do not exceed the response memory reserved for the
//! fetch.

use super::Property;
use crate::event::Event;
use crate::model::Model;
use tailwater_broker::response_memory::FETCH_BYTES_FREE;

#[derive(Default)]
pub(crate) struct Memory;

impl Property for Memory {
    fn name(&self) -> &'static str {
        "memory"
    }

    fn observe(&mut self, _: &Model, event: &Event) -> Result<(), String> {
        match event {
            Event::Memory {
                shard,
                part,
                bytes,
                bytes_max,
            } if bytes > bytes_max => Err(format!(
                "the {part} of shard {shard} use {bytes} bytes, over the limit of {bytes_max}"
            )),
            Event::Replied {
                client,
                bytes,
                held,
            } if *bytes as u64 > (*held).max(FETCH_BYTES_FREE as u64) => Err(format!(
                "a response to client {client} retains {bytes} bytes but reserved only {held}"
            )),
            _ => Ok(()),
        }
    }
}
