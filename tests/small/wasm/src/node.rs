//! A runtime on the functions of `run.mjs`. That polls every millisecond, so nothing needs a waker.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tenure_client::runtime::{Endpoint, Runtime, Stream, Tick, Timer};

// These functions stay within the bytes that they are given.
#[link(wasm_import_module = "node")]
unsafe extern "C" {
    safe fn now_ms() -> f64;
    fn random(bytes: *mut u8, len: usize);
    pub safe fn report(text: *const u8, len: usize);
    safe fn dial();
    safe fn send(bytes: *const u8, len: usize);
    fn receive(bytes: *mut u8, len: usize) -> usize;
    safe fn reset();
}

pub struct Node;

impl Runtime for Node {
    type Stream = Socket;
    type Timer = Alarm;

    fn dial(&self, _: &Endpoint) -> impl Future<Output = io::Result<Socket>> + Send + 'static {
        dial();
        async { Ok(Socket) }
    }

    fn timer(&self) -> Alarm {
        Alarm(Tick::MAX)
    }

    fn now(&self) -> Tick {
        Tick::from_micros((now_ms() * 1_000.0) as u64)
    }

    fn entropy(&self, bytes: &mut [u8]) -> io::Result<()> {
        // SAFETY: The bytes are writable.
        unsafe { random(bytes.as_mut_ptr(), bytes.len()) };
        Ok(())
    }
}

pub struct Socket;

impl Stream for Socket {
    fn poll_read(&mut self, _: &mut Context<'_>, bytes: &mut [u8]) -> Poll<io::Result<usize>> {
        // SAFETY: The bytes are writable.
        match unsafe { receive(bytes.as_mut_ptr(), bytes.len()) } {
            0 => Poll::Pending,
            count => Poll::Ready(Ok(count)),
        }
    }

    fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        send(bytes.as_ptr(), bytes.len());
        Ok(bytes.len())
    }

    fn poll_write_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn abort(self) {
        reset();
    }
}

pub struct Alarm(Tick);

impl Timer for Alarm {
    fn set(mut self: Pin<&mut Self>, deadline: Tick) {
        self.0 = deadline;
    }

    fn poll(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<()> {
        match Node.now() >= self.0 {
            true => Poll::Ready(()),
            false => Poll::Pending,
        }
    }
}
