//! Requests for a lock: tries, waits and refusals.

use std::assert_matches;
use std::time::Duration;

use tenure_client::{Error, LockOptions, Wait, Warning};
use tenure_support::{Attempted, assert_in_time};

use super::{poll_once, scenarios, wait_briefly};
use crate::order::Order;
use crate::test_client::TestAttempt;
use crate::test_context::{LEASE, LONG, SOON};
use crate::{Need, Outcome, TestContext};

scenarios! {
    free_lock_is_acquired_and_released: [];
    try_acquire_of_a_taken_lock_returns_its_holder: [];
    rule_s15_locks_are_not_reentrant: [];
    waiter_gets_the_lock_when_it_is_released: [];
    waiters_in_one_process_are_served_in_order: [];
    rule_s9_wait_times_out_on_time_and_names_the_holder: [];
    rule_s9_zero_wait_makes_a_single_attempt: [];
    rule_s9_each_waiter_has_its_own_timeout: [];
    one_client_holds_many_locks_at_once: [];
    one_client_waits_for_many_locks_while_it_holds_another: [];
    try_acquire_of_several_locks_takes_all_or_none: [];
    one_of_two_clients_that_try_the_same_free_names_gets_them: [];
    lock_has_only_one_holder_at_a_time: [];
    rule_s13_names_with_special_characters_do_not_collide: [];
    rule_s13_names_that_differ_in_case_do_not_collide: [Case];
    longest_names_work: [];
    rule_s11_store_refuses_exactly_what_it_says_it_lacks: [];
    rule_s11_invalid_names_and_options_are_refused: [];
    rule_s11_invalid_client_settings_are_refused: [];
    key_written_by_another_program_is_left_unchanged: [Keys];
    key_without_an_expiry_is_left_unchanged: [Keys];
    rule_s10_key_of_another_type_ends_the_wait_with_an_error: [Keys, Types];
    rule_s9_waiter_gets_the_lock_when_the_key_expires: [Outsider];
    rule_s9_waiter_gets_the_lock_when_the_key_is_deleted: [Outsider];
    key_of_a_lock_has_an_expiry_and_contains_the_client_label: [Keys];
}

async fn free_lock_is_acquired_and_released(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    for _ in 0..3 {
        let guard = client.acquire_free(&name, test.options()).await?;
        let held = guard.held();
        assert_eq!(held.name(), name.as_bytes());
        assert!(held.is_held());
        held.check()?;
        assert!(held.remaining() <= test.lease());
        assert!(held.remaining() > test.lease() / 2);
        assert_in_time!(guard.release().await?.confirmed);
        assert!(!held.is_held());
        assert_eq!(held.check(), Err(Error::NotHeld));
        assert_eq!(held.remaining(), Duration::ZERO);
    }
    Ok(())
}

async fn try_acquire_of_a_taken_lock_returns_its_holder(test: TestContext) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let name = test.name("n");
    let guard = a.acquire_free(&name, test.options()).await?;
    let token = test.token(&name);
    let TestAttempt::Held(holder) = b.try_acquire(&name, test.options()).await? else {
        return Err("it was granted twice".into());
    };
    test.assert_label(holder.label.as_deref(), "a");
    match holder.remaining {
        Some(left) => {
            assert!(left <= test.lease(), "{left:?}");
            assert!(left > test.lease() / 2, "{left:?}");
        }
        None => assert!(test.can(Need::Session), "no expiry"),
    }
    assert_eq!(test.token(&name), token);
    assert_in_time!(guard.release().await?.confirmed);
    assert_in_time!(
        b.acquire_free(&name, test.options())
            .await?
            .release()
            .await?
            .confirmed
    );
    Ok(())
}

async fn rule_s15_locks_are_not_reentrant(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let guard = client.acquire_free(&name, test.options()).await?;
    let token = test.token(&name);
    let TestAttempt::Held(first) = client.try_acquire(&name, test.options()).await? else {
        return Err("it was granted twice".into());
    };
    let waited = wait_briefly(&test, &client, &name, test.options().wait(SOON)).await;
    let Err(Error::Taken { holder: second }) = waited else {
        return Err(format!("{waited:?}").into());
    };
    for holder in [first, second] {
        assert_eq!(holder.label.as_deref(), Some("a"));
        assert!(holder.remaining.is_some_and(|left| left <= test.lease()));
    }
    assert!(guard.held().is_held());
    assert_eq!(test.token(&name), token);
    assert_in_time!(guard.release().await?.confirmed);
    Ok(())
}

