//! Passwords that change, on a server, on a cluster and behind sentinels.

use std::assert_matches;
use std::future::{Future, pending};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tenure_client::{Config, ConnectionFault, Credentials, Error, Event, Lock, Locks, Observer};
use tenure_sim::{Client, ServerHandle, ServerModel, World};

use crate::routing::{AT_ONCE, CLUSTER, SENTINELS, Waiter, config, ms, on_cluster, secs};

const SERVER: &str = "redis://db";

#[derive(Clone, Copy, Debug, Default)]
enum Mood {
    #[default]
    Prompt,
    Slow(Duration),
    Hanging,
    Failing,
    Panicking,
}

#[derive(Default)]
struct State {
    password: String,
    valid_for: Option<Duration>,
    mood: Mood,
    calls: usize,
    faults: Vec<ConnectionFault>,
    disconnects: usize,
    longest_renewal_delay: Duration,
}

#[derive(Clone)]
struct Scene {
    world: World,
    url: &'static str,
    client: Client,
    servers: Vec<ServerHandle>,
    /// The server of the lock `n`.
    owner: ServerHandle,
    state: Arc<Mutex<State>>,
}

impl std::fmt::Debug for Scene {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} at {:?}", self.url, self.world.now())
    }
}

impl Observer for Scene {
    fn event(&self, event: &Event<'_>) {
        let mut state = self.state();
        match *event {
            Event::ConnectFailed { fault, .. } => state.faults.push(fault),
            Event::Disconnected(_) => state.disconnects += 1,
            Event::Renewed { delay, .. } => {
                state.longest_renewal_delay = state.longest_renewal_delay.max(delay);
            }
            _ => {}
        }
    }
}

impl Scene {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    fn with_provider(&self) -> Config {
        let scene = self.clone();
        config(self.url).credentials(move || {
            let scene = scene.clone();
            scene.state().calls += 1;
            let mood = scene.state().mood;
            async move {
                match mood {
                    Mood::Prompt => {}
                    Mood::Slow(time) => scene.world.sleep(time).await,
                    Mood::Hanging => pending().await,
                    Mood::Failing => return Err("the vault is sealed".into()),
                    Mood::Panicking => std::panic::resume_unwind(Box::new(())),
                }
                let state = scene.state();
                let credentials = Credentials::password(&state.password);
                Ok(state
                    .valid_for
                    .into_iter()
                    .fold(credentials, Credentials::valid_for))
            }
        })
    }

    fn with_password_in_url(&self) -> Config {
        config(&self.url.replace("://", "://:first@"))
    }

    async fn connect(&self, config: Config) -> Result<Locks, Error> {
        self.client
            .connect_config(&config.observe(self.clone()))
            .await
    }

    async fn hold(&self, config: Config) -> (Locks, Lock) {
        let locks = self.connect(config).await.unwrap();
        let lock = locks.acquire("n").await.unwrap();
        (locks, lock)
    }

    fn require(&self, password: &str) {
        self.servers.iter().for_each(|it| it.password(password));
    }

    fn provide(&self, password: &str) {
        password.clone_into(&mut self.state().password);
    }

    fn cut(&self) {
        self.servers.iter().for_each(|it| self.client.cut(it));
    }

    /// Returns the highest number of failed logins on any server.
    fn failures(&self) -> usize {
        let count = |server: &ServerHandle| {
            let commands = server.executed().into_iter();
            commands.filter(|it| it.reply.contains("WRONGPASS")).count()
        };
        self.servers.iter().map(count).max().unwrap()
    }

    fn has_accepted(&self, password: &str) -> bool {
        let mut commands = self.owner.executed().into_iter();
        commands.any(|it| it.command.contains(&password.into()) && !it.reply.contains("WRONGPASS"))
    }

    fn has_reported(&self, fault: ConnectionFault) -> bool {
        self.state().faults.contains(&fault)
    }
}

const CONFIGS: [fn(&Scene) -> Config; 2] = [Scene::with_provider, Scene::with_password_in_url];

