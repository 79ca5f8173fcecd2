//! A guest's memory and registers as an ELF core, for `crash` and `gdb`.
//!
//! ```text
//!   header │ notes, and each range of RAM: where they are │ a note of each vCPU's registers, and one of all else │ RAM …
//! ```
//! Addresses are the guest's physical ones. Of each range there is as much as holds something: beyond it `p_memsz` says that zeroes
//! follow. The second kind of note is QEMU's (`QEMUCPUState` in its `target/i386/arch_dump.c`): `crash` finds a kernel by the
//! control registers in it, wherever the kernel has put itself.
//!
//! What is written goes through a pipe to a reader of any speed. Its writer waits for it, but not for one that has stopped reading,
//! nor when the machine is to end: the guest stands meanwhile.

use std::fs::File;
use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::memory::{self, CHUNK, PAGE, SaveMemoryError};
use crate::arch::x86_64::vcpu_state::Registers;
use crate::event_loop::{EventLoop, Interest, Token};
use crate::machine::RamRange;
use crate::memory::residency::is_hole;
use crate::memory::{GuestMemory, HUGE_PAGE};
use kvm_bindings::{kvm_dtable, kvm_segment};

/// A reader that takes nothing for so long is gone.
const READ_WITHIN: Duration = Duration::from_secs(60);
/// How often a writer that waits looks whether it still should.
const LOOK_EVERY: Duration = Duration::from_millis(100);

// ELF-64 Object File Format, version 1.5; System V ABI, AMD64.
const HEADER_BYTES: usize = 64;
const PROGRAM_HEADER_BYTES: usize = 56;
const CORE: u16 = 4;
const X86_64: u16 = 62;
const LOAD: u32 = 1;
const NOTE: u32 = 4;
const READ_WRITE_EXECUTE: u32 = 7;
/// The type of a note with Linux' `struct elf_prstatus`.
const PRSTATUS: u32 = 1;

/// A range of RAM as it is in the file.
struct Load {
    range: RamRange,
    /// How much of it holds something, in whole pages.
    used: u64,
}

/// Writes the core of a guest whose vCPUs stand, and which has these ranges of its memory.
///
/// # Errors
/// The reader does not take it, or it is `given_up`.
pub fn write(
    vcpus: &[Registers],
    memory: &GuestMemory,
    there: &[RamRange],
    to: File,
    given_up: &AtomicBool,
) -> Result<(), SaveMemoryError> {
    let mut to = Pipe::new(to, given_up)?;
    let mut loads = Vec::new();
    for range in there.iter().copied() {
        let used = used(memory, range)?;
        if used > 0 {
            loads.push(Load { range, used });
        }
    }
    to.write_all(&head(vcpus, &loads))?;
    for load in &loads {
        write_range(memory, load, &mut to)?;
    }
    Ok(())
}

/// Has a core of at most so many bytes written to an empty file, durably. It may take half of the room that is left there, since guests that live need
/// it more.
///
/// # Errors
/// The file is empty then.
pub fn keep(file: &File, bytes: u64, write: impl FnOnce(File) -> io::Result<()>) -> io::Result<()> {
    let disk = rustix::fs::fstatfs(file)?;
    if bytes > disk.f_bavail.saturating_mul(disk.f_bsize.unsigned_abs()) / 2 {
        return Err(io::ErrorKind::StorageFull.into());
    }
    let written = write(file.try_clone()?).and_then(|()| file.sync_data());
    if written.is_err() {
        file.set_len(0)?;
    }
    written
}

/// Like [`keep`], but writes nothing to a deleted file. The daemon deletes it when a running VM
/// becomes encrypted, and the guest's memory must then stay out of freed blocks too.
pub(crate) fn keep_if_linked(
    file: &File,
    bytes: u64,
    write: impl FnOnce(File) -> io::Result<()>,
) -> io::Result<()> {
    match rustix::fs::fstat(file)?.st_nlink {
        0 => Ok(()),
        _ => keep(file, bytes, write),
    }
}

/// How far there is something, looked for from the end: what is beyond takes no room in the file.
fn used(memory: &GuestMemory, range: RamRange) -> Result<u64, SaveMemoryError> {
    let mut chunk = vec![0; CHUNK];
    let mut end = range.size;
    while end > 0 {
        let start = end.saturating_sub(HUGE_PAGE);
        if is_hole(memory, &(range.start + start..range.start + end)) {
            end = start;
            continue;
        }
        let bytes = &mut chunk[..end.min(CHUNK as u64) as usize];
        end -= bytes.len() as u64;
        memory::look_into(memory, range.start + end, bytes)?;
        if let Some(last) = memory::runs(bytes).last() {
            return Ok(end + last.end as u64);
        }
    }
    Ok(0)
}

