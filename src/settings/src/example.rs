//! The output of `tailwater config --example`, generated from the key tables so that it stays up to
//! date.

use std::fmt::Write as _;

use crate::{Key, keys};

/// The documentation of one of Kafka's broker keys.
#[derive(Debug)]
pub struct BrokerKeyDoc<'a> {
    /// The key's name.
    pub name: &'a str,
    /// The default, or `None` if it is null.
    pub default: Option<&'a str>,
    /// The description, of which the example shows the first sentence.
    pub doc: &'a str,
}

/// Returns a configuration file with every key commented out and set to its default. `broker` has
/// Kafka's keys.
pub fn example<'a>(
    service_keys: &'static [Key],
    broker: impl Iterator<Item = BrokerKeyDoc<'a>>,
) -> String {
    let mut text = String::from(
        "# Tailwater's configuration. Every key is also a flag (--data-dir) or, for Kafka's names,\n\
         # --set NAME=VALUE, and an environment variable (TAILWATER_DATA_DIR, TAILWATER_NUM_PARTITIONS).\n\
         # Flags override environment variables, which override this file.\n\n",
    );

    for key in keys(service_keys) {
        // A key without a default shows its placeholder instead.
        push_entry(
            &mut text,
            key.doc,
            key.name,
            key.default.unwrap_or(key.shape),
        );
    }

    text.push_str("# Kafka's broker keys, with Kafka's names and meanings.\n\n");
    for BrokerKeyDoc { name, default, doc } in broker {
        push_entry(&mut text, &first_sentence(doc), name, default.unwrap_or(""));
    }
    text
}

/// Appends a key's description and its assignment, both as comments.
fn push_entry(text: &mut String, doc: &str, name: &str, value: &str) {
    const DOC_COLUMNS: usize = 96;

    // Writing to a `String` cannot fail.
    for line in wrap(doc, DOC_COLUMNS) {
        let _ = writeln!(text, "# {line}");
    }

    let is_string = value.parse::<i64>().is_err() && value != "true" && value != "false";
    let quote = if is_string { "\"" } else { "" };
    let _ = writeln!(text, "#{name} = {quote}{value}{quote}\n");
}

/// Returns the first sentence of a key's description, without HTML tags.
fn first_sentence(doc: &str) -> String {
    let end = doc.find(". ").map_or(doc.len(), |at| at + 1);

    let mut sentence = String::new();
    let mut is_in_tag = false;
    for letter in doc[..end].chars() {
        match letter {
            '<' => is_in_tag = true,
            '>' if is_in_tag => is_in_tag = false,
            _ if !is_in_tag => sentence.push(letter),
            _ => {}
        }
    }
    sentence
}

fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.len() + 1 + word.len() <= width => {
                line.push(' ');
                line.push_str(word);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}
