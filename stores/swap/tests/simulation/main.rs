//! Tests of the engine in virtual time.

mod crowds;
mod gaps;
mod histories;
mod rivals;
mod slow;
mod store;

use std::assert_matches;
use std::time::Duration;

use tenure_client::StoreFault;
use tenure_client::engine::{
    Action, AfterRelease, Command, KeyHolder, QueueOptions, Reply, ResultChange, StoreError,
    TokenFactory, Waiter,
};
use tenure_core::config::Sharing;
use tenure_core::names::Names;
use tenure_sim::{Sim, World};
use tenure_swap::{Operation, Output, Records};

use store::{Connection, Server, SimClock, WALL_TIME_ALLOWANCE};

const KEY: &[u8] = b"job";
const LEASE: Duration = secs(30);
const DAY_MS: i64 = 86_400_000;

const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

const fn secs(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn simulate<F: Future<Output = ()> + Send + 'static>(test: impl FnOnce(World, Server) -> F) {
    let mut sim = Sim::new(1);
    sim.block_on(test(sim.world(), Server::new(&sim.world())));
}

/// A process with one request.
struct Process {
    records: Records<Connection, SimClock>,
    world: World,
    key: &'static [u8],
    names: Names,
    secret: [u8; 16],
    lease: Duration,
    is_fenced: bool,
    sharing: Sharing,
}

impl Process {
    fn new(server: &Server) -> Process {
        Process {
            records: server.connect(&server.world.client()),
            world: server.world.clone(),
            key: KEY,
            names: Names::new("", "test").unwrap(),
            secret: std::array::from_fn(|_| server.world.below(256) as u8),
            lease: LEASE,
            is_fenced: false,
            sharing: Sharing::Exclusive,
        }
    }

    async fn run(&mut self, operation: Operation<'_>) -> Result<Output, StoreError> {
        self.records
            .run(&[(self.key, operation)], secs(5))
            .await
            .remove(0)
    }

    async fn execute(&mut self, action: Action<'_>) -> Result<Reply, StoreError> {
        let (names, secret) = (self.names.clone(), self.secret);
        let is_attempt = matches!(action, Action::Acquire { .. });
        let command = Command {
            key: self.key,
            tokens: TokenFactory::new(&names, &secret, 1),
            ttl: self.lease,
            is_renewed: true,
            fence: (self.is_fenced && is_attempt).then_some(0),
            sharing: self.sharing,
            unanswered_attempts: &[],
            action,
        };
        let operation = Operation::Execute(&command);
        loop {
            match self.run(operation).await? {
                Output::Reply(reply) => return Ok(reply),
                Output::Postponed(pause) => self.world.sleep(pause).await,
                other => panic!("{other:?}"),
            }
        }
    }

    async fn attempt(&mut self, queue: Option<QueueOptions>) -> Reply {
        let action = Action::Acquire { attempt: 1, queue };
        self.execute(action).await.unwrap()
    }

    async fn acquires(&mut self) -> bool {
        matches!(self.attempt(None).await, Reply::Granted { .. })
    }

    async fn fence(&mut self) -> u64 {
        self.is_fenced = true;
        match self.attempt(None).await {
            Reply::Granted { fence } => fence.unwrap(),
            other => panic!("{other:?}"),
        }
    }

    /// Makes an attempt as a fair request that has waited for this long.
    async fn acquires_in_turn(&mut self, waited: Duration) -> bool {
        matches!(
            self.fair_attempt(waited).await.unwrap(),
            Reply::Granted { .. }
        )
    }

    async fn fair_attempt(&mut self, waited: Duration) -> Result<Reply, StoreError> {
        let waiter = Waiter {
            lease: self.lease,
            waited,
            sharing: self.sharing,
        };
        let queue = QueueOptions {
            waiter: Some(waiter),
            max_waiters: None,
        };
        self.execute(Action::Acquire {
            attempt: 1,
            queue: Some(queue),
        })
        .await
    }

    async fn renew(&mut self) -> Result<bool, StoreError> {
        let action = Action::Swap {
            old_attempt: 1,
            new_attempt: 1,
        };
        Ok(matches!(self.execute(action).await?, Reply::Granted { .. }))
    }

