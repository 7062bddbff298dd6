//! Finds the highest request rate that Kafka sustains with `flush.messages=1`. Tailwater and Kafka are then compared at
//! that rate.

use crate::driver;
use crate::machine;
use crate::store::ResultStore;
use crate::suite::{Scenario, ScenarioKind};
use crate::testbed::Testbed;

use super::goals;

const RATES: [u64; 6] = [250, 500, 1000, 2000, 4000, 8000];
/// Id of the stored result that holds the rate, so that a resumed run uses the same rate.
const ID: &str = "flushed-rate";
const FACT: &str = "sustained records/s";

/// Returns the rate that this run has already found, if any.
pub(super) fn found(store: &ResultStore) -> anyhow::Result<Option<u64>> {
    let records = store.records()?;
    let kept = records.iter().find(|record| record.id == ID);
    let rate = kept.and_then(|record| record.facts.get(FACT));
    Ok(rate.map(|rate| *rate as u64))
}

/// Tries increasing rates and returns the highest one that Kafka sustains. If Kafka is unavailable, returns the lowest
/// rate; the Kafka scenarios are then skipped.
pub(super) fn search(store: &ResultStore, testbed: &mut Testbed) -> anyhow::Result<u64> {
    let mut best = RATES[0];
    for rate in RATES {
        let row = Scenario {
            id: ID.to_owned(),
            suite: "compare",
            title: format!("Kafka, flush.messages=1, {rate}/s"),
            survives: "power loss",
            work: ScenarioKind::Kafka(goals::flushed_at(rate)),
        };
        println!("[search] {}", row.title);
        let measured = testbed.measure(&row.work);
        let keeps_up = measured
            .as_ref()
            .is_ok_and(|measured| driver::is_sustained(&row, measured));
        if !keeps_up {
            break;
        }
        best = rate;
        let load_before = machine::load();
        let mut record = driver::record(&row, 0, measured, load_before)?;
        record.facts.insert(FACT.to_owned(), rate as f64);
        store.put(&record)?;
    }
    Ok(best)
}
