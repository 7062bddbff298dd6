//! `serve --playground --nodes N`: a cluster of child processes on this machine, with demo data.
//!
//! This process only supervises. It reports nodes that exit, restarts them on SIGUSR1, and on exit
//! kills them and deletes their data. It also runs the services, so that the console outlives any
//! node.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Signal, set_parent_process_death_signal};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGUSR1};
use signal_hook::iterator::Signals;
use tailwater_node::{ADMIN_DEFAULT, key_variables, usable_cpus};
use tailwater_service_host::{NO_SERVICES, ServicesPlan};
use tailwater_settings::{CommandLine, logging, parse_listen_address};
use tailwater_terminal::{build_line, print_banner, service_lines, to_message, version};

use super::playground::Playground;
use crate::catalog;

/// The environment variable that marks a process as a node of a playground.
const NODE_MARKER: &str = "_TAILWATER_PLAYGROUND_NODE";

/// The interval between checks of the nodes and of pending signals.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The time that the nodes get to form the cluster.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

/// The timeout for one readiness check, and the delay before the demo producer starts again after
/// an error.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// One node. Dropping it kills its process.
struct Node {
    id: u16,
    clients: SocketAddr,
    admin: SocketAddr,
    cpu: usize,
    log: PathBuf,
    command: Command,
    process: Option<Child>,
}

/// Makes the kernel kill this process when its parent exits, if it is a node of a playground.
pub(crate) fn exit_with_parent() {
    if std::env::var_os(NODE_MARKER).is_some() {
        // This matters only if the parent is killed, so a failure is ignored.
        let _unsupported = set_parent_process_death_signal(Some(Signal::KILL));
    }
}

/// Runs `count` nodes until SIGTERM, SIGINT or SIGHUP. The error is a message for the user.
pub(crate) fn run(mut line: CommandLine, count: u16) -> Result<(), String> {
    let settings = tailwater_node::settings(&line)?;
    // Declared before the nodes, so that the directory is deleted after they are killed.
    let playground = Playground::new();
    fs::create_dir_all(playground.dir()).map_err(to_message)?;
    let services = ServicesPlan::for_playground_cluster(catalog(), &settings, playground.dir())?;
    let services = services.map(|plan| plan.without_variables(&key_variables(&settings)));
    logging::start(&logging::LogConfig::of(&settings)?)?;
    line.flags
        .retain(|(name, _)| !catalog().is_services_key(name));
    line.flags.push(("services", NO_SERVICES.to_owned()));
    let mut signals = Signals::new([SIGHUP, SIGINT, SIGTERM, SIGUSR1]).map_err(to_message)?;
    let is_pinned = !settings.switch("no-cpu-pinning")?;
    let mut nodes = configure(line, count, is_pinned, &playground)?;
    for node in &mut nodes {
        node.start()?;
    }
    let deadline = Instant::now() + STARTUP_TIMEOUT;
    loop {
        std::thread::sleep(POLL_INTERVAL);
        if signals.pending().any(|signal| signal != SIGUSR1) {
            return Ok(());
        }
        let waiting = nodes
            .iter()
            .position(|node| !node.is_ready().unwrap_or(false));
        let exited = nodes
            .iter_mut()
            .position(|node| node.take_exit_status().is_some());
        let failed = exited.or(waiting.filter(|_| Instant::now() > deadline));
        if let Some(node) = failed.and_then(|index| nodes.get(index)) {
            return Err(format!(
                "node {} did not start: {}",
                node.id,
                node.last_log_line()
            ));
        }
        if waiting.is_none() {
            break;
        }
    }
    produce_demo_data(nodes.iter().map(|node| node.clients).collect()).map_err(to_message)?;
    let service_urls = services.as_ref().map_or_else(Vec::new, ServicesPlan::urls);
    Playground::start_index(&service_urls).map_err(to_message)?;
    let addresses: Vec<_> = nodes
        .iter()
        .map(|node| (node.clients, node.admin, node.cpu))
        .collect();
    let _supervisor = services
        .map(|plan| plan.start_for_nodes(&addresses))
        .transpose()?;
    print_banner(&banner(&nodes, &service_urls));
    supervise(&mut nodes, &mut signals)
}

