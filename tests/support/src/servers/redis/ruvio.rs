//! A real Ruvio, which speaks a part of the protocol of Redis.

use std::fs;
use std::net::SocketAddr;
use std::ops::Deref;

use crate::process::{Launch, Process};
use crate::{Client, Failure, Folder, free_address, installed};

/// A server on the loopback. A restart keeps its port and its files.
#[derive(Debug)]
pub struct Ruvio {
    address: SocketAddr,
    process: Process,
}

impl Ruvio {
    /// Starts a server with a durability such as `memory` or `always`.
    ///
    /// # Errors
    /// If the server is not installed or does not start.
    pub fn start(durability: &str) -> Result<Ruvio, Failure> {
        let program = installed::ruvio_folder()?.join("bin/ruvio");
        if !program.exists() {
            return Err("Ruvio is missing: run `cargo xtask servers ruvio`".into());
        }
        let folder = Folder::new()?;
        let address = free_address();

        // Without a file of its own, the server writes its settings beside its program.
        fs::write(folder.path().join("ruvio.toml"), "")?;
        let mut launch = Launch::new(program, &folder);
        launch
            .command
            .args(["--config", "ruvio.toml", "--data-dir", "data"])
            .args(["--durability", durability])
            .args(["--address", &address.to_string()]);
        let answers = move || Client::connect(address)?.ok(&["PING"]);
        let process = launch.start(move |_| answers().is_ok())?;
        Ok(Ruvio { address, process })
    }

    /// Returns the TCP address.
    #[must_use]
    pub const fn addr(&self) -> SocketAddr {
        self.address
    }

    /// Returns the URL of [`Self::addr`].
    #[must_use]
    pub fn url(&self) -> String {
        format!("redis://{}/", self.address)
    }

    /// Connects an independent client.
    ///
    /// # Errors
    /// If the server does not answer.
    pub fn client(&self) -> Result<Client, Failure> {
        Ok(Client::connect(self.address)?)
    }
}

impl Deref for Ruvio {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
    }
}
