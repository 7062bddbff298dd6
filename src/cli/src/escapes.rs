//! Decodes the backslash escapes in the format strings of `produce -f` and `consume -f`.

use tailwater_terminal::Usage;

/// Decodes the escapes `\n`, `\t`, `\r`, `\0`, `\\` and `\xFF`.
pub(crate) fn unescape(text: &str) -> Result<Vec<u8>, Usage> {
    let mut bytes = Vec::new();
    let mut rest = text.chars();
    while let Some(c) = rest.next() {
        if c != '\\' {
            let mut utf8 = [0; 4];
            bytes.extend(c.encode_utf8(&mut utf8).as_bytes());
            continue;
        }

        bytes.push(match rest.next() {
            Some('n') => b'\n',
            Some('t') => b'\t',
            Some('r') => b'\r',
            Some('0') => 0,
            Some('\\') => b'\\',
            Some('x') => {
                let digits: String = rest.by_ref().take(2).collect();
                let byte = u8::from_str_radix(&digits, 16);
                byte.map_err(|_| {
                    Usage(format!(
                        "invalid escape `\\x{digits}`: expected two hexadecimal digits"
                    ))
                })?
            }
            other => {
                let shown = other.map_or(String::new(), String::from);
                return Err(Usage(format!(
                    r"unknown escape `\{shown}`: write `\\` for a backslash"
                )));
            }
        });
    }
    Ok(bytes)
}
