//! Parsing of PEM keystores and truststores (RFC 7468).
//!
//! [`parse`] splits the text at each `-BEGIN` marker, and decodes each block according to its
//! label. Like Kafka, it does not rely on line breaks, because a value written with continuation
//! lines in a properties file arrives as one line.

use rustls::pki_types::{PrivateKeyDer, PrivatePkcs1KeyDer, PrivatePkcs8KeyDer, PrivateSec1KeyDer};

use super::{Entries, KeyEntry, StoreError, StoredKey};
use crate::asn1::Element;

/// Parses certificates and private keys. Other blocks, text between blocks and `#` comments are
/// skipped.
pub(super) fn parse(bytes: &[u8]) -> Result<Entries, StoreError> {
    let text = String::from_utf8_lossy(bytes);

    // Remove the comment lines, unless the text is a single line. A single line that starts with
    // `#` may be a comment and the PEM blocks joined together.
    let is_joined = text.lines().nth(1).is_none();
    let lines = text
        .lines()
        .filter(|line| is_joined || !line.trim_start().starts_with('#'));
    let text = lines.collect::<Vec<_>>().join("\n");

    let mut entries = Entries::default();
    for block in text.split("-BEGIN").skip(1) {
        let Block { label, body } = split_block(block).ok_or(StoreError::MalformedPem)?;
        let plain = |key: PrivateKeyDer<'static>| StoredKey::Plain(key);

        // The labels are compared without their white space.
        let key = match label.as_str() {
            "CERTIFICATE" | "X509CERTIFICATE" | "TRUSTEDCERTIFICATE" => {
                // Keep only the first DER element, because OpenSSL appends trust settings to a
                // TRUSTED CERTIFICATE.
                let der = decode(body)?;
                let certificate = Element::first(&der).ok_or(StoreError::MalformedPem)?;
                entries
                    .certificates
                    .push(certificate.encoded.to_vec().into());
                continue;
            }
            _ if !label.ends_with("PRIVATEKEY") => continue,
            _ if body.contains("DEK-Info:") => StoredKey::TraditionalPem,
            "ENCRYPTEDPRIVATEKEY" => StoredKey::Pkcs8(decode(body)?),
            "RSAPRIVATEKEY" => plain(PrivatePkcs1KeyDer::from(decode(body)?).into()),
            "ECPRIVATEKEY" => plain(PrivateSec1KeyDer::from(decode(body)?).into()),
            _ => plain(PrivatePkcs8KeyDer::from(decode(body)?).into()),
        };
        let chain = Vec::new();
        entries.keys.push(KeyEntry { key, chain });
    }
    Ok(entries)
}

/// One PEM block.
struct Block<'a> {
    /// The label of the markers without white space, such as `PRIVATEKEY`.
    label: String,
    /// The text between the markers.
    body: &'a str,
}

/// Splits the text after `-BEGIN` into the label, without white space, and the body.
fn split_block(block: &str) -> Option<Block<'_>> {
    let compact = |label: &str| label.split_whitespace().collect::<String>();
    let (label, rest) = block.split_once('-')?;
    let (body, rest) = rest.split_once("-END")?;
    let (end_label, _) = rest.split_once('-')?;
    let label = compact(label);
    (label == compact(end_label)).then(|| Block {
        label,
        body: body.trim_matches('-'),
    })
}

/// Decodes a body, skipping `Name: value` header lines.
fn decode(body: &str) -> Result<Vec<u8>, StoreError> {
    let lines = body.lines().filter(|line| !line.contains(':'));
    let mut base64: String = lines.flat_map(str::split_whitespace).collect();
    // Add the padding, which is optional in Java.
    while !base64.len().is_multiple_of(4) {
        base64.push('=');
    }
    let der = crate::from_base64(&base64).filter(|der| !der.is_empty());
    der.ok_or(StoreError::MalformedPem)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_comment_hides_only_its_own_line() {
        let block = "-----BEGIN CERTIFICATE----- MAA= -----END CERTIFICATE-----";
        let count = |text: String| parse(text.as_bytes()).unwrap().certificates.len();
        assert_eq!(count(format!("# {block}\n{block}\n")), 1);
        assert_eq!(count(format!("# Issuer: a {block} # Issuer: b {block}")), 2);
        assert_eq!(count(format!("{block}{block}").replace("- ", "-")), 2);
    }
}
