//! The template patterns of `to_char`, `to_date` and `to_timestamp`, such as `YYYY-MM-DD HH24:MI`.

use chrono::{
    DateTime, Datelike as _, Month, NaiveDate, NaiveDateTime, TimeDelta, Timelike as _, Utc,
};
use datafusion::common::{Result, exec_datafusion_err, exec_err};

use super::times::parse_offset;

/// The supported fields, each before those that are its prefixes, with their widths.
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
/// PostgreSQL's other fields that begin like a supported one.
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

enum Token<'a> {
    Literal(&'a str),
    /// A field's name, its text in the pattern, and its width. The prefix `FM` makes that 0.
    Field(&'static str, &'a str, usize),
}

fn tokenize(mut pattern: &str) -> Result<Vec<Token<'_>>> {
    let starts_with = |text: &str, name: &str| {
        text.get(..name.len())
            .is_some_and(|it| it.eq_ignore_ascii_case(name))
    };
    let mut tokens = Vec::new();
    while let Some(first) = pattern.chars().next() {
        let rest = pattern.strip_prefix("FM").unwrap_or(pattern);
        let is_supported = !UNSUPPORTED.iter().any(|name| starts_with(rest, name));
        let (token, after) = match FIELDS
            .iter()
            .find(|(name, _)| is_supported && starts_with(rest, name))
        {
            Some(&(name, width)) => {
                let (text, after) = rest.split_at(name.len());
                (
                    Token::Field(
                        name,
                        text,
                        if rest.len() == pattern.len() {
                            width
                        } else {
                            0
                        },
                    ),
                    after,
                )
            }
            None if first == '"' => {
                let (quoted, after) = pattern[1..].split_once('"').unwrap_or((&pattern[1..], ""));
                (Token::Literal(quoted), after)
            }
            None if first.is_ascii_alphabetic() || "%\\".contains(first) => {
                return exec_err!(
                    "unsupported pattern at \"{pattern:.20}\": use fields such as YYYY-MM-DD HH24:MI:SS, and put other letters in double quotes"
                );
            }
            None => {
                let (literal, after) = pattern.split_at(first.len_utf8());
                (Token::Literal(literal), after)
            }
        };
        tokens.push(token);
        pattern = after;
    }
    Ok(tokens)
}

fn month_name(number: u32) -> &'static str {
    Month::try_from(number as u8).map_or("", |month| month.name())
}

/// Implements `to_char`, whose result is null for an empty pattern.
pub(super) fn format(time: NaiveDateTime, has_zone: bool, pattern: &str) -> Result<Option<String>> {
    let weekday = time.weekday().num_days_from_sunday();
    let field = |name, text: &str, width: usize| {
        let word = |word: &str| {
            let word = format!("{word:width$}");
            match text
                .chars()
                .take(2)
                .filter(char::is_ascii_uppercase)
                .count()
            {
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
    };
    let parts = tokenize(pattern)?.into_iter().map(|token| match token {
        Token::Literal(text) => text.to_owned(),
        Token::Field(name, text, width) => field(name, text, width),
    });
    Ok((!pattern.is_empty()).then(|| parts.collect()))
}

/// Parses a time, more strictly than PostgreSQL. Returns its date as written, and its instant.
pub(super) fn parse(text: &str, pattern: &str) -> Result<(NaiveDate, DateTime<Utc>)> {
    let parsed = parse_tokens(text.trim_ascii(), &tokenize(pattern)?);
    parsed.ok_or_else(|| {
        exec_datafusion_err!("\"{text:.80}\" does not match the pattern \"{pattern:.80}\"")
    })
}

fn parse_tokens(mut rest: &str, tokens: &[Token<'_>]) -> Option<(NaiveDate, DateTime<Utc>)> {
    let [
        mut year,
        mut month,
        mut day,
        mut hour,
        mut minute,
        mut second,
        mut micro,
    ] = [1, 1, 1, 0, 0, 0, 0];
    let mut is_afternoon = false;
    let mut is_twelve_hour = false;
    let mut offset = 0;
    for token in tokens {
        let (name, width) = match *token {
            Token::Literal(literal) => {
                rest = rest.strip_prefix(literal)?;
                continue;
            }
            Token::Field("OF", ..) => {
                offset = parse_offset(std::mem::take(&mut rest))?;
                continue;
            }
            Token::Field(name, _, width) => (name, if width == 0 { usize::MAX } else { width }),
        };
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
            "MONTH" => month = (1..=12).find(|it| month_name(*it).eq_ignore_ascii_case(part))?,
            "MON" => month = (1..=12).find(|it| month_name(*it)[..3].eq_ignore_ascii_case(part))?,
            "AM" | "PM" => {
                is_afternoon = ["am", "pm"]
                    .iter()
                    .position(|it| it.eq_ignore_ascii_case(part))?
                    == 1
            }
            "YYYY" => year = number?,
            "YY" => year = number? + if number? < 70 { 2000 } else { 1900 },
            "MM" => month = number?,
            "DD" => day = number?,
            "HH24" => hour = number?,
            "HH12" | "HH" => {
                (hour, is_twelve_hour) = (number.filter(|it| (1..=12).contains(it))? % 12, true)
            }
            "MI" => minute = number?,
            "SS" => second = number?,
            "MS" | "US" => {
                micro = format!("{part:0<6}")
                    .parse()
                    .ok()
                    .filter(|_| number.is_some())?
            }
            _ => return None,
        }
        rest = after;
    }
    if !rest.is_empty() || is_afternoon && !is_twelve_hour {
        return None;
    }
    let date = NaiveDate::from_ymd_opt(year.try_into().ok()?, month, day)?;
    let local =
        date.and_hms_micro_opt(hour + 12 * u32::from(is_afternoon), minute, second, micro)?;
    Some((
        date,
        local
            .checked_sub_signed(TimeDelta::seconds(offset.into()))?
            .and_utc(),
    ))
}
