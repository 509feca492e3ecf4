//! Forges failures that occur only in the first try, and checks which of them fail the run.

use std::assert_matches;
use std::process::{self, Command};
use std::thread;
use std::time::Duration;

use tenure_blocking::{BlockingLock, Error, memory};
use tenure_support::retry::forge::{check, run};
use tenure_support::witness::{Witness, check_at_end};
use tenure_support::{
    Failure, Proxy, Server, ServerVersion, Side, Stalls, TestClient, assert_in_time, key_of,
    out_of_time,
};

type Outcome = Result<(), Failure>;

const HOUR: Duration = Duration::from_hours(1);

/// Defines tests that run themselves through [`retry`], with the expected number of tries.
macro_rules! forged {
    ($($name:ident: $tries:expr, $failure:expr;)*) => { $(
        #[test]
        fn $name() -> Outcome {
            check(stringify!($name), $tries, $failure)
        }
    )* };
}

forged! {
    overlap_fails_the_run: 1, || overlap().map(drop);
    overlap_before_a_timeout_fails_the_run: 1, || {
        let _witness = overlap()?;
        Err(out_of_time("forged"))
    };
    overlap_before_a_missed_deadline_fails_the_run: 1, || {
        let _witness = overlap()?;
        miss_deadline()
    };
    plain_assertion_fails_the_run: 1, || {
        assert_matches!(memory().acquire("a"), Err(Error::Taken { .. }));
        Ok(())
    };
    plain_error_fails_the_run: 1, || Err("granted".into());
    panic_of_another_thread_fails_the_run: 1, || {
        let _ = thread::spawn(|| panic!("two holders")).join();
        miss_deadline()
    };
    repeated_effect_before_a_missed_deadline_fails_the_run: 1, || {
        let _check = check_at_end(|| Err("paid twice".into()));
        miss_deadline()
    };
    holder_that_is_never_told_of_its_loss_fails_the_run: 1, || {
        let server = Server::start(ServerVersion::selected()[0], &[])?;
        let proxy = Proxy::start(server.addr())?;
        let holder = TestClient::connect(&format!("{}?reply_timeout=5s", proxy.url()), "holder")?;
        let lock = holder.hold("a", HOUR)?;
        proxy.hold(Side::ToClient);
        server.client()?.del(&key_of("a"))?;
        holder.lost(&lock, Duration::from_millis(50)).map(drop)
    };
    expiry_without_a_stall_fails_the_run: 1, || {
        let lock = expired()?;
        Stalls::watch().assert_held(&lock, "forged");
        Ok(())
    };
    other_loss_during_a_stall_fails_the_run: 1, || {
        let locks = memory();
        let lock = locks.request("a").lease(HOUR).acquire()?;
        locks.force_release("a")?;
        lock.lost_timeout(Duration::from_mins(1));
        stall()?.assert_held(&lock, "forged");
        Ok(())
    };
    expiry_during_a_stall_is_repeated: 2, || {
        let lock = expired()?;
        stall()?.assert_held(&lock, "forged");
        Ok(())
    };
    timeout_is_repeated: 2, || Err(out_of_time("forged"));
    missed_deadline_is_repeated: 2, || thread::spawn(miss_deadline).join().unwrap();
    wait_that_times_out_is_repeated: 2, || {
        let locks = memory();
        let _held = locks.acquire("a")?;
        Ok(locks.request("a").wait(Duration::from_millis(20)).acquire().map(drop)?)
    };
    lease_that_ends_is_repeated: 2, || Ok(expired()?.check()?);
}

#[test]
fn tests_of_one_process_are_repeated_only_if_all_ran_out_of_time() -> Outcome {
    let late = "timeout_is_repeated";
    assert_eq!(run(&[late, "missed_deadline_is_repeated"])?, (true, 2));
    assert_eq!(run(&[late, "overlap_fails_the_run"])?, (false, 0));
    Ok(())
}

/// Two stores grant the same name.
fn overlap() -> Result<Witness, Failure> {
    let (witness, stores) = (Witness::start(), [memory(), memory()]);
    let (first, second) = (stores[0].acquire("a")?, stores[1].acquire("a")?);
    witness.watch(&first.held(), 1, || drop(witness.begin(&second.held(), 1)));
    Ok(witness)
}

fn expired() -> Result<BlockingLock, Error> {
    let request = memory().request("a").lease(Duration::from_millis(500));
    let lock = request.no_renew().acquire()?;
    lock.lost_timeout(Duration::from_mins(1));
    Ok(lock)
}

/// Stops this process for a while.
fn stall() -> Result<Stalls, Failure> {
    let stalls = Stalls::watch();
    let script = format!("kill -STOP {0}; sleep 0.8; kill -CONT {0}", process::id());
    Command::new("sh").args(["-c", &script]).status()?;
    Ok(stalls)
}

fn miss_deadline() -> Outcome {
    assert_in_time!(Duration::MAX.is_zero());
    Ok(())
}
