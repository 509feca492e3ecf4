//! Decides whether a denied command deserves a new login. Performs no I/O.
//!
//! A user who is dropped keeps the open connections, but loses the rights. Only a new login shows
//! whether the user is gone, or just lacks a right.

use std::time::Duration;

use tenure_core::time::Tick;

/// For how long denials are final after the denied user has logged in again.
const FINAL_FOR: Duration = Duration::from_secs(60);
/// For how long a user who replaces another one may still lack its rights.
const NEW_FOR: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct Denials {
    user: Option<String>,
    awaits_login: bool,
    final_until: Option<Tick>,
    new_until: Option<Tick>,
}

impl Denials {
    /// Returns whether to repeat the command after a new login.
    pub(super) fn handle_denial(&mut self, now: Tick) -> bool {
        self.awaits_login = self.final_until.is_none_or(|end| now >= end);
        self.awaits_login
    }

    pub(super) fn is_user_new(&self, now: Tick) -> bool {
        self.new_until.is_some_and(|end| now < end)
    }

    pub(super) fn handle_login(&mut self, now: Tick, user: Option<&str>) {
        if self.user.as_deref() != user {
            self.new_until = self.user.is_some().then(|| now + NEW_FOR);
            (self.user, self.final_until) = (user.map(str::to_owned), None);
        } else if self.awaits_login && !self.is_user_new(now) {
            self.final_until = Some(now + FINAL_FOR);
        }
        self.awaits_login = false;
    }
}
