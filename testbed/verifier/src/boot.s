# The PVH entry point, the interrupt entry points, and the memory functions that `core` needs.

# XEN_ELFNOTE_PHYS32_ENTRY
.section .note.Xen, "a", @note
.balign 4
.long 4, 4, 18
.asciz "Xen"
.long pvh_entry

.section .bss.boot, "aw", @nobits
.balign 4096
# One PML4, one PDPT and four page directories, which map the first 4 GiB to themselves.
page_tables: .skip 6 * 4096
.skip 256 * 1024
stack_top:

.section .data.boot, "aw"
.balign 8
gdt: .quad 0, 0x00af9b000000ffff, 0x00cf93000000ffff
gdt_pointer: .word 23
.long gdt

.text
.code32
# Protected mode without paging. %ebx points to `hvm_start_info`.
.global pvh_entry
pvh_entry:
    movl $page_tables + 4096 + 3, page_tables
.irp gib, 0, 1, 2, 3
    movl $page_tables + (2 + \gib) * 4096 + 3, page_tables + 4096 + 8 * \gib
.endr
    mov $page_tables + 2 * 4096, %edi
    mov $0x83, %eax             # present, writable, 2 MiB
2:  mov %eax, (%edi)
    add $8, %edi
    add $0x200000, %eax
    jnc 2b

    mov $page_tables, %eax
    mov %eax, %cr3
    mov $0x620, %eax            # PAE, OSFXSR, OSXMMEXCPT
    mov %eax, %cr4
    mov $0xc0000080, %ecx       # EFER
    rdmsr
    or $0x100, %eax             # LME
    wrmsr
    mov $0x80000033, %eax       # PG, NE, ET, MP, PE
    mov %eax, %cr0
    lgdt gdt_pointer
    ljmp $8, $long_mode

.code64
long_mode:
    mov $16, %eax
    mov %eax, %ds
    mov %eax, %es
    mov %eax, %ss
    mov $stack_top, %esp
    mov 24(%ebx), %edi          # cmdline_paddr
    call {start}

.global exception_entry
exception_entry:
    mov %rsp, %rdi
    and $-16, %rsp
    call {exception}

# One entry for each `machine::Interrupt`, 32 bytes apart. Each counts its interrupt.
.balign 32
.global interrupt_entries
interrupt_entries:
.irp number, 0, 1, 2, 3, 4
    incq {counts} + 8 * \number(%rip)
    jmp end_of_interrupt
    .balign 32
.endr

end_of_interrupt:
    push %rax
    push %rcx
    push %rdx
    mov $0x80b, %ecx
    xor %eax, %eax
    xor %edx, %edx
    wrmsr
    pop %rdx
    pop %rcx
    pop %rax
    iretq

.global memcpy, memmove, memset, memcmp, bcmp, strlen
memmove:
    mov %rdi, %rax
    sub %rsi, %rax
    cmp %rdx, %rax
    jae memcpy
    mov %rdi, %rax
    lea -1(%rdi, %rdx), %rdi
    lea -1(%rsi, %rdx), %rsi
    mov %rdx, %rcx
    std
    rep movsb
    cld
    ret
memcpy:
    mov %rdi, %rax
    mov %rdx, %rcx
    rep movsb
    ret
memset:
    mov %rdi, %r8
    mov %esi, %eax
    mov %rdx, %rcx
    rep stosb
    mov %r8, %rax
    ret
memcmp:
bcmp:
    xor %eax, %eax
    mov %rdx, %rcx
    repe cmpsb
    je 2f
    movzbl -1(%rdi), %eax
    movzbl -1(%rsi), %ecx
    sub %ecx, %eax
2:  ret
strlen:
    mov $-1, %rax
2:  inc %rax
    cmpb $0, (%rdi, %rax)
    jne 2b
    ret
