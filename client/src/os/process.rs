//! What a process knows about itself. Detects when a forked process uses its parent's client.

/// Whether the standard library can tell the time and sleep. In plain WebAssembly, it panics.
pub(crate) const HAS_CLOCK: bool = !cfg!(all(target_family = "wasm", target_os = "unknown"));

/// Returns the ID of this process. WebAssembly has none, and gets 0.
pub(crate) fn process_id() -> u32 {
    if cfg!(target_family = "wasm") {
        0
    } else {
        std::process::id()
    }
}

/// The process that created an object, such as a client with its socket.
///
/// Runtime crates use this type.
///
/// A forked child has a copy of all objects, and shares the sockets and the poller (for example
/// `epoll`) with its parent. The child must not use or close these sockets.
/// [`is_current`](OwnerProcess::is_current) detects a fork without a system call: it reads a
/// counter that a `pthread_atfork` handler increments.
///
/// ```
/// use tenure::runtime::OwnerProcess;
///
/// let owner = OwnerProcess::current();
/// assert!(owner.is_current());
/// ```
#[derive(Clone, Debug)]
pub struct OwnerProcess {
    id: u32,
    fork_detector: forkguard::Guard,
}

impl OwnerProcess {
    /// Returns the current process.
    pub fn current() -> OwnerProcess {
        OwnerProcess {
            id: process_id(),
            fork_detector: forkguard::new(),
        }
    }

    /// Returns `true` in the process that created this value with
    /// [`current`](OwnerProcess::current). Returns `false` in a forked child that has inherited the
    /// value.
    pub fn is_current(&self) -> bool {
        // `detected_fork` resets the detector, and so reports a fork only once. Use a clone, so
        // that later calls detect the fork too.
        !self.fork_detector.clone().detected_fork()
    }

    /// Returns the process ID.
    pub fn id(&self) -> u32 {
        self.id
    }
}
