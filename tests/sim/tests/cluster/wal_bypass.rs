//! Replication of batches that bypass the WAL, mixed with small ones.

use crate::scenario::*;

#[test]
pub(crate) fn mixed_appends_survive_power_loss_of_all_nodes() {
    let mut cluster = start();
    let sizes = [3000, 3000, 60_000, 10, 60_000, 3000, 3000, 60_000];
    let values = sizes.map(|bytes| "x".repeat(bytes));
    let mut expected = vec!["first"];
    for value in &values {
        cluster.produce(TOPIC, 0, value);
        expected.push(value);
    }
    cluster.power_off_all();
    cluster.check_log(&expected);
}
