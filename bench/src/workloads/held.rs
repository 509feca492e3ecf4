//! Measures the cost of a million held locks: the memory for each of them, and how much slower
//! acquire and release become.

use std::time::Duration;

use stats_alloc::Region;
use tenure_support::{Server, ServerVersion};

use super::{ROUNDS, connect_all, rate_rows};
use crate::BenchResult;
use crate::clients::WorkloadClient;
use crate::measure::{OneCore, cost, medians};
use crate::table::{FigureRow, Unit};

const HELD: usize = 1_000_000;
const PAIRS: usize = 300;

pub(super) fn measure() -> BenchResult<Vec<FigureRow>> {
    let _one_core = OneCore::enter()?;
    let server = Server::start(ServerVersion::Redis86, &[])?;
    let mut clients = connect_all(&server)?;
    let [tenure, by_hand, _] = &mut clients[..] else {
        return Err("there are other clients".into());
    };
    let bytes = vec![
        Some(bytes_per_lock(&mut **tenure, HELD)?),
        Some(bytes_per_lock(&mut **by_hand, HELD)?),
        // A raw socket keeps nothing.
        None,
    ];
    // Clients without locks take turns with the others, so that a change of the machine's speed
    // affects all of them alike.
    clients.extend(connect_all(&server)?);
    let costs = medians(ROUNDS, &mut clients, |client| {
        cost(&server, || client.pairs(1, PAIRS).map(|()| PAIRS))
    })?;
    let (full, empty) = costs.split_at(costs.len() / 2);
    // Releasing the locks would take a while, and is not needed, because the server ends.
    std::mem::forget(clients);
    let factors = full.iter().zip(empty);
    let factors = factors.map(|(full, empty)| Some(full.client_cpu / empty.client_cpu));
    let subject = "A pair beside 1,000,000 locks";
    let mut rows = vec![FigureRow {
        subject: "1,000,000 held locks",
        figure: "memory of each",
        unit: Unit::Bytes,
        values: bytes,
    }];
    rows.extend(rate_rows(subject, full));
    rows.push(FigureRow {
        subject,
        figure: "x with none held",
        unit: Unit::Factor,
        values: factors.collect(),
    });
    Ok(rows)
}

/// Returns how many bytes of heap memory a client needs for each lock, once it has held the lock
/// for a moment.
pub(crate) fn bytes_per_lock(client: &mut dyn WorkloadClient, count: usize) -> BenchResult<f64> {
    // This makes the buffers of the connection grow before the measurement.
    client.pairs(1_000, 1_000)?;
    client.make_room(count);
    let region = Region::new(crate::ALLOCATOR);
    client.hold(count)?;
    client.keep_for(Duration::from_secs(1))?;
    let change = region.change();
    Ok((change.bytes_allocated - change.bytes_deallocated) as f64 / count as f64)
}
