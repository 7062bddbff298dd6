//! The client and server sides of SCRAM-SHA-256 and SCRAM-SHA-512 (RFC 5802, RFC 7677), compatible
//! with Kafka.
//!
//! [`ClientExchange`] and [`ServerExchange`] exchange four messages:
//!
//! ```text
//!   client-first   n,,n=NAME,r=NONCE
//!   server-first   r=LONGER_NONCE,s=SALT,i=ITERATIONS
//!   client-final   c=HEADER,r=LONGER_NONCE,p=PROOF
//!   server-final   v=SERVER_SIGNATURE
//! ```
//!
//! The client derives a *client key* from the password, and the server has only that key's hash,
//! the *stored key*. The proof is the client key XOR an HMAC of the messages so far (the *auth
//! message*) under the stored key. The server undoes the XOR, hashes the result and compares it
//! with the stored key.
//!
//! Passwords are never stored, only a salt and two derived keys. As in Kafka, names and passwords
//! are not normalized.

use std::fmt;
use std::num::NonZeroU32;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use ring::{digest, hmac, pbkdf2};
use subtle::ConstantTimeEq as _;

use crate::account::Account;
use crate::principal::Principal;
use crate::random_bytes;

/// The minimum iteration count, as in Kafka.
pub const ITERATIONS_MIN: i32 = 4096;
/// The maximum iteration count, as in Kafka. A client computes this many hashes each time it
/// authenticates.
pub const ITERATIONS_MAX: i32 = 16384;
/// The default iteration count. Lower counts are considered weak.
pub const ITERATIONS_DEFAULT: i32 = 8192;
/// The most iterations that a client accepts from a server. Other brokers may allow more than
/// [`ITERATIONS_MAX`], but a hostile broker could demand hours of work.
const CLIENT_ITERATIONS_MAX: u32 = 1_000_000;

/// A SCRAM mechanism.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scram {
    /// SCRAM-SHA-256.
    Sha256,
    /// SCRAM-SHA-512.
    Sha512,
}

impl Scram {
    /// Both mechanisms, ordered by wire code.
    pub const ALL: [Self; 2] = [Self::Sha256, Self::Sha512];

    /// Returns Kafka's wire code for the mechanism.
    pub fn code(self) -> i8 {
        match self {
            Self::Sha256 => 1,
            Self::Sha512 => 2,
        }
    }

    /// Returns the mechanism with this wire code.
    pub fn from_code(code: i8) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|mechanism| mechanism.code() == code)
    }

    /// Returns the SASL mechanism name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Sha256 => "SCRAM-SHA-256",
            Self::Sha512 => "SCRAM-SHA-512",
        }
    }

    /// Parses a SASL mechanism name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|mechanism| mechanism.name() == name)
    }

    pub(crate) fn hmac(self, key: &[u8], data: &[u8]) -> hmac::Tag {
        let algorithm = match self {
            Self::Sha256 => hmac::HMAC_SHA256,
            Self::Sha512 => hmac::HMAC_SHA512,
        };
        hmac::sign(&hmac::Key::new(algorithm, key), data)
    }

    fn digest(self, data: &[u8]) -> digest::Digest {
        let algorithm = match self {
            Self::Sha256 => &digest::SHA256,
            Self::Sha512 => &digest::SHA512,
        };
        digest::digest(algorithm, data)
    }

    /// Computes the salted password (PBKDF2), which a client sends in place of the password when it
    /// sets one. Takes a millisecond or more.
    pub fn salted(self, password: &[u8], salt: &[u8], iterations: u32) -> Vec<u8> {
        let (algorithm, bytes) = match self {
            Self::Sha256 => (pbkdf2::PBKDF2_HMAC_SHA256, 32),
            Self::Sha512 => (pbkdf2::PBKDF2_HMAC_SHA512, 64),
        };
        let iterations = NonZeroU32::new(iterations).unwrap_or(NonZeroU32::MIN);
        let mut salted = vec![0; bytes];
        pbkdf2::derive(algorithm, iterations, salt, password, &mut salted);
        salted
    }
}

