//! The sentinels that a URL does not name: what the client hears from them, and what they cannot do.

use super::*;

const ONE_SENTINEL: &str = "redis+sentinel://s0/main";

fn with_one_named<F: Future<Output = ()> + Send + 'static>(test: impl FnOnce(Watched) -> F) {
    behind_sentinels(|it| {
        it.sentinels[0].report_others(&it.sentinels[1..]);
        // The second replica goes on confirming.
        let _ = [(); 2].map(|()| it.old.add_replica(ms(1)));
        test(it)
    });
}

#[test]
fn rule_s23_promotion_by_a_sentinel_that_the_url_lacks_pauses_requests() {
    with_one_named(|it| async move {
        let (_, locks) = connect(&it.world, ONE_SENTINEL).await;
        it.world.sleep(AT_ONCE).await;
        it.sentinels[2].begin_promotion("main");
        it.world.sleep(ms(10)).await;
        it.new.fail_over(it.old.take_replica(0), 0);
        let waiter = Waiter::start(&it.world, locks.lock("n"));
        it.world.sleep(secs(1)).await;
        it.sentinels[2].announce(1, &it.new);
        it.world.sleep(secs(1)).await;
        assert!(waiter.take().is_none());

        it.sentinels[0].announce(1, &it.new);
        it.world.sleep(AT_ONCE).await;
        let _lock = waiter.take().unwrap().unwrap();
        assert_eq!(it.new.keys().len(), 1);
    });
}

#[test]
fn rule_s23_sentinels_that_the_url_lacks_are_no_witnesses() {
    with_one_named(|it| async move {
        let (client, locks) = connect(&it.world, ONE_SENTINEL).await;
        it.world.sleep(AT_ONCE).await;
        client.link(it.sentinels[0].server(), |link| link.silent = true);
        (0..2).for_each(|replica| it.old.freeze_replica(replica));
        assert!(locks.try_acquire("n").await.is_err());
    });
}

#[test]
fn announced_sentinels_that_are_away_or_watch_another_primary_delay_nothing() {
    let faults: [fn(&Watched, &Sentinel); 3] = [
        |_, sentinel| sentinel.server().stop(),
        |_, sentinel| sentinel.server().freeze(),
        |it, sentinel| sentinel.learn(7, &it.new),
    ];
    for fault in faults {
        with_one_named(|it| async move {
            it.sentinels[1..].iter().for_each(|other| fault(&it, other));
            let began = it.world.now();
            let (_, locks) = connect(&it.world, ONE_SENTINEL).await;
            assert!(it.world.now() - began < AT_ONCE);
            for _ in 0..40 {
                assert!(pair(&it.world, &locks, "n").await < AT_ONCE);
                it.sentinels[1].begin_promotion("main");
                it.world.sleep(ms(300)).await;
            }
            assert_eq!(it.new.executed_count(), 0);
            assert!(locks.close_within(AT_ONCE).await);
        });
    }
}

#[test]
fn sentinel_that_learns_the_name_late_still_lists_the_others() {
    behind_sentinels(|it| async move {
        let (_, locks) = connect(&it.world, ONE_SENTINEL).await;
        let _held = locks.acquire("first").await.unwrap();
        let named = &it.sentinels[0];
        named.server().stop();
        named.rename("other");
        named.server().start(false);
        it.world.sleep(secs(3)).await;
        named.rename("main");
        named.report_others(&it.sentinels[1..]);
        it.world.sleep(secs(30)).await;

        it.sentinels[2].begin_promotion("main");
        it.world.sleep(ms(10)).await;
        let waiter = Waiter::start(&it.world, locks.lock("n"));
        it.world.sleep(secs(1)).await;
        assert!(waiter.take().is_none());
    });
}
