//! Build with: cargo build --release --target wasm32-unknown-unknown
//! The target is installed by: rustup target add wasm32-unknown-unknown

pub mod host;

/// Transforms one record, and may write any number of records. After an error or a panic, the
/// written records are discarded, and the job's `--on-error` policy applies.
fn transform(mut record: host::Record) -> Result<(), Box<dyn std::error::Error>> {
    // Set it with --env SOURCE=NAME.
    if let Some(source) = host::variable("SOURCE") {
        record.headers.push(("source".into(), Some(source.into())));
    }
    host::write(&record);
    Ok(())
}