async fn waiter_gets_the_lock_when_it_is_released(test: TestContext) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let name = test.name("n");
    let guard = a.acquire_free(&name, test.options()).await?;
    let held = guard.held();
    let waiting = async {
        let guard = b.acquire(&name, test.options()).await?;
        assert!(!held.is_held(), "the lock has two holders");
        Ok::<_, crate::Failure>(guard)
    };
    let releasing = async {
        test.sleep(SOON).await;
        guard.release().await
    };
    let (next, released) = tokio::join!(waiting, releasing);
    assert_in_time!(released?.confirmed);
    assert_in_time!(next?.release().await?.confirmed);
    Ok(())
}

async fn waiters_in_one_process_are_served_in_order(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let guard = client.acquire_free(&name, test.options()).await?;
    let order = Order::default();
    let one = |number| order.acquire_in_turn(&test, number, (&client, test.options()), &name);
    let releasing = async {
        order.wait_until_started(&test, 3).await;
        guard.release().await
    };
    let (a, b, c, d) = tokio::join!(one(1), one(2), one(3), releasing);
    let releases = [a?, b?, c?, d?];
    assert_eq!(order.numbers(), [1, 2, 3]);
    assert_in_time!(releases.iter().all(|it| it.confirmed));
    Ok(())
}

async fn rule_s9_wait_times_out_on_time_and_names_the_holder(test: TestContext) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let name = test.name("n");
    let guard = a.acquire_free(&name, test.options()).await?;
    let began = test.now();
    let wait = SOON * 2;
    let waited = wait_briefly(&test, &b, &name, test.options().wait(wait)).await;
    let took = test.now() - began;
    let Err(Error::Taken { holder }) = waited else {
        return Err(format!("{waited:?}").into());
    };
    test.assert_label(holder.label.as_deref(), "a");
    assert!(took >= wait, "{took:?}");
    assert_in_time!(took < LONG / 2, "{took:?}");
    assert_in_time!(guard.release().await?.confirmed);
    Ok(())
}

async fn rule_s9_zero_wait_makes_a_single_attempt(test: TestContext) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let name = test.name("n");
    let guard = b.acquire(&name, test.options().wait(Wait::Now)).await?;

    for (wait, refusals) in [(Wait::Now, 1), (Wait::For(Duration::ZERO), 2)] {
        let refused = a.acquire(&name, test.options().wait(wait)).await;
        assert_matches!(refused, Err(Error::Taken { .. }));
        // Only a single attempt ends with this event. A wait ends with `failed`.
        test.until("the refusal", || a.count("held n") == refusals)
            .await?;
        if let Some(attempts) = test.backend.attempt_count() {
            assert_eq!(attempts, 1 + refusals, "including the holder's attempt");
        }
    }
    assert_in_time!(guard.release().await?.confirmed);
    Ok(())
}

async fn rule_s9_each_waiter_has_its_own_timeout(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let guard = client.acquire_free(&name, test.options()).await?;
    let began = test.now();
    let wait = |wait: Duration| {
        let (test, client, name) = (&test, &client, &name);
        async move {
            let waited = wait_briefly(test, client, name, test.options().wait(wait)).await;
            assert_matches!(waited, Err(Error::Taken { .. }));
            test.now() - began
        }
    };
    let (long, short) = tokio::join!(wait(LEASE), wait(SOON));
    assert!(short >= SOON, "{short:?}");
    if test.is_simulated() {
        assert!(short < LEASE, "{short:?}");
    }
    assert!(long >= LEASE, "{long:?}");
    assert_in_time!(guard.release().await?.confirmed);
    Ok(())
}

async fn one_client_holds_many_locks_at_once(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    // On a busy machine, a stand-in needs half a second to parse a statement for 40 locks.
    let lease = if test.can(Need::Session) {
        LEASE * 3
    } else {
        LEASE
    };
    let mut guards = Vec::new();
    for number in 0..40 {
        let name = test.name(&number.to_string());
        guards.push(
            client
                .acquire_free(&name, test.options().lease(lease))
                .await?,
        );
    }
    test.sleep(lease * 3 / 2).await;
    for guard in &guards {
        guard.held().check()?;
    }
    for guard in guards {
        assert_in_time!(guard.release().await?.confirmed);
    }
    Ok(())
}

