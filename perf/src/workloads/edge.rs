//! A benchmark of the memory use of an idle edge site.
//!
//! A *site* is a small broker that accepts records while offline, and forwards them to an upstream
//! cluster, here called the *hub*. The forwarding runs in a child process of the site's broker, the
//! *services process*. See `docs/edge.md`.

use std::fs;
use std::thread::sleep;

use anyhow::{Result, ensure};

use crate::deployment::Deployment;
use crate::deployment::process::{free_addr, output};
use crate::sample::{RESIDENT, Sample};
use crate::{http, machine};

/// The site's configuration: one topic, which is forwarded to the hub.
const FILE: &str = "topics: {readings: {}}\nedge: {forward: {readings: {}}}";

/// Measures the broker and the services process of a site that has forwarded a record. Shared pages
/// count twice.
pub(crate) fn idle_memory(deployment: &mut Deployment) -> Result<Sample> {
    let dir = deployment.testbed.temp_dir()?;
    let tailwater = |words: &str| {
        let mut command = deployment.tailwater(words);
        command.current_dir(dir.path());
        command
    };
    let serve = |name, flags: String| {
        let words =
            format!("serve --data-dir={name} --shards=1 --memory=64MiB --wal-size=32MiB {flags}");
        deployment.testbed.spawn(name, tailwater(&words))
    };

    let upstream = free_addr()?;
    let local = free_addr()?;
    let metrics = free_addr()?;

    // Start the hub, enroll the site with it, and start the site. Enrolling writes the site's
    // credentials to `site.properties`.
    fs::write(dir.path().join("site.yaml"), FILE)?;
    let mut hub = serve("hub", format!("--secure --listen={upstream}"))?;
    hub.retry(|| {
        output(&mut tailwater(
            "fleet enroll site -f site.yaml -F hub/secure/client.properties",
        ))
    })?;
    let mut site = serve(
        "site",
        format!(
            "--listen={local} --services=edge --edge={metrics} --edge-upstream=site.properties"
        ),
    )?;

    // Wait until the site has its configuration and has forwarded one record.
    let has_metric = |line: &str| {
        ensure!(
            http::get(&format!("http://{metrics}/metrics"))?.contains(line),
            "the site does not report {line}"
        );
        Ok(())
    };
    site.retry(|| has_metric("edge_revision 0"))?;
    output(&mut tailwater(&format!("produce readings 21.5 -b {local}")))?;
    site.retry(|| has_metric("edge_forwarded_records_total 1"))?;
    sleep(deployment.duration);

    // Find the services process, which is the only child of the site's broker.
    let mut pids = vec![site.pid()?];
    for task in fs::read_dir(format!("/proc/{}/task", pids[0]))? {
        let children = fs::read_to_string(task?.path().join("children"))?;
        pids.extend(children.split(' ').flat_map(str::parse::<u32>));
    }
    ensure!(pids.len() == 2, "the site has no services process");
    let total_mb = |field| {
        pids.iter()
            .map(|pid| machine::status_bytes(*pid, field))
            .sum::<u64>() as f64
            / 1e6
    };

    Ok(Sample::of(RESIDENT, total_mb("VmRSS"))
        .with("of which mapped files, MB", total_mb("RssFile")))
}
