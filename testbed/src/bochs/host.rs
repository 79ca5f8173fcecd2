//! Runs programs of this machine on `kvm_intel`, many in one boot.
//!
//! Bochs cannot share a directory, so a disk holds a copy of each required file under its own path.
//! The directory that `LQX_TEST_KEPT` names there survives until the next boot of the same [`Host`].

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use image::tool::{run, tool};
use tempfile::TempDir;

use super::machine::{Cpu, Machine, MachineConfig};
use crate::artifacts::{GuestKernel, cache, repository};
use crate::initramfs::Initramfs;
use crate::modules::Modules;
use crate::{needs, runner};

const MODULES: &str = "ata_piix sd_mod crc32c_generic ext4 kvm_intel tun vhost_net loop";
/// The programs that the tests start.
const TOOLS: &str = "busybox mcopy mkfs.vfat mmd sgdisk sh swtpm xorriso";
/// What the tests and those programs read, besides the files that `LQX_TEST_*` names.
const DATA: [&str; 3] = [
    "/bin/busybox",
    "/usr/share/seabios",
    // The code pages of mtools.
    "/usr/lib/x86_64-linux-gnu/gconv",
];
/// Precedes the exit status of the boot and of each job.
const EXIT_MARKER: &str = "LQX-JOB-EXIT ";
const BOOT_CPU_TIME_MAX: Duration = Duration::from_secs(300);

/// A disk with a program and the files that tests need.
pub(crate) struct Host {
    directory: TempDir,
    program: PathBuf,
    kernel: GuestKernel,
    environment: BTreeMap<String, String>,
}

impl Host {
    pub(crate) fn new(program: &Path) -> Result<Self> {
        let kernel = GuestKernel::find()?;
        let mut environment = runner::test_environment(&kernel)?;
        environment.retain(|name, _| name.starts_with("LQX_TEST_") || name.starts_with("RUST_"));
        let host = Self {
            directory: TempDir::with_prefix_in("bochs-", cache())?,
            program: (program.canonicalize()).with_context(|| format!("finding {program:?}"))?,
            kernel,
            environment,
        };
        host.write_disk().context("creating the disk for Bochs")?;
        Ok(host)
    }

    /// Boots, and then runs the program once with each list of arguments.
    pub(crate) fn boot(&self, cpu: Cpu, jobs: &[Vec<String>]) -> Result<Jobs> {
        let directory = self.directory.path();
        fs::write(directory.join("initrd"), self.initramfs(jobs)?)?;
        let config = MachineConfig {
            cpu,
            kernel: &self.kernel.kernel,
            initrd: &directory.join("initrd"),
            arguments: "console=ttyS0,115200 mitigations=off",
            disk: &directory.join("disk"),
            https_port: None,
        };
        let mut jobs = Jobs {
            machine: config.start(directory)?,
            unread: Vec::new(),
        };
        let mut output = Vec::new();
        jobs.wait(&mut output, BOOT_CPU_TIME_MAX, None)
            .and_then(|status| status.context("timed out"))
            .with_context(|| format!("booting\n{}", String::from_utf8_lossy(&output)))?;
        Ok(jobs)
    }

    fn write_disk(&self) -> Result<()> {
        let mut files = vec![self.program.clone()];
        files.extend(TOOLS.split(' ').filter_map(needs::program));
        // `ldd` fails for static programs, and still lists the libraries of the others.
        let libraries = String::from_utf8(tool("ldd").args(&files).output()?.stdout)?;
        let named = self.environment.values().flat_map(|it| it.split(':'));
        let paths = named.chain(libraries.split_whitespace()).chain(DATA);
        files.extend(paths.map(PathBuf::from));
        // The tests reach the fixtures through their package's directory.
        files.extend(["compat", "vmm/Cargo.toml"].map(|it| repository().join(it)));
        let root = self.directory.path().join("root");
        for file in files.iter().filter(|it| it.is_absolute() && it.exists()) {
            mirror(file, &root).with_context(|| format!("copying {}", file.display()))?;
        }
        run(tool("mke2fs")
            .args("-q -t ext4 -O ^has_journal,^metadata_csum -d root disk 4G".split(' '))
            .current_dir(&self.directory))?;
        Ok(fs::remove_dir_all(root)?)
    }

