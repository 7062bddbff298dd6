//! The first SASL/OAUTHBEARER message (RFC 7628), which carries the client's token.
//!
//! A client builds the message with [`client_first_bearer`], and the broker extracts the token with
//! [`parse_bearer`]. The `oauth` module validates the token. Below, `^A` stands for the byte 0x01.

/// The separator between a message's key-value pairs.
const SEPARATOR: char = '\u{1}';

/// The client's initial response.
#[derive(Clone, PartialEq, Eq)]
pub struct Bearer {
    /// The authorization identity (authzid), if the client sent one.
    pub authzid: Option<String>,
    /// The bearer token.
    pub token: String,
}

/// Parses `n,[a=NAME],^Aauth=Bearer TOKEN^A[KEY=VALUE^A...]^A`. Returns `None` if the message is
/// malformed.
pub fn parse_bearer(message: &[u8]) -> Option<Bearer> {
    let message = std::str::from_utf8(message).ok()?;
    let (header, pairs) = message.split_once(SEPARATOR)?;

    // The header may name an authorization identity, in which `,` and `=` are escaped.
    let authzid = header.strip_prefix("n,")?.strip_suffix(',')?;
    let authzid = match authzid {
        "" => None,
        authzid => Some(
            authzid
                .strip_prefix("a=")?
                .replace("=2C", ",")
                .replace("=3D", "="),
        ),
    };

    // Only the `auth` pair is used. Extensions are ignored.
    let pairs = pairs.strip_suffix(SEPARATOR)?;
    let auth = pairs
        .split(SEPARATOR)
        .find_map(|pair| pair.strip_prefix("auth="))?;
    let (scheme, token) = auth.split_once(' ')?;
    let token = token.trim_start();

    let is_token_char =
        |character: char| character.is_ascii_alphanumeric() || "-_~+/.=".contains(character);
    if !scheme.eq_ignore_ascii_case("bearer")
        || token.is_empty()
        || !token.chars().all(is_token_char)
    {
        return None;
    }
    Some(Bearer {
        authzid,
        token: token.to_owned(),
    })
}

/// Builds the client's initial response for this token.
pub fn client_first_bearer(token: &str) -> String {
    format!("n,,{SEPARATOR}auth=Bearer {token}{SEPARATOR}{SEPARATOR}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_bearer_token_and_rejects_malformed_messages() {
        let found = parse_bearer(client_first_bearer("a.b-c").as_bytes()).unwrap();
        assert_eq!((found.authzid, &*found.token), (None, "a.b-c"));
        let with_more = "n,a=me,\u{1}trace=1\u{1}auth=bearer  x=\u{1}\u{1}";
        let found = parse_bearer(with_more.as_bytes()).unwrap();
        assert_eq!(
            (found.authzid.as_deref(), &*found.token),
            (Some("me"), "x=")
        );
        for wrong in [
            "",
            "n,,",
            "n,,\u{1}\u{1}",
            "n,,\u{1}auth=Basic x\u{1}\u{1}",
            "n,,\u{1}auth=Bearer \u{1}\u{1}",
            "n,,\u{1}auth=Bearer a b\u{1}\u{1}",
            "y,,\u{1}auth=Bearer a\u{1}\u{1}",
        ] {
            assert!(parse_bearer(wrong.as_bytes()).is_none(), "{wrong:?}");
        }
    }
}
