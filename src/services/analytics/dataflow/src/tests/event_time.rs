//! Windows close with the watermark: late rows, `EMIT ON WINDOW CLOSE` and slices.

use crate::DataflowError;
use crate::testing::{Harness, HarnessBuilder, Random};

/// Queries whose windows close. The last column of each is the end of a row's last window.
pub(super) const WINDOWED: [&str; 13] = [
    "SELECT g, count(*), max(n), window_end FROM tumble(e, ts, 60) GROUP BY g, window_end",
    "SELECT count(DISTINCT n), window_end FROM tumble(e, ts, 60) WHERE n > 1 \
     GROUP BY window_start, window_end HAVING count(*) < 9",
    "SELECT DISTINCT g, window_end FROM tumble(e, ts, 60)",
    "SELECT g, sum(n), min(n), window_start, window_end FROM hop(e, ts, 20, 100) \
     GROUP BY g, window_start, window_end",
    "SELECT count(DISTINCT n), sum(g), window_end FROM hop(e, ts, 20, 60) GROUP BY window_end",
    "SELECT count(*), window_end FROM hop(e, ts, 40, 60) GROUP BY window_end",
    "SELECT g, count(*), window_start, window_end FROM session(e, ts, 15, g) \
     GROUP BY g, window_start, window_end",
    "SELECT id, window_start, window_end FROM session(e, ts, 15, g)",
    // The form in which the planner writes an aggregate by session.
    r##"SELECT g, window_start, sum(n), max("#session_limit"(ts, 15000000))
        FROM session(e, ts, 15, g) GROUP BY g, window_start"##,
    "SELECT id, place, window_end FROM (SELECT *, row_number() OVER \
     (PARTITION BY window_end ORDER BY n, id) AS place FROM hop(e, ts, 30, 60)) WHERE place <= 2",
    "SELECT g, c, window_end FROM (SELECT *, row_number() OVER \
     (PARTITION BY window_start ORDER BY c DESC, g) AS place FROM \
     (SELECT g, count(*) AS c, window_start, window_end FROM hop(e, ts, 20, 60) \
      GROUP BY g, window_start, window_end)) WHERE place <= 1",
    "SELECT max(c), window_end FROM tumble((SELECT window_start AS minute, count(*) AS c \
     FROM tumble(e, ts, 60) GROUP BY g, window_start), minute, 180) GROUP BY window_end",
    "SELECT count(*), window_end FROM tumble((SELECT ts FROM e WHERE n = 0 UNION ALL \
     SELECT ts + interval '5 seconds' FROM e), ts, 60) GROUP BY window_end",
];

pub(super) fn events() -> HarnessBuilder {
    Harness::builder().stream("e", "id bigint, g bigint, n bigint, ts timestamptz")
}

/// Inserts about one row every five seconds, out of order by up to `disorder` seconds. Returns the
/// greatest time and the number of late rows.
fn insert_random(view: &mut Harness, seed: u64, disorder: i64) -> (i64, usize) {
    let mut random = Random::new(seed);
    let mut greatest = 0;
    let mut late = 0;
    for id in 0..100 {
        let time = 1000 + 5 * id - random.below(disorder);
        let row = format!("{id},{},{},{time}", random.below(3), random.below(5));
        match view.try_insert("e", &[&row]) {
            Ok(()) => greatest = greatest.max(time),
            Err(DataflowError::Late) => late += 1,
            Err(error) => panic!("{error}"),
        }

        match random.below(20) {
            0 => view.restart(),
            1..6 => view.advance(),
            _ => {}
        }
    }
    view.advance();
    (greatest, late)
}

fn last_column(row: &str) -> i64 {
    row.rsplit(',').next().unwrap().parse().unwrap()
}

#[test]
fn updating_windows_match_their_batch_results() {
    for (seed, sql) in (0..).zip(WINDOWED) {
        let mut view = events().lateness(40).budget(3).build(sql);

        let (_, late) = insert_random(&mut view, seed, 40);

        assert_eq!(late, 0, "{sql}");
        assert_eq!(view.dataflow.unbounded_state(), [""; 0], "{sql}");
        assert!(view.dataflow.closing_column.is_some(), "{sql}");
        view.assert_matches_batch();
    }
}

