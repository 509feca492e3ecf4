//! Tests of TLS on every server: locks work as without TLS, and errors explain what is wrong.

use std::assert_matches;
use std::fs;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use smol::io::{AsyncRead, AsyncWrite};
use tenure_client::{Cause, Config, Error, LockOptions, Lost, Tls};
use tenure_support::assert_in_time;
use tenure_support::{Attempted, Folder};
use tenure_support::{
    Authority, CertifiedKey, Cut, Failure, Observed, Proxy, Recorder, Server, ServerVersion, Side,
    TestClient, eventually, has_ipv6, key_of,
};

type Outcome = Result<(), Failure>;

const NAME: &str = "orders";
const MINUTE: Duration = Duration::from_mins(1);
const HOUR: Duration = Duration::from_hours(1);
const SOON: Duration = Duration::from_secs(20);
const NAMES: &[&str] = &["127.0.0.1", "db.test"];

/// A certificate authority, and a folder with the files for clients.
struct TlsSetup {
    authority: Authority,
    folder: Folder,
}

impl TlsSetup {
    fn new() -> Result<TlsSetup, Failure> {
        let tls = TlsSetup {
            authority: Authority::new()?,
            folder: Folder::new()?,
        };
        tls.authority.write(tls.folder.path(), "ca.pem")?;
        Ok(tls)
    }

    fn server(
        &self,
        kind: ServerVersion,
        pair: &CertifiedKey,
        client_auth: &str,
    ) -> Result<Server, Failure> {
        let setup = Server::setup(kind);
        setup.tls(pair, &self.authority, client_auth).start()
    }

    /// Starts a server that has a valid certificate and requires none from clients.
    fn valid_server(&self, kind: ServerVersion) -> Result<Server, Failure> {
        self.server(kind, &self.authority.server(NAMES)?, "no")
    }

    fn url(&self, port: u16) -> String {
        let ca = self.folder.path().join("ca.pem");
        format!("rediss://127.0.0.1:{port}/?ca={}", ca.display())
    }
}

/// The options of a lock that is renewed often, and that a stall of the machine does not end.
fn often_renewed() -> LockOptions {
    LockOptions::new()
        .lease(HOUR)
        .renew_every(Duration::from_millis(400))
}

fn wait_for_renewals(events: &Recorder) -> Outcome {
    events.wait_for_more(3, SOON, |event| matches!(event, Observed::Renewed(_)))
}

fn connect_error(url: &str) -> Result<Error, Failure> {
    let tenure = TestClient::start(url, |config| config)?;
    match tenure.wait(tenure.locks().ready())? {
        Ok(()) => Err(format!("unexpectedly connected to {url}").into()),
        Err(error) => Ok(error),
    }
}

/// Checks that connecting fails with an error that contains `expected` and is not retryable.
fn assert_refused(url: &str, expected: &str) -> Outcome {
    let error = connect_error(url)?;
    let shown = error.to_string();
    assert!(shown.contains(expected), "{shown}");
    assert!(shown.contains("cannot connect to "), "{shown}");
    assert_matches!(error, Error::Misconfigured(_));
    assert!(!error.is_retryable());
    // A request without a time limit must fail too.
    let tenure = TestClient::start(url, |config| config)?;
    let result = tenure.wait(tenure.locks().acquire(NAME))?;
    assert_matches!(result, Err(Error::Misconfigured(_)));
    Ok(())
}

/// Acquires and releases a lock.
fn assert_works(url: &str) -> Outcome {
    let tenure = TestClient::connect(url, "me")?;
    tenure.release(tenure.hold(NAME, MINUTE)?)
}

/// Checks renewals, a refusal, a release and a loss.
fn check_life_cycle(server: &Server, url: &str) -> Outcome {
    let mut client = server.client()?;
    let tenure = TestClient::connect(url, "me")?;
    let other = TestClient::connect(url, "another")?;
    let lock = tenure.wait(tenure.locks().lock(NAME).options(often_renewed()).acquire())??;
    wait_for_renewals(tenure.events())?;
    let attempt = other.wait(other.locks().try_acquire(NAME))?;
    let holder = attempt.holder().ok_or("granted twice")?;
    assert_eq!(holder.label.as_deref(), Some("me"));
    let waiting = other.spawn(other.locks().lock(NAME).options(often_renewed()).acquire());
    tenure.release(lock)?;
    let lock = other.wait(waiting)???;
    client.del(&key_of(NAME))?;
    let lost = other.lost(&lock, SOON)?;
    assert_eq!(lost.cause, Cause::Gone);
    Ok(())
}

