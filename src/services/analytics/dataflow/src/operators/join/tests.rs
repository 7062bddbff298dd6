//! Tests of the joins, of subqueries, and of updates that take several steps.

use datafusion::logical_expr::{LogicalPlan, col};
use datafusion::prelude::SessionContext;

use crate::testing::{Harness, HarnessBuilder, Random, block_on};
use crate::{AsOfTimes, DataflowError, TemporalJoin, Version, failed_rows};

const COLUMNS: &str = "id bigint, k bigint, n bigint, ts timestamptz";
const WITHIN_TEN_SECONDS: &str = "l.k = r.k AND r.ts BETWEEN l.ts AND l.ts + interval '10 seconds'";

fn streams() -> HarnessBuilder {
    Harness::builder().stream("l", COLUMNS).stream("r", COLUMNS)
}

fn tables() -> HarnessBuilder {
    Harness::builder().table("l", COLUMNS).table("r", COLUMNS)
}

fn stream_and_table() -> HarnessBuilder {
    Harness::builder().stream("l", COLUMNS).table("r", COLUMNS)
}

fn insert_all(view: &mut Harness, topic: &str, rows: impl IntoIterator<Item = String>) {
    let rows = Vec::from_iter(rows);
    view.insert(topic, &Vec::from_iter(rows.iter().map(String::as_str)));
}

/// Returns a number below `limit` as text, or now and then a null.
fn value_or_null(random: &mut Random, limit: i64) -> String {
    if random.below(8) == 0 {
        String::new()
    } else {
        random.below(limit).to_string()
    }
}

fn random_row(random: &mut Random, id: i64, time: i64) -> String {
    let key = value_or_null(random, 3);
    let number = value_or_null(random, 8);
    format!("{id},{key},{number},{time}")
}

/// Changes two tables at random, and calls `check` now and then.
fn change_tables(view: &mut Harness, seed: u64, check: impl Fn(&Harness)) {
    let mut random = Random::new(seed);
    for round in 1..=48 {
        let topic = ["l", "r"][random.below(2) as usize];
        let mut rows = Vec::new();
        for _ in 0..=random.below(3) {
            let id = random.below(24);
            let time = random.below(30);
            rows.push(random_row(&mut random, id, time));
        }
        insert_all(view, topic, rows);
        view.delete(topic, &random.below(24).to_string());

        if round % 12 == 0 {
            check(view);
        }
    }
}

/// Checks that a query over two changing tables equals its batch result, although every large
/// update is interrupted by restarts, and that no state outlives the rows.
fn assert_follows_tables(sql: &str) {
    let mut view = tables().budget(1).restart_between_pieces().build(sql);
    let initial_entries = view.state_entries();
    change_tables(&mut view, sql.len() as u64, Harness::assert_matches_batch);

    for id in 0..24 {
        view.delete("r", &id.to_string());
    }
    view.assert_matches_batch();
    for id in 0..24 {
        view.delete("l", &id.to_string());
    }

    // The source of a table keeps each tombstone.
    let scans = view.dataflow.scanned_topics.len();
    assert!(
        view.state_entries() <= initial_entries + 24 * scans + 1,
        "{sql}"
    );
}

#[test]
fn joins_of_every_type_match_their_batch_results() {
    for join in ["JOIN", "LEFT JOIN", "RIGHT JOIN", "FULL JOIN"] {
        for condition in ["l.k = r.id", "l.k = r.k AND l.n <= r.n", WITHIN_TEN_SECONDS] {
            assert_follows_tables(&format!(
                "SELECT l.id, r.id, r.n FROM l {join} r ON {condition}"
            ));
        }
        assert_follows_tables(&format!("SELECT l.n, r.n FROM l {join} r ON l.k = r.k"));
        assert_follows_tables(&format!(
            "SELECT a.id, b.id FROM l a {join} l b ON a.k = b.k"
        ));
    }
    assert_follows_tables("SELECT l.id, r.id FROM l JOIN r ON l.n < r.n");
    assert_follows_tables(
        "SELECT a.id, b.n, c.n FROM l a JOIN r b ON a.k = b.k JOIN l c ON b.k = c.id",
    );
}

