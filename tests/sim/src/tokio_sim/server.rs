//! Serves connections with the simulated server.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tenure_core::time::Tick;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::sleep;

use super::TokioSim;
use super::failover::{replicate, update_replicas};
use super::runtime::Socket;
use super::sentinels::Place;
use super::server_errors::Mishap;
use crate::FakeServer;
use crate::server::replicas::ReplicaWait;
use crate::server::{Role, Server};

/// What the server knows about one connection.
struct Session {
    id: usize,
    /// The number of the last change that this connection has made.
    last_change: u64,
    /// The `WAIT` that blocks this connection.
    wait: Option<ReplicaWait>,
}

impl Session {
    fn execute(&mut self, fake: &mut FakeServer, words: Vec<Vec<u8>>, mishap: Option<Mishap>) {
        debug_assert!(self.wait.is_none());
        // The URL of the service can have any name for the primary.
        if let (Role::Sentinel(state), [command, _, name]) = (&mut fake.server.role, &words[..])
            && command == b"SENTINEL"
        {
            state.name = String::from_utf8_lossy(name).into();
        }
        let mode = fake.server.server_mode;
        if let Some(Mishap::Refusal(refusing)) = mishap {
            fake.server.server_mode = refusing;
        }
        let changes_before = fake.server.keys.changes;
        match fake
            .server
            .wait_with(fake.now, words.clone(), self.last_change)
        {
            Some(Ok(wait)) => self.wait = Some(wait),
            _ => fake.send(self.id, &words),
        }
        fake.server.server_mode = mode;
        if fake.server.keys.changes != changes_before {
            self.last_change = fake.server.keys.changes;
            replicate(fake);
        }
    }

    /// Replies to a `WAIT` that is over. Returns whether the connection can take the next command.
    fn end_wait(&mut self, fake: &mut FakeServer) -> bool {
        if let Some(wait) = &self.wait {
            update_replicas(fake);
            let Some(reply) = wait.reply(&fake.server, fake.now) else {
                return false;
            };
            fake.reply(self.id, &reply);
            self.wait = None;
        }
        true
    }

    /// Returns the time until the `WAIT` may be over, if there is one.
    fn time_left(&self, fake: &FakeServer) -> Option<Duration> {
        let replicas = fake.server.replicas.iter().filter(|it| !it.frozen);
        let arrivals = replicas.filter_map(|it| Some(it.stream.front()?.0));
        let until = arrivals.fold(self.wait.as_ref()?.until(), Tick::min);
        (until != Tick::MAX).then(|| until.saturating_since(fake.now))
    }
}

impl TokioSim {
    /// Gives access to the server, for example to delete a key or to make it refuse commands.
    /// `change` must not use the simulation, which is locked during the call.
    pub fn with_server<T>(&self, change: impl FnOnce(&mut FakeServer) -> T) -> T {
        let summary = |fake: &FakeServer| (fake.server.keys.changes, fake.server.server_mode);
        let before = summary(&self.state().server);
        let result = self.change_server(change);
        let (changes, mode) = summary(&self.state().server);
        if changes != before.0 {
            self.log_server_fault("has its keys changed by the test");
        }
        if mode != before.1 {
            self.log_server_fault(&format!("enters the mode {mode:?}"));
        }
        result
    }

    pub(super) fn change_server<T>(&self, change: impl FnOnce(&mut FakeServer) -> T) -> T {
        // Reading the time also moves the server's clock forward.
        self.now();
        let result = change(&mut self.state().server);
        self.server_changed.notify_waiters();
        result
    }

    pub(super) fn log_server_fault(&self, what: &str) {
        let now = self.now();
        self.state().last_server_fault = Some(now);
        self.timeline.note_fault(now, "the server", what);
    }

    /// Fails if nothing runs at `place`.
    fn with_server_at<T>(
        &self,
        place: Place,
        act: impl FnOnce(&mut FakeServer) -> T,
    ) -> io::Result<T> {
        let result = self.state().server_at(place).map(act);
        result.ok_or(io::ErrorKind::ConnectionReset.into())
    }

    fn change_server_at(
        &self,
        place: Place,
        change: impl FnOnce(&mut FakeServer),
    ) -> io::Result<()> {
        self.now();
        let result = self.with_server_at(place, change);
        self.server_changed.notify_waiters();
        result
    }

    /// Serves `socket` until the client or the server is gone, or the server restarts.
    pub(super) async fn accept(self, place: Place, socket: impl Socket) {
        // Connection 0 is that of `FakeServer::execute`.
        self.state().connection_count += 1;
        let id = self.state().connection_count;
        let _ = self.serve(place, id, socket).await;
        let _ = self.change_server_at(place, |server| server.close(id));
    }

    async fn serve(&self, place: Place, id: usize, mut socket: impl Socket) -> io::Result<()> {
        let restarts = || self.with_server_at(place, |fake| fake.server.restarts);
        let restarts_at_start = restarts()?;
        let changes = match place {
            Place::Primary(_) => Arc::clone(&self.server_changed),
            Place::Sentinel(_) => Arc::clone(&self.state().sentinels.changed),
        };
        let mut input = Vec::new();
        let mut session = Session {
            id,
            last_change: 0,
            wait: None,
        };
        while restarts()? == restarts_at_start {
            self.now();
            while self.with_server_at(place, |fake| session.end_wait(fake))?
                && let Some((words, length)) = Server::parse(&input)
            {
                self.add_to_trace(id, '>', input.drain(..length).as_slice());
                let mishap = match place {
                    Place::Primary(_) => self.state().errors.choose(&words),
                    Place::Sentinel(_) => None,
                };
                self.change_server_at(place, |fake| session.execute(fake, words, mishap))?;
                if mishap == Some(Mishap::LostReply) {
                    return Ok(());
                }
            }
            // Listen before the write, so that no change during the write is missed.
            let changed = changes.notified();
            let output = self.with_server_at(place, |fake| fake.received(id))?;
            if !output.is_empty() {
                self.add_to_trace(id, '<', &output);
                socket.write_all(&output).await?;
            }
            let (next_expiry, time_left) =
                self.with_server_at(place, |fake| (fake.next_expiry(), session.time_left(fake)))?;
            let expiry = sleep(
                next_expiry
                    .unwrap_or_default()
                    .max(Duration::from_millis(1)),
            );
            tokio::select! {
                biased;
                count = socket.read_buf(&mut input) => if count? == 0 { return Ok(()) },
                () = expiry, if next_expiry.is_some() => self.change_server_at(place, FakeServer::find_expired)?,
                () = sleep(time_left.unwrap_or_default()), if time_left.is_some() => {}
                () = changed => {}
            }
        }
        Ok(())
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
