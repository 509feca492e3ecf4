//! Decides which options apply to a request: its own, the client's defaults, and what its verb can
//! obey.

use std::mem::take;

use tenure_core::config::Wait;

use super::error::Error;
use super::options::{LockOptions, Weakening};

/// What a request does with its lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verb {
    /// `acquire`, `run` and `run_fallible`.
    Acquire,
    /// `try_acquire` and `run_or_skip`.
    Try,
    Lead,
    Once,
    #[cfg(feature = "calendar")]
    Schedule,
}

impl LockOptions {
    /// Applies `changes` to the defaults of a client.
    pub(crate) fn change_defaults(&mut self, mut changes: LockOptions) {
        self.forget_what_weakens();
        changes.inherit_what_fits(take(self));
        *self = changes;
    }

    /// Applies `changes` to the options of a request.
    pub(crate) fn change(&mut self, mut changes: LockOptions) {
        changes.promised = Weakening {
            is_shared: self.is_shared || self.promised.is_shared,
            limit: self.limit.or(self.promised.limit),
            never_renews: self.never_renews || self.promised.never_renews,
        };
        self.forget_what_weakens();
        changes.is_wait_optional = changes.wait.is_some() || self.is_wait_optional;
        changes.inherits_what_weakens = false;
        changes.inherit(self);
        *self = changes;
    }

    /// Adds the defaults that `verb` can obey.
    ///
    /// # Errors
    /// If `verb` cannot obey an option of the request itself.
    #[inline]
    pub(crate) fn settle(
        &mut self,
        verb: Verb,
        defaults: Option<&LockOptions>,
    ) -> Result<(), Error> {
        if verb == Verb::Try && self.is_wait_optional {
            self.wait = None;
        }
        if let Some(option) = self.dropped_option() {
            return Err(Error::invalid_input(format!(
                "`options(..)` would drop the earlier `{option}`; set the same in those options, or remove it"
            )));
        }
        if let Some(refusal) = self.remove_refused(verb) {
            return Err(Error::invalid_input(refusal));
        }
        if let Some(defaults) = defaults {
            self.add_defaults(verb, defaults.clone());
        }
        if verb == Verb::Try {
            self.wait = Some(Wait::Now);
        }
        Ok(())
    }

