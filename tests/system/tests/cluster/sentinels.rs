//! The client follows the sentinels.

use std::assert_matches;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use tenure_client::Error;
use tenure_support::Folder;
use tenure_support::assert_in_time;
use tenure_support::servers::redis::Setup;
use tenure_support::{
    Authority, Failure, Sentinels, Server, ServerVersion, eventually, wait_until,
};

use crate::{
    MINUTE, Outcome, acquire, connect, has_lock, renewed_often, start_client, wait_for_copy,
};

// https://github.com/redis/rueidis/pull/1016
// https://github.com/redis/go-redis/issues/889
#[test]
fn lock_survives_two_failovers_and_the_end_of_all_sentinels() -> Outcome {
    let setup = Sentinels::setup(ServerVersion::Redis86).down_after(Duration::from_secs(1));
    // Without sentinels, a write counts only if a replica confirms it. So one must be left.
    let mut all = setup.replicas(3).start()?;
    let client = connect(&all.url(), "me")?;
    let lock = acquire(&client, "kept", renewed_often())?;
    for replica in &all.servers()[1..] {
        wait_for_copy(replica, "kept")?;
    }
    all.kill_sentinel(0);
    let mut primary = 0;
    for name in ["first", "second"] {
        all.kill(primary);
        primary = all.wait_for_other_primary(primary)?;
        let _lock = acquire(&client, name, renewed_often())?;
        assert!(has_lock(&all.servers()[primary], name)?);
        all.wait_until_settled(primary)?;
    }
    all.kill_sentinel(1);
    all.kill_sentinel(2);
    let mut server = all.servers()[primary].client()?;
    server.ok(&["CLIENT", "KILL", "TYPE", "normal"])?;
    client.release(acquire(&client, "third", renewed_often())?)?;
    client.release(lock)
}

// https://github.com/redis/redis/issues/6062
#[test]
fn both_connections_leave_an_old_primary_that_still_accepts_writes() -> Outcome {
    let all = Sentinels::start(ServerVersion::Redis86)?;
    let client = start_client(&all.url(), |config| config.client_name("tested"))?;
    let replicated = renewed_often().replicas(1, Duration::from_secs(1));
    let locks = [
        acquire(&client, "plain", renewed_often())?,
        acquire(&client, "replicated", replicated)?,
    ];
    for replica in &all.servers()[1..] {
        wait_for_copy(replica, "replicated")?;
    }
    let mut old = all.servers()[0].client()?;
    let mut connections = || -> Result<usize, Failure> {
        let clients = old.ok(&["CLIENT", "LIST"])?.text();
        Ok(clients.matches("name=tested").count())
    };
    assert_eq!(connections()?, 2);
    let new = all.fail_over()?;
    let start = Instant::now();
    let has_left = || connections().is_ok_and(|count| count == 0);
    assert_in_time!(eventually(Duration::from_secs(2), has_left));
    println!("left {:.1?} after the first sentinel knew", start.elapsed());
    assert!(old.info("replication")?.contains("role:master"));
    for (lock, name) in locks.into_iter().zip(["plain", "replicated"]) {
        client.release(lock)?;
        assert!(!has_lock(&all.servers()[new], name)?);
        assert!(has_lock(&all.servers()[0], name)?);
    }
    Ok(())
}

/// Returns the setup of a sentinel that watches `primary`, with further lines in its configuration.
fn sentinel_of(primary: &Server, lines: &str) -> Setup {
    let settings = format!(
        "sentinel monitor locks 127.0.0.1 {} 1\n{lines}",
        primary.port()
    );
    let setup = Server::setup(primary.kind()).sentinel();
    setup.file("sentinel.conf", &settings)
}

#[test]
fn holder_leaves_its_primary_after_the_epochs_start_again() -> Outcome {
    let start = || Server::start(ServerVersion::Redis86, &[]);
    let (old, new) = (start()?, start()?);
    let sentinel = sentinel_of(&old, "sentinel config-epoch locks 5\n").start()?;
    let client = connect(&format!("redis+sentinel://{}/locks", sentinel.addr()), "me")?;
    let lock = acquire(&client, "job", renewed_often())?;
    let (mut admin, port) = (sentinel.client()?, new.port().to_string());
    admin.ok(&["SENTINEL", "REMOVE", "locks"])?;
    admin.ok(&["SENTINEL", "MONITOR", "locks", "127.0.0.1", &port, "1"])?;
    wait_until("the loss of a lock that the new primary lacks", || {
        !lock.is_held()
    });
    let _lock = acquire(&client, "next", renewed_often())?;
    assert!(has_lock(&new, "next")?);
    Ok(())
}

fn has_seen_wrong_login(server: &Server, password: Option<&str>) -> Result<bool, Failure> {
    let mut client = server.client()?;
    if let Some(password) = password {
        client.ok(&["AUTH", password])?;
    }
    Ok(!client.ok(&["ACL", "LOG"])?.parts().is_empty())
}

