/* QEMU loads .data and zeroes the RAM, so there is no code for that. */
MEMORY {
  FLASH : ORIGIN = 0, LENGTH = 512K
  RAM : ORIGIN = 0x20000000, LENGTH = 64K
}
ENTRY(reset)
STACK_END = ORIGIN(RAM) + LENGTH(RAM);
SECTIONS {
  .text : { LONG(STACK_END) KEEP(*(.vectors)) *(.text .text.*) } > FLASH
  .rodata : { *(.rodata .rodata.*) } > FLASH
  .data : { *(.data .data.*) } > RAM
  .bss : { *(.bss .bss.*) . = ALIGN(8); HEAP_START = .; } > RAM
  /DISCARD/ : { *(.ARM.exidx .ARM.exidx.*) }
}
FLASH_LEN = ADDR(.rodata) + SIZEOF(.rodata) + SIZEOF(.data);
