//! The server commits a command, and its connection breaks before the reply.

use std::assert_matches;
use std::sync::Mutex;

use tenure_support::servers::postgres::pgbouncer;
use tenure_support::{free_address, wait_until};

use super::*;

/// The last link before a server.
struct Link {
    database: InDatabase,
    proxy: Proxy,
    /// Replies are held back as soon as this condition in SQL is true. It is then removed.
    has_committed: Mutex<Option<&'static str>>,
}

impl Link {
    /// Returns the link to a new server, and its URL.
    fn start(kind: Database) -> (Arc<Link>, String) {
        let database = InDatabase::on_own_server(kind).unwrap();
        let (proxy, url) = start_proxy(&database.url());
        let link = Arc::new(Link {
            database,
            proxy,
            has_committed: Mutex::default(),
        });
        let weak = Arc::downgrade(&link);
        link.proxy.filter(move || {
            let weak = weak.clone();
            Arc::new(move |side, _| {
                if side == Side::ToClient
                    && let Some(link) = weak.upgrade()
                {
                    link.before_reply();
                }
            })
        });
        (link, url)
    }

    fn before_reply(&self) {
        let mut condition = self.has_committed.lock().unwrap();
        if condition.take_if(|sql| self.is_true(sql)).is_some() {
            self.proxy.hold(Side::ToClient);
        }
    }

    fn is_true(&self, condition: &str) -> bool {
        let select = format!("select case when {condition} then 1 else 0 end");
        self.database.run(&select).unwrap() == ["1"]
    }

    /// Runs `command` until it has committed, then `meanwhile`, and then breaks the link.
    fn lose_reply<T: Send, U>(
        &self,
        has_committed: &'static str,
        command: impl FnOnce() -> T + Send,
        meanwhile: impl FnOnce() -> U,
    ) -> (T, U) {
        assert!(!self.is_true(has_committed));
        *self.has_committed.lock().unwrap() = Some(has_committed);
        thread::scope(|scope| {
            let command = scope.spawn(command);
            wait_until("the commit", || {
                self.has_committed.lock().unwrap().is_none()
            });
            let other = meanwhile();
            self.proxy.cut(Cut::Reset);
            self.proxy.release(Side::ToClient);
            (command.join().unwrap(), other)
        })
    }
}

fn check(link: &Link, url: &str) {
    const HAS_PERMIT: &str = "exists (select 1 from tenure_holders)";
    const IS_FREE: &str = "not exists (select 1 from tenure_locks where until_us > 0)";
    const IS_FORGOTTEN: &str = "not exists (select 1 from tenure_results where until_us > 0)";
    let locks = connect_with(url, |config| config.reply_timeout(LONG));
    let rival = connect(&link.database);
    let request = |locks: &BlockingLocks| locks.request("a").lease(10 * LONG).wait(LONG);

    let (permit, ()) = link.lose_reply(HAS_PERMIT, || request(&locks).limit(2).acquire(), || ());
    assert_in_time!(permit.unwrap().release().unwrap().confirmed);
    assert!(!link.is_true(HAS_PERMIT), "a permit stays taken");

    let take_over = || request(&rival).acquire().unwrap();
    let held = request(&locks).acquire().unwrap();
    let (released, next) = link.lose_reply(IS_FREE, || held.release(), take_over);
    assert_in_time!(released.unwrap().confirmed);
    next.renew_now().unwrap();
    next.abandon();

    let (forced, next) = link.lose_reply(IS_FREE, || locks.force_release("a"), take_over);
    assert_matches!(forced, Err(Error::OutcomeUnknown(_)));
    next.renew_now().unwrap();

    let run = || {
        rival
            .once("job", 10 * LONG, |_| Ok::<_, Error>(()))
            .unwrap()
    };
    run();
    let (forgotten, _) = link.lose_reply(IS_FORGOTTEN, || locks.forget("job"), run);
    assert_matches!(forgotten, Err(Error::OutcomeUnknown(_)));
    assert!(locks.last_run("job").unwrap().is_some());
}

#[test]
fn rule_s5_command_without_a_reply_may_have_committed() {
    for kind in Database::ALL {
        println!("on {}", kind.name());
        let (link, url) = Link::start(kind);
        check(&link, &url);
    }
}

#[test]
fn rule_s5_command_may_have_committed_if_the_pooler_loses_its_server() {
    let (link, url) = Link::start(Database::PostgreSql);
    let user = url.split(['/', '@']).nth(2).unwrap();
    let address = free_address();
    let _pooler = pgbouncer(&format!(
        "[databases]\n* = host=127.0.0.1 port={} user={user}\n[pgbouncer]\nlisten_addr = 127.0.0.1\n\
         listen_port = {}\nunix_socket_dir =\nauth_type = any\npool_mode = transaction\n",
        link.proxy.port(),
        address.port()
    ));
    check(&link, &format!("postgres://{user}@{address}/postgres"));
}

/// After an orderly close, the kernel would continue to send the attempt. On MySQL and MariaDB, the
/// statement has a deadline instead.
#[test]
fn rule_s6_unanswered_attempt_resets_its_connection_to_postgresql() {
    let database = InDatabase::new(Database::PostgreSql).unwrap();
    let (proxy, url) = start_proxy(&database.url());
    let locks = connect_with(&url, Config::polling_only);
    locks.acquire("a").unwrap().release().unwrap();

    proxy.black_hole(true);
    locks.try_acquire("a").unwrap_err();
    wait_until("the reset", || proxy.counts().resets > 0);
}
