//! Fencing tokens: numbers that grow with every grant of a lock.
//!
//! This crate calls a fencing token a *fence*. The holder sends its fence with every write. The
//! resource, such as a database, remembers the highest fence so far and refuses writes with a lower
//! fence. So a former holder can do no harm, even if it has not noticed the loss of the lock yet.
//!
//! A store grants the lock and creates the fence in one transaction:
//!
//! 1. Read the lock's counter, which is the last fence.
//! 2. Call [`new_fence`] with the time of the store's clock.
//! 3. Write the new fence to the counter, and grant the lock.
//! 4. Return the fence in [`Reply::Granted`](crate::store::Reply::Granted).
//!
//! [`counter_expiry_ms`] returns the time at which the store can delete the counter. By then, the
//! current time in microseconds is greater than the last fence. A new fence is never less than the
//! current time, so fences keep growing even without the counter.
//!
//! ```
//! use tenure_core::fence::{DAY_US, FenceFault, new_fence};
//!
//! let now = 1_796_000_000_000_000;
//! // The first fence of a lock is the current time in microseconds.
//! assert_eq!(new_fence(now, None, 0), Ok(now));
//! // The next fence is higher, even if the clock has stepped back by an hour.
//! assert_eq!(new_fence(now - 3_600_000_000, Some(now), 0), Ok(now + 1));
//! // A fence is always higher than the last argument, `floor`. For example, pass the highest fence
//! // that the resource has seen.
//! assert_eq!(new_fence(now, Some(now), now + 7), Ok(now + 8));
//! // A floor or a counter more than a day ahead of the clock is refused: it must be a mistake.
//! assert_eq!(new_fence(now, None, now + DAY_US + 1), Err(FenceFault::FenceAboveTooHigh));
//! assert_eq!(new_fence(now, Some(now + DAY_US + 1), 0), Err(FenceFault::CounterTooHigh));
//! ```

/// One day in microseconds.
///
/// Fences are Unix timestamps in microseconds. The store remembers a lock's last fence until that
/// fence is one day old. [`new_fence`] fails if the last fence, or the lower bound that the caller
/// requests, is more than one day ahead of the clock.
pub const DAY_US: u64 = 86_400_000_000;

/// The highest fence. JSON and Lua use 64-bit floating-point numbers, which represent all integers
/// up to this value exactly.
pub const MAX_FENCE: u64 = (1 << 53) - 1;

/// The reason why the store could not create a fence. Without a fence, the store does not grant the
/// lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FenceFault {
    /// The caller's lower bound for the fence (the `floor` argument of [`new_fence`]) is too high.
    /// Fences are based on timestamps, and this bound is more than a day ahead of the store's
    /// clock.
    FenceAboveTooHigh,
    /// The last fence of this lock is more than a day ahead of the store's clock.
    CounterTooHigh,
    /// The counter's key does not contain a valid fence.
    InvalidCounter,
}

/// Returns the fence (fencing token) for a lock that is being granted. `now_us` is the store's
/// current Unix time in microseconds.
///
/// The fence is higher than `counter`, which is the last fence of this lock, and higher than
/// `floor`. It is never lower than `now_us`.
///
/// # Errors
/// Returns [`FenceFault::FenceAboveTooHigh`] if `floor` is more than a day ahead of `now_us`, or is
/// at least [`MAX_FENCE`]. Returns [`FenceFault::CounterTooHigh`] if the same is true of `counter`,
/// or if `now_us` exceeds [`MAX_FENCE`].
pub fn new_fence(now_us: u64, counter: Option<u64>, floor: u64) -> Result<u64, FenceFault> {
    let counter = counter.unwrap_or(0);
    let max_previous = now_us.saturating_add(DAY_US).min(MAX_FENCE - 1);
    if floor > max_previous {
        return Err(FenceFault::FenceAboveTooHigh);
    }
    if counter > max_previous || now_us > MAX_FENCE {
        return Err(FenceFault::CounterTooHigh);
    }
    Ok(now_us.max(counter.max(floor) + 1))
}

/// Returns the expiry time of a lock's fence counter, given the counter's value `fence`. The result
/// is Unix time in milliseconds, on the store's clock.
///
/// A fence is a Unix timestamp in microseconds, and the result is one day after that timestamp. The
/// result does not depend on the current time, so setting the clock back cannot make the counter
/// expire too early.
pub const fn counter_expiry_ms(fence: u64) -> u64 {
    fence.div_ceil(1_000) + DAY_US / 1_000
}

impl core::fmt::Display for FenceFault {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(match self {
            FenceFault::FenceAboveTooHigh => {
                "fence_above is more than a day ahead of the server's clock; use a fencing token \
                 of this lock, or correct the clock"
            }
            FenceFault::CounterTooHigh => {
                "the last fencing token of this lock is more than a day ahead of the server's \
                 clock; correct the clock, or see docs/safety.md#what-fencing-tokens-guarantee"
            }
            FenceFault::InvalidCounter => {
                "the helper key `..:fence` of this lock does not contain a fencing token; delete \
                 that key"
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_s14_new_fence_is_greater_than_every_earlier_one() {
        let now = 1_796_000_000_000_000;
        for counter in [None, Some(0), Some(now - 1), Some(now), Some(now + DAY_US)] {
            for floor in [0, 1, now - 1, now, now + 5, now + DAY_US] {
                let fence = new_fence(now, counter, floor).unwrap();
                assert!(
                    fence >= now && fence > floor && counter.is_none_or(|counter| fence > counter)
                );
            }
        }
    }

    #[test]
    fn rule_s14_fence_counter_is_kept_as_long_as_it_is_needed() {
        let now = 1_796_000_000_000_123;
        let fence = new_fence(now, None, 0).unwrap();
        let deleted_at = counter_expiry_ms(fence) * 1_000;
        assert!(new_fence(deleted_at, None, 0).unwrap() > fence);
        // Even if the clock is set back by an hour, the fence counter must not expire before the
        // clock has caught up.
        assert!(
            counter_expiry_ms(new_fence(now - 3_600_000_000, Some(fence), 0).unwrap())
                > now / 1_000
        );
    }

    #[test]
    fn rule_s14_fence_more_than_a_day_ahead_is_refused() {
        let now = 1_796_000_000_000_000;
        assert_eq!(new_fence(now, None, now + DAY_US), Ok(now + DAY_US + 1));
        assert_eq!(
            new_fence(now, None, now + DAY_US + 1),
            Err(FenceFault::FenceAboveTooHigh)
        );
        assert_eq!(new_fence(now, Some(now + DAY_US), 0), Ok(now + DAY_US + 1));
        let refused = new_fence(now, Some(now + DAY_US + 1), 0);
        assert_eq!(refused, Err(FenceFault::CounterTooHigh));
        // A fence can be as high as `MAX_FENCE`, but not higher.
        assert_eq!(new_fence(MAX_FENCE, None, 0), Ok(MAX_FENCE));
        assert_eq!(new_fence(MAX_FENCE, Some(MAX_FENCE - 1), 0), Ok(MAX_FENCE));
        for now in [MAX_FENCE, u64::MAX - 5] {
            assert_eq!(
                new_fence(now, Some(MAX_FENCE), 0),
                Err(FenceFault::CounterTooHigh)
            );
            assert_eq!(
                new_fence(now, None, u64::MAX),
                Err(FenceFault::FenceAboveTooHigh)
            );
        }
        assert_eq!(
            new_fence(MAX_FENCE + 1, None, 0),
            Err(FenceFault::CounterTooHigh)
        );
    }
}
