#[test]
fn no_number_is_issued_twice_and_the_work_goes_on() {
    use tenure_sim::{FaultTest, SimHost, check_and_shrink, now};

    check_and_shrink(0..10, |seed| {
        let issued = std::sync::Mutex::new(std::collections::BTreeMap::new());
        let issue = |number| assert!(issued.lock().unwrap().insert(number, now()).is_none(), "{number} repeats");
        let test = FaultTest::new(LEASE).sentinels().server_errors();
        let sim = test.run_loop(seed, |host| lead(host.config().step_driver(host)?, SimHost::sleep, issue));
        assert!(issued.lock().unwrap().values().any(|at| *at + LEASE > sim.now()), "the work has stopped");
    });
}
