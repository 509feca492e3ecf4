//! Knows whether a server has a replica, and decides when to look for one.

use core::time::Duration;

use crate::time::Tick;

#[derive(Clone, Debug)]
pub(super) struct Lookout {
    /// Whether the witnesses list a replica of this server.
    pub(super) is_listed: bool,
    /// Whether `INFO` has shown a replica.
    is_seen: bool,
    /// `None` if the server refuses `INFO`.
    next_look_at: Option<Tick>,
}

impl Lookout {
    pub(super) fn new(is_listed: bool) -> Lookout {
        Lookout {
            is_listed,
            is_seen: false,
            next_look_at: Some(Tick::ZERO),
        }
    }

    pub(super) fn knows_replica(&self) -> bool {
        self.is_listed || self.is_seen
    }

    /// Returns whether to send `INFO` ahead of a write. That happens once in each `interval`.
    pub(super) fn take_look(&mut self, now: Tick, interval: Duration) -> bool {
        let is_due = !self.knows_replica() && self.next_look_at.is_some_and(|at| now >= at);
        if is_due {
            self.next_look_at = Some(now + interval);
        }
        is_due
    }

    /// Handles the reply to `INFO`. `None` means that asking again is useless.
    pub(super) fn handle_look(&mut self, has_replica: Option<bool>) {
        self.is_seen = has_replica == Some(true);
        self.next_look_at = has_replica.and(self.next_look_at);
    }

    /// Forgets a replica that may be gone for good, and looks again from this time on.
    pub(super) fn forget_until(&mut self, at: Tick) {
        self.is_seen = false;
        self.next_look_at = self.next_look_at.and(Some(at));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn looks_only_while_no_replica_is_known_and_the_server_answers() {
        let interval = Duration::from_secs(10);
        let at = |seconds| Tick::ZERO + Duration::from_secs(seconds);
        assert!(!Lookout::new(true).take_look(at(0), interval));

        let mut lookout = Lookout::new(false);
        assert_eq!(
            [0, 9, 10].map(|it| lookout.take_look(at(it), interval)),
            [true, false, true]
        );
        lookout.handle_look(Some(true));
        assert!(lookout.knows_replica() && !lookout.take_look(at(99), interval));
        lookout.forget_until(at(102));
        assert_eq!(
            [101, 102].map(|it| lookout.take_look(at(it), interval)),
            [false, true]
        );
        lookout.handle_look(None);
        lookout.forget_until(at(200));
        assert!(!lookout.take_look(at(999), interval));
    }
}
