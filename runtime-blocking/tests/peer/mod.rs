//! A server that the test controls.

use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use tenure_blocking::{Config, LockOptions};

/// Every wait ends after this time. Nothing takes this long unless it never happens.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);
const GREETING: &[u8] = b"%3\r\n+server\r\n+redis\r\n+version\r\n+8.6.0\r\n+proto\r\n:3\r\n";

/// A server that grants every request and confirms every release, until the test ends the
/// connection.
pub(crate) struct Peer {
    port: u16,
    sent: Arc<Mutex<Vec<u8>>>,
}

impl Peer {
    /// Starts a server that calls `before_reply` before it replies to a command. The arguments are
    /// the number of the connection, the number of the command on it, and the stream. Command 0 is
    /// the greeting. If `before_reply` returns `false`, the server closes the connection.
    pub(crate) fn start(
        before_reply: impl Fn(usize, usize, &mut TcpStream) -> bool + Send + Sync + 'static,
    ) -> Peer {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let sent = Arc::<Mutex<Vec<u8>>>::default();
        let all_sent = Arc::clone(&sent);
        // This thread runs until the process ends.
        thread::spawn(move || {
            for (connection, stream) in listener.incoming().enumerate() {
                let before_reply =
                    |command, stream: &mut _| before_reply(connection, command, stream);
                let _ = serve(stream.unwrap(), &all_sent, before_reply);
            }
        });
        Peer { port, sent }
    }

    /// Returns settings with which no reply is late and no renewal is due during a test.
    pub(crate) fn config(&self) -> Config {
        let options = LockOptions::new().lease(Duration::from_hours(1));
        Config::from_url(&format!("redis://127.0.0.1:{}/", self.port))
            .unwrap()
            .polling_only()
            .no_server_checks()
            .connect_timeout(TIMEOUT)
            .reply_timeout(TIMEOUT)
            .defaults_for_locks(options)
    }

    /// Returns everything that clients have sent.
    #[allow(dead_code, reason = "only some tests use it")]
    pub(crate) fn sent(&self) -> String {
        String::from_utf8_lossy(&self.sent.lock().unwrap()).into_owned()
    }
}

/// Waits until the client ends the connection. Returns the error that ended it, if any.
#[allow(dead_code, reason = "only some tests use it")]
pub(crate) fn wait_for_end(stream: &mut TcpStream) -> Option<io::ErrorKind> {
    // This repeats an interrupted read too.
    let end = stream.read_to_end(&mut Vec::new());
    end.err().map(|error| error.kind())
}

/// Repeats an interrupted read. One with a timeout is interrupted when the process is paused.
fn read(stream: &mut TcpStream, bytes: &mut [u8]) -> io::Result<usize> {
    loop {
        match stream.read(bytes) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

fn serve(
    mut stream: TcpStream,
    all_sent: &Mutex<Vec<u8>>,
    before_reply: impl Fn(usize, &mut TcpStream) -> bool,
) -> io::Result<()> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    let (mut bytes, mut command) = ([0; 4096], 0);
    loop {
        let n = read(&mut stream, &mut bytes)?;
        if n == 0 {
            return Ok(());
        }
        let new = &bytes[..n];
        all_sent.lock().unwrap().extend(new);
        let text = String::from_utf8_lossy(new).into_owned();
        // Commands are small, and the client writes each one at once. One read therefore returns
        // whole commands.
        for words in text.split('*').skip(1) {
            if !before_reply(command, &mut stream) {
                return Ok(());
            }
            let answer = match (command, words) {
                (0, _) => GREETING,
                (_, words) if words.contains("DELEX") => b":1\r\n",
                _ => b"_\r\n",
            };
            command += 1;
            stream.write_all(answer)?;
        }
    }
}