    fn initramfs(&self, jobs: &[Vec<String>]) -> Result<Vec<u8>> {
        let mut archive = Initramfs::default();
        for directory in ["bin", "dev", "modules", "proc", "root"] {
            archive.dir(directory)?;
        }
        archive.console()?;
        archive.copy("bin/busybox", 0o755, Path::new("/bin/busybox"))?;
        archive.file("init", 0o755, include_bytes!("init.sh"))?;
        let names = Vec::from_iter(MODULES.split(' '));
        let modules = Modules::read(&self.kernel.modules)?.closure(&names);
        let stripped = self.directory.path().join("module");
        for (number, module) in modules.iter().enumerate() {
            // Checking the signature and the type information is most of a module's loading time.
            fs::write(&stripped, run(tool("xz").arg("-dcf").arg(module))?)?;
            run(tool("objcopy").args(["-R", ".BTF"]).arg(&stripped))?;
            archive.copy(&format!("modules/{number:02}.ko"), 0o644, &stripped)?;
        }
        let mut script = Vec::new();
        for (name, value) in &self.environment {
            writeln!(script, "export {name}={}", quote(value))?;
        }
        let program = quote(&self.program.to_string_lossy());
        for arguments in jobs {
            let arguments = Vec::from_iter(arguments.iter().map(|it| quote(it)));
            writeln!(script, "job {program} {}", arguments.join(" "))?;
        }
        archive.file("jobs", 0o644, &script)?;
        archive.finish()
    }
}

/// A booted host that runs its jobs in order.
pub(crate) struct Jobs {
    machine: Machine,
    unread: Vec<u8>,
}

impl Jobs {
    /// Copies the next job's output, and returns its exit status. Returns `None` after `deadline`,
    /// or when Bochs has spent `cpu_time_max` on the job.
    pub(crate) fn wait(
        &mut self,
        output: &mut impl Write,
        cpu_time_max: Duration,
        deadline: Option<Instant>,
    ) -> Result<Option<i32>> {
        let limit = self.cpu_time() + cpu_time_max;
        loop {
            while let Some(end) = self.unread.iter().position(|byte| *byte == b'\n') {
                let line = Vec::from_iter(self.unread.drain(..=end));
                let line = String::from_utf8_lossy(&line).replace('\r', "");
                if let Some((rest, status)) = line.split_once(EXIT_MARKER) {
                    output.write_all(rest.as_bytes())?;
                    return Ok(Some(status.trim().parse().context(line.clone())?));
                }
                output.write_all(line.as_bytes())?;
            }
            if self.cpu_time() > limit || deadline.is_some_and(|it| Instant::now() >= it) {
                output.write_all(&self.unread)?;
                return Ok(None);
            }
            self.unread.extend(self.machine.read()?);
        }
    }

    /// The CPU time that Bochs has used.
    pub(crate) fn cpu_time(&self) -> Duration {
        self.machine.cpu_time()
    }
}

/// Links or copies a file or a directory to the same path below `root`.
fn mirror(path: &Path, root: &Path) -> Result<()> {
    let target = root.join(path.strip_prefix("/")?);
    if path.is_dir() {
        for entry in fs::read_dir(path)? {
            let path = entry?.path();
            // A kernel's modules have links to its build directory.
            if path.is_file() || !path.is_symlink() {
                mirror(&path, root)?;
            }
        }
        return Ok(());
    }
    fs::create_dir_all(target.parent().unwrap_or(root))?;
    if !target.exists() && fs::hard_link(path.canonicalize()?, &target).is_err() {
        fs::copy(path, target)?;
    }
    Ok(())
}

fn quote(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}
