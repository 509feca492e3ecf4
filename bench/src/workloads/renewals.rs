//! Measures the renewal of many held locks: all at the same time, and each one when it is due.

use std::time::Duration;

use tenure_support::{Server, ServerVersion};

use super::{connect_all, cpu_rows, rate_rows};
use crate::BenchResult;
use crate::clients::{ClientKind, RENEW_EVERY};
use crate::measure::{Cost, cost, medians};
use crate::table::FigureRow;

const HELD: usize = 10_000;

pub(super) fn measure() -> BenchResult<Vec<FigureRow>> {
    let mut rows = at_once()?;
    for (subject, count, spread) in [
        ("1,000 renewals in a second", 1_000, RENEW_EVERY),
        ("10,000 renewals in a second", HELD, RENEW_EVERY),
        ("1,000 renewals due together", 1_000, Duration::ZERO),
        ("10,000 renewals due together", HELD, Duration::ZERO),
    ] {
        rows.extend(cpu_rows(subject, &when_due(count, spread)?));
    }
    Ok(rows)
}

fn at_once() -> BenchResult<Vec<FigureRow>> {
    let server = Server::start(ServerVersion::Redis86, &[])?;
    let mut clients = connect_all(&server)?;
    for client in &mut clients {
        client.hold(HELD)?;
    }
    let costs = medians(7, &mut clients, |client| {
        cost(&server, || client.renew_all(1).map(|()| HELD))
    })?;
    Ok(rate_rows("10,000 renewals at once", &costs))
}

/// Tenure renews its locks in the background. So each client has its own server, and no other
/// client runs at the same time.
fn when_due(count: usize, spread: Duration) -> BenchResult<Vec<Cost>> {
    let mut kinds = ClientKind::ALL;
    medians(3, &mut kinds, |kind| {
        let server = Server::start(ServerVersion::Redis86, &[])?;
        let mut client = kind.connect(&server.addr().to_string())?;
        client.hold_renewed(count, spread)?;
        // Leave out the commands that follow the grants.
        client.keep_for(RENEW_EVERY / 2)?;
        cost(&server, || client.keep_for(RENEW_EVERY * 2))
    })
}
