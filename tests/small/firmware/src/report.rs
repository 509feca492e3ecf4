//! Writes events and panics to the console.

use core::fmt::Write;
use core::panic::PanicInfo;

use crate::board::{self, Console};
use crate::memory;

pub fn report(event: &str) {
    let _ = writeln!(Console, "{event} {}", memory::Usage);
}

#[panic_handler]
fn panic(panic: &PanicInfo<'_>) -> ! {
    let _ = writeln!(Console, "panic: {}", panic.message().as_str().unwrap_or(""));
    loop {
        board::sleep();
    }
}
