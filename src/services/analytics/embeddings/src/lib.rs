//! Turns text into *embeddings*, vectors that are close for texts with similar meanings, for
//! semantic search.
//!
//! The vectors come from a BERT model that runs in this process ([`LocalModel`]) or from an
//! OpenAI-compatible API ([`EmbeddingEndpoint`]). All calls block.
//!
//! ```no_run
//! use tailwater_embeddings::{LocalModel, ModelHub};
//!
//! let hub = ModelHub::from_environment("models".into());
//! let model = LocalModel::load(&hub.download("sentence-transformers/all-MiniLM-L6-v2")?)?;
//! assert_eq!(model.embed(&["My parcel is late"])?[0].len(), 384);
//! # Ok::<(), tailwater_embeddings::EmbeddingError>(())
//! ```

mod endpoint;
mod hub;
mod model;

pub use endpoint::EmbeddingEndpoint;
pub use hub::ModelHub;
pub use model::LocalModel;

/// The length at which a text is truncated. OpenAI's models accept 8,191 tokens, and a token has at
/// least one byte.
pub const TEXT_BYTES_MAX: usize = 8000;

/// The reason why a model cannot be loaded or a text cannot be embedded.
#[derive(Debug, thiserror::Error)]
pub enum EmbeddingError {
    /// The model does not exist or is not supported.
    #[error("{0}")]
    InvalidModel(String),
    /// The endpoint rejected the request, possibly because of one of its texts.
    #[error("{0}")]
    Rejected(String),
    /// A request or file operation failed, and may succeed later.
    #[error("{0}")]
    Unavailable(String),
}

/// Scales a vector to length 1. Returns `None` if it is zero or not finite.
#[must_use]
pub fn normalize(vector: &[f32]) -> Option<Vec<f32>> {
    let length = vector
        .iter()
        .map(|x| f64::from(*x).powi(2))
        .sum::<f64>()
        .sqrt();
    length.is_normal().then(|| {
        vector
            .iter()
            .map(|x| (f64::from(*x) / length) as f32)
            .collect()
    })
}

fn truncate(text: &str) -> &str {
    &text[..text.floor_char_boundary(TEXT_BYTES_MAX)]
}
