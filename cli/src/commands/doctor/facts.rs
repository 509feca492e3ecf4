//! Reads the facts that a store reports about its own settings and state.

use tenure::StoreInfo;

pub(super) fn number(info: &StoreInfo, name: &str) -> Option<u64> {
    info.fact(name)?.parse().ok()
}

/// Returns the facts whose names begin with `prefix`, each with the rest of its name.
pub(super) fn with_prefix<'a>(
    info: &'a StoreInfo,
    prefix: &'a str,
) -> impl Iterator<Item = (&'a str, &'a str)> {
    let facts = info.facts.iter();
    facts.filter_map(move |(name, value)| Some((name.strip_prefix(prefix)?, &**value)))
}

/// Splits an address in a fact into its host and its port.
pub(super) fn split_address(address: &str) -> (&str, u16) {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    (host.trim_matches(['[', ']']), port.parse().unwrap_or(0))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::commands::doctor) fn info(facts: &[(&str, &str)]) -> StoreInfo {
        let mut info = StoreInfo::default();
        let facts = facts
            .iter()
            .map(|(name, value)| ((*name).into(), (*value).into()));
        info.facts = facts.collect();
        info
    }
}