/// These are more waits than a client has connections for.
async fn one_client_waits_for_many_locks_while_it_holds_another(test: TestContext) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let kept = b
        .acquire_free(&test.name("kept"), test.short_lease())
        .await?;
    let mut turns = Vec::new();
    for number in 0..7 {
        let name = test.name(&number.to_string());
        let guard = a.acquire_free(&name, test.short_lease()).await?;
        let mut waiting = b.locks().lock(&name).options(test.short_lease()).acquire();
        assert!(poll_once(&mut waiting).is_pending());
        turns.push((guard, waiting));
    }
    test.sleep(LEASE * 3 / 2).await;
    let mut locks = Vec::new();
    for (guard, waiting) in turns.into_iter().rev() {
        assert_in_time!(guard.release().await?.confirmed);
        locks.push(waiting.await?);
    }
    test.sleep(LEASE * 3 / 2).await;
    for lock in locks {
        assert_in_time!(lock.release().await?.confirmed);
    }
    assert_in_time!(kept.release().await?.confirmed);
    Ok(())
}

async fn one_of_two_clients_that_try_the_same_free_names_gets_them(test: TestContext) -> Outcome {
    let clients = [test.client("a").await?, test.client("b").await?];
    for round in 0..10 {
        let names = [1, 2, 3, 4].map(|number| test.name(&format!("{round}-{number}")));
        let [first, second] = clients.each_ref().map(|client| {
            let request = client.locks().lock_all(&names);
            request.lease(LEASE * 40).try_acquire()
        });
        let attempts = tokio::join!(first, second);
        let sets = [attempts.0, attempts.1].map(Attempted::acquired);
        assert_eq!(sets.iter().flatten().count(), 1, "round {round}");
        for set in sets.into_iter().flatten() {
            set.release().await?;
        }
    }
    Ok(())
}

async fn try_acquire_of_several_locks_takes_all_or_none(test: TestContext) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let names = ["1", "2", "3"].map(|name| test.name(name));
    let all = || a.locks().lock_all(&names).lease(LEASE * 40).try_acquire();
    let taken = b.acquire_free(&names[1], test.options()).await?;
    assert!(all().await.holder().is_some());
    for name in [&names[0], &names[2]] {
        b.acquire(name, test.options()).await?.release().await?;
    }
    taken.release().await?;
    let set = all().await.acquired().ok_or("one of them is taken")?;
    for name in &names {
        let tried = b.try_acquire(name, test.options()).await?;
        assert_matches!(tried, TestAttempt::Held(_));
    }
    set.release().await?;
    Ok(())
}

async fn lock_has_only_one_holder_at_a_time(test: TestContext) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let name = test.name("n");
    let holders = std::sync::atomic::AtomicU32::new(0);
    let work = |client| {
        let (test, name, holders): (&TestContext, &String, _) = (&test, &name, &holders);
        let client: &crate::TestClient = client;
        async move {
            for _ in 0..8 {
                let guard = client.acquire(name, test.options()).await?;
                let others = holders.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
                assert_eq!(others, 0, "the lock has two holders");
                test.sleep(Duration::from_millis(1)).await;
                holders.fetch_sub(1, std::sync::atomic::Ordering::SeqCst);
                guard.release().await?;
            }
            Ok::<_, Error>(())
        }
    };
    let (one, two, three, four) = tokio::join!(work(&a), work(&a), work(&b), work(&b));
    one?;
    two?;
    three?;
    Ok(four?)
}

async fn rule_s13_names_with_special_characters_do_not_collide(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let mut guards = Vec::new();
    for special in [
        "", "%", "%25", "{", "}", "{n}", "%7Bn%7D", " ", "\n", "\0", "ü", "n", "*", "'", "\\", "😀",
    ] {
        let name = test.name(&format!("odd{special}"));
        guards.push(client.acquire_free(&name, test.options()).await?);
    }
    for guard in guards {
        assert_in_time!(guard.release().await?.confirmed);
    }
    Ok(())
}

async fn rule_s13_names_that_differ_in_case_do_not_collide(test: TestContext) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let guards = [
        a.acquire_free(&test.name("nn"), test.options()).await?,
        a.acquire_free(&test.name("Nn"), test.options()).await?,
        b.acquire_free(&test.name("NN"), test.options()).await?,
    ];
    for guard in guards {
        assert_in_time!(guard.release().await?.confirmed);
    }
    Ok(())
}

