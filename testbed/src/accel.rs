//! Hardware or emulation: what a QEMU here can use so that its guest has a `/dev/kvm`.

use std::fmt;
use std::path::Path;

use anyhow::{Result, bail};

use crate::qemu;

/// x86-64-v2 with SVM and nested paging.
const CPU_V2: &str = "qemu64,+svm,+npt,+lahf-lm,+popcnt,+ssse3,+sse4.1,+sse4.2,+movbe,+pdpe1gb";
/// The same for x86-64-v3, the default model of VMs, and with protection keys.
const CPU_V3: &str = "qemu64,+svm,+npt,+lahf-lm,+popcnt,+ssse3,+sse4.1,+sse4.2,+movbe,+pdpe1gb,\
    +xsave,+xsaveopt,+avx,+avx2,+fma,+f16c,+bmi1,+bmi2,+abm,+pku";

/// How the machines of the testbed run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Accelerator {
    /// Hardware virtualization, with nested virtualization switched on.
    Kvm,
    /// Emulation of an AMD CPU with SVM. Slow, and the same everywhere.
    Tcg,
}

impl fmt::Display for Accelerator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Kvm => "KVM with nested virtualization",
            Self::Tcg => "TCG (emulated AMD-V)",
        })
    }
}

impl Accelerator {
    /// `LQX_ACCEL=kvm|tcg`, else KVM where the loaded module says that it nests and `/dev/kvm` may be opened.
    ///
    /// A `/dev/kvm` alone proves nothing: there are hosts whose KVM runs small guests only and cannot nest. Those have no
    /// `nested` parameter, which is why the parameter is what counts.
    pub fn detect() -> Result<Self> {
        match std::env::var("LQX_ACCEL").as_deref() {
            Ok("kvm") => return Ok(Self::Kvm),
            Ok("tcg") => return Ok(Self::Tcg),
            Ok(other) => bail!("LQX_ACCEL is kvm or tcg, not `{other}`"),
            Err(_) => {}
        }
        let nests = ["kvm_amd", "kvm_intel"].iter().any(|module| {
            std::fs::read_to_string(format!("/sys/module/{module}/parameters/nested"))
                .is_ok_and(|value| matches!(value.trim(), "1" | "Y"))
        });
        let opens = std::fs::OpenOptions::new()
            .read(true)
            .write(true)
            .open(Path::new("/dev/kvm"))
            .is_ok();
        Ok(if nests && opens { Self::Kvm } else { Self::Tcg })
    }

    /// QEMU's arguments. The emulated CPU has no more features than the tests need, because richer
    /// ones boot more slowly.
    pub fn arguments(self) -> [&'static str; 4] {
        let emulated = |cpu| ["-accel", "tcg,thread=multi", "-cpu", cpu];
        match self {
            Self::Kvm => ["-accel", "kvm", "-cpu", "host"],
            Self::Tcg if qemu::mended().is_some() => emulated(CPU_V3),
            // Guests cannot use XSAVE on a host that stock QEMU emulates.
            Self::Tcg => emulated(CPU_V2),
        }
    }
}

/// Kernel arguments that a busy or emulated host needs: the timer check fails when the host is
/// starved, the clock is the TSC, a panic ends the machine, and output on the serial line costs
/// exits. QEMU caches translated code by virtual address, so with address randomization it would
/// translate a program again at every start.
pub const KERNEL_ARGUMENTS: &str = "no_timer_check tsc=reliable panic=-1 quiet norandmaps";