// https://github.com/redisson/redisson/issues/2621
#[test]
fn each_password_goes_only_where_it_belongs() -> Outcome {
    let primary = Server::start(ServerVersion::Valkey91, &[])?;
    let mut admin = primary.client()?;
    admin.ok(&["ACL", "SETUSER", "app", "on", ">for-data", "~*", "+@all"])?;
    admin.config_set("requirepass", "for-admin")?;
    let login = "sentinel auth-pass locks for-admin\n";
    let open = sentinel_of(&primary, login).start()?;
    let guarded = sentinel_of(&primary, &format!("{login}requirepass for-sentinel\n")).start()?;
    let url = |sentinel: &Server, query| {
        let address = sentinel.addr();
        format!("redis+sentinel://app:for-data@{address}/locks/1{query}")
    };
    admin.ok(&["SELECT", "1"])?;
    for url in [
        url(&open, ""),
        url(&guarded, "?sentinel_password=for-sentinel"),
    ] {
        let client = connect(&url, "me")?;
        let lock = client.hold("job", MINUTE)?;
        assert_eq!(admin.keys()?, ["lock:job"]);
        client.release(lock)?;
    }
    let client = start_client(&url(&guarded, ""), |config| config)?;
    let refused = client.wait(client.locks().ready())?;
    assert_matches!(refused, Err(Error::Denied(_)));
    assert!(!has_seen_wrong_login(&open, None)?);
    assert!(!has_seen_wrong_login(&guarded, Some("for-sentinel"))?);
    assert!(!has_seen_wrong_login(&primary, Some("for-admin"))?);
    Ok(())
}

#[test]
fn tls_covers_the_sentinel_and_the_primary() -> Outcome {
    let (authority, folder) = (Authority::new()?, Folder::new()?);
    let certificate = authority.server(&["localhost"])?;
    let with_tls = |setup: Setup| setup.tls(&certificate, &authority, "no").start();
    let primary = with_tls(Server::setup(ServerVersion::Redis86))?;
    let sentinel = with_tls(sentinel_of(&primary, "tls-replication yes\n"))?;
    let (port, ca) = (sentinel.port(), authority.write(folder.path(), "ca.pem")?);
    let url = format!(
        "rediss+sentinel://localhost:{port}/locks?ca={}",
        ca.display()
    );
    let client = connect(&url, "me")?;
    let lock = client.hold("job", MINUTE)?;
    assert!(has_lock(&primary, "job")?);
    drop(lock);
    wait_until("the release", || Ok(!has_lock(&primary, "job")?));
    Ok(())
}

#[test]
fn unknown_name_of_a_primary_is_an_error_that_says_so() -> Outcome {
    let primary = Server::start(ServerVersion::Redis70, &[])?;
    let sentinel = sentinel_of(&primary, "").start()?;
    let url = format!("redis+sentinel://{}/misspelt", sentinel.addr());
    let client = start_client(&url, |config| config)?;
    let refused = client.wait(client.locks().acquire("job"))?;
    let error = refused.err().ok_or("it was granted")?;
    assert!(error.to_string().contains("name"), "{error}");
    Ok(())
}

/// The server serves its replica on another thread, and sees its answer only when it is woken.
#[test]
fn quiet_primary_with_io_threads_gets_most_locks_confirmed() -> Outcome {
    let setup = Sentinels::setup(ServerVersion::Redis86).replicas(1);
    let all = setup.arguments(&["--io-threads", "2"]).start()?;
    let client = connect(&all.url(), "me")?;
    let mut counts = BTreeSet::new();
    for _ in 0..30 {
        client.release(client.hold("job", MINUTE)?)?;
        counts.insert(all.servers()[0].client()?.calls("wait")?);
        // The server must be idle.
        std::thread::sleep(Duration::from_millis(160));
    }
    // A client that takes its replica for dead waits for about one lock in six.
    assert_in_time!(counts.len() >= 24, "{counts:?}");
    Ok(())
}

#[test]
fn store_info_shows_the_found_sentinels_and_a_refused_subscription() -> Outcome {
    let all = Sentinels::start(ServerVersion::Redis86)?;
    let [named, other] = [0, 1].map(|at| &all.sentinels()[at]);
    let rights = [
        "ACL",
        "SETUSER",
        "default",
        "resetchannels",
        "&+switch-master",
        "&__sentinel__:hello",
    ];
    other.client()?.ok(&rights)?;
    let client = connect(&format!("redis+sentinel://{}/locks", named.addr()), "me")?;
    wait_until("the refusal of the other sentinel", || {
        let info = client.wait(client.locks().store_info())??;
        let has = |name: &str, it: &Server| info.fact(&format!("{name} {}", it.addr())).is_some();
        assert!(!has("not subscribed to", named));
        Ok(has("found sentinel", other) && has("not subscribed to", other))
    });
    Ok(())
}
