//! Drops each verb of a client at each poll. Its lock must then be free long before its lease ends,
//! and the other locks of the client must be kept.

use std::future::pending;

use tenure_client::{LockOptions, Locks};
use tenure_support::dropping::sweep;
use tenure_support::{Cluster, Failure, Sentinels, Server, ServerVersion};
use tokio::time::{sleep, timeout};

use super::*;

const HOUR: Duration = Duration::from_hours(1);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Verb {
    TryAcquire,
    Acquire,
    Fair,
    Shared,
    AcquireAll,
    Run,
    Once,
    Lead,
    ForceRelease,
}

/// Takes and releases the lock with this verb.
async fn call(verb: Verb, locks: &Locks, name: &str) -> Result<(), Failure> {
    let request = locks.lock(name);
    let work = async |held: tenure_client::Held| held.check();
    match verb {
        Verb::TryAcquire => match request.try_acquire().await {
            Err(Error::Taken { .. }) => {}
            lock => drop(lock?.release().await?),
        },
        Verb::Acquire => {
            let lock = request.fenced().acquire().await?;
            lock.renew_now().await?;
            // Only Redis and Valkey have these.
            if locks.capabilities().replicas {
                lock.fenced_write(lock.data_key("a")?, "").await?;
                lock.fenced_read(lock.data_key("a")?).await?;
            }
            lock.release().await?;
        }
        Verb::Fair => drop(request.fair().acquire().await?.release().await?),
        Verb::Shared => drop(request.limit(2).acquire().await?.release().await?),
        Verb::AcquireAll => {
            let names = [format!("!{name}"), name.to_owned()];
            locks.acquire_all(names).await?.release().await?;
        }
        Verb::Run => request.run_fallible(work).await?,
        Verb::Once => request.once(HOUR, work).await?.value,
        Verb::Lead => drop(request.lead(pending::<()>(), work).await?),
        Verb::ForceRelease => {
            locks.inspect(name).await?;
            // The server may still execute a dropped release, so no check takes this lock.
            locks.force_release("unused").await?;
        }
    }
    Ok(())
}

async fn check(verb: Verb, ours: &Locks, theirs: &Locks, name: &str) -> Result<(), Failure> {
    for name in [&format!("!{name}"), name] {
        theirs.lock(name).fair().acquire().await?.release().await?;
    }
    call(verb, ours, name).await
}

/// Each name begins with `tag`.
fn sweep_all_verbs(
    proxy: &Proxy,
    tag: &str,
    urls: [&str; 2],
    open: impl Fn(&Config) -> Result<Locks, Error>,
) {
    use Verb::*;

    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let defaults = LockOptions::new().lease(HOUR);
        let [ours, theirs] = urls.map(|url| {
            let config = Config::from_url(url)
                .unwrap()
                .reply_timeout(LONG)
                .connect_timeout(LONG);
            open(&config.defaults_for_locks(defaults.clone())).unwrap()
        });
        let neighbour = ours.acquire(format!("{tag}neighbour")).await.unwrap();

        for verb in [
            TryAcquire,
            Acquire,
            Fair,
            Shared,
            AcquireAll,
            Run,
            Once,
            Lead,
            ForceRelease,
        ] {
            for is_contended in [false, true] {
                sweep(proxy, (verb, is_contended), async |moment, name| {
                    let name = &format!("{tag}{name}");
                    let held = match is_contended {
                        true => Some(theirs.acquire(name).await.unwrap()),
                        false => None,
                    };
                    // The call may be dropped before or after this release. Both must pass.
                    let rival = async {
                        if let Some(held) = held {
                            sleep(Duration::from_millis(10)).await;
                            held.release().await.unwrap();
                        }
                    };
                    let ((), called) = tokio::join!(rival, moment.run(call(verb, &ours, name)));
                    called.transpose().unwrap();

                    let checked = timeout(LONG, check(verb, &ours, &theirs, name)).await;
                    assert_matches!(checked, Ok(Ok(())), "{name}: {checked:?}");
                    neighbour.renew_now().await.unwrap();
                })
                .await;
            }
        }
    });
}

#[test]
fn on_redis() {
    let server = Server::start(ServerVersion::Redis86, &[]).unwrap();
    let proxy = Proxy::start(server.addr()).unwrap();
    sweep_all_verbs(
        &proxy,
        "",
        [&proxy.url(), &server.url()],
        tenure_tokio::connect_lazily,
    );
}

#[test]
fn behind_sentinels_with_the_replica_away() {
    let setup = Sentinels::setup(ServerVersion::Redis86).replicas(1);
    let mut all = setup.with_proxies().start().unwrap();
    all.kill(1);
    let urls = [all.url(), all.servers()[0].url()];
    sweep_all_verbs(
        all.proxy(0),
        "",
        [&urls[0], &urls[1]],
        tenure_tokio::connect_lazily,
    );
}

#[test]
fn in_a_cluster_with_the_replica_away() {
    let setup = Cluster::setup(ServerVersion::Redis86).with_proxies();
    let cluster = setup.node_timeout(10 * LONG).start().unwrap();
    let mut tags = (0..).map(|number| format!("{{{number}}}"));
    let tag = tags.find(|tag| cluster.owner(tag).unwrap() == 0).unwrap();
    cluster.node(3).kill();
    let url = cluster.url();
    sweep_all_verbs(
        cluster.proxy(0),
        &tag,
        [&url, &url],
        tenure_tokio::connect_lazily,
    );
}

#[test]
fn on_postgres() {
    let database = InDatabase::on_own_server(Database::PostgreSql).unwrap();
    let (proxy, url) = start_proxy(&database.url());
    let open = |config: &Config| tenure_tokio::open_with(config, tenure_postgres::open);
    sweep_all_verbs(&proxy, "", [&url, &database.url()], open);
}
