//! `tailwater serve`: runs a broker together with its *services*, such as the console and the
//! schema registry. The services run in a child process, and connect to the broker as Kafka
//! clients.
//!
//! [`serve`] plans the services from the broker's configuration, starts the broker, and then starts
//! the services with the addresses that the broker has bound. With `--playground`, the broker uses
//! a temporary directory and gets demo data.

use tailwater_node::{Node, RunningNode, key_variables};
use tailwater_service_host::{BrokerListener, ParentBroker, ServicesPlan, Supervisor};
use tailwater_settings::CommandLine;

use super::playground::Playground;
use crate::catalog;

/// Runs the broker until SIGTERM or SIGINT.
pub(super) fn serve(mut line: CommandLine, is_playground: bool) -> anyhow::Result<()> {
    // The playground deletes the data directory when it is dropped, at the end of this function.
    let playground = is_playground.then(Playground::new);
    if let Some(playground) = &playground {
        playground.add_flags(&mut line);
    }

    // If this process is a node of a playground cluster or a scratch broker, make it exit with its
    // parent.
    tailwater_node::exit_with_parent();

    // Plan the services before starting the broker, which needs their URLs and admin token. The
    // services do not inherit the environment variables that hold the broker's keys.
    let mut node = Node::configure(&line)?;
    if is_playground && node.settings.switch("secure")? {
        let reason = "the playground has no TLS or passwords: remove this setting";
        return Err(node.settings.reject("secure", reason).into());
    }
    let services =
        ServicesPlan::for_broker(catalog(), &node.settings, &as_parent(&node), is_playground)?;
    let services = services.map(|plan| plan.without_variables(&key_variables(&node.settings)));
    let service_urls = services.as_ref().map_or_else(Vec::new, ServicesPlan::urls);
    node.admin_auth.services_token = services.as_ref().and_then(ServicesPlan::admin_token);
    node.service_urls.clone_from(&service_urls);

    // Stop a playground when its terminal closes, so that its directory is deleted.
    node.stops_on_hangup = is_playground;
    if is_playground {
        node.share_machine();
    }

    // Start the broker first, because the services are its clients.
    let running = node.start()?;
    let supervisor = match services {
        Some(plan) => Some(start_services(plan, &running)?),
        None => None,
    };
    running.print_banner();
    if is_playground {
        Playground::start_demo(running.server().addr(), &service_urls)?;
    }

    // Dropping the supervisor stops the services.
    running.join(|| drop(supervisor))
}

/// Returns the parts of the node's configuration that its services need in order to connect.
fn as_parent(node: &Node) -> ParentBroker<'_> {
    let listeners = node.config.listeners.iter().map(|listener| {
        // With `shard-direct`, each shard (broker thread) has its own port, and the listener may
        // have no advertised address. Use the shards' address in that case.
        let shard_direct = listener.shard_direct.as_ref();
        let shard_advertised = shard_direct.and_then(|direct| direct.advertise.as_ref());
        let advertised = listener.advertise.as_ref().or(shard_advertised);
        BrokerListener {
            name: &listener.name,
            listen: listener.listen,
            advertised_host: advertised.map(|address| address.host.as_str()),
            tls: listener.tls.as_ref(),
            sasl: listener.sasl.as_ref().map(|sasl| &*sasl.mechanisms),
        }
    });

    ParentBroker {
        listeners: listeners.collect(),
        data_dir: &node.config.data_dir,
        is_standalone: node.config.cluster.is_none(),
        cluster_trust: node.config.security.cluster_trust.as_ref(),
        admin_uses_tls: node.admin_auth.tls.is_some(),
        admin_is_mutual: node.admin_auth.is_mutual,
    }
}

/// Starts the planned services as clients of the running broker.
fn start_services(plan: ServicesPlan, running: &RunningNode) -> anyhow::Result<Supervisor> {
    let info = running.server().info();

    // Bootstrap the services from the advertised address of their listener, or else of its first
    // shard. The certificate is valid for that address, and metadata sends clients there anyway.
    let mut bootstrap = Vec::new();
    for listener in &info.listeners {
        if listener.name != plan.listener_name() {
            continue;
        }
        if let Some(address) = &listener.advertised {
            bootstrap.push(address.clone());
        } else if let Some(shard) = listener.shards.first() {
            bootstrap.push(shard.advertised.clone());
        }
    }

    let shard_cpus = if info.is_pinned {
        info.cpus.clone()
    } else {
        Vec::new()
    };
    Ok(plan.start(bootstrap, running.admin_address(), shard_cpus)?)
}
