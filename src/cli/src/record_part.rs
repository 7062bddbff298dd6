//! The two parts of a record that `produce` encodes and `consume` decodes.

use std::fmt;

use clap::builder::PossibleValue;
use tailwater_terminal::Encoding;

/// A record's key or its value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    Key,
    Value,
}

impl Part {
    pub(crate) fn is_key(self) -> bool {
        self == Part::Key
    }

    /// Returns the argument that belongs to this part.
    pub(crate) fn select<T>(self, of_key: T, of_value: T) -> T {
        match self {
            Part::Key => of_key,
            Part::Value => of_value,
        }
    }
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.select("key", "value"))
    }
}

/// Returns the values of `--key-encoding` and `--value-encoding`: the command's `own` values, and
/// then the binary encodings.
pub(crate) fn encoding_names(own: &[&'static str]) -> Vec<PossibleValue> {
    let names = own.iter().copied().chain(Encoding::ALL.map(Encoding::name));
    names.map(PossibleValue::new).collect()
}