#[test]
fn subqueries_match_their_batch_results() {
    for condition in [
        "EXISTS (SELECT 1 FROM r WHERE r.k = l.k)",
        "NOT EXISTS (SELECT 1 FROM r WHERE r.k = l.k AND r.n > l.n)",
        "n = 1 OR EXISTS (SELECT 1 FROM r WHERE r.n = l.n)",
        "n = 1 OR NOT EXISTS (SELECT 1 FROM r WHERE r.n = 7 LIMIT 1)",
        "n IN (SELECT n FROM r WHERE k = 1)",
        "n NOT IN (SELECT n FROM r WHERE k = 1)",
        "n > (SELECT avg(n) FROM r)",
        "n >= (SELECT min(n) + 2 FROM r) AND k <> 1",
        "(SELECT max(n) FROM r WHERE k = 1) > n",
        "n <= (SELECT min(n) FROM l) + (SELECT count(*) FROM r WHERE k = 0)",
        "n = (SELECT max(n) FROM l)",
        "n <> (SELECT n FROM r WHERE id = 3) OR k = 0",
        "n < (SELECT count(*) FROM r WHERE r.k = l.k)",
    ] {
        assert_follows_tables(&format!("SELECT id, n FROM l WHERE {condition}"));
    }
    for sql in [
        "SELECT id, n - (SELECT n FROM r ORDER BY id LIMIT 1) FROM l",
        "SELECT id, (SELECT max(n) FROM r WHERE r.k = l.k) FROM l",
        "SELECT k, sum(n * (SELECT max(n) FROM r)) FROM l GROUP BY k",
        "SELECT k FROM l GROUP BY k HAVING count(*) > (SELECT count(*) / 4 FROM l)",
    ] {
        assert_follows_tables(sql);
    }
}

#[test]
fn not_in_follows_the_rules_for_nulls() {
    let mut view = tables().build("SELECT id FROM l WHERE n NOT IN (SELECT n FROM r)");
    view.insert("l", &["1,,1", "2,,2", "3,,"]);
    assert_eq!(view.rows(), ["1", "2", "3"]);

    view.insert("r", &["1,,1"]);
    assert_eq!(view.rows(), ["2"]);

    view.insert("r", &["2,,"]);
    assert!(view.rows().is_empty());

    view.delete("r", "2");
    assert_eq!(view.rows(), ["2"]);
}

#[test]
fn subquery_with_several_rows_fails_until_one_is_left() {
    let mut view = tables().build("SELECT id, (SELECT n FROM r) FROM l");
    view.insert("l", &["1"]);
    assert_eq!(view.rows(), ["1,"]);

    view.insert("r", &["1,,5", "2,,5"]);
    let (_, message) = failed_rows(&view.store).unwrap().unwrap();
    assert!(message.contains("more than one row"), "{message}");

    view.delete("r", "1");
    assert_eq!(failed_rows(&view.store).unwrap(), None);
    assert_eq!(view.rows(), ["1,5"]);
}

#[test]
fn pair_whose_condition_fails_is_counted_until_it_is_gone() {
    let sql = "SELECT l.id FROM l JOIN r ON l.k = r.id AND 10 / (l.n - r.n) < 100";
    let mut view = tables().budget(1).build(sql);
    insert_all(&mut view, "l", (0..40).map(|id| format!("{id},1,{id}")));

    // The failure is in a later step than the record, which can no longer be rejected.
    view.insert("r", &["1,,39"]);
    assert_eq!(view.rows().len(), 39);
    assert_eq!(failed_rows(&view.store).unwrap().unwrap().0, 1);

    view.insert("r", &["1,,50"]);
    assert_eq!(failed_rows(&view.store).unwrap(), None);
    view.assert_matches_batch();
}

