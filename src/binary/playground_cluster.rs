//! `serve --playground --nodes N`: a cluster of child processes on this machine, with demo data.
//!
//! [`run`] starts each node as a `tailwater serve` process and waits until all are ready. From then
//! on this process only supervises. It reports nodes that exit, restarts them on SIGUSR1, and on
//! exit kills them and deletes their data. It also runs the services, so that the console outlives
//! any node.
//!
//! Each node takes two consecutive ports from `--listen` on, and one from `--admin` on. With
//! `--listen 127.0.0.1:9092`, the ports are:
//!
//! ```text
//!   node  for clients  for other nodes  admin API
//!   1     9092         9093             --admin
//!   2     9094         9095             --admin + 1
//!   3     9096         9097             --admin + 2
//! ```

use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGUSR1};
use signal_hook::iterator::Signals;
use tailwater_node::{ADMIN_DEFAULT, CHILD_MARKER, cpus_by_preference, key_variables};
use tailwater_service_host::{NO_SERVICES, PlaygroundNode, ServicesPlan};
use tailwater_settings::{CommandLine, logging, parse_listen_address};
use tailwater_terminal::{ServiceLink, build_line, print_banner, service_lines, version};

use super::playground::Playground;
use crate::catalog;

/// The interval between checks of the nodes and of pending signals.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The time that the nodes get to form the cluster.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

/// The timeout for one readiness check, and the delay before the demo producer starts again after
/// an error.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The number of consecutive ports that a node listens on: one for clients, one for other nodes.
const PORTS_PER_NODE: u16 = 2;

/// One node. Dropping it kills its process.
struct Node {
    id: u16,
    /// The address of the listener for Kafka clients.
    clients: SocketAddr,
    /// The address of the admin API.
    admin: SocketAddr,
    /// The CPU of the node's only shard (broker thread), if shards are pinned.
    cpu: usize,
    /// The file that receives the node's standard output and standard error.
    log: PathBuf,
    /// The command that starts the node, which is kept for restarts.
    command: Command,
    /// The running process, or `None` while the node is stopped.
    process: Option<Child>,
}

/// The way in which the wait for the nodes ended, if no node failed.
#[derive(PartialEq)]
enum Startup {
    /// Every node is ready.
    Ready,
    /// A signal asked this process to exit.
    Interrupted,
}

/// Runs `count` nodes until SIGTERM, SIGINT or SIGHUP.
pub(crate) fn run(mut line: CommandLine, count: u16) -> anyhow::Result<()> {
    let settings = tailwater_node::settings(&line)?;

    // Declare the playground before the nodes, so that its directory is deleted after they are
    // killed.
    let playground = Playground::new();
    fs::create_dir_all(playground.dir())?;

    // This process runs the services, such as the console, so remove them from the flags that the
    // nodes inherit. The services do not get the environment variables with the master encryption
    // key.
    let services = ServicesPlan::for_playground_cluster(catalog(), &settings, playground.dir())?;
    let services = services.map(|plan| plan.without_variables(&key_variables(&settings)));
    logging::start(&logging::LogConfig::of(&settings)?)?;
    line.flags
        .retain(|(name, _)| !catalog().is_services_key(name));
    line.flags.push(("services", NO_SERVICES.to_owned()));

    // Catch the signals before starting the nodes, so that an early Ctrl-C also cleans up.
    let mut signals = Signals::new([SIGHUP, SIGINT, SIGTERM, SIGUSR1])?;
    let is_pinned = !settings.switch("no-cpu-pinning")?;
    let mut nodes = configure(line, count, is_pinned, &playground)?;
    for node in &mut nodes {
        node.start()?;
    }
    if wait_until_ready(&mut nodes, &mut signals)? == Startup::Interrupted {
        return Ok(());
    }

    // Start the demo clients in the background.
    let brokers = nodes.iter().map(|node| node.clients).collect();
    produce_demo_data(brokers)?;
    let service_urls = services.as_ref().map_or_else(Vec::new, ServicesPlan::urls);
    Playground::start_index(&service_urls)?;

    // Start the services, which run until their supervisor is dropped.
    let addresses: Vec<_> = nodes
        .iter()
        .map(|node| PlaygroundNode {
            clients: node.clients,
            admin: node.admin,
            cpu: node.cpu,
        })
        .collect();
    let _supervisor = match services {
        Some(plan) => Some(plan.start_for_nodes(&addresses)?),
        None => None,
    };

    print_banner(&banner(&nodes, &service_urls));
    supervise(&mut nodes, &mut signals)
}

