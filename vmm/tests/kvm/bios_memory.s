# A boot sector that reads from each disk through the BIOS, and checks its own memory afterwards.
# bios_memory.rs describes its output. It prints last, because the BIOS also writes to COM1.
.pushsection .rodata.bios_memory, "a"
.code16

.set REPORT, 0x600
.set BUFFER, 0x7e00

.macro report_al
    mov [bp], al
    inc bp
.endm

.macro report_unless condition, letter
    j\condition 9f
    mov al, \letter
    report_al
9:
.endm

# Applies a string instruction with the pattern to 64 KiB from the segment in BX.
.macro sweep instruction:vararg
    mov es, bx
    mov di, 0x10
    mov cx, 0x3ffc
    mov eax, 0xa5a5a5a5
    \instruction
.endm

.macro read sector, count
    push 0                          # a disk address packet
    push 0
    push 0
    push \sector
    push 0
    push BUFFER
    push \count
    push 0x10
    mov si, sp
    mov ah, 0x42
    int 0x13
    mov sp, 0x7c00
.endm

.globl LQX_READ_DISKS
LQX_READ_DISKS:
    xor ax, ax
    mov ds, ax
    mov ss, ax
    mov sp, 0x7c00
    cld
    sti
    mov bp, REPORT
    mov ecx, 0x4b564d01             # where SeaBIOS has put KVM's clock
    rdmsr
    shr eax, 4
    mov es, ax
    mov al, es:[29]                 # PVCLOCK_TSC_STABLE_BIT
    and al, 1
    add al, '0'
    report_al
    mov dl, 0x80

1:  mov bx, 0x07ff                  # 0x8000 to 0x97f7f
2:  sweep rep stosd
    add bx, 0x0fff
    cmp bx, 0x9000
    jb 2b
    mov bx, 0xffff                  # 0x100000 to 0x10ffef
    sweep rep stosd

    mov al, ' '
    report_al
    read 1, 1
    report_unless nc, 'R'
    mov al, [BUFFER]
    report_al
.rept 2
    read {last_sector}, 2
    report_unless c, 'E'
.endr

    mov bx, 0x07ff
2:  sweep repe scasd
    report_unless e, 'L'
    add bx, 0x0fff
    cmp bx, 0x9000
    jb 2b
    mov bx, 0xffff
    sweep repe scasd
    report_unless e, 'H'

    inc dl
    mov al, [0x475]                 # the number of disks
    or al, 0x80
    cmp dl, al
    jb 1b

    cli
    mov dx, 0x3f8
    mov al, 0x7b                    # an opening brace
    out dx, al
    mov si, REPORT
    lea cx, [bp - REPORT]
    rep outsb
    mov al, 0x7d
    out dx, al
    sti
    mov ah, 0                       # wait for a key
    int 0x16
    .byte 0xea                      # jump to the reset vector
    .word 0, 0xffff

.org LQX_READ_DISKS + 510
.word 0xaa55
.code64
.popsection
