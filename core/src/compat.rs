//! The names of the first release, deprecated and hidden from the documentation.
//!
//! Each module here holds the old names of the public module of the same name, which re-exports
//! them. Enums keep their old names as re-exports, because variants cannot be imported through a
//! type alias.

#![allow(deprecated)]

#[cfg(feature = "alloc")]
mod adapters;
#[cfg(feature = "alloc")]
mod alloc_members;
mod macros;
mod members;

pub(crate) mod config {
    use core::time::Duration;

    use crate::config::*;

    crate::old_names! {
        type Terms = Timing;
        const MAX_NAME: usize = MAX_NAME_LENGTH;
        const MAX_PREFIX: usize = MAX_PREFIX_LENGTH;
        const MAX_LABEL: usize = MAX_LABEL_LENGTH;
        const REPLY_LIMIT: Duration = DEFAULT_REPLY_TIMEOUT;
        const POLL_LIMIT: Duration = DEFAULT_MAX_POLL_INTERVAL;
        const WAITER_LEASE: Duration = DEFAULT_WAITER_LEASE;
    }
}

pub(crate) mod error {
    crate::old_names! {
        use LinkFault = crate::error::ConnectionFault;
        use Unfit = crate::error::UnsuitableServer;
    }
}

pub(crate) mod fence {
    use crate::fence::*;

    crate::old_names! {
        const DAY: u64 = DAY_US;
        fn mint(now_us: u64, counter: Option<u64>, floor: u64) -> Result<u64, FenceFault> = new_fence;
    }

    #[deprecated(note = "use `counter_expiry_ms`")]
    #[doc(hidden)]
    pub const fn kept_until_ms(fence: u64) -> u64 {
        counter_expiry_ms(fence)
    }
}

pub(crate) mod lease {
    use crate::lease::{AttemptsToCleanUp, LeaseOp, Loss};

    crate::old_names! {
        type Leftovers = AttemptsToCleanUp;
        type Lost = Loss;
        type Op = LeaseOp;
        use Event = crate::lease::LeaseEvent;
        use Vanished = crate::lease::KeyLoss;
    }

    pub(crate) mod table {
        use crate::lease::table::{INPUT_COUNT, STATE_COUNT};

        crate::old_names! {
            const INPUTS: usize = INPUT_COUNT;
            const STATES: usize = STATE_COUNT;
            use Act = crate::lease::table::LeaseAction;
        }
    }
}

#[cfg(feature = "alloc")]
pub(crate) mod leases {
    pub use super::adapters::{Event, Leases, Request};
    use crate::leases::ErrorReport;

    crate::old_names! {
        type Fault = ErrorReport;
        use Notice = crate::leases::EventKind;
    }
}

#[cfg(feature = "alloc")]
pub(crate) mod names {
    use alloc::string::String;
    use alloc::vec::Vec;

    use crate::names::*;

    crate::old_names! {
        type Value = Token;
        const ALIVE: &str = WAITER_LEASES_SUFFIX;
        const FENCE: &str = FENCE_SUFFIX;
        const FORCED: &str = FORCE_RELEASE_SUFFIX;
        const QUEUE: &str = QUEUE_SUFFIX;
        use Mark = crate::names::TokenKind;
        fn fitting_label(label: &str) -> String = shorten_label;
        fn forced_by<'a>(marker: &'a [u8], token: &[u8]) -> Option<&'a str> = force_released_by;
        fn glob(start: &[u8]) -> Vec<u8> = glob_pattern;
    }
}

pub(crate) mod time {
    crate::old_names! {
        use Reason = crate::time::DeadlineReason;
    }
}

#[cfg(feature = "alloc")]
#[deprecated(note = "use `queries`")]
#[doc(hidden)]
pub mod ask {
    use crate::queries;
    pub use crate::queries::Warning;

    crate::old_names! {
        type Answer = queries::QueryResult;
        type AskId = queries::QueryId;
        type Asks = queries::Queries;
        type Examined = queries::StoreFacts;
        type Found = queries::LockInfo;
        type Listed = queries::LockList;
        type Question<'a> = queries::Query;
        type Removed = queries::LockInfo;
        type Step<'a> = queries::QueryStep;
        use Known = crate::queries::Answer;
    }
}

#[cfg(feature = "alloc")]
#[deprecated(note = "use `connection`")]
#[doc(hidden)]
pub mod conn {
    pub use super::adapters::Reply;
    use crate::connection;
    pub use crate::connection::{Incoming, ServerInfo};

    crate::old_names! {
        type Conn<T> = connection::Connection<T>;
        type ConnConfig = connection::ConnectionConfig;
        type Orphan<T> = connection::UnansweredRequest<T>;
        use Flavour = crate::connection::ServerKind;
    }
}

#[cfg(feature = "alloc")]
#[deprecated(note = "use `redis`")]
#[doc(hidden)]
pub mod mux {
    pub use super::adapters::{Mux, Output};
    use crate::redis;

    crate::old_names! {
        type MuxConfig = redis::RedisConfig;
        use LinkEvent = crate::redis::ConnectionEvent;
        use Unwatched = crate::redis::NoNotifications;
    }
}

#[cfg(feature = "alloc")]
#[deprecated(note = "use `commands`")]
#[doc(hidden)]
pub mod plan {
    pub use super::adapters::Call;
    use crate::commands;
    pub use crate::commands::{RENEW, Risk, Script};

    crate::old_names! {
        type Dialect = commands::Capabilities;
        type Partial = commands::PartialReply;
        type Probe = commands::QueryExchange;
        const ADOPT: Script = commands::REPLACE_TOKEN;
        const CLEAR: Script = commands::RELEASE;
        const COOL: Script = commands::RELEASE_WITH_MIN_HOLD;
        const MINT: Script = commands::ACQUIRE_FENCED;
        const PASS: Script = commands::HAND_OVER;
        const REMOVE: Script = commands::FORCE_RELEASE;
        const TAKE: Script = commands::ACQUIRE_FAIR;
        use Form = crate::commands::CommandForm;
        use Info = crate::commands::InfoSection;
        use Sent = crate::commands::ScriptForm;
    }
}