    async fn release(&mut self) {
        assert_eq!(self.leave().await, Ok(Reply::released(true)));
    }

    async fn leave(&mut self) -> Result<Reply, StoreError> {
        let action = Action::Release {
            attempts: &[1],
            holder_token_count: 1,
            after_release: AfterRelease::HandOver {
                waiter_lease: self.lease,
                next_request: None,
            },
        };
        self.execute(action).await
    }

    async fn store_result(&mut self, value: &str, keep: Duration) -> bool {
        let token = TokenFactory::new(&self.names, &self.secret, 1).token(1);
        let change = ResultChange::by_holder(token.as_bytes().into(), Some((value.into(), keep)));
        self.run(Operation::ChangeResult(&change)).await == Ok(Output::Changed(true))
    }

    async fn remaining(&mut self) -> Duration {
        match self.run(Operation::Inspect).await {
            Ok(Output::Info(key, _)) => key.remaining.unwrap(),
            other => panic!("{other:?}"),
        }
    }

    async fn waiters(&mut self) -> usize {
        match self.run(Operation::Inspect).await {
            Ok(Output::Info(_, queue)) => queue.waiters.len(),
            other => panic!("{other:?}"),
        }
    }

    fn is_watching(&mut self) -> bool {
        self.records.changes();
        !self.records.store.link().watched.is_empty()
    }

    fn is_woken(&mut self) -> bool {
        !self.records.changes().is_empty()
    }
}

const FORCE_RELEASE: Operation<'_> = Operation::ForceRelease {
    released_by: "operator",
    expected_token: None,
};

#[test]
fn command_without_contention_is_one_request_and_leaves_nothing_behind() {
    simulate(|_, server| async move {
        let mut process = Process::new(&server);
        assert!(process.acquires().await && process.renew().await.unwrap());
        process.release().await;
        assert_eq!(server.record_count(), 0);
        assert_eq!(server.state().requests, 3);
    });
}

#[test]
fn attempt_is_never_refused_from_memory() {
    simulate(|_, server| async move {
        let [mut holder, mut other] = [(); 2].map(|()| Process::new(&server));
        assert!(holder.acquires().await && !other.acquires().await);
        holder.release().await;
        assert!(other.acquires().await);
    });
}

#[test]
fn rule_s27_waiters_replace_a_dead_holder_after_one_lease_although_they_keep_writing() {
    simulate(|world, server| async move {
        server.state().has_no_timers = true;
        let [mut dead, mut first, mut second] = [(); 3].map(|()| Process::new(&server));
        assert!(dead.acquires().await);
        while !first.acquires_in_turn(world.now()).await {
            assert!(!second.acquires_in_turn(world.now()).await);
            assert!(world.now() < LEASE + secs(1));
            world.sleep(ms(500)).await;
        }
        assert!(world.now() > LEASE);
    });
}

#[test]
fn rule_s27_new_process_replaces_a_dead_holder_with_one_attempt() {
    simulate(|world, server| async move {
        // The result keeps the record in the store.
        let mut dead = Process::new(&server);
        assert!(dead.acquires().await && dead.store_result("done", 9 * LEASE).await);
        world.sleep(LEASE - secs(1)).await;
        assert!(!Process::new(&server).acquires().await);
        world.sleep(LEASE / 5 + secs(1)).await;
        assert!(Process::new(&server).acquires().await);
    });
}

#[test]
fn rule_s27_waiter_applies_neither_its_own_lease_nor_its_wall_clock() {
    simulate(|world, server| async move {
        let [mut holder, mut waiter] = [(); 2].map(|()| Process::new(&server));
        waiter.lease = secs(2);
        assert!(holder.acquires().await);
        while world.now() < LEASE - secs(1) {
            waiter.records.store.link().wall_time_error_ms += DAY_MS;
            assert!(!waiter.acquires().await);
            world.sleep(ms(500)).await;
        }
    });
}