/// The properties of a credential that an unauthenticated client can observe. The challenge for an
/// unknown user imitates them, so that it does not reveal which users exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Shape {
    /// The PBKDF2 iteration count.
    pub iterations: i32,
    /// The salt's length.
    pub salt_bytes: usize,
    /// Whether the salt is alphanumeric, like those that Kafka's tools generate.
    pub has_letters: bool,
}

impl Default for Shape {
    /// Returns the iteration count and salt format of the credentials that this crate generates.
    fn default() -> Self {
        Self {
            iterations: ITERATIONS_DEFAULT,
            salt_bytes: 24,
            has_letters: false,
        }
    }
}

/// A stored SCRAM credential.
#[derive(Clone, PartialEq, Eq)]
pub struct Credential {
    /// The salt, which makes equal passwords yield different keys.
    pub salt: Arc<[u8]>,
    /// The key that verifies the client's proof.
    pub stored_key: Arc<[u8]>,
    /// The key that the server uses to prove to the client that it has the credential.
    pub server_key: Arc<[u8]>,
    /// The PBKDF2 iteration count.
    pub iterations: i32,
}

impl fmt::Debug for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credential").finish_non_exhaustive()
    }
}

impl Credential {
    /// Derives a credential from a salted password, as sent in AlterUserScramCredentials.
    pub fn from_salted(mechanism: Scram, salt: &[u8], salted: &[u8], iterations: i32) -> Self {
        let client_key = mechanism.hmac(salted, b"Client Key");
        Self {
            salt: Arc::from(salt),
            stored_key: Arc::from(mechanism.digest(client_key.as_ref()).as_ref()),
            server_key: Arc::from(mechanism.hmac(salted, b"Server Key").as_ref()),
            iterations,
        }
    }

    /// Derives a credential from a password, with a random salt. Takes a millisecond or more.
    pub fn of(mechanism: Scram, password: &str, iterations: i32) -> Self {
        Self::with_salt(mechanism, password, &random_bytes::<24>(), iterations)
    }

    /// Derives a credential from a password and the given salt. Takes a millisecond or more.
    pub fn with_salt(mechanism: Scram, password: &str, salt: &[u8], iterations: i32) -> Self {
        let salted = mechanism.salted(password.as_bytes(), salt, iterations.unsigned_abs());
        Self::from_salted(mechanism, salt, &salted, iterations)
    }

    /// Returns the properties that any client can observe by starting an exchange.
    pub fn shape(&self) -> Shape {
        Shape {
            iterations: self.iterations,
            salt_bytes: self.salt.len(),
            has_letters: self.salt.iter().all(u8::is_ascii_alphanumeric),
        }
    }

    /// Returns whether the password matches. Takes a millisecond or more in either case.
    pub fn is_of(&self, mechanism: Scram, password: &str) -> bool {
        let given = Self::with_salt(mechanism, password, &self.salt, self.iterations);
        given.stored_key.ct_eq(&self.stored_key).into()
    }
}

/// The reason why a SCRAM exchange failed. The peer learns only that it failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScramError {
    /// A message is not valid SCRAM.
    #[error("malformed SCRAM message")]
    Malformed,
    /// The password is wrong or the user is unknown.
    #[error("the credentials are not valid")]
    InvalidCredentials,
    /// The server's signature does not prove that it has the credential.
    #[error("the server's SCRAM signature is invalid")]
    InvalidServerSignature,
}

/// A parsed client-first message.
#[derive(Clone, Debug)]
pub struct ClientFirst {
    /// The user name, or the ID of a delegation token.
    pub name: String,
    /// Whether the client authenticates with a delegation token.
    pub by_token: bool,
    /// The GS2 header, which is the leading `n,[a=NAME],`. The client-final message must repeat it.
    header: String,
    /// The message without its GS2 header.
    bare: String,
    nonce: String,
}