/// All that comes before memory, in whole pages.
fn head(vcpus: &[Registers], loads: &[Load]) -> Vec<u8> {
    let mut notes = Vec::new();
    for (number, vcpu) in (1..).zip(vcpus) {
        note(&mut notes, b"CORE\0", PRSTATUS, &status(number, vcpu));
    }
    for vcpu in vcpus {
        note(&mut notes, b"QEMU\0", 0, &all_registers(vcpu));
    }
    let notes_at = HEADER_BYTES + PROGRAM_HEADER_BYTES * (1 + loads.len());
    let mut at = (notes_at + notes.len()).next_multiple_of(PAGE) as u64;
    let (notes_at, notes_len) = (notes_at as u64, notes.len() as u64);

    let mut out = b"\x7fELF\x02\x01\x01".to_vec();
    out.resize(16, 0);
    halves(&mut out, &[CORE, X86_64]);
    words(&mut out, &[1]);
    longs(&mut out, &[0, HEADER_BYTES as u64, 0]);
    words(&mut out, &[0]);
    let count = 1 + loads.len() as u16;
    let sizes = [HEADER_BYTES as u16, PROGRAM_HEADER_BYTES as u16, count];
    halves(&mut out, &sizes);
    halves(&mut out, &[0, 0, 0]);

    words(&mut out, &[NOTE, 0]);
    longs(&mut out, &[notes_at, 0, 0, notes_len, notes_len, 4]);
    for Load { range, used } in loads {
        let address = range.start;
        words(&mut out, &[LOAD, READ_WRITE_EXECUTE]);
        // No alignment: one of a page tells `crash` that this is netdump's, an older format, and it dies of it.
        longs(&mut out, &[at, address, address, *used, range.size, 0]);
        at += used;
    }
    out.append(&mut notes);
    out.resize(out.len().next_multiple_of(PAGE), 0);
    out
}

fn halves(out: &mut Vec<u8>, values: &[u16]) {
    out.extend(values.iter().flat_map(|value| value.to_le_bytes()));
}

fn words(out: &mut Vec<u8>, values: &[u32]) {
    out.extend(values.iter().flat_map(|value| value.to_le_bytes()));
}

fn longs(out: &mut Vec<u8>, values: &[u64]) {
    out.extend(values.iter().flat_map(|value| value.to_le_bytes()));
}

fn note(out: &mut Vec<u8>, name: &[u8; 5], kind: u32, content: &[u8]) {
    words(out, &[name.len() as u32, content.len() as u32, kind]);
    out.extend_from_slice(name);
    out.resize(out.len().next_multiple_of(4), 0);
    out.extend_from_slice(content);
    out.resize(out.len().next_multiple_of(4), 0);
}

/// `struct elf_prstatus`: the thread's number, and its registers in the order of `struct user_regs_struct`.
fn status(number: u32, vcpu: &Registers) -> Vec<u8> {
    let (regs, sregs) = (&vcpu.general, &vcpu.special);
    let selector = |segment: &kvm_segment| u64::from(segment.selector);
    let mut out = vec![0; 32];
    words(&mut out, &[number]);
    out.resize(112, 0);
    longs(&mut out, &[regs.r15, regs.r14, regs.r13, regs.r12]);
    longs(&mut out, &[regs.rbp, regs.rbx, regs.r11, regs.r10]);
    longs(&mut out, &[regs.r9, regs.r8, regs.rax, regs.rcx]);
    longs(&mut out, &[regs.rdx, regs.rsi, regs.rdi, 0]);
    longs(&mut out, &[regs.rip, selector(&sregs.cs), regs.rflags]);
    longs(&mut out, &[regs.rsp, selector(&sregs.ss)]);
    longs(&mut out, &[sregs.fs.base, sregs.gs.base]);
    let data = [&sregs.ds, &sregs.es, &sregs.fs, &sregs.gs];
    longs(&mut out, &data.map(selector));
    longs(&mut out, &[0]);
    out
}

