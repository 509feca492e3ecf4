//! Operating system services that every runtime needs: a clock that includes time spent suspended,
//! random bytes, and socket helpers.
//!
//! This module is for code that implements the `Runtime` trait.

use std::fmt;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use socket2::SockRef;
use tenure_core::time::Tick;

/// The shortest suspension of the machine that [`Clock`] detects, in microseconds. `Clock` measures
/// a suspension as a difference between system clocks. Smaller differences are noise, because the
/// clocks cannot be read at exactly the same time.
const MIN_SUSPENSION_US: u64 = 1_000;

/// How often [`Clock::now_for_sending`] checks for a suspension, in microseconds.
const CHECK_INTERVAL_US: u64 = 100_000;

/// A clock that keeps counting while the machine is suspended, and never goes back. It reads the
/// runtime's clock and adds the duration of all suspensions.
///
/// ```
/// use std::time::Duration;
/// use tenure_client::system::Clock;
///
/// let clock = Clock::new();
/// let before = clock.now();
/// std::thread::sleep(Duration::from_millis(2));
/// assert!(clock.now().saturating_since(before) >= Duration::from_millis(2));
/// ```
pub struct Clock<R = Instant> {
    running_clock: R,
    /// Returns the total time that the machine has spent suspended since a fixed starting point.
    suspended: Box<dyn Fn() -> Duration + Send + Sync>,
    /// How many microseconds the computer had already spent suspended when this clock was created.
    initial_suspended_time_us: u64,
    /// The total suspension time that this clock has detected so far, in microseconds. Never
    /// decreases.
    detected_suspension_us: AtomicU64,
    /// The highest time that this clock has returned, in microseconds.
    latest_reading_us: AtomicU64,
    /// The time on `running_clock` from which `now_for_sending` checks for a suspension again.
    next_check_us: AtomicU64,
}

/// A clock that is allowed to stop while the machine is suspended. Examples are [`Instant`] and the
/// clock of an async runtime, which tests can pause.
pub trait RunningClock: fmt::Debug + Send + Sync + 'static {
    /// Returns the time since a fixed starting point.
    fn elapsed(&self) -> Duration;
}

impl RunningClock for Instant {
    fn elapsed(&self) -> Duration {
        Instant::elapsed(self)
    }
}

impl Clock {
    /// Creates a clock that is based on `std::time::Instant`. The clock starts counting now.
    pub fn new() -> Clock {
        Clock::with_clocks(Instant::now(), start_measuring_suspensions())
    }

    /// Creates a clock for tests that simulate a suspended machine. `suspended` returns the total
    /// time spent suspended since a fixed starting point.
    pub fn with_suspended(suspended: impl Fn() -> Duration + Send + Sync + 'static) -> Clock {
        Clock::with_clocks(Instant::now(), suspended)
    }

    /// Converts `tick` to an [`Instant`], assuming that the machine is not suspended between now
    /// and `tick`.
    pub fn instant(&self, tick: Tick) -> Instant {
        // If the time is too far away for an `Instant`, use a month from now.
        let month = Duration::from_hours(30 * 24);
        let instant = self.running_clock.checked_add(self.running_time_at(tick));
        instant.unwrap_or_else(|| Instant::now() + month)
    }
}

impl Default for Clock {
    fn default() -> Clock {
        Clock::new()
    }
}

impl<R: RunningClock> Clock<R> {
    /// Creates a clock that is based on a runtime's clock. `suspended` returns how long the
    /// computer has been suspended in total.
    pub fn with_clocks(
        running_clock: R,
        suspended: impl Fn() -> Duration + Send + Sync + 'static,
    ) -> Clock<R> {
        Clock {
            running_clock,
            initial_suspended_time_us: micros(suspended()),
            suspended: Box::new(suspended),
            detected_suspension_us: AtomicU64::new(0),
            latest_reading_us: AtomicU64::new(0),
            next_check_us: AtomicU64::new(0),
        }
    }

