//! Reads the files and pipes of a user, within limits. No error contains a part of the input.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;
use std::sync::mpsc::channel;
use std::thread;
use std::time::Duration;

/// How much may be read, and for how long.
#[derive(Clone, Copy, Debug)]
pub struct InputLimits {
    /// The size, in KiB.
    pub kib: u64,
    /// The time until the end of the input.
    pub time: Duration,
}

impl InputLimits {
    /// For a file with settings or certificates. It can be a pipe from a slow secret manager.
    pub const FILE: InputLimits = InputLimits {
        kib: 16 * 1024,
        time: Duration::from_secs(30),
    };

    /// Reads a file.
    ///
    /// # Errors
    /// `FileTooLarge`, `TimedOut`, or the error of the system.
    pub fn read_file(self, path: &Path) -> io::Result<Vec<u8>> {
        let path = path.to_owned();
        self.read(move || File::open(path))
    }

    /// Reads what `open` returns. After a timeout, its thread stays until the input ends.
    ///
    /// # Errors
    /// The same as for [`read_file`](InputLimits::read_file).
    pub fn read<R: Read>(
        self,
        open: impl FnOnce() -> io::Result<R> + Send + 'static,
    ) -> io::Result<Vec<u8>> {
        let InputLimits { kib, time } = self;
        let read = move || {
            let (mut input, mut bytes) = (open()?.take(kib * 1024 + 1), Vec::new());
            input.read_to_end(&mut bytes)?;
            match input.limit() {
                0 => Err(io::Error::new(
                    ErrorKind::FileTooLarge,
                    format!("more than {kib} KiB"),
                )),
                _ => Ok(bytes),
            }
        };

        let (sender, result) = channel();
        let thread = thread::Builder::new().name("tenure-input".to_owned());
        let thread = thread.spawn(move || drop(sender.send(read())))?;
        let timed_out =
            |_| io::Error::new(ErrorKind::TimedOut, format!("timed out after {time:?}"));
        let bytes = result.recv_timeout(time).map_err(timed_out)?;
        // The thread must not get a signal that the caller is about to block.
        let _ = thread.join();
        bytes
    }
}

/// Decodes UTF-8, or UTF-16 after a byte order mark. Invalid bytes are replaced, because they do no
/// harm in a comment.
#[cfg(feature = "_text")]
pub fn decode_text(bytes: &[u8]) -> String {
    encoding_rs::UTF_8.decode(bytes).0.into_owned()
}

/// Reads certificates or a key. DER is not text, and stays as it is.
///
/// # Errors
/// The message has the path and the cause.
#[cfg(feature = "_tls")]
pub fn read_tls_file(file: &Path) -> io::Result<Vec<u8>> {
    let unreadable = |error: io::Error| {
        let path = crate::os::printable::shown_path(file);
        io::Error::new(error.kind(), format!("{path} cannot be read: {error}"))
    };
    let bytes = InputLimits::FILE.read_file(file).map_err(unreadable)?;
    // Each of several joined files can have a byte order mark.
    let text = decode_text(&bytes).replace('\u{feff}', "");
    let is_pem = text.contains("-----BEGIN");
    Ok(if is_pem { text.into_bytes() } else { bytes })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(feature = "_tls")]
    fn pem_loses_its_mark_despite_an_invalid_comment_and_der_stays() {
        let file = std::env::temp_dir().join(format!("tenure-pem-{}", std::process::id()));
        let read = |bytes: &[u8]| {
            std::fs::write(&file, bytes).unwrap();
            read_tls_file(&file).unwrap()
        };
        let pem = read(b"\xef\xbb\xbf-----BEGIN X-----\n# M\xfcller");
        let der = read(b"\x30\x82\xff");
        std::fs::remove_file(&file).unwrap();
        assert!(pem.starts_with(b"-----BEGIN"));
        assert_eq!(der, b"\x30\x82\xff");
    }

    #[test]
    fn endless_or_silent_input_is_refused() {
        let limits = InputLimits {
            kib: 1,
            ..InputLimits::FILE
        };
        assert_eq!(
            limits.read(|| Ok(io::repeat(1).take(1024))).unwrap().len(),
            1024
        );
        let error = limits.read(|| Ok(io::repeat(1))).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::FileTooLarge);

        let (_writer, silence) = channel::<io::Empty>();
        let limits = InputLimits {
            time: Duration::from_millis(1),
            ..limits
        };
        let error = limits
            .read(move || silence.recv().map_err(io::Error::other))
            .unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TimedOut);
    }
}