#[test]
fn closed_windows_are_emitted_once_and_in_order_through_restarts() {
    for (seed, sql) in (0..).zip(WINDOWED) {
        let settings = events().lateness(40).emit_on_close().budget(2);
        let mut view = settings.restart_between_pieces().build(sql);

        // Only rows behind the watermark have appeared. The harness checks that none is deleted.
        let (greatest, _) = insert_random(&mut view, seed, 40);
        let mut expected = view.batch_rows();
        let is_session = sql.contains("session");
        expected.retain(|row| last_column(row) + i64::from(is_session) <= greatest - 40);
        assert!(
            view.dataflow.is_append_only && !expected.is_empty(),
            "{sql}"
        );
        assert_eq!(view.rows(), expected, "{sql}");

        // Silence closes the rest.
        view.sleep(600);
        view.assert_matches_batch();
        assert_eq!(view.state_entries(), 0, "{sql}");
        let changes = view.take_changes_in_order();
        assert!(changes.is_sorted_by_key(|row| last_column(row)), "{sql}");
        assert!(!view.dataflow.ordered_columns.is_empty(), "{sql}");
    }
}

#[test]
fn late_rows_are_absent_from_the_whole_result() {
    // A row can be late for only some hopping windows, which a batch query cannot express.
    for (seed, sql) in (0..).zip(WINDOWED).filter(|(_, sql)| !sql.contains("hop(")) {
        for settings in [events(), events().emit_on_close()] {
            let mut view = settings.lateness(5).build(sql);

            let (_, late) = insert_random(&mut view, seed, 100);
            view.sleep(600);

            assert!(late > 0, "{sql}");
            view.assert_matches_batch();
        }
    }
}

#[test]
fn alert_is_written_only_for_a_window_that_ends_quiet() {
    let mut view = events().emit_on_close().build(
        "SELECT window_start, count(*) FROM tumble(e, ts, 60) GROUP BY window_start \
         HAVING count(*) < 3",
    );

    for time in [0, 20, 40, 60, 70, 80, 120] {
        view.insert("e", &[&format!("0,0,0,{time}")]);
        view.advance();
    }
    assert!(view.take_changes().is_empty());

    // The last window ends a minute after its only record, and a restart does not delay that.
    let wake_up_us = view.dataflow.next_timer_us().unwrap();
    assert_eq!(wake_up_us / 1_000_000, Harness::START_SECONDS + 60);
    view.sleep(59);
    view.restart();
    assert!(view.take_changes().is_empty());
    view.sleep(1);
    assert_eq!(view.take_changes(), ["+120,1"]);

    // Nothing is left to do, or to write.
    view.take_writes();
    view.sleep(3600);
    assert_eq!(view.dataflow.next_timer_us(), None);
    assert_eq!(view.take_writes(), 0);
}

#[test]
fn filter_does_not_hide_the_progress_of_time() {
    let mut view = events().emit_on_close().build(
        "SELECT window_start, count(*) FROM tumble(e, ts, 60) WHERE n = 1 GROUP BY window_start",
    );

    view.insert("e", &["0,0,1,10", "0,0,0,60"]);
    view.advance();

    assert_eq!(view.rows(), ["0,1"]);
}

#[test]
fn invalid_time_in_a_filtered_row_is_not_an_error() {
    let settings = Harness::builder().stream("e", "n bigint, at text");
    let mut view = settings.emit_on_close().build(
        "SELECT window_start, count(*) FROM tumble((SELECT at::timestamptz AS ts FROM e \
         WHERE n = 1), ts, 60) GROUP BY window_start",
    );

    view.insert(
        "e",
        &[
            "1,1970-01-01T00:00:10Z",
            "0,never",
            "0,1970-01-01T00:01:00Z",
        ],
    );
    view.advance();

    assert_eq!(view.rows(), ["0,1"]);
}

#[test]
fn row_counts_in_the_hopping_windows_that_are_still_open() {
    // The first is computed from slices, and the second from copies of the rows.
    for count in ["count(*)", "count(DISTINCT id) FILTER (WHERE n = 0)"] {
        for settings in [events(), events().emit_on_close()] {
            let mut view = settings.build(&format!(
                "SELECT window_start, {count} FROM hop(e, ts, 10, 30) GROUP BY window_start"
            ));
            view.insert("e", &["1,0,0,125", "2,0,0,130"]);
            view.advance();

            view.insert("e", &["3,0,0,115"]);
            let too_late = view.try_insert("e", &["4,0,0,109"]);
            view.sleep(600);

            assert!(matches!(too_late, Err(DataflowError::Late)));
            assert_eq!(view.rows(), ["100,1", "110,3", "120,2", "130,1"]);
        }
    }
}

