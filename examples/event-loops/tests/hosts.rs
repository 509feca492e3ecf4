//! Runs the step driver on the hosts of the examples, against real servers.

use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{io, vec};

use rustls::pki_types::{CertificateDer, pem::PemObject};
use rustls::{ClientConfig, RootCertStore, crypto::aws_lc_rs};
use tenure_core::config::{LeaseConfig, Wait};
use tenure_core::driver::{Driver, Host, Step};
use tenure_core::leases::{EventKind, LeaseId, Options};
use tenure_core::names::Names;
use tenure_core::redis::{ConnectionEvent, RedisConfig};
use tenure_core::replicas::Replicas;
use tenure_event_loops::{TcpHost, TlsHost};
use tenure_support::wait::LONG;
use tenure_support::{Authority, Failure, Proxy, Server, ServerVersion, assert_in_time};

type Outcome<T = ()> = Result<T, Failure>;

const REPLICATED: Options = Options {
    replicas: Some(Replicas {
        count: 1,
        within_ms: 2_000,
        on_disk: false,
    }),
    ..Options::NONE
};

fn version() -> Outcome<ServerVersion> {
    Ok(ServerVersion::selected().pop().ok_or("no server")?)
}

fn config() -> Outcome<RedisConfig> {
    Ok(RedisConfig::new(Names::new("lock:", "test")?))
}

fn tls_host(address: SocketAddr, authority: &Authority) -> Outcome<TlsHost> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(authority.pem().as_bytes())?)?;
    let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let name = "redis.test".try_into()?;
    Ok(TlsHost::new(TcpHost::new(address)?, config, name))
}

fn request(driver: &mut Driver<impl Host>, name: &str, options: Options) -> Outcome<LeaseId> {
    let lease = LeaseConfig::new(Duration::from_mins(1));
    Ok(driver.acquire(name, lease, Wait::Forever, options)?)
}

/// Takes steps until `is_last` accepts one. Returns the number of sleeps.
fn run<H: Host>(
    driver: &mut Driver<H>,
    tcp: fn(&mut H) -> &mut TcpHost,
    mut is_last: impl FnMut(Step) -> bool,
) -> Outcome<u32> {
    let began = Instant::now();
    let mut sleeps = 0;
    while began.elapsed() < LONG {
        match driver.step() {
            Step::Sleep(mut sleep) => {
                sleeps += 1;
                sleep.at_most = sleep.at_most.min(LONG);
                tcp(driver.host_mut()).sleep(sleep);
            }
            step => {
                if is_last(step) {
                    return Ok(sleeps);
                }
            }
        }
    }
    Err("the expected step has not come".into())
}

fn is_grant(step: Step) -> bool {
    matches!(step, Step::Lock(event) if matches!(event.kind, EventKind::Acquired { .. }))
}

#[test]
fn tls_host_takes_more_requests_than_its_buffer_holds() -> Outcome {
    let authority = Authority::new()?;
    let certificate = authority.server(&["redis.test"])?;
    let server = Server::setup(version()?).tls(&certificate, &authority, "no");
    let server = server.start()?;
    let mut driver = Driver::new(tls_host(server.addr(), &authority)?, config()?);
    for number in 0..2_000 {
        request(&mut driver, &number.to_string(), Options::NONE)?;
    }
    let mut grants = 0;
    let is_last = |step| {
        grants += u32::from(is_grant(step));
        grants == 2_000
    };
    run(&mut driver, |host| &mut host.tcp, is_last)?;
    assert_eq!(server.client()?.keys()?.len(), 2_000);
    Ok(())
}

#[test]
fn tls_host_sleeps_while_the_server_does_not_answer_its_handshake() -> Outcome {
    let silent = TcpListener::bind("127.0.0.1:0")?;
    let mut config = config()?;
    config.connect_timeout = Duration::from_millis(300);
    let host = tls_host(silent.local_addr()?, &Authority::new()?)?;
    let mut driver = Driver::new(host, config);
    let is_last = |step| matches!(step, Step::Connection(_));
    let sleeps = run(&mut driver, |host| &mut host.tcp, is_last)?;
    assert!(sleeps < 20, "{sleeps}");
    Ok(())
}

/// A name whose addresses a test can change.
#[derive(Clone)]
struct Name(Arc<Mutex<Vec<SocketAddr>>>);

impl ToSocketAddrs for Name {
    type Iter = vec::IntoIter<SocketAddr>;

    fn to_socket_addrs(&self) -> io::Result<Self::Iter> {
        Ok(self.0.lock().unwrap().clone().into_iter())
    }
}

#[test]
fn tcp_host_tries_each_address_and_follows_a_name_that_moves() -> Outcome {
    let old = Server::start(version()?, &[])?;
    let new = Server::start(version()?, &[])?;
    let closed = Proxy::start(old.addr())?;
    closed.refuse(true);
    let name = Name(Arc::new(Mutex::new(vec![closed.addr(), old.addr()])));
    let mut driver = Driver::new(TcpHost::new(name.clone())?, config()?);
    request(&mut driver, "a", Options::NONE)?;
    run(&mut driver, |host| host, is_grant)?;
    assert!(old.client()?.exists("lock:a")?);

    *name.0.lock().unwrap() = vec![new.addr()];
    drop(old);
    request(&mut driver, "b", Options::NONE)?;
    run(&mut driver, |host| host, is_grant)?;
    assert!(new.client()?.exists("lock:b")?);
    Ok(())
}

#[test]
fn requests_that_wait_for_a_missing_replica_cost_no_other_lock() -> Outcome {
    let server = Server::start(version()?, &[])?;
    let mut driver = Driver::new(TcpHost::new(server.addr())?, config()?);
    let is_up = |step| matches!(step, Step::Connection(ConnectionEvent::Up(_)));
    run(&mut driver, |host| host, is_up)?;
    let lease = LeaseConfig::new(Duration::from_secs(3));
    let plain = driver.acquire("plain", lease, Wait::Now, Options::NONE)?;
    for name in ["a", "b", "c", "d"] {
        request(&mut driver, name, REPLICATED)?;
    }
    let mut events = 0;
    let is_last = |step| {
        let Step::Lock(event) = step else {
            return false;
        };
        events += 1;
        assert_eq!(event.id, plain);
        events == 4 || matches!(event.kind, EventKind::Lost { .. })
    };
    run(&mut driver, |host| host, is_last)?;
    assert_in_time!(driver.is_held(plain));
    assert!(server.client()?.calls("wait")? > 1);
    Ok(())
}

#[test]
fn request_with_replicas_also_waits_after_a_restart() -> Outcome {
    let server = Server::start(version()?, &[])?;
    let lease = Duration::from_hours(1);
    let driver = Driver::new(TcpHost::new(server.addr())?, config()?);
    let mut driver = driver.with_wait_after_restart(lease);
    driver.acquire("a", LeaseConfig::new(lease), Wait::Now, REPLICATED)?;
    let is_last = |step| matches!(step, Step::Lock(_));
    run(&mut driver, |host| host, is_last)?;
    assert_eq!(server.client()?.calls("set")?, 0);
    Ok(())
}
