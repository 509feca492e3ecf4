//! Replicas of real servers.

use std::time::Duration;

use crate::{Failure, Server, eventually};

const SYNC_TIMEOUT: Duration = Duration::from_secs(30);

impl Server {
    /// Starts a replica of the same kind and with the same persistence. Returns when both servers
    /// report that it is in sync.
    ///
    /// # Errors
    /// If the replica does not start, or does not synchronise.
    pub fn start_replica(&self) -> Result<Self, Failure> {
        let before = online_replicas(self)?;
        // By default, a primary waits for more replicas before it starts the transfer.
        self.client()?.config_set("repl-diskless-sync-delay", "0")?;
        let port = self.port().to_string();
        let mut setup = Self::setup(self.kind()).arguments(&["--replicaof", "127.0.0.1", &port]);
        if self.keeps_data() {
            setup = setup.keep_data();
        }
        let replica = setup.start()?;
        let mut client = replica.client()?;
        let is_in_sync = eventually(SYNC_TIMEOUT, || {
            let up = client.info_field("replication", "master_link_status");
            up.is_ok_and(|up| up.as_deref() == Some("up"))
                && online_replicas(self).is_ok_and(|online| online > before)
        });
        match is_in_sync {
            true => Ok(replica),
            false => Err(format!("the replica did not synchronise\n{}", replica.log()).into()),
        }
    }

    /// Promotes a replica to a primary. It no longer receives writes from its old primary.
    ///
    /// # Errors
    /// If the server does not answer.
    pub fn promote(&self) -> Result<(), Failure> {
        self.client()?.ok(&["REPLICAOF", "NO", "ONE"]).map(drop)
    }
}

fn online_replicas(server: &Server) -> Result<usize, Failure> {
    let info = server.client()?.info("replication")?;
    Ok(info.matches("state=online").count())
}
