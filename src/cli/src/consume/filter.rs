//! Record filters for `consume`: regular expressions, jq expressions and sampling.
//!
//! [`Filters::compile`] turns the flags into a [`Filter`] once. The command then calls
//! [`Filter::apply`] for each record, and the resulting [`Verdict`] says what to print.

use std::borrow::Cow;

use clap::Args;
use regex::bytes::{Regex, RegexBuilder};
use tailwater_client::Record;
use tailwater_jq::Program;
use tailwater_terminal::Usage;

use super::sample::{Sample, sample_hash};
use crate::record_part::Part;

/// The filter options of `consume`.
#[derive(Debug, Args)]
pub(super) struct Filters {
    /// Only print records whose value matches this regular expression
    #[arg(long, value_name = "REGEX")]
    grep: Option<String>,
    /// Only print records whose key matches this regular expression
    #[arg(long, value_name = "REGEX")]
    grep_key: Option<String>,
    /// Match case-insensitively
    #[arg(short, long)]
    ignore_case: bool,
    /// Only print records that do not match
    #[arg(short = 'v', long)]
    invert: bool,
    /// Print the result of this jq expression for each record. JSON keys and values are parsed
    #[arg(long, value_name = "EXPR", conflicts_with_all = ["format", "template"])]
    jq: Option<String>,
    /// Print a sample of the matching records: exactly N (all if there are fewer), or about this
    /// percentage. The sample is uniform and deterministic
    #[arg(long, value_name = "N|PERCENT%", value_parser = Sample::parse)]
    sample: Option<Sample>,
}

/// The compiled filters.
pub(super) struct Filter {
    value: Option<Regex>,
    key: Option<Regex>,
    inverts: bool,
    jq: Option<Program>,
    /// The parts that consist of hexadecimal digits. The jq expression gets them as strings, even if
    /// they would parse as numbers.
    pub(super) hex_parts: Vec<Part>,
    sample: Option<Sample>,
}

/// What to do with a record.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Skip,
    /// Print the record in the selected format.
    Print,
    /// Print these lines, which the jq expression has produced, instead of the record.
    PrintJqOutput(Vec<u8>),
}

impl Filters {
    /// Returns the N of `--sample N`. The caller applies that limit itself, because an exact count
    /// needs all records, and [`Filter`] sees one at a time.
    pub(super) fn sample_count(&self) -> Option<usize> {
        match self.sample? {
            Sample::Count(count) => Some(count),
            Sample::Fraction(_) => None,
        }
    }

    pub(super) fn has_jq(&self) -> bool {
        self.jq.is_some()
    }

    /// Returns whether a filter may look at keys.
    pub(super) fn uses_keys(&self) -> bool {
        self.grep_key.is_some() || self.has_jq()
    }

    pub(super) fn compile(&self) -> anyhow::Result<Filter> {
        let regex = |text: &Option<String>| -> anyhow::Result<Option<Regex>> {
            let Some(text) = text else { return Ok(None) };
            let built = RegexBuilder::new(text)
                .case_insensitive(self.ignore_case)
                .build();
            Ok(Some(built.map_err(|error| Usage(error.to_string()))?))
        };
        Ok(Filter {
            value: regex(&self.grep)?,
            key: regex(&self.grep_key)?,
            inverts: self.invert,
            jq: self.jq.as_deref().map(program).transpose()?,
            hex_parts: Vec::new(),
            sample: self.sample,
        })
    }
}

fn program(code: &str) -> Result<Program, Usage> {
    Program::new(code, None).map_err(|error| Usage(error.to_string()))
}

impl Filter {
    /// Applies the regular expressions, the sampling percentage and the jq expression, in that
    /// order. Fails if the jq expression fails.
    pub(super) fn apply(
        &self,
        topic: &str,
        partition: i32,
        record: &Record,
    ) -> anyhow::Result<Verdict> {
        // An absent expression matches everything, and a null key or value matches no expression.
        let is_in = |regex: &Option<Regex>, bytes: &Option<bytes::Bytes>| {
            let bytes = bytes.as_deref();
            regex
                .as_ref()
                .is_none_or(|regex| bytes.is_some_and(|bytes| regex.is_match(bytes)))
        };
        let matches = is_in(&self.value, &record.value) && is_in(&self.key, &record.key);
        let has_regex = self.value.is_some() || self.key.is_some();

        // Skip a record that does not match or, with `--invert`, a record that matches.
        if has_regex && matches == self.inverts {
            return Ok(Verdict::Skip);
        }

        // The hash of the record's position is uniform below 2^32, and the threshold is the sampled
        // fraction of 2^32.
        if let Some(Sample::Fraction(threshold)) = self.sample
            && sample_hash(topic, partition, record.offset) >= threshold
        {
            return Ok(Verdict::Skip);
        }

        let Some(program) = &self.jq else {
            return Ok(Verdict::Print);
        };
        let lines = evaluate(program, topic, partition, &self.quote_hex(record))?;
        if lines.is_empty() {
            Ok(Verdict::Skip)
        } else {
            Ok(Verdict::PrintJqOutput(lines))
        }
    }

