//! Selects the environment variables that a broker passes to the child process that runs its
//! services.
//!
//! The broker's settings can take a secret from any variable, so the child gets only the variables
//! that are known to be meant for it.

use crate::config::EnabledService;

/// The variables that libraries and the operating system use. A name that ends in `_` is a prefix.
const GENERAL: &[&str] = &[
    "ALL_PROXY",
    "HF_",
    "HOME",
    "HTTPS_PROXY",
    "HTTP_PROXY",
    "LANG",
    "LC_",
    "LD_",
    "LLVM_PROFILE_FILE",
    "NO_COLOR",
    "NO_PROXY",
    "PATH",
    "RUST_",
    "SSL_CERT_",
    "TMPDIR",
    "TZ",
    "TZDIR",
    "XDG_",
];
/// The variables that may hold a cloud provider's credentials.
const CLOUD: &[&str] = &["AWS_", "AZURE_", "GOOGLE_", "IDENTITY_"];

/// Returns the names of this process's variables that the services process inherits. They include
/// the variables that the services' own client properties files refer to, and with `has_cloud` the
/// cloud providers' credentials.
pub(crate) fn inherited_variables(services: &[EnabledService], has_cloud: bool) -> Vec<String> {
    let files = services
        .iter()
        .filter_map(|service| service.client_config.as_ref());
    let properties: String = files.flat_map(std::fs::read_to_string).collect();
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    names
        .filter(|name| is_inherited(name, has_cloud, &properties))
        .collect()
}

/// Returns whether a variable is well known, or `properties` refers to it.
fn is_inherited(name: &str, has_cloud: bool, properties: &str) -> bool {
    let upper_case = name.to_uppercase();
    let matches = |known: &&str| {
        upper_case == *known || known.ends_with('_') && upper_case.starts_with(known)
    };
    if GENERAL.iter().any(matches) || has_cloud && CLOUD.iter().any(matches) {
        return true;
    }

    // Any word after a colon counts as a reference, as in `env:NAME`.
    let is_name_character = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let mut after_colons = properties.split(':').skip(1);
    after_colons.any(|rest| rest.split(|c| !is_name_character(c)).next() == Some(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passes_on_only_the_variables_that_are_meant_for_the_services() {
        let inherited = |name| is_inherited(name, false, "sasl.password=env:OWN_PASSWORD\n");
        assert!(
            ["https_proxy", "LC_ALL", "OWN_PASSWORD"]
                .into_iter()
                .all(inherited)
        );
        let secrets = [
            "TAILWATER_DELEGATION_TOKEN_SECRET_KEY",
            "KEY_PASSWORD",
            "OWN",
            "AWS_KEY",
        ];
        assert!(!secrets.into_iter().any(inherited));
        assert!(is_inherited("AWS_KEY", true, ""));
    }
}
