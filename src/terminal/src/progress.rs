//! Progress bars for long operations.

use std::io::IsTerminal;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::escape::one_line;

/// The time before a bar appears, so that quick commands print only their result.
const DELAY: Duration = Duration::from_millis(500);
const REDRAW_INTERVAL: Duration = Duration::from_millis(100);

/// A progress bar on standard error, if that is a terminal. It keeps moving while the operation is
/// blocked, and dropping it erases it.
pub struct Progress {
    bar: ProgressBar,
    ticker: Option<Ticker>,
}

/// The thread that redraws a bar.
struct Ticker {
    /// Dropping this sender stops the thread.
    stop: Sender<()>,
    thread: JoinHandle<()>,
}

impl Progress {
    /// Counts records, or other items named by the plural `unit`.
    pub fn count(action: &str, unit: &str, total: Option<u64>) -> Self {
        let template = match total {
            Some(_) => format!("{{wide_bar}} {{human_pos}}/{{human_len}} {unit}, ETA {{eta}}"),
            None => format!("{{human_pos}} {unit}, {{elapsed}}"),
        };
        Self::start(action, &template, total)
    }

    /// Counts bytes.
    pub fn bytes(action: &str, total: Option<u64>) -> Self {
        let template = match total {
            Some(_) => "{wide_bar} {bytes}/{total_bytes}, {bytes_per_sec}, ETA {eta}",
            None => "{bytes}, {bytes_per_sec}, {elapsed}",
        };
        Self::start(action, template, total)
    }

    /// Shows the share of `total` steps that is done, and the status.
    pub fn steps(action: &str, total: u64) -> Self {
        Self::start(action, "{bar:20} {percent:>3}% {wide_msg}", Some(total))
    }

    /// Shows the elapsed time and the status, for a wait of unknown length.
    pub fn waiting(action: &str) -> Self {
        Self::start(action, "({elapsed}) {wide_msg}", None)
    }

    /// Returns a bar that is never drawn.
    pub fn hidden() -> Self {
        Self {
            bar: ProgressBar::hidden(),
            ticker: None,
        }
    }

    fn start(action: &str, template: &str, total: Option<u64>) -> Self {
        if !std::io::stderr().is_terminal() {
            return Self::hidden();
        }

        let style = ProgressStyle::with_template(&format!("{{spinner}} {{prefix}} {template}"));
        let bar = ProgressBar::with_draw_target(total, ProgressDrawTarget::hidden())
            .with_style(style.expect("the templates are valid"))
            .with_prefix(one_line(action));

        // The bar starts hidden. A thread shows it after the delay, and redraws it until it is
        // stopped.
        let (stop, stopped) = channel();
        let drawn = bar.clone();
        let ticker = std::thread::Builder::new()
            .name("progress".to_owned())
            .spawn(move || {
                let elapses = |time| stopped.recv_timeout(time) == Err(RecvTimeoutError::Timeout);
                if elapses(DELAY) {
                    drawn.set_draw_target(ProgressDrawTarget::stderr());
                    while elapses(REDRAW_INTERVAL) {
                        drawn.tick();
                    }
                }
            });

        Self {
            bar,
            // The operation also works without a bar.
            ticker: ticker.ok().map(|thread| Ticker { stop, thread }),
        }
    }

    /// Adds to the amount that is done.
    pub fn advance(&self, amount: u64) {
        self.bar.inc(amount);
    }

    /// Sets the amount that is done.
    pub fn set_position(&self, position: u64) {
        self.bar.set_position(position);
    }

    /// Corrects the total of a bar that was created with one.
    pub fn set_total(&self, total: u64) {
        self.bar.set_length(total);
    }

    /// Sets the status of [`Progress::steps`] or [`Progress::waiting`]. It may contain untrusted
    /// text.
    pub fn set_status(&self, status: &str) {
        self.bar.set_message(one_line(status));
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some(Ticker { stop, thread }) = self.ticker.take() {
            drop(stop);
            // A panic on that thread has already been printed.
            let _ = thread.join();
        }
        self.bar.finish_and_clear();
    }
}
