//! Keeps a step of the wall clock from ending or stretching a lease.
//!
//! The file has times of the wall clock. But the row of a lease or a waiter also has a [`Stamp`],
//! which says by how much that clock was ahead of the machine's uptime. If that differs later, the
//! clock was set, and the lease ends that much earlier or later. Each row stands for itself, so no
//! step is counted twice, and a row without a stamp never moves.

/// A smaller difference, in milliseconds, comes from reading two clocks one after the other.
const JITTER_MS: i64 = 5;

/// The time of a command. It is read after the command can write, so no command sees an earlier
/// time than the previous one, unless the clock is set.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Now {
    pub(crate) us: u64,
    /// The time as it is stored in the file: in whole milliseconds, rounded down.
    pub(crate) ms: i64,
    /// `None` if the machine does not tell its uptime.
    pub(crate) clocks: Option<Clocks>,
}

impl Now {
    pub(crate) fn of(us: u64) -> Now {
        let ms = i64::try_from(us / 1_000).unwrap_or(i64::MAX);
        Now {
            us,
            ms,
            clocks: None,
        }
    }
}

/// The clock that counts the time since the machine was started, including suspensions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Machine {
    boot: i64,
    /// By how much the time namespace of this process shifts that clock.
    offset_us: i64,
    read_us: fn() -> i64,
}

/// How the two clocks relate at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Clocks {
    /// Identifies this start of the machine. Some containers have their own.
    pub(crate) boot: i64,
    /// By how much the wall clock is ahead of the uptime.
    pub(crate) ahead_ms: i64,
}

/// The clocks when a lease was written, and what was left of it then.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stamp {
    pub(crate) clocks: Clocks,
    pub(crate) lease_ms: i64,
}

impl Machine {
    #[cfg(target_os = "linux")]
    pub(crate) fn read() -> Option<Machine> {
        use std::fs::{read_link, read_to_string};

        use rustix::time::{ClockId, clock_gettime};

        let boot = read_to_string("/proc/sys/kernel/random/boot_id")
            .ok()?
            .replace('-', "");
        // The kernel shows only the offsets of this process's children.
        let namespace = |name| read_link(format!("/proc/self/ns/{name}")).ok();
        if namespace("time") != namespace("time_for_children") {
            return None;
        }
        let offsets = read_to_string("/proc/self/timens_offsets").unwrap_or_default();
        let offset = offsets
            .lines()
            .find_map(|line| line.strip_prefix("boottime"));
        let mut numbers = offset
            .unwrap_or("0 0")
            .split_whitespace()
            .map(str::parse::<i64>);
        Some(Machine {
            boot: i64::from_str_radix(boot.get(..15)?, 16).ok()?,
            offset_us: numbers.next()?.ok()? * 1_000_000 + numbers.next()?.ok()? / 1_000,
            read_us: || {
                let time = clock_gettime(ClockId::Boottime);
                std::time::Duration::try_from(time).map_or(0, |it| it.as_micros() as i64)
            },
        })
    }

    #[cfg(not(target_os = "linux"))]
    pub(crate) fn read() -> Option<Machine> {
        None
    }

    /// Call this after the wall clock was read. A pause between the two then only lengthens a lease.
    pub(crate) fn compare(&self, wall_us: u64) -> Clocks {
        let uptime_us = (self.read_us)() - self.offset_us;
        let ahead_us = i64::try_from(wall_us)
            .unwrap_or(i64::MAX)
            .saturating_sub(uptime_us);
        Clocks {
            boot: self.boot,
            ahead_ms: ahead_us / 1_000,
        }
    }
}

impl Stamp {
    /// Returns when a lease that was stored with the end `until_ms` really ends.
    pub(crate) fn end_ms(self, until_ms: i64, now: Now) -> i64 {
        let Some(clocks) = now.clocks else {
            return until_ms;
        };
        // After a reboot, or in another container, no step is known.
        let step_ms = match clocks.boot == self.clocks.boot {
            true => clocks.ahead_ms.saturating_sub(self.clocks.ahead_ms),
            false => 0,
        };
        // No lease has more time left than when it was written. In one boot, it can seem so after a
        // snapshot of the machine has set the uptime back.
        let end_ms = (until_ms.saturating_add(step_ms)).min(now.ms.saturating_add(self.lease_ms));
        if end_ms.abs_diff(until_ms) <= JITTER_MS.unsigned_abs() {
            until_ms
        } else {
            end_ms
        }
    }
}

#[cfg(test)]
mod tests;
