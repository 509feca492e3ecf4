//! Serves connections with the simulated server.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::sleep;

use super::TokioSim;
use super::runtime::Socket;
use crate::FakeServer;
use crate::server::Server;

impl TokioSim {
    /// Gives access to the server, for example to delete a key or to make it refuse commands.
    /// `change` must not use the simulation, which is locked during the call.
    pub fn with_server<T>(&self, change: impl FnOnce(&mut FakeServer) -> T) -> T {
        self.now();
        let result = change(&mut self.state().server);
        self.server_changed.notify_waiters();
        result
    }

    /// Serves `socket` until the client is gone.
    pub(super) async fn accept(self, socket: impl Socket) {
        // Connection 0 is that of `FakeServer::execute`.
        self.state().connection_count += 1;
        let id = self.state().connection_count;
        let _ = self.serve(id, socket).await;
        self.with_server(|server| server.close(id));
    }

    async fn serve(&self, id: usize, mut socket: impl Socket) -> io::Result<()> {
        let mut input = Vec::new();
        loop {
            while let Some((words, length)) = Server::parse(&input) {
                self.add_to_trace(id, '>', input.drain(..length).as_slice());
                self.with_server(|server| server.send(id, &words));
            }
            let changed = self.server_changed.notified();
            let output = self.state().server.received(id);
            if !output.is_empty() {
                self.add_to_trace(id, '<', &output);
                socket.write_all(&output).await?;
            }
            let next_expiry = self.state().server.next_expiry();
            let expiry = sleep(
                next_expiry
                    .unwrap_or_default()
                    .max(Duration::from_millis(1)),
            );
            tokio::select! {
                biased;
                count = socket.read_buf(&mut input) => if count? == 0 { return Ok(()) },
                () = expiry, if next_expiry.is_some() => self.with_server(FakeServer::find_expired),
                () = changed => {}
            }
        }
    }

    fn add_to_trace(&self, id: usize, direction: char, bytes: &[u8]) {
        let line = format!(
            "{:?} {id} {direction} {}\n",
            self.now(),
            bytes.escape_ascii()
        );
        self.state().trace += &line;
    }
}