    /// Returns [`now`](Clock::now) as the time since this clock was created, as a `Host` of the
    /// step driver needs it.
    pub fn uptime(&self) -> Duration {
        self.now().saturating_since(Tick::ZERO)
    }

    /// Returns the current time. The result includes any time during which the computer was
    /// suspended.
    pub fn now(&self) -> Tick {
        // Call `elapsed` before `suspended`. If the computer sleeps between the two calls, this
        // order ensures that the sleep is counted.
        let elapsed = micros(self.running_clock.elapsed());
        let suspended = micros((self.suspended)()).saturating_sub(self.initial_suspended_time_us);
        let detected = self.detected_suspension_us.load(Ordering::Relaxed);
        let suspension = if suspended >= detected + MIN_SUSPENSION_US {
            self.detected_suspension_us
                .fetch_max(suspended, Ordering::Relaxed)
                .max(suspended)
        } else {
            detected
        };
        self.to_monotonic_tick(elapsed + suspension)
    }

    /// Returns the current time, but checks at most every 100 ms whether the computer was
    /// suspended. So this method is faster than [`now`](Clock::now). Use it to implement
    /// [`Runtime::now_for_sending`](crate::runtime::Runtime::now_for_sending).
    pub fn now_for_sending(&self) -> Tick {
        let elapsed = micros(self.running_clock.elapsed());
        // An idle client never calls `now`, and fast hardware looks like seconds of suspension in a
        // week. That time must not count against the timeouts of the next request.
        if elapsed >= self.next_check_us.load(Ordering::Acquire) {
            return self.now_with_check(elapsed);
        }
        self.to_monotonic_tick(elapsed + self.detected_suspension_us.load(Ordering::Relaxed))
    }

    #[cold]
    fn now_with_check(&self, elapsed: u64) -> Tick {
        // Other threads must not skip the check before its result is stored.
        let now = self.now();
        let next_check_us = elapsed.saturating_add(CHECK_INTERVAL_US);
        self.next_check_us.store(next_check_us, Ordering::Release);
        now
    }

    /// Converts `now` to a [`Tick`]. The result never decreases, even if several threads read the
    /// clock at the same time.
    fn to_monotonic_tick(&self, now: u64) -> Tick {
        let latest_reading_us = self.latest_reading_us.load(Ordering::Relaxed);
        if now > latest_reading_us {
            self.latest_reading_us.fetch_max(now, Ordering::Relaxed);
        }
        Tick::from_micros(now.max(latest_reading_us))
    }

    /// Converts `tick` to a time on the runtime's clock. If you set a timer to the returned time,
    /// the timer can fire before `tick`. It fires after `tick` only if the computer is suspended in
    /// the meantime.
    pub fn running_time_at(&self, tick: Tick) -> Duration {
        let suspension = self.detected_suspension_us.load(Ordering::Relaxed);
        Duration::from_micros(tick.as_micros().saturating_sub(suspension))
    }

    /// Returns the runtime's clock.
    pub fn running_clock(&self) -> &R {
        &self.running_clock
    }
}

impl<R: RunningClock> fmt::Debug for Clock<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Clock")
            .field("running_clock", &self.running_clock)
            .finish_non_exhaustive()
    }
}

/// Fills `bytes` with unpredictable random bytes. This function is meant for
/// [`Runtime::entropy`](crate::runtime::Runtime::entropy).
///
/// # Errors
/// Returns an error if the system has no entropy.
pub fn entropy(bytes: &mut [u8]) -> io::Result<()> {
    getrandom::fill(bytes).map_err(io::Error::from)
}

