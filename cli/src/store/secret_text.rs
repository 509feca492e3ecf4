//! Reads text that can contain a password. No error contains a part of the text.

use std::io::{self, Read};
use std::sync::mpsc::channel;
use std::thread;
use std::time::Duration;

/// Reads to the end. Fails if there are more than `max_kib` KiB.
pub(super) fn read(input: impl Read, max_kib: u64) -> io::Result<Vec<u8>> {
    let mut input = input.take(max_kib * 1024 + 1);
    let mut bytes = Vec::new();
    input.read_to_end(&mut bytes)?;
    match input.limit() {
        0 => Err(io::Error::other(format!("more than {max_kib} KiB"))),
        _ => Ok(bytes),
    }
}

/// Runs `work` on another thread, and waits for it no longer than `limit`.
pub(super) fn within(
    limit: Duration,
    work: impl FnOnce() -> io::Result<Vec<u8>> + Send + 'static,
) -> io::Result<Vec<u8>> {
    let (sender, result) = channel();
    let thread = thread::Builder::new().name("tenure-password".to_owned());
    thread.spawn(move || drop(sender.send(work())))?;
    let timed_out = |_| io::Error::other(format!("timed out after {limit:?}"));
    result.recv_timeout(limit).map_err(timed_out)?
}

/// Decodes UTF-8, or UTF-16 after a byte order mark, as Windows tools write it. Invalid bytes are
/// replaced, because they do no harm in a comment.
pub(super) fn decode(bytes: &[u8]) -> String {
    let utf16 = |unit: fn([u8; 2]) -> u16| {
        let (pairs, _) = bytes.as_chunks();
        String::from_utf16_lossy(&pairs.iter().copied().map(unit).collect::<Vec<_>>())
    };
    let text = match bytes {
        [0xff, 0xfe, ..] => utf16(u16::from_le_bytes),
        [0xfe, 0xff, ..] => utf16(u16::from_be_bytes),
        _ => String::from_utf8_lossy(bytes).into_owned(),
    };
    text.trim_start_matches('\u{feff}').to_owned()
}
