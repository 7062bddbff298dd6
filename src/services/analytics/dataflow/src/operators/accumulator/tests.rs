//! Aggregates and grouping sets over rows that change, compared with DataFusion's batch results.

use crate::testing::{Harness, Random};

const COLUMNS: &str = "id bigint, g text, n bigint, x double";

fn assert_follows_changes(sql: &str) {
    let mut random = Random::new(1);
    let mut view = Harness::builder().table("t", COLUMNS).build(sql);
    for round in 0..120 {
        let group = ["a", "b", ""][random.below(3) as usize];
        let number = ["1", "2", "4", ""][random.below(4) as usize];
        let float = random.below(20) as f64 / 4.0;
        let row = format!("{},{group},{number},{float}", random.below(30));
        view.insert("t", &[&row]);
        view.delete("t", &random.below(60).to_string());

        if round % 10 == 9 {
            view.advance();
            view.restart();
            assert_eq!(view.rows(), view.batch_rows(), "{sql}");
        }
    }
}

#[test]
fn percentiles_follow_inserts_and_deletes() {
    assert_follows_changes(
        "SELECT g, median(x), median(n), median(id::decimal(9, 2)), percentile_cont(x, 0.9), \
         percentile_cont(n, 0.3, true), percentile_disc(n, 0.5), percentile_disc(id, 0.5, true), \
         percentile_disc(g, 0), percentile_cont(x, 1) FILTER (WHERE n > 1) FROM t GROUP BY g",
    );
}

#[test]
fn variances_follow_inserts_and_deletes() {
    // DataFusion's results have rounding errors. The factor keeps them away from decimal ties.
    assert_follows_changes(
        "SELECT g, round(pi() * var_pop(x), 7), round(pi() * var_samp(x), 7), \
         round(pi() * stddev(n), 7), round(pi() * stddev_pop(x), 7), \
         count(DISTINCT x), min(x), last_value(n ORDER BY id) \
         FROM t GROUP BY g",
    );
}

#[test]
fn an_approximate_percentile_of_a_table_is_exact() {
    let mut view = Harness::builder().table("t", COLUMNS).build(
        "SELECT approx_percentile_cont(0.25) WITHIN GROUP (ORDER BY x DESC), approx_median(x) FROM t",
    );
    view.insert("t", &["1,,,0.5", "2,,,2.5", "3,,,4.5", "4,,,100"]);
    view.delete("t", "4");
    assert_eq!(view.rows(), ["3.5,2.5"]);
}

/// A function that read its whole group would exceed the limit on the rows of one step here.
#[test]
fn a_percentile_does_not_read_its_group() {
    let copies = Vec::from_iter((0..1500).map(|number| number.to_string())).join(", ");
    let mut view = Harness::builder().table("t", COLUMNS).build(&format!(
        "SELECT median(x + copy) FROM (SELECT x, unnest([{copies}]) % 2 AS copy FROM t)"
    ));
    for chunk in 0..7 {
        let rows = Vec::from_iter((0..100).map(|row| format!("{},,,{chunk}", 100 * chunk + row)));
        view.insert("t", &Vec::from_iter(rows.iter().map(String::as_str)));
    }
    assert_eq!(view.rows(), ["3.5"]);
}

#[test]
fn grouping_sets_follow_inserts_and_deletes() {
    for groups in [
        "ROLLUP (g, n)",
        "CUBE (g, n)",
        "g, ROLLUP (n)",
        "GROUPING SETS ((g), (n, g), (g), ())",
    ] {
        assert_follows_changes(&format!(
            "SELECT g, n, grouping(g, n), grouping(n), sum(x), count(DISTINCT x) FROM t \
             GROUP BY {groups}"
        ));
    }
}

#[test]
fn the_grand_total_of_no_rows_has_a_row() {
    let mut view = Harness::builder()
        .table("t", COLUMNS)
        .build("SELECT g, count(*) FROM t GROUP BY ROLLUP (g)");
    assert_eq!(view.rows(), [",0"]);

    view.insert("t", &["1,a,,"]);
    assert_eq!(view.rows(), [",1", "a,1"]);
    view.delete("t", "1");
    assert_eq!(view.rows(), [",0"]);
}

#[test]
fn a_rollup_within_windows_closes_with_them() {
    let mut view = Harness::builder()
        .stream("t", "g text, ts timestamptz")
        .emit_on_close()
        .build("SELECT window_start, g, count(*) FROM tumble(t, ts, 10) GROUP BY window_start, ROLLUP (g)");
    view.insert("t", &["a,1", "b,2", "a,11"]);
    view.advance();
    assert_eq!(view.rows(), ["0,,2", "0,a,1", "0,b,1"]);
}
