//! Workloads for a whole client, compared with a client written by hand and with a raw socket.

mod chart;
pub(crate) mod hand_over;
mod held;
mod renewals;

use tenure_support::{Server, ServerVersion};

use crate::BenchResult;
use crate::clients::{ClientKind, WorkloadClient};
use crate::measure::{Cost, OneCore, cost, medians};
use crate::operations::{BLOCKING_PAIR, PAIR, PAIR_OF_TASKS, prepare};
use crate::table::{self, FigureRow, Unit};

pub(crate) use held::bytes_per_lock;

type Workload = fn() -> BenchResult<Vec<FigureRow>>;

const WORKLOADS: [(&str, Workload); 5] = [
    ("pairs", pairs),
    ("tasks", tasks),
    ("hand-over", hand_over::measure),
    ("renewals", renewals::measure),
    ("held", held::measure),
];

/// How often each client is measured. The speed of a shared machine changes within seconds, so many
/// short rounds compare the clients better than a few long ones.
pub(crate) const ROUNDS: usize = 101;

const NOTES: &str = "\
All values are medians, and CPU times are those of one operation. By hand: SET NX PX, DELEX and a renewing script on the
`redis` crate; while a lock is taken it retries every 100 ms. Raw socket: prepared commands, in as few writes as possible.
Pairs one after another, also beside held locks, and hand-overs: clients and server share one core.";

/// Runs the workloads with these names, or all, and draws a chart of them if `--chart` is among the
/// names.
pub(crate) fn run(arguments: &[&str]) -> BenchResult<()> {
    let (options, names): (Vec<&str>, Vec<&str>) = arguments
        .iter()
        .partition(|argument| **argument == "--chart");
    let is_known = |name: &&str| WORKLOADS.iter().any(|(known, _)| known == name);
    if let Some(unknown) = names.iter().find(|name| !is_known(name)) {
        return Err(format!("there is no workload `{unknown}`").into());
    }
    table::print_header(&ClientKind::ALL.map(ClientKind::name));
    let mut rows = Vec::new();
    for (name, workload) in WORKLOADS {
        if names.is_empty() || names.contains(&name) {
            let measured = workload()?;
            table::print(&measured);
            rows.extend(measured);
        }
    }
    println!("\n{NOTES}");
    match options.is_empty() {
        true => Ok(()),
        false => chart::draw(&rows),
    }
}

/// Measures one acquire and release after another.
fn pairs() -> BenchResult<Vec<FigureRow>> {
    let _one_core = OneCore::enter()?;
    let mut rows = repeated(PAIR, "One pair after another", 300)?;
    rows.extend(repeated(BLOCKING_PAIR, "The same without tokio", 300)?);
    Ok(rows)
}

/// Measures acquire and release in many tasks that share one client.
fn tasks() -> BenchResult<Vec<FigureRow>> {
    repeated(PAIR_OF_TASKS, "Pairs of 64 tasks", 6_400)
}

fn repeated(operation: &str, subject: &'static str, times: usize) -> BenchResult<Vec<FigureRow>> {
    let server = Server::start(ServerVersion::Redis86, &[])?;
    let address = server.addr().to_string();
    let clients = ClientKind::ALL.map(|kind| prepare(kind.name(), operation, &address));
    let mut clients = clients.into_iter().collect::<BenchResult<Vec<_>>>()?;
    let costs = medians(ROUNDS, &mut clients, |repeat| {
        cost(&server, || repeat(times).map(|()| times))
    })?;
    Ok(rate_rows(subject, &costs))
}

/// Connects one client of each kind.
fn connect_all(server: &Server) -> BenchResult<Vec<Box<dyn WorkloadClient>>> {
    let address = server.addr().to_string();
    let clients = ClientKind::ALL.into_iter();
    clients.map(|kind| kind.connect(&address)).collect()
}

fn row(
    subject: &'static str,
    figure: &'static str,
    unit: Unit,
    costs: &[Cost],
    value: fn(&Cost) -> f64,
) -> FigureRow {
    FigureRow {
        subject,
        figure,
        unit,
        values: costs.iter().map(|cost| Some(value(cost))).collect(),
    }
}

/// Returns rows with the rate of an operation and its CPU times.
pub(crate) fn rate_rows(subject: &'static str, costs: &[Cost]) -> Vec<FigureRow> {
    let rate = |cost: &Cost| 1.0 / cost.elapsed;
    let mut rows = vec![row(subject, "rate", Unit::PerSecond, costs, rate)];
    rows.extend(cpu_rows(subject, costs));
    rows
}

/// Returns rows with the CPU times of one operation.
fn cpu_rows(subject: &'static str, costs: &[Cost]) -> Vec<FigureRow> {
    let (client, server) = (|cost: &Cost| cost.client_cpu, |cost: &Cost| cost.server_cpu);
    vec![
        row(subject, "client CPU", Unit::Seconds, costs, client),
        row(subject, "server CPU", Unit::Seconds, costs, server),
    ]
}
