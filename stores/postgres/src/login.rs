//! Logs in to one host, with TLS if possible, and keeps the connection running.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};

use futures_util::future::BoxFuture;
use tenure_client::engine::{Bytes, ChangeNotifier};
use tenure_client::{DatabaseUrl, StoreFault};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_postgres::config::SslMode;
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect};
use tokio_postgres::{AsyncMessage, Client, Config, Error, NoTls, Socket};

use crate::address::Host;
use crate::error::{self, PostgresError};
use crate::waiting_requests::Awaited;
use crate::{password_file, pooler};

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
    /// The id of the server process for this client, as the server announced it when the client connected.
    pub(crate) process: Option<i32>,
    /// Asks the server, over another connection, to cancel the running statement.
    pub(crate) cancel: Arc<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>,
    /// Whether the server has ended a commit without the confirmation of its synchronous standby.
    pub(crate) missed_standby: Arc<AtomicBool>,
    /// `tls`, `none` or `socket`.
    pub(crate) encryption: &'static str,
}

impl Login {
    pub(crate) async fn open(
        url: &DatabaseUrl,
        host: &Host,
        listener: &Listener,
    ) -> Result<Login, PostgresError> {
        let (mut config, file) = (host.config.clone(), url.setting("passfile"));
        let uses_file = config.get_password().is_none();
        if uses_file {
            if let Some(password) = password_file::password(file, host) {
                config.password(password);
            }
        }
        let login = Login::open_with(config, url, host, listener).await;
        login.map_err(|mut error| {
            if uses_file && error.fault == StoreFault::Denied {
                if let Some(about_file) = password_file::explain(file, host) {
                    error.text = format!("{about_file}; {}", error.text);
                }
            }
            error
        })
    }

    async fn open_with(
        mut config: Config,
        #[cfg_attr(not(feature = "tls"), allow(unused_variables))] url: &DatabaseUrl,
        host: &Host,
        listener: &Listener,
    ) -> Result<Login, PostgresError> {
        #[cfg(feature = "tls")]
        if config.get_ssl_mode() != SslMode::Disable {
            match crate::tls::Connector::new(url, &host.name) {
                Ok(tls) => return Login::open_with_tls(config, tls, listener).await,
                // The URL asks for no TLS, so a wrong file in PGSSLCERT must not stop it.
                Err(_) if config.get_ssl_mode() == SslMode::Prefer => {}
                Err(error) => return Err(error.into()),
            }
        }
        let encryption = if host.is_socket() { "socket" } else { "none" };
        let login = connect(config.ssl_mode(SslMode::Disable), NoTls, listener).await;
        let login = login.map_err(|error| error::of(&error))?;
        Ok(Login {
            encryption,
            ..login
        })
    }

    #[cfg(feature = "tls")]
    async fn open_with_tls(
        mut config: Config,
        tls: crate::tls::Connector,
        listener: &Listener,
    ) -> Result<Login, PostgresError> {
        use tokio_postgres::error::SqlState;

        let error = match connect(&config, tls.clone(), listener).await {
            Ok(login) if tls.was_used() => {
                return Ok(Login {
                    encryption: "tls",
                    ..login
                });
            }
            Ok(login) => return Ok(login),
            Err(error) => error,
        };
        // As psql does, try without TLS if the handshake has failed, or if pg_hba.conf has no entry for TLS.
        let is_rejected =
            |error: &Error| error.code() == Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION);
        let is_refused_for_tls = is_rejected(&error) || error.to_string() == error::HANDSHAKE;
        if config.get_ssl_mode() == SslMode::Prefer && tls.was_used() && is_refused_for_tls {
            match connect(config.ssl_mode(SslMode::Disable), NoTls, listener).await {
                Err(second) if is_rejected(&second) => {}
                login => return login.map_err(|error| error::of(&error)),
            }
        }
        Err(tls
            .explain(&error)
            .map_or_else(|| error::of(&error), Into::into))
    }
}

async fn connect<T>(config: &Config, tls: T, listener: &Listener) -> Result<Login, Error>
where
    T: MakeTlsConnect<Socket, Stream: Send + 'static> + Clone + Send + Sync + 'static,
    T::TlsConnect: TlsConnect<Socket, Future: Send> + Send,
{
    let (client, connection) = config.connect(tls.clone()).await?;
    let (sender, notifications) = mpsc::channel();
    let missed_standby = Arc::default();
    tokio::spawn(drive(
        connection,
        (listener.clone(), sender),
        Arc::clone(&missed_standby),
    ));
    let token = client.cancel_token();
    let cancel = move || -> BoxFuture<'static, ()> {
        let (token, tls) = (token.clone(), tls.clone());
        Box::pin(async move { drop(token.cancel_query(tls).await) })
    };
    let process = pooler::announced_process(&client).await;
    Ok(Login {
        client: Arc::new(client),
        notifications,
        process,
        cancel: Arc::new(cancel),
        missed_standby,
        encryption: "none",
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
    // Close the connection first, so that `Client::is_closed` returns `true` when the client is notified.
    drop(connection);
    report(Err(error));
}