/// Closes a TCP connection with a reset, which discards any undelivered data. Use this function to
/// implement [`Stream::abort`](crate::runtime::Stream::abort).
pub fn reset_connection<'s>(socket: impl Into<SockRef<'s>>) {
    let socket = socket.into();
    // Ignore an error from `set_linger`. If the call fails, a buffered command can still reach the
    // server after the socket is closed. At worst, that command acquires a lock, which stays taken
    // until its key expires.
    let _ = socket.set_linger(Some(Duration::ZERO));
    // Reset the connection now. Closing the socket is not enough while another thread is waiting on
    // it, or while a forked child has it open.
    #[cfg(any(target_os = "linux", target_os = "android"))]
    let _ = rustix::net::connect_unspec(&*socket);
}

/// Writes as many bytes as a non-blocking socket accepts. If the peer has closed the connection,
/// returns an error instead of raising SIGPIPE, which could terminate the program.
///
/// # Errors
/// Returns `WouldBlock` if the socket is not ready for writing. Any other error from the operating
/// system is returned unchanged.
pub fn send<'s>(socket: impl Into<SockRef<'s>>, bytes: &[u8]) -> io::Result<usize> {
    const NO_SIGPIPE_FLAG: i32 = cfg_select! {
        any(target_os = "linux", target_os = "android") => {
            rustix::net::SendFlags::NOSIGNAL.bits() as i32
        }
        // No flag is needed here: on Apple systems, SIGPIPE is disabled when the socket is created,
        // and Windows does not have this signal.
        _ => 0,
    };

    socket.into().send_with_flags(bytes, NO_SIGPIPE_FLAG)
}

fn micros(span: Duration) -> u64 {
    span.as_secs()
        .saturating_mul(1_000_000)
        .saturating_add(u64::from(span.subsec_micros()))
}

/// Returns a function that measures how far the monotonic clock has fallen behind since
/// `start_measuring_suspensions` was called. The clock falls behind while the computer is
/// suspended, or while the operating system slows the clock down.
#[cfg(any(target_os = "linux", target_os = "android"))]
pub fn start_measuring_suspensions() -> impl Fn() -> Duration + Send + Sync + 'static {
    let start = read_clocks();
    move || time_suspended_between(start, read_clocks())
}

/// Returns a function that always returns zero, because this system has no second clock to compare
/// with. On Windows, the monotonic clock of the standard library already counts suspensions. On
/// Apple systems, the monotonic clock stops during a suspension, so the suspension is not detected.
#[cfg(not(any(target_os = "linux", target_os = "android")))]
pub fn start_measuring_suspensions() -> impl Fn() -> Duration + Send + Sync + 'static {
    || Duration::ZERO
}

/// The readings of three clocks, in nanoseconds:
///
/// - `Boottime` keeps counting while the machine is suspended.
/// - `MonotonicRaw` stops during a suspension, and always runs at the speed of the hardware.
/// - `Monotonic` stops during a suspension, and NTP can speed it up or slow it down.
#[cfg(any(target_os = "linux", target_os = "android", test))]
type ClockReadings = [u64; 3];

#[cfg(any(target_os = "linux", target_os = "android"))]
#[inline]
fn read_clocks() -> ClockReadings {
    use rustix::time::{ClockId, Timespec, clock_gettime};

    // Read `Monotonic` last. If it were read first, it would seem to lag behind the other clocks,
    // which looks like a suspension. If the machine is really suspended between two of these
    // readings, the next call detects the suspension.
    [ClockId::Boottime, ClockId::MonotonicRaw, ClockId::Monotonic].map(|clock| {
        let Timespec { tv_sec, tv_nsec } = clock_gettime(clock);
        // These clocks are never negative. A `u64` can hold 584 years in nanoseconds, so this does
        // not overflow.
        tv_sec as u64 * 1_000_000_000 + tv_nsec as u64
    })
}

