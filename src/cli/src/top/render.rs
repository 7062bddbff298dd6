//! Draws the terminal UI of `tailwater top` from the state in [`App`].
//!
//! The event loop calls [`render`] after each event and at least once per second. From top to
//! bottom, the screen has a title, a status line, the tabs, the current tab's charts or table, and
//! key hints. Every text that comes from a broker or a client is escaped with `one_line`.

use std::time::Duration;

use bytesize::ByteSize;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Style, Stylize};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, BorderType, Clear, Padding, Paragraph, Tabs, Wrap};
use tailwater_terminal::one_line;
use tailwater_terminal::table::Column;

use super::app::{App, OVERVIEW, TABS};
use super::charts;
use super::table::heading;

/// The smallest window that shows a table.
const WIDTH_MIN: u16 = 30;
const HEIGHT_MIN: u16 = 8;
/// The smallest readable chart.
const CHART_HEIGHT_MIN: u16 = 9;
/// The lines of a table's border and heading.
const TABLE_FRAME_LINES: u16 = 3;
/// The size limits of an error message.
const PROBLEM_CHARS_MAX: usize = 500;
const PROBLEM_LINES_MAX: u16 = 3;

const KEY_HINTS: [(&str, &str); 6] = [
    ("q", "quit"),
    ("?", "help"),
    ("←→", "tab"),
    ("↑↓", "scroll"),
    ("s", "sort"),
    ("r", "reverse"),
];

const KEYS: [(&str, &str); 7] = [
    ("← → Tab 1-8", "select a tab"),
    ("↑ ↓ k j", "scroll by one row"),
    ("PgUp PgDn", "scroll by one page"),
    ("Home End g G", "scroll to the first or last row"),
    ("s S > <", "sort by the next or previous column"),
    ("r", "reverse the order"),
    ("q Ctrl-C", "quit"),
];

/// Draws the whole screen.
pub(super) fn render(frame: &mut Frame<'_>, app: &mut App, now: Duration) {
    let area = frame.area();
    if area.width < WIDTH_MIN || area.height < HEIGHT_MIN {
        let text = format!("Window too small: needs {WIDTH_MIN}x{HEIGHT_MIN}. Press q to quit.");
        return frame.render_widget(Paragraph::new(text).wrap(Wrap { trim: true }), area);
    }

    // The status line shows the current problem, or else the totals.
    let problem = app.problem(now);
    let status = match &problem {
        Some(problem) => {
            let problem: String = problem.chars().take(PROBLEM_CHARS_MAX).collect();
            Line::from(format!("Retrying: {}", one_line(&problem)))
                .red()
                .bold()
        }
        None => totals(app, now),
    };

    // Divide the screen. The status may wrap, as far as the height of the window allows.
    let status_lines = status.width().div_ceil(usize::from(area.width));
    let status_lines =
        (status_lines as u16).clamp(1, PROBLEM_LINES_MAX.min(area.height - HEIGHT_MIN + 1));
    let [title_area, status_area, tabs_area, body, footer] = Layout::vertical([
        Constraint::Length(1),
        Constraint::Length(status_lines),
        Constraint::Length(1),
        Constraint::Fill(1),
        Constraint::Length(1),
    ])
    .areas(area);

    let mut title = vec![
        "tailwater top".bold(),
        format!("  {}", one_line(&app.address)).into(),
    ];
    if app
        .history
        .back()
        .is_some_and(|(_, totals)| totals.is_unoptimized)
    {
        title.push("  unoptimized build: use `cargo build --release`".yellow());
    }
    frame.render_widget(Line::from(title), title_area);
    frame.render_widget(
        Paragraph::new(status).wrap(Wrap { trim: true }),
        status_area,
    );

    // Dim the body while its data is out of date.
    render_tabs(frame, tabs_area, app.tab);
    render_body(frame, body, app, now);
    if problem.is_some() {
        frame.buffer_mut().set_style(body, Style::new().dim());
    }

    let hints = KEY_HINTS
        .iter()
        .flat_map(|(key, action)| [key.cyan().bold(), format!(" {action}  ").dim()]);
    frame.render_widget(Line::from_iter(hints), footer);
    if app.shows_help {
        render_help(frame, app.view().columns());
    }
}

