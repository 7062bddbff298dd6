//! Load from the Java client: one process for the whole run, controlled through its standard input.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::failure::{Failure, fail};
use crate::ledger::{Ledger, RecordPosition};
use crate::record::RecordId;
use crate::workload::{WorkloadPlan, WriterSpec};

/// JVM startup timeout, with a margin for a busy machine.
const READY_MAX: Duration = Duration::from_secs(600);

/// The plan and ledger of the current workload, which receive the process's results.
type ActiveWorkload = Arc<Mutex<Option<(Arc<WorkloadPlan>, Arc<Ledger>)>>>;

/// The process that runs `java/Load.java`.
pub(crate) struct Java {
    child: Child,
    stdin: ChildStdin,
    active: ActiveWorkload,
    /// Receives the id and record count of each finished writer, and `None` when the process is
    /// ready.
    done: Receiver<Option<(u32, u64)>>,
    listener: Option<JoinHandle<()>>,
}

impl Java {
    /// Starts the process. `jars` is the directory of Kafka client jars that `tests/clients/jars`
    /// installs.
    pub(crate) fn start(jars: &Path, bootstrap: &str, seed: u64) -> Result<Self, Failure> {
        let source = PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/java/Load.java"));
        let mut child = Command::new("java")
            .args([
                "-Xmx256m",
                "-XX:+UseSerialGC",
                "-XX:TieredStopAtLevel=1",
                "-cp",
            ])
            .arg(jars.join("*"))
            .arg(source)
            .args([bootstrap, &seed.to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let stdin = child.stdin.take().expect("piped");
        let stdout = BufReader::new(child.stdout.take().expect("piped"));
        let active = ActiveWorkload::default();
        let (sender, done) = channel();
        let theirs = Arc::clone(&active);
        let listener = std::thread::spawn(move || {
            for line in stdout.lines().map_while(Result::ok) {
                listen(&line, &theirs, &sender);
            }
        });
        let java = Self {
            child,
            stdin,
            active,
            done,
            listener: Some(listener),
        };
        match java.done.recv_timeout(READY_MAX) {
            Ok(None) => Ok(java),
            _ => fail("the Java load did not start"),
        }
    }

    fn send_command(&mut self, line: &str) -> Result<(), Failure> {
        writeln!(self.stdin, "{line}")?;
        Ok(self.stdin.flush()?)
    }

    /// Starts the plan's Java writers, paused.
    pub(crate) fn serve(
        &mut self,
        plan: &Arc<WorkloadPlan>,
        ledger: &Arc<Ledger>,
    ) -> Result<(), Failure> {
        let both = (Arc::clone(plan), Arc::clone(ledger));
        *self.active.lock().expect("the lock is not poisoned") = Some(both);
        self.pause(true)?;
        for writer in ours(plan) {
            self.send_command(&format!(
                "writer {} {} {} {} {} {}",
                writer.id,
                writer.topic.name(),
                writer.topic.partitions,
                writer.idempotent,
                writer.codec,
                writer.in_flight_max,
            ))?;
        }
        Ok(())
    }

    pub(crate) fn pause(&mut self, paused: bool) -> Result<(), Failure> {
        self.send_command(if paused { "pause" } else { "resume" })
    }

    /// Finishes the plan's Java writers and returns each one's id and record count, once all
    /// records have a response.
    pub(crate) fn finish(
        &mut self,
        plan: &WorkloadPlan,
        within: Duration,
    ) -> Result<Vec<(u32, u64)>, Failure> {
        for writer in ours(plan) {
            self.send_command(&format!("finish {}", writer.id))?;
        }
        let mut sent = Vec::new();
        while sent.len() < ours(plan).count() {
            match self.done.recv_timeout(within) {
                Ok(done) => sent.extend(done),
                Err(_) => return fail(format!("Java writers did not finish within {within:?}")),
            }
        }
        Ok(sent)
    }
}

fn ours(plan: &WorkloadPlan) -> impl Iterator<Item = &WriterSpec> {
    plan.writers.iter().filter(|writer| writer.java)
}

/// Handles one output line of the Java process.
fn listen(line: &str, active: &ActiveWorkload, done: &Sender<Option<(u32, u64)>>) {
    let words: Vec<&str> = line.splitn(5, ' ').collect();
    let number = |at: usize| words.get(at).and_then(|word| word.parse::<u64>().ok());
    let writer = number(1).and_then(|id| u32::try_from(id).ok());
    let held = active.lock().expect("the lock is not poisoned");
    match (words[0], writer, number(2)) {
        // A send fails only if the receiver is gone, so the error is ignored.
        ("ready", ..) => drop(done.send(None)),
        ("done", Some(id), Some(count)) => drop(done.send(Some((id, count)))),
        ("ack", Some(writer), Some(number)) => {
            let (plan, ledger) = held.as_ref().expect("a workload is active");
            let id = RecordId { writer, number };
            let spec = plan.writers.iter().find(|spec| spec.id == writer);
            let place = spec.and_then(|spec| place(spec, &words));
            match place {
                Some(place) => ledger.acknowledged(place, id),
                None => ledger.broken(format!("unexpected output from the Java load: {line}")),
            }
        }
        _ => match held.as_ref() {
            Some((_, ledger)) => {
                ledger.broken(format!("unexpected output from the Java load: {line}"))
            }
            None => drop(done.send(Some((u32::MAX, 0)))),
        },
    }
}

fn place(spec: &WriterSpec, words: &[&str]) -> Option<RecordPosition> {
    Some(RecordPosition {
        topic: spec.topic.number,
        partition: words.get(3)?.parse().ok()?,
        offset: words.get(4)?.parse().ok()?,
    })
}

impl Drop for Java {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
        if let Some(listener) = self.listener.take() {
            let _ = listener.join();
        }
    }
}
