//! The names of the first release, deprecated and hidden from the documentation.
//!
//! The crate root re-exports the public items of this module. `checker` and `history` re-export the
//! module of their name.

#![allow(deprecated)]

use tenure_core::old_names;

use crate::{Client, ServerHandle, ServerMode, Sim, SimRuntime, Threads, World};

old_names! {
    type SimBinding = SimRuntime;
    use Dialect = crate::ServerModel;
    use Mood = crate::ServerMode;
}

impl Client {
    old_names! {
        fn binding(&self) -> SimRuntime = runtime;
        fn stood_still(&self, within: std::time::Duration) -> bool = was_paused_within;
    }
}

impl ServerHandle {
    old_names! {
        fn crowd_out_tracking(&self) = overflow_tracking;
        fn mood(&self, mode: ServerMode) = server_mode;
    }
}

impl ServerMode {
    old_names! {
        variant Well = Normal;
    }
}

impl Sim {
    old_names! {
        fn happened(&self) -> u64 = event_count;
    }
}

impl Threads {
    old_names! {
        fn prompt(&self) -> Threads = without_delays;
    }

    #[deprecated(note = "use `call`")]
    #[doc(hidden)]
    pub async fn ask<F: Future>(&self, future: F) -> F::Output {
        self.call(future).await
    }
}

impl World {
    old_names! {
        fn note(&self, line: impl FnOnce() -> String) = log;
    }
}

pub(crate) mod checker {
    use std::time::Duration;

    use tenure_core::old_names;

    use crate::Client;
    use crate::checker::{Assumption, CheckedRequest, Checker, HoldMarker, RequestSpec, Scope};

    old_names! {
        type Ask = CheckedRequest;
        type Mark = HoldMarker;
        type Want = RequestSpec;
    }

    impl CheckedRequest {
        old_names! {
            fn begun(&self, polls_late: bool) = started;
        }
    }

    impl Checker {
        old_names! {
            fn ask(&self, client: &Client, name: &str, spec: RequestSpec) -> CheckedRequest = register;
            fn broke(&self, assumption: Assumption, scope: Scope<'_>) = assumption_broken;
            fn clock_is_right(&self) = clock_restored;
            fn confirmed_and_not(&self) -> (u64, u64) = confirmed_and_unconfirmed;
            fn cuts(&self, client: &Client) = before_cut;
            fn has_threads(&self, client: &Client) = uses_threads;
            fn may_cool(&self, token: &str) -> bool = may_stay_taken;
            fn may_deny(&self) = allow_denied;
            fn only_outages(&self) = check_outages;
            fn only_waking(&self) = check_notifications;
            fn turns_and_overtakings(&self) -> (u64, u64) = fair_grants_and_overtakes;
            fn violation(&self, text: String) = report_violation;
        }
    }

    impl RequestSpec {
        old_names! {
            fn a_try(lease: Duration) -> Self = RequestSpec::try_once;
        }
    }
}

pub(crate) mod history {
    use tenure_core::old_names;

    use crate::history::{Fault, MIN_CLIENTS, MIN_EVENTS, Report};

    old_names! {
        const LEAST_CLIENTS: usize = MIN_CLIENTS;
        const LEAST_EVENTS: u64 = MIN_EVENTS;
    }

    impl Fault {
        old_names! {
            variant CrowdOut = OverflowTracking;
            variant Deafness = HoldReplies;
            variant Force = ForceRelease;
            variant Zombies = LateCommands;
        }
    }

    impl Report {
        old_names! {
            fn lacks(&self) -> Option<String> = too_small;
        }
    }
}
