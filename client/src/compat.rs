//! The names of the first release, deprecated and hidden from the documentation.
//!
//! The crate root re-exports the public items of this module. `engine`, `fence` and `system`
//! re-export the module of their name.

#![allow(deprecated)]

use std::time::Duration;

#[doc(hidden)]
pub use tenure_core::old_names;

use crate::runtime::{BlockingReader, SocketReadPermit};
#[doc(hidden)]
pub use crate::runtime::{Driver, Tick, connect_with, memory_with};
use crate::{
    Acquire, Close, Config, Error, Event, ForceRelease, GetStoreInfo, Inspect, List, LockOptions,
    Locks, NoNotifications, Reason, Request, StoreInfo, TryAcquire,
};

old_names! {
    type Acquiring = Acquire;
    type Borrowed = SocketReadPermit;
    type Closing = Close;
    type Examination = StoreInfo;
    type Examining = GetStoreInfo;
    type Forcing = ForceRelease;
    type Inspecting = Inspect;
    type Listing = List;
    type Pump = BlockingReader;
    type Trying = TryAcquire;
    use Binding = crate::runtime::Runtime;
    use Flavour = crate::ServerKind;
    use LinkFault = crate::ConnectionFault;
    use Unfit = crate::UnsuitableServer;
    use Unwatched = crate::NoNotifications;
}

/// Returns the current name of a URL parameter.
pub(crate) fn url_parameter(name: &str) -> &str {
    match name {
        "connect_limit" => "connect_timeout",
        "reconnect_limit" => "max_reconnect_delay",
        "reply_limit" => "reply_timeout",
        _ => name,
    }
}

impl Config {
    old_names! {
        fn connect_limit(self, limit: Duration) -> Self = connect_timeout;
        fn no_wake_ups(self) -> Self = polling_only;
        fn poll_limit(self, limit: Duration) -> Self = max_poll_interval;
        fn reconnect_limit(self, limit: Duration) -> Self = max_reconnect_delay;
        fn reply_limit(self, limit: Duration) -> Self = reply_timeout;
    }
}

impl LockOptions {
    old_names! {
        const fn at_least(self, hold: Duration) -> Self = min_hold;
        const fn fence_from(self, floor: u64) -> Self = fence_above;
        const fn reply_limit(self, limit: Duration) -> Self = reply_timeout;
        const fn rotate(self) -> Self = rotate_token;
    }
}

impl Request {
    old_names! {
        fn at_least(self, hold: Duration) -> Self = min_hold;
        fn fence_from(self, floor: u64) -> Self = fence_above;
        fn reply_limit(self, limit: Duration) -> Self = reply_timeout;
        fn rotate(self) -> Self = rotate_token;
    }
}

impl Locks {
    old_names! {
        fn examine(&self) -> GetStoreInfo = store_info;
    }
}

impl Error {
    old_names! {
        variant MaybeDone(Reason) = OutcomeUnknown;
    }
}

impl<'a> Event<'a> {
    old_names! {
        variant Unwatched(&'a NoNotifications) = NoNotifications;
    }
}

impl Driver {
    old_names! {
        fn pump(&self) -> BlockingReader = blocking_reader;
    }
}

#[deprecated(note = "`BlockingReader::read_available_data` needs no buffers")]
#[doc(hidden)]
#[derive(Debug, Default)]
pub struct Room;

impl BlockingReader {
    old_names! {
        fn borrow(&self) -> Option<SocketReadPermit> = acquire_read_permit;
        fn give_back(&self, permit: SocketReadPermit) = return_read_permit;
        fn goes_on(&self, permit: SocketReadPermit) -> bool = may_keep_reading;
        fn look_away(&self) -> bool = pause_reading;
    }

    #[deprecated(note = "use `read_available_data`")]
    #[doc(hidden)]
    pub fn turn(&self, permit: SocketReadPermit, _room: &mut Room) -> bool {
        self.read_available_data(permit)
    }
}

#[deprecated(note = "use the futures in the crate root")]
#[doc(hidden)]
pub mod asking {
    pub use super::{Examining, Forcing, Inspecting, Listing};
}

#[deprecated(note = "use `runtime`")]
#[doc(hidden)]
pub mod binding {
    pub use super::Binding;
    pub use crate::runtime::{Endpoint, Stream, Timer};
}

pub(crate) mod engine {
    use crate::engine::KeyInfo;
    use crate::types::store_error::StoreError;

    tenure_core::old_names! {
        type Found = KeyInfo;
        type Trouble = StoreError;
    }
}

pub(crate) mod fence {
    use tenure_core::old_names;

    use crate::ConfigError;
    use crate::fence::{FencedWrite, WriteResult};

    old_names! {
        type Guarded = FencedWrite;
        use Written = crate::fence::WriteResult;
    }

    impl FencedWrite {
        old_names! {
            fn write(prefix: &str, name: &[u8], fence: u64, data: &[u8], value: &[u8]) -> Result<Self, ConfigError> = FencedWrite::new;
        }
    }

    impl WriteResult {
        old_names! {
            variant Newer = Outdated;
        }
    }
}

#[cfg(feature = "system")]
pub(crate) mod system {
    use std::time::Duration;

    use tenure_core::old_names;

    use crate::os::system::{Clock, RunningClock, start_measuring_suspensions};
    use crate::runtime::Tick;

    old_names! {
        use Running = crate::os::system::RunningClock;
        fn suspended() -> impl Fn() -> Duration + Send + Sync + 'static = start_measuring_suspensions;
    }

    impl<R: RunningClock> Clock<R> {
        old_names! {
            fn over(running: R, suspended: impl Fn() -> Duration + Send + Sync + 'static) -> Self = Clock::with_clocks;
            fn running(&self) -> &R = running_clock;
            fn running_at(&self, tick: Tick) -> Duration = running_time_at;
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::Config;

    fn settings(url: &str) -> String {
        format!("{:?}", Config::from_url(url).unwrap())
    }

    fn refusal(url: &str) -> String {
        Config::from_url(url).unwrap_err().to_string()
    }

    #[test]
    fn old_url_parameters_set_what_the_new_ones_set() {
        let server_parameters = [
            ("connect_limit", "connect_timeout"),
            ("reply_limit", "reply_timeout"),
            ("reconnect_limit", "max_reconnect_delay"),
        ];
        for (store, parameters) in [
            ("redis://host/1", &server_parameters[..]),
            ("valkey+unix:///socket", &server_parameters[..]),
            ("sqlite:locks.db", &server_parameters[1..2]),
        ] {
            for (old, new) in parameters {
                let with_old_name = settings(&format!("{store}?{old}=750ms"));
                assert_eq!(with_old_name, settings(&format!("{store}?{new}=750ms")));
                assert_ne!(with_old_name, settings(store));

                let error = refusal(&format!("{store}?{old}=1s&{new}=1s"));
                assert!(error.contains(&format!("`{new}` twice")), "{error}");
            }
        }
    }

    #[test]
    fn errors_list_only_the_new_url_parameters() {
        let error = refusal("redis://host?reply=1s");
        assert!(
            error.contains("reply_timeout") && !error.contains("_limit"),
            "{error}"
        );
        let error = refusal("sqlite:locks.db?connect_limit=1s");
        assert!(
            error.contains("`connect_limit` of the URL is not known"),
            "{error}"
        );
    }
}
