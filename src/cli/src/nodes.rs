//! Finds the admin APIs of a cluster's nodes and queries them in parallel.
//!
//! [`NodeArgs::find`] uses the addresses that the user has named. Without addresses it *discovers*
//! the nodes: it asks each broker, over the Kafka protocol, where the broker's admin API listens.
//! Some nodes may be down, so every result is a [`Partial`], which also says which nodes are
//! missing and why.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use clap::Args;
use serde_json::Value;
use tailwater_client::{
    Address, AdminListener, Broker, Client, Config, Error, PORT, Thread, block_on,
};
use tailwater_settings::client::{BlockingClient, Target};
use tailwater_terminal::notice;

use crate::NoResponse;
use crate::admin_api::{ADDRESS_DEFAULT, ADDRESS_VARIABLE, AdminApiClient};
use crate::service_url::is_loopback;

/// Limits on the time that a failed broker can add to the discovery.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_TIMEOUT: Duration = Duration::from_secs(2);
const BROKER_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The most nodes that are queried at once.
const THREADS_MAX: usize = 64;

/// The `--admin` option, which names the nodes instead of discovering them.
#[derive(Debug, Clone, Args)]
pub(crate) struct NodeArgs {
    /// Admin APIs to query (`serve --admin`) [default: those of all brokers; without -b,
    /// $TAILWATER_ADMIN_URL if it is set]
    #[arg(long, value_name = "HOST:PORT,...")]
    admin: Option<String>,
}

/// A broker process whose admin API has responded.
#[derive(Debug, Clone)]
pub(crate) struct Node {
    /// The response of `/v1/node`, or null if the broker's version lacks that endpoint.
    identity: Value,
    pub(crate) api: AdminApiClient,
}

/// The values from some nodes, and the reason why each other node is missing.
#[derive(Debug)]
pub(crate) struct Partial<T> {
    pub(crate) found: Vec<T>,
    pub(crate) missing: Vec<String>,
}

/// The nodes of a cluster.
pub(crate) type Nodes = Partial<Node>;

impl NodeArgs {
    /// Returns the addresses that the user has named. The environment variable is ignored if a
    /// cluster is selected explicitly, as with `-b`, because the variable may be meant for another
    /// cluster.
    pub(crate) fn named(&self, target: &Target) -> Option<String> {
        if self.admin.is_some() || target.is_explicit() {
            return self.admin.clone();
        }
        std::env::var(ADDRESS_VARIABLE).ok()
    }

    /// Returns the named nodes, or else all nodes that can be discovered. Fails if no node
    /// responds.
    pub(crate) fn find(&self, target: &Target) -> anyhow::Result<Nodes> {
        match self.connect_named(target)? {
            Some(nodes) => Ok(nodes),
            None => Nodes::discover_or_local(target, None),
        }
    }

    /// Connects to the nodes that the user has named, or returns `None` if there are none. Fails if
    /// no node responds.
    pub(crate) fn connect_named(&self, target: &Target) -> anyhow::Result<Option<Nodes>> {
        let Some(addresses) = self.named(target) else {
            return Ok(None);
        };

        // The environment variable may be meant for another cluster than the credentials are.
        let mut kafka = target.config()?;
        if self.admin.is_none() {
            kafka.sasl = None;
        }
        Nodes::at(&addresses, &kafka).map(Some)
    }
}

impl Node {
    fn connect(api: AdminApiClient) -> anyhow::Result<Self> {
        let body = api.get("/v1/node")?.body;
        let identity = serde_json::from_str(&body).unwrap_or_default();
        Ok(Self { identity, api })
    }

    /// Connects to the admin API that a broker has reported, and checks that the same process
    /// answers there. Seen from this host, the address may belong to another process.
    fn connect_discovered(
        listener: AdminListener,
        advertised: &Address,
        kafka: &Config,
    ) -> anyhow::Result<Self> {
        let scheme = if listener.uses_tls { "https://" } else { "" };
        let address = format!("{scheme}{}", listener.address(advertised));

        match Self::connect(AdminApiClient::at(&address, kafka)) {
            Ok(node) if node.is(listener) => Ok(node),
            // A broker that advertises a loopback address is on this host, so a failure of TLS has
            // another cause than the one below.
            Err(error) if listener.uses_tls && is_loopback(&advertised.host) => Err(error),
            // The admin API has rejected the request.
            Err(error) if !error.is::<NoResponse>() => Err(error),
            // The admin API was not reached, or another process answered. A listener on loopback
            // explains both.
            _ if listener.bound.ip().is_loopback() => Err(anyhow!(
                "its admin API at {address} accepts only local clients; start it with --admin \
                 0.0.0.0:PORT, and with --secure or --admin-token FILE"
            )),
            Ok(_) => Err(anyhow!(
                "from this host, {address} reaches another process instead of its admin API"
            )),
            Err(error) => Err(error),
        }
    }

    /// Returns whether this node is the process that reported `listener`. Each broker process has a
    /// random *instance* ID, which it reports both over the Kafka protocol and through its admin
    /// API.
    fn is(&self, listener: AdminListener) -> bool {
        self.identity["instance"]
            .as_str()
            .and_then(|id| id.parse().ok())
            == Some(listener.instance)
    }

