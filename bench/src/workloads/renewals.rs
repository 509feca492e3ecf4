//! Measures the renewal of many held locks: all at the same time, and each one when it is due.

use tenure_tests::{Server, ServerVersion};

use super::{connect_all, cpu_rows, rate_rows};
use crate::BenchResult;
use crate::clients::{ClientKind, RENEW_EVERY};
use crate::measure::{cost, medians};
use crate::table::FigureRow;

const HELD: usize = 10_000;

pub(super) fn measure() -> BenchResult<Vec<FigureRow>> {
    let mut rows = at_once()?;
    rows.extend(spread()?);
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

/// Tenure renews its locks in the background. So each client has its own server, and no other client runs at the same time.
fn spread() -> BenchResult<Vec<FigureRow>> {
    let mut kinds = ClientKind::ALL;
    let costs = medians(3, &mut kinds, |kind| {
        let server = Server::start(ServerVersion::Redis86, &[])?;
        let mut client = kind.connect(&server.addr().to_string())?;
        client.hold_renewed(HELD)?;
        cost(&server, || client.keep_for(RENEW_EVERY))
    })?;
    Ok(cpu_rows("10,000 renewals in a second", &costs))
}
