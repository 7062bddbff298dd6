//! `fleet`: enrolls, lists, configures and revokes edge sites.
//!
//! A *site* is a Tailwater installation in a remote place, such as a shop, that forwards its
//! records to a central cluster. *Enrolling* a site creates its user, ACLs and topics in the
//! central cluster. An operator can then assign a YAML configuration file to the site. Each version
//! of that file has a *revision* number.
//!
//! The commands connect to the central cluster, never to a site, so they show the status that a
//! site last reported. The requests are implemented in `tailwater_fleet`.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use tailwater_client::block_on;
use tailwater_fleet::{
    Enrollment, FleetAdmin, FleetError, Labels, RevisedConfig, Site, SiteFile, SiteName,
    SiteUpdate, format_labels, list_sites, parse_labels, read_config, select_sites,
};
use tailwater_security::tls::Keystore;
use tailwater_settings::client::Target;
use tailwater_terminal::table::Column;
use tailwater_terminal::{TerminalSafe, Usage, notice, one_line};

use crate::dry_run::{Execute, report_change};
use crate::output::ClusterArgs;
use crate::output_file::create_private;

/// The `fleet` subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Fleet {
    /// Create a site's user, ACLs and topics, and write its credentials to a file
    Enroll(Enroll),
    /// List the sites with their state, lag and problems
    #[command(alias = "ls")]
    List {
        /// List only the sites that have all of these labels
        #[arg(short = 'l', long, value_name = "KEY=VALUE,...", value_parser = parse_labels)]
        selector: Option<Labels>,
        #[command(flatten)]
        cluster_args: ClusterArgs,
    },
    /// Assign a configuration file or labels to sites
    Configure(Configure),
    /// Print the configuration file that is assigned to a site
    Export {
        /// Site name
        name: SiteName,
        #[command(flatten)]
        cluster_args: ClusterArgs,
    },
    /// Remove a site's credentials and ACLs. Its topics are kept
    Revoke {
        /// Site name
        name: SiteName,
        #[command(flatten)]
        execute: Execute,
        #[command(flatten)]
        cluster_args: ClusterArgs,
    },
}

#[derive(Debug, Args)]
struct UpdateArgs {
    /// YAML file with an `edge` section and any sections of `tailwater apply`, or - for standard
    /// input
    #[arg(short, long = "file", value_name = "FILE")]
    filename: Option<PathBuf>,
    /// Labels, which replace the site's current ones
    #[arg(long, value_name = "KEY=VALUE,...", value_parser = parse_labels)]
    labels: Option<Labels>,
}

