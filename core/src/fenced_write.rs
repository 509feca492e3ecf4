//! Writes data on the server of a lock, only for the holder of that lock.

use alloc::string::ToString;
use alloc::vec::Vec;
use core::fmt;

use crate::error::ConfigError;
use crate::names::{FENCE_SUFFIX, Names};

/// The most bytes that the key and the value of a [write of the driver](crate::Driver::fenced_write)
/// may have together. More would delay the renewals on the same connection.
pub(crate) const MAX_WRITE_SIZE: usize = 16 * 1024;

/// Why the client has not begun a [fenced write](crate::Driver::fenced_write).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum WriteError {
    /// The caller has already released the lock, or the request has failed.
    Released,
    /// The lock is not granted yet, is shared, or was requested without a fence.
    NoFence,
    /// The key and the value have more than 16 KiB together.
    TooLarge,
    /// In a cluster, the key is not in the slot of the lock.
    OtherSlot,
}

impl fmt::Display for WriteError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            WriteError::Released => "the lock was released before this write; write first",
            WriteError::NoFence => {
                "a fenced write needs an exclusive lock that was granted with a fence"
            }
            WriteError::TooLarge => "the key and the value of a fenced write have more than 16 KiB",
            WriteError::OtherSlot => {
                "in a cluster, a fenced write needs a key in the slot of its lock; use `data_key`"
            }
        })
    }
}

impl core::error::Error for WriteError {}

/// A script for another client of Redis or Valkey, which writes a value only if the writer still holds
/// the lock. The writer proves this with its fence. The script also refuses the write if the data
/// already has a higher fence.
///
/// **A failover can lose these writes, also after `WAIT`,** because the old primary and its other
/// replicas go on confirming. The method `fenced_write` of a held lock or of the driver prevents that.
///
/// The data must be on the same server as the lock. The check and the write are one atomic step, so
/// only the current holder can write. Process pauses and clock differences do not affect this
/// guarantee.
///
/// The script stores the data in a Redis hash with the fields `value` and `fence`. Send the script
/// with any Redis client, as `EVAL <text> 3 <keys> <arguments>`, using the fields of this struct.
/// Pass the integer reply to [`WriteResult::of`]. While the lock is shared, the script writes
/// nothing, and the server replies with the error `WRONGTYPE`.
///
/// ```
/// use tenure_core::{FencedWrite, WriteResult};
///
/// let fence = 1_796_000_000_000_000;
/// let write = FencedWrite::new("lock:", b"ledger", fence, b"lock:{lock:ledger}:data:total", b"42")?;
/// let mut words: Vec<&[u8]> = vec![b"EVAL", write.text.as_bytes(), b"3"];
/// words.extend(write.keys.iter().map(Vec::as_slice));
/// words.extend(write.arguments.iter().map(Vec::as_slice));
/// assert_eq!(words[3], b"lock:ledger");
/// // The server replies with the integer 1.
/// assert_eq!(WriteResult::of(1), Some(WriteResult::Done));
/// # Ok::<(), tenure_core::ConfigError>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FencedWrite {
    /// The source code of the script.
    pub text: &'static str,
    /// The key of the lock, the key of its fence counter, and the key of the data.
    pub keys: [Vec<u8>; 3],
    /// The fence and the value.
    pub arguments: [Vec<u8>; 2],
}

/// The result of a [`FencedWrite`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum WriteResult {
    /// The value was written.
    Done,
    /// Nothing was written. Either the writer no longer holds the lock, or the server no longer
    /// remembers the lock's latest fence. The server keeps that fence for one day, and the holder
    /// extends that time every three hours.
    NotHeld,
    /// Nothing was written, because the data has a higher fence although the writer holds its lock.
    /// Usually, another lock writes to the same key.
    Outdated,
}

const WRITE_SCRIPT: &str = crate::__server_code!(Lua, "commands/lua/", "fenced_write.lua", []);

impl FencedWrite {
    /// Creates a script that writes `value` to the Redis hash whose key is `data`. The writer must
    /// hold the lock `name` with the given `fence`.
    ///
    /// `prefix` is the client's key prefix, which is `lock:` by default. On a cluster, `data` must
    /// be in the same slot as the lock, as a [`data_key`](Names::data_key) is.
    ///
    /// # Errors
    /// Returns [`ConfigError::Prefix`] or [`ConfigError::Name`] if the prefix or the name is
    /// invalid.
    pub fn new(
        prefix: &str,
        name: &[u8],
        fence: u64,
        data: &[u8],
        value: &[u8],
    ) -> Result<FencedWrite, ConfigError> {
        let names = Names::new(prefix, "")?;
        let mut key = Vec::new();
        names.write_key(name, &mut key)?;
        Ok(FencedWrite::of_key(&names, key, fence, data, value))
    }

    pub(crate) fn of_key(
        names: &Names,
        key: Vec<u8>,
        fence: u64,
        data: &[u8],
        value: &[u8],
    ) -> FencedWrite {
        let counter = names.helper_key(&key, FENCE_SUFFIX);
        FencedWrite {
            text: WRITE_SCRIPT,
            keys: [key, counter, data.to_vec()],
            arguments: [fence.to_string().into_bytes(), value.to_vec()],
        }
    }
}

impl WriteResult {
    /// Converts the reply of the script. Returns `None` for a number that the script never returns.
    pub const fn of(reply: i64) -> Option<WriteResult> {
        match reply {
            1 => Some(WriteResult::Done),
            0 => Some(WriteResult::NotHeld),
            -1 => Some(WriteResult::Outdated),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fenced_write_uses_the_keys_of_its_lock() {
        let write = FencedWrite::new("app:", b"a{b}", 7, b"data", b"x").unwrap();
        assert_eq!(write.keys[0], b"app:a%7Bb%7D");
        assert_eq!(write.keys[1], b"app:{app:a%7Bb%7D}:fence");
        assert_eq!(write.arguments, [b"7".to_vec(), b"x".to_vec()]);
        assert!(FencedWrite::new("a{b", b"a", 7, b"data", b"x").is_err());
        assert!(FencedWrite::new("lock:", b"", 7, b"data", b"x").is_err());
    }
}
