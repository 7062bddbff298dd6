//! One dataflow continues with the state of another.

use crate::testing::Harness;
use crate::{Changes, Namespace, StateStore};

fn build(x_type: &str, sql: &str) -> Harness {
    let columns = format!("id bigint, g text, x {x_type}, ts timestamptz");
    Harness::builder().table("t", &columns).budget(2).build(sql)
}

#[test]
fn state_of_integers_serves_doubles() {
    for sql in [
        "SELECT g, sum(x), avg(x), min(x), max(x), count(DISTINCT x) FROM t GROUP BY g",
        "SELECT x, count(*) FROM t GROUP BY x",
        "SELECT id, x FROM t ORDER BY x DESC, id LIMIT 2",
        "SELECT l.id, r.id FROM t l JOIN t r ON l.x = r.x",
    ] {
        let mut narrow = build("bigint", sql);
        let mut wide = build("double", sql);
        assert!(wide.dataflow.can_continue(&narrow.dataflow), "{sql}");
        assert!(!narrow.dataflow.can_continue(&wide.dataflow), "{sql}");

        // The wide view sees the same records, and then swaps its state for the narrow one's.
        for view in [&mut narrow, &mut wide] {
            view.insert("t", &["1,a,10,0", "2,a,-3,0", "3,b,10,0", "4,b,,0"]);
            view.advance();
        }
        wide.store = narrow.store;
        wide.restart();

        wide.insert("t", &["5,a,10.5,0", "2,a,10,0", "6,b,-0.25,0"]);
        wide.delete("t", "1");
        wide.assert_matches_batch();
    }
}

#[test]
fn another_tail_replays_the_groups_of_an_aggregate() {
    let mut old = build(
        "bigint",
        "SELECT g, sum(x) FROM t GROUP BY g HAVING sum(x) > 100",
    );
    old.insert(
        "t",
        &["1,a,1,0", "2,b,2,0", "3,c,3,0", "4,d,4,0", "5,e,200,0"],
    );
    old.advance();

    let other = build("bigint", "SELECT g, max(x), min(x) FROM t GROUP BY g");
    assert!(!other.dataflow.can_replay(&old.dataflow));
    let sql = "SELECT g, 2 * sum(x) FROM t GROUP BY g HAVING sum(x) > 1";
    let mut new = build("bigint", sql).dataflow;
    assert!(new.can_replay(&old.dataflow));

    let own = Namespace(1);
    let rest = new.copy_state(&mut old.store, Namespace::default(), own, &[]);
    assert_eq!(rest.unwrap(), None);

    let mut weights = Vec::new();
    let mut emit = |_: &mut StateStore, changes: Changes| {
        weights.extend(changes.weights);
        Ok(())
    };
    old.store.within(own, |store| {
        new.start(store, 0, &mut emit).unwrap();
        new.start_replay();
        while new.has_work() {
            new.work(store, &mut emit).unwrap();
        }
    });
    assert_eq!(weights, [1; 4]);
}

/// Returns whether the plan of `new_sql` accepts the state that the plan of `old_sql` has written.
/// The two queries stand for what two versions of the planner make of one query.
fn accepts_state(old_sql: &str, new_sql: &str) -> bool {
    let old = build("bigint", old_sql);
    let new = build("bigint", new_sql).dataflow;
    assert_ne!(old.dataflow.layout(), new.layout(), "{new_sql}");
    new.can_start_with(&old.dataflow.stored_layout(), &old.store)
        .unwrap()
}

#[test]
fn state_survives_other_column_names_and_another_tail() {
    let old_sql = "SELECT g, count(*), sum(x * 2), max(x) FROM t GROUP BY g";
    let new_sql = "SELECT g, count(1), sum(u.x * 2), max(u.x) FROM t u GROUP BY g";
    assert!(accepts_state(old_sql, new_sql));

    let mut old = build("bigint", old_sql);
    let mut new = build("bigint", new_sql);
    for view in [&mut old, &mut new] {
        view.insert("t", &["1,a,10,0", "2,a,-3,0", "3,b,10,0"]);
        view.advance();
    }
    new.store = old.store;
    new.restart();

    new.insert("t", &["4,a,7,0"]);
    new.delete("t", "1");
    new.assert_matches_batch();
}

#[test]
fn state_is_rejected_if_columns_of_one_type_mean_something_else() {
    let old_sql = "SELECT g, sum(x), sum(id) FROM t GROUP BY g";
    for new_sql in [
        "SELECT g, sum(id), sum(x) FROM t GROUP BY g",
        "SELECT g, sum(x * 2), sum(id) FROM t GROUP BY g",
        "SELECT g, sum(x), sum(id) FROM t WHERE x > 0 GROUP BY g",
    ] {
        assert!(!accepts_state(old_sql, new_sql), "{new_sql}");
    }
}

/// If this fails after an update of DataFusion, released views would have to read their input
/// again. Make the description ignore the difference.
#[test]
fn stored_layout_does_not_change() {
    let sql = "SELECT l.g, count(*), sum(l.x * 2), min(r.ts) FROM t l JOIN t r ON l.x = r.id \
               GROUP BY l.g";
    let layout = build("bigint", sql).dataflow.stored_layout();
    let stored = format!("{layout:?}");
    assert_eq!(stored, include_str!("stored_layout.txt").trim_end());
}
