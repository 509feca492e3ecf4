//! The table in which figures of several clients are printed.

/// One figure of several clients, with Tenure first. The value is `None` for a client without this
/// figure.
pub(crate) struct FigureRow {
    pub(crate) subject: &'static str,
    pub(crate) figure: &'static str,
    pub(crate) unit: Unit,
    pub(crate) values: Vec<Option<f64>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unit {
    /// The only unit of which more is better.
    PerSecond,
    Seconds,
    Bytes,
    /// A ratio of two values.
    Factor,
    Number,
}

impl Unit {
    pub(crate) fn show(self, value: f64) -> String {
        match self {
            Unit::PerSecond => format!("{}/s", digits(value)),
            Unit::Seconds if value < 1e-3 => format!("{} µs", digits(value * 1e6)),
            Unit::Seconds => format!("{} ms", digits(value * 1e3)),
            Unit::Bytes => format!("{value:.0} B"),
            Unit::Factor => format!("x {value:.2}"),
            Unit::Number if value < 100.0 => format!("{value:.2}"),
            Unit::Number => grouped(value),
        }
    }
}

/// Three significant digits, but not more than two decimals.
fn digits(value: f64) -> String {
    if value < 10.0 {
        return format!("{value:.2}");
    }
    if value < 100.0 {
        return format!("{value:.1}");
    }
    let last = 10_f64.powf(value.log10().floor() - 2.0);
    grouped((value / last).round() * last)
}

/// A whole number with commas between the thousands.
fn grouped(value: f64) -> String {
    let digits = format!("{value:.0}");
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Prints the header of a table with these clients.
pub(crate) fn print_header(clients: &[&str]) {
    println!("x: how many times better Tenure is than this client; below 1 it is worse.\n");
    let names = clients.iter().map(|client| (*client).to_owned());
    let ratios = clients[1..].iter().map(|client| format!("x {client}"));
    print_line("", "", names.chain(ratios));
    let columns = 2 * clients.len() - 1;
    println!(
        "|{:-<31}|{:-<19}|{}",
        "",
        "",
        "-------------:|".repeat(columns)
    );
}

/// Prints rows. A subject that several of them share is printed once.
pub(crate) fn print(rows: &[FigureRow]) {
    let mut subject_before = "";
    for row in rows {
        let shown = |value: Option<String>| value.unwrap_or_else(|| "–".to_owned());
        let values = row
            .values
            .iter()
            .map(|value| value.map(|value| row.unit.show(value)));
        let ratios = row.values[1..]
            .iter()
            .map(|other| row.better_than(*other).map(digits));
        let subject = if row.subject == subject_before {
            ""
        } else {
            row.subject
        };
        print_line(subject, row.figure, values.chain(ratios).map(shown));
        subject_before = row.subject;
    }
}

fn print_line(subject: &str, figure: &str, cells: impl Iterator<Item = String>) {
    print!("| {subject:<29} | {figure:<17} |");
    cells.for_each(|cell| print!(" {cell:>12} |"));
    println!();
}

impl FigureRow {
    /// Returns how many times better the value of Tenure is than `other`.
    fn better_than(&self, other: Option<f64>) -> Option<f64> {
        let (tenure, other) = (self.values[0]?, other?);
        let ratio = match self.unit {
            Unit::PerSecond => tenure / other,
            _ => other / tenure,
        };
        ratio.is_finite().then_some(ratio)
    }
}
