//! Window functions in views, compared with DataFusion's batch results.

use crate::DataflowError;
use crate::testing::{Harness, Random};

const COLUMNS: &str = "id bigint, g text, n bigint, x double, ts timestamptz";

/// Select lists whose results do not depend on the order of ties. `P` stands for the partition.
const FUNCTIONS: [&str; 14] = [
    "sum(n) OVER (P ORDER BY ts RANGE INTERVAL '20 seconds' PRECEDING), \
     max(x) OVER (P ORDER BY ts RANGE INTERVAL '7 seconds' PRECEDING)",
    "count(*) OVER (P ORDER BY ts RANGE BETWEEN INTERVAL '3 seconds' PRECEDING AND INTERVAL '9 seconds' FOLLOWING)",
    "sum(x) OVER (P ORDER BY ts), max(n) OVER (P ORDER BY ts), rank() OVER (P ORDER BY ts), \
     dense_rank() OVER (P ORDER BY ts)",
    "row_number() OVER w, lag(n) OVER w, lag(x, 5, -1.0) OVER w, lead(n, 4) OVER w",
    "sum(n) OVER (w ROWS BETWEEN 6 PRECEDING AND 3 FOLLOWING), max(id % 7) OVER (w ROWS 4 PRECEDING)",
    "count(n) OVER (w ROWS BETWEEN 5 PRECEDING AND 3 PRECEDING), \
     count(x) OVER (w ROWS BETWEEN UNBOUNDED PRECEDING AND 4 PRECEDING)",
    "first_value(n) OVER w, last_value(n) IGNORE NULLS OVER w, nth_value(id, 3) OVER w, \
     first_value(x) IGNORE NULLS OVER (w ROWS 3 PRECEDING)",
    "lag(n, 2) IGNORE NULLS OVER w, locf(x) OVER w, mad_score(x, 5) OVER w",
    "array_agg(id) OVER (w ROWS 3 PRECEDING), percentile_cont(x, 0.25) OVER (w ROWS 8 PRECEDING)",
    "count(*) FILTER (WHERE n > 3) OVER (w ROWS 5 PRECEDING), lead(id) OVER w",
    "sum(n) OVER (P), count(*) OVER (P ORDER BY n RANGE BETWEEN 2 PRECEDING AND 1 FOLLOWING)",
    "sum(n) OVER (P ORDER BY x DESC RANGE 2.5 PRECEDING), \
     sum(n) OVER (P ORDER BY id ROWS BETWEEN CURRENT ROW AND UNBOUNDED FOLLOWING)",
    "percent_rank() OVER (P ORDER BY n), cume_dist() OVER (P ORDER BY n), ntile(4) OVER w",
    "count(*) OVER (PARTITION BY g ORDER BY n), count(*) OVER (ORDER BY g, n)",
];

fn query(functions: &str) -> String {
    let functions = functions
        .replace("(w ", "(P ORDER BY ts, id ")
        .replace("OVER w", "OVER (P ORDER BY ts, id)")
        .replace("(P ", "(PARTITION BY g ")
        .replace("(P)", "(PARTITION BY g)");
    format!("SELECT id, {functions} FROM t")
}

fn random_row(random: &mut Random, id: i64, time: i64) -> String {
    let group = ["a", "b", ""][random.below(3) as usize];
    let number = ["1", "2", "4", "7", ""][random.below(5) as usize];
    let float = ["0.25", "-1.5", "2.0", "100.5", ""][random.below(5) as usize];
    format!("{id},{group},{number},{float},{time}")
}

#[test]
fn updates_and_deletes_are_corrected() {
    for (seed, functions) in (0..).zip(FUNCTIONS) {
        let mut random = Random::new(seed);
        let mut view = Harness::builder()
            .table("t", COLUMNS)
            .budget(2)
            .build(&query(functions));

        for round in 0..40 {
            let mut rows = Vec::new();
            for _ in 0..=random.below(4) {
                let id = random.below(50);
                let time = random.below(40);
                rows.push(random_row(&mut random, id, time));
            }
            view.insert("t", &Vec::from_iter(rows.iter().map(String::as_str)));
            view.delete("t", &random.below(50).to_string());
            if round % 8 == 7 {
                view.advance();
                view.restart();
                assert_eq!(view.rows(), view.batch_rows(), "{functions}");
            }
        }
    }
}

#[test]
fn rows_out_of_order_are_corrected_while_old_rows_expire() {
    for (seed, functions) in (0..).zip(FUNCTIONS) {
        let mut random = Random::new(seed);
        let mut view = Harness::builder()
            .stream("t", COLUMNS)
            .lateness(10)
            .budget(3)
            .build(&query(functions));

        for id in 0..120 {
            let time = 100 + id + random.below(10);
            view.insert("t", &[&random_row(&mut random, id, time)]);
            if random.below(3) == 0 {
                view.advance();
            }
        }
        assert_eq!(view.rows(), view.batch_rows(), "{functions}");
    }
}

#[test]
fn equal_rows_each_get_a_result() {
    let mut view = Harness::builder()
        .table("t", COLUMNS)
        .build("SELECT n, sum(n) OVER (ORDER BY n ROWS 1 PRECEDING) FROM t");
    view.insert("t", &["1,a,5,,0", "2,a,5,,0", "3,a,5,,0"]);
    assert_eq!(view.rows(), ["5,10", "5,10", "5,5"]);

    view.delete("t", "1");
    assert_eq!(view.rows(), ["5,10", "5,5"]);
}

