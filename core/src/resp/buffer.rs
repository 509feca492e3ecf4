//! The buffer for bytes that are sent or received.

use core::fmt;

use bytes::{Buf, BytesMut};

/// A queue of bytes in contiguous memory. Read it through [`Buf`].
///
/// The free memory after the queued bytes is always initialized, so a transport can read directly
/// into it. With a plain [`BytesMut`], the caller would have to zero the memory before each read.
///
/// ```
/// use bytes::Buf;
/// use tenure_core::resp::Buffer;
///
/// let mut buffer = Buffer::new();
/// buffer.reserve_space(5)[..5].copy_from_slice(b"hello");
/// buffer.mark_as_written(5);
/// buffer.advance(1);
/// assert_eq!(buffer.chunk(), b"ello");
/// ```
#[derive(Clone, Default)]
pub struct Buffer {
    memory: BytesMut,
    /// The bytes in the queue are `memory[start..end]`.
    start: usize,
    end: usize,
}

impl Buffer {
    /// Creates an empty buffer. This does not allocate.
    pub fn new() -> Buffer {
        Buffer::default()
    }

    /// Returns the free space at the end of the buffer. If fewer than `min_len` bytes are free, the
    /// buffer makes room first.
    #[cfg_attr(not(target_os = "none"), inline(always))]
    pub fn reserve_space(&mut self, min_len: usize) -> &mut [u8] {
        if self.memory.len() - self.end < min_len {
            self.make_room(min_len);
        }
        &mut self.memory[self.end..]
    }

    /// Adds `count` newly written bytes to the queue. The caller must have written them to the
    /// start of the slice from [`reserve_space`](Buffer::reserve_space).
    #[inline]
    pub fn mark_as_written(&mut self, count: usize) {
        self.end += count.min(self.memory.len() - self.end);
    }

    /// Removes the first `count` bytes and returns them.
    #[inline]
    pub(crate) fn split_to(&mut self, count: usize) -> &[u8] {
        let start = self.start;
        let end = start + count.min(self.remaining());
        self.advance(count);
        &self.memory[start..end]
    }

    /// Removes all bytes.
    #[inline]
    pub(crate) fn clear(&mut self) {
        self.start = 0;
        self.end = 0;
    }

    /// Removes `count` bytes, starting at `index`.
    pub(crate) fn remove(&mut self, index: usize, count: usize) {
        let start = self.start + index;
        self.memory.copy_within(start + count..self.end, start);
        self.end -= count;
    }

    /// Overwrites the start of the queue with `bytes`.
    pub(crate) fn overwrite(&mut self, bytes: &[u8]) {
        self.memory[self.start..][..bytes.len()].copy_from_slice(bytes);
    }

    #[cold]
    fn make_room(&mut self, min_len: usize) {
        let count = self.remaining();
        // Make room by moving the queued bytes to the start of the memory. If moving would free too
        // little space, first grow the memory to at least twice its size. Doubling keeps the
        // amortized cost of appending a byte constant.
        if count > self.start || self.memory.len() - count < min_len {
            let needed = self.end.saturating_add(min_len);
            self.memory.resize(needed.max(2 * self.memory.len()), 0);
        }
        self.memory.copy_within(self.start..self.end, 0);
        self.start = 0;
        self.end = count;
    }

    #[cfg(test)]
    pub(crate) fn capacity(&self) -> usize {
        self.memory.len()
    }
}

impl Buf for Buffer {
    #[inline]
    fn remaining(&self) -> usize {
        self.end - self.start
    }

    #[inline]
    fn chunk(&self) -> &[u8] {
        &self.memory[self.start..self.end]
    }

    /// Removes the first `count` bytes, or all of them if there are fewer.
    #[inline]
    fn advance(&mut self, count: usize) {
        if count < self.remaining() {
            self.start += count;
        } else {
            self.clear();
        }
    }
}

// The output omits the bytes, because they contain tokens and the password.
impl fmt::Debug for Buffer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Buffer({} bytes)", self.remaining())
    }
}

#[cfg(test)]
mod tests {
    use std::vec::Vec;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// The buffer returns the same bytes as a plain vector. The buffer's memory use is
        /// proportional to its peak length.
        #[test]
        fn buffer_returns_bytes_unchanged_and_in_order(
            steps in prop::collection::vec((0_u8..4, 0_usize..60), 0..200),
        ) {
            let (mut buffer, mut expected) = (Buffer::new(), Vec::new());
            let (mut next, mut max_len) = (0_u8, 0);
            for (kind, count) in steps {
                match kind {
                    0 | 1 => {
                        let free_memory = buffer.reserve_space(count);
                        prop_assert!(free_memory.len() >= count);
                        for byte in &mut free_memory[..count] {
                            *byte = next;
                            expected.push(next);
                            next = next.wrapping_add(1);
                        }
                        buffer.mark_as_written(count);
                        max_len = max_len.max(expected.len());
                    }
                    2 => {
                        let count = count.min(expected.len());
                        let removed_bytes: Vec<u8> = expected.drain(..count).collect();
                        prop_assert_eq!(buffer.split_to(count), removed_bytes);
                    }
                    _ => {
                        let at = count.min(expected.len());
                        let count = (expected.len() - at).min(7);
                        expected.drain(at..at + count);
                        buffer.remove(at, count);
                    }
                }
                prop_assert_eq!(buffer.chunk(), &expected);
                prop_assert_eq!(buffer.has_remaining(), !expected.is_empty());
            }
            prop_assert!(buffer.capacity() <= 4 * (max_len + 60));
        }
    }
}