/// Decodes the `=2C` and `=3D` escapes in a SCRAM name.
fn unescaped(name: &str) -> Result<String, ScramError> {
    let plain = name.replace("=2C", ",").replace("=3D", "=");

    // Every `=` must begin one of the two escapes.
    let escapes = name.matches("=2C").count() + name.matches("=3D").count();
    if name.matches('=').count() == escapes && !name.is_empty() {
        Ok(plain)
    } else {
        Err(ScramError::Malformed)
    }
}

/// Escapes `=` and `,` in a SCRAM name.
fn escaped(name: &str) -> String {
    name.replace('=', "=3D").replace(',', "=2C")
}

fn text(message: &[u8]) -> Result<&str, ScramError> {
    std::str::from_utf8(message).map_err(|_| ScramError::Malformed)
}

/// Returns the value of the next attribute, which must be named `key`.
fn attribute<'a>(parts: &mut std::str::Split<'a, char>, key: &str) -> Result<&'a str, ScramError> {
    let part = parts.next().ok_or(ScramError::Malformed)?;
    let value = part
        .strip_prefix(key)
        .and_then(|rest| rest.strip_prefix('='));
    value.ok_or(ScramError::Malformed)
}

fn decoded(value: &str) -> Result<Vec<u8>, ScramError> {
    BASE64.decode(value).map_err(|_| ScramError::Malformed)
}

impl ClientFirst {
    /// Parses `n,[a=NAME],n=NAME,r=NONCE[,EXTENSION=VALUE...]`.
    ///
    /// # Errors
    /// The message is malformed, or its authorization identity differs from the user name.
    pub fn parse(message: &[u8]) -> Result<Self, ScramError> {
        let message = text(message)?;
        let rest = message.strip_prefix("n,").ok_or(ScramError::Malformed)?;
        let (authzid, bare) = rest.split_once(',').ok_or(ScramError::Malformed)?;

        // Parse the attributes, skipping the reserved `m` attribute.
        let mut parts = bare.split(',');
        if bare.starts_with("m=") {
            parts.next();
        }
        let name = unescaped(attribute(&mut parts, "n")?)?;
        let nonce = attribute(&mut parts, "r")?;
        let is_printable = |letter: char| letter.is_ascii_graphic();
        if nonce.is_empty() || !nonce.chars().all(is_printable) {
            return Err(ScramError::Malformed);
        }

        // A client may not act as another user, so an authorization identity must equal the name.
        if !authzid.is_empty() {
            let authzid = authzid.strip_prefix("a=").ok_or(ScramError::Malformed)?;
            if unescaped(authzid)? != name {
                return Err(ScramError::InvalidCredentials);
            }
        }

        // The remaining attributes are extensions. If `tokenauth` repeats, its last value counts.
        let token_auth = parts
            .filter_map(|part| part.strip_prefix("tokenauth="))
            .next_back();
        Ok(Self {
            by_token: token_auth.is_some_and(|value| value.eq_ignore_ascii_case("true")),
            header: format!("n,{authzid},"),
            nonce: nonce.to_owned(),
            bare: bare.to_owned(),
            name,
        })
    }
}

/// The result of a valid proof.
#[derive(Debug, PartialEq, Eq)]
pub struct Authenticated {
    /// The principal that the client has proved to be.
    pub principal: Principal,
    /// The server-final message, which proves the server to the client.
    pub server_final: String,
}

/// The server side of an exchange, after the client-first message.
pub struct ServerExchange {
    mechanism: Scram,
    account: Account,
    first: ClientFirst,
    /// The client's nonce followed by the server's.
    nonce: String,
}

impl fmt::Debug for ServerExchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerExchange").finish_non_exhaustive()
    }
}

