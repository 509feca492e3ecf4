//! QEMU's board `mps2-an386`. Its first serial line is the console, and its second leads to Redis.

use core::arch::asm;
use core::fmt::{self, Write};
use core::hint::black_box;
use core::task::Poll;
use core::time::Duration;

use tenure_core::driver::Host;

const CONSOLE: usize = 0x4000_4000;
const LINK: usize = 0x4000_5000;
// The registers of a serial line, and the bits of its state.
const STATE: usize = 4;
const CONTROL: usize = 8;
const CLEAR_INTERRUPT: usize = 12;
const DIVIDER: usize = 16;
const IS_SENDING: u32 = 1;
const HAS_RECEIVED: u32 = 2;

const TIMER: usize = 0x4000_0000;
/// Counts down.
const TIMER_VALUE: usize = TIMER + 4;
const TICKS_PER_MICROSECOND: u32 = 25;

pub fn get(address: usize) -> u32 {
    // SAFETY: All callers pass the address of a register or of RAM.
    unsafe { (address as *const u32).read_volatile() }
}

fn set(register: usize, value: u32) {
    // SAFETY: All callers pass the address of a register.
    unsafe { (register as *mut u32).write_volatile(value) }
}

#[unsafe(link_section = ".vectors")]
#[used]
static VECTORS: [extern "C" fn(); 19] = {
    let mut vectors = [wake as extern "C" fn(); 19];
    vectors[0] = reset;
    vectors
};

extern "C" fn wake() {
    set(LINK + CLEAR_INTERRUPT, HAS_RECEIVED);
}

#[unsafe(no_mangle)]
extern "C" fn reset() {
    set(0xE000_ED88, 0xF << 20); // Turn the floating-point unit on.
    // SAFETY: This only waits for that change.
    unsafe { asm!("dsb", "isb") };
    set(CONSOLE + DIVIDER, 16);
    set(CONSOLE + CONTROL, 0b0001); // Send.
    set(LINK + DIVIDER, 16);
    set(LINK + CONTROL, 0b1011); // Send, receive, and interrupt after receiving.
    set(0xE000_E100, 1 << 2); // Allow that interrupt.
    set(TIMER + 8, u32::MAX); // Use all 32 bits.
    set(TIMER, 1); // Start.
    set(0xE000_E014, 1_000 * TICKS_PER_MICROSECOND); // Let SysTick interrupt every millisecond.
    set(0xE000_E010, 0b111);
    let last_value = get(TIMER_VALUE);
    crate::main(Board {
        last_value,
        ticks: 0,
    })
}

/// Sleeps for at most a millisecond.
pub fn sleep() {
    // SAFETY: This only waits for an interrupt.
    unsafe { asm!("wfi") }
}

fn send(line: usize, bytes: &[u8]) {
    for byte in bytes {
        while get(line + STATE) & IS_SENDING != 0 {}
        set(line, (*byte).into());
    }
}

pub struct Console;

impl Write for Console {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        send(CONSOLE, text.as_bytes());
        Ok(())
    }
}

pub struct Board {
    last_value: u32,
    ticks: u64,
}

// `black_box` keeps the code for failures and reconnects in the firmware, as a real network would.
impl Host for Board {
    type Error = fmt::Error;

    fn uptime(&mut self) -> Duration {
        let value = get(TIMER_VALUE);
        self.ticks += u64::from(self.last_value.wrapping_sub(value));
        self.last_value = value;
        Duration::from_micros(self.ticks / u64::from(TICKS_PER_MICROSECOND))
    }

    /// Only for this test, whose board has no source of random bytes. A real device needs one.
    fn random(&mut self) -> [u8; 16] {
        core::array::from_fn(|_| get(TIMER_VALUE) as u8)
    }

    fn connect(&mut self) -> Poll<Result<(), fmt::Error>> {
        black_box(Poll::Ready(Ok(())))
    }

    fn read(&mut self, buffer: &mut [u8]) -> Poll<Result<usize, fmt::Error>> {
        if get(LINK + STATE) & HAS_RECEIVED == 0 {
            return Poll::Pending;
        }
        buffer[0] = get(LINK) as u8;
        black_box(Poll::Ready(Ok(1)))
    }

    fn write(&mut self, bytes: &[u8]) -> Poll<Result<usize, fmt::Error>> {
        send(LINK, bytes);
        black_box(Poll::Ready(Ok(bytes.len())))
    }

    /// Going on would be unsafe, because old replies would reach the next connection.
    fn abort(&mut self) {
        assert!(
            black_box(false),
            "a serial line cannot reset its connection"
        );
    }
}
