//! The state of the terminal UI of `tailwater top`.
//!
//! The event loop passes key presses to [`App::handle_key`] and query results to
//! [`App::handle_update`], and then draws the state. There is no I/O or clock here: times are
//! durations since the UI started.
//!
//! Each tab shows one table, called a *view*. Two kinds of query fill them. A *sample* is taken all
//! the time, and has the cluster's totals and the tables of topics and partitions. The *rows* of
//! any other view are queried only while its tab is shown.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use tailwater_terminal::table::Row;

use super::table::DataTable;
use super::views::{Sample, Totals, View};
use crate::nodes::Partial;

/// Each tab's title and table. The overview shows charts above its table.
pub(super) const TABS: [(&str, View); 8] = [
    ("Overview", View::Shard),
    ("Shards", View::Shard),
    ("Stages", View::Stage),
    ("Topics", View::Topic),
    ("Partitions", View::Partition),
    ("Clients", View::Client),
    ("Groups", View::Group),
    ("Moves", View::Move),
];
pub(super) const OVERVIEW: usize = 0;

/// The time that the charts cover. Older totals are dropped.
pub(super) const HISTORY: Duration = Duration::from_secs(120);

/// The time without a response after which data is reported as stale.
pub(super) const STALE_AFTER: Duration = Duration::from_secs(4);

/// The result of a query.
#[derive(Debug)]
pub(super) enum Update {
    Sample(anyhow::Result<Sample>),
    Rows(View, anyhow::Result<Partial<Row>>),
}

/// The outcome of the latest query of one kind.
#[derive(Debug, Default)]
struct QueryStatus {
    /// When the query last completed or, if later, when its polling was resumed.
    since: Duration,
    error: Option<String>,
    /// Why the latest result lacks some nodes.
    missing: Vec<String>,
}

impl QueryStatus {
    /// Notes the outcome of a query, and returns its value if it succeeded.
    fn note<T>(&mut self, result: anyhow::Result<T>, now: Duration) -> Option<T> {
        self.since = now;
        self.error = result.as_ref().err().map(|error| format!("{error:#}"));
        result.ok()
    }

    /// Returns the query's error, or a message if its result is stale.
    fn problem(&self, now: Duration) -> Option<String> {
        let silence = now.saturating_sub(self.since);
        let stale = || format!("no response for {} s", silence.as_secs());
        self.error
            .clone()
            .or_else(|| (silence >= STALE_AFTER).then(stale))
    }
}

/// The state of the terminal UI.
#[derive(Debug, Default)]
pub(super) struct App {
    /// The addresses of the bootstrap servers, or of the named admin APIs.
    pub(super) address: String,
    /// The Kafka API whose latency is shown.
    pub(super) api: String,
    /// An index into [`TABS`].
    pub(super) tab: usize,
    pub(super) shows_help: bool,
    pub(super) should_quit: bool,
    /// The totals of the last [`HISTORY`], oldest first.
    pub(super) history: VecDeque<(Duration, Totals)>,
    tables: BTreeMap<View, DataTable>,
    sample_status: QueryStatus,
    /// The status of the query for the current table.
    rows_status: QueryStatus,
}

impl App {
    /// Creates the state, showing the tab of `view` or else the overview.
    pub(super) fn new(address: String, api: String, view: Option<View>) -> Self {
        // Search from the end, because the overview has the same view as the tab "Shards".
        let tab = TABS.iter().rposition(|(_, shown)| Some(*shown) == view);
        Self {
            address,
            api,
            tab: tab.unwrap_or(OVERVIEW),
            ..Self::default()
        }
    }

    /// Returns the view of the current tab.
    pub(super) fn view(&self) -> View {
        TABS[self.tab].1
    }

    /// Returns the table of the current tab.
    pub(super) fn table(&mut self) -> &mut DataTable {
        self.table_of(self.view())
    }

