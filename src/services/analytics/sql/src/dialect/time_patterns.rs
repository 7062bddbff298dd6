//! The template patterns of `to_char`, `to_date` and `to_timestamp`, such as `YYYY-MM-DD HH24:MI`.
//!
//! A pattern is split into fields and literal text, which [`format()`] writes and [`parse`] reads.
//! PostgreSQL's manual defines the fields in "Data Type Formatting Functions".

use chrono::{Datelike as _, Month, NaiveDate, NaiveDateTime, TimeDelta, Timelike as _};
use datafusion::common::{Result, exec_datafusion_err, exec_err};

use super::times::{ParsedTime, parse_offset};

/// The supported fields with their widths. The first match is taken, so each field comes before the
/// fields that are its prefixes.
const FIELDS: [(&str, usize); 27] = [
    ("YYYY", 4),
    ("YY", 2),
    ("IYYY", 4),
    ("IW", 2),
    ("ID", 1),
    ("Q", 1),
    ("MONTH", 9),
    ("MON", 3),
    ("MM", 2),
    ("MI", 2),
    ("MS", 3),
    ("US", 6),
    ("WW", 2),
    ("W", 1),
    ("DAY", 9),
    ("DY", 3),
    ("DDD", 3),
    ("DD", 2),
    ("D", 1),
    ("HH24", 2),
    ("HH12", 2),
    ("HH", 2),
    ("SS", 2),
    ("AM", 2),
    ("PM", 2),
    ("TZ", 0),
    ("OF", 0),
];
/// PostgreSQL's unsupported fields that begin like a supported field. They are rejected, so that
/// `SSSS` is not read as `SS` twice.
const UNSUPPORTED: [&str; 3] = ["SSSS", "IDDD", "TZH"];
const WEEKDAYS: [&str; 7] = [
    "Sunday",
    "Monday",
    "Tuesday",
    "Wednesday",
    "Thursday",
    "Friday",
    "Saturday",
];

/// A part of a pattern.
enum Token<'a> {
    Literal(&'a str),
    Field(Field<'a>),
}

/// A field in a pattern.
#[derive(Clone, Copy)]
struct Field<'a> {
    /// The name in [`FIELDS`].
    name: &'static str,
    /// The name as the pattern has it. Its case decides the case of a word, as in `MON`, `Mon` and
    /// `mon`.
    spelling: &'a str,
    /// The width to pad to, which is 0 after the prefix `FM`.
    width: usize,
}

fn tokenize(mut pattern: &str) -> Result<Vec<Token<'_>>> {
    let mut tokens = Vec::new();
    while let Some(first) = pattern.chars().next() {
        if let Some((field, after)) = leading_field(pattern) {
            tokens.push(Token::Field(field));
            pattern = after;
        } else if let Some(rest) = pattern.strip_prefix('"') {
            let (quoted, after) = rest.split_once('"').unwrap_or((rest, ""));
            tokens.push(Token::Literal(quoted));
            pattern = after;
        } else if first.is_ascii_alphabetic() || "%\\".contains(first) {
            return exec_err!(
                "unsupported pattern at \"{pattern:.20}\": use fields such as YYYY-MM-DD \
                 HH24:MI:SS, and put other letters in double quotes"
            );
        } else {
            let (literal, after) = pattern.split_at(first.len_utf8());
            tokens.push(Token::Literal(literal));
            pattern = after;
        }
    }
    Ok(tokens)
}

/// Returns the supported field at the start of `pattern`, and the rest of the pattern.
fn leading_field(pattern: &str) -> Option<(Field<'_>, &str)> {
    let rest = pattern.strip_prefix("FM").unwrap_or(pattern);
    let starts_with = |name: &str| {
        rest.get(..name.len())
            .is_some_and(|start| start.eq_ignore_ascii_case(name))
    };
    if UNSUPPORTED.into_iter().any(starts_with) {
        return None;
    }

    let &(name, padded_width) = FIELDS.iter().find(|(name, _)| starts_with(name))?;
    let (spelling, after) = rest.split_at(name.len());
    let width = if pattern.starts_with("FM") {
        0
    } else {
        padded_width
    };
    Some((
        Field {
            name,
            spelling,
            width,
        },
        after,
    ))
}

fn month_name(number: u32) -> &'static str {
    Month::try_from(number as u8).map_or("", |month| month.name())
}

/// Implements `to_char`, whose result is null for an empty pattern. `has_zone` is whether `time` is
/// a `timestamptz`, for which the field `TZ` is `UTC` and not empty.
pub(super) fn format(time: NaiveDateTime, has_zone: bool, pattern: &str) -> Result<Option<String>> {
    if pattern.is_empty() {
        return Ok(None);
    }

    let mut text = String::new();
    for token in tokenize(pattern)? {
        match token {
            Token::Literal(literal) => text += literal,
            Token::Field(field) => text += &format_field(time, has_zone, field),
        }
    }
    Ok(Some(text))
}

