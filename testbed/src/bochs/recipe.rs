//! Builds Debian's Bochs 3.0 with fixes for its CPU emulation, and caches the result.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use image::base::source::SourcePackage;
use image::tool::{run, tool};
use sha2::{Digest, Sha256};

use crate::artifacts::user_cache;
use crate::patch;

const SOURCE: SourcePackage = SourcePackage {
    pool: "pool/main/b/bochs",
    original: (
        "bochs_3.0+dfsg.orig.tar.xz",
        "78f6c73d4a6472d5130a87ab9dc306d02c7c71ed8e25b3a8ef642e2a7acd282b",
    ),
    debian: None,
};

const PATCHES: &[(&str, &str, &str)] = &[
    // `optramimage` ignores that RAM is allocated in blocks, and corrupts larger files.
    (
        "memory/misc_mem.cc",
        "get_vector(offset), size);",
        "get_vector(offset), size < 4096 ? size : 4096);",
    ),
    // A posted-interrupt descriptor is aligned to 64 bytes. Demanding a page fails every VM entry.
    (
        "cpu/vmx.cc",
        "! IsValidPageAlignedPhyAddr(vm->pid_addr)",
        "! IsValidPhyAddr(vm->pid_addr) || (vm->pid_addr & 63)",
    ),
    // A guest that is entered with interrupts disabled blocks the host's interrupts too.
    (
        "cpu/vmx.cc",
        "BX_CPU_THIS_PTR in_vmx_guest = true;",
        "BX_CPU_THIS_PTR in_vmx_guest = true;\n  handleInterruptMaskChange();",
    ),
    // An exit during the delivery of a virtual interrupt reports an earlier event, which KVM then
    // injects.
    (
        "cpu/vapic.cc",
        "interrupt(vector, BX_EXTERNAL_INTERRUPT, 0, 0);",
        "vm->idt_vector_info = vector;\n    interrupt(vector, BX_EXTERNAL_INTERRUPT, 0, 0);",
    ),
    // A host interrupt delivers a pending virtual interrupt even if the guest has disabled
    // interrupts. Linux then deadlocks on a spinlock and reports an RCU stall.
    (
        "cpu/event.cc",
        "if (is_pending(BX_EVENT_PENDING_VMX_VIRTUAL_INTR))",
        "if (is_unmasked_event_pending(BX_EVENT_PENDING_VMX_VIRTUAL_INTR))",
    ),
    // In a compacted area, XRSTOR must also step over the components that it does not restore.
    (
        "cpu/xsave.cc",
        "if (format & feature_mask)\n          offset += xsave_restore[feature].len;\n      }",
        "}\n      if (format & feature_mask) offset += xsave_restore[feature].len;",
    ),
    // The remaining three skip idle time, with one CPU and with several.
    (
        "cpu/event.cc",
        "BX_TICKN(10); // when",
        "BX_TICKN(bx_pc_system.getNumCpuTicksLeftNextEvent()); // when",
    ),
    (
        "main.cc",
        "if (n == 0) n = quantum; // the CPU was halted",
        "static bool busy;\n           if (n == 0) n = quantum; else busy = true;",
    ),
    (
        "main.cc",
        "BX_TICKN(executed / BX_SMP_PROCESSORS);",
        "BX_TICKN(busy ? executed / BX_SMP_PROCESSORS : \
         bx_pc_system.getNumCpuTicksLeftNextEvent()); busy = false;",
    ),
];

const CONFIGURE: &str = "CFLAGS=-O2 CXXFLAGS=-O2 --with-nogui --enable-x86-64 --enable-cpu-level=6 \
    --enable-vmx=2 --enable-smp --enable-avx --enable-evex --enable-amx --enable-cet \
    --enable-uintr --enable-protection-keys --enable-all-optimizations --enable-pci --enable-cdrom \
    --enable-e1000 --enable-long-phy-address --disable-large-ramfile --disable-debugger \
    --disable-plugins --disable-docbook --disable-readline";

/// Builds Bochs unless it is in the cache, and returns its path.
pub fn build() -> Result<PathBuf> {
    let program = program();
    if program.is_file() {
        return Ok(program);
    }
    println!("building Bochs from Debian's source with patches; this takes about 5 CPU minutes");
    let directory = program.parent().unwrap_or(Path::new("."));
    fs::create_dir_all(directory)?;
    let work = tempfile::tempdir_in(directory)?;
    let source = work.path().join("source");
    SOURCE.unpack(&source)?;
    patch::apply(&source, PATCHES)?;
    run(tool("./configure")
        .args(CONFIGURE.split(' '))
        .current_dir(&source))?;
    let jobs = std::thread::available_parallelism()?;
    // The variables of an outer `make` would override those of Bochs.
    run(tool("make")
        .args([&format!("-j{jobs}"), "bochs"])
        .env_remove("MAKEFLAGS")
        .current_dir(&source))?;
    fs::rename(source.join("bochs"), &program).context("moving Bochs into the cache")?;
    Ok(program)
}

/// Where [`build`] puts Bochs. The path changes with the recipe.
pub(crate) fn program() -> PathBuf {
    let digest = Sha256::digest(format!("{}{PATCHES:?}{CONFIGURE}", SOURCE.original.1));
    user_cache().join(format!("bochs/{digest:.16x}/bochs"))
}