#[test]
fn locks_work_over_tls() -> Outcome {
    let tls = TlsSetup::new()?;
    for kind in ServerVersion::selected() {
        let server = tls.valid_server(kind)?;
        check_life_cycle(&server, &tls.url(server.port()))?;
        // Also test `valkeys://`, with a user, a database and a server name.
        server
            .client()?
            .ok(&["ACL", "SETUSER", "a@b", "on", ">p/w", "~*", "+@all"])?;
        let ca = tls.folder.path().join("ca.pem");
        let url = format!(
            "valkeys://a%40b:p%2Fw@localhost:{}/3?server_name=db.test&ca={}",
            server.port(),
            ca.display()
        );
        let tenure = TestClient::connect(&url, "me")?;
        let lock = tenure.hold(NAME, MINUTE)?;
        let mut client = server.client()?;
        client.ok(&["SELECT", "3"])?;
        assert!(client.exists(&key_of(NAME))?);
        tenure.release(lock)?;
    }
    Ok(())
}

#[test]
fn tls_over_ipv6() -> Outcome {
    if !has_ipv6() {
        return Ok(());
    }
    let tls = TlsSetup::new()?;
    let pair = tls.authority.server(&["::1"])?;
    for kind in ServerVersion::selected() {
        let setup = Server::setup(kind).arguments(&["--bind", "127.0.0.1", "::1"]);
        let server = setup.tls(&pair, &tls.authority, "no").start()?;
        assert_works(&tls.url(server.port()).replace("127.0.0.1", "[::1]"))?;
    }
    Ok(())
}

#[test]
fn error_explains_what_is_wrong_with_a_certificate() -> Outcome {
    let tls = TlsSetup::new()?;
    let other_authorities = [Authority::new()?, Authority::named("another authority")?];
    for kind in ServerVersion::selected() {
        for authority in &other_authorities {
            let unknown = tls.server(kind, &authority.server(NAMES)?, "no")?;
            assert_refused(
                &tls.url(unknown.port()),
                "not signed by a trusted authority",
            )?;
        }
        let expired = tls.server(kind, &tls.authority.expired(NAMES)?, "no")?;
        assert_refused(&tls.url(expired.port()), "has expired")?;
        let nameless = tls.server(kind, &tls.authority.server(&[])?, "no")?;
        assert_refused(&tls.url(nameless.port()), "no name at all")?;
        let other = tls.server(kind, &tls.authority.server(&["db.test"])?, "no")?;
        let url = tls.url(other.port());
        assert_refused(
            &url,
            "not valid for 127.0.0.1; set server_name to a name in the certificate: db.test",
        )?;
        assert_refused(
            &format!("{url}&server_name=db2.test"),
            "not valid for db2.test",
        )?;
        assert_works(&format!("{url}&server_name=db.test"))?;
        // The system does not know the authority.
        let url = format!("rediss://127.0.0.1:{}", other.port());
        assert_refused(&url, "not signed by a trusted authority")?;
    }
    Ok(())
}

#[test]
fn client_certificate_is_sent_if_the_server_requires_it() -> Outcome {
    let tls = TlsSetup::new()?;
    let other_authorities = [Authority::new()?, Authority::named("another authority")?];
    let folder = tls.folder.path();
    let query = |pair: &CertifiedKey, name: &str| -> Result<String, Failure> {
        let (cert, key) = pair.write(folder, name)?;
        Ok(format!("&cert={}&key={}", cert.display(), key.display()))
    };
    let trusted = query(&tls.authority.client()?, "mine")?;
    let untrusted = [
        query(&other_authorities[0].client()?, "strange")?,
        query(&other_authorities[1].client()?, "stranger")?,
    ];
    for kind in ServerVersion::selected() {
        let server = tls.server(kind, &tls.authority.server(NAMES)?, "yes")?;
        let url = tls.url(server.port());
        assert_works(&format!("{url}{trusted}"))?;
        assert_refused(&url, "requires a client certificate")?;
        for untrusted in &untrusted {
            assert_refused(
                &format!("{url}{untrusted}"),
                "rejected the client certificate",
            )?;
        }
        // With TLS 1.2, the server refuses the client at a different point of the handshake.
        let setup = Server::setup(kind).arguments(&["--tls-protocols", "TLSv1.2"]);
        let pair = tls.authority.server(NAMES)?;
        let server = setup.tls(&pair, &tls.authority, "yes").start()?;
        let url = tls.url(server.port());
        assert_works(&format!("{url}{trusted}"))?;
        assert_refused(&url, "client certificate")?;
    }
    Ok(())
}