/// After the conflict, the holder assumes a whole lease for the entry that it has just read. Its
/// renewal ends at the same time.
#[test]
fn rule_s27_renewal_restarts_the_lease_even_if_the_client_has_just_read_it() {
    simulate(|world, server| async move {
        server.state().has_no_timers = true;
        let [mut holder, mut waiter] = [(); 2].map(|()| Process::new(&server));
        assert!(holder.acquires().await);
        holder.records.store.link().loses_next_reply = true;
        assert!(holder.renew().await.unwrap_err().maybe_executed);
        assert!(!waiter.acquires().await);
        world.sleep(secs(10)).await;
        assert!(holder.renew().await.unwrap());
        world.sleep(LEASE - secs(1)).await;
        assert!(!waiter.acquires().await);
    });
}

#[test]
fn rule_s14_late_write_cannot_create_a_record_with_an_old_fence() {
    simulate(|world, server| async move {
        let [mut slow, mut fast] = [(); 2].map(|()| Process::new(&server));
        slow.records.store.link().next_write_delay = Some(3 * WALL_TIME_ALLOWANCE);
        let meanwhile = async {
            world.sleep(ms(100)).await;
            let fence = fast.fence().await;
            fast.release().await;
            world.sleep(2 * WALL_TIME_ALLOWANCE).await;
            assert_eq!(server.record_count(), 0);
            fence
        };
        let (later, earlier) = futures_lite::future::zip(slow.fence(), meanwhile).await;
        assert!(later > earlier);
    });
}

#[test]
fn rule_s14_fences_grow_after_a_client_whose_clock_is_far_ahead() {
    simulate(|world, server| async move {
        let [mut ahead, mut right] = [(); 2].map(|()| Process::new(&server));
        ahead.records.store.link().wall_time_error_ms = 400 * DAY_MS;
        let fence = ahead.fence().await;
        ahead.release().await;
        assert_eq!(right.fence().await, fence + 1);
        right.release().await;
        world.sleep(secs(30 * 86_400)).await;
        assert_eq!(right.fence().await, fence + 2);
    });
}

#[test]
fn rule_s19_waiter_overtakes_only_those_that_certainly_came_later() {
    simulate(|world, server| async move {
        let [mut holder, mut early, mut patient, mut late, mut unsure] =
            [(); 5].map(|()| Process::new(&server));
        assert!(holder.acquires().await && !early.acquires_in_turn(secs(0)).await);
        // This request waits in its own process first, which watches the lock.
        assert!(!patient.acquires().await && !patient.is_woken());
        world.sleep(secs(2)).await;
        assert!(!late.acquires_in_turn(secs(0)).await);
        world.sleep(secs(1)).await;
        assert!(!patient.acquires_in_turn(secs(3)).await);
        // This process has never seen the lock, so it cannot know how long the others have waited.
        assert!(!unsure.acquires_in_turn(secs(1)).await);
        // A waiter that has a place keeps it.
        assert!(!unsure.acquires_in_turn(secs(100_000_000)).await);
        holder.release().await;
        for mut next in [early, patient, late, unsure] {
            assert!(next.acquires_in_turn(secs(0)).await);
            next.release().await;
        }
    });
}

#[test]
fn rule_s19_waiter_that_a_new_watch_reports_is_not_taken_for_a_new_one() {
    simulate(|world, server| async move {
        let [mut holder, mut early, mut late] = [(); 3].map(|()| Process::new(&server));
        assert!(holder.acquires().await && !late.acquires().await);
        assert!(!early.acquires_in_turn(secs(0)).await);
        world.sleep(secs(2)).await;
        assert!(!late.is_woken());
        world.sleep(ms(10)).await;
        assert!(!late.acquires_in_turn(secs(1)).await);
        holder.release().await;
        assert!(early.acquires_in_turn(secs(0)).await);
    });
}