/// Compares how far each clock has advanced from `start` to `now`. Returns by how much `Monotonic`
/// lags behind the other two.
///
/// The two lags add up. If the hardware runs fast, `MonotonicRaw` gains seconds in a week, and that
/// must not hide a suspension.
#[cfg(any(target_os = "linux", target_os = "android", test))]
fn time_suspended_between(start: ClockReadings, now: ClockReadings) -> Duration {
    let [boot, raw, counted] = std::array::from_fn(|i| now[i].saturating_sub(start[i]));
    Duration::from_nanos(boot.saturating_sub(counted) + raw.saturating_sub(counted))
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;

    const DAY: Duration = Duration::from_hours(24);

    /// A Linux host whose hardware is 20 ppm fast, which NTP corrects.
    #[derive(Clone, Debug, Default)]
    struct Host(Arc<Mutex<ClockReadings>>);

    impl Host {
        fn clock(&self) -> Clock<Host> {
            let host = self.clone();
            let suspended = move || time_suspended_between([0; 3], *host.0.lock().unwrap());
            Clock::with_clocks(self.clone(), suspended)
        }

        fn run(&self, time: Duration) {
            let ns = time.as_nanos() as u64;
            let [boot, raw, monotonic] = &mut *self.0.lock().unwrap();
            *boot += ns;
            *raw += ns + ns / 50_000;
            *monotonic += ns;
        }

        fn sleep(&self, time: Duration) {
            let [boot, ..] = &mut *self.0.lock().unwrap();
            *boot += time.as_nanos() as u64;
        }
    }

    impl RunningClock for Host {
        fn elapsed(&self) -> Duration {
            let [.., monotonic] = *self.0.lock().unwrap();
            Duration::from_nanos(monotonic)
        }
    }

    #[test]
    fn request_after_an_idle_week_does_not_begin_in_the_past() {
        let host = Host::default();
        let clock = host.clock();
        for _ in 0..13 {
            host.run(7 * DAY);
            assert_eq!(clock.now_for_sending(), clock.now());
        }
    }

    #[test]
    fn frequent_requests_do_not_hide_a_suspension() {
        let host = Host::default();
        let clock = host.clock();
        clock.now_for_sending();
        host.sleep(DAY);
        for _ in 0..20 {
            clock.now_for_sending();
            host.run(Duration::from_millis(10));
        }
        assert_eq!(clock.now_for_sending(), clock.now());
    }

    #[test]
    fn rule_s12_suspension_counts_in_full_at_any_age() {
        let sleep = Duration::from_secs(45);
        let host = Host::default();
        let clock = host.clock();
        for day in 1..=90 {
            host.run(DAY);
            let before = clock.now();
            if day % 30 == 0 {
                host.sleep(sleep);
                assert_eq!(clock.now().saturating_since(before), sleep, "day {day}");
            }
        }
    }

    fn clocks(monotonic: u64, boot: u64, raw: u64) -> ClockReadings {
        [boot, raw, monotonic].map(|seconds| seconds * 1_000_000_000)
    }

    #[test]
    fn initial_clock_offsets_do_not_count_as_suspended_time() {
        // At `start`, `MonotonicRaw` is 50 s ahead of the other clocks. The machine then runs for
        // 10 s and is suspended for 40 s. Only `Boottime` counts the suspension.
        let start = clocks(1_000, 1_000, 1_050);
        assert_eq!(
            time_suspended_between(start, clocks(1_010, 1_050, 1_060)),
            Duration::from_secs(40)
        );
        // The machine was suspended for hours before `start`, which must not affect the result.
        // After `start`, `Monotonic` runs slow and falls 10 s behind `MonotonicRaw`. These 10 s
        // count as suspended time.
        let start = clocks(1_000, 9_000, 1_000);
        assert_eq!(
            time_suspended_between(start, clocks(1_090, 9_090, 1_100)),
            Duration::from_secs(10)
        );
        assert_eq!(
            time_suspended_between(start, clocks(1_000, 9_000, 1_000)),
            Duration::ZERO
        );
    }

    #[test]
    fn suspended_time_is_near_zero_without_a_suspension() {
        let suspended_time = start_measuring_suspensions();
        assert!(suspended_time() < Duration::from_secs(1));
    }
}