/// In a key, each of the characters `%`, `{` and `}` takes three bytes.
async fn longest_names_work(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let length = 1023 - test.name("").len();
    let fair = test.can(Need::Queues).then(|| test.options().fair());
    let shared = test.can(Need::Shared).then(|| test.options().shared());
    for (part, options) in [("l", None), ("%", None), ("{", fair), ("}%7B{ ", shared)] {
        let options = options.unwrap_or_else(|| test.options()).lease(LONG);
        let start = test.name(&part.repeat(length)[..length]);
        let [name, similar] = ["{", " "].map(|end| format!("{start}{end}"));
        let guard = client.acquire_free(&name, options.clone()).await?;
        let other = client.acquire_free(&similar, options).await?;
        if test.can(Need::List) {
            assert_eq!(client.list(&start).await?.names.len(), 2);
            assert_eq!(*client.list(&name).await?.names[0].0, *name.as_bytes());
        }
        assert!(client.inspect(&name).await?.is_some());
        assert_in_time!(guard.release().await?.confirmed);
        if test.can(Need::Force) {
            assert!(client.force_release(&similar).await?.is_some());
            // Without notifications, only a renewal finds the loss.
            let _ = other.held().renew_now().await;
            other.held().lost().await;
        }
    }
    Ok(())
}

async fn rule_s11_store_refuses_exactly_what_it_says_it_lacks(test: TestContext) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let says = a.locks().capabilities();
    let check = |is_supported: bool, error: Option<Error>, word: &str| match error {
        None => assert!(is_supported, "{word} works"),
        Some(error) => {
            let is_refusal =
                matches!(error, Error::Misconfigured(_)) && error.to_string().contains(word);
            assert!(!is_supported && is_refusal, "{word}: {error}");
        }
    };
    // A server that supports replicas has none here.
    let replicas = (!says.replicas).then(|| (false, test.options().replicas(1, SOON), "replicas"));
    // These needs follow from what the store says, except that only a server can reveal Ruvio.
    let requests = [
        (test.can(Need::Fences), test.options().fenced(), "`fenced`"),
        (test.can(Need::Queues), test.options().fair(), "`fair`"),
        (test.can(Need::Shared), test.options().shared(), "`shared`"),
        (says.min_hold, test.options().min_hold(SOON), "`min_hold`"),
    ];
    for (is_supported, options, word) in requests.into_iter().chain(replicas) {
        check(
            is_supported,
            a.acquire(&test.name(word), options).await.err(),
            word,
        );
    }
    let several = a
        .locks()
        .acquire_all([test.name("1"), test.name("2")])
        .await;
    check(test.can(Need::Queues), several.err(), "several locks");

    let name = test.name("n");
    let guard = a.acquire_free(&name, test.options()).await?;
    check(says.list, b.list(&name).await.err(), "inspect each name");
    let forced = b.force_release(&name).await;
    check(says.force_release, forced.err(), "end the session");
    assert_eq!(guard.release().await.is_ok(), !says.force_release);
    // The client still works after these errors.
    assert_in_time!(
        b.acquire_free(&name, test.options())
            .await?
            .release()
            .await?
            .confirmed
    );
    Ok(())
}

async fn rule_s11_invalid_names_and_options_are_refused(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let refused = |result: Result<_, Error>| match result {
        Err(Error::Misconfigured(_)) => Ok(()),
        other => Err(crate::Failure::from(format!("{other:?}"))),
    };
    let ms = Duration::from_millis;
    refused(client.try_acquire("", test.options()).await)?;
    refused(client.try_acquire(&"l".repeat(1025), test.options()).await)?;
    let name = test.name("n");
    for options in [
        LockOptions::new().lease(Duration::ZERO),
        LockOptions::new().lease(ms(19)),
        LockOptions::new().lease(ms(1_000)).renew_every(ms(900)),
        LockOptions::new().lease(ms(1_000)).give_up_after(ms(950)),
        LockOptions::new().lease(ms(1_000)).margin(ms(1_000)),
        LockOptions::new().lease(ms(1_000)).max_hold(ms(500)),
    ] {
        refused(client.try_acquire(&name, options).await)?;
    }
    // The refused requests have not taken the lock.
    assert_in_time!(
        client
            .acquire_free(&name, test.options())
            .await?
            .release()
            .await?
            .confirmed
    );
    Ok(())
}

async fn rule_s11_invalid_client_settings_are_refused(test: TestContext) -> Outcome {
    for (label, prefix) in [("a", "with{brace"), ("a", "with}brace")] {
        let client = test.client_with(label, |config| config.prefix(prefix));
        assert_matches!(client, Err(Error::Misconfigured(_)));
    }
    let long = "l".repeat(200);
    let client = test.client_with(&long, |config| config);
    assert_matches!(client, Err(Error::Misconfigured(_)));
    Ok(())
}

