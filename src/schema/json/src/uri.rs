//! Resolves the URIs in `$id` and `$ref` against a base URI, for the loader (RFC 3986, section 5).
//!
//! For example, `../b.json` against `http://host/x/y/a.json` is `http://host/x/b.json`. The
//! functions accept any text and never fail, because the name of a referenced schema need not be a
//! URI.

/// Resolves `reference` against `base`. Neither has a fragment.
pub(crate) fn join(base: &str, reference: &str) -> String {
    if reference.is_empty() {
        return base.to_owned();
    }

    // The reference inherits from the base everything before its own first component. A relative
    // path is also prefixed with the base's directory.
    let base = split(base);
    let Components {
        scheme,
        authority,
        path,
    } = split(reference);
    let (scheme, authority, directory) = if !scheme.is_empty() {
        (scheme, authority, "")
    } else if !authority.is_empty() {
        (base.scheme, authority, "")
    } else if path.starts_with('/') {
        (base.scheme, base.authority, "")
    } else if base.path.is_empty() && !base.authority.is_empty() {
        (base.scheme, base.authority, "/")
    } else {
        let end = base.path.rfind('/').map_or(0, |slash| slash + 1);
        (base.scheme, base.authority, &base.path[..end])
    };

    // Remove `.` and `..` segments. A `..` cannot go above the root.
    let path = format!("{directory}{path}");
    let mut segments = Vec::new();
    for segment in path.split('/') {
        match segment {
            "." => {}
            ".." if segments == [""] => {}
            ".." => drop(segments.pop()),
            _ => segments.push(segment),
        }
    }
    format!("{scheme}{authority}{}", segments.join("/"))
}

/// The components of a URI. A missing component is empty.
struct Components<'a> {
    /// The scheme, with its trailing `:`.
    scheme: &'a str,
    /// The authority, with its leading `//`.
    authority: &'a str,
    /// The rest of the URI.
    path: &'a str,
}

fn split(uri: &str) -> Components<'_> {
    // A colon ends a scheme only if no slash precedes it.
    let colon = uri
        .find([':', '/'])
        .filter(|&at| uri[at..].starts_with(':'));
    let (scheme, rest) = uri.split_at(colon.map_or(0, |at| at + 1));
    let end = rest
        .strip_prefix("//")
        .map_or(0, |host| 2 + host.find('/').unwrap_or(host.len()));
    Components {
        scheme,
        authority: &rest[..end],
        path: &rest[end..],
    }
}

/// The parts of a URI before and after its `#`.
pub(crate) struct Reference<'a> {
    pub(crate) resource: &'a str,
    /// The fragment, percent-decoded.
    pub(crate) fragment: String,
}

/// Splits a URI at its `#`, and percent-decodes the fragment.
pub(crate) fn split_fragment(uri: &str) -> Reference<'_> {
    let (resource, fragment) = uri.split_once('#').unwrap_or((uri, ""));

    // Each `%` starts a part. Keep the `%` if two hex digits do not follow it.
    let mut parts = fragment.split('%');
    let mut bytes = Vec::from(parts.next().unwrap_or_default());
    for part in parts {
        let escaped = part
            .get(..2)
            .and_then(|hex| u8::from_str_radix(hex, 16).ok());
        if let Some(byte) = escaped {
            bytes.push(byte);
            bytes.extend(part.bytes().skip(2));
        } else {
            bytes.push(b'%');
            bytes.extend(part.bytes());
        }
    }
    Reference {
        resource,
        fragment: String::from_utf8_lossy(&bytes).into_owned(),
    }
}
