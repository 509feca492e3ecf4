//! Starts a Galera cluster on loopback.

use std::fs::{self, Permissions};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use super::{Server, template};
use crate::installed::{ServerVersion, galera_library};
use crate::port::free_address;
use crate::wait::{LONG, wait_until};

/// The script for a state transfer. Both nodes start with the same data, so it copies nothing, and
/// only reports positions. Galera itself sends what has happened since.
const TRANSFER: &str = r#"#!/bin/sh
while [ $# -gt 0 ]; do
  if [ "$1" = --gtid ]; then echo continue; echo "done $2"; exit; fi
  shift
done
while read -r name value; do
  case $name in uuid:) uuid=$value;; seqno:) seqno=$value;; esac
done < "$FIRST_DATA/grastate.dat"
echo ready 127.0.0.1
echo "$uuid:$seqno"
"#;

/// Starts two nodes of MariaDB that both accept writes.
pub fn galera() -> [Server; 2] {
    let (founder, _) = node(&template(ServerVersion::MariaDb), "");
    // A signal could come before the end of the start, and the server would then hang.
    founder.session().try_sql("shutdown");
    founder.wait(4 * LONG);
    let data = founder.folder().join("data");
    let (first, address) = node(&data, "");
    [first, node(&data, &address.to_string()).0]
}

/// Starts a node, and returns it with its address for others. Without a peer, it starts a cluster.
fn node(data: &Path, peer: &str) -> (Server, SocketAddr) {
    let library = galera_library().expect("Galera is missing: run `cargo xtask servers sql`");
    let (address, receiver) = (free_address(), free_address());
    let server = Server::start_from(ServerVersion::MariaDb, data, |command, folder| {
        let script = folder.join("wsrep_sst_position");
        fs::write(&script, TRANSFER).unwrap();
        fs::set_permissions(&script, Permissions::from_mode(0o755)).unwrap();
        command
            .env("PATH", format!("{}:/usr/bin:/bin", folder.display()))
            .env("FIRST_DATA", data)
            .args(["--skip-networking", "--binlog-format=row", "--wsrep-on"])
            .arg("--wsrep-sst-method=position")
            .arg(format!("--wsrep-provider={}", library.display()))
            .arg(format!("--wsrep-cluster-address=gcomm://{peer}"))
            .arg(format!("--wsrep-node-address={address}"))
            // With the long timeouts, a busy machine does not split the cluster.
            .arg(format!(
                "--wsrep-provider-options=gmcast.listen_addr=tcp://{address};ist.recv_addr={receiver};\
                 gcache.size=8M;gmcast.peer_timeout=PT30S;evs.suspect_timeout=PT30S;evs.inactive_timeout=PT60S"
            ));
    });
    wait_until("the node has joined", || {
        server.log().contains("Synchronized with group")
    });
    (server, address)
}
