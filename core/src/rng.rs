//! A small random number generator for delays. It is predictable, so do not use it for secrets.
//! It also seeds the hash function of the lease table. If untrusted users can choose the names of
//! locks, the seed must be random.
//!
//! ```
//! use core::time::Duration;
//! use tenure_core::rng::Rng;
//!
//! let (mut a, mut b) = (Rng::new(7), Rng::new(7));
//! assert_eq!(a.next_u64(), b.next_u64());
//! assert!(a.duration_up_to(Duration::from_millis(10)) <= Duration::from_millis(10));
//! ```

use core::time::Duration;

use crate::time::micros;

/// A SplitMix64 generator with eight bytes of state. The same seed always produces the same
/// sequence.
///
/// This generator is random enough for the delays between retries. It is not used for tokens. The
/// random bytes of a token come from the caller.
#[derive(Clone, Debug)]
pub struct Rng(u64);

impl Rng {
    /// Creates a generator with this seed.
    pub const fn new(seed: u64) -> Rng {
        Rng(seed)
    }

    /// Returns the next 64 bits.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a random duration from zero to `max`, both included, in whole microseconds.
    pub fn duration_up_to(&mut self, max: Duration) -> Duration {
        Duration::from_micros(self.number_up_to(micros(max)))
    }

    /// Returns a random number from zero to `max`, both included.
    pub(crate) fn number_up_to(&mut self, max: u64) -> u64 {
        // Scale the number to the range with a multiplication and a shift, which is faster than
        // `%`. The small bias does not matter for a delay.
        ((u128::from(self.next_u64()) * (u128::from(max) + 1)) >> 64) as u64
    }
}