impl ServerExchange {
    /// Starts an exchange from the client-first message.
    pub fn new(mechanism: Scram, first: ClientFirst, account: Account) -> Self {
        let nonce = format!("{}{}", first.nonce, fresh_nonce());
        Self {
            mechanism,
            account,
            first,
            nonce,
        }
    }

    /// Returns the exchange's mechanism.
    pub fn mechanism(&self) -> Scram {
        self.mechanism
    }

    /// Returns the server-first message.
    pub fn challenge(&self) -> String {
        let salt = self.account.salt();
        let iterations = self.account.iterations();
        format!("r={},s={},i={iterations}", self.nonce, BASE64.encode(salt))
    }

    /// Verifies the client's proof.
    ///
    /// # Errors
    /// The message is malformed, the proof is wrong, or the account is unknown.
    pub fn finish(&self, message: &[u8]) -> Result<Authenticated, ScramError> {
        self.finish_as(&self.account, message)
    }

    /// Verifies the proof against `account`, which must have the challenge's salt and iteration
    /// count.
    ///
    /// # Errors
    /// Fails like [`Self::finish`].
    pub fn finish_as(
        &self,
        account: &Account,
        message: &[u8],
    ) -> Result<Authenticated, ScramError> {
        let message = text(message)?;
        let (without_proof, proof) = message.rsplit_once(",p=").ok_or(ScramError::Malformed)?;
        let mut parts = without_proof.split(',');

        // The message must repeat the GS2 header and the nonce, with two exceptions that Kafka also
        // accepts. The Java client sends the header `n,,` even if it has named an authorization
        // identity. librdkafka puts its own nonce in front of the combined nonce, so only the end
        // is compared.
        let header = decoded(attribute(&mut parts, "c")?)?;
        let is_header = *header == *self.first.header.as_bytes() || *header == *b"n,,";
        if !is_header || !attribute(&mut parts, "r")?.ends_with(&self.nonce) {
            return Err(ScramError::InvalidCredentials);
        }

        // Recover the client key from the proof. An unknown account takes the same steps, so that
        // timing does not reveal it.
        let auth_message = format!("{},{},{without_proof}", self.first.bare, self.challenge());
        let expected_key = account.stored_key(self.mechanism);
        let signature = self.mechanism.hmac(expected_key, auth_message.as_bytes());
        let mut client_key = decoded(proof)?;
        if client_key.len() != signature.as_ref().len() {
            return Err(ScramError::InvalidCredentials);
        }
        xor_into(&mut client_key, signature.as_ref());

        // The client key must hash to the stored key. Compare in constant time, before looking at
        // whether the account exists.
        let stored_key = self.mechanism.digest(&client_key);
        let matches = bool::from(stored_key.as_ref().ct_eq(expected_key));
        if !matches {
            return Err(ScramError::InvalidCredentials);
        }
        let Account::Known(principal, credential) = account else {
            return Err(ScramError::InvalidCredentials);
        };

        // Prove to the client that the server has its credential.
        let server_signature = self
            .mechanism
            .hmac(&credential.server_key, auth_message.as_bytes());
        let server_final = format!("v={}", BASE64.encode(server_signature.as_ref()));
        Ok(Authenticated {
            principal: principal.clone(),
            server_final,
        })
    }
}

/// XORs `mask` into `target`, byte by byte.
fn xor_into(target: &mut [u8], mask: &[u8]) {
    for (byte, mask_byte) in target.iter_mut().zip(mask) {
        *byte ^= mask_byte;
    }
}

/// Generates a random printable nonce.
fn fresh_nonce() -> String {
    BASE64.encode(random_bytes::<18>())
}

/// The result of [`Scram::salted`], for a client that knows the server's salt and iteration count
/// in advance.
#[derive(Clone, PartialEq, Eq)]
pub struct SaltedPassword(pub Arc<[u8]>);

impl fmt::Debug for SaltedPassword {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SaltedPassword").finish_non_exhaustive()
    }
}

enum ClientPassword {
    Plain(String),
    Salted(SaltedPassword),
}

