//! Hardware or emulation: what a QEMU here can use so that its guest has a `/dev/kvm`.

mod probe;

use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;
use std::{env, fmt, fs};

use anyhow::{Context, Error, Result, bail};
use image::tool::run;

use crate::{process, qemu};

/// The probe takes a fraction of a second on an idle machine.
const PROBE_LIMIT: Duration = Duration::from_secs(30);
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
    /// KVM if a test machine runs with nested virtualization, and emulation otherwise. A process
    /// probes once, and prints why it emulates. `LQX_ACCEL=tcg` skips the probe, and
    /// `LQX_ACCEL=kvm` makes its failure an error.
    pub fn detect() -> Result<Self> {
        static CHOICE: LazyLock<Result<Accelerator, String>> = LazyLock::new(|| {
            let probe = || probe::nested_kvm(process::mortal(qemu::PROGRAM), PROBE_LIMIT);
            let (chosen, cause) = choose(env::var("LQX_ACCEL").ok().as_deref(), probe)
                .map_err(|error| format!("{error:#}"))?;
            if let Some(cause) = cause {
                eprintln!("Using slow emulation, because KVM is unusable: {cause:#}");
            }
            Ok(chosen)
        });
        CHOICE.clone().map_err(Error::msg)
    }

    /// The value of `LQX_ACCEL` that selects this accelerator.
    pub fn name(self) -> &'static str {
        match self {
            Self::Kvm => "kvm",
            Self::Tcg => "tcg",
        }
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

    /// The QEMU to run. The `patched` one is built without KVM.
    pub(crate) fn program(self, patched: Option<PathBuf>) -> PathBuf {
        let patched = patched.filter(|_| self == Self::Tcg);
        patched.unwrap_or_else(|| qemu::PROGRAM.into())
    }

    /// A saved machine can be resumed only while this text stays the same.
    pub(crate) fn snapshot_key(self) -> Result<String> {
        let program = self.program(qemu::mended());
        let version = String::from_utf8(run(process::mortal(&program).arg("--version"))?)?;
        let mut key = format!("{program:?} {version} {:?}", self.arguments());
        if self == Self::Kvm {
            // A reboot can change the host's CPU features and its measured TSC rate.
            key += &fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
        }
        Ok(key)
    }
}

/// The accelerator, and the probe's error if emulation is a fallback.
fn choose(
    requested: Option<&str>,
    probe: impl FnOnce() -> Result<()>,
) -> Result<(Accelerator, Option<Error>)> {
    Ok(match requested {
        Some("tcg") => (Accelerator::Tcg, None),
        Some("kvm") => {
            probe().context("LQX_ACCEL=kvm is set, but KVM is unusable")?;
            (Accelerator::Kvm, None)
        }
        Some(other) => bail!("LQX_ACCEL is kvm or tcg, not `{other}`"),
        None => match probe() {
            Ok(()) => (Accelerator::Kvm, None),
            Err(cause) => (Accelerator::Tcg, Some(cause)),
        },
    })
}

/// Kernel arguments that a busy or emulated host needs: the timer check fails when the host is
/// starved, the clock is the TSC, a panic ends the machine, and output on the serial line costs
/// exits. QEMU caches translated code by virtual address, so with address randomization it would
/// translate a program again at every start.
pub const KERNEL_ARGUMENTS: &str = "no_timer_check tsc=reliable panic=-1 quiet norandmaps";

#[cfg(test)]
mod tests {
    use super::*;

    /// The choice and its warning, or the error, if QEMU is this shell script.
    fn choice(requested: Option<&str>, script: &str, limit: Duration) -> String {
        let mut qemu = process::mortal("sh");
        qemu.args(["-c", script, "qemu"]);
        match choose(requested, || probe::nested_kvm(qemu, limit)) {
            Ok((chosen, None)) => chosen.name().to_owned(),
            Ok((chosen, Some(cause))) => format!("{}: {cause}", chosen.name()),
            Err(error) => format!("{error:#}"),
        }
    }

    #[test]
    fn working_kvm_is_used_with_the_system_qemu() {
        let works = r#"case "$*" in "-accel kvm -cpu host "*) exit 35; esac"#;
        assert_eq!(choice(None, works, PROBE_LIMIT), "kvm");
        assert_eq!(choice(Some("kvm"), works, PROBE_LIMIT), "kvm");
        assert_eq!(choice(Some("tcg"), works, PROBE_LIMIT), "tcg");
        assert!(choice(Some("xen"), works, PROBE_LIMIT).contains("kvm or tcg"));
        let program = |it: Accelerator| it.program(Some("patched".into()));
        assert_eq!(program(Accelerator::Kvm).as_os_str(), qemu::PROGRAM);
        assert_eq!(program(Accelerator::Tcg).as_os_str(), "patched");
        assert_eq!(Accelerator::Tcg.program(None).as_os_str(), qemu::PROGRAM);
    }

    #[test]
    fn broken_kvm_means_emulation_or_an_error_if_it_was_requested() {
        let short = Duration::from_millis(50);
        for (script, limit, cause) in [
            ("echo no module >&2; exit 1", PROBE_LIMIT, "no module"),
            ("echo Permission denied >&2; exit 1", PROBE_LIMIT, "group"),
            ("exit 0", PROBE_LIMIT, "a test machine failed"),
            ("exit 33", PROBE_LIMIT, "nested virtualization is off"),
            ("exec sleep 600", short, "did not finish within 50ms"),
        ] {
            for (requested, start) in [(None, "tcg: "), (Some("kvm"), "LQX_ACCEL=kvm")] {
                let text = choice(requested, script, limit);
                assert!(text.starts_with(start) && text.contains(cause), "{text}");
            }
        }
    }

    #[test]
    fn the_probe_reads_the_features_of_a_real_machine() {
        if crate::needs::program(qemu::PROGRAM).is_none() {
            return println!("SKIP: needs QEMU");
        }
        let on = |cpu: &str| {
            let script = format!(r#"shift 4; exec {} -cpu {cpu} "$@""#, qemu::PROGRAM);
            choice(None, &script, PROBE_LIMIT)
        };
        assert_eq!(on("qemu64,+svm"), "kvm");
        assert!(on("qemu64,-svm").starts_with("tcg: nested virtualization is off"));
    }
}
