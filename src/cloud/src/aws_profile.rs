//! Reads static credentials and the region from AWS's shared `credentials` and `config` files,
//! which the `object_store` crate ignores.
//!
//! Before an S3 client is built, [`apply`] copies the profile's values into the map of environment
//! variables that configures the client. The process's real environment is not changed.

use std::collections::BTreeMap;

use crate::OpenError;
use crate::error::VariableError;
use crate::provider::Environment;

const ACCESS_KEY: &str = "AWS_ACCESS_KEY_ID";

/// Adds the selected profile's region and credentials to `environment`, unless it has its own.
pub(crate) fn apply(environment: &mut Environment) -> Result<(), OpenError> {
    let selected = environment.get("AWS_PROFILE").cloned();
    let name = selected.as_deref().unwrap_or("default");

    // The credentials file overrides the config file.
    let mut profile = read_profile(environment, "AWS_CONFIG_FILE", "config", name);
    profile.extend(read_profile(
        environment,
        "AWS_SHARED_CREDENTIALS_FILE",
        "credentials",
        name,
    ));

    if let Some(region) = profile.remove("REGION") {
        environment
            .entry("AWS_DEFAULT_REGION".to_owned())
            .or_insert(region);
    }

    // Credentials in the environment take precedence over the profile's.
    if environment.contains_key(ACCESS_KEY)
        || environment.contains_key("AWS_WEB_IDENTITY_TOKEN_FILE")
    {
        return Ok(());
    }

    // Take all three values from the profile, so that they are not mixed with the environment's.
    if profile.contains_key(ACCESS_KEY) && !profile.contains_key("ROLE_ARN") {
        for key in [ACCESS_KEY, "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"] {
            environment.remove(key);
            environment.extend(profile.remove_entry(key));
        }
    } else if selected.is_some() {
        // The user selected a profile that has no usable keys. Fail, because falling back to the
        // machine's role would silently use another identity.
        return Err(OpenError::InvalidVariable {
            name: "AWS_PROFILE".to_owned(),
            reason: VariableError::UnusableProfile,
        });
    }
    Ok(())
}

/// Returns a profile's settings, with keys in upper case, from the file that `variable` names or
/// else from `~/.aws/{file}`. An unreadable file has none.
fn read_profile(
    environment: &Environment,
    variable: &str,
    file: &str,
    name: &str,
) -> BTreeMap<String, String> {
    let default = || Some(format!("{}/.aws/{file}", environment.get("HOME")?));
    let path = environment.get(variable).cloned().or_else(default);
    let text = path
        .and_then(|path| std::fs::read_to_string(path).ok())
        .unwrap_or_default();

    let mut settings = BTreeMap::new();
    let mut is_selected = false;
    for line in text.lines().map(str::trim) {
        if let Some((section, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            is_selected = section.strip_prefix("profile ").unwrap_or(section).trim() == name;
        } else if is_selected
            && let Some((key, value)) = line.split_once('=')
            // A comment may follow the value.
            && let Some(value) = value.split_whitespace().next()
        {
            settings.insert(key.trim().to_ascii_uppercase(), value.to_owned());
        }
    }
    settings
}