async fn key_written_by_another_program_is_left_unchanged(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    // The second one begins like a token.
    for token in ["s3cret", "tn1:p:12:s3cret"] {
        test.put(&name, token, Some(LEASE * 20))?;
        let tried = client.try_acquire(&name, test.options()).await?;
        assert_matches!(tried, TestAttempt::Held(_));
        let waited = wait_briefly(&test, &client, &name, test.options().wait(SOON)).await;
        let text = format!("{tried:?} {waited:?}");
        let (TestAttempt::Held(first), Err(error @ Error::Taken { .. })) = (tried, waited) else {
            return Err(text.into());
        };
        assert_eq!(first.label, None);
        assert!(first.remaining.is_some_and(|left| left > LEASE * 10));
        assert!(!format!("{text} {error}").contains("s3cret"), "{text}");
        let (found, left) = test.read_key(&name)?.ok_or("it was deleted")?;
        assert_eq!(found, token.as_bytes());
        let left = left.ok_or("it never expires")?;
        assert!(left > LEASE * 10 && left <= LEASE * 20 - SOON, "{left:?}");
    }
    test.delete(&name)
}

async fn key_without_an_expiry_is_left_unchanged(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    test.put(&name, "for ever", None)?;
    let TestAttempt::Held(holder) = client.try_acquire(&name, test.options()).await? else {
        return Err("it was granted".into());
    };
    assert_eq!(holder.remaining, None);
    let waited = wait_briefly(&test, &client, &name, test.options().wait(SOON)).await;
    assert_matches!(waited, Err(Error::Taken { .. }));
    assert_eq!(test.read_key(&name)?, Some((b"for ever".to_vec(), None)));
    test.delete(&name)
}

async fn rule_s10_key_of_another_type_ends_the_wait_with_an_error(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    test.make_list(&name)?;
    let began = test.now();
    let tried = client.try_acquire(&name, test.options()).await.map(drop);
    let waited = client.acquire(&name, test.options()).await.map(drop);
    assert_in_time!(test.now() - began < LONG / 2);
    for outcome in [tried, waited] {
        let error = outcome.err().ok_or("it was granted")?;
        assert!(matches!(error, Error::Misconfigured(_)) && !error.is_retryable());
        let text = error.to_string();
        assert!(
            text.contains("WRONGTYPE") && text.contains("has another type"),
            "{text}"
        );
    }
    let found = client.inspect(&name).await?.ok_or("it was deleted")?;
    assert_eq!(found.warnings, [Warning::NotAString, Warning::NeverExpires]);
    test.delete(&name)
}

async fn rule_s9_waiter_gets_the_lock_when_the_key_expires(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let began = test.now();
    test.put(&name, "somebody else's", Some(LEASE))?;
    let guard = client.acquire(&name, test.options()).await?;
    let took = test.now() - began;

    if test.is_simulated() {
        // The server counts whole milliseconds.
        let expiry = LEASE - Duration::from_millis(1);
        assert!(took >= expiry && took < LEASE + SOON, "{took:?}");
    } else {
        // The holder of a session lock gives it up before its lease ends.
        assert!(took >= LEASE / 2, "{took:?}");
    }
    assert_in_time!(guard.release().await?.confirmed);
    Ok(())
}

async fn rule_s9_waiter_gets_the_lock_when_the_key_is_deleted(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    test.put(&name, "somebody else's", Some(LEASE * 100))?;
    let deleting = async {
        test.sleep(SOON).await;
        test.delete(&name)
    };
    let (guard, deleted) = tokio::join!(client.acquire(&name, test.options()), deleting);
    deleted?;
    assert_in_time!(guard?.release().await?.confirmed);
    Ok(())
}

async fn key_of_a_lock_has_an_expiry_and_contains_the_client_label(test: TestContext) -> Outcome {
    let client = test.client("the-label").await?;
    let name = test.name("n");
    let guard = client.acquire_free(&name, test.options()).await?;
    let (token, left) = test.read_key(&name)?.ok_or("there is no key")?;
    let token = String::from_utf8(token)?;
    assert!(
        token.starts_with("tn1:p:") && token.contains(":the-label."),
        "{token}"
    );
    assert!(left.is_some_and(|left| left <= test.lease()), "{left:?}");
    assert_in_time!(guard.release().await?.confirmed);
    assert_eq!(test.read_key(&name)?, None);
    Ok(())
}
