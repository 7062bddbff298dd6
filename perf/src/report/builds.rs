//! Warnings about unoptimized builds, which every report repeats.

use std::sync::Arc;

use anyhow::Result;

use crate::client::ControlClient;
use crate::deployment::{Deployment, Setup, System, Testbed};

/// Returns the warnings for a run. Starts each Tailwater binary once, to ask for its build.
pub(crate) fn warnings(testbed: &Arc<Testbed>) -> Result<Vec<String>> {
    let deploy = |system| Deployment::start(testbed, system, &Setup::default());
    let mut warnings = warnings_for(&mut deploy(System::Tailwater)?.control()?)?;
    if testbed.settings.baseline.is_some()
        && deploy(System::Baseline)?.control()?.is_unoptimized()?
    {
        warnings.push(warning("the baseline"));
    }
    Ok(warnings)
}

/// Returns the warnings for this program and a running broker.
pub(crate) fn warnings_for(broker: &mut ControlClient) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    if broker.is_unoptimized()? {
        warnings.push(warning("the broker"));
    }
    if cfg!(debug_assertions) {
        warnings.push(warning("tailwater-perf"));
    }
    Ok(warnings)
}

fn warning(name: &str) -> String {
    format!("Warning: {name} is an unoptimized build. Use --release for meaningful results.")
}