#[test]
fn tls_on_only_one_side_is_reported() -> Outcome {
    let tls = TlsSetup::new()?;
    for kind in ServerVersion::selected() {
        let server = tls.valid_server(kind)?;
        let error = connect_error(&format!("redis://127.0.0.1:{}", server.port()))?;
        assert_matches!(error, Error::Protocol(_) | Error::Unavailable(_));
        // A server without TLS either waits for the end of a line, or replies with an error.
        let server = Server::start(kind, &[])?;
        let url = format!("{}&connect_timeout=300ms", tls.url(server.port()));
        let error = connect_error(&url)?;
        assert!(
            error.to_string().contains("TLS") || matches!(error, Error::Unavailable(_)),
            "{error}"
        );
    }
    Ok(())
}

#[test]
fn unusable_tls_files_are_refused_before_connecting() -> Outcome {
    let tls = TlsSetup::new()?;
    let folder = tls.folder.path();
    let trusted = tls.authority.client()?;
    let (cert, key) = trusted.write(folder, "mine")?;
    let (_, other) = tls.authority.client()?.write(folder, "other")?;
    let junk = folder.join("junk");
    fs::write(
        &junk,
        "-----BEGIN hunter2\nhunter2\n-----BEGIN PRIVATE KEY-----\nhunter2!\n",
    )?;
    let base = "rediss://127.0.0.1:1/";
    for (query, expected) in [
        (
            format!("ca={}", folder.join("none").display()),
            "cannot be read",
        ),
        (format!("ca={}", junk.display()), "no certificate in PEM"),
        (
            format!("cert={}&key={}", junk.display(), key.display()),
            "no certificate in PEM",
        ),
        (
            format!("cert={}&key={}", cert.display(), junk.display()),
            "no unencrypted private key in PEM",
        ),
        (
            format!("cert={}&key={}", cert.display(), cert.display()),
            "no unencrypted private key in PEM",
        ),
        (
            format!("cert={}&key={}", cert.display(), other.display()),
            "does not belong to the first certificate",
        ),
        ("server_name=a%20b".to_owned(), "server name"),
    ] {
        let error = TestClient::start(&format!("{base}?{query}"), |config| config).unwrap_err();
        let shown = format!("{error} {error:?}");
        assert!(shown.contains(expected), "{query}: {shown}");
        assert!(!shown.contains("hunter2"), "{shown}");
        assert!(!shown.contains(&trusted.key[30..60]));
    }
    let over_unix = TestClient::start("redis+unix:///tmp/none", |config| config.tls(Tls::new()));
    let shown = over_unix.unwrap_err().to_string();
    assert!(shown.contains("needs server_name"), "{shown}");
    Ok(())
}

#[test]
fn renewed_certificates_are_used_without_a_new_client() -> Outcome {
    let tls = TlsSetup::new()?;
    for kind in ServerVersion::selected() {
        let mut server = tls.server(kind, &tls.authority.expired(NAMES)?, "no")?;
        let tenure = TestClient::start(&tls.url(server.port()), |config| config)?;
        let first = tenure.wait(tenure.locks().ready())?;
        assert_matches!(first, Err(Error::Misconfigured(_)));
        // Replace first the server's certificate, and then the authority.
        let fresh = tls.authority.server(NAMES)?;
        fresh.write(server.folder(), "server")?;
        server.rerun(&[])?;
        assert_in_time!(eventually(SOON, || matches!(
            tenure.wait(tenure.locks().ready()),
            Ok(Ok(()))
        )));
        let lock = tenure.hold(NAME, MINUTE)?;
        let authority = Authority::new()?;
        authority.server(NAMES)?.write(server.folder(), "server")?;
        authority.write(tls.folder.path(), "ca.pem")?;
        let is_connected = |event: &Observed| matches!(event, Observed::Connected);
        let connections = tenure.events().count(is_connected);
        server.rerun(&[])?;
        tenure
            .events()
            .wait_for(connections + 1, SOON, is_connected)?;
        // The restart has lost the key.
        assert_eq!(tenure.lost(&lock, SOON)?.cause, Cause::Gone);
        tls.authority.write(tls.folder.path(), "ca.pem")?;
    }
    Ok(())
}

