# Position-independent programs. programs.rs describes them.
.pushsection .rodata.guest_programs, "a"

.macro system_call number
    mov eax, \number
    syscall
.endm

.globl LQX_KEEP_REGISTERS
LQX_KEEP_REGISTERS:
    xor r12d, r12d                  # XCR0
    mov eax, 1
    cpuid
    bt ecx, 27                      # OSXSAVE
    jnc 2f
    xor ecx, ecx
    xgetbv
    mov r12d, eax
2:  mov r13d, 0x5555555c            # differs from Linux's PKRU, and permits key 0
    movd xmm15, r13d
    bt r12d, 2
    jnc 2f
    vinsertf128 ymm15, ymm15, xmm15, 1
2:  bt r12d, 7
    jnc 2f
    vpbroadcastd zmm31, r13d
2:  bt r12d, 9
    jnc 2f
    mov eax, r13d
    xor ecx, ecx
    xor edx, edx
    wrpkru
2:  push r12
    mov edi, 1
    mov rsi, rsp
    mov edx, 4
    system_call 1                   # write
3:  mov edi, 1
    movd eax, xmm15
    cmp eax, r13d
    jne 4f
    mov edi, 2
    bt r12d, edi
    jnc 3b
    vextractf128 xmm0, ymm15, 1
    vmovd eax, xmm0
    cmp eax, r13d
    jne 4f
    mov edi, 7
    bt r12d, edi
    jnc 2f
    vextracti32x4 xmm0, zmm31, 3
    vmovd eax, xmm0
    cmp eax, r13d
    jne 4f
2:  mov edi, 9
    bt r12d, edi
    jnc 3b
    xor ecx, ecx
    rdpkru
    cmp eax, r13d
    je 3b
4:  system_call 60                  # exit
.org LQX_KEEP_REGISTERS + {bytes}

.globl LQX_HYPERVISOR
LQX_HYPERVISOR:
    xor edi, edi
    mov esi, 0x2000
    mov edx, 3                      # PROT_READ | PROT_WRITE
    mov r10d, 1                     # MAP_SHARED
    xor r8d, r8d
    xor r9d, r9d
    system_call 9                   # mmap
    push rax                        # struct kvm_userspace_memory_region, backwards
    push rsi
    mov eax, 0xffffe000
    push rax
    push 0
    lea rdi, [rip + 3f]
    mov esi, 2
    system_call 2                   # open
    mov edi, eax
    mov esi, 0xae01                 # KVM_CREATE_VM
    xor edx, edx
    system_call 16
    mov edi, eax
    mov esi, 0x4020ae46             # KVM_SET_USER_MEMORY_REGION
    mov rdx, rsp
    system_call 16
    mov esi, 0xae41                 # KVM_CREATE_VCPU
    xor edx, edx
    system_call 16
    mov edi, eax
    mov esi, 0xae80                 # KVM_RUN
2:  system_call 16
    cmp eax, -4                     # EINTR
    je 2b
    neg eax
    mov edi, eax
    system_call 60                  # exit
3:  .asciz "/dev/kvm"
.org LQX_HYPERVISOR + {bytes}

.purgem system_call
.popsection
