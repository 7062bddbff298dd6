//! Runs the full-screen UI of `tailwater top` on a terminal.
//!
//! Each query of the brokers and the keyboard have their own thread, so a broker that does not
//! respond never blocks drawing or `q`. The threads send events to the loop in [`show`], which
//! applies them to the UI's state and redraws. The threads are not joined: they end with the
//! process.
//!
//! A *view* is the table of one tab. A *sample* is the query for the cluster's totals, which runs
//! whichever tab is shown.

use std::io::{self, Stdout};
use std::mem::ManuallyDrop;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use ratatui::Terminal;
use ratatui::backend::CrosstermBackend;
use ratatui::crossterm::terminal::{
    EnterAlternateScreen, LeaveAlternateScreen, disable_raw_mode, enable_raw_mode,
};
use ratatui::crossterm::{cursor, event, execute};
use ratatui::style::{Color, Style};
use tailwater_terminal::is_color_allowed;

use super::REFRESH_INTERVAL;
use super::app::{App, Update};
use super::render::render;
use super::views::{Source, View};
use crate::interrupt::Interrupt;

/// How often signals and the current tab are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The capacity of the event queue. When it is full, the threads that fill it wait.
const EVENTS_MAX: usize = 16;

enum Event {
    Terminal(io::Result<event::Event>),
    Update(Update),
}

/// The terminal in raw mode, showing its alternate screen. Dropping it restores both.
///
/// The `Terminal` itself is not dropped, because that panics if the terminal has been closed.
struct Screen(ManuallyDrop<Terminal<CrosstermBackend<Stdout>>>);

impl Screen {
    fn enter() -> io::Result<Self> {
        let screen = Self(ManuallyDrop::new(Terminal::new(CrosstermBackend::new(
            io::stdout(),
        ))?));
        restore_terminal_on_panic();
        enable_raw_mode()?;
        execute!(io::stdout(), EnterAlternateScreen)?;
        Ok(screen)
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        restore_terminal();
    }
}

/// Makes a panic on any thread restore the terminal, print its message there and exit.
fn restore_terminal_on_panic() {
    let print_panic = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        restore_terminal();
        print_panic(panic);
        // Otherwise a panic on a query thread would leave the UI drawing on the restored terminal.
        std::process::exit(101);
    }));
}

fn restore_terminal() {
    // Both fail if the terminal was closed, and then there is nothing to restore.
    let _ = disable_raw_mode();
    let _ = execute!(io::stdout(), LeaveAlternateScreen, cursor::Show);
}

/// Shows the UI, starting with `view` or else the overview, until the user quits or a signal
/// arrives.
pub(super) fn run(source: &Source, view: Option<View>) -> anyhow::Result<()> {
    // Check the arguments and run one query before entering the full screen. Errors and warnings
    // then appear on the normal screen, with the usual exit status. A view that needs no admin API
    // skips the query.
    source.target.config()?;
    if view.is_none_or(View::needs_admin_api) {
        source.rows(View::Stage)?;
    }
    let app = App::new(source.address()?, source.api.clone(), view);
    let interrupt = Interrupt::catch()?;
    let shown = show(source, app, &interrupt);
    interrupt.terminate_if_raised();
    shown.context("cannot use the terminal; `top --once` prints a plain table")
}

