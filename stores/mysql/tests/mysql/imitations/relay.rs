//! A relay that lets a rule decide what happens to each message of a MySQL client.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;

const COM_QUERY: u8 = 3;

/// What happens to a message.
pub(crate) enum Route {
    /// This text goes to the primary.
    Primary(String),
    Replica,
    /// The client gets an error with this number and text.
    Error(u16, &'static str),
}

/// Gets the earlier messages of a connection, and the new one.
pub(crate) type Rule = fn(&[String], &str) -> Route;

/// Listens until it is dropped. Only a user without a password can log in.
pub(crate) struct Relay {
    address: SocketAddr,
    messages: Arc<Mutex<Vec<String>>>,
    is_stopped: Arc<AtomicBool>,
}

impl Relay {
    pub(crate) fn start(primary: SocketAddr, replica: SocketAddr, rule: Rule) -> Relay {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let relay = Relay {
            address: listener.local_addr().unwrap(),
            messages: Arc::default(),
            is_stopped: Arc::default(),
        };
        let messages = Arc::clone(&relay.messages);
        let is_stopped = Arc::clone(&relay.is_stopped);
        thread::spawn(move || {
            let clients = listener.incoming().flatten();
            for client in clients.take_while(|_| !is_stopped.load(Ordering::SeqCst)) {
                let messages = Arc::clone(&messages);
                thread::spawn(move || serve(client, [primary, replica], rule, &messages));
            }
        });
        relay
    }

    pub(crate) fn url(&self) -> String {
        format!("mysql://root@{}/tenure", self.address)
    }

    /// Returns the messages of all connections since the last call.
    pub(crate) fn take_messages(&self) -> Vec<String> {
        std::mem::take(&mut self.messages.lock().unwrap())
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::SeqCst);
        let _ = TcpStream::connect(self.address);
    }
}

fn serve(
    mut client: TcpStream,
    servers: [SocketAddr; 2],
    rule: Rule,
    all_messages: &Mutex<Vec<String>>,
) -> io::Result<()> {
    let mut primary = TcpStream::connect(servers[0])?;
    let mut replica = TcpStream::connect(servers[1])?;

    // A proxy announces a session id of its own. It follows the server's version.
    let (_, mut greeting) = read_packet(&mut primary)?;
    let end_of_version = greeting.iter().position(|byte| *byte == 0).unwrap();
    greeting[end_of_version + 4] ^= 0x40;
    write_packet(&mut client, 0, &greeting)?;

    // Without a password, the same login fits both servers.
    let (number, login) = read_packet(&mut client)?;
    read_packet(&mut replica)?;
    write_packet(&mut replica, number, &login)?;
    read_packet(&mut replica)?;
    write_packet(&mut primary, number, &login)?;

    // The client waits for each reply, so those of the two servers cannot mix.
    for server in [&primary, &replica] {
        let mut from = server.try_clone()?;
        let mut to = client.try_clone()?;
        to.set_nodelay(true)?;
        thread::spawn(move || io::copy(&mut from, &mut to));
    }

    let mut earlier = Vec::new();
    while let Ok((number, packet)) = read_packet(&mut client) {
        let (0, [COM_QUERY, text @ ..]) = (number, &packet[..]) else {
            write_packet(&mut primary, number, &packet)?;
            continue;
        };
        let message = String::from_utf8(text.to_vec()).unwrap();
        all_messages.lock().unwrap().push(message.clone());
        match rule(&earlier, &message) {
            Route::Primary(text) => {
                write_packet(&mut primary, 0, &[&[COM_QUERY], text.as_bytes()].concat())?;
            }
            Route::Replica => write_packet(&mut replica, 0, &packet)?,
            Route::Error(code, text) => {
                let error = [&[0xff], &code.to_le_bytes()[..], b"#HY000", text.as_bytes()];
                write_packet(&mut client, 1, &error.concat())?;
            }
        }
        earlier.push(message);
    }
    primary.shutdown(Shutdown::Both)?;
    replica.shutdown(Shutdown::Both)
}

/// Returns the sequence number and the content of the next packet.
fn read_packet(stream: &mut TcpStream) -> io::Result<(u8, Vec<u8>)> {
    let mut header = [0; 4];
    stream.read_exact(&mut header)?;
    let length = u32::from_le_bytes([header[0], header[1], header[2], 0]);
    let mut content = vec![0; length as usize];
    stream.read_exact(&mut content)?;
    Ok((header[3], content))
}

fn write_packet(stream: &mut TcpStream, number: u8, content: &[u8]) -> io::Result<()> {
    let mut header = u32::try_from(content.len()).unwrap().to_le_bytes();
    header[3] = number;
    stream.write_all(&[&header, content].concat())
}
