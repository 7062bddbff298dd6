//! An identity provider's public keys (JWKS, RFC 7517), and the choice of the key for a token.
//!
//! [`KeySet::parse`] reads the provider's JSON document, in which each key is a *JWK*. For each
//! token, [`KeySet::select`] picks a key by the token's header, and [`Key::verify`] checks the
//! signature. The header can name the key by its ID (`kid`), or by a *thumbprint*, which is a hash
//! of the key's certificate.

use std::ops::RangeInclusive;

use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};
use ring::signature::{
    self, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
};
use serde_json::Value;

use super::jwt::{Fields, decode_base64};
use super::{InvalidToken, JwksError};

/// The names of the certificate thumbprints, in a key and in a token's header.
const THUMBPRINTS: [&str; 2] = ["x5t", "x5t#S256"];
/// The supported sizes of an RSA modulus: 2048 to 8192 bits.
const RSA_MODULUS_BYTES: RangeInclusive<usize> = 256..=1024;

/// A supported signature algorithm (RFC 7518, RFC 8037). HMAC algorithms are unsupported, because
/// anyone who can read the JWKS could then sign tokens.
#[derive(Clone, Copy)]
pub(super) enum Algorithm {
    Rsa(&'static RsaParameters),
    Curve(Curve),
}

impl Algorithm {
    pub(super) fn from_name(name: &str) -> Result<Self, InvalidToken> {
        Ok(match name {
            "RS256" => Self::Rsa(&signature::RSA_PKCS1_2048_8192_SHA256),
            "RS384" => Self::Rsa(&signature::RSA_PKCS1_2048_8192_SHA384),
            "RS512" => Self::Rsa(&signature::RSA_PKCS1_2048_8192_SHA512),
            "PS256" => Self::Rsa(&signature::RSA_PSS_2048_8192_SHA256),
            "PS384" => Self::Rsa(&signature::RSA_PSS_2048_8192_SHA384),
            "PS512" => Self::Rsa(&signature::RSA_PSS_2048_8192_SHA512),
            "ES256" => Self::Curve(Curve::P256),
            "ES384" => Self::Curve(Curve::P384),
            "EdDSA" => Self::Curve(Curve::Ed25519),
            _ => {
                return Err(InvalidToken(
                    "the token's alg is not supported: use RS256/384/512, PS256/384/512, ES256, \
                     ES384 or EdDSA",
                ));
            }
        })
    }
}

/// An elliptic curve. Each has one signature algorithm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Curve {
    P256,
    P384,
    Ed25519,
}

impl Curve {
    fn verifier(self) -> &'static dyn VerificationAlgorithm {
        match self {
            Self::P256 => &signature::ECDSA_P256_SHA256_FIXED,
            Self::P384 => &signature::ECDSA_P384_SHA384_FIXED,
            Self::Ed25519 => &signature::ED25519,
        }
    }
}

#[derive(Debug)]
enum PublicKey {
    Rsa(RsaPublicKeyComponents<Vec<u8>>),
    Point(Curve, Vec<u8>),
}

impl PublicKey {
    /// Reads the key material of a JWK. Returns `None` if it is malformed or of an unsupported
    /// type.
    fn parse(jwk: &Value) -> Option<Self> {
        let bytes = |name| decode_base64(text(jwk, name)?);
        // Strip leading zeros to get one form of each number. Some providers add a zero sign byte,
        // and others drop the leading zeros of a coordinate.
        let integer = |name| {
            let digits = bytes(name)?.into_iter().skip_while(|byte| *byte == 0);
            Some(digits.collect::<Vec<u8>>())
        };
        let point = |curve, coordinate_bytes: usize| {
            // Build the uncompressed form of SEC 1, section 2.3.3: the byte 4, and both coordinates
            // at full width.
            let mut point = vec![4];
            for coordinate in [integer("x")?, integer("y")?] {
                let padding = coordinate_bytes.checked_sub(coordinate.len())?;
                point.extend(std::iter::repeat_n(0, padding).chain(coordinate));
            }
            Some(Self::Point(curve, point))
        };

        match (text(jwk, "kty")?, text(jwk, "crv")) {
            ("RSA", _) => Some(Self::Rsa(RsaPublicKeyComponents {
                n: integer("n")?,
                e: integer("e")?,
            })),
            ("EC", Some("P-256")) => point(Curve::P256, 32),
            ("EC", Some("P-384")) => point(Curve::P384, 48),
            ("OKP", Some("Ed25519")) => Some(Self::Point(Curve::Ed25519, bytes("x")?)),
            _ => None,
        }
    }
}

/// A public key that may verify signatures.
#[derive(Debug)]
pub(super) struct Key {
    public: PublicKey,
    id: Option<String>,
    algorithm: Option<String>,
    /// The key's certificate thumbprints, in the order of [`THUMBPRINTS`].
    thumbprints: [Option<Vec<u8>>; 2],
}

