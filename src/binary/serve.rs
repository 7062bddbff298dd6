//! `serve`: a broker with its services.

use tailwater_node::{Node, RunningNode, key_variables};
use tailwater_service_host::{BrokerListener, ParentBroker, ServicesPlan, Supervisor};
use tailwater_settings::CommandLine;
use tailwater_terminal::to_message;

use super::playground::Playground;
use super::playground_cluster;
use crate::catalog;

/// Runs the broker until SIGTERM or SIGINT. The error is a message for the user.
pub(super) fn serve(
    mut line: CommandLine,
    is_playground: bool,
    secure: bool,
) -> Result<(), String> {
    let playground = is_playground.then(Playground::new);
    if let Some(playground) = &playground {
        playground.add_flags(&mut line);
    }
    playground_cluster::exit_with_parent();
    let mut node = Node::configure(&line, secure)?;
    let services =
        ServicesPlan::for_broker(catalog(), &node.settings, &as_parent(&node), is_playground)?;
    let services = services.map(|plan| plan.without_variables(&key_variables(&node.settings)));
    let service_urls = services.as_ref().map_or_else(Vec::new, ServicesPlan::urls);
    node.admin_auth.services_token = services.as_ref().and_then(ServicesPlan::admin_token);
    node.service_urls.clone_from(&service_urls);
    node.stops_on_hangup = is_playground;
    let running = node.start()?;
    let supervisor = services
        .map(|plan| start_services(plan, &running))
        .transpose()?;
    running.print_banner();
    if is_playground {
        Playground::begin(running.server().addr(), &service_urls).map_err(to_message)?;
    }
    running.join(|| drop(supervisor))
}

fn as_parent(node: &Node) -> ParentBroker<'_> {
    let listeners = node.config.listeners.iter().map(|listener| {
        let direct = || listener.shard_direct.as_ref()?.advertise.as_ref();
        let advertised = listener.advertise.as_ref().or_else(direct);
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

fn start_services(plan: ServicesPlan, running: &RunningNode) -> Result<Supervisor, String> {
    let info = running.server().info();
    let listeners = info
        .listeners
        .iter()
        .filter(|one| one.name == plan.listener_name());
    // The advertised address is the one for which the certificate is valid, and clients continue
    // there anyway.
    let bootstrap = listeners.filter_map(|one| {
        let shard = || one.shards.first().map(|shard| shard.advertised.clone());
        one.advertised.clone().or_else(shard)
    });
    let bootstrap = bootstrap.collect();
    let shard_cpus = if info.is_pinned {
        info.cpus.clone()
    } else {
        Vec::new()
    };
    plan.start(bootstrap, running.admin_address(), shard_cpus)
}
