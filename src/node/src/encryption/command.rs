//! `tailwater keys generate` and `tailwater keys rotate`, which manage the master key of encryption
//! at rest.
//!
//! Data is encrypted with *data keys*, which are stored *wrapped*, that is, encrypted with the
//! operator's *master key*. `generate` creates a master key. `rotate` unwraps the data keys in a
//! data directory or an object storage bucket with the previous master key, and wraps them with the
//! new one. The data itself is not rewritten.
//!
//! `tailwater keys new-ca` is defined here too, and replaces the CA of `--secure`.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow};
use clap::{
    Arg, ArgAction, ArgGroup, ArgMatches, Args as _, Command, FromArgMatches as _, value_parser,
};
use tailwater_broker::choose_cluster;
use tailwater_encryption::{MasterKey, MasterKeys};
use tailwater_security::tls::NameScope;
use tailwater_storage::StorageConfig;
use tailwater_terminal::counted;
use tailwater_tiered::{Bucket, RemoteConfig};
use uuid::Uuid;

use super::KeyArgs;
use crate::offline::run_on_shard;
use crate::secure::authority;

/// A parsed `keys` command.
#[derive(Debug)]
pub(crate) enum KeysCommand {
    Generate {
        file: Option<PathBuf>,
    },
    Rotate {
        keys: KeyArgs,
        data_dir: Option<PathBuf>,
        bucket_url: Option<String>,
        cluster_id: Option<Uuid>,
    },
    NewCa {
        dir: PathBuf,
        hosts: Vec<NameScope>,
    },
}

impl KeysCommand {
    pub(crate) fn command() -> Command {
        let generate = Command::new("generate").about("Generate a master key").arg(
            Arg::new("file")
                .value_name("FILE")
                .value_parser(value_parser!(PathBuf))
                .help("New file for the key, readable only by its owner. Default: standard output"),
        );

        let rotate = Command::new("rotate")
            .about(
                "Rewrap the data keys from --encryption-previous-key to --encryption-key, without \
                 rewriting data",
            )
            .arg(
                Arg::new("data-dir")
                    .long("data-dir")
                    .value_name("DIR")
                    .value_parser(value_parser!(PathBuf))
                    .help("Data directory of a stopped broker"),
            )
            .arg(
                Arg::new("remote-storage")
                    .long("remote-storage")
                    .value_name("URL")
                    .help("Bucket and prefix. Running brokers must already have the new key"),
            )
            .arg(
                Arg::new("cluster-id")
                    .long("cluster-id")
                    .value_name("ID")
                    .requires("remote-storage")
                    .allow_hyphen_values(true)
                    .value_parser(crate::remote_storage::parse_cluster_id)
                    .help("Cluster to rotate, if the bucket has several"),
            )
            .group(
                ArgGroup::new("target")
                    .args(["data-dir", "remote-storage"])
                    .multiple(true)
                    .required(true),
            );

        let new_ca = Command::new("new-ca")
            .about(
                "Replace the CA that --secure has generated, for example to allow more host names",
            )
            .arg(
                Arg::new("dir")
                    .required(true)
                    .value_name("DIR")
                    .value_parser(value_parser!(PathBuf))
                    .help("Directory with the generated files, such as data/secure"),
            )
            .arg(
                Arg::new("hosts")
                    .long("hosts")
                    .value_name("NAME,...")
                    .value_delimiter(',')
                    .action(ArgAction::Append)
                    .value_parser(value_parser!(NameScope))
                    .help("Host names, domains and networks to allow besides the current ones"),
            );

        Command::new("keys")
            .about("Manage the master key of encryption at rest, and the generated CA")
            .subcommand_required(true)
            .arg_required_else_help(true)
            .subcommands([generate, KeyArgs::augment_args(rotate), new_ca])
    }

    pub(crate) fn of(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(match matches.subcommand().expect("clap requires one") {
            ("generate", arguments) => Self::Generate {
                file: arguments.get_one("file").cloned(),
            },
            ("new-ca", arguments) => Self::NewCa {
                dir: arguments.get_one("dir").cloned().expect("clap requires it"),
                hosts: Vec::from_iter(arguments.get_many("hosts").into_iter().flatten().cloned()),
            },
            (_, arguments) => Self::Rotate {
                keys: KeyArgs::from_arg_matches(arguments)?,
                data_dir: arguments.get_one("data-dir").cloned(),
                bucket_url: arguments.get_one("remote-storage").cloned(),
                cluster_id: arguments.get_one("cluster-id").copied(),
            },
        })
    }