#[test]
fn rule_s19_long_queue_writes_little_and_a_dead_waiter_costs_one_turn() {
    const WAITER_LEASE: Duration = secs(5);
    const WAITERS: usize = 100;

    simulate(|world, server| async move {
        let mut holder = Process::new(&server);
        holder.lease = secs(3_600);
        assert!(holder.acquires().await);
        let mut waiters = Vec::from_iter((0..WAITERS).map(|_| Process::new(&server)));
        let (rounds, mut revisions) = (40, Vec::new());
        for _ in 0..rounds {
            for waiter in &mut waiters {
                waiter.lease = WAITER_LEASE;
                assert!(!waiter.acquires_in_turn(Duration::ZERO).await);
            }
            revisions.push(server.state().revision);
            world.sleep(secs(1)).await;
        }
        let writes = revisions[rounds - 1] - revisions[0];
        assert!(writes < (rounds * WAITERS / 5) as u64, "{writes}");

        let watches = Vec::from_iter(waiters.iter_mut().map(Process::is_watching));
        assert_eq!(
            watches,
            Vec::from_iter((0..WAITERS).map(|place| place < 32))
        );

        let dead = WAITERS / 2;
        waiters.remove(dead);
        holder.release().await;
        for (place, waiter) in waiters.iter_mut().enumerate() {
            let began = world.now();
            while !waiter.acquires_in_turn(Duration::ZERO).await {
                assert!(place == dead && world.now() < began + WAITER_LEASE + secs(1));
                world.sleep(ms(100)).await;
            }
            waiter.release().await;
        }
    });
}

#[test]
fn rule_s9_waiters_are_woken_at_their_turn_and_not_by_renewals() {
    simulate(|world, server| async move {
        let mut holder = Process::new(&server);
        let mut others = [(); 3].map(|()| Process::new(&server));
        let [first, second, unfair] = &mut others;
        assert!(holder.acquires().await && !unfair.acquires().await);
        assert!(!first.acquires_in_turn(secs(0)).await && !second.acquires_in_turn(secs(0)).await);
        assert_eq!(others.each_mut().map(Process::is_woken), [false; 3]);
        assert!(holder.renew().await.unwrap());
        world.sleep(ms(10)).await;
        assert_eq!(others.each_mut().map(Process::is_woken), [false; 3]);
        holder.release().await;
        world.sleep(ms(10)).await;
        // The lock has gone to the first, so a plain attempt would be in vain.
        assert_eq!(
            others.each_mut().map(Process::is_woken),
            [true, false, false]
        );
        others[1].leave().await.unwrap();
        others[0].leave().await.unwrap();
        world.sleep(ms(10)).await;
        assert!(others[2].is_woken());
    });
}

#[test]
fn watch_ends_when_the_attempts_have_stopped() {
    simulate(|world, server| async move {
        let [mut holder, mut gone, mut waiter] = [(); 3].map(|()| Process::new(&server));
        holder.lease = secs(3_600);
        assert!(holder.acquires().await && !gone.acquires().await && !waiter.acquires().await);
        assert!(gone.is_watching());

        // This waiter never polls. It makes an attempt only when it is woken.
        let mut attempts = 0;
        while world.now() < secs(70) {
            world.sleep(secs(1)).await;
            assert!(holder.renew().await.unwrap());
            assert!(!gone.is_watching() || world.now() < secs(32));
            if waiter.is_woken() {
                assert!(!waiter.acquires().await);
                attempts += 1;
            }
        }
        assert_eq!(attempts, 3);

        holder.release().await;
        world.sleep(ms(10)).await;
        assert!(!gone.is_woken() && waiter.is_woken());
    });
}

#[test]
fn short_hold_on_a_slow_network_starts_no_watch() {
    simulate(|world, server| async move {
        let mut holder = Process::new(&server);
        holder.records.store.link().delay = ms(100);
        assert!(holder.acquires().await);
        world.sleep(ms(400)).await;
        assert!(!holder.is_watching());
        world.sleep(ms(400)).await;
        assert!(holder.is_watching());
    });
}

#[test]
fn rule_s8_holder_learns_of_a_forced_release() {
    simulate(|world, server| async move {
        let mut holder = Process::new(&server);
        assert!(holder.acquires().await && !holder.is_watching());
        world.sleep(ms(100)).await;
        assert!(holder.is_watching());
        let removed = Process::new(&server).run(FORCE_RELEASE).await;
        assert_matches!(removed, Ok(Output::Bytes(Some(_))));
        world.sleep(ms(10)).await;
        assert!(holder.is_woken());
        let Ok(Reply::Refused(state)) = holder.execute(Action::Read { attempt: 1 }).await else {
            panic!("not refused");
        };
        assert_eq!(state.holder, KeyHolder::Nobody);
        assert!(
            state
                .force_release_marker
                .unwrap()
                .starts_with(b"operator.")
        );
    });
}

