//! Tokens, on an imitation of a server that wants them as clear text, as cloud databases do.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;

use rustls::pki_types::PrivateKeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use tenure_blocking::{Config, Credentials, Error, open_with};
use tenure_client::internal::{password_from_url, tls_provider};
use tenure_support::wait::LONG;

/// Offers protocol 4.1, TLS and plugins.
const GREETING: &[u8] = b"\x0a8.0.36\0\x01\0\0\0abcdefgh\0\x09\x8a\x2d\x02\0\x08\0\x15\
    \0\0\0\0\0\0\0\0\0\0ijklmnopqrst\0mysql_native_password\0";
const TLS_REQUEST_SIZE: usize = 32;

fn send(stream: &mut impl Write, number: u8, packet: &[u8]) -> io::Result<()> {
    stream.write_all(&[&[packet.len() as u8, 0, 0, number], packet].concat())
}

fn receive(stream: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut head = [0; 4];
    stream.read_exact(&mut head)?;
    let mut packet = vec![0; u16::from_le_bytes([head[0], head[1]]).into()];
    stream.read_exact(&mut packet).map(|()| packet)
}

/// Returns the client's answer to the request for clear text.
fn serve(mut socket: TcpStream) -> io::Result<Vec<u8>> {
    let request = b"\xfemysql_clear_password\0";
    socket.set_read_timeout(Some(LONG))?;
    send(&mut socket, 0, GREETING)?;
    if receive(&mut socket)?.len() != TLS_REQUEST_SIZE {
        send(&mut socket, 2, request)?;
        return Ok(receive(&mut socket).unwrap_or_default());
    }
    let pair = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let key = PrivateKeyDer::Pkcs8(pair.signing_key.serialize_der().into());
    let config = ServerConfig::builder_with_provider(tls_provider().unwrap())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth();
    let config = config
        .with_single_cert(vec![pair.cert.der().clone()], key)
        .unwrap();
    let mut stream = StreamOwned::new(ServerConnection::new(Arc::new(config)).unwrap(), socket);
    receive(&mut stream)?;
    send(&mut stream, 3, request)?;
    Ok(receive(&mut stream).unwrap_or_default())
}

fn is_sent(credentials: Option<Credentials>, query: &str) -> Result<bool, Error> {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("mysql://app@{}/db?{query}", listener.local_addr().unwrap());
    let mut config = Config::from_url(&url)?.connect_timeout(LONG);
    if let Some(credentials) = credentials {
        config = config.blocking_credentials(move || Ok(credentials.clone()));
    }
    let locks = open_with(&config, tenure_mysql::open)?;
    let server = thread::spawn(move || serve(listener.accept()?.0));
    let error = locks.ready().unwrap_err().to_string();
    let is_sent = server.join().unwrap().unwrap().starts_with(b"s3cret");
    assert!(is_sent || error.contains("needs TLS"), "{error}");
    Ok(is_sent)
}

#[test]
fn token_is_clear_text_only_on_request_and_only_inside_tls() {
    for (query, expected) in [
        ("cleartext_token=true&tls=encrypt-only", Some(true)),
        ("tls=encrypt-only", Some(false)),
        ("enable_cleartext_plugin=true&tls=off", Some(false)),
        ("enable_cleartext_plugin=true&tls=encrypt-only", Some(true)),
        ("enable_cleartext_plugin=true", Some(false)),
        ("cleartext_token=true&tls=off", None),
        ("cleartext_token=true", None),
    ] {
        for secret in [
            Credentials::token("s3cret"),
            Credentials::password("s3cret"),
        ] {
            assert_eq!(is_sent(Some(secret), query).ok(), expected, "{query}");
        }
    }
}

#[test]
fn password_of_a_url_is_clear_text_on_request_without_tls() {
    let query = "enable_cleartext_plugin=true&tls=off&password=";
    assert_eq!(is_sent(None, &format!("{query}s3cret")), Ok(true));
    let rotated = Some(password_from_url("s3cret"));
    assert_eq!(is_sent(rotated, &format!("{query}old")), Ok(true));
}
