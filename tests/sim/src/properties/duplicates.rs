//! Property: a producer's last five batches are deduplicated across all restarts. Resending an
//! acknowledged batch returns its original offset and never a sequence error.

use tailwater_metadata::error_code as code;

use super::Property;
use crate::event::Event;
use crate::model::Model;

/// Kafka's default `producer.id.expiration.ms`: a producer's state expires after one idle day.
const EXPIRATION_MS: i64 = 24 * 3600 * 1000;

#[derive(Default)]
pub(crate) struct Duplicates;

impl Property for Duplicates {
    fn name(&self) -> &'static str {
        "duplicates"
    }

    fn observe(&mut self, model: &Model, event: &Event) -> Result<(), String> {
        let Event::Repeated {
            batch,
            base,
            result,
        } = event
        else {
            return Ok(());
        };
        let tp = model.batches[*batch].tp;
        // Skip batches that may have been lost, either in a power loss with write caching or when
        // recovery reported an unknown amount of lost data.
        let expires = model.wall_ms_max - model.wall_ms_min >= EXPIRATION_MS;
        if model.may_have_lost_data(tp) || !model.lives(tp) || expires {
            return Ok(());
        }
        let name = || model.name_of(*batch);
        match result {
            Ok(again) if again != base => Err(format!(
                "{} was acknowledged at {base}, but its duplicate at {again}",
                name()
            )),
            Err(
                code @ (code::OUT_OF_ORDER_SEQUENCE_NUMBER
                | code::DUPLICATE_SEQUENCE_NUMBER
                | code::INVALID_PRODUCER_EPOCH),
            ) => Err(format!(
                "{} was acknowledged at {base}, but its duplicate was rejected with error {code}",
                name()
            )),
            _ => Ok(()),
        }
    }
}