/// Feeds a row for each second in a range, and commits after every 50.
fn feed(view: &mut Harness, seconds: std::ops::Range<i64>) {
    let rows = Vec::from_iter(seconds.map(|time| format!("{time},a,{},1.5,{time}", time % 9)));
    for chunk in rows.chunks(50) {
        view.insert("t", &Vec::from_iter(chunk.iter().map(String::as_str)));
        view.advance();
    }
}

#[test]
fn state_does_not_grow_with_the_history() {
    for functions in [
        "sum(n) OVER (P ORDER BY ts RANGE INTERVAL '1 minute' PRECEDING)",
        "max(n) OVER (w ROWS 20 PRECEDING), lead(n) OVER w, row_number() OVER w",
        "min(id) OVER w, first_value(id) OVER w, last_value(n) IGNORE NULLS OVER w",
    ] {
        let builder = Harness::builder().stream("t", COLUMNS).lateness(10);
        let mut view = builder.build(&query(functions));
        let unbounded = view.dataflow.unbounded_state();
        assert!(!unbounded.iter().any(|state| state.contains("OverWindow")));

        feed(&mut view, 0..180);
        let entries = view.state_entries();
        feed(&mut view, 180..540);
        assert_eq!(view.state_entries(), entries, "{functions}");
    }
}

/// With a budget of one row, a record that touched more than its own way through the frame would
/// need further pieces.
#[test]
fn a_row_in_order_costs_the_same_in_any_frame() {
    let costs = [10, 500].map(|size| {
        let functions = format!(
            "avg(x) OVER (P ORDER BY ts RANGE INTERVAL '{size} seconds' PRECEDING), \
             min(id) OVER (P ORDER BY ts ROWS {size} PRECEDING)"
        );
        let builder = Harness::builder().stream("t", COLUMNS).lateness(10_000);
        let mut view = builder.budget(1).build(&query(&functions));
        feed(&mut view, 0..600);

        view.take_writes();
        view.take_changes();
        let pieces = view.pieces;
        feed(&mut view, 600..601);
        [
            view.pieces - pieces,
            view.take_writes(),
            view.take_changes().len(),
        ]
    });
    assert_eq!(costs[0], costs[1]);
    assert_eq!(costs[0][2], 1);
}

#[test]
fn a_silent_partition_leaves_the_state_and_its_late_rows_are_rejected() {
    let sql = query("sum(n) OVER (P ORDER BY ts RANGE INTERVAL '10 seconds' PRECEDING)");
    let mut view = Harness::builder().stream("t", COLUMNS).build(&sql);
    feed(&mut view, 0..20);
    let entries = view.state_entries();

    view.insert("t", &["100,b,1,,20", "101,c,1,,20"]);
    feed(&mut view, 20..40);
    assert_eq!(view.state_entries(), entries);

    let outcome = view.try_insert("t", &["102,b,1,,25"]);
    assert!(matches!(outcome, Err(DataflowError::Late)));
}

#[test]
fn a_change_of_many_rows_is_spread_over_pieces_and_survives_restarts() {
    let mut view = Harness::builder()
        .table("t", COLUMNS)
        .budget(16)
        .restart_between_pieces()
        .build(&query("sum(n) OVER w, max(id) OVER w"));
    feed(&mut view, 1..100);

    let pieces = view.pieces;
    view.insert("t", &["0,a,1,,0"]);
    assert!(view.pieces - pieces > 6);
    view.assert_matches_batch();
}

#[test]
fn results_can_wait_for_the_watermark() {
    let sql = query("sum(n) OVER (P ORDER BY ts RANGE INTERVAL '10 seconds' PRECEDING)");
    let builder = Harness::builder().stream("t", COLUMNS).lateness(5);
    let mut view = builder.emit_on_close().build(&sql);

    view.insert("t", &["1,a,1,,103"]);
    view.insert("t", &["2,a,2,,101"]);
    view.insert("t", &["3,a,4,,110"]);
    view.advance();
    assert_eq!(view.take_changes(), ["+1,3", "+2,2"]);
}

#[test]
fn ranks_within_a_window_leave_the_state_when_it_closes() {
    let mut view = Harness::builder().stream("t", COLUMNS).build(
        "SELECT n, window_start, rank() OVER (PARTITION BY window_start ORDER BY total DESC) \
         FROM (SELECT n, window_start, sum(id) total FROM tumble(t, ts, 30) GROUP BY 1, 2)",
    );
    feed(&mut view, 0..100);
    let entries = view.state_entries();

    feed(&mut view, 100..400);
    assert_eq!(view.state_entries(), entries);
    view.assert_matches_batch();
}

#[test]
fn a_ttl_deletes_rows_that_have_no_event_time() {
    let sql = "SELECT id, rank() OVER (ORDER BY n) FROM t";
    let unbounded = Harness::builder().stream("t", COLUMNS).build(sql);
    assert_eq!(unbounded.dataflow.unbounded_state().len(), 1);

    let mut view = Harness::builder().stream("t", COLUMNS).ttl(60).build(sql);
    view.insert("t", &["1,a,1,,0"]);
    view.sleep(40);
    view.insert("t", &["2,a,2,,0"]);
    assert_eq!(view.rows(), ["1,1", "2,2"]);

    view.sleep(40);
    assert_eq!(view.rows(), ["2,1"]);
}
