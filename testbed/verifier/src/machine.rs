//! The CPU, its interrupts, RAM, the serial port and the power button.
//!
//! There is one CPU, and interrupts are enabled only while it halts. Addresses and ports are those
//! of `vmm/src/arch/x86_64/layout.rs`.

use core::arch::{asm, global_asm};
use core::ffi::{CStr, c_char};
use core::fmt::{self, Write};
use core::panic::PanicInfo;
use core::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

/// The period of the timer. Each tick costs an emulated host several milliseconds.
const TICK_MS: u64 = 200;
/// The VM must have at least this much RAM.
static RAM_BYTES: AtomicUsize = AtomicUsize::new(64 << 20);
const FIRST_VECTOR: u32 = 32;
const COM1: u16 = 0x3f8;
const PM1: u16 = 0x600;
const IOAPIC: usize = 0xfec0_0000;

/// The sources of interrupts, in the order of their entries in `boot.s`.
#[derive(Clone, Copy)]
pub enum Interrupt {
    Timer,
    Serial,
    PowerButton,
    Disk,
    Network,
}

static COUNTS: [AtomicU64; 5] = [const { AtomicU64::new(0) }; 5];

global_asm!(
    include_str!("boot.s"),
    start = sym start,
    exception = sym exception,
    counts = sym COUNTS,
    options(att_syntax)
);

unsafe extern "C" {
    static exception_entry: u8;
    static interrupt_entries: u8;
    static image_end: u8;
}

impl Interrupt {
    pub fn vector(self) -> u32 {
        FIRST_VECTOR + self as u32
    }

    /// How often the interrupt has occurred.
    pub fn count(self) -> u64 {
        COUNTS[self as usize].load(Relaxed)
    }

    /// Whether the interrupt has occurred since the last call.
    pub fn take(self) -> bool {
        COUNTS[self as usize].swap(0, Relaxed) != 0
    }
}

/// The time since boot. It does not advance while the VM is paused.
pub fn now_ms() -> u64 {
    Interrupt::Timer.count() * TICK_MS
}

/// A number that differs between boots, and is never 0.
pub fn boot_id() -> u64 {
    // SAFETY: RDTSC has no preconditions.
    unsafe { core::arch::x86_64::_rdtsc() | 1 }
}

/// Halts until an interrupt has been counted.
pub fn halt() {
    // SAFETY: the handlers preserve all registers. Without `nostack`, the compiler keeps nothing
    // below the stack pointer, where the CPU pushes its frame.
    unsafe { asm!("sti", "hlt", "cli") }
}

/// Stops the timer permanently.
pub fn stop_timer() {
    // SAFETY: an initial count of 0 only stops the APIC timer (Intel SDM 3A §12.5.4).
    unsafe { asm!("wrmsr", in("ecx") 0x838, in("eax") 0, in("edx") 0, options(nostack)) }
}

/// Declares how much RAM the VM has from address 0.
pub fn set_ram(mib: usize) {
    RAM_BYTES.store(mib << 20, Relaxed);
}

/// Takes zeroed, page-aligned RAM for good.
pub fn reserve(bytes: usize) -> &'static mut [u8] {
    static USED: AtomicUsize = AtomicUsize::new(0);
    let offset = USED.fetch_add(bytes.next_multiple_of(4096), Relaxed);
    let start = (&raw const image_end).addr() + offset;
    assert!(start + bytes <= RAM_BYTES.load(Relaxed), "out of memory");
    // SAFETY: this RAM is mapped, lies above the image and has not been handed out before.
    unsafe { core::slice::from_raw_parts_mut(start as *mut u8, bytes) }
}

/// A memory-mapped device register.
#[derive(Clone, Copy)]
pub struct Register(usize);

impl Register {
    /// # Safety
    /// A device must answer at `address`, and no access to it may make a device change RAM.
    pub unsafe fn at(address: usize) -> Self {
        Self(address)
    }

    pub fn read(self, offset: usize) -> u32 {
        // SAFETY: guaranteed by the caller of `at`.
        unsafe { ((self.0 + offset) as *const u32).read_volatile() }
    }

    pub fn write<T>(self, offset: usize, value: T) {
        // SAFETY: guaranteed by the caller of `at`.
        unsafe { ((self.0 + offset) as *mut T).write_volatile(value) }
    }
}