/// The client side of an exchange.
pub struct ClientExchange {
    mechanism: Scram,
    password: ClientPassword,
    nonce: String,
    /// The client-first message without its GS2 header.
    bare: String,
    /// The expected server-final message.
    expected: Option<String>,
}

impl fmt::Debug for ClientExchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientExchange").finish_non_exhaustive()
    }
}

impl ClientExchange {
    /// Starts an exchange. For a delegation token, `name` is the token ID and `password` is its
    /// HMAC.
    pub fn new(mechanism: Scram, name: &str, password: &str, by_token: bool) -> Self {
        let nonce = fresh_nonce();
        let extension = if by_token { ",tokenauth=true" } else { "" };
        Self {
            mechanism,
            password: ClientPassword::Plain(password.to_owned()),
            bare: format!("n={},r={nonce}{extension}", escaped(name)),
            nonce,
            expected: None,
        }
    }

    /// Starts an exchange that ignores the server's salt and iteration count, and so takes only
    /// microseconds.
    pub fn with_salted_password(mechanism: Scram, name: &str, password: SaltedPassword) -> Self {
        Self {
            password: ClientPassword::Salted(password),
            ..Self::new(mechanism, name, "", false)
        }
    }

    /// Returns the client-first message.
    pub fn first(&self) -> String {
        format!("n,,{}", self.bare)
    }

    /// Computes the client-final message, with the proof, from the server-first message. Takes a
    /// millisecond or more.
    ///
    /// # Errors
    /// The challenge is malformed, has the wrong nonce, or asks for too many iterations.
    pub fn client_final(&mut self, challenge: &[u8]) -> Result<String, ScramError> {
        let challenge = text(challenge)?;
        let mut parts = challenge.split(',');
        let nonce = attribute(&mut parts, "r")?;
        let salt = decoded(attribute(&mut parts, "s")?)?;
        let iterations: u32 = attribute(&mut parts, "i")?
            .parse()
            .map_err(|_| ScramError::Malformed)?;
        let is_in_range = (1..=CLIENT_ITERATIONS_MAX).contains(&iterations);
        if !nonce.starts_with(&self.nonce) || !is_in_range {
            return Err(ScramError::Malformed);
        }

        // Derive the keys from the password.
        let mechanism = self.mechanism;
        let salted = match &self.password {
            ClientPassword::Plain(password) => {
                mechanism.salted(password.as_bytes(), &salt, iterations)
            }
            ClientPassword::Salted(salted) => salted.0.to_vec(),
        };
        let client_key = mechanism.hmac(&salted, b"Client Key");
        let stored_key = mechanism.digest(client_key.as_ref());

        // Compute the proof. `biws` is the GS2 header `n,,` in Base64.
        let without_proof = format!("c=biws,r={nonce}");
        let auth_message = format!("{},{challenge},{without_proof}", self.bare);
        let signature = mechanism.hmac(stored_key.as_ref(), auth_message.as_bytes());
        let mut proof = client_key.as_ref().to_vec();
        xor_into(&mut proof, signature.as_ref());

        // Remember the signature with which the server must respond.
        let server_key = mechanism.hmac(&salted, b"Server Key");
        let server_signature = mechanism.hmac(server_key.as_ref(), auth_message.as_bytes());
        self.expected = Some(format!("v={}", BASE64.encode(server_signature.as_ref())));
        Ok(format!("{without_proof},p={}", BASE64.encode(proof)))
    }

