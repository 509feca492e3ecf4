//! Counts what single operations cost, and checks the figures of Tenure against their budgets.

use tenure_support::{Server, ServerVersion};

use crate::clients::ClientKind;
use crate::operations::{BLOCKING_PAIR, PAIR, PAIR_OF_TASKS, RENEWAL};
use crate::table::{self, FigureRow, Unit};
use crate::workloads::bytes_per_lock;
use crate::{BenchResult, valgrind};

const INSTRUCTIONS: &str = "user instructions";
const ALLOCATIONS: &str = "allocations";
const ALLOCATED: &str = "bytes allocated";
const SYSTEM_CALLS: &str = "system calls";

const HELD_LOCK: &str = "held lock";
const BYTES: &str = "bytes";

/// The highest figures that are allowed. They are about 10% above the current figures: a budget
/// catches an accident, and is no reason to make code harder to read.
const BUDGETS: [(&str, &str, f64); 9] = [
    (PAIR, INSTRUCTIONS, 14_300.0),
    (PAIR, ALLOCATIONS, 2.25),
    (PAIR, SYSTEM_CALLS, 7.75),
    (PAIR_OF_TASKS, INSTRUCTIONS, 10_600.0),
    (BLOCKING_PAIR, INSTRUCTIONS, 13_800.0),
    (BLOCKING_PAIR, ALLOCATIONS, 2.25),
    (BLOCKING_PAIR, SYSTEM_CALLS, 8.25),
    (RENEWAL, INSTRUCTIONS, 5_400.0),
    (HELD_LOCK, BYTES, 670.0),
];

/// How often the figures are counted. The lowest count is compared with the budget, because the
/// number of system calls varies slightly if threads wait for each other.
const ROUNDS: usize = 3;

/// Prints the figures of Tenure and of a client written by hand.
pub(crate) fn print() -> BenchResult<()> {
    let server = Server::start(ServerVersion::Redis86, &[])?;
    let clients = [ClientKind::Tenure, ClientKind::ByHand];
    let [tenure, by_hand] = clients.map(|kind| figures(kind, &server));
    let rows = tenure?.into_iter().zip(by_hand?);
    let rows = rows.map(|((subject, figure, tenure), (.., by_hand))| FigureRow {
        subject,
        figure,
        unit: Unit::Number,
        values: vec![Some(tenure), Some(by_hand)],
    });
    table::print_header(&clients.map(ClientKind::name));
    table::print(&rows.collect::<Vec<_>>());
    Ok(())
}

/// Fails if a figure of Tenure is over its budget.
pub(crate) fn check() -> BenchResult<()> {
    let server = Server::start(ServerVersion::Redis86, &[])?;
    let mut lowest = figures(ClientKind::Tenure, &server)?;
    for _ in 1..ROUNDS {
        let counted_again = figures(ClientKind::Tenure, &server)?;
        for (lowest, counted_again) in lowest.iter_mut().zip(counted_again) {
            lowest.2 = lowest.2.min(counted_again.2);
        }
    }
    let mut over = 0;
    println!("| operation | figure | counted | budget |");
    println!("|---|---|--:|--:|");
    for (operation, figure, budget) in BUDGETS {
        let counted = lowest
            .iter()
            .find(|counted| (counted.0, counted.1) == (operation, figure));
        let (.., counted) = counted.ok_or("a budget is for what is not counted")?;
        let [shown, allowed] = [*counted, budget].map(|value| Unit::Number.show(value));
        let verdict = if *counted > budget {
            " **over budget**"
        } else {
            ""
        };
        println!("| {operation} | {figure} | {shown} | {allowed}{verdict} |");
        over += usize::from(*counted > budget);
    }
    match over {
        0 => Ok(()),
        _ => Err(format!("{over} figures are over their budgets").into()),
    }
}

/// Counts all operations of a client.
fn figures(
    kind: ClientKind,
    server: &Server,
) -> BenchResult<Vec<(&'static str, &'static str, f64)>> {
    let address = server.addr().to_string();
    let mut figures = Vec::new();
    for operation in [PAIR, PAIR_OF_TASKS, BLOCKING_PAIR, RENEWAL] {
        let counts = valgrind::count(kind.name(), operation, &address)?;
        figures.extend([
            (operation, INSTRUCTIONS, counts.instructions),
            (operation, ALLOCATIONS, counts.allocations),
            (operation, ALLOCATED, counts.bytes),
            (operation, SYSTEM_CALLS, counts.system_calls),
        ]);
    }
    // With this many locks, the size of the connection's buffers hardly matters.
    let bytes = bytes_per_lock(&mut *kind.connect(&address)?, 100_000)?;
    figures.push((HELD_LOCK, BYTES, bytes));
    Ok(figures)
}