#[test]
fn lock_of_another_program_is_left_alone_until_its_lease_ends() {
    simulate(|world, server| async move {
        let mut waiter = Process::new(&server);
        assert!(server.take_as_other_program(KEY, secs(5)));
        assert!(!waiter.acquires_in_turn(secs(0)).await);
        let Ok(Output::Info(key, queue)) = Process::new(&server).run(Operation::Inspect).await
        else {
            panic!("not inspected");
        };
        assert_eq!((key.tokens, queue.waiters), (vec!["other".into()], vec![]));
        let refusal = waiter.run(FORCE_RELEASE).await.unwrap_err();
        assert_eq!(refusal.fault, StoreFault::Unsupported);
        world.sleep(secs(5)).await;
        assert!(waiter.acquires_in_turn(secs(0)).await);
        assert!(!server.take_as_other_program(KEY, secs(5)));
    });
}

#[test]
fn rule_s25_only_the_holder_stores_a_result_and_the_result_expires() {
    simulate(|world, server| async move {
        let [mut holder, mut other] = [(); 2].map(|()| Process::new(&server));
        assert!(holder.acquires().await && !other.store_result("wrong", secs(100)).await);
        assert!(holder.store_result("right", secs(100)).await);
        holder.release().await;
        world.sleep(secs(99)).await;
        let result = other.run(Operation::ReadResult).await;
        assert_eq!(result, Ok(Output::Bytes(Some("right".into()))));
        // This write keeps the record for longer, because `other` does not know the age of the
        // result.
        assert!(other.acquires().await);
        world.sleep(secs(22)).await;
        let result = Process::new(&server).run(Operation::ReadResult).await;
        assert_eq!(result, Ok(Output::Bytes(None)));
    });
}

#[test]
fn overdue_lock_has_no_time_left_and_is_taken_after_one_lease_of_watching() {
    simulate(|world, server| async move {
        server.state().has_no_timers = true;
        assert!(Process::new(&server).acquires().await);
        assert!(!Process::new(&server).remaining().await.is_zero());
        world.sleep(2 * LEASE).await;
        let (mut job, began) = (Process::new(&server), world.now());
        while world.now() < began + LEASE - secs(1) {
            assert!(!job.acquires().await && job.remaining().await.is_zero());
            world.sleep(ms(500)).await;
        }
        world.sleep(secs(2)).await;
        assert!(job.acquires().await);
    });
}

#[test]
fn lock_with_less_than_a_millisecond_left_by_an_estimate_is_not_overdue() {
    simulate(|_, server| async move {
        server.state().estimate = Some(Duration::from_micros(900));
        assert!(Process::new(&server).acquires().await);
        assert_eq!(Process::new(&server).remaining().await, ms(1));
    });
}

#[test]
fn rule_s27_lock_that_is_renewed_during_a_slow_read_is_not_reported_as_free() {
    simulate(|world, server| async move {
        let [mut holder, mut observer] = [(); 2].map(|()| Process::new(&server));
        assert!(holder.acquires().await && !observer.remaining().await.is_zero());
        world.sleep(LEASE - secs(3)).await;
        observer.records.store.link().delay = secs(2);
        world.spawn(async move {
            holder.world.sleep(ms(2_500)).await;
            assert!(holder.renew().await.unwrap());
        });
        assert!(!observer.remaining().await.is_zero());
    });
}

#[test]
fn holder_that_is_seen_to_renew_is_not_overdue_whatever_the_clock_says() {
    simulate(|_, server| async move {
        server.state().clock_ahead = 2 * LEASE;
        let [mut holder, mut job] = [(); 2].map(|()| Process::new(&server));
        assert!(holder.acquires().await && job.remaining().await.is_zero());
        assert!(holder.renew().await.unwrap() && !job.remaining().await.is_zero());
    });
}