fn everywhere<F: Future<Output = ()> + Send + 'static>(test: impl Fn(Scene) -> F) {
    for url in [SERVER, CLUSTER, SENTINELS] {
        on_cluster(|world, cluster| {
            let db = world.server("db", ServerModel::Redis7);
            let _ = ["s0", "s1", "s2"].map(|host| world.sentinel(host, "main", &db));
            let (servers, owner) = match url {
                CLUSTER => (cluster.nodes(), cluster.owner("lock:n")),
                _ => (vec![db.clone()], db),
            };
            let (client, state) = (world.client(), Arc::default());
            let scene = Scene {
                world,
                url,
                client,
                servers,
                owner,
                state,
            };
            scene.require("first");
            scene.provide("first");
            test(scene)
        });
    }
}

#[test]
fn holder_and_waiter_live_through_rotations_whichever_side_is_late() {
    everywhere(|it| async move {
        let (_locks, lock) = it.hold(it.with_provider()).await;
        let other = it.connect(it.with_provider()).await.unwrap();
        let waiter = Waiter::start(&it.world, other.lock("n"));
        for round in 0..20 {
            // Each renewal causes an attempt of the waiter, and a request fails if seven of its
            // attempts get no reply.
            it.world.sleep(ms(500)).await;
            let mut changes = [Scene::require, Scene::provide];
            changes.rotate_left(round % 2);
            for change in changes {
                change(&it, &format!("secret-{}", round % 3));
                it.cut();
                it.world.sleep(secs(2)).await;
            }
            assert!(
                lock.renew_now().await.is_ok() && waiter.take().is_none(),
                "{it:?}"
            );
        }
        lock.release().await.unwrap();
        it.world.sleep(secs(2)).await;
        assert_matches!(waiter.take(), Some(Ok(_)), "{it:?}");
    });
}

#[test]
fn refusal_is_temporary_for_a_while_and_the_login_is_repeated_every_two_seconds() {
    for config in CONFIGS {
        everywhere(|it| async move {
            let (locks, _lock) = it.hold(config(&it)).await;
            it.require("second");
            it.cut();
            it.world.sleep(secs(1)).await;
            assert!(it.has_reported(ConnectionFault::LoginRefused), "{it:?}");
            let waiter = Waiter::start(&it.world, locks.lock("other"));
            it.world.sleep(secs(290)).await;
            assert!(waiter.take().is_none(), "{it:?}");
            it.world.sleep(secs(60)).await;
            assert_matches!(waiter.take(), Some(Err(Error::Denied(_))), "{it:?}");
            let result = locks.try_acquire("other").await;
            assert_matches!(result, Err(Error::Denied(_)), "{it:?} {result:?}");
            assert!(
                (100..185).contains(&it.failures()),
                "{it:?} {}",
                it.failures()
            );
            it.require("first");
            it.world.sleep(secs(4)).await;
            assert!(locks.acquire("other").await.is_ok(), "{it:?}");
        });
    }
}

#[test]
fn changed_credentials_are_tried_at_once_after_a_long_refusal() {
    everywhere(|it| async move {
        let (locks, _lock) = it.hold(it.with_provider()).await;
        it.require("second");
        it.cut();
        it.world.sleep(secs(400)).await;
        assert!(it.state().calls < 420, "{it:?}");
        it.provide("second");
        let began = it.world.now();
        assert!(locks.acquire("other").await.is_ok(), "{it:?}");
        assert!(it.world.now() - began < secs(2), "{it:?}");
    });
}

#[test]
fn lock_survives_a_short_refusal_of_a_password_that_stays() {
    everywhere(|it| async move {
        let (_locks, lock) = it.hold(it.with_password_in_url()).await;
        it.require("mistake");
        it.cut();
        it.world.sleep(secs(15)).await;
        it.require("first");
        it.world.sleep(secs(60)).await;
        assert!(lock.is_held(), "{it:?}");
    });
}

#[test]
fn node_that_refuses_does_not_keep_the_login_from_other_nodes() {
    everywhere(|it| async move {
        let (locks, lock) = it.hold(it.with_password_in_url()).await;
        let others = it
            .servers
            .iter()
            .filter(|node| node.host() != it.owner.host());
        others.for_each(|node| node.password("mistake"));
        for round in 0..20 {
            it.cut();
            Waiter::start(&it.world, locks.lock(format!("n{round}")));
            it.world.sleep(secs(20)).await;
        }
        assert!(lock.is_held() && it.failures() < 220, "{it:?}");
    });
}

