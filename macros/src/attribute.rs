//! The two attributes, and the options that each has.

/// The names of the options of both attributes.
const OPTIONS: [&str; 11] = [
    "locks",
    "lease",
    "wait",
    "time_limit",
    "max_hold",
    "fenced",
    "while_draining",
    "metric_name",
    "options",
    "held",
    "crate",
];

/// Which attribute is expanded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Attribute {
    Locked,
    Once,
}

impl Attribute {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Attribute::Locked => "locked",
            Attribute::Once => "once",
        }
    }

    pub(crate) fn options(self) -> Vec<&'static str> {
        match self {
            Attribute::Locked => [&OPTIONS[..], &["busy"]].concat(),
            Attribute::Once => [&OPTIONS[..], &["keep", "at_most_once", "spawn_with"]].concat(),
        }
    }
}