/// `QEMUCPUState`, version 1, with the field that was added to its end.
fn all_registers(vcpu: &Registers) -> Vec<u8> {
    const BYTES: u32 = 440;
    let (regs, sregs) = (&vcpu.general, &vcpu.special);
    let mut out = Vec::with_capacity(BYTES as usize);
    words(&mut out, &[1, BYTES]);
    longs(&mut out, &[regs.rax, regs.rbx, regs.rcx, regs.rdx]);
    longs(&mut out, &[regs.rsi, regs.rdi, regs.rsp, regs.rbp]);
    longs(&mut out, &[regs.r8, regs.r9, regs.r10, regs.r11]);
    longs(&mut out, &[regs.r12, regs.r13, regs.r14, regs.r15]);
    longs(&mut out, &[regs.rip, regs.rflags]);
    for it in [&sregs.cs, &sregs.ds, &sregs.es, &sregs.fs, &sregs.gs] {
        segment(&mut out, it);
    }
    for it in [&sregs.ss, &sregs.ldt, &sregs.tr] {
        segment(&mut out, it);
    }
    for kvm_dtable { base, limit, .. } in [sregs.gdt, sregs.idt] {
        words(&mut out, &[0, u32::from(limit), 0, 0]);
        longs(&mut out, &[base]);
    }
    longs(&mut out, &[sregs.cr0, 0, sregs.cr2, sregs.cr3, sregs.cr4]);
    longs(&mut out, &[vcpu.kernel_gs_base]);
    out
}

/// With its attributes where a descriptor has them in its second half (Intel SDM 3A §3.4.5).
fn segment(out: &mut Vec<u8>, it: &kvm_segment) {
    let attributes = [
        (it.type_, 8),
        (it.s, 12),
        (it.dpl, 13),
        (it.present, 15),
        (it.avl, 20),
        (it.l, 21),
        (it.db, 22),
        (it.g, 23),
    ];
    let attributes = attributes.map(|(value, bit)| u32::from(value) << bit);
    let attributes = attributes.iter().fold(0, |all, one| all | one);
    words(out, &[u32::from(it.selector), it.limit, attributes, 0]);
    longs(out, &[it.base]);
}

fn write_range(
    memory: &GuestMemory,
    load: &Load,
    to: &mut Pipe<'_>,
) -> Result<(), SaveMemoryError> {
    let mut chunk = vec![0; CHUNK];
    for at in (0..load.used).step_by(CHUNK) {
        let bytes = &mut chunk[..(load.used - at).min(CHUNK as u64) as usize];
        memory::look_into(memory, load.range.start + at, bytes)?;
        to.write_all(bytes)?;
    }
    Ok(())
}

/// The way to the reader.
struct Pipe<'a> {
    file: File,
    given_up: &'a AtomicBool,
    room: EventLoop,
    /// Whether `room` waits for it; a file always has room, and cannot be waited for.
    is_watched: bool,
}

impl<'a> Pipe<'a> {
    fn new(file: File, given_up: &'a AtomicBool) -> io::Result<Self> {
        rustix::io::ioctl_fionbio(&file, true)?;
        Ok(Self {
            file,
            given_up,
            room: EventLoop::new()?,
            is_watched: false,
        })
    }
}