fn read_port(port: u16) -> u8 {
    let value;
    // SAFETY: only the serial port is read, which does not access memory.
    unsafe { asm!("in al, dx", in("dx") port, out("al") value, options(nomem, nostack)) };
    value
}

fn write_port(port: u16, value: u8) {
    // SAFETY: only the serial port and the PICs are written, which do not access memory.
    unsafe { asm!("out dx, al", in("dx") port, in("al") value, options(nomem, nostack)) }
}

fn write_pm1(offset: u16, value: u16) {
    // SAFETY: the power management registers do not access memory.
    unsafe { asm!("out dx, ax", in("dx") PM1 + offset, in("ax") value, options(nomem, nostack)) }
}

/// COM1. The VMM accepts output at any rate.
pub struct Serial;

impl Serial {
    pub fn read() -> Option<u8> {
        (read_port(COM1 + 5) & 1 != 0).then(|| read_port(COM1))
    }
}

impl Write for Serial {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        text.bytes().for_each(|byte| write_port(COM1, byte));
        Ok(())
    }
}

pub fn power_off() -> ! {
    // SLP_EN with the sleep type of S5.
    write_pm1(4, 1 << 13 | 5 << 10);
    loop {
        halt();
    }
}

extern "C" fn start(cmdline: *const c_char) -> ! {
    load_idt();
    enable_interrupts();
    // SAFETY: the VMM passes a terminated string, below the image.
    let cmdline = unsafe { CStr::from_ptr(cmdline) };
    crate::main(cmdline.to_str().expect("the command line is UTF-8"))
}

/// Intel SDM 3A §7.14.1.
fn load_idt() {
    let table = reserve(256 * 16);
    let (exception, interrupts) = (&raw const exception_entry, &raw const interrupt_entries);
    for (vector, gate) in (0_u32..).zip(table.as_chunks_mut().0) {
        let entry = match vector.checked_sub(FIRST_VECTOR).map(|it| it as usize) {
            Some(index) if index < COUNTS.len() => interrupts.addr() + 32 * index,
            _ => exception.addr(),
        } as u128;
        *gate = (entry & 0xffff | 8 << 16 | 0x8e << 40 | (entry >> 16) << 48).to_le_bytes();
    }
    let pointer = ((table.as_ptr().addr() as u128) << 16 | 0xfff).to_le_bytes();
    // SAFETY: the table is complete and is never freed.
    unsafe { asm!("lidt [{}]", in(reg) &pointer, options(nostack)) }
}

fn enable_interrupts() {
    for pic in [0x21, 0xa1] {
        write_port(pic, 0xff);
    }
    // Intel SDM 3A §12.12.1. KVM's APIC timer counts nanoseconds.
    for (msr, value) in [
        (0x1b, 0xfee0_0d00),                          // x2APIC mode
        (0x80f, 0x1ff),                               // enable the APIC
        (0x835, 1 << 16),                             // mask LINT0
        (0x83e, 0b1011),                              // divide by 1
        (0x832, 1 << 17 | Interrupt::Timer.vector()), // periodic
        (0x838, TICK_MS as u32 * 1_000_000),
    ] {
        // SAFETY: these registers configure the local APIC, and the IDT is loaded.
        unsafe { asm!("wrmsr", in("ecx") msr, in("eax") value, in("edx") 0, options(nostack)) }
    }
    // SAFETY: the I/O APIC is at this address, and does not access RAM.
    let ioapic = unsafe { Register::at(IOAPIC) };
    for (pin, interrupt) in [(4, Interrupt::Serial), (9, Interrupt::PowerButton)] {
        ioapic.write::<u32>(0, 0x10 + 2 * pin);
        ioapic.write(0x10, interrupt.vector());
    }
    write_port(COM1 + 1, 1);
    write_pm1(2, 1 << 8);
    // Input that arrived before the boot has raised no interrupt.
    COUNTS[Interrupt::Serial as usize].store(1, Relaxed);
}

extern "C" fn exception(frame: &[u64; 4]) -> ! {
    panic!("unexpected exception or interrupt; the stack holds {frame:x?}")
}

/// Keeps the VM running, so that a test can read its console and dump its memory.
#[panic_handler]
fn panic(info: &PanicInfo<'_>) -> ! {
    let _ = writeln!(Serial, "\nVERIFIER PANIC: {}", info.message());
    let _ = writeln!(Serial, "{:?}", info.location());
    loop {
        halt();
    }
}
