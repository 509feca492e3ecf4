//! Runs tests on the global executors of smol and async-std.

use std::future::Future;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use tenure_client::{Config, LockOptions};

/// Every wait ends after this time. Nothing takes this long unless it never happens.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

/// Returns settings with which no reply is late and no renewal is due during a test.
pub(crate) fn config_of(url: &str) -> Config {
    let options = LockOptions::new().lease(Duration::from_hours(1));
    Config::from_url(url)
        .unwrap()
        .polling_only()
        .no_server_checks()
        .connect_timeout(TIMEOUT)
        .reply_timeout(TIMEOUT)
        .defaults_for_locks(options)
}

/// The executor on which a test runs.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Executor {
    Smol,
    AsyncStd,
}

impl Executor {
    pub(crate) const ALL: [Executor; 2] = [Executor::Smol, Executor::AsyncStd];

    /// Runs a future until it is ready. Panics if this takes longer than `TIMEOUT`.
    pub(crate) fn run<T>(self, future: impl Future<Output = T>) -> T {
        let bounded = async {
            let timeout = async {
                async_io::Timer::after(TIMEOUT).await;
                panic!("it hangs on {self:?}")
            };
            smol::future::or(future, timeout).await
        };
        match self {
            Executor::Smol => smol::block_on(bounded),
            Executor::AsyncStd => async_std::task::block_on(bounded),
        }
    }

    pub(crate) fn spawn(self, future: impl Future<Output = ()> + Send + 'static) {
        match self {
            Executor::Smol => smol::spawn(future).detach(),
            Executor::AsyncStd => drop(async_std::task::spawn(future)),
        }
    }
}

/// A server for one connection, on its own thread. It sends a greeting, then one of the given
/// replies after each read, and then nothing more. The thread ends with the connection.
pub(crate) struct ScriptedServer {
    pub(crate) port: u16,
    serving: JoinHandle<(Vec<u8>, Option<std::io::ErrorKind>)>,
}

impl ScriptedServer {
    pub(crate) fn start(replies: &'static [&'static [u8]]) -> ScriptedServer {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let serving = thread::spawn(move || {
            let (stream, _) = listener.accept().unwrap();
            serve(stream, replies)
        });
        ScriptedServer { port, serving }
    }

    pub(crate) fn config(&self) -> Config {
        config_of(&format!("redis://127.0.0.1:{}/", self.port))
    }

    /// Waits until the connection has ended. Returns everything that the client has sent, and the
    /// error that ended the connection, if any.
    pub(crate) fn wait_for_end(self) -> (String, Option<std::io::ErrorKind>) {
        let (sent, error) = self.serving.join().unwrap();
        (String::from_utf8_lossy(&sent).into_owned(), error)
    }
}

fn serve(mut stream: TcpStream, replies: &[&[u8]]) -> (Vec<u8>, Option<std::io::ErrorKind>) {
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let greeting = &b"%2\r\n+proto\r\n:3\r\n+server\r\n+redis\r\n"[..];
    let mut replies = [greeting].into_iter().chain(replies.iter().copied());
    let (mut sent, mut bytes) = (Vec::new(), [0; 512]);
    loop {
        match stream.read(&mut bytes) {
            Ok(0) => return (sent, None),
            Ok(n) => sent.extend(&bytes[..n]),
            // A read with a timeout is interrupted when the process is paused.
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => continue,
            Err(error) => return (sent, Some(error.kind())),
        }
        if let Some(reply) = replies.next() {
            stream.write_all(reply).unwrap();
        }
    }
}