#[test]
fn wrong_password_at_the_start_fails_at_once() {
    for config in CONFIGS {
        everywhere(|it| async move {
            it.require("second");
            let result = it.connect(config(&it)).await;
            assert_matches!(result, Err(Error::Denied(_)), "{it:?} {result:?}");
            assert!(it.world.now() < AT_ONCE, "{it:?}");
        });
    }
}

#[test]
fn first_connection_waits_for_the_provider_and_names_its_failure() {
    for (mood, text) in [
        (Mood::Failing, "the vault is sealed"),
        (Mood::Hanging, "has not answered"),
        (Mood::Panicking, "has panicked"),
    ] {
        everywhere(|it| async move {
            it.state().mood = mood;
            let error = it.connect(it.with_provider()).await.unwrap_err();
            assert!(
                error.is_retryable() && error.to_string().contains(text),
                "{it:?} {error}"
            );
            it.state().mood = Mood::Slow(secs(3));
            assert!(it.hold(it.with_provider()).await.1.is_held());
        });
    }
}

#[test]
fn troubled_provider_delays_no_renewal() {
    for mood in [
        Mood::Slow(secs(25)),
        Mood::Hanging,
        Mood::Failing,
        Mood::Panicking,
    ] {
        everywhere(|it| async move {
            it.state().valid_for = Some(secs(20));
            let (locks, lock) = it.hold(it.with_provider()).await;
            it.state().mood = mood;
            it.world.sleep(secs(65)).await;
            assert!(
                it.has_reported(ConnectionFault::NoCredentials),
                "{it:?} {mood:?}"
            );
            assert!(locks.health().await.is_ok());
            it.cut();
            it.world.sleep(ms(60)).await;
            let began = it.world.now();
            lock.renew_now().await.unwrap();
            let delay = it.state().longest_renewal_delay.max(it.world.now() - began);
            assert!(delay < AT_ONCE, "{it:?} {mood:?} {delay:?}");
            // A call can take longer than the connect timeout.
            it.state().mood = Mood::Slow(secs(25));
            it.require("second");
            it.provide("second");
            it.world.sleep(secs(120)).await;
            assert!(
                lock.is_held() && it.has_accepted("second"),
                "{it:?} {mood:?}"
            );
        });
    }
}

#[test]
fn provider_is_asked_for_each_connection_and_not_in_between() {
    everywhere(|it| async move {
        let _held = it.hold(it.with_provider()).await;
        it.world.sleep(secs(60)).await;
        let calls = it.state().calls;
        it.world.sleep(secs(600)).await;
        assert_eq!(it.state().calls, calls, "{it:?}");
        it.require("second");
        it.provide("second");
        it.cut();
        it.world.sleep(ms(100)).await;
        assert!(it.has_accepted("second") && it.failures() == 0, "{it:?}");
    });
}

#[test]
fn provider_that_takes_a_second_causes_no_failed_login() {
    everywhere(|it| async move {
        it.state().mood = Mood::Slow(secs(1));
        let (_locks, lock) = it.hold(it.with_provider()).await;
        it.require("second");
        it.provide("second");
        it.world.sleep(secs(10)).await;
        it.cut();
        it.world.sleep(secs(60)).await;
        assert!(lock.is_held() && it.failures() == 0, "{it:?}");
    });
}

#[test]
fn open_connection_gets_a_token_in_time_even_if_the_server_learns_it_late() {
    everywhere(|it| async move {
        it.state().valid_for = Some(secs(900));
        let (_locks, lock) = it.hold(it.with_provider()).await;
        it.provide("second");
        while it.failures() == 0 {
            assert!(it.world.now() < secs(600), "{it:?}");
            it.world.sleep(secs(5)).await;
        }
        it.require("second");
        it.world.sleep(secs(10)).await;
        assert!(it.has_reported(ConnectionFault::LoginRefused), "{it:?}");
        assert!(it.has_accepted("second") && lock.is_held(), "{it:?}");
        assert_eq!(it.state().disconnects, 0, "{it:?}");
    });
}
