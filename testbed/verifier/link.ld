ENTRY(pvh_entry)

PHDRS {
    image PT_LOAD;
    note PT_NOTE;
}

SECTIONS {
    . = 1M;
    .note.Xen : { KEEP(*(.note.Xen)) } :image :note
    .text : { *(.text .text.*) } :image
    .rodata : { *(.rodata .rodata.*) }
    .data : { *(.data .data.*) *(.got .got.*) }
    .bss : { *(.bss .bss.*) }
    /* `machine::reserve` hands out the RAM from here on. */
    . = ALIGN(4096);
    image_end = .;
    /DISCARD/ : { *(.eh_frame*) *(.gcc_except_table*) *(.comment) }
}

/* The precompiled `core` refers to these, but a panic never unwinds. */
PROVIDE(rust_eh_personality = 0);
PROVIDE(_Unwind_Resume = 0);