    /// Verifies the server-final message.
    ///
    /// # Errors
    /// The server rejected the credentials, or its signature is wrong.
    pub fn finish(&self, message: &[u8]) -> Result<(), ScramError> {
        // A message that starts with `e=` reports an error.
        if message.starts_with(b"e=") {
            return Err(ScramError::InvalidCredentials);
        }

        let expected = self.expected.as_deref().unwrap_or_default();
        if bool::from(message.ct_eq(expected.as_bytes())) {
            Ok(())
        } else {
            Err(ScramError::InvalidServerSignature)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::account::Decoy;

    fn known(credential: &Credential) -> Account {
        Account::Known(Principal::user("user").unwrap(), credential.clone())
    }

    fn authenticate(mechanism: Scram, account: Account, password: &str) -> Result<(), ScramError> {
        let mut client = ClientExchange::new(mechanism, "a=b,c", password, false);
        let first = ClientFirst::parse(client.first().as_bytes())?;
        assert_eq!((&*first.name, first.by_token), ("a=b,c", false));
        let server = ServerExchange::new(mechanism, first, account);
        let proof = client.client_final(server.challenge().as_bytes())?;
        client.finish(server.finish(proof.as_bytes())?.server_final.as_bytes())
    }

    #[test]
    fn authenticates_only_with_correct_password() {
        for mechanism in Scram::ALL {
            let credential = Credential::of(mechanism, "secret", ITERATIONS_MIN);
            assert_eq!(
                authenticate(mechanism, known(&credential), "secret"),
                Ok(())
            );
            let rejected = Err(ScramError::InvalidCredentials);
            assert_eq!(
                authenticate(mechanism, known(&credential), "Secret"),
                rejected
            );
            let unknown = Account::Unknown(Decoy::new(mechanism, "x", b"ours", &Shape::default()));
            assert_eq!(authenticate(mechanism, unknown, "secret"), rejected);
            assert!(credential.is_of(mechanism, "secret"));
            assert!(!credential.is_of(mechanism, ""));
        }
    }

    /// RFC 7677, section 3.
    #[test]
    fn matches_rfc_7677_example() {
        let salt = decoded("W22ZaJ0SNY7soEsUEjb6gQ==").unwrap();
        let credential = Credential::with_salt(Scram::Sha256, "pencil", &salt, 4096);
        let first = ClientFirst::parse(b"n,,n=user,r=rOprNGfwEbeRWgbNEkqO").unwrap();
        let server = ServerExchange {
            mechanism: Scram::Sha256,
            account: known(&credential),
            nonce: "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0".to_owned(),
            first,
        };
        let last = b"c=biws,r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,\
                     p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=";
        let proof = "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=";
        assert_eq!(server.finish(last).unwrap().server_final, proof);
    }

    #[test]
    fn decoy_salt_is_stable_per_name() {
        let salt = |name| Decoy::new(Scram::Sha512, name, b"ours", &Shape::default()).salt;
        assert_eq!(salt("eve"), salt("eve"));
        assert_ne!(salt("eve"), salt("mallory"));
        assert_eq!(
            salt("eve").len(),
            Credential::of(Scram::Sha512, "", 1).salt.len()
        );
    }

    #[test]
    fn rejects_malformed_messages() {
        for wrong in [
            "",
            "n",
            "n,,",
            "n,,n=,r=x",
            "n,,n=a",
            "n,,n=a,r=",
            "y,,n=a,r=x",
            "n,,r=x,n=a",
            "n,,n=a=b,r=x",
            "n,b=c,n=a,r=x",
            "n,,n=a,r=\u{e9}",
        ] {
            assert!(ClientFirst::parse(wrong.as_bytes()).is_err(), "{wrong}");
        }
        let other_authzid = ClientFirst::parse(b"n,a=root,n=eve,r=x");
        assert_eq!(other_authzid.unwrap_err(), ScramError::InvalidCredentials);
        let mut client = ClientExchange::new(Scram::Sha256, "a", "b", false);
        for wrong in ["r=x,s=eA==,i=4096", "r=,s=,i=", "", "i=1"] {
            assert!(client.client_final(wrong.as_bytes()).is_err(), "{wrong}");
        }
        assert_eq!(
            client.finish(b"v="),
            Err(ScramError::InvalidServerSignature)
        );
        assert_eq!(client.finish(b"e=no"), Err(ScramError::InvalidCredentials));
    }
}
