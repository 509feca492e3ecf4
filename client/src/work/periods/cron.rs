//! Reads the five fields of a crontab line. `croner` has a wider dialect, and names no field in
//! its errors.

use croner::Cron;
use croner::parser::CronParser;
use jiff::SignedDuration;
use jiff::civil::datetime;

use super::rule::Rule;
use crate::types::error::Error;

/// The name, the values and the last value of each field.
const FIELDS: [(&str, &str, u8); 5] = [
    ("minute", "0-59", 59),
    ("hour", "0-23", 23),
    ("day of the month", "1-31", 31),
    ("month", "1-12 or jan-dec", 12),
    ("day of the week", "0-7 or sun-sat", 6),
];

pub(super) fn parse(expression: &str) -> Result<Rule, Error> {
    match Vec::from_iter(expression.split_whitespace())[..] {
        ["@every", length] => parse_length(length),
        [name] if name.eq_ignore_ascii_case("@hourly") => parse_fields(["0", "*", "*", "*", "*"]),
        [name] if name.starts_with('@') => name.parse().map(|it: Cron| Rule::Cron(it.into())).map_err(|_| {
            Error::invalid_input(format!(
                "`{}` is not a period; use @hourly, @daily, @weekly, @monthly, @yearly or a length \
                 such as 5m",
                name.escape_debug()
            ))
        }),
        [first, ..] if first.starts_with("CRON_TZ=") || first.starts_with("TZ=") => Err(Error::invalid_input(
            "the time zone is not part of the expression; use --time-zone, or in_time_zone in Rust",
        )),
        [minute, hour, day, month, weekday] => parse_fields([minute, hour, day, month, weekday]),
        ref fields => Err(Error::invalid_input(format!(
            "a cron expression has 5 fields, not {}: {}",
            fields.len(),
            FIELDS.map(|(name, ..)| name).join(", ")
        ))),
    }
}

/// Reads a length as Kubernetes writes it, such as `1h30m`.
fn parse_length(text: &str) -> Result<Rule, Error> {
    let length = text.parse::<SignedDuration>().ok();
    let length = length.filter(|it| it.is_positive() && it.as_nanos() % 60_000_000_000 == 0);
    let rule = length.map(|it| Rule::Seconds(it.as_secs()));
    rule.ok_or_else(|| Error::invalid_input("@every needs whole minutes, such as 5m or 1h30m"))
}

/// Spells out the short forms of Kubernetes: `?` for `*`, and `5/15` for `5-59/15`.
fn spell_out(field: &str, last: u8) -> String {
    let items = field.split(',').map(|item| match item.split_once('/') {
        Some((first, step)) if !first.contains(['*', '-']) => format!("{first}-{last}/{step}"),
        _ if item == "?" => "*".to_owned(),
        _ => item.to_owned(),
    });
    Vec::from_iter(items).join(",")
}

fn parse_fields(written: [&str; 5]) -> Result<Rule, Error> {
    let fields: [String; 5] = std::array::from_fn(|at| spell_out(written[at], FIELDS[at].2));
    for (index, (field, (name, values, _))) in fields.iter().zip(FIELDS).enumerate() {
        let mut alone = ["*"; 5];
        alone[index] = field;
        if !field.split([',', '-', '/']).all(is_crontab_value)
            || alone.join(" ").parse::<Cron>().is_err()
        {
            return Err(Error::invalid_input(format!(
                "the {name} `{}` is not valid; use {values}, in forms such as *, 1,3, 1-5 or */2",
                written[index].escape_debug()
            )));
        }
    }
    let [_, hour, day, month, weekday] = &fields;
    // For cron, either day field is enough only if neither begins with a star, as `*/2` does.
    let parser =
        CronParser::builder().dom_and_dow(day.starts_with('*') || weekday.starts_with('*'));
    let any_time = datetime(2000, 1, 1, 0, 0, 0, 0);
    let cron = parser.build().parse(&fields.join(" ")).ok();
    cron.filter(|cron| cron.find_next_occurrence(&any_time, true).is_ok())
        .map(|cron| match &**hour {
            "*" => Rule::EveryHour(cron.into()),
            _ => Rule::Cron(cron.into()),
        })
        .ok_or_else(|| {
            Error::invalid_input(format!(
                "the day of the month `{day}` never occurs in the month `{month}`"
            ))
        })
}

fn is_crontab_value(text: &str) -> bool {
    let is_name = text.len() == 3 && text.bytes().all(|byte| byte.is_ascii_alphabetic());
    text == "*" || is_name || text.bytes().all(|byte| byte.is_ascii_digit())
}
