//! Compares Tenure on a cluster with locks written by hand on the cluster clients of `redis` and
//! `fred`, and with Tenure on one server.

use fred::prelude::{ClientLike as _, Expiration, KeysInterface as _, SetOptions};
use fred::types::{ClusterHash, CustomCommand};
use redis::cluster::ClusterClient;
use redis::cluster_async::ClusterConnection;
use redis::io::tcp::TcpSettings;
use tenure_client::Locks;
use tenure_support::{Cluster, Server, ServerVersion};

use crate::clients::by_hand::{delete, set, token};
use crate::clients::{run_all, runtime};
use crate::measure::{OneCore, Repeat, cost_on, medians};
use crate::workloads::{self, rate_rows};
use crate::{BenchResult, table};

/// The number of lock names. The tasks share them out, and each task uses its names in turn.
const NAMES: usize = 64;

/// A debug build only shows that the benchmark works.
const ROUNDS: usize = if cfg!(debug_assertions) {
    3
} else {
    workloads::ROUNDS
};

const NOTES: &str = "\
All values are medians, and CPU times are those of one pair. The cluster has three primaries, and 64 names are spread over them.
redis, fred: SET NX PX and DELEX on the cluster client of that crate, with TCP_NODELAY. 1 server: Tenure without a cluster.
One pair after another: clients and servers share one core.";

pub(crate) fn compare() -> BenchResult<()> {
    table::print_header(&["Tenure", "redis", "fred", "1 server"]);
    let one_core = OneCore::enter()?;
    measure("One pair after another", 1, 320)?;
    drop(one_core);
    measure("Pairs of 64 tasks", 64, 6_400)?;
    println!("\n{NOTES}");
    Ok(())
}

fn measure(subject: &'static str, tasks: usize, times: usize) -> BenchResult<()> {
    let cluster = Cluster::setup(ServerVersion::Redis86).shape(3, 0).start()?;
    let server = Server::start(ServerVersion::Redis86, &[])?;
    let primaries: Vec<&Server> = cluster.nodes().collect();
    let mut contenders = [
        (prepare::<Locks>(&cluster.url(), tasks)?, &primaries[..]),
        (
            prepare::<ClusterConnection>(&cluster.url(), tasks)?,
            &primaries,
        ),
        (
            prepare::<fred::clients::Client>(&cluster.url(), tasks)?,
            &primaries,
        ),
        (prepare::<Locks>(&server.url(), tasks)?, &[&server]),
    ];
    let costs = medians(ROUNDS, &mut contenders, |(repeat, servers)| {
        cost_on(servers, || repeat(times).map(|()| times))
    })?;
    for primary in &primaries {
        let mut client = primary.client()?;
        let redirects = client.info_field("errorstats", "errorstat_MOVED")?;
        if client.calls("delex")? == 0 || redirects.is_some() {
            return Err("a primary was not used, or a client was redirected".into());
        }
    }
    table::print(&rate_rows(subject, &costs));
    Ok(())
}

/// Connects a client, and uses each name once, so that its connections are open.
fn prepare<C: Contender>(url: &str, tasks: usize) -> BenchResult<Repeat> {
    let runtime = runtime()?;
    let client = runtime.block_on(C::open(url))?;
    let mut repeat: Repeat = Box::new(move |times| {
        let done = run_all(&runtime, tasks, |task| {
            let mut client = client.clone();
            let numbers = (task..NAMES).step_by(tasks);
            let names: Vec<String> = numbers.map(|number| format!("job:{number}")).collect();
            async move {
                for name in names.iter().cycle().take(times / tasks) {
                    assert!(client.pair(name).await?);
                }
                Ok(())
            }
        });
        done.map(drop)
    });
    repeat(NAMES)?;
    Ok(repeat)
}

trait Contender: Clone + Send + 'static {
    async fn open(url: &str) -> BenchResult<Self>;

    /// Acquires and releases a lock. Returns whether the server has confirmed both.
    fn pair(&mut self, name: &str) -> impl Future<Output = BenchResult<bool>> + Send;
}

impl Contender for Locks {
    async fn open(url: &str) -> BenchResult<Self> {
        Ok(tenure_tokio::connect(url).await?)
    }

    async fn pair(&mut self, name: &str) -> BenchResult<bool> {
        Ok(self.acquire(name).await?.release().await?.confirmed)
    }
}

impl Contender for ClusterConnection {
    async fn open(url: &str) -> BenchResult<Self> {
        let tcp = TcpSettings::default().set_nodelay(true);
        let client = ClusterClient::builder([url]).tcp_settings(tcp).build()?;
        Ok(client.get_async_connection().await?)
    }

    async fn pair(&mut self, name: &str) -> BenchResult<bool> {
        let token = token();
        let granted: Option<String> = set(name, &token).query_async(self).await?;
        Ok(granted.is_some() && delete(name, &token).query_async(self).await?)
    }
}

impl Contender for fred::clients::Client {
    async fn open(url: &str) -> BenchResult<Self> {
        let config = fred::prelude::Config::from_url_clustered(url)?;
        let client = fred::types::Builder::from_config(config)
            .with_connection_config(|connection| connection.tcp.nodelay = Some(true))
            .build()?;
        client.init().await?;
        Ok(client)
    }

    async fn pair(&mut self, name: &str) -> BenchResult<bool> {
        let token = token();
        let (lease, if_free) = (Some(Expiration::PX(600_000)), Some(SetOptions::NX));
        let granted: Option<String> = self.set(name, &*token, lease, if_free, false).await?;
        let delete = CustomCommand::new_static("DELEX", ClusterHash::FirstKey, false);
        Ok(granted.is_some() && self.custom(delete, vec![name, "IFEQ", &token]).await?)
    }
}
