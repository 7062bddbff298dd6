//! Computes the embedding vectors of texts on the CPU, for semantic search. The model is BERT, with
//! its files laid out as the library sentence-transformers saves them.
//!
//! [`LocalModel::embed`] splits each text into tokens, and runs the model on batches of texts. The
//! model returns a vector for each token, and *pooling* combines these into one vector for the
//! text.
//!
//! The sequence length comes from `sentence_bert_config.json`, as in the reference implementation,
//! because `tokenizer.json` can truncate earlier.

use std::path::Path;
use std::{fs, io};

use candle_core::{Device, Tensor};
use candle_nn::VarBuilder;
use candle_transformers::models::bert::{BertModel, Config, DTYPE};
use ring::digest;
use serde_json::Value;
use tokenizers::{EncodeOptions, Encoding, Override, Tokenizer, TruncationParams};

use crate::{EmbeddingError, normalize, truncate};

/// The maximum number of tokens in one forward pass, including padding, and therefore in one text.
/// Attention needs quadratic memory.
const BATCH_TOKENS_MAX: usize = 512;

type AnyError = Box<dyn std::error::Error + Send + Sync>;

/// A file in a model's folder.
pub(crate) struct ModelFile {
    pub(crate) name: &'static str,
    pub(crate) bytes_max: u64,
    /// The content that is assumed if an optional file is missing.
    pub(crate) default: Option<&'static str>,
}

const CONFIG: ModelFile = ModelFile::new("config.json", 1 << 20, None);
const MODULES: ModelFile = ModelFile::new("modules.json", 1 << 20, Some("[]"));
const POOLING: ModelFile = ModelFile::new("1_Pooling/config.json", 1 << 20, Some("{}"));
const INPUT: ModelFile = ModelFile::new("sentence_bert_config.json", 1 << 20, Some("{}"));
const TOKENIZER: ModelFile = ModelFile::new("tokenizer.json", 64 << 20, None);
const WEIGHTS: ModelFile = ModelFile::new("model.safetensors", 1536 << 20, None);
pub(crate) const MODEL_FILES: &[ModelFile] = &[CONFIG, MODULES, POOLING, INPUT, TOKENIZER, WEIGHTS];

impl ModelFile {
    const fn new(name: &'static str, bytes_max: u64, default: Option<&'static str>) -> Self {
        Self {
            name,
            bytes_max,
            default,
        }
    }

    fn read(&self, folder: &Path) -> Result<Vec<u8>, AnyError> {
        let path = folder.join(self.name);
        match (fs::metadata(&path), self.default) {
            (Ok(file), _) if file.is_file() && file.len() <= self.bytes_max => Ok(fs::read(path)?),
            (Ok(_), _) => Err(format!(
                "{} is not a file of at most {} bytes",
                self.name, self.bytes_max
            )
            .into()),
            (Err(error), Some(default)) if error.kind() == io::ErrorKind::NotFound => {
                Ok(default.into())
            }
            (Err(error), _) => Err(format!("{}: {error}", self.name).into()),
        }
    }
}

/// The way in which the vectors of a text's tokens are combined.
#[derive(Debug, PartialEq)]
enum Pooling {
    Mean,
    ClassToken,
}

impl Pooling {
    fn from_config(config: &Value) -> Result<Self, AnyError> {
        // The mode is given by a flag such as `pooling_mode_mean_tokens`, or by name in
        // `pooling_mode`.
        let enabled = config
            .as_object()
            .into_iter()
            .flatten()
            .filter(|(_, value)| **value == true);
        let flags = enabled.filter_map(|(name, _)| name.strip_prefix("pooling_mode_"));
        let modes: Vec<_> = flags.chain(config["pooling_mode"].as_str()).collect();

        match modes.as_slice() {
            [] | ["mean" | "mean_tokens"] => Ok(Self::Mean),
            ["cls" | "cls_token"] => Ok(Self::ClassToken),
            other => Err(format!("pooling {other:?} is not supported").into()),
        }
    }
}

/// A BERT sentence embedding model that runs on the CPU.
pub struct LocalModel {
    bert: BertModel,
    tokenizer: Tokenizer,
    encode_options: EncodeOptions,
    pooling: Pooling,
    lowercases: bool,
    digest: String,
}