fn format_field(time: NaiveDateTime, has_zone: bool, field: Field<'_>) -> String {
    let Field {
        name,
        spelling,
        width,
    } = field;
    let weekday = time.weekday().num_days_from_sunday();

    // Pads a word, and gives it the case of the field's first two letters.
    let word = |word: &str| {
        let word = format!("{word:width$}");
        let capitals = spelling
            .chars()
            .take(2)
            .filter(char::is_ascii_uppercase)
            .count();
        match capitals {
            0 => word.to_lowercase(),
            1 => word,
            _ => word.to_uppercase(),
        }
    };

    let number = match name {
        "MONTH" => return word(month_name(time.month())),
        "MON" => return word(&month_name(time.month())[..3]),
        "DAY" => return word(WEEKDAYS[weekday as usize]),
        "DY" => return word(&WEEKDAYS[weekday as usize][..3]),
        "AM" | "PM" => return word(if time.hour() < 12 { "AM" } else { "PM" }),
        "TZ" => return word(if has_zone { "UTC" } else { "" }),
        "OF" => return "+00".to_owned(),
        "MS" => return format!("{:03}", time.nanosecond() / 1_000_000),
        "US" => return format!("{:06}", time.nanosecond() / 1000),
        "YYYY" => time.year().unsigned_abs(),
        "YY" => time.year().unsigned_abs() % 100,
        "IYYY" => time.iso_week().year().unsigned_abs(),
        "IW" => time.iso_week().week(),
        "ID" => time.weekday().number_from_monday(),
        "Q" => time.quarter(),
        "MM" => time.month(),
        "WW" => time.ordinal0() / 7 + 1,
        "W" => time.day0() / 7 + 1,
        "DDD" => time.ordinal(),
        "DD" => time.day(),
        "D" => weekday + 1,
        "HH24" => time.hour(),
        "HH12" | "HH" => time.hour12().1,
        "MI" => time.minute(),
        _ => time.second(),
    };
    format!("{number:0width$}")
}

/// Parses a time, more strictly than PostgreSQL.
pub(super) fn parse(text: &str, pattern: &str) -> Result<ParsedTime> {
    let parsed = parse_tokens(text.trim_ascii(), &tokenize(pattern)?);
    parsed.ok_or_else(|| {
        exec_datafusion_err!("\"{text:.80}\" does not match the pattern \"{pattern:.80}\"")
    })
}

/// Reads the tokens from `rest`, which must have nothing else.
fn parse_tokens(mut rest: &str, tokens: &[Token<'_>]) -> Option<ParsedTime> {
    let mut year = 1;
    let mut month = 1;
    let mut day = 1;
    let mut hour = 0;
    let mut minute = 0;
    let mut second = 0;
    let mut micro = 0;
    let mut is_afternoon = false;
    let mut is_twelve_hour = false;
    let mut offset = 0;

    for token in tokens {
        let Field { name, width, .. } = match *token {
            Token::Literal(literal) => {
                rest = rest.strip_prefix(literal)?;
                continue;
            }
            Token::Field(field) => field,
        };
        if name == "OF" {
            // The offset takes all remaining text.
            offset = parse_offset(std::mem::take(&mut rest))?;
            continue;
        }

        // Take letters or digits, up to the field's width if it has one.
        let width = if width == 0 { usize::MAX } else { width };
        let is_word = ["MONTH", "MON", "AM", "PM"].contains(&name);
        let is_part = |byte: &u8| {
            if is_word {
                byte.is_ascii_alphabetic()
            } else {
                byte.is_ascii_digit()
            }
        };
        let (part, after) = rest.split_at(rest.bytes().take(width).take_while(is_part).count());
        let number = part.parse::<u32>().ok();

        match name {
            "MONTH" => {
                month =
                    (1..=12).find(|candidate| month_name(*candidate).eq_ignore_ascii_case(part))?
            }
            "MON" => {
                month = (1..=12)
                    .find(|candidate| month_name(*candidate)[..3].eq_ignore_ascii_case(part))?
            }
            "AM" | "PM" if part.eq_ignore_ascii_case("am") => is_afternoon = false,
            "AM" | "PM" if part.eq_ignore_ascii_case("pm") => is_afternoon = true,
            "YYYY" => year = number?,
            // As in PostgreSQL, a two-digit year is in 1970 to 2069.
            "YY" => year = number? + if number? < 70 { 2000 } else { 1900 },
            "MM" => month = number?,
            "DD" => day = number?,
            "HH24" => hour = number?,
            "HH12" | "HH" => {
                hour = number.filter(|hour| (1..=12).contains(hour))? % 12;
                is_twelve_hour = true;
            }
            "MI" => minute = number?,
            "SS" => second = number?,
            // The digits are a fraction of a second, so `3` is 300 milliseconds.
            "MS" | "US" if number.is_some() => micro = format!("{part:0<6}").parse().ok()?,
            _ => return None,
        }
        rest = after;
    }

    // Reject remaining text, and `PM` without a field for the 12-hour clock.
    if !rest.is_empty() || is_afternoon && !is_twelve_hour {
        return None;
    }
    if is_afternoon {
        hour += 12;
    }

    let date = NaiveDate::from_ymd_opt(year.try_into().ok()?, month, day)?;
    let local = date.and_hms_micro_opt(hour, minute, second, micro)?;
    let instant = local
        .checked_sub_signed(TimeDelta::seconds(offset.into()))?
        .and_utc();
    Some(ParsedTime { local, instant })
}
