//! What an operator does to a simulated cluster: snapshots, addresses, voters and offline commands.

use std::cell::RefCell;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use tailwater_client::kafka_protocol::{ResponseError, messages as m};
use tailwater_server::ClusterConfig;
use tailwater_shards::dir;
use tailwater_shards::sim::DiskBackup;
use uuid::Uuid;

use super::admin::ignoring;
use super::client::RequestError;
use super::fixture::{SimCluster, WAIT_MAX};
use super::monitor::Monitor;

impl SimCluster {
    /// Returns the cluster configuration of a node's next startup.
    pub fn cluster_config_mut(&mut self, node: i32) -> &mut ClusterConfig {
        self.config_mut(node)
            .cluster
            .as_mut()
            .expect("the node is in a cluster")
    }

    /// Returns the message with which a node's `/readyz/in-sync` fails, or `None` if it succeeds.
    pub fn in_sync_wait(&self, node: i32) -> Option<String> {
        let process = &self.node(node).config.process;
        if self.is_ready(node) {
            return process.in_sync_wait.get();
        }
        let reason = process.startup_wait.get();
        Some(reason.unwrap_or_else(|| "not ready".to_owned()))
    }

    /// Waits until a node's `/readyz/in-sync` succeeds. Returns the time taken.
    pub fn wait_until_node_in_sync(&mut self, node: i32) -> Duration {
        self.wait_until(&format!("node {node} to be in sync"), WAIT_MAX, |cluster| {
            cluster.in_sync_wait(node).is_none()
        })
    }

    /// Runs a command on the machine of a stopped node. Returns `None` if its process was killed.
    pub fn run_offline<T: 'static>(
        &mut self,
        node: i32,
        command: impl AsyncFnOnce() -> T + Clone + 'static,
    ) -> Option<T> {
        let machine = self.machine(node).clone();
        let result = Rc::new(RefCell::new(None));
        let shared = Rc::clone(&result);
        let process = self.sim.boot_on(&machine, 1, move |_| {
            let command = command.clone();
            let result = Rc::clone(&shared);
            async move { drop(result.replace(Some(command().await))) }
        });
        self.wait_until("a command to exit", WAIT_MAX, |cluster| {
            !cluster.sim.is_running(process)
        });
        result.take()
    }

    /// Removes a file of a stopped node.
    pub fn remove_file(&mut self, node: i32, path: PathBuf) {
        self.note(format!("remove {} on node {node}", path.display()));
        self.run_offline(node, async move || dir::remove_file(&path).await);
    }

    /// Cuts the power of all machines, and copies their disks.
    pub fn snapshot_all(&mut self) -> Vec<DiskBackup> {
        self.power_off_all();
        self.node_ids()
            .map(|node| self.machine(node).back_up_disk())
            .collect()
    }

    /// Stops all nodes and gives them the disks of [`Self::snapshot_all`]. The invariants forget
    /// what happened since.
    pub fn restore_all(&mut self, disks: &[DiskBackup]) {
        self.power_off_all();
        self.note("restore all disks");
        (1..)
            .zip(disks)
            .for_each(|(node, disk)| self.machine(node).restore_disk(disk));
        let lossy_topics = std::mem::take(&mut self.monitor.lossy_topics);
        self.monitor = Monitor::default();
        self.monitor.lossy_topics = lossy_topics;
    }

    /// Makes the nodes reach each other by name, on `port`, from their next startup on.
    pub fn use_host_names(&mut self, port: u16) {
        self.note(format!("use host names and port {port}"));
        let name = |node| format!("node-{node}");
        for node in self.node_ids() {
            self.sim
                .network()
                .set_host(&name(node), self.machine(node).ip());
            let config = self.cluster_config_mut(node);
            config.listen.set_port(port);
            config.advertise.host = name(node);
            config.advertise.port = port;
            for voter in &mut config.voters {
                voter.address.host = name(voter.node_id);
                voter.address.port = port;
            }
        }
    }

    /// Delays the traffic between a node and all others, in each direction. `None` removes the
    /// delay.
    pub fn delay_links(&mut self, node: i32, delay: Option<std::ops::Range<Duration>>) {
        for other in self.node_ids().filter(|other| *other != node) {
            for (from, to) in [(node, other), (other, node)] {
                self.sim
                    .network()
                    .link_delay(self.party(from), self.party(to), delay.clone());
            }
        }
    }

    /// Returns the ID of a node's metadata log, according to its registration.
    pub fn directory_id(&self, node: i32) -> Uuid {
        let id = self
            .newest_image()
            .and_then(|image| Some(image.cluster()?.broker(node)?.identity.metadata_directory));
        id.expect("the node is registered")
    }

    /// Makes a node a voter, unless it is one.
    pub fn add_voter(&mut self, node: i32) {
        let request = m::AddRaftVoterRequest::default()
            .with_cluster_id(None)
            .with_timeout_ms(4000)
            .with_voter_id(node)
            .with_voter_directory_id(self.directory_id(node));
        self.retry(&format!("add voter {node}"), async move |client| {
            ignoring(
                ResponseError::DuplicateVoter,
                RequestError::check(client.call(node, 0, &request).await?.error_code),
            )
        });
    }

    /// Makes a node an observer, unless it is one.
    pub fn remove_voter(&mut self, node: i32) {
        let request = m::RemoveRaftVoterRequest::default()
            .with_cluster_id(None)
            .with_voter_id(node)
            .with_voter_directory_id(self.directory_id(node));
        self.retry(&format!("remove voter {node}"), async move |client| {
            let to = client.any_node();
            ignoring(
                ResponseError::VoterNotFound,
                RequestError::check(client.call(to, 0, &request).await?.error_code),
            )
        });
    }
}
