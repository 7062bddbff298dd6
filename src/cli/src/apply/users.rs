//! Plans and exports the `users` section of a file for `tailwater apply`, which manages SCRAM
//! credentials.
//!
//! The file never contains a password, only a reference such as `env:NAME` or `file:PATH`.
//! [`parse`] resolves the references. [`plan`] asks the broker whether each user already has that
//! password, and adds the differences to the *plan*, the ordered list of changes. *Pruning*
//! (`--prune`) also deletes the users that the file does not list.
//!
//! A password that could not be compared counts as a change, and never as in sync.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail};
use serde::Deserialize;
use serde_yaml_ng::{Mapping, Value};
use tailwater_client::security::site::site_of_user;
use tailwater_client::security::tls::Secret;
use tailwater_client::security::{ITERATIONS_DEFAULT, ITERATIONS_MAX, ITERATIONS_MIN, Scram};
use tailwater_client::{Error, block_on};
use tailwater_settings::client::BlockingClient;

use super::change::{Action, Change};
use super::file::UserEntries;
use super::origin::Origin;
use super::plan::Plan;
use super::spec::{Problem, to_path};
use super::state::ApplyScope;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct UserEntry {
    password: Option<String>,
    iterations: Option<i32>,
}

/// The desired credentials of a user. An iteration count that is absent is not managed.
#[derive(Debug)]
pub(super) struct UserSpec {
    password: Secret,
    iterations: Option<i32>,
}

/// The users by name. A user without a password must already exist, and is left unchanged.
pub(super) type UserSpecs = BTreeMap<String, Option<UserSpec>>;

/// The iteration count of each of a user's credentials.
type Credentials = BTreeMap<Scram, i32>;

/// A change to one user.
#[derive(Debug)]
pub(super) struct UserChange {
    pub(super) name: String,
    pub(super) verb: &'static str,
    /// Whether the only reason for the change is that the broker does not compare passwords.
    pub(super) is_unverifiable: bool,
    credentials: Credentials,
    /// `None` deletes the credentials.
    password: Option<Secret>,
}

impl UserChange {
    pub(super) fn send(&self, client: &mut BlockingClient) -> Result<(), Error> {
        for (&mechanism, &iterations) in &self.credentials {
            match &self.password {
                Some(password) => {
                    block_on(client.set_password(&self.name, password, &[mechanism], iterations))?
                }
                None => block_on(client.delete_credentials(&self.name, &[mechanism]))?,
            }
        }
        Ok(())
    }
}

/// Parses the section, and resolves its passwords.
pub(super) fn parse(
    entries: UserEntries,
    origin: Origin<'_>,
    problems: &mut Vec<Problem>,
) -> UserSpecs {
    let mut specs = UserSpecs::new();
    for (name, entry) in entries {
        match parse_entry(&name, entry, origin) {
            Ok(spec) => {
                specs.insert(name, spec);
            }
            Err(error) => problems.push(Problem::new(
                &["users", &name],
                format!("user {name}: {error:#}"),
            )),
        }
    }
    specs
}

fn parse_entry(name: &str, entry: Value, origin: Origin<'_>) -> anyhow::Result<Option<UserSpec>> {
    // Replace the parser's errors, which would quote a misplaced password.
    let value_of = |key: &str| entry.get(key).filter(|value| !value.is_null());
    if value_of("password").is_some_and(|value| !value.is_string()) {
        bail!("in `password`: expected env:NAME or file:PATH");
    }
    if value_of("iterations").is_some_and(|value| !value.is_i64()) {
        bail!("in `iterations`: expected an integer");
    }
    let UserEntry {
        password,
        iterations,
    } = serde_yaml_ng::from_value(entry).ok().context(
        "expected a mapping with `password`, which is env:NAME or file:PATH, and `iterations`",
    )?;

    if iterations.is_some_and(|count| {
        password.is_none() || !(ITERATIONS_MIN..=ITERATIONS_MAX).contains(&count)
    }) {
        bail!(
            "`iterations` needs a password, and must be from {ITERATIONS_MIN} to {ITERATIONS_MAX}"
        );
    }

    let password = password
        .map(|reference| origin.secret(&reference))
        .transpose()?;
    if name.is_empty() || password.as_ref().is_some_and(|secret| secret.0.is_empty()) {
        bail!("the name and the password must not be empty");
    }
    Ok(password.map(|password| UserSpec {
        password,
        iterations,
    }))
}

/// Returns whether `fleet enroll` or `--secure` has created the user. Such users are neither
/// exported nor pruned, and keep their permissions.
pub(super) fn is_generated(name: &str) -> bool {
    site_of_user(name).is_some() || name == "tailwater-services"
}

