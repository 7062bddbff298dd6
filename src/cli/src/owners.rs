//! The metadata, groups and transactional IDs that are charged to users. `users usage` lists them,
//! and `configs clear` removes one user's configurations. Topics and groups are deleted with
//! `topics delete` and `groups delete`, and open transactions time out.

use std::collections::BTreeMap;

use anyhow::Context as _;
use bytesize::ByteSize;
use clap::Args;
use serde_json::json;
use tailwater_client::{ConfigResource, Listed, block_on};
use tailwater_metadata::{
    Budget, BudgetStatus, BudgetUtilization, OwnedItem, OwnedItems, Utilization,
};
use tailwater_settings::client::BlockingClient;
use tailwater_terminal::table::{Column, Row};
use tailwater_terminal::{counted, notice};

use crate::dry_run::Execute;
use crate::output::ClusterArgs;

#[derive(Debug, Args)]
pub(crate) struct ShowUsage {
    /// List each item of this user [default: the totals of all users]
    name: Option<String>,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ClearConfigs {
    /// The user to whom the configurations are charged. The user need not exist any more
    #[arg(long, value_name = "USER")]
    owner: String,
    #[command(flatten)]
    execute: Execute,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

const BUDGET: Column = Column("budget", "the limit that the items count against");
const COUNT: Column = Column(
    "count",
    "number of partitions, configurations or other items",
);
const BYTES: Column = Column("bytes", "size of the names and values, or estimated memory");

const TOTALS: [Column; 6] = [
    Column("user", "user name"),
    BUDGET,
    COUNT,
    BYTES,
    Column("limit", "size of the budget, for all users together"),
    Column(
        "percent_full",
        "how much of the limit all users together hold; for a limit per shard, on the fullest shard",
    ),
];
const ITEMS: [Column; 4] = [
    Column(
        "name",
        "topic, group, transactional ID, subscription or quota entity",
    ),
    BUDGET,
    COUNT,
    BYTES,
];

/// The names under which the coordinators' state is listed. Both count against the same memory.
const GROUPS: &str = "groups";
const TRANSACTIONAL_IDS: &str = "transactional IDs";

/// Something that is charged to a user, in the metadata or in a coordinator.
struct Charge {
    principal: String,
    /// The name of the budget.
    budget: &'static str,
    name: String,
    count: usize,
    bytes: usize,
}

impl Charge {
    fn of_metadata(item: OwnedItem) -> Self {
        Self {
            principal: item.owner.to_string(),
            budget: item.budget.name(),
            name: item.name,
            count: item.count,
            bytes: item.bytes,
        }
    }

    fn of_coordinator(
        budget: &'static str,
        name: &str,
        holding: tailwater_client::Holding,
    ) -> Self {
        Self {
            principal: holding.principal,
            budget,
            name: name.to_owned(),
            count: 1,
            bytes: usize::try_from(holding.bytes).unwrap_or(usize::MAX),
        }
    }

    /// Returns a row of [`ITEMS`].
    fn row(&self) -> Row {
        vec![
            json!(self.name),
            json!(self.budget),
            json!(self.count),
            json!(self.bytes),
        ]
    }
}

/// What one user holds of one budget.
#[derive(Default)]
struct Holding {
    count: usize,
    bytes: usize,
}

/// The size of a budget, and how full it is.
struct Capacity {
    /// The limit as text, such as `100000 and 16.0 MiB`.
    limit: String,
    percent_full: u64,
}

impl Capacity {
    /// Describes a budget of the metadata. It is as full as the fuller one of its limits.
    fn of_metadata(utilization: BudgetUtilization) -> Self {
        let BudgetUtilization { count, bytes, .. } = utilization;
        let count_limit = count.map(|count| count.limit.to_string());
        let bytes_limit = bytes.map(|bytes| ByteSize(bytes.limit).to_string());
        let limits = Vec::from_iter(count_limit.into_iter().chain(bytes_limit));

        let percentages = count.into_iter().chain(bytes).map(Utilization::percent);
        Self {
            limit: limits.join(" and "),
            percent_full: percentages.max().unwrap_or(0),
        }
    }

    fn of_coordinator(memory: Utilization) -> Self {
        Self {
            limit: format!("{} per shard", ByteSize(memory.limit)),
            percent_full: memory.percent(),
        }
    }
}

/// Returns each budget's capacity by its name, as the broker reports it on which it is fullest.
fn capacities(client: &mut BlockingClient) -> anyhow::Result<BTreeMap<&'static str, Capacity>> {
    let mut reported = Vec::new();
    for &broker in block_on(client.describe_brokers())?.brokers.keys() {
        let configs = block_on(client.broker_configs(broker, &[BudgetStatus::CONFIG]))?;
        let json = configs
            .get(BudgetStatus::CONFIG)
            .with_context(|| format!("broker {broker} does not report its budgets"))?;
        let status: BudgetStatus = serde_json::from_str(json)
            .with_context(|| format!("the budgets of broker {broker} are malformed"))?;

        for utilization in status.metadata {
            reported.push((
                utilization.budget.name(),
                Capacity::of_metadata(utilization),
            ));
        }
        for name in [GROUPS, TRANSACTIONAL_IDS] {
            reported.push((name, Capacity::of_coordinator(status.coordinator_memory)));
        }
    }

    // The map keeps the last entry of each name.
    reported.sort_by_key(|(_, capacity)| capacity.percent_full);
    Ok(BTreeMap::from_iter(reported))
}

/// Says who may list owners, if `error` denies the listing.
fn explain_denial(error: tailwater_client::Error) -> anyhow::Error {
    if !error.is_unauthorized() {
        return error.into();
    }
    anyhow::Error::new(error).context("only administrators may list what is charged to users")
}

/// Returns the items that are charged to `user`, or to any user.
pub(crate) fn owned_items(
    client: &mut BlockingClient,
    user: Option<&str>,
) -> anyhow::Result<Vec<OwnedItem>> {
    let is_selected = |item: &OwnedItem| user.is_none_or(|user| is_user(&item.owner, user));

    let mut items = Vec::new();
    let mut position = None;
    loop {
        let page = block_on(client.owned_items(&serde_json::to_string(&position)?))
            .map_err(explain_denial)?;
        let page: OwnedItems =
            serde_json::from_str(&page).context("the broker's list of owners is malformed")?;
        items.extend(page.items.into_iter().filter(is_selected));

        if page.next.is_none() {
            return Ok(items);
        }
        anyhow::ensure!(page.next > position, "the broker's list of owners repeats");
        position = page.next;
    }
}

/// Returns the groups that `user` has created. Groups to which it has only added are left out.
pub(crate) fn owned_groups(client: &mut BlockingClient, user: &str) -> anyhow::Result<Vec<Listed>> {
    let mut groups = block_on(client.list_groups_with_holdings()).map_err(explain_denial)?;
    groups.retain(|group| {
        let owner = group.holdings.first();
        owner.is_some_and(|owner| is_user(&owner.principal, user))
    });
    Ok(groups)
}

/// Returns everything that is charged to `user`, or to any user.
fn charges(client: &mut BlockingClient, user: Option<&str>) -> anyhow::Result<Vec<Charge>> {
    let metadata = owned_items(client, user)?;
    let mut charges = Vec::from_iter(metadata.into_iter().map(Charge::of_metadata));

    for group in block_on(client.list_groups_with_holdings())? {
        for holding in group.holdings {
            charges.push(Charge::of_coordinator(GROUPS, &group.group, holding));
        }
    }
    for listed in block_on(client.list_transactions_with_holdings())? {
        if let Some(holding) = listed.holding {
            charges.push(Charge::of_coordinator(
                TRANSACTIONAL_IDS,
                &listed.id,
                holding,
            ));
        }
    }

    charges.retain(|charge| user.is_none_or(|user| is_user(&charge.principal, user)));
    Ok(charges)
}

fn user_name(principal: &str) -> &str {
    principal.strip_prefix("User:").unwrap_or(principal)
}

/// Returns whether `user`, such as `alice` or `User:alice`, names `principal`.
fn is_user(principal: &str, user: &str) -> bool {
    user == principal || user == user_name(principal)
}

/// Returns one row of [`TOTALS`] for each budget and user, with a budget's largest holder first.
fn total_rows(charges: &[Charge], capacities: &BTreeMap<&str, Capacity>) -> Vec<Row> {
    let mut holdings = BTreeMap::<(&str, &str), Holding>::new();
    for charge in charges {
        let user = user_name(&charge.principal);
        let holding = holdings.entry((charge.budget, user)).or_default();
        holding.count += charge.count;
        holding.bytes = holding.bytes.saturating_add(charge.bytes);
    }

    let mut holdings = Vec::from_iter(holdings);
    holdings.sort_by_key(|((budget, _), holding)| {
        (*budget, std::cmp::Reverse((holding.bytes, holding.count)))
    });
    let rows = holdings.into_iter().map(|((budget, user), holding)| {
        let capacity = capacities.get(budget);
        vec![
            json!(user),
            json!(budget),
            json!(holding.count),
            json!(holding.bytes),
            json!(capacity.map(|capacity| &capacity.limit)),
            json!(capacity.map(|capacity| capacity.percent_full)),
        ]
    });
    rows.collect()
}

/// Returns the resource of a group's configuration or of a subscription. The configuration of a
/// topic is never cleared, because the default retention could delete its records.
fn clearable_resource(item: &OwnedItem) -> Option<ConfigResource> {
    match item.budget {
        Budget::GroupConfigs => Some(ConfigResource::Group(item.name.clone())),
        Budget::Subscriptions => Some(ConfigResource::ClientMetrics(item.name.clone())),
        _ => None,
    }
}

impl ShowUsage {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        let user = self.name.as_deref();
        let columns: &[Column] = if user.is_some() { &ITEMS } else { &TOTALS };
        self.cluster_args.show(columns, |client| {
            let charges = charges(client, user)?;
            if charges.is_empty() {
                notice!(
                    "nothing is charged to {}; users are charged only while ACLs are enforced, and \
                     an administrator's topics and configurations have no owner",
                    user.unwrap_or("any user")
                );
            }

            if user.is_some() {
                return Ok(charges.iter().map(Charge::row).collect());
            }
            Ok(total_rows(&charges, &capacities(client)?))
        })
    }
}

impl ClearConfigs {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        let mut resources = Vec::new();
        let client = self.cluster_args.query(&ITEMS, |client| {
            let mut rows = Vec::new();
            for item in owned_items(client, Some(&self.owner))? {
                if let Some(resource) = clearable_resource(&item) {
                    resources.push(resource);
                    rows.push(Charge::of_metadata(item).row());
                }
            }
            Ok(rows)
        })?;
        let Some(mut client) = client else {
            return Ok(());
        };

        let owner = &self.owner;
        if resources.is_empty() {
            notice!("no group or subscription is charged to {owner}: see `tailwater users usage`");
        } else if self.execute.is_confirmed() {
            block_on(client.clear_resource_configs(&resources))?;
            notice!(
                "cleared {} of {owner}",
                counted(resources.len(), "configuration")
            );
        }
        Ok(())
    }
}