#[test]
fn tls_connections_recover_from_network_faults() -> Outcome {
    let tls = TlsSetup::new()?;
    for kind in ServerVersion::selected() {
        let server = tls.valid_server(kind)?;
        let proxy = Proxy::start(server.addr())?;
        let url = tls.url(proxy.port());
        let tenure = TestClient::connect(&url, "me")?;
        // Bytes arrive one at a time.
        proxy.trickle(Side::ToServer, true);
        proxy.trickle(Side::ToClient, true);
        let lock = tenure.hold("slow", MINUTE)?;
        tenure.wait(lock.renew_now())??;
        tenure.release(lock)?;
        proxy.trickle(Side::ToServer, false);
        proxy.trickle(Side::ToClient, false);
        let lock = tenure.wait(tenure.locks().lock(NAME).options(often_renewed()).acquire())??;
        let renewed = |event: &Observed| matches!(event, Observed::Renewed(_));
        for how in [Cut::Fin, Cut::Reset] {
            proxy.cut(how);
            tenure.events().wait_for_more(2, SOON, renewed)?;
        }
        assert!(lock.is_held());
        tenure.release(lock)?;
        // The holder gives up soon, and then has nearly an hour to stop its work.
        let options = often_renewed().give_up_after(Duration::from_secs(2));
        let lock = tenure.wait(tenure.locks().lock(NAME).options(options).acquire())??;
        // The connect timeout includes the TLS handshake.
        proxy.discard(Side::ToClient, true);
        let error = connect_error(&format!("{url}&connect_timeout=200ms"))?;
        assert_matches!(error, Error::Unavailable(_));
        let lost = tenure.lost(&lock, SOON)?;
        assert_matches!(lost.cause, Cause::Expired { .. }, "{lost:?}");
        assert!(lock.stop_window(&lost) > HOUR / 2);
        proxy.discard(Side::ToClient, false);
        proxy.cut(Cut::Reset);
        drop(lock);
        tenure.release(tenure.wait(tenure.locks().acquire(NAME))??)?;
    }
    Ok(())
}

#[test]
fn a_thousand_requests_complete_after_a_frozen_server_resumes() -> Outcome {
    let tls = TlsSetup::new()?;
    for kind in ServerVersion::selected() {
        let server = tls.valid_server(kind)?;
        let tenure = TestClient::connect(&tls.url(server.port()), "me")?;
        server.freeze(true);
        // With these long names, the commands do not fit into the socket buffers.
        let name = |i: usize| format!("{i:01000}");
        let requests: Vec<_> = (0..1000)
            .map(|i| tenure.spawn(tenure.locks().lock(name(i)).lease(MINUTE).acquire()))
            .collect();
        std::thread::sleep(Duration::from_millis(200));
        server.freeze(false);
        let mut locks = Vec::new();
        for request in requests {
            locks.push(tenure.wait(request)???);
        }
        assert_eq!(server.client()?.keys()?.len(), 1000);
        for lock in locks {
            tenure.release(lock)?;
        }
        assert!(server.client()?.keys()?.is_empty());
        let connections = tenure
            .events()
            .count(|event| matches!(event, Observed::Connected));
        assert_eq!(connections, 1, "the client has reconnected");
    }
    Ok(())
}

#[test]
fn tls_works_over_a_custom_transport() -> Outcome {
    let tls = TlsSetup::new()?;
    for kind in ServerVersion::selected() {
        let server = tls.valid_server(kind)?;
        let events = Arc::new(Recorder::default());
        let config =
            Config::from_url(&tls.url(server.port()))?.observe(Arc::<Recorder>::clone(&events));
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        runtime.block_on(async {
            let locks = tenure_tokio::connect_over(&config, |endpoint| async move {
                tokio::net::TcpStream::connect(endpoint.to_string()).await
            })
            .await?;
            let lock = locks.lock(NAME).options(often_renewed()).acquire().await?;
            tokio::task::spawn_blocking(move || wait_for_renewals(&events)).await??;
            assert_in_time!(lock.release().await?.confirmed);
            locks.close().await;
            Ok::<(), Failure>(())
        })?;
    }
    Ok(())
}