#[test]
fn steps_of_a_large_update_do_not_grow_with_it() {
    for sql in [
        "SELECT l.id, r.n FROM l LEFT JOIN r ON l.k = r.id",
        "SELECT r.n FROM l JOIN r ON l.k = r.id",
        "SELECT id FROM l WHERE NOT EXISTS (SELECT 1 FROM r WHERE r.n = l.k)",
        "SELECT id FROM l WHERE k NOT IN (SELECT n FROM r)",
        "SELECT id FROM l WHERE k < (SELECT max(n) FROM r)",
        "SELECT id, (SELECT max(n) FROM r) FROM l",
    ] {
        let largest_step = |rows: i64| {
            let mut view = tables().budget(4).build(sql);
            view.insert("r", &["1,,1"]);
            insert_all(&mut view, "l", (0..rows).map(|id| format!("{id},1")));

            view.largest_step = 0;
            view.insert("r", &["1,,2"]);
            view.assert_matches_batch();
            view.largest_step
        };
        assert_eq!(largest_step(200), largest_step(1000), "{sql}");
    }
}

#[test]
fn record_with_a_large_array_takes_several_steps() {
    let mut view = streams()
        .budget(1)
        .restart_between_pieces()
        .build("SELECT unnest(range(n)) FROM l");
    view.insert("l", &["1,,100"]);
    view.assert_matches_batch();
    assert_eq!((view.largest_step, view.state_entries()), (16, 0));
}

#[test]
fn change_of_a_subquery_visits_only_the_rows_that_it_affects() {
    for sql in [
        "SELECT id FROM l WHERE n > (SELECT max(n) FROM r)",
        "SELECT id FROM l WHERE n NOT IN (SELECT n FROM r)",
    ] {
        let mut view = stream_and_table().budget(4).build(sql);
        view.insert("r", &["1,,10"]);
        insert_all(&mut view, "l", (0..1000).map(|id| format!("{id},,{id}")));

        // A visit of all rows would need many pieces of work.
        view.pieces = 0;
        view.insert("r", &["2,,12"]);
        view.assert_matches_batch();
        assert_eq!(view.pieces, 0, "{sql}");
    }
}

/// Sends rows to both streams whose times are out of order by less than 5 seconds.
fn send_streams(view: &mut Harness, seconds: std::ops::Range<i64>) {
    let mut random = Random::new(seconds.start.unsigned_abs());
    for second in seconds {
        for topic in ["l", "r"] {
            let time = second + random.below(5);
            view.insert(topic, &[&random_row(&mut random, second, time)]);
        }
        view.advance();
    }
}

/// Moves the watermark past all rows, with rows that the queries filter out.
fn end_streams(view: &mut Harness) {
    for topic in ["l", "r", "l", "r"] {
        view.insert(topic, &["-1,9,,1000"]);
    }
    view.advance();
}

#[test]
fn interval_joins_that_wait_emit_only_final_rows() {
    let left = "(SELECT * FROM l WHERE id >= 0) l";
    let right = "(SELECT * FROM r WHERE id >= 0) r";
    let condition = format!("{WITHIN_TEN_SECONDS} AND l.n < r.n");
    let exists = format!("EXISTS (SELECT 1 FROM r WHERE {condition})");
    for sql in [
        format!("SELECT l.id, r.id FROM {left} LEFT JOIN {right} ON {condition}"),
        format!("SELECT l.id, r.id FROM {left} RIGHT JOIN {right} ON {condition}"),
        format!("SELECT l.id, r.id FROM {left} FULL JOIN {right} ON {condition}"),
        format!("SELECT id FROM {left} WHERE {exists}"),
        format!("SELECT id FROM {left} WHERE NOT {exists}"),
        format!("SELECT id FROM {left} WHERE n = 7 OR NOT {exists}"),
    ] {
        let builder = streams().lateness(5).budget(1).restart_between_pieces();
        let mut view = builder.emit_on_close().build(&sql);
        assert!(view.dataflow.is_append_only);

        send_streams(&mut view, 0..40);
        end_streams(&mut view);
        view.assert_matches_batch();
    }
}