    /// Returns the record with each of the [`Filter::hex_parts`] as a JSON string.
    fn quote_hex<'a>(&self, record: &'a Record) -> Cow<'a, Record> {
        let mut quoted = Cow::Borrowed(record);
        for part in &self.hex_parts {
            let copy = quoted.to_mut();
            if let Some(digits) = part.select(&mut copy.key, &mut copy.value) {
                *digits = [b"\"", &digits[..], b"\""].concat().into();
            }
        }
        quoted
    }
}

/// Evaluates the jq expression and returns one line per result.
fn evaluate(
    program: &Program,
    topic: &str,
    partition: i32,
    record: &Record,
) -> anyhow::Result<Vec<u8>> {
    let mut lines = Vec::new();
    for value in program.run(tailwater_jq::from_record(topic, partition, record)) {
        lines.extend(tailwater_jq::to_json(&value?));
        lines.push(b'\n');
    }
    Ok(lines)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn filters() -> Filters {
        Filters {
            grep: None,
            grep_key: None,
            ignore_case: false,
            invert: false,
            jq: None,
            sample: None,
        }
    }

    fn record(offset: i64, value: &'static str) -> Record {
        Record {
            offset,
            value: Some(Bytes::from_static(value.as_bytes())),
            ..Record::default()
        }
    }

    fn passes(filters: &Filters, value: &'static str) -> bool {
        let filter = filters.compile().unwrap();
        filter.apply("t", 0, &record(0, value)).unwrap() != Verdict::Skip
    }

    #[test]
    fn grep_filters_by_value() {
        let mut by = filters();
        by.grep = Some("Err".to_owned());
        assert!(passes(&by, "an Error") && !passes(&by, "an error"));
        by.ignore_case = true;
        assert!(passes(&by, "an error"));
        by.invert = true;
        assert!(!passes(&by, "an error") && passes(&by, "fine"));
        by.grep = Some("(".to_owned());
        assert!(by.compile().is_err());
    }

    #[test]
    fn jq_parses_json_values() {
        let mut by = filters();
        by.jq = Some(r#"select(.value.n > 1) | "\(.offset) \(.value.n)""#.to_owned());
        let filter = by.compile().unwrap();
        let verdict = |value| filter.apply("t", 0, &record(7, value)).unwrap();
        assert_eq!(
            verdict(r#"{"n": 2}"#),
            Verdict::PrintJqOutput(b"\"7 2\"\n".to_vec())
        );
        assert_eq!(verdict(r#"{"n": 1}"#), Verdict::Skip);
        by.jq = Some("{".to_owned());
        assert!(by.compile().is_err());
    }

    #[test]
    fn jq_errors_give_their_position() {
        for (code, expected) in [
            (".a | (.b", "line 1, column 9: expected closing"),
            (
                ".a |\n  nothing",
                "line 2, column 3: undefined filter `nothing`",
            ),
            (".a | | .b", "line 1, column 6: expected term"),
        ] {
            let message = program(code).err().unwrap().0;
            assert!(message.contains(expected), "{message}");
        }
    }

    #[test]
    fn sample_is_proportional_and_deterministic() {
        let mut by = filters();
        by.sample = Sample::parse("10%").ok();
        let taken = || {
            let filter = by.compile().unwrap();
            let all = (0..10_000)
                .filter(|at| filter.apply("t", 1, &record(*at, "")).unwrap() != Verdict::Skip);
            all.collect::<Vec<_>>()
        };
        assert!((900..1_100).contains(&taken().len()));
        assert_eq!(taken(), taken());
        assert!(Sample::parse("101%").is_err());
    }
}
