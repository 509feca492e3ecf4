//! Forges failures that occur only in the first try, and checks which of them fail the run.

use std::os::unix::fs::symlink;
use std::time::Duration;
use std::{env, fs, thread};

use tenure_blocking::{Error, memory};
use tenure_support::witness::Witness;
use tenure_support::{Failure, Folder, assert_in_time, out_of_time, retry};

type Outcome = Result<(), Failure>;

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
        assert!(matches!(memory().acquire("a"), Err(Error::TimedOut { .. })));
        Ok(())
    };
    plain_error_fails_the_run: 1, || Err("granted".into());
    panic_of_another_thread_fails_the_run: 1, || {
        let _ = thread::spawn(|| panic!("two holders")).join();
        miss_deadline()
    };
    timeout_is_repeated: 2, || Err(out_of_time("forged"));
    missed_deadline_is_repeated: 2, || thread::spawn(miss_deadline).join().unwrap();
    wait_that_times_out_is_repeated: 2, || {
        let locks = memory();
        let _held = locks.acquire("a")?;
        Ok(locks.lock("a").wait(Duration::from_millis(20)).acquire().map(drop)?)
    };
    lease_that_ends_is_repeated: 2, || {
        let locks = memory();
        let lock = locks.lock("a").lease(Duration::from_millis(500)).no_renew().acquire()?;
        lock.lost_timeout(Duration::from_secs(60));
        Ok(lock.check()?)
    };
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

fn miss_deadline() -> Outcome {
    assert_in_time!(Duration::MAX.is_zero());
    Ok(())
}

fn check(name: &str, tries: usize, failure: fn() -> Outcome) -> Outcome {
    let program = env::args().next().ok_or("no program")?;
    if program.ends_with("/forger") {
        let is_first_try = fs::create_dir(program + name).is_ok();
        return if is_first_try { failure() } else { Ok(()) };
    }
    // nextest passes `--nocapture`, and Cargo does not.
    for arguments in [&[name][..], &[name, "--nocapture"]] {
        assert_eq!(run(arguments)?, (tries > 1, tries - 1));
    }
    Ok(())
}

/// Runs this program under another name. Returns whether it passed, and the number of repetitions.
fn run(arguments: &[&str]) -> Result<(bool, usize), Failure> {
    let folder = Folder::new()?;
    let [program, report] = ["forger", "report"].map(|name| folder.path().join(name));
    symlink(env::current_exe()?, &program)?;
    let arguments = [arguments, &["--exact"]].concat();
    let has_passed = retry::run(&program.to_string_lossy(), &arguments, &report)?;
    let report = fs::read_to_string(report).unwrap_or_default();
    Ok((has_passed, report.lines().count()))
}