    /// Returns the node ID, unless the broker's version does not report it.
    pub(crate) fn id(&self) -> Option<i64> {
        self.identity["node_id"].as_i64()
    }

    /// Returns `broker ID`, or else the address.
    pub(crate) fn name(&self) -> String {
        self.id()
            .map_or_else(|| self.api.address(), |id| format!("broker {id}"))
    }

    /// Returns a sentence with the reason if the node says that it does not serve clients.
    pub(crate) fn why_unready(&self) -> anyhow::Result<Option<String>> {
        const SERVICE_UNAVAILABLE: i32 = 503;
        let response = self.api.get("/readyz")?;
        let reason = response.body.trim();
        let is_unready = response.status == SERVICE_UNAVAILABLE;
        Ok(is_unready
            .then(|| format!("{} is not ready, so writes may fail: {reason}", self.name())))
    }

    /// Returns the objects in the array `field` of the response to `path`, each with this node's ID
    /// as `broker`.
    pub(crate) fn list(&self, path: &str, field: &str) -> anyhow::Result<Vec<Value>> {
        let Some(Value::Array(mut items)) = self.api.json(path)?.get_mut(field).map(Value::take)
        else {
            anyhow::bail!("invalid response from the admin API: `{field}` is missing");
        };

        items.retain(Value::is_object);
        for item in &mut items {
            item["broker"] = self.id().into();
        }
        Ok(items)
    }
}

impl<T> Partial<T> {
    /// Separates values from errors. Returns the first error if there is no value.
    fn of(results: Vec<(String, anyhow::Result<T>)>) -> anyhow::Result<Self> {
        let mut found = Vec::new();
        let mut missing = Vec::new();
        let mut first_error = None;
        for (name, result) in results {
            match result {
                Ok(value) => found.push(value),
                Err(error) => {
                    missing.push(format!("{name}: {error:#}"));
                    first_error.get_or_insert(error);
                }
            }
        }

        match first_error {
            Some(error) if found.is_empty() => Err(error),
            _ => Ok(Self { found, missing }),
        }
    }

    /// Returns the values, after a warning on standard error for each missing node.
    pub(crate) fn or_warn(self) -> Vec<T> {
        for reason in &self.missing {
            notice!("warning: partial data: {reason}");
        }
        self.found
    }

    /// Converts all values together.
    pub(crate) fn map<U>(self, convert: impl FnOnce(Vec<T>) -> Vec<U>) -> Partial<U> {
        Partial {
            found: convert(self.found),
            missing: self.missing,
        }
    }
}

impl Nodes {
    /// Connects to comma-separated addresses. Fails if none responds.
    fn at(addresses: &str, kafka: &Config) -> anyhow::Result<Self> {
        let addresses = Vec::from_iter(BTreeSet::from_iter(addresses.split(',').map(str::trim)));
        let mut nodes = Self::of(in_parallel(&addresses, |address| {
            let api = AdminApiClient::at_named(address, kafka);
            ((*address).to_owned(), Node::connect(api))
        }))?;

        // The nodes report the size of their cluster. Note it if fewer addresses than that were
        // named.
        let sizes = nodes
            .found
            .iter()
            .filter_map(|node| node.identity["brokers"].as_u64());
        if let Some(size) = sizes.max().filter(|size| *size > addresses.len() as u64) {
            let names: Vec<_> = nodes.found.iter().map(Node::name).collect();
            nodes.missing.push(format!(
                "only {} of {size} brokers; to query all brokers, use -b without --admin",
                names.join(", ")
            ));
        }
        Ok(nodes)
    }

    /// Discovers all brokers, or `only` one. Fails if no broker is found.
    ///
    /// If discovery fails for a broker at the default address, this tries the admin API at its
    /// default address too, so that a local broker needs no Kafka credentials.
    pub(crate) fn discover_or_local(target: &Target, only: Option<i32>) -> anyhow::Result<Self> {
        let is_default = |address: &Address| {
            matches!(&*address.host, "localhost" | "127.0.0.1") && address.port == PORT
        };
        let is_local = target.config()?.bootstrap.iter().all(is_default);

        let discovered = Self::discover(target, only, &[]).and_then(|nodes| {
            ensure!(
                !nodes.found.is_empty(),
                NoResponse(format!(
                    "cannot reach the admin API: {}",
                    nodes.missing.join("; ")
                ))
            );
            Ok(nodes)
        });
        match discovered {
            Err(error) if is_local && !target.is_explicit() => {
                Self::at(ADDRESS_DEFAULT, &target.config()?).map_err(|_| error)
            }
            nodes => nodes,
        }
    }

