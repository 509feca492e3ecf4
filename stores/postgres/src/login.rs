//! Logs in to one host, with TLS if possible, and keeps the connection running.

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};

use futures_util::future::BoxFuture;
use tenure_client::engine::{Bytes, ChangeNotifier};
use tenure_client::internal::dial::{self, tokio::Resetter};
use tenure_client::{DatabaseUrl, StoreFault};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_postgres::config::SslMode;
use tokio_postgres::tls::TlsConnect;
use tokio_postgres::{AsyncMessage, Client, Config, Error, NoTls, SimpleQueryMessage};

use crate::address::Host;
use crate::error::{self, PostgresError};
use crate::socket::{Dialled, Peer, Socket, has_route};
use crate::waiting_requests::Awaited;
use crate::{password_file, pooler};

const READ_ONLY: &str = "show transaction_read_only";

/// Receives notifications, and the end of the connection.
#[derive(Clone)]
pub(crate) struct Listener {
    pub(crate) awaited: Arc<Awaited>,
    pub(crate) change_notifier: ChangeNotifier,
}

/// A session on one host.
pub(crate) struct Login {
    pub(crate) client: Arc<Client>,
    pub(crate) notifications: Receiver<Result<Bytes, PostgresError>>,
    /// The id of the server process for this client, as the server announced it when the client
    /// connected.
    pub(crate) process: Option<i32>,
    /// Asks the server, over another connection, to cancel the running statement.
    pub(crate) cancel: Arc<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>,
    /// Whether the server has ended a commit without the confirmation of its synchronous standby.
    pub(crate) missed_standby: Arc<AtomicBool>,
    /// `tls`, `none` or `socket`.
    pub(crate) encryption: &'static str,
    pub(crate) resetter: Resetter,
}

impl Login {
    /// If a login fails and other addresses are left, `if_no_reply` gets the error for the case
    /// that none of them answers in time.
    pub(crate) async fn open(
        url: &DatabaseUrl,
        host: &Host,
        listener: &Listener,
        if_no_reply: impl Fn(PostgresError),
    ) -> Result<Login, PostgresError> {
        let mut config = host.config.clone();
        let file = url.setting("passfile");
        let uses_file = config.get_password().is_none();
        if uses_file && let Some(password) = password_file::password(file, host)? {
            config.password(password);
        }
        let login = Login::dial(&config, url, host, listener, if_no_reply).await;
        login.map_err(|mut error| {
            if uses_file
                && error.fault == StoreFault::Denied
                && let Some(about_file) = password_file::explain(file, host)
            {
                let advice = error.advice.take().unwrap_or_default();
                error.advice = Some(format!("{about_file}; {advice}"));
            }
            error
        })
    }

    /// Goes on to the other addresses of a name if a login fails, or if the URL asks for the
    /// primary and the server is read-only.
    async fn dial(
        config: &Config,
        url: &DatabaseUrl,
        host: &Host,
        listener: &Listener,
        if_no_reply: impl Fn(PostgresError),
    ) -> Result<Login, PostgresError> {
        let log_in = |dialled: io::Result<Dialled>| async move {
            let dialled = dialled.map_err(error::of_dial)?;
            let login = Login::open_with(config.clone(), dialled, url, host, listener).await?;
            let needs_primary = url.setting("target") == Some("primary");
            if needs_primary && value(&login.client, READ_ONLY).await?.as_deref() == Some("on") {
                return Err(error::read_only());
            }
            Ok(login)
        };
        let mut addresses = match config.get_hostaddrs().first() {
            Some(address) => vec![(*address, host.port).into()],
            None if host.is_socket() => {
                let path = format!("{}/.s.PGSQL.{}", host.name, host.port);
                return log_in(Dialled::to(Peer::Unix(path), config).await).await;
            }
            None => (dial::look_up(&host.name, host.port).await).map_err(error::of_dial)?,
        };

        let mut refusal = None;
        loop {
            let error = match log_in(Dialled::first_of(&mut addresses, config).await).await {
                Ok(login) => return Ok(login),
                Err(error) => error,
            };
            // An address that this host cannot use is no reason to wait, and would hide the error.
            addresses.retain(has_route);
            if addresses.is_empty() {
                return Err(match &refusal {
                    Some(refusal) => error::after_refusal(refusal, error),
                    None => error,
                });
            }
            if !error.fault.is_temporary() {
                if_no_reply(error::after_refusal(&error, error::connect_timed_out()));
                refusal = Some(error);
            }
        }
    }

