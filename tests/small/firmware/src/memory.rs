//! The allocator, and how much memory the firmware has used.

use core::alloc::{GlobalAlloc, Layout};
use core::cell::{Cell, RefCell};
use core::fmt;
use core::ptr::{NonNull, null_mut};

use linked_list_allocator::Heap;

const RAM_START: usize = 0x2000_0000;
const HEAP_LEN: usize = 32 * 1024;

// The linker puts each value into the address of its symbol.
unsafe extern "C" {
    static FLASH_LEN: u8;
    static mut HEAP_START: u8;
    static STACK_END: u8;
}

struct Allocator {
    heap: RefCell<Heap>,
    /// The end of the highest block so far. So gaps between blocks count as used.
    end: Cell<usize>,
    count: Cell<usize>,
}

#[global_allocator]
static ALLOCATOR: Allocator = Allocator {
    heap: RefCell::new(Heap::empty()),
    end: Cell::new(0),
    count: Cell::new(0),
};

// SAFETY: There is one core, and no interrupt allocates.
unsafe impl Sync for Allocator {}

// SAFETY: `Heap` keeps the contract.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let mut heap = self.heap.borrow_mut();
        if heap.size() == 0 {
            // SAFETY: Nothing else uses this memory.
            unsafe { heap.init(&raw mut HEAP_START, HEAP_LEN) };
        }
        let block = heap.allocate_first_fit(layout);
        let block = block.map_or(null_mut(), NonNull::as_ptr);
        self.end.update(|end| end.max(block.addr() + layout.size()));
        self.count.update(|count| count + 1);
        block
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let mut heap = self.heap.borrow_mut();
        // SAFETY: The block is from `alloc`.
        unsafe { heap.deallocate(NonNull::new_unchecked(block), layout) }
    }
}

/// Shows the highest use so far. `heap` includes the static variables.
pub struct Usage;

impl fmt::Display for Usage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let flash = (&raw const FLASH_LEN).addr();
        let (heap, count) = (ALLOCATOR.end.get() - RAM_START, ALLOCATOR.count.get());
        let words =
            ((&raw const HEAP_START).addr() + HEAP_LEN..(&raw const STACK_END).addr()).step_by(4);
        let stack = 4 * words.skip_while(|at| crate::board::get(*at) == 0).count();
        write!(
            f,
            "flash={flash} heap={heap} stack={stack} allocations={count}"
        )
    }
}
