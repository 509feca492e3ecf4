//! On every store, renewals must reach the guard process. Otherwise, it would kill a healthy job.

use std::thread;

use tenure_conformance::backends::{Database, InDatabase};
use tenure_support::servers::etcd;
use tenure_support::{Cluster, Sentinels, ServerVersion, assert_in_time};

use crate::harness::tenure_on;

/// Runs a job on each store, all at the same time.
fn assert_jobs_outlast_two_leases(urls: &[String]) {
    thread::scope(|scope| {
        for url in urls {
            scope.spawn(move || {
                let mut run = tenure_on(url, &["run", "a", "--lease=6s", "--wait=1m"]);
                let output = run.args(["sleep", "13"]).output().unwrap();
                // A stall of the machine can cost the lock. The guard process would end with KILL.
                assert_in_time!(!matches!(output.status.code(), Some(69 | 76)), "{output:?}");
                assert!(output.status.success(), "{url}: {output:?}");
            });
        }
    });
}

#[test]
#[ignore = "starts database servers: `cargo xtask verify stores`"]
fn job_outlasts_two_leases_on_databases() {
    let databases = Database::ALL.map(|kind| InDatabase::on_own_server(kind).unwrap());
    let urls = databases.iter().map(InDatabase::url);
    let urls = urls.flat_map(|url| [format!("{url}?mode=session"), url]);
    assert_jobs_outlast_two_leases(&Vec::from_iter(urls));
}

#[test]
#[ignore = "starts a cluster: `cargo xtask verify stores`"]
fn job_outlasts_two_leases_on_etcd_a_cluster_and_sentinels() {
    let etcd = etcd::Server::start(&[]);
    let cluster = Cluster::start(ServerVersion::Redis86).unwrap();
    let sentinels = Sentinels::start(ServerVersion::Redis86).unwrap();
    assert_jobs_outlast_two_leases(&[etcd.url(), cluster.url(), sentinels.url()]);
}

#[test]
#[cfg(all(feature = "sqlserver", feature = "oracle"))]
#[ignore = "starts the stand-ins: `cargo xtask verify stores`"]
fn job_outlasts_two_leases_on_sql_server_and_oracle() {
    let sql_server = tenure_support::servers::sqlserver::SqlServer::start();
    let oracle = tenure_support::servers::oracle::Oracle::start();
    assert_jobs_outlast_two_leases(&[sql_server.url(), oracle.url()]);
}

#[test]
#[cfg(feature = "kubernetes")]
#[ignore = "starts an API server: `cargo xtask verify stores`"]
fn job_outlasts_two_leases_on_kubernetes() {
    use tenure_support::servers::kubernetes::{ALL_RIGHTS, Server};

    let namespace = Server::start(&[]).namespace(ALL_RIGHTS);
    assert_jobs_outlast_two_leases(&[namespace.url()]);
}
