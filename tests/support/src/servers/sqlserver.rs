//! Starts a stand-in for SQL Server: `stand-ins/sql_server.py`.
//!
//! If the variable `TENURE_TEST_SQLSERVER` holds the URL of a real server, that program only relays
//! to it. So tests can end sessions and freeze the server in both cases. All tests then share one
//! database, so each should use names of its own.

use std::env;
use std::ops::Deref;
use std::path::PathBuf;

use tenure_blocking::Config;

use super::stand_in;
use crate::free_address;
use crate::process::Process;

/// A server on a free port of 127.0.0.1.
///
/// The stand-in has the user `tenure` with the password `secret`, and the databases `tenure`,
/// `other` and `secondary`. The last one is read-only.
pub struct SqlServer {
    process: Process,
    port: u16,
    /// The user and the password, as a URL has them.
    login: String,
    database: String,
}

impl SqlServer {
    /// Starts the stand-in, or a relay to the real server.
    pub fn start() -> SqlServer {
        let Ok(url) = env::var("TENURE_TEST_SQLSERVER") else {
            return SqlServer::stand_in(&[]);
        };
        let config = Config::from_url(&url).unwrap();
        let url = config.database().unwrap();
        let setting = |name| {
            let value = url.setting(name);
            value.unwrap_or_else(|| panic!("TENURE_TEST_SQLSERVER names no {name}"))
        };
        let encoded = |name| String::from_iter(setting(name).bytes().map(encode));
        let mut server = SqlServer::stand_in(&["--relay", setting("host"), setting("port")]);
        server.login = format!("{}:{}", encoded("user"), encoded("password"));
        server.database = encoded("database");
        server
    }

    /// Starts the stand-in with options of its script, even if there is a real server.
    pub fn stand_in(options: &[&str]) -> SqlServer {
        let port = free_address().port();
        SqlServer {
            process: stand_in::start(
                "sql_server.py",
                &[&[".", &port.to_string()], options].concat(),
            ),
            port,
            login: "tenure:secret".to_owned(),
            database: "tenure".to_owned(),
        }
    }

    /// Returns the port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the URL. It has a parameter, so add others with `&`.
    pub fn url(&self) -> String {
        self.url_at(self.port)
    }

    /// Returns the URL for a relay on another port of 127.0.0.1.
    pub fn url_at(&self, port: u16) -> String {
        let (login, database) = (&self.login, &self.database);
        format!("sqlserver://{login}@127.0.0.1:{port}/{database}?tls=encrypt-only")
    }

    /// Returns the PEM files with the stand-in's certificate and its key. The certificate is valid
    /// for `localhost` and 127.0.0.1.
    pub fn certificate(&self) -> [PathBuf; 2] {
        ["certificate.pem", "key.pem"].map(|name| self.folder().join(name))
    }

    /// Ends the sessions of all clients.
    pub fn end_sessions(&self) {
        self.ask("end");
    }

    /// Returns the number of open connections.
    pub fn connections(&self) -> usize {
        self.ask("connections").parse().unwrap()
    }

    /// Makes the stand-in release a lock in the database `tenure`. Its holder keeps its session.
    pub fn forget(&self, name: &str) {
        self.ask(&format!("forget {name}"));
    }

    /// Makes the stand-in's next `sp_getapplock` lock nothing, and return `status`. Before that, it
    /// raises `error`, if there is one.
    pub fn fail_next_lock(&self, status: i32, error: Option<u32>) {
        self.ask(&format!("fail {status} {}", error.unwrap_or(0)));
    }
}

impl Deref for SqlServer {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
    }
}

fn encode(byte: u8) -> String {
    format!("%{byte:02X}")
}
