//! Tests how much a thread does for other threads when it ends a set of locks.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::thread::{self, ThreadId};
use std::time::Duration;

use tenure_blocking::open_with;
use tenure_client::engine::{self, Action, Command, KeyHolder, KeyState, Reply};

use crate::engine::{config, store_with};

const SET_SIZE: usize = 100;

struct Call {
    thread: ThreadId,
    releases_set: bool,
}

/// Reports each command, and grants every name but `taken`.
struct ReportingStore(Sender<Call>);

impl ReportingStore {
    fn run(&self, command: &Command<'_>) -> Reply {
        // During this round trip, the other threads queue their next commands.
        thread::sleep(Duration::from_millis(1));
        let is_release = matches!(command.action, Action::Release { .. });
        let _ = self.0.send(Call {
            thread: thread::current().id(),
            releases_set: is_release && command.key.ends_with(b"-of-set"),
        });
        if is_release {
            Reply::released(true)
        } else if command.key.ends_with(b"taken") {
            Reply::Refused(KeyState::new(KeyHolder::Unknown))
        } else {
            Reply::Granted { fence: None }
        }
    }
}

#[test]
fn dropped_or_refused_set_returns_when_its_own_locks_are_released() {
    for last_name in [None, Some("taken".to_owned())] {
        let (sender, calls) = channel();
        let store = ReportingStore(sender);
        let store = store_with(move |command| store.run(command));
        let open = |runtime, config: &_| engine::open_with(runtime, config, store);
        let locks = &open_with(&config(), open).unwrap();
        let names = (0..SET_SIZE).map(|number| format!("{number}-of-set"));
        let request = locks.request_all(names.chain(last_name));

        let has_ended = &AtomicBool::new(false);
        let calls = thread::scope(|scope| {
            for number in 0..8 {
                scope.spawn(move || {
                    while !has_ended.load(Ordering::Relaxed) {
                        let _ = locks.acquire(number.to_string()).unwrap().release();
                    }
                });
            }
            drop(request.try_acquire());
            has_ended.store(true, Ordering::Relaxed);
            Vec::from_iter(calls.try_iter())
        });

        assert_eq!(calls.iter().filter(|it| it.releases_set).count(), SET_SIZE);
        let later = calls.iter().rev().take_while(|it| !it.releases_set);
        let for_others = later.filter(|it| it.thread == thread::current().id());
        // This thread may already wait for the store while another executes the last release.
        assert!(for_others.count() <= 1);
    }
}