impl LocalModel {
    /// Loads a folder with `config.json`, `tokenizer.json` and `model.safetensors`.
    ///
    /// # Errors
    /// Fails if a file is missing or invalid, or the model is not BERT with mean or CLS pooling.
    pub fn load(folder: &Path) -> Result<Self, EmbeddingError> {
        Self::read(folder).map_err(|error| {
            EmbeddingError::InvalidModel(format!(
                "cannot load the model in {}: {error}",
                folder.display()
            ))
        })
    }

    fn read(folder: &Path) -> Result<Self, AnyError> {
        // Every file that is read becomes part of the model's digest.
        let mut digest = digest::Context::new(&digest::SHA256);
        let mut read = |file: ModelFile| file.read(folder).inspect(|bytes| digest.update(bytes));

        // Check that the model is BERT, without further layers.
        let config: Value = serde_json::from_slice(&read(CONFIG)?)?;
        if config["model_type"] != "bert" {
            return Err(format!(
                "its type is {}, but only BERT runs locally; serve other models through an \
                 endpoint",
                config["model_type"]
            )
            .into());
        }
        let config: Config = serde_json::from_value(config)?;
        for module in serde_json::from_slice::<Vec<Value>>(&read(MODULES)?)? {
            let class = module["type"]
                .as_str()
                .and_then(|path| path.rsplit('.').next());
            if !matches!(class, Some("Transformer" | "Pooling" | "Normalize")) {
                return Err(format!("module {} is not supported", module["type"]).into());
            }
        }
        let pooling = Pooling::from_config(&serde_json::from_slice(&read(POOLING)?)?)?;

        // Limit the tokens of a text to what both the model and a batch allow.
        let input: Value = serde_json::from_slice(&read(INPUT)?)?;
        let max_length = input["max_seq_length"]
            .as_u64()
            .map_or(usize::MAX, |tokens| tokens as usize);
        let max_length = max_length
            .min(config.max_position_embeddings)
            .min(BATCH_TOKENS_MAX);

        // Like sentence-transformers, ignore the padding and truncation in tokenizer.json, which
        // date from training.
        let tokenizer = tokenizers::from_bytes(&read(TOKENIZER)?)?;
        let encode_options = EncodeOptions::default()
            .with_padding(Override::Off)
            .with_truncation(TruncationParams::new(max_length));

        let weights = VarBuilder::from_buffered_safetensors(read(WEIGHTS)?, DTYPE, &Device::Cpu)?;
        Ok(Self {
            bert: BertModel::load(weights, &config)?,
            tokenizer,
            encode_options,
            pooling,
            lowercases: input["do_lower_case"] == true,
            digest: digest
                .finish()
                .as_ref()
                .iter()
                .map(|byte| format!("{byte:02x}"))
                .collect(),
        })
    }

    /// Returns the SHA-256 of the model's files. Vectors of models with different digests cannot be
    /// compared.
    #[must_use]
    pub fn digest(&self) -> &str {
        &self.digest
    }

    /// Returns a vector of length 1 for each text. Tokens beyond the model's sequence length are
    /// ignored.
    ///
    /// # Errors
    /// Fails if the tokenizer and the weights do not fit together.
    pub fn embed(&self, texts: &[&str]) -> Result<Vec<Vec<f32>>, EmbeddingError> {
        let failed =
            |error: AnyError| EmbeddingError::InvalidModel(format!("the model failed: {error}"));

        // Split the texts into tokens, and add the model's special ones, such as the class token.
        let mut encodings = Vec::with_capacity(texts.len());
        for text in texts {
            let text = truncate(text).trim();
            let text = if self.lowercases {
                text.to_lowercase()
            } else {
                text.to_owned()
            };
            let encoded = self.tokenizer.encode(text, &self.encode_options).wait();
            encodings.extend(encoded.map_err(failed)?);
        }

        // Texts of similar length share a batch, so that little time is spent on padding.
        let mut pending: Vec<(usize, &[u32])> =
            encodings.iter().map(Encoding::ids).enumerate().collect();
        pending.sort_by_key(|(_, tokens)| tokens.len());

        let mut vectors = vec![Vec::new(); texts.len()];
        while let Some((_, longest)) = pending.last() {
            // Take the longest texts that fit in a batch and have at least two thirds of its width.
            let width = longest.len().max(1);
            let first_similar = pending.partition_point(|(_, tokens)| tokens.len() < width * 2 / 3);
            let first_fitting = pending
                .len()
                .saturating_sub((BATCH_TOKENS_MAX / width).max(1));
            let (positions, batch): (Vec<_>, Vec<_>) =
                pending.drain(first_similar.max(first_fitting)..).unzip();
            for (position, vector) in positions
                .into_iter()
                .zip(self.forward(&batch, width).map_err(failed)?)
            {
                vectors[position] = vector;
            }
        }
        Ok(vectors)
    }