/// Polls the nodes until all are ready, or until a signal other than SIGUSR1 arrives. Fails if a
/// node exits, or is not ready within [`STARTUP_TIMEOUT`].
fn wait_until_ready(nodes: &mut [Node], signals: &mut Signals) -> anyhow::Result<Startup> {
    let deadline = Instant::now() + STARTUP_TIMEOUT;
    loop {
        std::thread::sleep(POLL_INTERVAL);
        if signals.pending().any(|signal| signal != SIGUSR1) {
            return Ok(Startup::Interrupted);
        }

        // A node whose admin API cannot be reached yet counts as not ready.
        let first_unready = nodes
            .iter()
            .position(|node| !node.is_ready().unwrap_or(false));

        // Report a node that has exited at once, without waiting for the deadline.
        for node in &mut *nodes {
            if node.take_exit_status().is_some() {
                return Err(node.startup_error());
            }
        }

        let Some(index) = first_unready else {
            return Ok(Startup::Ready);
        };
        if Instant::now() > deadline {
            return Err(nodes[index].startup_error());
        }
    }
}

/// Returns `count` nodes with their addresses and command lines, without starting them.
fn configure(
    mut line: CommandLine,
    count: u16,
    is_pinned: bool,
    playground: &Playground,
) -> anyhow::Result<Vec<Node>> {
    let listen_base = take_base_address(&mut line, "listen", "127.0.0.1:9092", count)?;
    let admin_base = take_base_address(&mut line, "admin", ADMIN_DEFAULT, count)?;
    let client_address = |id: u16| add_to_port(listen_base, PORTS_PER_NODE * (id - 1));

    // Every node is a voter, and listens for other nodes on the port after its client port.
    let voters: Vec<_> = (1..=count)
        .map(|id| format!("{id}@{}", add_to_port(client_address(id), 1)))
        .collect();
    let voters = voters.join(",");

    // Give each node one CPU. Nodes share CPUs if there are more nodes than CPUs.
    let program = std::env::current_exe()?;
    let cpus = cpus_by_preference().into_iter().cycle();
    let mut nodes = Vec::new();
    for (id, cpu) in (1..=count).zip(cpus) {
        let clients = client_address(id);
        let admin = add_to_port(admin_base, id - 1);
        let dir = playground.dir().join(format!("node-{id}"));
        let single_shard = if is_pinned {
            ("cpus", cpu.to_string())
        } else {
            ("shards", "1".to_owned())
        };
        let default_flags = [
            ("node-id", id.to_string()),
            ("rack", format!("rack-{id}")),
            ("voters", voters.clone()),
            ("listen", clients.to_string()),
            ("admin", admin.to_string()),
            ("data-dir", dir.display().to_string()),
            single_shard,
            ("memory", "256MiB".to_owned()),
            ("wal-size", "64MiB".to_owned()),
        ];

        nodes.push(Node {
            id,
            clients,
            admin,
            cpu,
            log: dir.with_extension("log"),
            command: serve_command(&program, &default_flags, &line),
            process: None,
        });
    }
    Ok(nodes)
}

/// Removes the flag `name` from `line` and returns its address, or `default` if the flag is absent.
/// The nodes' ports count up from this address, so it must leave room for `node_count` nodes.
fn take_base_address(
    line: &mut CommandLine,
    name: &str,
    default: &str,
    node_count: u16,
) -> anyhow::Result<SocketAddr> {
    let text = match line.flags.iter().position(|(flag, _)| *flag == name) {
        Some(index) => {
            let (_, value) = line.flags.remove(index);
            value
        }
        None => default.to_owned(),
    };
    let address =
        parse_listen_address(&text).map_err(|reason| anyhow!("--{name} is `{text}`: {reason}"))?;

    let usable_ports = 1..=u16::MAX - PORTS_PER_NODE * node_count;
    if !address.ip().is_loopback() || !usable_ports.contains(&address.port()) {
        bail!("--{name} is `{text}`: --nodes needs a loopback address with a fixed port");
    }
    Ok(address)
}

fn add_to_port(base: SocketAddr, offset: u16) -> SocketAddr {
    SocketAddr::new(base.ip(), base.port() + offset)
}