#[test]
fn tls_works_over_a_custom_transport_on_smol() -> Outcome {
    let tls = TlsSetup::new()?;
    for kind in ServerVersion::selected() {
        let server = tls.valid_server(kind)?;
        let events = Arc::new(Recorder::default());
        let config =
            Config::from_url(&tls.url(server.port()))?.observe(Arc::<Recorder>::clone(&events));
        let address = server.addr();
        let client_runtime = tenure_smol::SmolRuntime::new().over(move |_| async move {
            Ok(ThrottledStream(
                smol::net::TcpStream::connect(address).await?,
                0,
            ))
        });
        let (locks, driver) = tenure_client::runtime::connect_with(client_runtime, &config)?;
        let driving = smol::spawn(driver);
        smol::block_on(async {
            locks.ready().await?;
            let lock = locks.lock(NAME).options(often_renewed()).acquire().await?;
            smol::unblock(move || wait_for_renewals(&events)).await?;
            assert_in_time!(lock.release().await?.confirmed);
            locks.close().await;
            driving.await;
            Ok::<(), Failure>(())
        })?;
    }
    Ok(())
}

/// A transport that accepts at most 50 bytes per write, and returns `Pending` for every second
/// write.
struct ThrottledStream(smol::net::TcpStream, usize);

impl AsyncRead for ThrottledStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_read(cx, bytes)
    }
}

impl AsyncWrite for ThrottledStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.1 += 1;
        if self.1 % 2 == 1 {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let length = bytes.len().min(50);
        Pin::new(&mut self.0).poll_write(cx, &bytes[..length])
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_close(cx)
    }
}

#[test]
fn threads_hold_locks_over_tls() -> Outcome {
    let tls = TlsSetup::new()?;
    for kind in ServerVersion::selected() {
        let server = tls.valid_server(kind)?;
        let mut client = server.client()?;
        let events = Arc::new(Recorder::default());
        let config = Config::from_url(&tls.url(server.port()))?
            .observe(Arc::<Recorder>::clone(&events))
            .label("threads");
        let locks = tenure_blocking::connect_config(&config)?;
        let lock = locks.request(NAME).options(often_renewed()).acquire()?;
        let token = client.get(&key_of(NAME))?;
        wait_for_renewals(&events)?;
        assert!(lock.is_held());
        assert_eq!(client.get(&key_of(NAME))?, token);
        assert_in_time!(lock.release()?.confirmed);
        // First one thread, which reads its own replies. Then many threads at once.
        for _ in 0..100 {
            assert_in_time!(locks.acquire(NAME)?.release()?.confirmed);
        }
        std::thread::scope(|scope| {
            let threads: Vec<_> = (0..8)
                .map(|i| {
                    let locks = locks.clone();
                    scope.spawn(move || -> Result<(), Error> {
                        for _ in 0..25 {
                            locks.acquire(format!("{i}"))?.release()?;
                        }
                        Ok(())
                    })
                })
                .collect();
            threads
                .into_iter()
                .try_for_each(|thread| thread.join().expect("it does not panic"))
        })?;
        let lock = locks.request(NAME).options(often_renewed()).acquire()?;
        client.del(&key_of(NAME))?;
        assert!(eventually(SOON, || !lock.is_held()));
        assert_matches!(
            lock.check(),
            Err(Error::Lost(Lost {
                cause: Cause::Gone,
                ..
            }))
        );
        drop(lock);
        locks.close();
    }
    Ok(())
}

#[test]
fn smol_holds_locks_over_tls() -> Outcome {
    let tls = TlsSetup::new()?;
    for kind in ServerVersion::selected() {
        let server = tls.valid_server(kind)?;
        let mut client = server.client()?;
        let events = Arc::new(Recorder::default());
        let config = Config::from_url(&tls.url(server.port()))?
            .observe(Arc::<Recorder>::clone(&events))
            .label("smol");
        smol::block_on(async {
            let locks = tenure_smol::connect_config(&config).await?;
            let lock = locks.lock(NAME).options(often_renewed()).acquire().await?;
            let token = client.get(&key_of(NAME))?;
            smol::unblock(move || wait_for_renewals(&events)).await?;
            assert!(lock.is_held());
            assert_eq!(client.get(&key_of(NAME))?, token);
            assert_in_time!(lock.release().await?.confirmed);
            let lock = locks.lock(NAME).options(often_renewed()).acquire().await?;
            client.del(&key_of(NAME))?;
            assert_eq!(lock.lost().await.cause, Cause::Gone);
            drop(lock);
            locks.close().await;
            Ok::<(), Failure>(())
        })?;
    }
    Ok(())
}