    /// Asks all brokers, or `only` one, for their admin APIs. The `known` nodes are included in the
    /// result without being asked again.
    pub(crate) fn discover(
        target: &Target,
        only: Option<i32>,
        known: &[Node],
    ) -> anyhow::Result<Self> {
        let mut client = connect_with_short_timeouts(target)?;
        let mut brokers = block_on(client.describe_brokers())?.brokers;
        let fenced = block_on(client.fenced_brokers())?;
        brokers.extend(fenced.clone());
        brokers.retain(|id, _| only.is_none_or(|only| only == *id));

        // Ask each broker where its admin API listens.
        let mut nodes = Self {
            found: known.to_vec(),
            missing: Vec::new(),
        };

        let mut listeners = Vec::new();
        let mut instances = BTreeSet::new();
        for (id, broker) in brokers {
            if known.iter().any(|node| node.id() == Some(id.into())) {
                continue;
            }
            let listener = if fenced.contains_key(&id) {
                Err(anyhow!("it is fenced"))
            } else {
                listener_of(&mut client, id)
            };
            match listener {
                Ok(listener) => {
                    // With `--shard-direct`, a process advertises each of its threads as a separate
                    // broker. Those brokers have the same instance ID, so connect to only one of
                    // them.
                    let is_known = known.iter().any(|node| node.is(listener));
                    if !is_known && instances.insert(listener.instance) {
                        listeners.push((id, listener, broker.addr));
                    }
                }
                // The other brokers have the same ACLs.
                Err(error)
                    if error
                        .downcast_ref()
                        .is_some_and(tailwater_client::Error::is_unauthorized) =>
                {
                    let needed = "finding the admin API needs describe-configs on the cluster";
                    return Err(error.context(needed));
                }
                Err(error) => nodes.missing.push(format!("broker {id}: {error:#}")),
            }
        }

        // Connect to all of the admin APIs at once.
        let kafka = target.config()?;
        let connected = in_parallel(&listeners, |(id, listener, address)| {
            (*id, Node::connect_discovered(*listener, address, &kafka))
        });

        for (id, node) in connected {
            match node {
                Ok(node) => nodes.found.push(node),
                Err(error) => nodes.missing.push(format!("broker {id}: {error:#}")),
            }
        }
        Ok(nodes)
    }

    /// Runs `query` for all nodes at once. Fails only if the query fails for every node.
    pub(crate) fn query<'a, T: Send>(
        &'a self,
        query: impl Fn(&'a Node) -> anyhow::Result<T> + Sync,
    ) -> anyhow::Result<Partial<T>> {
        let mut results = Partial::of(in_parallel(&self.found, |node| (node.name(), query(node))))?;
        results.missing.extend_from_slice(&self.missing);
        Ok(results)
    }
}

/// Connects with timeouts that suit a cluster in which some brokers have failed.
pub(crate) fn connect_with_short_timeouts(target: &Target) -> anyhow::Result<BlockingClient> {
    let mut config = target.config()?;
    config.request_timeout = config.request_timeout.min(REQUEST_TIMEOUT);
    config.timeout = config.timeout.min(RETRY_TIMEOUT);
    Ok(block_on(Client::connect(Thread::default(), config))?)
}

/// Runs `query` for all `brokers` at once, each on a connection of its own and with short timeouts,
/// so that failed brokers delay a command only briefly. Returns each broker's result.
pub(crate) fn query_brokers<T: Send>(
    config: &Config,
    brokers: &BTreeMap<i32, Broker>,
    query: impl Fn(&mut BlockingClient, i32) -> Result<T, Error> + Sync,
) -> BTreeMap<i32, Result<T, Error>> {
    let mut config = config.clone();
    config.connect_timeout = config.connect_timeout.min(BROKER_CONNECT_TIMEOUT);
    config.request_timeout = config.request_timeout.min(REQUEST_TIMEOUT);
    config.timeout = config.timeout.min(RETRY_TIMEOUT);

    let brokers = Vec::from_iter(brokers);
    let results = in_parallel(&brokers, |&(&id, broker)| {
        let mut config = config.clone();
        config.bootstrap = vec![broker.addr.clone()];
        let connected = block_on(Client::connect(Thread::default(), config));
        (id, connected.and_then(|mut client| query(&mut client, id)))
    });
    results.into_iter().collect()
}

/// Returns the IDs of the brokers that are not fenced.
pub(crate) fn running_brokers(client: &mut BlockingClient) -> anyhow::Result<Vec<i32>> {
    Ok(block_on(client.describe_brokers())?
        .brokers
        .into_keys()
        .collect())
}

fn listener_of(client: &mut BlockingClient, id: i32) -> anyhow::Result<AdminListener> {
    block_on(client.admin_listener(id))?
        .context("the admin API is not enabled; restart the broker with --admin HOST:PORT")
}

/// Calls `run` for each input, on up to [`THREADS_MAX`] threads at a time. Returns the outputs in
/// the order of the inputs.
fn in_parallel<'a, I: Sync, T: Send>(inputs: &'a [I], run: impl Fn(&'a I) -> T + Sync) -> Vec<T> {
    let mut outputs = Vec::new();
    let run = &run;
    for chunk in inputs.chunks(THREADS_MAX) {
        std::thread::scope(|scope| {
            let threads: Vec<_> = chunk
                .iter()
                .map(|input| scope.spawn(move || run(input)))
                .collect();
            for thread in threads {
                outputs.push(thread.join().expect("a query does not panic"));
            }
        });
    }
    outputs
}
