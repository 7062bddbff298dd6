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