impl Key {
    /// Returns `None` for a key that is malformed, unsupported, or meant for another purpose.
    fn parse(jwk: &Value) -> Option<Self> {
        let operations = jwk.get("key_ops").and_then(Value::as_array);
        let verifies =
            operations.is_none_or(|all| all.iter().any(|operation| operation == "verify"));
        if !verifies || text(jwk, "use").is_some_and(|purpose| purpose != "sig") {
            return None;
        }

        // Use the stated thumbprints, or else compute them from the key's certificate.
        let certificate = jwk.pointer("/x5c/0").and_then(Value::as_str);
        let certificate = certificate.and_then(decode_base64);
        let thumbprint = |name, hash| match text(jwk, name) {
            Some(stated) => decode_base64(stated),
            None => Some(digest(hash, certificate.as_ref()?).as_ref().to_vec()),
        };
        let [sha1, sha256] = THUMBPRINTS;

        Some(Self {
            public: PublicKey::parse(jwk)?,
            id: text(jwk, "kid").map(str::to_owned),
            algorithm: text(jwk, "alg").map(str::to_owned),
            thumbprints: [
                thumbprint(sha1, &SHA1_FOR_LEGACY_USE_ONLY),
                thumbprint(sha256, &SHA256),
            ],
        })
    }

    /// Returns whether this is the type of key that `algorithm` needs.
    fn supports(&self, algorithm: Algorithm) -> bool {
        match (&self.public, algorithm) {
            (PublicKey::Rsa(_), Algorithm::Rsa(_)) => true,
            (PublicKey::Point(own, _), Algorithm::Curve(curve)) => *own == curve,
            _ => false,
        }
    }

    pub(super) fn verify(
        &self,
        algorithm: Algorithm,
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidToken> {
        let verified = match (&self.public, algorithm) {
            (PublicKey::Rsa(key), _) if !RSA_MODULUS_BYTES.contains(&key.n.len()) => {
                return Err(InvalidToken("the RSA key must have 2048 to 8192 bits"));
            }
            (PublicKey::Rsa(key), Algorithm::Rsa(padding)) => {
                key.verify(padding, message, signature)
            }
            (PublicKey::Point(curve, point), Algorithm::Curve(_)) => {
                UnparsedPublicKey::new(curve.verifier(), point).verify(message, signature)
            }
            _ => Err(ring::error::Unspecified),
        };
        verified.map_err(|_| InvalidToken("the token's signature is invalid"))
    }
}

/// The usable keys of a JWKS, in their published order.
#[derive(Debug, Default)]
pub(super) struct KeySet(Vec<Key>);

impl KeySet {
    /// Parses a JWKS, skipping the keys that cannot be used (RFC 7517, section 5).
    pub(super) fn parse(json: &[u8]) -> Result<Self, JwksError> {
        // Parsing into a `Value` reports a position and never quotes the input.
        let document: Value = serde_json::from_slice(json).map_err(JwksError::InvalidJson)?;
        let keys = document.get("keys").and_then(Value::as_array);
        let keys = keys.ok_or(JwksError::NoKeysArray)?;
        Ok(Self(keys.iter().filter_map(Key::parse).collect()))
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// Selects the first key that matches a token's header. As in Kafka, a key's `alg` is
    /// considered only if several keys match.
    pub(super) fn select(
        &self,
        header: &Fields,
        algorithm: Algorithm,
    ) -> Result<Option<&Key>, InvalidToken> {
        let field = |name| header.string(name, "the kid, alg or x5t header is not a string");
        let id = field("kid")?;
        let algorithm_name = field("alg")?;
        let [sha1, sha256] = THUMBPRINTS.map(field);
        let thumbprints = [sha1?, sha256?].map(|text| text.and_then(decode_base64));

        // A key must have the right type, the header's key ID if there is one, and no thumbprint
        // that contradicts the header.
        let matches = |key: &&Key| {
            let mut pairs = key.thumbprints.iter().zip(&thumbprints);
            key.supports(algorithm)
                && (id.is_none() || key.id.as_deref() == id)
                && pairs.all(|(own, named)| own.is_none() || named.is_none() || own == named)
        };
        let candidates: Vec<&Key> = self.0.iter().filter(matches).collect();

        let is_only = candidates.len() == 1;
        let fits =
            |key: &&Key| key.algorithm.is_none() || key.algorithm.as_deref() == algorithm_name;
        Ok(candidates.into_iter().find(|key| is_only || fits(key)))
    }
}

fn text<'a>(jwk: &'a Value, name: &str) -> Option<&'a str> {
    jwk.get(name)?.as_str()
}