fn read(
    client: &mut BlockingClient,
    scope: &ApplyScope,
) -> Result<BTreeMap<String, Credentials>, Error> {
    let mut users = BTreeMap::<_, Credentials>::new();
    for info in block_on(client.credentials_of(scope.user()))? {
        if let Some(mechanism) = info.mechanism {
            users
                .entry(info.user)
                .or_default()
                .insert(mechanism, info.iterations);
        }
    }
    Ok(users)
}

/// Returns the section, with only the names, if there are users.
pub(super) fn export(client: &mut BlockingClient) -> Result<Option<UserEntries>, Error> {
    let mut users = match read(client, &ApplyScope::Cluster) {
        Err(Error::Unsupported { .. }) => return Ok(None),
        users => users?,
    };
    users.retain(|name, _| !is_generated(name));
    let entry = |name| (name, Value::Mapping(Mapping::new()));
    Ok((!users.is_empty()).then(|| users.into_keys().map(entry).collect()))
}

/// Adds the changes that make the users match `desired`.
///
/// New passwords come first in the plan, and deletions come last. A change to the caller's own user
/// comes after everything else, because the other changes may have to authenticate again.
pub(super) fn plan(
    client: &mut BlockingClient,
    desired: &UserSpecs,
    scope: &ApplyScope,
    prunes: bool,
    caller: Option<&str>,
    plan: &mut Plan,
) -> Result<(), Error> {
    // Find the name of the user who runs the command. With a delegation token, that is the token's
    // owner.
    let caller = caller
        .and_then(|principal| principal.strip_prefix("User:"))
        .or(client.token_owner())
        .map(str::to_owned);

    // Remove each listed user from `current`, so that only the unlisted users remain.
    let mut current = read(client, scope)?;
    let mut first = Vec::new();
    let mut own = None;
    for (name, spec) in desired {
        let old = current.remove(name).unwrap_or_default();
        match spec {
            Some(spec) if caller.as_ref() == Some(name) => {
                own = difference(client, name, spec, &old)?
            }
            Some(spec) => first.extend(difference(client, name, spec, &old)?),
            None if old.is_empty() => {
                let message = format!(
                    "user {name} does not exist: add `password: env:NAME` or `password: file:PATH`"
                );
                plan.problems.push(Problem::new(&["users", name], message));
            }
            None => {}
        }
    }

    // When pruning, delete the unlisted users.
    current.retain(|name, _| prunes && !is_generated(name));
    for (name, credentials) in current {
        let is_own = caller.as_ref() == Some(&name);
        let deletion = UserChange {
            name,
            verb: "delete",
            is_unverifiable: false,
            credentials,
            password: None,
        };
        let change = Change::new(Action::User(deletion), Vec::new(), Vec::new());
        if is_own {
            let message =
                format!("{change}: this is your own user; list it, or add --allow-lockout");
            plan.lockout = Some(Problem::new(&["users"], message));
            own = Some(change);
        } else {
            plan.changes.push(change);
        }
    }

    plan.changes.splice(..0, first);
    plan.changes.extend(own);
    Ok(())
}

/// Returns the change that gives a user the desired credentials for every SCRAM mechanism, or
/// `None` if the user already has them.
fn difference(
    client: &mut BlockingClient,
    name: &str,
    spec: &UserSpec,
    old: &Credentials,
) -> Result<Option<Change>, Error> {
    const NOT_COMPARED: &str = "password: (cannot be compared)";
    let mut credentials = Credentials::new();
    let mut details = Vec::new();
    for mechanism in Scram::ALL {
        let before = old.get(&mechanism).copied();
        let iterations = spec.iterations.or(before).unwrap_or(ITERATIONS_DEFAULT);
        credentials.insert(mechanism, iterations);
        let Some(before) = before else {
            details.push(format!("new {} credential", mechanism.name()));
            continue;
        };

        if before != iterations {
            details.push(format!("iterations: {before} -> {iterations}"));
        }
        match block_on(client.has_password(name, &spec.password, mechanism))? {
            Some(true) => {}
            Some(false) => details.push("password: (changed)".to_owned()),
            None => details.push(NOT_COMPARED.to_owned()),
        }
    }

    details.sort_unstable();
    details.dedup();

    let action = Action::User(UserChange {
        name: name.to_owned(),
        verb: if old.is_empty() { "create" } else { "update" },
        is_unverifiable: details == [NOT_COMPARED],
        credentials,
        password: Some(spec.password.clone()),
    });
    Ok((!details.is_empty()).then(|| Change::new(action, details, to_path(&["users", name]))))
}
