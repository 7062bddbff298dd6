//! The metadata that is charged to users: `users usage` lists it, and `configs clear` removes one
//! user's configurations. Topics are deleted with `topics delete`.

use std::collections::BTreeMap;

use anyhow::Context as _;
use clap::Args;
use serde_json::json;
use tailwater_client::{ConfigResource, block_on};
use tailwater_metadata::{Budget, OwnedItem, OwnedItems};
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

const BUDGET: Column = Column("budget", "the limit that the metadata counts against");
const COUNT: Column = Column("count", "number of partitions, configurations or entities");
const BYTES: Column = Column("bytes", "size of the names and values");

const TOTALS: [Column; 4] = [Column("user", "user name"), BUDGET, COUNT, BYTES];
const ITEMS: [Column; 4] = [
    Column("name", "topic, group, subscription or quota entity"),
    BUDGET,
    COUNT,
    BYTES,
];

/// What one user holds of one budget.
#[derive(Default)]
struct Holding {
    count: usize,
    bytes: usize,
}

/// Returns the items that are charged to `user`, or to any user.
pub(crate) fn owned_items(
    client: &mut BlockingClient,
    user: Option<&str>,
) -> anyhow::Result<Vec<OwnedItem>> {
    let is_selected =
        |item: &OwnedItem| user.is_none_or(|user| user == user_name(item) || user == &*item.owner);

    let mut items = Vec::new();
    let mut position = None;
    loop {
        let page = block_on(client.owned_items(&serde_json::to_string(&position)?))?;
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

fn user_name(item: &OwnedItem) -> &str {
    item.owner.strip_prefix("User:").unwrap_or(&item.owner)
}

fn item_row(item: &OwnedItem) -> Row {
    vec![
        json!(item.name),
        json!(item.budget.name()),
        json!(item.count),
        json!(item.bytes),
    ]
}

/// Returns one row of [`TOTALS`] for each budget and user, with a budget's largest holder first.
fn total_rows(items: &[OwnedItem]) -> Vec<Row> {
    let mut holdings = BTreeMap::<(Budget, &str), Holding>::new();
    for item in items {
        let holding = holdings.entry((item.budget, user_name(item))).or_default();
        holding.count += item.count;
        holding.bytes += item.bytes;
    }

    let mut holdings = Vec::from_iter(holdings);
    holdings.sort_by_key(|((budget, _), holding)| {
        (*budget, std::cmp::Reverse((holding.bytes, holding.count)))
    });
    let rows = holdings.into_iter().map(|((budget, user), holding)| {
        vec![
            json!(user),
            json!(budget.name()),
            json!(holding.count),
            json!(holding.bytes),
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
        match self.name.as_deref() {
            Some(user) => self.cluster_args.show(&ITEMS, |client| {
                let items = owned_items(client, Some(user))?;
                Ok(items.iter().map(item_row).collect())
            }),
            None => self.cluster_args.show(&TOTALS, |client| {
                Ok(total_rows(&owned_items(client, None)?))
            }),
        }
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
                    rows.push(item_row(&item));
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
