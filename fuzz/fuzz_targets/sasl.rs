//! Fuzzes the SASL parsers: SCRAM and OAUTHBEARER messages, signed tokens and an identity
//! provider's keys. No input may authenticate without valid credentials.
#![no_main]

use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;
use tailwater_security::oauth::{Expected, Validator};
use tailwater_security::{Account, ClientFirst, Decoy, Scram, ServerExchange, Shape, parse_bearer};

static NOBODY: LazyLock<Account> = LazyLock::new(|| {
    let shape = Shape::default();
    Account::Unknown(Decoy::new(Scram::Sha256, "nobody", b"secret", &shape))
});

static SIGNED: LazyLock<Validator> = LazyLock::new(|| Validator::new(Expected::default()));

fuzz_target!(|input: &[u8]| {
    let (first, then) = input.split_at(input.len() / 2);
    for message in [input, first] {
        if let Ok(first) = ClientFirst::parse(message) {
            let exchange = ServerExchange::new(Scram::Sha256, first, NOBODY.clone());
            assert!(exchange.challenge().starts_with("r="));
            assert!(exchange.finish(then).is_err(), "unknown user logged in");
        }
    }
    if let Some(bearer) = parse_bearer(input) {
        assert!(
            SIGNED.verify(&bearer.token, 0).is_err(),
            "forged token accepted"
        );
    }
    if let Ok(token) = std::str::from_utf8(input) {
        assert!(SIGNED.verify(token, 0).is_err(), "forged token accepted");
    }
    // Treat the input as an identity provider's key set.
    let _refused = Validator::new(Expected::default()).replace_keys(input);
});
