//! Record filters for `consume`: regular expressions, jq expressions and sampling.

use clap::Args;
use regex::bytes::{Regex, RegexBuilder};
use tailwater_client::Record;
use tailwater_jq::Program;
use tailwater_terminal::Usage;

use super::sample::{Sample, sample_hash};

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
    /// Print exactly N of the matching records, or all if there are fewer; or about this percentage. The sample is
    /// uniform and deterministic
    #[arg(long, value_name = "N|PERCENT%", value_parser = Sample::parse)]
    sample: Option<Sample>,
}

/// The compiled filters.
pub(super) struct Filter {
    value: Option<Regex>,
    key: Option<Regex>,
    inverts: bool,
    jq: Option<Program>,
    sample: Option<Sample>,
}

impl Filters {
    /// Returns the N of `--sample N`, which [`Filter`] does not apply.
    pub(super) fn sample_count(&self) -> Option<usize> {
        match self.sample? {
            Sample::Count(count) => Some(count),
            Sample::Fraction(_) => None,
        }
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
            sample: self.sample,
        })
    }
}

fn program(code: &str) -> Result<Program, Usage> {
    Program::new(code, None).map_err(Usage)
}

impl Filter {
    /// Applies the filters. Returns `None` to skip the record, `Some(None)` to print it normally, or the output of the
    /// jq expression.
    #[expect(
        clippy::option_option,
        reason = "the outer option is the filter result, the inner one the jq output"
    )]
    pub(super) fn pass(
        &self,
        topic: &str,
        partition: i32,
        record: &Record,
    ) -> anyhow::Result<Option<Option<Vec<u8>>>> {
        let is_in = |regex: &Option<Regex>, bytes: &Option<bytes::Bytes>| {
            let bytes = bytes.as_deref();
            regex
                .as_ref()
                .is_none_or(|regex| bytes.is_some_and(|bytes| regex.is_match(bytes)))
        };
        let matches = is_in(&self.value, &record.value) && is_in(&self.key, &record.key);
        if matches == self.inverts && (self.value.is_some() || self.key.is_some()) {
            return Ok(None);
        }
        if let Some(Sample::Fraction(threshold)) = self.sample
            && sample_hash(partition, record.offset) >= threshold
        {
            return Ok(None);
        }
        match &self.jq {
            None => Ok(Some(None)),
            Some(program) => {
                let lines = evaluate(program, topic, partition, record)?;
                Ok((!lines.is_empty()).then_some(Some(lines)))
            }
        }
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
        lines.extend(tailwater_jq::to_json(&value.map_err(anyhow::Error::msg)?));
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
        filter.pass("t", 0, &record(0, value)).unwrap().is_some()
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
        let pass = |value| filter.pass("t", 0, &record(7, value)).unwrap();
        assert_eq!(pass(r#"{"n": 2}"#), Some(Some(b"\"7 2\"\n".to_vec())));
        assert_eq!(pass(r#"{"n": 1}"#), None);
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
            let all =
                (0..10_000).filter(|at| filter.pass("t", 1, &record(*at, "")).unwrap().is_some());
            all.collect::<Vec<_>>()
        };
        assert!((900..1_100).contains(&taken().len()));
        assert_eq!(taken(), taken());
        assert!(Sample::parse("101%").is_err());
    }
}
