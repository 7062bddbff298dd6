//! Tests of the UI's state and drawing, on ratatui's `TestBackend`.

use std::time::Duration;

use ratatui::Terminal;
use ratatui::backend::TestBackend;
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use serde_json::{Value, json};
use tailwater_security::escape::is_unsafe;

use super::app::{App, HISTORY, Update};
use super::render::render;
use super::views::{Sample, Totals, View, merge_replicas, topic_rows};
use crate::nodes::Partial;

const NOW: Duration = Duration::from_secs(60);

fn sample(second: u64) -> Update {
    let partition = |index: u64| {
        let mut row = vec![json!(format!("orders-{index}")), json!(0), json!(index % 7)];
        row.resize(View::Partition.columns().len(), json!(index));
        row
    };
    Update::Sample(Ok(Sample {
        totals: Totals {
            brokers: 1,
            records_per_s: 1200,
            bytes_in_per_s: second << 15,
            bytes_out_per_s: 4096,
            requests_per_s: 300,
            p50_us: Some(400),
            p99_us: Some(2500),
            is_unoptimized: false,
        },
        missing: Vec::new(),
        topics: Vec::new(),
        partitions: (0..100).map(partition).collect(),
    }))
}

fn complete<T>(found: Vec<T>) -> Partial<T> {
    Partial {
        found,
        missing: Vec::new(),
    }
}

/// Returns a UI that has been running for a minute.
fn app(view: Option<View>) -> App {
    let mut app = App::new("broker:9644".to_owned(), "Produce".to_owned(), view);
    for second in 0..=NOW.as_secs() {
        app.handle_update(sample(second), Duration::from_secs(second));
    }
    let shard = json!([
        1,
        0,
        8,
        42,
        300,
        400,
        2500,
        1_500_000,
        "wal_fsync",
        0,
        0,
        null
    ]);
    let rows = vec![shard.as_array().unwrap().clone()];
    app.handle_update(Update::Rows(View::Shard, Ok(complete(rows))), NOW);
    app
}

fn screen(app: &mut App, (width, height): (u16, u16), now: Duration) -> String {
    let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
    terminal.draw(|frame| render(frame, app, now)).unwrap();
    let buffer = terminal.backend().buffer();
    let line = |y| {
        (0..width)
            .map(|x| buffer[(x, y)].symbol())
            .collect::<String>()
    };
    (0..height).map(line).collect::<Vec<_>>().join("\n")
}

fn press(app: &mut App, code: KeyCode) {
    app.handle_key(KeyEvent::from(code), NOW);
}

#[track_caller]
fn assert_shows(screen: &str, texts: &[&str]) {
    for text in texts {
        assert!(screen.contains(text), "no `{text}` in\n{screen}");
    }
}

#[test]
fn overview_shows_totals_charts_and_shards() {
    let screen = screen(&mut app(None), (100, 24), NOW);
    assert_shows(
        &screen,
        &[
            "broker:9644",
            "in 1.9 MiB/s",
            "records 1200/s",
            "p99 2.5 ms",
        ],
    );
    assert_shows(
        &screen,
        &[
            "Throughput",
            "2.0 MiB/s",
            "Produce latency",
            "4.0 ms",
            "-120s",
        ],
    );
    assert_shows(&screen, &["42%", "400 µs", "1.5 s", "wal_fsync", "q quit"]);
    assert!(
        screen.contains(|c| ('\u{2801}'..='\u{28ff}').contains(&c)),
        "no line in\n{screen}"
    );
}

#[test]
fn table_scrolls_and_sorts() {
    let mut app = app(Some(View::Partition));
    let mut after = |codes: &[KeyCode]| {
        for code in codes {
            press(&mut app, *code);
        }
        let screen = screen(&mut app, (120, 17), NOW);
        let first = screen
            .split_whitespace()
            .find(|word| word.starts_with("orders-"));
        first.unwrap().to_owned()
    };
    assert_eq!(after(&[KeyCode::Up]), "orders-0");
    assert_eq!(after(&[KeyCode::Down, KeyCode::PageDown]), "orders-11");
    assert_eq!(after(&[KeyCode::End, KeyCode::Down]), "orders-90");
    assert_eq!(
        after(&[KeyCode::Char('s'), KeyCode::Down, KeyCode::Down]),
        "orders-2"
    );
    assert_eq!(after(&[KeyCode::Char('r')]), "orders-99");
    assert_eq!(
        after(&[KeyCode::Char('s'), KeyCode::Char('s')]),
        "orders-97"
    );
}

#[test]
fn narrow_window_shows_the_sort_column() {
    let mut app = app(Some(View::Partition));
    assert!(!screen(&mut app, (40, 12), NOW).contains("MAX"));
    press(&mut app, KeyCode::Char('<'));
    assert_shows(
        &screen(&mut app, (40, 12), NOW),
        &["PARTITION", "MAX▼", "99 µs"],
    );
}

