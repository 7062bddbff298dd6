//! Plans and exports the `links` section of a file for `tailwater apply`.
//!
//! A *link* copies topics from another cluster, and each read-only copy is a *mirror*. A link is
//! nothing but a set of configuration values: setting the first values creates it, and removing all
//! values deletes it. [`plan`] therefore expresses every change as a difference of values.
//! *Pruning* (`--prune`) removes what the file does not list.
//!
//! Mirrors belong to their link, so the section `topics` neither exports nor prunes them.

use std::collections::{BTreeMap, BTreeSet};

use tailwater_client::{ConfigChange, Error, block_on};
use tailwater_metadata::link::{ACTION_CONFIG, LinkStatus};
use tailwater_settings::client::BlockingClient;

use super::change::{Action, Change};
use super::file::{LinkEntries, Scalar, Values};
use super::plan::{Plan, is_same_value, transition};
use super::spec::{Problem, to_path};

/// The key that `links pause` and `links failover` set. It is neither exported nor pruned.
const PAUSED: &str = "paused";

/// One request about a link.
#[derive(Debug)]
pub(super) struct LinkChange {
    pub(super) name: String,
    pub(super) verb: &'static str,
    pub(super) changes: Vec<ConfigChange>,
}

impl LinkChange {
    pub(super) fn why_destructive(&self) -> Option<&'static str> {
        let follows = ConfigChange::Set("on.source.loss".to_owned(), "follow".to_owned());
        match self.verb {
            "delete" => Some("this forgets its settings"),
            "update" if self.changes.contains(&follows) => {
                Some("this deletes the records that the source has lost")
            }
            _ => None,
        }
    }
}

/// Returns the links, or `None` if the cluster does not support any.
fn read(client: &mut BlockingClient) -> Result<Option<LinkEntries>, Error> {
    let Some(names) = block_on(client.links())? else {
        return Ok(None);
    };
    let mut links = BTreeMap::new();
    for name in names {
        let configs = block_on(client.link_configs(&name))?.into_iter();
        links.insert(
            name,
            configs.map(|(key, value)| (key, Scalar(value))).collect(),
        );
    }
    Ok(Some(links))
}

/// Returns the names of the mirrored topics. The set is empty if the user may not describe links.
pub(super) fn mirrors(client: &mut BlockingClient) -> anyhow::Result<BTreeSet<String>> {
    let links = match block_on(client.links()) {
        Err(error) if error.is_unauthorized() => None,
        links => links?,
    };
    let mut mirrors = BTreeSet::new();
    for link in links.iter().flatten() {
        let status: LinkStatus = serde_json::from_str(&block_on(client.link_status(link))?)?;
        mirrors.extend(status.mirrors().map(|mirror| mirror.topic.clone()));
    }
    Ok(mirrors)
}

/// Returns the section, if there are links.
pub(super) fn export(client: &mut BlockingClient) -> Result<Option<LinkEntries>, Error> {
    let mut links = read(client)?.unwrap_or_default();
    for values in links.values_mut() {
        values.remove(PAUSED);
    }
    Ok((!links.is_empty()).then_some(links))
}

/// Adds the changes that make the links match `desired`.
pub(super) fn plan(
    client: &mut BlockingClient,
    desired: &LinkEntries,
    prunes: bool,
    plan: &mut Plan,
) -> Result<(), Error> {
    let Some(current) = read(client)? else {
        let message = "the cluster does not support links: remove `links` from the file";
        plan.problems
            .push(Problem::new(&["links"], message.to_owned()));
        return Ok(());
    };

    let mut changes = Vec::new();
    let none = Values::new();
    if prunes {
        for (name, old) in &current {
            if !desired.contains_key(name) {
                changes.extend(difference(name, "delete", old, &none));
            }
        }
    }

    for (name, values) in desired {
        // The action key carries one-off commands, such as a promotion, so it is not a setting that
        // a file can declare.
        if !values.contains_key("bootstrap.servers")
            || !values.contains_key("topics")
            || values.contains_key(ACTION_CONFIG)
        {
            let message = format!(
                "link {name} needs `bootstrap.servers` and `topics`, and cannot have an \
                 `{ACTION_CONFIG}`"
            );
            plan.problems.push(Problem::new(&["links", name], message));
            continue;
        }

        // Lay the file's values over the current values. Pruning drops the unlisted keys, except
        // `paused`.
        let (verb, old) = current
            .get(name)
            .map_or(("create", &none), |old| ("update", old));
        let mut new = old.clone();
        new.retain(|key, _| !prunes || key == PAUSED);
        new.extend(values.clone());
        if syncs_acls(&new) && !syncs_acls(old) {
            crate::links::warn_of_unenforced_acls(client);
        }
        changes.extend(difference(name, verb, old, &new));
    }

    // Insert the changes after the brokers' defaults, which mirrors inherit, and before the ACLs,
    // which may take away a permission.
    let changes_acls =
        |change: &Change| matches!(change.action, Action::AddAcl(_) | Action::RemoveAcl(_));
    let index = plan
        .changes
        .iter()
        .position(changes_acls)
        .unwrap_or(plan.changes.len());
    plan.changes.splice(index..index, changes);
    Ok(())
}

fn syncs_acls(values: &Values) -> bool {
    let value = values.get("sync.acls");
    value.is_some_and(|value| value.0.eq_ignore_ascii_case("true"))
}

/// Returns the change that turns a link's `old` values into `new`, or `None` if they are equal.
fn difference(name: &str, verb: &'static str, old: &Values, new: &Values) -> Option<Change> {
    let mut changes = Vec::new();
    let mut details = Vec::new();
    for key in old.keys().chain(new.keys()).collect::<BTreeSet<_>>() {
        let before = old.get(key).map(|Scalar(value)| value.as_str());
        let after = new.get(key).map(|Scalar(value)| value.as_str());
        if let (Some(before), Some(after)) = (before, after)
            && is_same_value(before, after)
        {
            continue;
        }
        details.push(transition(key, before, after));
        changes.push(match after {
            Some(value) => ConfigChange::Set(key.clone(), value.to_owned()),
            None => ConfigChange::Reset(key.clone()),
        });
    }

    let action = Action::Link(LinkChange {
        name: name.to_owned(),
        verb,
        changes,
    });
    (!details.is_empty()).then(|| Change::new(action, details, to_path(&["links", name])))
}