#[test]
fn unpaid_order_is_reported_when_its_time_is_up() {
    let sql = format!("SELECT l.id FROM l LEFT JOIN r ON {WITHIN_TEN_SECONDS} WHERE r.id IS NULL");
    let mut view = streams().emit_on_close().build(&sql);
    view.insert("l", &["1,1,,100", "2,2,,100", "3,3,,110"]);
    view.insert("r", &["0,0,,110"]);
    view.advance();

    // A payment at the very end of the interval is still in time.
    view.insert("r", &["1,1,,110"]);
    assert!(view.take_changes().is_empty());

    view.insert("l", &["4,4,,111"]);
    view.insert("r", &["0,0,,111"]);
    view.advance();
    assert_eq!(view.take_changes(), ["+2"]);

    let late = view.try_insert("r", &["2,2,,109"]);
    assert!(matches!(late, Err(DataflowError::Late)));
}

#[test]
fn windows_before_and_after_a_join_leave_the_state() {
    let counts = |topic: &str| {
        format!("SELECT window_start, count(*) n FROM tumble({topic}, ts, 10) GROUP BY 1")
    };
    let pairs = format!("(SELECT l.ts FROM l LEFT JOIN r ON {WITHIN_TEN_SECONDS})");
    for sql in [
        counts(&pairs),
        format!(
            "SELECT a.window_start, a.n, b.n FROM ({}) a JOIN ({}) b USING (window_start)",
            counts("l"),
            counts("r")
        ),
    ] {
        let mut view = streams().lateness(5).build(&sql);
        assert!(view.dataflow.unbounded_state().is_empty(), "{sql}");

        send_streams(&mut view, 0..50);
        let early_entries = view.state_entries();
        send_streams(&mut view, 50..250);
        view.assert_matches_batch();
        assert!(view.state_entries() < 2 * early_entries, "{sql}");
    }
}

#[test]
fn ttl_removes_the_rows_of_streams() {
    // An append-only result stays, and any other loses the results of the expired rows.
    for (sql, remaining) in [
        ("SELECT l.id FROM l JOIN r ON l.k = r.k", &["1"][..]),
        ("SELECT l.id FROM l LEFT JOIN r ON l.k = r.k", &[]),
        ("SELECT id FROM l WHERE k >= (SELECT max(k) FROM r)", &[]),
    ] {
        let mut view = streams().ttl(60).build(sql);
        view.insert("r", &["1,1"]);
        view.insert("l", &["1,1"]);
        view.sleep(30);
        assert_eq!(view.rows(), ["1"]);

        view.sleep(31);
        assert_eq!(view.rows(), remaining, "{sql}");
        assert!(view.state_entries() <= 2, "{sql}");
    }
}

/// Plans `sql`, which selects from one join, with that join as a temporal join.
fn temporal_plan(context: &SessionContext, sql: &str, version: &Version) -> LogicalPlan {
    use datafusion::common::tree_node::{Transformed, TreeNode as _};

    let state = context.state();
    let plan = block_on(state.create_logical_plan(sql)).unwrap();
    let replaced = plan.transform_up(|node| {
        let LogicalPlan::Join(mut join) = node else {
            return Ok(Transformed::no(node));
        };
        join.on = vec![(col("l.k"), col("r.k"))];
        join.filter = None;
        Ok(Transformed::yes(TemporalJoin::plan(join, version.clone())))
    });
    state.optimize(&replaced.unwrap().data).unwrap()
}

fn as_of(builder: HarnessBuilder, is_strict: bool) -> Harness {
    let version = Version::AsOf(Box::new(AsOfTimes {
        left: col("l.ts"),
        right: col("r.ts"),
        is_strict,
        tie_breaker: Some(col("r.id")),
    }));
    let sql = "SELECT l.id, r.id FROM l LEFT JOIN r ON l.k = r.k WHERE l.id >= 0";
    builder.build_plan(|context| temporal_plan(context, sql, &version))
}