    /// Runs the command.
    pub(crate) fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Generate { file } => generate(file.as_deref()),
            Self::NewCa { dir, hosts } => authority::replace(&dir, &hosts),
            Self::Rotate {
                keys,
                data_dir,
                bucket_url,
                cluster_id,
            } => {
                let keys = keys.load()?.filter(MasterKeys::has_previous);
                let keys = keys.context(
                    "pass the new key as --encryption-key and the old one as \
                     --encryption-previous-key",
                )?;

                // Rotate the directory before the bucket. If the broker is still running with the
                // old key, it holds the directory's lock, so this step fails before the bucket is
                // changed.
                if let Some(data_dir) = data_dir {
                    rotate_directory(&data_dir, &keys)?;
                }
                match bucket_url {
                    Some(url) => rotate_bucket(&url, cluster_id, &keys)?,
                    None => println!(
                        "keep the previous key until the bucket, if there is one, has been \
                         rotated too"
                    ),
                }
                Ok(())
            }
        }
    }
}

fn generate(file: Option<&Path>) -> anyhow::Result<()> {
    let key = MasterKey::from_bytes(tailwater_security::random_bytes());
    let Some(path) = file else {
        writeln!(io::stdout(), "{}", *key.to_base64())?;
        return Ok(());
    };
    write_key(path, &key).map_err(|error| anyhow!("cannot create {}: {error}", path.display()))?;
    println!(
        "wrote master key {} to {}; back it up, because no data can be read without it",
        key.id(),
        path.display()
    );
    Ok(())
}

/// Durably creates a key file. Never replaces one, because data may depend on it.
fn write_key(path: &Path, key: &MasterKey) -> io::Result<()> {
    let mut file = fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    writeln!(file, "{}", *key.to_base64())?;
    file.sync_all()?;

    // Sync the directory, so that the file's name is durable too.
    fs::File::open(path.with_file_name("."))?.sync_all()
}

fn storage_config(data_dir: &Path, keys: &MasterKeys) -> StorageConfig {
    StorageConfig {
        encryption: Some(keys.clone()),
        ..StorageConfig::new(data_dir)
    }
}

/// Checks that `keys` fit an existing data directory.
pub(crate) fn check_keys(data_dir: &Path, keys: &MasterKeys) -> anyhow::Result<()> {
    let config = storage_config(data_dir, keys);
    run_on_shard(async move || tailwater_storage::check_keys(&config).await)??;
    Ok(())
}

fn rotate_directory(data_dir: &Path, keys: &MasterKeys) -> anyhow::Result<()> {
    let config = storage_config(data_dir, keys);
    let rotated = run_on_shard(async move || tailwater_storage::rotate_keys(&config).await)??;
    print_rotated(data_dir.display(), rotated as u64, keys);
    Ok(())
}

/// Rotates the keys of one cluster in a bucket. Other clusters under the same prefix are left
/// alone, because their brokers may not have the new key.
fn rotate_bucket(url: &str, cluster_id: Option<Uuid>, keys: &MasterKeys) -> anyhow::Result<()> {
    let mut config = RemoteConfig::new(crate::remote_storage::open(url)?, url.to_owned());
    config.keys = Some(keys.clone());
    let count = run_on_shard(async move || {
        let cluster_id = choose_cluster(&config, cluster_id).await?;
        let rotated = Bucket::new(config, cluster_id).rotate_keys().await;
        rotated.map_err(|error| anyhow!("the rotation is incomplete, so keep both keys: {error}"))
    })??;
    print_rotated(url, count, keys);
    Ok(())
}

fn print_rotated(location: impl std::fmt::Display, count: u64, keys: &MasterKeys) {
    let count = counted(count, "key");
    let id = keys.current_id();
    println!(
        "{location}: rewrapped {count} with master key {id}; none of them needs the previous key \
         any more"
    );
}