    /// Runs the model on a batch of token sequences, each padded to `width`, and returns a
    /// normalized vector for each.
    fn forward(&self, batch: &[&[u32]], width: usize) -> Result<Vec<Vec<f32>>, AnyError> {
        // Pad with zeros. The attention mask is 1 for real tokens and 0 for padding.
        let mut ids: Vec<u32> = vec![0; batch.len() * width];
        let mut mask: Vec<u32> = vec![0; batch.len() * width];
        for (row, tokens) in batch.iter().enumerate() {
            let used = row * width..row * width + tokens.len();
            ids[used.clone()].copy_from_slice(tokens);
            mask[used].fill(1);
        }

        let ids = Tensor::from_vec(ids, (batch.len(), width), &Device::Cpu)?;
        let mask = Tensor::from_vec(mask, ids.shape(), &Device::Cpu)?;

        // The second argument has the token type IDs, which are all 0 for single texts.
        let output = self.bert.forward(&ids, &ids.zeros_like()?, Some(&mask))?;

        // Average the vectors of the real tokens, or take that of the class token, which comes
        // first.
        let pool = |(row, tokens): (usize, &&[u32])| {
            let pooled_tokens = match self.pooling {
                Pooling::Mean => tokens.len(),
                Pooling::ClassToken => 1,
            };
            let mean = output.get(row)?.narrow(0, 0, pooled_tokens)?.mean(0)?;
            Ok(normalize(&mean.to_vec1()?).ok_or("its output is zero or not finite")?)
        };
        batch.iter().enumerate().map(pool).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::ModelHub;

    /// Downloads 90 MB the first time.
    #[test]
    fn embeddings_equal_those_of_sentence_transformers() {
        let reference: Value =
            serde_json::from_str(include_str!("../testdata/reference.json")).unwrap();
        let hub = ModelHub::from_environment(
            std::env::home_dir()
                .unwrap()
                .join(".cache/tailwater/models"),
        );
        let model =
            LocalModel::load(&hub.download(reference["model"].as_str().unwrap()).unwrap()).unwrap();
        let cases = reference["cases"].as_array().unwrap();
        let texts: Vec<_> = cases
            .iter()
            .map(|case| case["text"].as_str().unwrap())
            .collect();
        for (case, actual) in cases.iter().zip(model.embed(&texts).unwrap()) {
            let expected: Vec<f32> = serde_json::from_value(case["vector"].clone()).unwrap();
            assert_eq!(actual.len(), expected.len());
            let error = actual
                .iter()
                .zip(expected)
                .map(|(a, b)| (a - b).abs())
                .fold(0.0, f32::max);
            assert!(
                error < 1e-5,
                "error of {error} with {} tokens",
                case["tokens"]
            );
        }
    }

    #[test]
    fn rejects_models_that_would_give_wrong_vectors() {
        let config = json!({"pooling_mode_cls_token": true, "pooling_mode_mean_tokens": false});
        assert_eq!(Pooling::from_config(&config).unwrap(), Pooling::ClassToken);
        assert!(Pooling::from_config(&json!({"pooling_mode_max_tokens": true})).is_err());
        let folder = tempfile::tempdir().unwrap();
        fs::write(
            folder.path().join(CONFIG.name),
            r#"{"model_type": "roberta"}"#,
        )
        .unwrap();
        assert!(
            LocalModel::load(folder.path())
                .err()
                .unwrap()
                .to_string()
                .contains("only BERT")
        );
    }
}
