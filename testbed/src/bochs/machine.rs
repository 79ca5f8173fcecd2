//! One Bochs process that boots Linux.
//!
//! The kernel and the initramfs are in RAM before the machine starts, so no emulated time is spent
//! on loading or decompressing the kernel. Emulated time advances with executed instructions.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use image::tool::{run, tool};

use crate::process;

const CMDLINE_ADDRESS: u64 = 0x80_0000;
const INITRD_ADDRESS: u64 = 0x1000_0000;

/// With SMAP, Bochs walks the page tables for every byte that the kernel copies to or from a
/// program. The self-tests and the excluded initcalls only cost time.
const KERNEL_ARGUMENTS: &str = "no_timer_check tsc=reliable clearcpuid=smap cryptomgr.notests \
    initcall_blacklist=jent_mod_init,trace_eval_init,init_kprobe_trace panic=-1 reboot=t quiet";

/// MSRs that Bochs lacks: a microcode revision that Linux accepts, fast strings, MPERF and APERF.
/// The columns are the index, the type, and the halves of the value, reserved and ignored bits.
const MSRS: &str = "\
0x08b 0 0fffffff 00000000 00000000 00000000 ffffffff ffffffff
0x1a0 0 00000000 00001801 00000000 00000000 00000000 00000000
0x0e7 0 00000000 00000000 00000000 00000000 00000000 00000000
0x0e8 0 00000000 00000000 00000000 00000000 00000000 00000000
";

/// The emulated CPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cpu {
    Skylake,
    /// Adds protection keys, among other features.
    IceLake,
}

impl Cpu {
    /// Bochs' model, and its instructions per emulated second, which is also the TSC's rate. The
    /// rates differ, so that a VM that moves between the two needs TSC scaling.
    fn model(self) -> (&'static str, u64) {
        match self {
            Self::Skylake => ("corei7_skylake_x", 200_000_000),
            Self::IceLake => ("corei7_icelake_u", 250_000_000),
        }
    }
}

impl FromStr for Cpu {
    type Err = anyhow::Error;

    fn from_str(name: &str) -> Result<Self> {
        match name {
            "skylake" => Ok(Self::Skylake),
            "icelake" => Ok(Self::IceLake),
            _ => bail!("the CPU must be skylake or icelake, not `{name}`"),
        }
    }
}

pub(super) struct MachineConfig<'a> {
    pub(super) cpu: Cpu,
    /// An ELF kernel with a PVH entry point.
    pub(super) kernel: &'a Path,
    pub(super) initrd: &'a Path,
    pub(super) arguments: &'a str,
    pub(super) disk: &'a Path,
    /// Adds a NIC, and forwards this loopback port to the machine's port 443.
    pub(super) https_port: Option<u16>,
}

impl MachineConfig<'_> {
    /// Starts the machine, whose files and logs go to `directory`.
    pub(super) fn start(&self, directory: &Path) -> Result<Machine> {
        let program = super::program();
        ensure!(program.is_file(), "Bochs is missing: run `make bochs`");
        let file = |name| directory.join(name);
        let (address, entry) = flatten(self.kernel, &file("kernel"))
            .with_context(|| format!("loading {}", self.kernel.display()))?;
        assemble_boot_floppy(directory, entry, fs::metadata(self.initrd)?.len())?;
        // The TSC's rate in CPUID is wrong.
        let (arguments, khz) = (self.arguments, self.cpu.model().1 / 1000);
        let cmdline = format!("{arguments} {KERNEL_ARGUMENTS} tsc_early_khz={khz}\0");
        fs::write(file("cmdline"), cmdline)?;
        fs::write(file("msrs"), MSRS)?;
        if let Some(port) = self.https_port {
            let rules = format!("restricted = 1\nhostfwd = tcp:127.0.0.1:{port}-:443");
            fs::write(file("slirp"), format!("# slirp config\n{rules}\n"))?;
        }
        fs::write(file("bochsrc"), self.bochsrc(address)?)?;
        fs::write(file("serial.log"), "")?;

        let log = File::create(file("bochs.log"))?;
        let mut command = process::mortal(program);
        command.args(["-q", "-unlock", "-f", "bochsrc"]);
        command.current_dir(directory).stdin(Stdio::null());
        command.stdout(log.try_clone()?).stderr(log);
        Ok(Machine {
            serial: File::open(file("serial.log"))?,
            log: file("bochs.log"),
            child: process::spawn(command)?,
        })
    }

    fn bochsrc(&self, kernel_address: u64) -> Result<String> {
        let (model, ips) = self.cpu.model();
        let (initrd, disk) = (self.initrd.canonicalize()?, self.disk.canonicalize()?);
        // An idle machine's clock runs far ahead of real time, which would time out its clients.
        let (sync, nic) = match self.https_port {
            Some(_) => (
                "slowdown",
                "1, mac=52:54:00:12:34:56, ethmod=slirp, script=slirp",
            ),
            None => ("none", "0"),
        };
        Ok(format!(
            "display_library: nogui\n\
             romimage: file=/usr/share/bochs/BIOS-bochs-latest, options=fastboot\n\
             vgaromimage: file=/usr/share/vgabios/vgabios.bin\n\
             memory: guest=2048, host=2048\n\
             cpu: model={model}, ips={ips}, reset_on_triple_fault=0, ignore_bad_msrs=1, msrs=msrs\n\
             clock: sync={sync}, time0=utc\n\
             pci: enabled=1, chipset=i440fx\n\
             floppya: 1_44=floppy, status=inserted\n\
             boot: floppy\n\
             optramimage1: file=kernel, address={kernel_address:#x}\n\
             optramimage2: file={initrd:?}, address={INITRD_ADDRESS:#x}\n\
             optramimage3: file=cmdline, address={CMDLINE_ADDRESS:#x}\n\
             ata0-master: type=disk, mode=flat, path={disk:?}\n\
             com1: enabled=1, mode=file, dev=serial.log\n\
             e1000: enabled={nic}\n\
             speaker: enabled=0\n\
             panic: action=fatal\n\
             error: action=ignore\n\
             info: action=ignore\n"
        ))
    }
}

