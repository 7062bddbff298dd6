//! Tests of stall detection: a poll that blocks the event loop is counted and logged, and a waiting
//! task is not.

use std::io::{self, Write};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tailwater_shards::{self as shards, Counter};

use super::support::{config, on_shards};

/// A writer that captures a shard's log output.
#[derive(Clone, Default)]
struct LogCapture(Arc<Mutex<Vec<u8>>>);

impl LogCapture {
    fn text(&self) -> String {
        String::from_utf8(self.0.lock().unwrap().clone()).unwrap()
    }
}

impl Write for LogCapture {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Runs `task` under the name `name` on a new shard. Returns the stall count and the log output.
fn stalls_of<F>(name: &'static str, task: fn() -> F) -> (u64, String)
where
    F: Future<Output = ()> + 'static,
{
    let output = LogCapture::default();
    let counted = Arc::new(Mutex::new(0));
    let log = output.clone();
    let count = Arc::clone(&counted);
    on_shards(1, move |_| {
        let log = log.clone();
        let count = Arc::clone(&count);
        async move {
            let subscriber = tracing_subscriber::fmt()
                .with_writer(move || log.clone())
                .with_ansi(false)
                .finish();
            let _heard = tracing::subscriber::set_default(subscriber);
            shards::spawn(name, task()).await.unwrap();
            *count.lock().unwrap() = shards::counters().total(Counter::ReactorStalls);
        }
    })
    .unwrap();
    let counted = *counted.lock().unwrap();
    (counted, output.text())
}

fn block_event_loop(duration: Duration) {
    let began = Instant::now();
    while began.elapsed() < duration {
        std::hint::spin_loop();
    }
}

#[test]
fn stall_is_counted_and_logged_with_task_and_duration() {
    // Retry, because concurrent tests install and remove subscribers, which can drop a log line
    // here.
    let line = (0..20).find_map(|_| {
        let (counted, output) = stalls_of("hog", || async {
            shards::yield_now().await;
            block_event_loop(Duration::from_millis(30));
        });
        assert!(counted >= 1);
        let line = output.lines().find(|line| line.contains("task=\"hog\""));
        line.map(str::to_owned)
    });
    let line = line.expect("the log names the task");
    let held = line.split("stall_ms=").nth(1).unwrap();
    let held: f64 = held.split(' ').next().unwrap().parse().unwrap();
    assert!(held >= 30.0, "{line}");
    assert!(line.contains("WARN") && line.contains("shard=0"), "{line}");
}

#[test]
fn stall_logs_are_rate_limited_but_all_counted() {
    let (counted, output) = stalls_of("hog", || async {
        for _ in 0..60 {
            block_event_loop(Duration::from_millis(11));
            shards::yield_now().await;
        }
    });
    assert!(counted >= 60, "{counted}");
    let logged = output.lines().count() as u64;
    assert!((1..counted).contains(&logged), "{output}");
}

#[test]
fn waiting_task_is_not_a_stall() {
    // Preemption by another process during a poll counts as a stall. Retry, because that does not
    // happen every time.
    let quiet = (0..20).any(|_| {
        let (counted, output) = stalls_of("waits", || async {
            for _ in 0..3 {
                shards::sleep(Duration::from_millis(15)).await;
            }
        });
        counted == 0 && output.is_empty()
    });
    assert!(quiet, "a task that only waits was counted each time");
}

#[test]
fn ready_task_runs_after_its_thread_was_paused() {
    static PAUSES: AtomicUsize = AtomicUsize::new(0);
    const PAUSES_TOTAL: usize = 30;
    extern "C" fn pause(_: libc::c_int) {
        // Longer than glommio's default preempt timer.
        std::thread::sleep(Duration::from_millis(105));
        PAUSES.fetch_add(1, Ordering::SeqCst);
    }
    // SAFETY: the handler only sleeps and changes an atomic.
    unsafe { libc::signal(libc::SIGUSR2, pause as *const () as libc::sighandler_t) };
    let (sender, progress) = std::sync::mpsc::channel();
    let running = shards::run(config(1), move |_| {
        let sender = sender.clone();
        async move {
            for pauses in 0..=PAUSES_TOTAL {
                while PAUSES.load(Ordering::SeqCst) < pauses {
                    shards::yield_now().await;
                }
                // SAFETY: the call has no preconditions.
                sender.send(unsafe { libc::pthread_self() }).unwrap();
            }
        }
    });
    let next = || {
        progress
            .recv_timeout(Duration::from_secs(60))
            .expect("the shard hangs")
    };
    for _ in 0..PAUSES_TOTAL {
        let thread = next();
        // Lets the shard reach an arbitrary point of its event loop.
        std::thread::sleep(Duration::from_millis(1));
        // SAFETY: the thread is not joined until after this loop.
        unsafe { libc::pthread_kill(thread, libc::SIGUSR2) };
    }
    next();
    running.unwrap().join().unwrap();
}
