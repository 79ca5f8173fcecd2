# A boot sector that enters a kernel, which is already in RAM, at its PVH entry point.
# The assembler's command line defines ENTRY, CMDLINE, INITRD and INITRD_SIZE.

MEMORY_MAP = 0x8000

.code16
    xor %ax, %ax
    mov %ax, %ds
    mov %ax, %es
    mov %ax, %ss
    mov $0x7c00, %sp

    # A PVH memory map entry is an E820 entry with four bytes of padding.
    xor %ebx, %ebx
    mov $MEMORY_MAP, %di
next_range:
    mov $0xe820, %eax
    mov $0x534d4150, %edx       # "SMAP"
    mov $20, %ecx
    int $0x15
    jc leave_real_mode
    movl $0, 20(%di)
    add $24, %di
    incl ranges
    test %ebx, %ebx
    jnz next_range

leave_real_mode:
    cli
    in $0x92, %al
    or $2, %al                  # the A20 gate
    out %al, $0x92
    lgdt gdtr
    mov $0x11, %eax
    mov %eax, %cr0
    ljmp $8, $enter_kernel

.code32
enter_kernel:
    mov $16, %ax
    mov %ax, %ds
    mov %ax, %es
    mov %ax, %ss
    mov $start_info, %ebx
    mov $ENTRY, %eax
    jmp *%eax

.align 8
gdt:
    .quad 0, 0xcf9b000000ffff, 0xcf93000000ffff
start_info:
    .long 0x336ec578, 1, 0, 1   # magic, version, flags, number of modules
    .quad module, CMDLINE, 0, MEMORY_MAP
ranges:
    .long 0, 0
module:
    .quad INITRD, INITRD_SIZE, 0, 0
gdtr:
    .word 23
    .long gdt

.org 510
    .word 0xaa55
# The rest of a floppy disk.
.org 1440 * 1024
