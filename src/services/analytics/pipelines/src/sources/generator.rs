//! The pipeline source that renders test records from templates at a fixed rate. Its position is
//! the number of records so far.

use std::time::{Duration, Instant};

use serde_json::Value;
use tailwater_analytics_api::{GeneratorSource, ValueTemplate};
use tailwater_client::Record;

use crate::{Item, Result, Source, invalid};

/// The longest delay that the generator makes up for with a burst.
const BURST: Duration = Duration::from_secs(1);

pub(super) struct Generator {
    key: Option<ValueTemplate>,
    value: ValueTemplate,
    next: u64,
    count: u64,
    interval: Duration,
    due: Instant,
}

impl Generator {
    pub(super) fn new(spec: &GeneratorSource, next: u64) -> Result<Self> {
        let Some(interval) = Duration::from_secs(1).checked_div(spec.rate.unwrap_or(1)) else {
            return invalid("`rate` must be at least 1");
        };
        Ok(Self {
            key: spec
                .key
                .as_deref()
                .map(ValueTemplate::parse)
                .transpose()
                .or_else(|error| invalid(error.to_string()))?,
            value: ValueTemplate::parse(&spec.value).or_else(|error| invalid(error.to_string()))?,
            next,
            count: spec.count.unwrap_or(u64::MAX),
            interval,
            due: Instant::now(),
        })
    }
}

impl Source for Generator {
    fn read(&mut self) -> Result<Option<Item>> {
        if self.next >= self.count || Instant::now() < self.due {
            return Ok(None);
        }
        Ok(Some(Item::Record(Record {
            key: self
                .key
                .as_ref()
                .map(|template| template.render(self.next).into()),
            ..Record::new(self.value.render(self.next))
        })))
    }

    fn advance(&mut self) {
        self.next += 1;
        // Schedule the next record. A generator that is behind catches up by at most `BURST`, and
        // skips the rest of its delay.
        self.due += self.interval + self.due.elapsed().saturating_sub(BURST);
    }

    fn position(&mut self) -> Value {
        self.next.into()
    }
}
