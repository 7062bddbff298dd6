//! `cluster finish-upgrade`: raises the feature level of the metadata format (KIP-584).

use clap::Args;
use tailwater_client::kafka_protocol::messages::update_features_request::FeatureUpdateKey;
use tailwater_client::kafka_protocol::messages::{ApiVersionsRequest, UpdateFeaturesRequest};
use tailwater_client::kafka_protocol::protocol::StrBytes;
use tailwater_client::{Error, block_on};
use tailwater_metadata::METADATA_FORMAT_FEATURE;
use tailwater_settings::client::BlockingClient;
use tailwater_terminal::notice;

use super::Confirmation;
use crate::output::ClusterArgs;

/// The levels of `tailwater.metadata.version`. Both are 0 on a standalone broker and on Kafka.
#[derive(Debug, Clone, Copy, Default)]
pub struct FeatureLevels {
    /// The level that the cluster uses.
    pub current: i16,
    /// The highest level that the responding broker supports.
    pub highest: i16,
}

impl FeatureLevels {
    /// Reads the levels from any broker.
    ///
    /// # Errors
    /// No broker responds.
    pub fn read(client: &mut BlockingClient) -> Result<Self, Error> {
        let request = ApiVersionsRequest::default()
            .with_client_software_name(StrBytes::from_static_str("tailwater"))
            .with_client_software_version(StrBytes::from_static_str(env!("CARGO_PKG_VERSION")));
        let response = block_on(client.custom_request(None, 4, &request))?;

        let mut finalized = response.finalized_features.iter();
        let mut supported = response.supported_features.iter();
        if let Some(level) = finalized.find(|feature| *feature.name == *METADATA_FORMAT_FEATURE)
            && let Some(range) = supported.find(|feature| *feature.name == *METADATA_FORMAT_FEATURE)
        {
            return Ok(Self {
                current: level.max_version_level,
                highest: range.max_version,
            });
        }
        Ok(Self::default())
    }
}

/// Raises the level of `tailwater.metadata.version`.
///
/// # Errors
/// The controller rejects a level that a registered broker does not support.
pub fn raise_feature_level(client: &mut BlockingClient, level: i16) -> Result<(), Error> {
    let update = FeatureUpdateKey::default()
        .with_feature(StrBytes::from_static_str(METADATA_FORMAT_FEATURE))
        .with_max_version_level(level);
    let request = UpdateFeaturesRequest::default().with_feature_updates(vec![update]);
    let response = block_on(client.custom_request(None, 2, &request))?;

    let what = || "raising the feature level".to_owned();
    Error::check(response.error_code, response.error_message.as_deref(), what)
}

/// Prints a warning if the cluster still uses the level of an earlier release. An error is ignored,
/// because the command's other requests report it.
pub(crate) fn warn_of_unfinished_upgrade(client: &mut BlockingClient) {
    let FeatureLevels { current, highest } = FeatureLevels::read(client).unwrap_or_default();
    if current < highest {
        notice!(
            "warning: the cluster uses feature level {current} of {highest}, so the newest \
             features are off; run `tailwater cluster finish-upgrade` once all nodes are upgraded"
        );
    }
}

/// Arguments of `cluster finish-upgrade`.
#[derive(Debug, Args)]
pub(crate) struct FinishUpgrade {
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

impl FinishUpgrade {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        self.cluster_args.change(METADATA_FORMAT_FEATURE, |target| {
            let mut client = target.connect()?;
            let FeatureLevels { current, highest } = FeatureLevels::read(&mut client)?;

            let mut steps = Vec::new();
            if current < highest {
                steps.push(format!(
                    "raise {METADATA_FORMAT_FEATURE} from {current} to {highest}; the nodes can \
                     then no longer run an earlier release"
                ));
            }
            if !self.confirmation.confirm(&steps)? {
                return Ok(false);
            }

            raise_feature_level(&mut client, highest)?;
            notice!("the cluster now uses feature level {highest}");
            Ok(true)
        })
    }
}
