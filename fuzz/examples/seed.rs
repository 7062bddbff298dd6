//! Builds seed corpora from the output of `fuzz/record`:
//! `cargo run --release --example seed -- DIR`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let from = std::env::args_os().nth(1).ok_or("usage: seed DIR")?;
    tailwater_fuzz::seeds::make(from.as_ref())
}