    fn table_of(&mut self, view: View) -> &mut DataTable {
        let table = self.tables.entry(view);
        table.or_insert_with(|| DataTable::new(view.columns()))
    }

    /// Returns the latest totals, unless they are out of date.
    pub(super) fn totals(&self, now: Duration) -> Option<Totals> {
        let (_, totals) = self.history.back()?;
        self.sample_status.problem(now).is_none().then_some(*totals)
    }

    /// Returns why the current tab is out of date, if it is.
    pub(super) fn problem(&self, now: Duration) -> Option<String> {
        let sample = self.sample_status.problem(now);
        let rows = self.rows_status.problem(now);
        match self.view() {
            View::Topic | View::Partition => sample,
            // These come from the Kafka API, so they also work without an admin API.
            View::Group | View::Move => rows,
            View::Shard | View::Stage | View::Client => sample.or(rows),
        }
    }

    /// Returns why the totals or the current table lack some nodes.
    pub(super) fn missing(&self) -> &[String] {
        if self.sample_status.missing.is_empty() {
            &self.rows_status.missing
        } else {
            &self.sample_status.missing
        }
    }

    /// Applies the result of a query. After an error the previous rows stay.
    pub(super) fn handle_update(&mut self, update: Update, now: Duration) {
        match update {
            Update::Sample(result) => {
                if let Some(sample) = self.sample_status.note(result, now) {
                    self.sample_status.missing = sample.missing;
                    self.history.retain(|(at, _)| *at + HISTORY >= now);
                    self.history.push_back((now, sample.totals));
                    self.table_of(View::Topic).set_rows(sample.topics);
                    self.table_of(View::Partition).set_rows(sample.partitions);
                }
            }
            Update::Rows(view, result) if view == self.view() => {
                if let Some(rows) = self.rows_status.note(result, now) {
                    self.rows_status.missing = rows.missing;
                    self.table().set_rows(rows.found);
                }
            }
            // The user has left that tab.
            Update::Rows(..) => {}
        }
    }

    pub(super) fn handle_key(&mut self, key: KeyEvent, now: Duration) {
        let is_control = key.modifiers.contains(KeyModifiers::CONTROL);
        match key.code {
            KeyCode::Char('c') if is_control => self.should_quit = true,
            KeyCode::Char('q') => self.should_quit = true,
            _ if self.shows_help => self.shows_help = false,
            KeyCode::Char('?' | 'h') | KeyCode::F(1) => self.shows_help = true,
            KeyCode::Tab | KeyCode::Right => self.select((self.tab + 1) % TABS.len(), now),
            KeyCode::BackTab | KeyCode::Left => {
                self.select((self.tab + TABS.len() - 1) % TABS.len(), now);
            }
            KeyCode::Char(digit @ '1'..='8') => self.select(digit as usize - '1' as usize, now),
            KeyCode::Down | KeyCode::Char('j') => self.table().scroll(1),
            KeyCode::Up | KeyCode::Char('k') => self.table().scroll(-1),
            KeyCode::PageDown | KeyCode::Char(' ') => self.table().scroll_pages(1),
            KeyCode::PageUp => self.table().scroll_pages(-1),
            KeyCode::Home | KeyCode::Char('g') => self.table().scroll(isize::MIN),
            KeyCode::End | KeyCode::Char('G') => self.table().scroll(isize::MAX),
            KeyCode::Char('s' | '>') => self.table().move_sort_column(1),
            KeyCode::Char('S' | '<') => self.table().move_sort_column(-1),
            KeyCode::Char('r') => self.table().reverse(),
            _ => {}
        }
    }

    /// Switches to a tab. A different view starts with a fresh query status.
    fn select(&mut self, tab: usize, now: Duration) {
        if TABS[tab].1 != self.view() {
            self.rows_status = QueryStatus {
                since: now,
                ..QueryStatus::default()
            };
        }
        self.tab = tab;
    }
}