/// Returns a view that computes the same as [`as_of`] in plain SQL, from a copy of the input.
fn as_of_model(builder: HarnessBuilder, is_strict: bool) -> Harness {
    let comparison = if is_strict { ">" } else { ">=" };
    builder.build(&format!(
        "SELECT l_id, r_id FROM (
            SELECT l.id l_id, r.id r_id,
                row_number() OVER (PARTITION BY l.id ORDER BY r.ts DESC, r.id DESC) place
            FROM l LEFT JOIN r ON l.k = r.k AND l.ts {comparison} r.ts WHERE l.id >= 0)
        WHERE place = 1"
    ))
}

#[test]
fn as_of_join_of_changing_tables_matches_plain_sql() {
    for is_strict in [false, true] {
        let mut view = as_of(tables().budget(1).restart_between_pieces(), is_strict);
        let mut model = as_of_model(tables(), is_strict);
        for seed in 0..3 {
            change_tables(&mut view, seed, |_| {});
            change_tables(&mut model, seed, |_| {});
            assert_eq!(view.rows(), model.batch_rows());
        }
        assert!(view.pieces > 0);
    }
}

#[test]
fn as_of_join_of_streams_keeps_one_old_version_of_each_key() {
    for (is_strict, waits) in [(false, false), (true, false), (false, true), (true, true)] {
        let mut builder = streams().lateness(5).budget(1);
        if waits {
            builder = builder.emit_on_close();
        }
        let mut view = as_of(builder, is_strict);
        let mut model = as_of_model(streams(), is_strict);
        assert_eq!(view.dataflow.is_append_only, waits);

        for harness in [&mut view, &mut model] {
            send_streams(harness, 0..60);
            end_streams(harness);
        }
        assert_eq!(view.rows(), model.batch_rows());

        // There are three keys. Each side also has its last row, with a timer.
        assert_eq!(view.state_entries(), 3 + 4);
    }
}

#[test]
fn late_version_becomes_current_unless_a_newer_one_is() {
    let mut view = as_of(streams(), false);
    view.insert("r", &["10,1,,100", "0,0,,500"]);
    view.insert("l", &["1,1,,400", "2,1,,500"]);
    view.advance();
    view.take_changes();

    // The first order is final, and the second is not.
    view.insert("r", &["20,1,,300"]);
    assert_eq!(view.take_changes(), ["+2,20", "-2,10"]);

    view.insert("r", &["30,1,,200"]);
    view.insert("l", &["3,1,,900"]);
    assert_eq!(view.take_changes(), ["+3,20"]);

    // An order behind the watermark is late only if its version has been removed.
    view.insert("l", &["4,1,,350"]);
    assert_eq!(view.take_changes(), ["+4,20"]);
    let late = view.try_insert("l", &["5,1,,250"]);
    assert!(matches!(late, Err(DataflowError::Late)));
}

#[test]
fn lookup_join_stores_no_left_rows_and_never_corrects() {
    let sql = "SELECT l.id, r.n FROM l LEFT JOIN r ON l.k = r.k";
    let builder = stream_and_table().budget(1).restart_between_pieces();
    let mut view = builder.build_plan(|context| temporal_plan(context, sql, &Version::Current));
    assert!(view.dataflow.is_append_only);
    assert_eq!(Vec::from_iter(&view.dataflow.roles.tables), ["r"]);

    view.insert("l", &["1,1"]);
    view.insert("r", &["1,1,10"]);
    view.insert("l", &["2,1"]);
    view.insert("r", &["1,1,20"]);
    view.insert("l", &["3,1", "4,"]);
    assert_eq!(view.take_changes(), ["+1,", "+2,10", "+3,20", "+4,"]);

    insert_all(&mut view, "r", (100..150).map(|id| format!("{id},2,{id}")));
    let table_entries = view.state_entries();
    view.insert("l", &["5,2"]);
    assert_eq!(view.take_changes().len(), 50);
    assert_eq!(view.state_entries(), table_entries);
}
