//! Queries over random changes equal their batch results.

use crate::testing::{Harness, Random};

#[test]
fn queries_over_a_table_match_their_batch_results() {
    let queries = [
        "SELECT g, n + 1 FROM t WHERE n > 2 UNION ALL SELECT g, id FROM t",
        "SELECT count(*), sum(n), min(n), count(DISTINCT g) FROM t",
        "SELECT g, count(n), max(n) FROM t GROUP BY g HAVING count(*) > 1",
        "SELECT DISTINCT g, n FROM t",
        "SELECT id, n FROM t ORDER BY n DESC, id LIMIT 3 OFFSET 1",
        "SELECT * FROM (SELECT g, id, row_number() OVER (PARTITION BY g ORDER BY n, id) AS place \
         FROM t) WHERE place <= 2",
        "SELECT id, unnest([n, id]) FROM t",
        "SELECT g, window_start, count(*) FROM tumble(t, ts, 10) GROUP BY g, window_start",
        "SELECT g, window_end, sum(n) FROM hop(t, ts, 10, 30) GROUP BY g, window_end",
        "SELECT id, window_start, window_end FROM session(t, ts, 8, g)",
        "SELECT id, window_start FROM session(t, ts, 8, g)",
    ];
    for (seed, sql) in (0..).zip(queries) {
        let mut random = Random::new(seed);
        let mut view = Harness::builder()
            .table("t", "id bigint, g bigint, n bigint, ts timestamptz")
            .build(sql);

        for round in 1..=60 {
            let mut rows = Vec::new();
            for _ in 0..=random.below(3) {
                let [id, g, n] = [20, 2, 6].map(|limit| random.below(limit));
                let time = Some(random.below(90)).filter(|time| *time < 85);
                let time = time.map_or(String::new(), |time| time.to_string());
                rows.push(format!("{id},{g},{n},{time}"));
            }
            view.insert("t", &Vec::from_iter(rows.iter().map(String::as_str)));
            view.delete("t", &random.below(20).to_string());

            if round % 15 == 0 {
                view.restart();
                view.assert_matches_batch();
            }
        }
    }
}