    #[inline]
    fn dropped_option(&self) -> Option<&'static str> {
        let promised = self.promised;
        if promised.limit.is_some() && promised.limit != self.limit {
            Some("limit")
        } else if promised.is_shared && !self.sharing().is_shared() {
            Some("shared")
        } else {
            (promised.never_renews && !self.never_renews).then_some("no_renew")
        }
    }

    /// Removes the options that `verb` cannot obey, and returns the message for one of them.
    #[inline]
    fn remove_refused(&mut self, verb: Verb) -> Option<&'static str> {
        let (is_once, is_loop) = match verb {
            Verb::Acquire | Verb::Try => (false, false),
            Verb::Lead => (false, true),
            Verb::Once => (true, false),
            #[cfg(feature = "calendar")]
            Verb::Schedule => (true, true),
        };
        let mut refusal = None;

        if !is_once && take(&mut self.is_at_most_once) {
            refusal = Some("`at_most_once` works only with `once` and `schedule`; use one of them");
        }
        if is_once && (self.sharing().is_shared() || self.rotates_token) {
            (self.is_shared, self.limit, self.rotates_token) = (false, None, false);
            refusal = Some(
                "`once` needs one holder with one token; remove `shared`, `limit` and \
                 `rotate_token`",
            );
        }
        if verb == Verb::Lead && self.limit.is_none() && take(&mut self.is_shared) {
            refusal = Some("with `shared`, everybody would lead; remove it, or set a `limit`");
        }
        if verb == Verb::Try && self.wait.take().is_some_and(waits) {
            refusal = Some(
                "`try_acquire` and `run_or_skip` never wait; remove `wait`, or use `acquire` or \
                 `run`",
            );
        }
        if is_loop && self.wait.take().is_some_and(|wait| wait != Wait::Forever) {
            refusal = Some("`lead` and `schedule` wait without a limit; remove `wait`");
        }
        if is_loop && take(&mut self.continues_in_drain) {
            refusal = Some("a drain ends `lead` and `schedule`; remove `while_draining`");
        }
        if self.never_renews && self.remove_renewal_options() {
            refusal = Some(
                "`renew_every` and `rotate_token` need renewals; remove them, or remove `no_renew`",
            );
        }
        refusal
    }

    fn add_defaults(&mut self, verb: Verb, mut defaults: LockOptions) {
        if !self.inherits_what_weakens {
            defaults.forget_what_weakens();
        }
        defaults.remove_refused(verb);
        self.inherit_what_fits(defaults);
    }

    /// A default gives way to an option that contradicts it. But one that is invalid by itself
    /// stays, so that its error is reported.
    fn inherit_what_fits(&mut self, mut defaults: LockOptions) {
        if self.never_renews {
            defaults.remove_renewal_options();
        } else if self.renew_every.is_some() || self.rotates_token {
            defaults.never_renews = false;
        }
        if self.sharing().is_shared() {
            defaults.min_hold = None;
        } else if self.min_hold.is_some_and(|it| !it.is_zero()) {
            (defaults.is_shared, defaults.limit) = (false, None);
        }

        // Default times were chosen for the default lease, and may not fit other times. The margin
        // stays, because it describes the clocks, and so protects every lock.
        let own = self.clone();
        self.inherit(&defaults);
        if self.timing().build().is_ok() || defaults.timing().build().is_err() {
            return;
        }
        defaults.renew_every = None;
        defaults.give_up_after = None;
        defaults.reply_timeout = None;
        let LockOptions {
            lease, max_hold, ..
        } = defaults;
        // A limit on the hold never disappears. It grows to one lease, the least that is valid.
        let one_lease = max_hold.map(|it| it.max(own.lease.unwrap_or_default()));
        for kept in [(lease, max_hold), (None, max_hold), (lease, one_lease)] {
            (defaults.lease, defaults.max_hold) = kept;
            let mut options = own.clone();
            options.inherit(&defaults);
            if options.timing().build().is_ok() {
                *self = options;
                return;
            }
        }
    }

    /// Takes each option that is not set from `earlier`.
    pub(crate) fn inherit(&mut self, earlier: &LockOptions) {
        macro_rules! inherit {
            (values: $($value:ident)*; flags: $($flag:ident)*;) => {
                // Without `..`, so that a new option cannot be forgotten.
                let LockOptions {
                    $($value,)* $($flag,)*
                    is_wait_optional: _, inherits_what_weakens: _, promised: _,
                } = *earlier;
                $(self.$value = self.$value.or($value);)*
                $(self.$flag |= $flag;)*
            };
        }
        inherit! {
            values: lease wait margin renew_every give_up_after reply_timeout time_limit max_hold
                min_hold fence_above waiter_lease max_waiters limit replicas metric_name;
            flags: never_renews rotates_token is_fenced is_fair is_shared is_on_disk
                continues_in_drain is_at_most_once steps_down_in_drain skips_late_writes
                reports_wait looks_again;
        }
    }

    /// Returns the name of an option that is set, and that changes a lock.
    pub(crate) fn first_beyond_lease_and_wait(&self) -> Option<&'static str> {
        let options = [
            ("fenced", self.is_fenced || self.fence_above.is_some()),
            ("replicas", self.replicas.is_some() || self.is_on_disk),
            ("min_hold", self.min_hold.is_some()),
            ("max_hold", self.max_hold.is_some()),
            ("time_limit", self.time_limit.is_some()),
            ("limit", self.limit.is_some()),
            ("shared", self.is_shared),
            ("max_waiters", self.max_waiters.is_some()),
            ("waiter_lease", self.waiter_lease.is_some()),
            ("fair", self.is_fair),
            ("margin", self.margin.is_some()),
            ("renew_every", self.renew_every.is_some()),
            ("give_up_after", self.give_up_after.is_some()),
            ("reply_timeout", self.reply_timeout.is_some()),
            ("no_renew", self.never_renews),
            ("rotate_token", self.rotates_token),
            ("at_most_once", self.is_at_most_once),
        ];
        options
            .into_iter()
            .find_map(|(name, is_set)| is_set.then_some(name))
    }

    fn forget_what_weakens(&mut self) {
        (self.is_shared, self.limit, self.never_renews) = (false, None, false);
    }

    /// Returns whether there were any.
    fn remove_renewal_options(&mut self) -> bool {
        self.renew_every.take().is_some() | take(&mut self.rotates_token)
    }
}

fn waits(wait: Wait) -> bool {
    match wait {
        Wait::Now => false,
        Wait::For(limit) => !limit.is_zero(),
        Wait::Forever => true,
    }
}