/// Builds the `tailwater serve` command of one node from `default_flags` and the user's `line`.
fn serve_command(program: &Path, default_flags: &[(&str, String)], line: &CommandLine) -> Command {
    let mut command = Command::new(program);
    command
        .arg("serve")
        .env(CHILD_MARKER, "1")
        .stdin(Stdio::null());

    // Pass a default only if the user has not given the same flag.
    for (name, value) in default_flags {
        let is_overridden = line.flags.iter().any(|(flag, _)| flag == name);
        if !is_overridden {
            command.arg(format!("--{name}={value}"));
        }
    }

    // Pass on the user's flags, `--set` pairs and configuration file.
    for (name, value) in &line.flags {
        command.arg(format!("--{name}={value}"));
    }
    for pair in &line.pairs {
        command.arg(format!("--set={pair}"));
    }
    if let Some(file) = &line.file {
        command.arg("--config").arg(file);
    }

    // Put the node in its own process group, so that it does not get the terminal's signals.
    command.process_group(0);
    command
}

/// Reports nodes that exit and restarts them on SIGUSR1, until another signal arrives.
fn supervise(nodes: &mut [Node], signals: &mut Signals) -> anyhow::Result<()> {
    loop {
        let pending: Vec<i32> = signals.pending().collect();
        if pending.iter().any(|signal| *signal != SIGUSR1) {
            return Ok(());
        }
        // Any signal that is still in the list is SIGUSR1.
        let should_restart = !pending.is_empty();

        for node in &mut *nodes {
            if let Some(status) = node.take_exit_status() {
                let id = node.id;
                let own_pid = std::process::id();
                print_banner(&format!(
                    "node {id} exited ({status}); restart it with: kill -USR1 {own_pid}\n"
                ));
            }
            if should_restart && node.process.is_none() {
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

/// Produces demo records on a background thread. The thread retries after every error, because the
/// user may stop any number of nodes.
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

/// Returns the text that is printed after startup: the nodes, the services and commands to try.
fn banner(nodes: &[Node], service_urls: &[ServiceLink]) -> String {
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

    // Suggest commands that can be pasted as they are, with the actual addresses and PIDs.
    let bootstrap: Vec<String> = nodes.iter().map(|node| node.clients.to_string()).collect();
    let bootstrap = bootstrap.join(",");
    let own_pid = std::process::id();
    let first_pid = nodes.first().map_or(0, Node::pid);
    text + &format!(
        "
Producing demo records to the topic `orders`. Everything is deleted on exit. Try in another \
         terminal:
  export TAILWATER_BOOTSTRAP={bootstrap}
  tailwater consume orders --follow
  tailwater cluster status
  kill -9 {first_pid}    # kills node 1; the others take over
  kill -USR1 {own_pid}    # restarts every stopped node
"
    )
}

impl Node {
    /// Starts the node's process.
    fn start(&mut self) -> anyhow::Result<()> {
        let process = self
            .spawn()
            .map_err(|error| anyhow!("cannot start node {}: {error}", self.id))?;
        self.process = Some(process);
        Ok(())
    }

    /// Spawns the node's command, and appends its output to the log file.
    fn spawn(&mut self) -> io::Result<Child> {
        let log = File::options().create(true).append(true).open(&self.log)?;
        self.command.stdout(log.try_clone()?).stderr(log).spawn()
    }

    /// Returns the process ID, or 0 while the node is stopped.
    fn pid(&self) -> u32 {
        self.process.as_ref().map_or(0, Child::id)
    }

    /// Marks the node as stopped and returns its exit status, if its process has exited since the
    /// previous call.
    fn take_exit_status(&mut self) -> Option<ExitStatus> {
        let process = self.process.as_mut()?;
        let Ok(Some(status)) = process.try_wait() else {
            return None;
        };
        self.process = None;
        Some(status)
    }

    /// Returns whether the node's admin API responds to `GET /readyz` with status 200.
    fn is_ready(&self) -> io::Result<bool> {
        #[expect(clippy::disallowed_types, reason = "the supervisor runs no shards")]
        let mut stream = std::net::TcpStream::connect_timeout(&self.admin, RETRY_INTERVAL)?;
        stream.set_read_timeout(Some(RETRY_INTERVAL))?;
        write!(
            stream,
            "GET /readyz HTTP/1.1\r\nHost: {}\r\nConnection: close\r\n\r\n",
            self.admin
        )?;

        // Read the response only as far as the status code.
        let mut status = [0; "HTTP/1.1 200".len()];
        stream.read_exact(&mut status)?;
        Ok(status.ends_with(b" 200"))
    }

    /// Returns the error for a node that did not start, with the last line of its log.
    fn startup_error(&self) -> anyhow::Error {
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        let last_line = log.lines().next_back().unwrap_or("its log is empty");
        anyhow!("node {} did not start: {last_line}", self.id)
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
