//! Starts MySQL with Group Replication on loopback.

use std::fs;
use std::net::SocketAddr;

use super::{Server, base, entry, template};
use crate::installed::ServerVersion;
use crate::port::free_address;
use crate::wait::wait_until;

/// Starts two nodes with this option, and returns them with their addresses. In a group with a
/// single primary, that is the first node.
pub fn group(option: &str) -> ([Server; 2], [SocketAddr; 2]) {
    let addresses = [free_address(), free_address()];
    let nodes = addresses.map(|address| node(address, addresses[0], option));
    (nodes, addresses)
}

fn node(address: SocketAddr, founder: SocketAddr, option: &str) -> Server {
    let kind = ServerVersion::MySql;
    let plugins = base(&entry(kind)).join("lib/mysql/plugin");
    let server = Server::start_from(kind, &template(kind), |command, folder| {
        // This file has the identity of the server, which each node must choose anew.
        fs::remove_file(folder.join("data/auto.cnf")).unwrap();
        command
            .arg(format!("--plugin-dir={}", plugins.display()))
            .arg("--plugin-load-add=group_replication.so")
            .args(["--bind-address=127.0.0.1", "--report-host=127.0.0.1"])
            .arg(format!("--port={}", address.port()))
            .arg(format!("--server-id={}", address.port()))
            .args([
                "--log-bin=log",
                "--sync-binlog=0",
                "--performance-schema=ON",
            ])
            .args(["--gtid-mode=ON", "--enforce-gtid-consistency"])
            .arg("--group-replication-group-name=aaaaaaaa-aaaa-aaaa-aaaa-aaaaaaaaaaaa")
            .arg("--group-replication-start-on-boot=OFF")
            .arg("--group-replication-communication-stack=MYSQL")
            .arg(format!("--group-replication-local-address={address}"))
            .arg(format!("--group-replication-group-seeds={founder}"))
            .arg(option);
    });

    let is_founder = address == founder;
    server.sql(
        "change replication source to source_user = 'root' for channel 'group_replication_recovery'",
    );
    server.sql(&format!(
        "set global group_replication_bootstrap_group = {is_founder}"
    ));
    server.sql("start group_replication");
    let state = "select member_state from performance_schema.replication_group_members
        where member_id = @@server_uuid";
    wait_until("the node has joined", || server.sql(state) == ["ONLINE"]);
    server
}