impl Write for Pipe<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let until = Instant::now() + READ_WITHIN;
        loop {
            if self.given_up.load(Ordering::Relaxed) {
                return Err(io::Error::other(SaveMemoryError::GivenUp));
            }
            match self.file.write(bytes) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                done => return done,
            }
            if Instant::now() >= until {
                return Err(io::ErrorKind::TimedOut.into());
            }
            if !self.is_watched {
                let interest = Interest {
                    read: false,
                    write: true,
                };
                self.room.add(&self.file, Token::Part(0), interest)?;
                self.is_watched = true;
            }
            self.room.wait(Some(LOOK_EVERY))?;
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Seek};
    use std::os::fd::OwnedFd;
    use std::process::Command;
    use vm_memory::{Bytes, GuestAddress};

    const HIGH: u64 = 4 << 30;

    const fn at(start: u64) -> RamRange {
        let size = 8 << 20;
        RamRange { start, size }
    }

    const RANGES: [RamRange; 3] = [at(0), at(HIGH), at(2 * HIGH)];

    fn memory() -> GuestMemory {
        let memory = crate::memory::create(&RANGES).unwrap();
        let places = [0x5000, (6 << 20) + 8, HIGH + 16];
        for (value, place) in (0xfeed_0001_u64..).zip(places) {
            memory.write_obj(value, GuestAddress(place)).unwrap();
        }
        memory
    }

    fn vcpu(rip: u64) -> Registers {
        let mut vcpu = Registers::default();
        (vcpu.general.rip, vcpu.general.rsp) = (rip, 0x7ff0);
        vcpu.special.cr3 = 0x1000;
        vcpu.special.cs.selector = 0x10;
        vcpu
    }

    fn dumped() -> File {
        let file = tempfile::tempfile().unwrap();
        let keep = AtomicBool::new(false);
        let vcpus = [vcpu(0x10_0000), vcpu(0x20_0000)];
        write(&vcpus, &memory(), &RANGES, file.try_clone().unwrap(), &keep).unwrap();
        file
    }

    fn ask(program: &str, arguments: &[&str], file: &File) -> Option<String> {
        let mut file = file.try_clone().unwrap();
        file.rewind().unwrap();
        // A file without a name has one here.
        let command = Command::new(program)
            .args(arguments)
            .arg("/proc/self/fd/0")
            .stdin(file)
            .output();
        match command {
            Ok(told) => {
                let errors = String::from_utf8_lossy(&told.stderr).into_owned();
                assert!(told.status.success(), "{errors}");
                assert!(!errors.contains("arning"), "{errors}");
                Some(String::from_utf8_lossy(&told.stdout).into_owned())
            }
            Err(error) => {
                eprintln!("SKIP: {program}: {error}");
                None
            }
        }
    }

    #[test]
    fn readelf_and_gdb_read_it() {
        let file = dumped();
        if let Some(told) = ask("readelf", &["-hlnW"], &file) {
            for part in [
                "CORE (Core file)",
                "NT_PRSTATUS (prstatus structure)",
                "QEMU",
                // The first range up to its last huge page or small one; of the third nothing.
                "0x0000000000000000 0x0000000000000000",
                "0x0000000100000000 0x0000000100000000",
            ] {
                assert!(told.contains(part), "no {part} in\n{told}");
            }
            assert_eq!(told.matches("LOAD  ").count(), 2, "{told}");
            assert_eq!(told.matches(" RWE 0\n").count(), 2, "{told}");
            assert_eq!(told.matches("NT_PRSTATUS").count(), 2, "{told}");
        }
        let look = "x/gx 0x100000010";
        let gdb = [
            "--batch",
            "--nx",
            "-ex",
            "info threads",
            "-ex",
            "info registers rip rsp",
            "-ex",
            look,
            "--core",
        ];
        if let Some(told) = ask("gdb", &gdb, &file) {
            assert!(told.contains("0x100000010:\t0x00000000feed0003"), "{told}");
            assert!(told.contains("0x7ff0"), "{told}");
            assert!(told.contains("0x0000000000200000"), "{told}");
        }
    }

    #[test]
    fn nobody_is_waited_for_once_the_machine_ends() {
        let pipe = || {
            let (reader, writer): (OwnedFd, OwnedFd) = rustix::pipe::pipe().unwrap();
            (File::from(reader), File::from(writer))
        };
        let (reader, writer) = pipe();
        let given_up = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let writing = scope.spawn(|| write(&[], &memory(), &RANGES, writer, &given_up));
            // It has begun, and nobody reads on.
            let mut begins = [0; 4];
            (&reader).read_exact(&mut begins).unwrap();
            assert_eq!(&begins, b"\x7fELF");
            given_up.store(true, Ordering::Relaxed);
            assert!(writing.join().unwrap().is_err());
        });
        let (reader, writer) = pipe();
        drop(reader);
        given_up.store(false, Ordering::Relaxed);
        assert!(write(&[], &memory(), &RANGES, writer, &given_up).is_err());
    }

    #[test]
    fn a_core_is_kept_whole_or_not_at_all_and_only_where_there_is_room_to_spare() {
        let file = tempfile::tempfile().unwrap();
        let write = |mut file: File| file.write_all(b"core");
        let torn = |file| write(file).and(Err(io::ErrorKind::Other.into()));
        assert!(keep(&file, 4, torn).is_err() && keep(&file, u64::MAX, write).is_err());
        assert_eq!(file.metadata().unwrap().len(), 0);
    }

    #[test]
    fn a_deleted_file_gets_no_dump() {
        let (file, path) = tempfile::NamedTempFile::new().unwrap().into_parts();
        keep_if_linked(&file, 4, |it| it.set_len(4)).unwrap();
        path.close().unwrap();
        keep_if_linked(&file, 8, |it| it.set_len(8)).unwrap();
        assert_eq!(file.metadata().unwrap().len(), 4);
    }
}