#[test]
fn rows_without_a_time_form_a_window_that_never_closes() {
    for window in [
        "tumble(e, ts, 10)",
        "hop(e, ts, 10, 30)",
        "session(e, ts, 5, g)",
    ] {
        let sql = format!("SELECT window_end, count(*) FROM {window} GROUP BY window_end");
        let mut view = events().build(&sql);
        view.insert("e", &["0,0,0,", "0,0,0,100", "0,0,0,500"]);
        view.advance();
        view.insert("e", &["0,0,0,", "0,0,0,501"]);
        view.assert_matches_batch();

        // Such a row would never be emitted, so it is counted as late.
        let mut view = events().emit_on_close().build(&sql);
        let outcome = view.try_insert("e", &["0,0,0,"]);
        assert!(matches!(outcome, Err(DataflowError::Late)), "{sql}");
    }
}

#[test]
fn writes_for_a_hopping_aggregate_do_not_follow_the_number_of_windows() {
    let writes = |aggregate: &str, size: i64| {
        let mut view = events().lateness(3600).build(&format!(
            "SELECT g, window_start, {aggregate} FROM hop(e, ts, 2, {size}) \
             GROUP BY g, window_start"
        ));
        view.take_writes();
        for id in 0..100 {
            view.insert("e", &[&format!("{id},{},1,{}", id % 10, 1000 + id / 20)]);
            view.advance();
        }
        view.assert_matches_batch();
        view.take_writes()
    };

    assert_eq!(writes("count(*)", 10), writes("count(*)", 100));
    assert!(writes("median(n)", 100) > 20 * writes("count(*)", 100));
}

#[test]
fn many_windows_close_in_pieces() {
    let mut view = events().emit_on_close().budget(100).build(
        "SELECT id, window_start, count(*) FROM tumble(e, ts, 60) GROUP BY id, window_start",
    );
    let rows = Vec::from_iter((0..2000).map(|id| format!("{id},0,0,5")));
    view.insert("e", &Vec::from_iter(rows.iter().map(String::as_str)));

    view.sleep(60);

    assert!((20..=22).contains(&view.pieces), "{}", view.pieces);
    view.assert_matches_batch();
}

#[test]
fn view_of_closed_windows_follows_their_order_and_not_the_clock() {
    let settings = Harness::builder().closed_windows("minutes", "minute timestamptz, n bigint");
    let mut view = settings.lateness(999).emit_on_close().build(
        "SELECT window_start, sum(n) FROM tumble(minutes, minute, 180) GROUP BY window_start",
    );

    view.insert("minutes", &["0,1", "60,2"]);
    view.sleep(86_400);
    assert!(view.rows().is_empty());

    view.insert("minutes", &["120,4", "180,8"]);
    view.advance();
    assert_eq!(view.rows(), ["0,7"]);
}

#[test]
fn rejects_waiting_for_rows_that_never_become_final() {
    for (sql, says) in [
        ("SELECT g, count(*) FROM e GROUP BY g", "could change"),
        ("SELECT ts, count(*) FROM e GROUP BY ts", "could change"),
        (
            "SELECT count(*) FROM tumble(t, ts, 60) GROUP BY window_start",
            "could change",
        ),
        ("SELECT g FROM e", "needs a window"),
    ] {
        let settings = events().table("t", "id bigint, ts timestamptz");
        let error = settings.emit_on_close().try_build(sql).err().unwrap();
        assert!(error.to_string().contains(says), "{sql}: {error}");
    }
}

#[test]
fn watermarks_pass_through_joins() {
    let queries = [
        // A window after an outer interval join.
        "SELECT window_end, count(*), count(other) FROM tumble((SELECT a.ts, b.id AS other \
         FROM e a LEFT JOIN e b ON a.g = b.n AND b.ts BETWEEN a.ts AND a.ts + interval '20 seconds'\
         ), ts, 60) GROUP BY window_end",
        // Nexmark's query 5: the keys with the most rows in each hopping window.
        "WITH counts AS (SELECT g, count(*) AS c, window_start FROM hop(e, ts, 20, 100) \
         GROUP BY g, window_start) SELECT a.g, a.c, a.window_start FROM counts a JOIN \
         (SELECT max(c) AS most, window_start FROM counts GROUP BY window_start) b \
         ON a.window_start = b.window_start AND a.c >= b.most",
    ];
    for (seed, sql) in (0..).zip(queries) {
        let mut updating = events().lateness(40).budget(3).build(sql);
        insert_random(&mut updating, seed, 40);
        updating.assert_matches_batch();
        assert_eq!(updating.dataflow.unbounded_state(), [""; 0], "{sql}");

        let mut waiting = events().lateness(40).budget(3).emit_on_close().build(sql);
        insert_random(&mut waiting, seed, 40);
        waiting.sleep(600);
        waiting.assert_matches_batch();
        assert_eq!(waiting.state_entries(), 0, "{sql}");
    }
}