    async fn open_with(
        mut config: Config,
        dialled: Dialled,
        #[cfg_attr(not(feature = "_tls"), allow(unused_variables))] url: &DatabaseUrl,
        host: &Host,
        listener: &Listener,
    ) -> Result<Login, PostgresError> {
        #[cfg(feature = "_tls")]
        if config.get_ssl_mode() != SslMode::Disable {
            match crate::tls::Connector::new(url, &host.name) {
                Ok(tls) => return Login::open_with_tls(config, dialled, tls, listener).await,
                // The URL asks for no TLS, so a wrong file in PGSSLCERT must not stop it.
                Err(_) if config.get_ssl_mode() == SslMode::Prefer => {}
                Err(error) => return Err(error.into()),
            }
        }
        let encryption = if host.is_socket() { "socket" } else { "none" };
        let login = connect(config.ssl_mode(SslMode::Disable), dialled, NoTls, listener).await;
        let login = login.map_err(|error| error::of(&error))?;
        Ok(Login {
            encryption,
            ..login
        })
    }

    #[cfg(feature = "_tls")]
    async fn open_with_tls(
        mut config: Config,
        dialled: Dialled,
        tls: crate::tls::Connector,
        listener: &Listener,
    ) -> Result<Login, PostgresError> {
        use tokio_postgres::error::SqlState;

        let peer = dialled.peer.clone();
        let error = match connect(&config, dialled, tls.clone(), listener).await {
            Ok(login) if tls.was_used() => {
                return Ok(Login {
                    encryption: "tls",
                    ..login
                });
            }
            Ok(login) => return Ok(login),
            Err(error) => error,
        };
        // As psql does, try without TLS if the handshake has failed, or if pg_hba.conf has no entry
        // for TLS.
        let is_rejected =
            |error: &Error| error.code() == Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION);
        let is_refused_for_tls = is_rejected(&error) || error.to_string() == error::HANDSHAKE;
        if config.get_ssl_mode() == SslMode::Prefer && tls.was_used() && is_refused_for_tls {
            let dialled = Dialled::to(peer, &config).await.map_err(error::of_dial)?;
            match connect(config.ssl_mode(SslMode::Disable), dialled, NoTls, listener).await {
                Err(second) if is_rejected(&second) => {}
                login => return login.map_err(|error| error::of(&error)),
            }
        }
        Err(tls
            .explain(&error)
            .map_or_else(|| error::of(&error), Into::into))
    }
}

/// Returns the first value that a statement selects.
pub(crate) async fn value(client: &Client, sql: &str) -> Result<Option<String>, PostgresError> {
    let messages = client.simple_query(sql).await;
    let messages = messages.map_err(|error| error::of(&error))?;
    Ok(messages.iter().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
        _ => None,
    }))
}

async fn connect<T>(
    config: &Config,
    dialled: Dialled,
    tls: T,
    listener: &Listener,
) -> Result<Login, Error>
where
    T: TlsConnect<Socket, Stream: Send + 'static, Future: Send> + Clone + Send + Sync + 'static,
{
    let (client, connection) = config.connect_raw(dialled.socket, tls.clone()).await?;
    let (sender, notifications) = mpsc::channel();
    let missed_standby = Arc::default();
    tokio::spawn(drive(
        connection,
        (listener.clone(), sender),
        Arc::clone(&missed_standby),
    ));
    let token = client.cancel_token();
    let cancel = move || -> BoxFuture<'static, ()> {
        let token = token.clone();
        let tls = tls.clone();
        let peer = dialled.peer.clone();
        Box::pin(async move {
            if let Ok(other) = Dialled::to(peer, &Config::new()).await {
                drop(token.cancel_query_raw(other.socket, tls).await);
            }
        })
    };
    let process = pooler::announced_process(&client).await;
    Ok(Login {
        client: Arc::new(client),
        notifications,
        process,
        cancel: Arc::new(cancel),
        missed_standby,
        encryption: "none",
        resetter: dialled.resetter,
    })
}

/// Sends and receives until the connection ends.
async fn drive<S, T>(
    mut connection: tokio_postgres::Connection<S, T>,
    (listener, notifications): (Listener, Sender<Result<Bytes, PostgresError>>),
    missed_standby: Arc<AtomicBool>,
) where
    S: AsyncRead + AsyncWrite + Unpin,
    T: AsyncRead + AsyncWrite + Unpin,
{
    let report = |what| {
        let _ = notifications.send(what);
        listener.change_notifier.notify();
    };
    let error = loop {
        match poll_fn(|cx| connection.poll_message(cx)).await {
            Some(Ok(AsyncMessage::Notification(notification))) => {
                let key = listener.awaited.concerned(notification.payload());
                key.into_iter().for_each(|key| report(Ok(key)));
            }
            // The warning has no code of its own, and its text may be translated.
            Some(Ok(AsyncMessage::Notice(notice)))
                if notice.routine() == Some("SyncRepWaitForLSN") =>
            {
                missed_standby.store(true, Ordering::Relaxed);
            }
            Some(Ok(_)) => {}
            Some(Err(error)) => break error::of(&error),
            None => break error::closed(),
        }
    };
    // Close the connection first, so that `Client::is_closed` returns `true` when the client is
    // notified.
    drop(connection);
    report(Err(error));
}
