//! Reads the five fields of a crontab line. `croner` has a wider dialect, and names no field in
//! its errors.

use croner::Cron;
use croner::parser::CronParser;
use jiff::civil::datetime;

use crate::error::Error;

/// The name and the values of each field.
const FIELDS: [(&str, &str); 5] = [
    ("minute", "0-59"),
    ("hour", "0-23"),
    ("day of the month", "1-31"),
    ("month", "1-12 or jan-dec"),
    ("day of the week", "0-7 or sun-sat"),
];

pub(super) fn parse(expression: &str) -> Result<Cron, Error> {
    match Vec::from_iter(expression.split_whitespace())[..] {
        [name] if name.starts_with('@') => name.parse().map_err(|_| {
            Error::invalid_input(format!(
                "`{}` is not a period; use @hourly, @daily, @weekly, @monthly or @yearly",
                name.escape_debug()
            ))
        }),
        [minute, hour, day, month, weekday] => parse_fields([minute, hour, day, month, weekday]),
        ref fields => Err(Error::invalid_input(format!(
            "a cron expression has 5 fields, not {}: {}",
            fields.len(),
            FIELDS.map(|(name, _)| name).join(", ")
        ))),
    }
}

fn parse_fields(fields: [&str; 5]) -> Result<Cron, Error> {
    for (index, (field, (name, values))) in fields.into_iter().zip(FIELDS).enumerate() {
        let mut alone = ["*"; 5];
        alone[index] = field;
        if !field.split([',', '-', '/']).all(is_crontab_value)
            || alone.join(" ").parse::<Cron>().is_err()
        {
            return Err(Error::invalid_input(format!(
                "the {name} `{}` is not valid; use {values}, in forms such as *, 1,3, 1-5 or */2",
                field.escape_debug()
            )));
        }
    }
    let [_, _, day, month, weekday] = fields;
    // For cron, either day field is enough only if neither begins with a star, as `*/2` does.
    let parser =
        CronParser::builder().dom_and_dow(day.starts_with('*') || weekday.starts_with('*'));
    let any_time = datetime(2000, 1, 1, 0, 0, 0, 0);
    let cron = parser.build().parse(&fields.join(" ")).ok();
    cron.filter(|cron| cron.find_next_occurrence(&any_time, true).is_ok())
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