/// Builds the nodes' command lines. Each node has two consecutive ports, for clients and for other
/// nodes.
fn configure(
    mut line: CommandLine,
    count: u16,
    is_pinned: bool,
    playground: &Playground,
) -> Result<Vec<Node>, String> {
    let mut take_address = |name: &str, default: &str| {
        let at = line.flags.iter().position(|(flag, _)| *flag == name);
        let text = at.map_or_else(|| default.to_owned(), |at| line.flags.remove(at).1);
        let address = parse_listen_address(&text)
            .map_err(|reason| format!("--{name} is `{text}`: {reason}"))?;
        if address.ip().is_loopback() && (1..=u16::MAX - 2 * count).contains(&address.port()) {
            Ok(address)
        } else {
            Err(format!(
                "--{name} is `{text}`: --nodes needs a loopback address with a fixed port"
            ))
        }
    };
    let listen = take_address("listen", "127.0.0.1:9092")?;
    let admin = take_address("admin", ADMIN_DEFAULT)?;
    let after = |base: SocketAddr, ports: u16| SocketAddr::new(base.ip(), base.port() + ports);
    let voters = (1..=count).map(|id| format!("{id}@{}", after(listen, 2 * id - 1)));
    let voters = voters.collect::<Vec<_>>().join(",");
    let program = std::env::current_exe().map_err(to_message)?;
    let cpus = usable_cpus().into_iter().cycle();
    let node = |(id, cpu): (u16, usize)| {
        let clients = after(listen, 2 * (id - 1));
        let admin = after(admin, id - 1);
        let dir = playground.dir().join(format!("node-{id}"));
        let defaults = [
            ("node-id", id.to_string()),
            ("rack", format!("rack-{id}")),
            ("voters", voters.clone()),
            ("listen", clients.to_string()),
            ("admin", admin.to_string()),
            ("data-dir", dir.display().to_string()),
            if is_pinned {
                ("cpus", cpu.to_string())
            } else {
                ("shards", "1".to_owned())
            },
            ("memory", "256MiB".to_owned()),
            ("wal-size", "64MiB".to_owned()),
        ];
        let defaults = defaults
            .iter()
            .filter(|(name, _)| line.flags.iter().all(|(flag, _)| flag != name));
        let mut command = Command::new(&program);
        command
            .arg("serve")
            .env(NODE_MARKER, "1")
            .stdin(Stdio::null());
        command.args(
            defaults
                .chain(&line.flags)
                .map(|(name, value)| format!("--{name}={value}")),
        );
        command.args(line.pairs.iter().map(|pair| format!("--set={pair}")));
        if let Some(file) = &line.file {
            command.arg("--config").arg(file);
        }
        // In its own process group, a node does not get the terminal's signals.
        command.process_group(0);
        Node {
            id,
            clients,
            admin,
            cpu,
            log: dir.with_extension("log"),
            command,
            process: None,
        }
    };
    Ok((1..=count).zip(cpus).map(node).collect())
}

/// Reports nodes that exit and restarts them on SIGUSR1, until another signal arrives.
fn supervise(nodes: &mut [Node], signals: &mut Signals) -> Result<(), String> {
    loop {
        let pending: Vec<i32> = signals.pending().collect();
        if pending.iter().any(|signal| *signal != SIGUSR1) {
            return Ok(());
        }
        for node in &mut *nodes {
            if let Some(status) = node.take_exit_status() {
                let (id, own) = (node.id, std::process::id());
                print_banner(&format!(
                    "node {id} exited ({status}); restart it with: kill -USR1 {own}\n"
                ));
            }
            if node.process.is_none() && !pending.is_empty() {
                node.start()?;
                print_banner(&format!(
                    "node {} restarted with PID {}\n",
                    node.id,
                    node.pid()
                ));
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Produces demo records on a thread, which starts again after an error because the user may stop
/// any number of nodes.
fn produce_demo_data(brokers: Vec<SocketAddr>) -> io::Result<()> {
    let orders = move || {
        while tailwater_cli::produce_demo_orders(&brokers).is_err() {
            std::thread::sleep(RETRY_INTERVAL);
        }
    };
    std::thread::Builder::new()
        .name("orders".to_owned())
        .spawn(orders)
        .map(drop)
}

fn banner(nodes: &[Node], service_urls: &[(String, String)]) -> String {
    let mut text = format!(
        "tailwater {}: a playground cluster of {} nodes\n",
        version(),
        nodes.len()
    );
    for node in nodes {
        let Node {
            id,
            clients,
            admin,
            log,
            ..
        } = node;
        let pid = node.pid();
        let log = log.display();
        let _ = writeln!(
            text,
            "  node {id}    PID {pid}, clients {clients}, admin http://{admin}, log {log}"
        );
    }
    text += &service_lines(service_urls);
    text += &build_line();
    let bootstrap: Vec<String> = nodes.iter().map(|node| node.clients.to_string()).collect();
    let bootstrap = bootstrap.join(",");
    let own = std::process::id();
    let first = nodes.first().map_or(0, Node::pid);
    text + &format!(
        "
Producing demo records to the topic `orders`. Everything is deleted on exit. Try in another \
         terminal:
  export TAILWATER_BOOTSTRAP={bootstrap}
  tailwater consume orders --follow
  tailwater cluster status
  kill -9 {first}    # kills node 1; the others take over
  kill -USR1 {own}    # restarts every stopped node
"
    )
}

impl Node {
    fn start(&mut self) -> Result<(), String> {
        let log = File::options().create(true).append(true).open(&self.log);
        let started = log.and_then(|log| self.command.stdout(log.try_clone()?).stderr(log).spawn());
        self.process =
            Some(started.map_err(|error| format!("cannot start node {}: {error}", self.id))?);
        Ok(())
    }

    fn pid(&self) -> u32 {
        self.process.as_ref().map_or(0, Child::id)
    }

    /// Returns the exit status once, after the process has exited.
    fn take_exit_status(&mut self) -> Option<ExitStatus> {
        let status = self.process.as_mut()?.try_wait().ok()??;
        self.process = None;
        Some(status)
    }

    /// Queries `/readyz`.
    fn is_ready(&self) -> io::Result<bool> {
        #[expect(clippy::disallowed_types, reason = "the supervisor runs no shards")]
        let mut stream = std::net::TcpStream::connect_timeout(&self.admin, RETRY_INTERVAL)?;
        stream.set_read_timeout(Some(RETRY_INTERVAL))?;
        write!(
            stream,
            "GET /readyz HTTP/1.1\r\nHost: {}\r\nConnection: close\r\n\r\n",
            self.admin
        )?;
        let mut status = [0; 12];
        stream.read_exact(&mut status)?;
        Ok(status.ends_with(b" 200"))
    }

    fn last_log_line(&self) -> String {
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        log.lines()
            .next_back()
            .unwrap_or("its log is empty")
            .to_owned()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(process) = &mut self.process {
            // The process may have exited already.
            let _exited = process.kill().and_then(|()| process.wait());
        }
    }
}