#[test]
fn keys_select_tabs_open_help_and_quit() {
    let mut app = app(None);
    press(&mut app, KeyCode::Left);
    assert_eq!(app.view(), View::Move);
    press(&mut app, KeyCode::Char('4'));
    assert_shows(&screen(&mut app, (80, 24), NOW), &["Nothing to show"]);
    press(&mut app, KeyCode::Char('?'));
    assert_shows(
        &screen(&mut app, (80, 24), NOW),
        &["reverse the order", "topic name"],
    );
    press(&mut app, KeyCode::Tab);
    assert!(!app.shows_help && app.view() == View::Topic && !app.should_quit);
    app.handle_key(
        KeyEvent::new(KeyCode::Char('c'), KeyModifiers::CONTROL),
        NOW,
    );
    assert!(app.should_quit);
}

#[test]
fn every_window_size_is_drawn() {
    let mut app = app(None);
    for width in [0, 1, 29, 30, 70, 200] {
        for height in [0, 1, 7, 8, 17, 18] {
            for key in ['1', '5', '?', 'x'] {
                press(&mut app, KeyCode::Char(key));
                screen(&mut app, (width, height), NOW);
            }
        }
    }
    assert_shows(&screen(&mut app, (29, 24), NOW), &["too small"]);
    assert_shows(&screen(&mut app, (30, 8), NOW), &["orders-0"]);
}

#[test]
fn lost_broker_is_reported_until_it_responds_again() {
    let mut app = app(Some(View::Partition));
    let later = NOW + Duration::from_secs(9);
    assert_shows(
        &screen(&mut app, (80, 24), later),
        &["no response for 9 s", "orders-0"],
    );
    app.handle_update(
        Update::Sample(Err(anyhow::anyhow!("connection refused"))),
        later,
    );
    let lost = screen(&mut app, (80, 24), later);
    assert_shows(&lost, &["Retrying: connection refused", "orders-0"]);
    assert!(
        !lost.contains("records 1200/s"),
        "old rates look current in\n{lost}"
    );
    app.handle_update(sample(1), later);
    assert!(!screen(&mut app, (80, 24), later).contains("Retrying"));
}

#[test]
fn untrusted_names_and_errors_are_escaped() {
    let hostile = format!("a\u{1b}[2J\u{9b}\u{202e}{}", "x".repeat(100_000));
    let mut app = app(Some(View::Group));
    let row = vec![
        json!(hostile),
        json!("Stable"),
        json!(7654),
        Value::Null,
        json!([hostile]),
        json!(0),
    ];
    app.handle_update(Update::Rows(View::Group, Ok(complete(vec![row]))), NOW);
    app.handle_update(
        Update::Rows(View::Group, Err(anyhow::anyhow!(hostile))),
        NOW,
    );
    let screen = screen(&mut app, (100, 24), NOW);
    assert_eq!(
        screen.matches(r"a\u001b[2J\u009b\u202ex").count(),
        2,
        "{screen}"
    );
    assert_shows(&screen, &["7654"]);
    assert!(!screen.contains(|c| c != '\n' && is_unsafe(c)));
}

#[test]
fn history_is_limited() {
    let mut app = app(None);
    app.handle_update(sample(0), NOW + HISTORY);
    assert_eq!(app.history.len(), 2);
}

#[test]
fn topics_add_up_their_partitions() {
    let partition = |name, records| json!({"partition": name, "size_bytes": 10, "per_second": {"records": records}});
    let rows = topic_rows(&[
        partition("a-0", 1),
        partition("a-1-0", 2),
        partition("a-1-1", 3),
    ]);
    assert_eq!(
        json!(rows),
        json!([["a-1", 2, 5, 0, 0, 20, 0], ["a", 1, 1, 0, 0, 10, 0]])
    );
}

#[test]
fn title_warns_only_of_an_unoptimized_broker() {
    let mut app = app(None);
    assert!(!screen(&mut app, (80, 24), NOW).contains("unoptimized"));
    let mut sample = Sample::default();
    sample.totals.is_unoptimized = true;
    app.handle_update(Update::Sample(Ok(sample)), NOW);
    assert_shows(
        &screen(&mut app, (80, 24), NOW),
        &["unoptimized build", "cargo build --release"],
    );
}

#[test]
fn replicated_records_count_once_and_reads_add_up() {
    let replica = |broker, records| {
        let rates = json!({"records": records, "bytes_out": 5});
        vec![json!({"partition": "a-0", "broker": broker, "leader": 2, "per_second": rates})]
    };
    let rows = topic_rows(&merge_replicas(vec![replica(1, 20), replica(2, 30)]));
    assert_eq!(json!(rows), json!([["a", 1, 30, 0, 10, 0, 0]]));
}

#[test]
fn partial_data_is_labelled_until_all_nodes_respond() {
    let mut app = app(None);
    let partial = Sample {
        missing: vec!["broker 2: it is fenced".to_owned()],
        ..Sample::default()
    };
    app.handle_update(Update::Sample(Ok(partial)), NOW);
    assert_shows(
        &screen(&mut app, (120, 24), NOW),
        &["Partial data: broker 2: it is fenced"],
    );
    app.handle_update(sample(1), NOW);
    assert!(!screen(&mut app, (120, 24), NOW).contains("Partial"));
}