#[derive(Debug, Args)]
pub(crate) struct Enroll {
    /// Site name: lowercase letters, digits and hyphens
    name: SiteName,
    /// File to create with the site's credentials, for use with --edge-upstream [default:
    /// NAME.properties]
    #[arg(long, value_name = "FILE")]
    credentials: Option<PathBuf>,
    /// Addresses at which the site reaches this cluster [default: those that the brokers advertise
    /// to you]
    #[arg(long, value_name = "HOST:PORT,...")]
    upstream: Option<String>,
    /// Topics of this cluster that the site may download through a link
    #[arg(long, value_name = "TOPIC|PREFIX*,...", value_delimiter = ',')]
    read: Vec<String>,
    #[command(flatten)]
    update: UpdateArgs,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Configure {
    /// Site names
    #[arg(required_unless_present = "selector", conflicts_with = "selector")]
    names: Vec<SiteName>,
    /// Configure all sites that have these labels
    #[arg(short = 'l', long, value_name = "KEY=VALUE,...", value_parser = parse_labels)]
    selector: Option<Labels>,
    /// Fail unless the site still has this revision
    #[arg(long, value_name = "REVISION", conflicts_with = "selector")]
    if_revision: Option<i64>,
    /// Only validate the file and show the selected sites
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    update: UpdateArgs,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

const COLUMNS: [Column; 14] = [
    Column("site", "site name"),
    Column(
        "state",
        "enrolled, updating, online, failing, conflict, offline, revoked or unknown",
    ),
    Column("seen", "time of the site's last status"),
    Column("version", "the site's version of Tailwater"),
    Column("revision", "revision of the assigned file"),
    Column("applied", "revision in effect at the site"),
    Column(
        "lag",
        "offsets that remained to be forwarded at the last status",
    ),
    Column(
        "lost",
        "offsets that were deleted before they were forwarded",
    ),
    Column(
        "resets",
        "number of times that a log was found to be replaced or rolled back",
    ),
    Column(
        "rejected",
        "records that were left out because the upstream topic does not accept them",
    ),
    Column(
        "retimed",
        "records whose timestamps were replaced with this cluster's time",
    ),
    Column("labels", "labels for --selector"),
    Column("user", "the site's user in this cluster"),
    Column("messages", "current problems and recent incidents"),
];
/// The number of leading columns that the table format shows. The other formats show all columns.
const TABLE_COLUMNS: usize = 12;

const EXPORT_COLUMNS: [Column; 3] = [
    Column("site", "site name"),
    Column("revision", "revision of the assigned file"),
    Column("file", "text of the file"),
];

fn row(site: &Site) -> Vec<Value> {
    let status = site.status.as_ref();
    let seen = site
        .last_seen_ms
        .and_then(|ms| jiff::Timestamp::from_second(ms / 1000).ok());
    vec![
        json!(site.name),
        json!(site.state),
        json!(seen.map(|time| time.to_string())),
        json!(status.map(|status| &status.version)),
        json!(site.revision),
        json!(status.and_then(|status| status.revision)),
        json!(status.and_then(|status| status.lag)),
        json!(site.incidents().map(|incidents| incidents.lost)),
        json!(site.incidents().map(|incidents| incidents.resets)),
        json!(site.incidents().map(|incidents| incidents.rejected)),
        json!(site.incidents().map(|incidents| incidents.retimed)),
        json!(format_labels(&site.labels)),
        json!(site.user),
        json!(site.messages()),
    ]
}

/// Converts an error to the types that decide the exit code and the hint.
fn command_error(error: FleetError) -> anyhow::Error {
    match error {
        FleetError::Kafka(error) => (*error).into(),
        FleetError::Invalid(message) => Usage(message).into(),
        other => other.into(),
    }
}

/// Runs a fleet request to completion.
fn call<T>(request: impl Future<Output = Result<T, FleetError>>) -> anyhow::Result<T> {
    block_on(request).map_err(command_error)
}

impl Fleet {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        match self {
            Self::Enroll(enroll) => enroll
                .cluster_args
                .change(&enroll.name.to_string(), |target| {
                    enroll.run(target).map(|()| true)
                }),
            Self::List {
                selector,
                cluster_args,
            } => list(&selector.clone().unwrap_or_default(), cluster_args),
            Self::Configure(configure) => configure.run(),
            Self::Export { name, cluster_args } if cluster_args.has_non_default_format() => {
                cluster_args.show(&EXPORT_COLUMNS, |client| {
                    let RevisedConfig { revision, config } = call(read_config(client, name))?;
                    Ok(vec![vec![
                        json!(name.to_string()),
                        json!(revision),
                        json!(config.file),
                    ]])
                })
            }
            Self::Export { name, cluster_args } => {
                let config = call(read_config(&mut cluster_args.target.connect()?, name))?.config;
                Ok(TerminalSafe::stdout(std::io::stdout().lock())
                    .write_all(config.file.as_bytes())?)
            }
            Self::Revoke {
                name,
                execute,
                cluster_args,
            } => cluster_args.change(&name.to_string(), |target| {
                let mut client = target.connect()?;

                // A dry run only checks that the site exists. The closure returns whether it
                // changed anything.
                if !execute.is_confirmed() {
                    return call(read_config(&mut client, name)).map(|_| false);
                }
                call(FleetAdmin::new(client).revoke(name))?;
                notice!("revoked site {name}");
                Ok(true)
            }),
        }
    }
}

fn list(selector: &Labels, cluster_args: &ClusterArgs) -> anyhow::Result<()> {
    let is_table = !cluster_args.has_non_default_format();
    let width = if is_table {
        TABLE_COLUMNS
    } else {
        COLUMNS.len()
    };

    let mut sites = Vec::new();
    cluster_args.show(&COLUMNS[..width], |client| {
        sites = call(list_sites(client, selector))?;
        Ok(sites
            .iter()
            .map(|site| row(site)[..width].to_vec())
            .collect())
    })?;

    // The table has no column for messages, so print them below it.
    if is_table {
        for site in &sites {
            for message in site.messages() {
                notice!("{}: {}", site.name, one_line(message));
            }
        }
    }
    Ok(())
}

impl UpdateArgs {
    fn load(&self) -> anyhow::Result<SiteUpdate> {
        let file = self.filename.as_deref().map(read_file).transpose()?;
        Ok(SiteUpdate {
            file,
            labels: self.labels.clone(),
            if_revision: None,
        })
    }
}

/// Reads and validates a site's configuration file. The path `-` means standard input.
fn read_file(path: &Path) -> anyhow::Result<SiteFile> {
    let text = if path.as_os_str() == "-" {
        std::io::read_to_string(std::io::stdin())
    } else {
        fs::read_to_string(path)
    };
    let text = text.map_err(|error| Usage(format!("cannot read {}: {error}", path.display())))?;

    let file = SiteFile::parse(&text).map_err(command_error)?;
    if !file.sections.is_empty() {
        crate::apply::validate(
            "the sections for `apply`",
            serde_yaml_ng::to_string(&file.sections)?,
        )?;
    }
    Ok(file)
}

/// Returns the certificates of a PEM truststore, without any private key that is in the same file.
fn certificates(trust: Keystore) -> Option<String> {
    const END: &str = "-----END CERTIFICATE-----";
    let text = match trust {
        Keystore::File(path, _) => fs::read_to_string(path).ok()?,
        Keystore::Text(text) => text.0,
    };

    // Split the text after each end marker, and cut each part down to its certificate.
    let parts = text.split_inclusive(END).filter(|part| part.ends_with(END));
    let blocks: Vec<_> = parts
        .filter_map(|part| part.get(part.rfind("-----BEGIN CERTIFICATE-----")?..))
        .collect();
    (!blocks.is_empty()).then(|| blocks.join("\n"))
}

impl Enroll {
    fn run(&self, target: &Target) -> anyhow::Result<()> {
        let name = &self.name;
        let update = self.update.load()?;
        let enrollment = Enrollment::new(name.clone(), &self.read).map_err(command_error)?;

        // Build the client properties with which the site will connect to this cluster.
        let mut client = target.connect()?;
        let uses_tls = target.config()?.tls.is_some();
        let cluster = block_on(client.describe_brokers())?;

        // `ca` is `None` without a truststore, and `Some(None)` if the truststore has no PEM
        // certificates.
        let ca = target.truststore()?.map(certificates);
        let properties = enrollment.properties(
            &cluster,
            self.upstream.as_deref(),
            uses_tls,
            ca.as_ref().and_then(Option::as_deref),
        );
        // The password cannot be recovered, so it is stored before it takes effect.
        let path = self
            .credentials
            .clone()
            .unwrap_or_else(|| format!("{name}.properties").into());
        let file = create_private(&path);
        file.and_then(|mut file| file.write_all(properties.as_bytes()))
            .with_context(|| {
                format!(
                    "cannot create {} (choose another file with --credentials)",
                    path.display()
                )
            })?;

        // If the enrollment fails, remove the file, so that the command can be repeated.
        call(FleetAdmin::new(client).enroll(&enrollment, &update))
            .inspect_err(|_| _ = fs::remove_file(&path))?;

        let path = path.display();
        notice!(
            "enrolled site {name}; copy {path} to the site and run: tailwater serve --services \
             edge --edge-upstream {path}"
        );
        if !uses_tls {
            notice!("warning: the site will connect without TLS, because this command did");
        } else if ca == Some(None) {
            notice!("warning: your truststore is not PEM, so add ssl.ca.location to {path}");
        }
        Ok(())
    }
}

impl Configure {
    fn run(&self) -> anyhow::Result<()> {
        self.cluster_args.change_many(|target, rows| {
            let update = SiteUpdate {
                if_revision: self.if_revision,
                ..self.update.load()?
            };
            if update.file.is_none() && update.labels.is_none() {
                return Err(Usage("nothing to change: pass --file or --labels".to_owned()).into());
            }

            // Check that every named site exists before changing any site.
            let mut client = target.connect()?;
            for name in &self.names {
                call(read_config(&mut client, name))?;
            }
            let names = match &self.selector {
                Some(selector) => call(select_sites(&mut client, selector))?,
                None => self.names.clone(),
            };

            let mut admin = FleetAdmin::new(client);
            for name in names {
                if !self.dry_run {
                    call(admin.configure(&name, &update))
                        .with_context(|| format!("stopped at site {name}"))?;
                }
                let is_changed = report_change(self.dry_run, &format!("configured site {name}"));
                rows.push(vec![json!(name.to_string()), json!(is_changed)]);
            }
            Ok(())
        })
    }
}