/// Returns the line with the cluster's current rates and latency.
fn totals(app: &App, now: Duration) -> Line<'static> {
    let Some(totals) = app.totals(now) else {
        return Line::default();
    };
    let mut fields = vec![
        (
            "in".to_owned(),
            format!("{}/s", ByteSize(totals.bytes_in_per_s)),
        ),
        (
            "out".to_owned(),
            format!("{}/s", ByteSize(totals.bytes_out_per_s)),
        ),
        ("records".to_owned(), format!("{}/s", totals.records_per_s)),
        (one_line(&app.api), format!("{}/s", totals.requests_per_s)),
    ];

    let p99 = match totals.brokers {
        0 | 1 => "p99".to_owned(),
        count => format!("highest p99 of {count} brokers"),
    };
    fields.extend(totals.p99_us.map(|micros| (p99, latency(micros))));

    let missing: String = app
        .missing()
        .join("; ")
        .chars()
        .take(PROBLEM_CHARS_MAX)
        .collect();
    let label = (!missing.is_empty()).then(|| {
        format!("Partial data: {}", one_line(&missing))
            .yellow()
            .bold()
    });
    let spans = fields
        .into_iter()
        .flat_map(|(name, value)| [name.dim(), format!(" {value}  ").bold()]);
    spans.chain(label).collect()
}

fn render_tabs(frame: &mut Frame<'_>, area: Rect, selected: usize) {
    // If the titles do not fit, show only the numbers of the tabs that are not selected.
    let titled = |tab: usize| format!(" {} {} ", tab + 1, TABS[tab].0);
    let all_width: usize = (0..TABS.len()).map(|tab| titled(tab).len()).sum();
    let titles = (0..TABS.len()).map(|tab| {
        if tab == selected || all_width <= usize::from(area.width) {
            titled(tab)
        } else {
            format!(" {} ", tab + 1)
        }
    });
    let tabs = Tabs::new(titles)
        .select(selected)
        .divider("")
        .padding("", "");
    frame.render_widget(
        tabs.highlight_style(Style::new().cyan().reversed().bold()),
        area,
    );
}

fn render_body(frame: &mut Frame<'_>, area: Rect, app: &mut App, now: Duration) {
    if app.tab != OVERVIEW {
        let title = TABS[app.tab].0;
        return app.table().render(frame, area, title);
    }

    // The overview has charts above a short table, unless the window is too low for both.
    let rows = app
        .table()
        .row_count()
        .clamp(1, usize::from(area.height / 3).max(1));
    let table_lines = rows as u16 + TABLE_FRAME_LINES;
    if area.height < CHART_HEIGHT_MIN + table_lines {
        return app.table().render(frame, area, "Shards");
    }
    let [above, below] =
        Layout::vertical([Constraint::Fill(1), Constraint::Length(table_lines)]).areas(area);
    charts::render(frame, above, app, now);
    app.table().render(frame, below, "Shards");
}

/// Draws the keys and the meaning of the current table's columns over the screen.
fn render_help(frame: &mut Frame<'_>, columns: &[Column]) {
    let entry = |name: &str, meaning: &str| {
        Line::from(vec![
            format!("{name:15}").cyan(),
            Span::raw(meaning.to_owned()),
        ])
    };
    let mut lines: Vec<_> = KEYS
        .iter()
        .map(|(keys, action)| entry(keys, action))
        .collect();
    lines.push(Line::default());
    lines.extend(columns.iter().map(|Column(name, meaning)| {
        entry(
            &heading(name),
            meaning.trim_end_matches(", in microseconds"),
        )
    }));

    let block =
        panel(" Help ".to_owned()).title_bottom(Line::from(" any key closes ").right_aligned());

    // Center the panel, and size it for the wrapped lines plus its border and padding.
    let width = lines.iter().map(Line::width).max().unwrap_or(0) as u16 + 4;
    let area = frame
        .area()
        .centered_horizontally(Constraint::Length(width));
    let inner_width = usize::from(block.inner(area).width).max(1);
    let height: usize = lines
        .iter()
        .map(|line| line.width().div_ceil(inner_width).max(1))
        .sum();
    let area = area.centered_vertically(Constraint::Length(height as u16 + 2));

    frame.render_widget(Clear, area);
    frame.render_widget(
        Paragraph::new(lines)
            .wrap(Wrap { trim: false })
            .block(block),
        area,
    );
}

/// Returns the frame of a table or chart.
pub(super) fn panel(title: String) -> Block<'static> {
    Block::bordered()
        .border_type(BorderType::Rounded)
        .border_style(Color::DarkGray)
        .title_style(Color::Reset)
        .title(title.bold())
        .padding(Padding::horizontal(1))
}

/// Formats microseconds in a readable unit.
pub(super) fn latency(micros: u64) -> String {
    match micros {
        0..1_000 => format!("{micros} µs"),
        1_000..1_000_000 => format!("{:.1} ms", micros as f64 / 1e3),
        _ => format!("{:.1} s", micros as f64 / 1e6),
    }
}
