//! State stays bounded: by the watermark, or by a TTL. Otherwise the view says that it is not.

use super::event_time::{WINDOWED, events};
use crate::closing_index;
use crate::store::prefixed;
use crate::testing::Harness;

const DAY_SECONDS: i64 = 86_400;

#[test]
fn windowed_view_ends_a_month_with_the_state_that_it_had_after_a_day() {
    // Every half hour has a burst of rows with keys that never occur again.
    let insert_day = |view: &mut Harness, day: i64| {
        for hours in (0..24).step_by(12) {
            let mut rows = Vec::new();
            for burst in 0..24 {
                let time = day * DAY_SECONDS + hours * 3600 + burst * 1800;
                rows.extend([0, 7].map(|delay| format!("{time},{time},0,{}", time + delay)));
            }
            view.insert("e", &Vec::from_iter(rows.iter().map(String::as_str)));
            view.advance();
        }
    };

    for sql in WINDOWED {
        let sql = sql.replace("n > 1", "n = 0");
        for settings in [events(), events().emit_on_close()] {
            let mut view = settings.lateness(7200).build(&sql);
            insert_day(&mut view, 0);
            let after_a_day = view.state_entries();

            for day in 1..30 {
                insert_day(&mut view, day);
            }

            assert!(after_a_day > 0, "{sql}");
            assert_eq!(view.state_entries(), after_a_day, "{sql}");
            assert!(view.rows().len() > 1400, "{sql}");
        }
    }
}

#[test]
fn session_that_never_ends_keeps_only_its_recent_rows() {
    let mut view = events().build(
        r##"SELECT g, window_start, count(*), max("#session_limit"(ts, 15000000))
            FROM session(e, ts, 15, g) GROUP BY g, window_start"##,
    );

    for id in 0..300 {
        view.insert("e", &[&format!("{id},0,0,{}", 5 * id)]);
        view.advance();
    }

    assert_eq!(view.rows(), ["0,0,300,1510"]);
    assert!(view.state_entries() < 12, "{}", view.state_entries());
}

#[test]
fn final_rows_leave_the_callers_store() {
    let mut view = events().build("SELECT 1 FROM e");
    let store = &mut view.store;
    for (key, time) in [(b"r1", 10), (b"r2", 20), (b"r3", 30)] {
        store.put(key.into(), Some(vec![0])).unwrap();
        closing_index::track(store, time, key, true).unwrap();
    }

    // The first row's time moves on, as a session's end does.
    closing_index::track(store, 10, b"r1", false).unwrap();
    closing_index::track(store, 40, b"r1", true).unwrap();
    closing_index::forget(store, 30).unwrap();

    assert_eq!(store.keys(prefixed(b"r")).unwrap(), [b"r1", b"r3"]);
    let forgotten = store.get(closing_index::FORGOTTEN_KEY).unwrap();
    assert_eq!(forgotten, Some(20_i64.to_be_bytes().into()));
}

#[test]
fn ttl_deletes_idle_groups_and_everything_that_follows_from_them() {
    let mut view = events().ttl(100).budget(1).restart_between_pieces().build(
        "SELECT c, count(*) FROM (SELECT g, count(DISTINCT n) AS c FROM e GROUP BY g) GROUP BY c",
    );
    view.insert("e", &["0,1,1,", "0,1,2,", "0,2,1,"]);

    view.sleep(60);
    view.insert("e", &["0,2,5,", "0,2,6,"]);
    view.sleep(60);
    assert_eq!(view.rows(), ["3,1"]);

    // An expired key starts again from nothing.
    view.insert("e", &["0,1,1,"]);
    assert_eq!(view.rows(), ["1,1", "3,1"]);

    view.sleep(101);
    assert!(view.rows().is_empty() && view.dataflow.unbounded_state().is_empty());
    assert_eq!(view.state_entries(), 0);
}

#[test]
fn ttl_lets_distinct_repeat_a_row() {
    let mut view = events().ttl(100).build("SELECT DISTINCT g FROM e");

    for pause in [90, 90, 101, 101] {
        view.insert("e", &["0,1,1,"]);
        view.sleep(pause);
    }

    assert_eq!(view.take_changes(), ["+1", "+1"]);
    assert_eq!(view.state_entries(), 0);
}

#[test]
fn ttl_deletes_idle_partitions_of_a_top_n() {
    let mut view = events().ttl(100).budget(1).build(
        "SELECT g, id FROM (SELECT *, row_number() OVER (PARTITION BY g ORDER BY n) AS place \
         FROM e) WHERE place <= 2",
    );
    view.insert("e", &["1,1,1,", "2,1,2,", "3,1,3,", "4,2,1,"]);

    view.sleep(60);
    view.insert("e", &["5,2,2,"]);
    view.sleep(60);
    assert_eq!(view.rows(), ["2,4", "2,5"]);

    view.sleep(60);
    assert!(view.rows().is_empty());
    assert_eq!(view.state_entries(), 0);
}

#[test]
fn names_the_state_that_is_unbounded() {
    for (sql, expected) in [
        ("SELECT g FROM e WHERE n > 1", None),
        ("SELECT count(*), max(n) FROM e", None),
        ("SELECT id FROM e ORDER BY n LIMIT 5", None),
        ("SELECT n, count(*) FROM t GROUP BY n", None),
        (
            "SELECT g, count(*) FROM e GROUP BY g",
            Some("Aggregate keeps a group for each g"),
        ),
        (
            "SELECT count(DISTINCT n), sum(g) FROM e",
            Some("Aggregate keeps"),
        ),
        (
            "SELECT count(*) FROM tumble(e, ts, 60) GROUP BY window_start",
            Some("Result keeps the view's rows"),
        ),
        (
            "SELECT window_start, count(*) AS c FROM tumble(e, ts, 60) GROUP BY window_start \
             ORDER BY c LIMIT 3",
            Some("TopN keeps all its input rows"),
        ),
    ] {
        let view = events().table("t", "id bigint, n bigint").build(sql);

        let states = view.dataflow.unbounded_state();
        let explanation = view.dataflow.explain().join("\n");
        assert_eq!(
            explanation.contains("unbounded"),
            expected.is_some(),
            "{explanation}"
        );
        if let Some(start) = expected {
            assert!(states[0].starts_with(start), "{sql}: {states:?}");
        }
    }
}