/// A running Bochs. Dropping it cuts the power.
pub(super) struct Machine {
    child: Child,
    serial: File,
    log: PathBuf,
}

impl Machine {
    /// Returns the new output of COM1, or nothing after a short wait. Fails once Bochs has exited.
    pub(super) fn read(&mut self) -> Result<Vec<u8>> {
        let (status, mut bytes) = (self.child.try_wait()?, Vec::new());
        if self.serial.read_to_end(&mut bytes)? == 0 {
            if let Some(status) = status {
                bail!(
                    "Bochs exited ({status})\n{}",
                    fs::read_to_string(&self.log)?
                );
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(bytes)
    }

    /// The CPU time that Bochs has used. Unlike wall time, it does not depend on other load.
    pub(super) fn cpu_time(&self) -> Duration {
        Duration::from_secs_f64(process::cpu_seconds(self.child.id()).unwrap_or_default())
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Writes an ELF kernel as it is laid out in RAM. Returns its address and its PVH entry point.
fn flatten(kernel: &Path, flat: &Path) -> Result<(u64, u64)> {
    const PT_LOAD: u64 = 1;
    const PT_NOTE: u64 = 4;
    /// The type and the name of `XEN_ELFNOTE_PHYS32_ENTRY`.
    const PVH_NOTE: &[u8] = b"\x12\0\0\0Xen\0";

    let elf = fs::read(kernel)?;
    ensure!(elf.starts_with(b"\x7fELF"), "Bochs needs an ELF kernel");
    let bytes = |at: u64, length: u64| {
        let range = at as usize..(at + length) as usize;
        elf.get(range).context("the file is truncated")
    };
    let number = |at, length| -> Result<u64> {
        let digits = bytes(at, length)?.iter().rev();
        Ok(digits.fold(0, |sum, byte| (sum << 8) | u64::from(*byte)))
    };
    let (flat, mut base, mut entry) = (File::create(flat)?, None, None);
    let (headers, header_size, count) = (number(32, 8)?, number(54, 2)?, number(56, 2)?);
    for header in (0..count).map(|index| headers + index * header_size) {
        let (offset, address) = (number(header + 8, 8)?, number(header + 24, 8)?);
        let segment = bytes(offset, number(header + 32, 8)?)?;
        match number(header, 4)? {
            PT_LOAD => flat.write_all_at(segment, address - *base.get_or_insert(address))?,
            PT_NOTE => {
                if let Some(at) = segment.windows(8).position(|it| it == PVH_NOTE) {
                    entry = Some(number(offset + at as u64 + 8, 4)?);
                }
            }
            _ => {}
        }
    }
    base.zip(entry).context("the kernel has no PVH entry point")
}

fn assemble_boot_floppy(directory: &Path, entry: u64, initrd_bytes: u64) -> Result<()> {
    fs::write(directory.join("boot.s"), include_str!("boot.s"))?;
    let symbols = [
        ("ENTRY", entry),
        ("CMDLINE", CMDLINE_ADDRESS),
        ("INITRD", INITRD_ADDRESS),
        ("INITRD_SIZE", initrd_bytes),
    ];
    run(tool("as")
        .args(symbols.map(|(name, value)| format!("--defsym={name}={value}")))
        .args(["boot.s", "-o", "boot.o"])
        .current_dir(directory))?;
    run(tool("ld")
        .args("-e 0 -Ttext 0x7c00 --oformat binary boot.o -o floppy".split(' '))
        .current_dir(directory))?;
    Ok(())
}