/// Runs the event loop: draws the screen, and applies key presses and query results to `app`.
fn show(source: &Source, mut app: App, interrupt: &Interrupt) -> io::Result<()> {
    let mut screen = Screen::enter()?;
    let (sender, events) = sync_channel(EVENTS_MAX);
    let current_view = Arc::new(Mutex::new(app.view()));
    spawn_threads(source, &sender, &current_view)?;

    let began = Instant::now();
    let mut next_draw = began;
    while !app.should_quit && !interrupt.is_raised() {
        if Instant::now() >= next_draw {
            // Drawing also adapts to a new window size.
            screen.0.draw(|frame| {
                render(frame, &mut app, began.elapsed());
                if !is_color_allowed() {
                    let area = frame.area();
                    let plain = Style::new().fg(Color::Reset).bg(Color::Reset);
                    frame.buffer_mut().set_style(area, plain);
                }
            })?;
            next_draw = Instant::now() + REFRESH_INTERVAL;
        }

        // Wait for an event, then also take the queued events, so that one redraw covers all of
        // them.
        let first = events.recv_timeout(POLL_INTERVAL).ok();
        for event in first.into_iter().chain(events.try_iter().take(EVENTS_MAX)) {
            match event {
                Event::Update(update) => app.handle_update(update, began.elapsed()),
                Event::Terminal(event) => {
                    if let Some(key) = event?.as_key_press_event() {
                        app.handle_key(key, began.elapsed());
                    }
                }
            }
            // Redraw at once.
            next_draw = began;
        }

        *current_view.lock().unwrap_or_else(PoisonError::into_inner) = app.view();
    }
    Ok(())
}

/// Starts the threads that read the keyboard and poll the brokers.
fn spawn_threads(
    source: &Source,
    events: &SyncSender<Event>,
    current_view: &Arc<Mutex<View>>,
) -> io::Result<()> {
    let keys = events.clone();
    spawn(move || while keys.send(Event::Terminal(event::read())).is_ok() {})?;

    let sampled = source.clone();
    spawn_poller(events.clone(), move || {
        Some(Update::Sample(sampled.sample()))
    })?;

    // The topics and partitions are part of each sample. Query the other views only while they are
    // shown.
    for view in [
        View::Shard,
        View::Stage,
        View::Client,
        View::Group,
        View::Move,
    ] {
        let source = source.clone();
        let current_view = Arc::clone(current_view);
        spawn_poller(events.clone(), move || {
            let is_shown = *current_view.lock().unwrap_or_else(PoisonError::into_inner) == view;
            if !is_shown {
                return None;
            }
            let rows = source.rows(view);
            Some(Update::Rows(view, rows))
        })?;
    }
    Ok(())
}

/// Sends the result of `query` at most once per refresh interval. `query` returns `None` while it
/// is not needed.
fn spawn_poller(
    events: SyncSender<Event>,
    query: impl Fn() -> Option<Update> + Send + 'static,
) -> io::Result<()> {
    spawn(move || {
        loop {
            let began = Instant::now();
            let Some(update) = query() else {
                std::thread::sleep(POLL_INTERVAL);
                continue;
            };
            if events.send(Event::Update(update)).is_err() {
                return;
            }
            std::thread::sleep(REFRESH_INTERVAL.saturating_sub(began.elapsed()));
        }
    })
}

fn spawn(run: impl FnOnce() + Send + 'static) -> io::Result<()> {
    std::thread::Builder::new()
        .name("top".to_owned())
        .spawn(run)
        .map(drop)
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    /// The environment variable that tells this test that it is running as the child process.
    const IS_CHILD: &str = "TOP_PANIC_TEST_CHILD";

    #[test]
    fn panic_on_any_thread_restores_the_terminal_and_exits() {
        if std::env::var_os(IS_CHILD).is_some() {
            restore_terminal_on_panic();
            let _joined = std::thread::spawn(|| panic!("broken invariant")).join();
            return;
        }
        let child = Command::new(std::env::current_exe().unwrap())
            .args([
                "--nocapture",
                "panic_on_any_thread_restores_the_terminal_and_exits",
            ])
            .env(IS_CHILD, "1")
            .stdin(Stdio::null())
            .output()
            .unwrap();
        assert_eq!(child.status.code(), Some(101));
        assert!(child.stdout.ends_with(b"\x1b[?1049l\x1b[?25h"), "{child:?}");
        assert!(String::from_utf8_lossy(&child.stderr).contains("broken invariant"));
    }
}
