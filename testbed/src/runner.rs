//! Runs a program of this machine in a guest with `/dev/kvm`, as if it ran here.
//!
//! ```text
//!  once:   boot a small guest → /dev/kvm is there → stop → RAM is a file, devices are a small file beside it
//!  a run:  the same RAM file mapped copy-on-write → resume (no boot) → host's / over 9p, read-only, under an overlay
//!          → chroot → PROGRAM with the same folder, environment, arguments → its output and exit status come back
//! ```
//!
//! Nothing the program writes reaches this machine, but for folders named in `LQX_RUNNER_RW`. Cargo uses it as a `runner`:
//! then `cargo test` compiles here and runs there.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::Child;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, bail};
use image::paths::Paths;
use rustix::fs::{FlockOperation, flock};
use sha2::{Digest, Sha256};

use crate::accel::{Accelerator, KERNEL_ARGUMENTS};
use crate::agent;
use crate::agent::runner::{Job, Said};
use crate::artifacts::{GuestKernel, cache, dist, modules_of, repository, unpacked};
use crate::bochs::host::Host;
use crate::initramfs::Initramfs;
use crate::machine::{FIRMWARE_CODE, FIRMWARE_VARIABLES};
use crate::modules::Modules;
use crate::process;
use crate::qemu;
use crate::qmp::Qmp;

/// What `--help` says.
pub const HELP: &str = "\
kvm-runner PROGRAM [ARGUMENT...]   run PROGRAM in a guest with /dev/kvm; forward its output and exit status
kvm-runner --prepare               only create the saved guest

  LQX_RUNNER_KERNEL    ELF vmlinux or bzImage (default: Debian's kernel)
  LQX_RUNNER_MODULES   the kernel's lib/modules/RELEASE (default: where `make uki` unpacked it)
  LQX_RUNNER_MEMORY    guest memory in MiB (default: 4096)
  LQX_RUNNER_TIMEOUT   time limit in seconds (default: 900); the exit status on timeout is 124
  LQX_RUNNER_RW        colon-separated host directories that the program may modify
  LQX_RUNNER_VERBOSE   1: print timings on stderr
  LQX_RUNNER_INTEL     skylake or icelake: run on Bochs, with 2048 MiB and copies of the tests' files
  LQX_ACCEL            kvm or tcg (default: detected)
";

/// What the guest loads before it is saved.
const MODULES: &[&str] = &[
    "virtio_pci",
    "virtio_console",
    "9p",
    "9pnet_virtio",
    "overlay",
    // libcrc32c, below netfilter and ext4, takes it by name when it is loaded.
    "crc32c_generic",
    "kvm-amd",
    "kvm-intel",
    "tun",
    "tap",
    "bridge",
    "veth",
    "loop",
    "vhost_net",
    "virtio_blk",
    "virtio_net",
    "nf_tables",
    "nft_ct",
    "nft_masq",
    "nft_chain_nat",
    "ext4",
    "vfat",
    "nls_cp437",
    "nls_ascii",
    // Kernel TLS and its ciphers.
    "tls",
    "ctr",
    "gcm",
    "ghash-generic",
    "chacha20poly1305",
    "chacha_generic",
    "poly1305_generic",
];

/// Its own kernel arguments. It has two NUMA nodes, so that there is something to bind machines to, and a huge page of 1 GiB.
/// Under KVM it would prefer kvm-clock, and could then offer its own guests no stable clock.
const GUEST_ARGUMENTS: &str = "console=ttyS0 lqx.agent=runner numa=fake=2 hugepagesz=1G \
    hugepages=1 clocksource=tsc kvm.enable_vmware_backdoor=1";

/// How often a waiting guest is sent an empty line. An emulated CPU with AMD-V has been seen to stand still for good, its guest's guest
/// halted and no timer left; an interrupt from outside is what could wake it.
const NUDGE: Duration = Duration::from_secs(5);
/// The program ended, or `timeout` passed.
const TIMED_OUT: i32 = 124;

struct Settings {
    qemu: PathBuf,
    kernel: GuestKernel,
    accelerator: Accelerator,
    memory_mib: u64,
    timeout: Duration,
    writable: Vec<PathBuf>,
    verbose: bool,
    started: Instant,
}

/// Where a saved guest is.
struct Saved {
    folder: PathBuf,
}

impl Saved {
    fn file(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }
}

/// Runs `arguments` and returns the exit status to end with.
pub fn main(arguments: &[String]) -> Result<i32> {
    let settings = Settings::from_environment()?;
    if let Ok(cpu) = std::env::var("LQX_RUNNER_INTEL") {
        let (cpu, host) = (cpu.parse()?, Host::new(Path::new(&arguments[0]))?);
        let mut jobs = host.boot(cpu, &[arguments[1..].to_vec()])?;
        settings.log("booted");
        let status = jobs.wait(&mut std::io::stdout(), settings.timeout, None)?;
        return Ok(status.unwrap_or(TIMED_OUT));
    }
    let saved = saved_guest(&settings)?;
    if arguments[0] == "--prepare" {
        println!(
            "kvm-runner: guest ready in {} ({})",
            saved.folder.display(),
            settings.accelerator
        );
        return Ok(0);
    }
    run(&settings, &saved, arguments)
}

impl Settings {
    fn from_environment() -> Result<Self> {
        let number = |name: &str, default: u64| -> Result<u64> {
            std::env::var(name).map_or(Ok(default), |text| {
                text.parse()
                    .with_context(|| format!("{name} must be a number"))
            })
        };
        let writable = std::env::var("LQX_RUNNER_RW").unwrap_or_default();
        Ok(Self {
            qemu: qemu::program(),
            kernel: GuestKernel::find()?,
            accelerator: Accelerator::detect()?,
            memory_mib: number("LQX_RUNNER_MEMORY", 4096)?,
            timeout: Duration::from_secs(number("LQX_RUNNER_TIMEOUT", 900)?),
            writable: writable
                .split(':')
                .filter(|path| !path.is_empty())
                .map(PathBuf::from)
                .collect(),
            verbose: std::env::var("LQX_RUNNER_VERBOSE").is_ok_and(|value| value == "1"),
            started: Instant::now(),
        })
    }

    fn log(&self, what: &str) {
        if self.verbose {
            eprintln!(
                "kvm-runner: {:.2} s: {what}",
                self.started.elapsed().as_secs_f64()
            );
        }
    }

    /// What a saved state depends on: it is of use only to the very same machine.
    fn key(&self, agent: &Path) -> Result<String> {
        let mut hash = Sha256::new();
        hash.update(self.accelerator.snapshot_key()?);
        hash.update(fs::read(agent).with_context(|| format!("reading {}", agent.display()))?);
        for path in [
            &self.kernel.kernel,
            &self.kernel.modules.join("modules.dep"),
        ] {
            let about =
                fs::metadata(path).with_context(|| format!("looking at {}", path.display()))?;
            hash.update(format!("{path:?} {} {:?}", about.len(), about.modified()?));
        }
        hash.update(format!(
            "{} {} {MODULES:?} {GUEST_ARGUMENTS}",
            self.memory_mib,
            self.writable.len()
        ));
        let digest = hash.finalize();
        Ok(digest
            .iter()
            .take(8)
            .map(|byte| format!("{byte:02x}"))
            .collect())
    }
}

/// Finds `lab-agent` in `LQX_BINARIES`, or beside this program.
pub fn agent_binary() -> Result<PathBuf> {
    let here = std::env::current_exe().context("asking for our own path")?;
    let named = std::env::var_os("LQX_BINARIES").map(PathBuf::from);
    let file = (named.as_deref().into_iter())
        .chain(here.ancestors().skip(1).take(2))
        .map(|folder| folder.join("lab-agent"))
        .find(|file| file.is_file());
    file.context(
        "`lab-agent` is not beside this program: `cargo build --workspace --bin lab-agent`",
    )
}

/// The saved guest for these settings, made now when there is none. Two that want one at once make one.
fn saved_guest(settings: &Settings) -> Result<Saved> {
    let agent = agent_binary()?;
    let top = cache().join("kvm-runner");
    fs::create_dir_all(&top)?;
    let lock = File::create(top.join("lock"))?;
    flock(&lock, FlockOperation::LockExclusive).context("waiting for the other runner")?;
    let saved = Saved {
        folder: top.join(settings.key(&agent)?),
    };
    if !saved.file("ram").is_file() {
        for old in fs::read_dir(&top)?
            .flatten()
            .filter(|entry| entry.path().is_dir())
        {
            // A guest in use keeps its files open; what cannot be removed is removed next time.
            let _ = fs::remove_dir_all(old.path());
        }
        prepare(settings, &saved, &agent).context("making the saved guest")?;
    }
    Ok(saved)
}

fn prepare(settings: &Settings, saved: &Saved, agent: &Path) -> Result<()> {
    let work = tempfile::Builder::new()
        .prefix("prepare-")
        .tempdir_in(saved.folder.parent().unwrap_or(Path::new("/tmp")))?;
    fs::write(
        work.path().join("initrd"),
        guest_initramfs(settings, agent)?,
    )?;
    let ram = work.path().join("ram");
    File::create(&ram)?.set_len(settings.memory_mib << 20)?;
    let mut guest = Guest::start(settings, &work.path().join("initrd"), &ram, Ram::Shared)?;
    let mut line = String::new();
    guest
        .control
        .get_ref()
        .set_read_timeout(Some(Duration::from_secs(180)))?;
    guest
        .control
        .read_line(&mut line)
        .with_context(|| format!("waiting for the guest to boot\n{}", guest.console()))?;
    match serde_json::from_str(&line) {
        Ok(Said::Ready { kvm: true }) => settings.log("booted"),
        Ok(Said::Ready { kvm: false }) => bail!("the guest has no /dev/kvm\n{}", guest.console()),
        _ => bail!("the guest did not come up\n{}", guest.console()),
    }
    guest.qmp.call("stop", serde_json::json!({}))?;
    guest
        .qmp
        .save_devices(&work.path().join("devices").display().to_string())?;
    drop(guest);
    fs::rename(work.keep(), &saved.folder)?;
    settings.log("saved");
    Ok(())
}

fn guest_initramfs(settings: &Settings, agent: &Path) -> Result<Vec<u8>> {
    let mut archive = Initramfs::default();
    for folder in ["dev", "proc", "sys", "lab", "lab/modules", "lab/proc"] {
        archive.dir(folder)?;
    }
    archive.console()?;
    archive.copy("init", 0o755, agent)?;
    for (number, file) in Modules::read(&settings.kernel.modules)?
        .closure(MODULES)
        .iter()
        .enumerate()
    {
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        archive.copy(&format!("lab/modules/{number:03}-{name}"), 0o644, file)?;
    }
    archive.finish()
}

fn run(settings: &Settings, saved: &Saved, arguments: &[String]) -> Result<i32> {
    let mut guest = Guest::start(
        settings,
        &saved.file("initrd"),
        &saved.file("ram"),
        Ram::Private,
    )?;
    let pumps = [
        guest.pump(2, std::io::stdout())?,
        guest.pump(3, std::io::stderr())?,
    ];
    guest
        .qmp
        .load_devices(&saved.file("devices").display().to_string())
        .with_context(|| format!("resuming the saved guest\n{}", guest.console()))?;
    settings.log("resumed");
    let mut job = serde_json::to_vec(&settings.job(arguments)?)?;
    job.push(b'\n');
    guest.control.get_mut().write_all(&job)?;

    guest.control.get_ref().set_read_timeout(Some(NUDGE))?;
    let deadline = Instant::now() + settings.timeout;
    let mut line = String::new();
    loop {
        match guest.control.read_line(&mut line) {
            Ok(_) => break,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {}
            Err(error) => return Err(error).context("listening to the guest"),
        }
        if Instant::now() >= deadline {
            eprintln!(
                "kvm-runner: timed out after {} s\n{}",
                settings.timeout.as_secs(),
                guest.console()
            );
            return Ok(TIMED_OUT);
        }
        guest.control.get_mut().write_all(b"\n")?;
    }
    let code = match serde_json::from_str(&line) {
        Ok(Said::Exit(code)) => code,
        Ok(Said::Failed(reason)) => bail!("{reason}"),
        _ => bail!("the guest died\n{}", guest.console()),
    };
    settings.log("program ended");
    // An orderly end lets QEMU hand over the last output; then its sockets close and the pumps end.
    let _ = guest.qmp.call("quit", serde_json::json!({}));
    let _ = guest.child.wait();
    for pump in pumps {
        let _ = pump.join();
    }
    Ok(code)
}

impl Settings {
    fn job(&self, arguments: &[String]) -> Result<Job> {
        let here = std::env::current_dir()?;
        let program = match arguments[0].contains('/') {
            true => here.join(&arguments[0]).display().to_string(),
            false => arguments[0].clone(),
        };
        let mut environment = test_environment(&self.kernel)?;
        if self.accelerator == Accelerator::Tcg && qemu::mended().is_none() {
            environment.insert(
                "LQX_TEST_NO_FIRMWARE".to_owned(),
                qemu::NOT_MENDED.to_owned(),
            );
        }
        let shipped = unpacked(FIRMWARE_CODE.trim_start_matches('/'));
        if let Some(share) = shipped.as_deref().and_then(|it| it.ancestors().nth(2)) {
            environment.insert("LQX_RUNNER_SHARE".to_owned(), share.display().to_string());
        }
        let mut entropy = vec![0; agent::entropy::BYTES];
        File::open("/dev/urandom")?.read_exact(&mut entropy)?;
        let writable = self.writable.iter().enumerate();
        Ok(Job {
            now_seconds: i64::try_from(
                SystemTime::now()
                    .duration_since(SystemTime::UNIX_EPOCH)?
                    .as_secs(),
            )?,
            entropy,
            writable: writable
                .map(|(at, path)| (format!("rw{at}"), path.display().to_string()))
                .collect(),
            program,
            arguments: arguments[1..].to_vec(),
            environment,
            folder: here.display().to_string(),
        })
    }
}

/// Our own environment, and the variables that name the files for tests on a host with `kernel`.
pub(crate) fn test_environment(kernel: &GuestKernel) -> Result<BTreeMap<String, String>> {
    let mut environment: BTreeMap<String, String> = std::env::vars().collect();
    environment.insert("LQX_KVM_RUNNER".to_owned(), "1".to_owned());
    environment.insert("PATH".to_owned(), process::search_path());
    let mut offer = |name: &str, value: String| {
        environment.entry(name.to_owned()).or_insert(value);
    };
    // Kernels for tests that boot a real one: the ELF one first, which is the quick one. Both have the same modules.
    if let (Ok(elf), Ok(compressed)) = (dist("guest/vmlinux"), dist("guest/vmlinuz")) {
        offer(
            "LQX_TEST_KERNEL",
            format!("{}:{}", elf.display(), compressed.display()),
        );
        let modules = modules_of(&elf)?;
        offer("LQX_TEST_MODULES", format!("{0}:{0}", modules.display()));
    }
    match newer_kernel() {
        Ok((kernel, modules)) => {
            offer("LQX_TEST_NEWER_KERNEL", kernel.display().to_string());
            offer("LQX_TEST_NEWER_MODULES", modules.display().to_string());
        }
        Err(why) => eprintln!("no newer kernel for guests: {why:#}"),
    }
    // A kernel with drivers for real hardware: the one that is running here.
    offer("LQX_TEST_FULL_KERNEL", kernel.kernel.display().to_string());
    offer(
        "LQX_TEST_FULL_MODULES",
        kernel.modules.display().to_string(),
    );
    offer("LQX_RUNNER_MODULES", kernel.modules.display().to_string());
    offer("LQX_TEST_FIRMWARE_CODE", FIRMWARE_CODE.to_owned());
    match image::base::ovmf_pvscsi::prepare(&Paths::new(&repository())) {
        Ok(it) => {
            let text = |path: PathBuf| path.display().to_string();
            offer("LQX_TEST_FIRMWARE_PVSCSI_CODE", text(it.code));
            offer("LQX_TEST_FIRMWARE_LQX4_CODE", text(it.lqx4));
        }
        Err(why) => eprintln!("no firmware with the PVSCSI driver: {why:#}"),
    }
    let bios = image::base::seabios::prepare(&Paths::new(&repository()))?;
    offer("LQX_TEST_BIOS", bios.display().to_string());
    offer("LQX_TEST_FIRMWARE_VARIABLES", FIRMWARE_VARIABLES.to_owned());
    let secure = FIRMWARE_VARIABLES.replace(".fd", ".ms.fd");
    offer("LQX_TEST_FIRMWARE_SECURE_VARIABLES", secure);
    for (name, path) in [
        ("LQX_TEST_SIGNED_SHIM", "usr/lib/shim/shimx64.efi.signed"),
        (
            "LQX_TEST_SIGNED_GRUB",
            "usr/lib/grub/x86_64-efi-signed/grubx64.efi.signed",
        ),
    ] {
        if let Some(file) = unpacked(path) {
            offer(name, file.display().to_string());
        }
    }
    if std::env::var_os("LQX_OPEN_VM_TOOLS").is_some() {
        let archive = crate::open_vm_tools::archive().context("unpacking open-vm-tools")?;
        offer("LQX_TEST_OPEN_VM_TOOLS", archive.display().to_string());
    }
    if let Some(agent) = unpacked("usr/sbin/qemu-ga") {
        offer("LQX_TEST_GUEST_AGENT", agent.display().to_string());
    }
    if let Some(loader) = unpacked("usr/lib/systemd/boot/efi/systemd-bootx64.efi") {
        offer("LQX_TEST_LOADER", loader.display().to_string());
    }
    Ok(environment)
}

/// The kernel of a later Debian and its modules.
fn newer_kernel() -> Result<(PathBuf, PathBuf)> {
    let newer = image::base::debian::prepare_newer_guest(&Paths::new(&repository()))?;
    let modules = newer.root.join("lib/modules").join(newer.kernel_version);
    Ok((newer.vmlinuz, modules))
}

/// How the guest's memory is mapped.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ram {
    /// What the guest writes is in the file: to be saved.
    Shared,
    /// Copy-on-write: the file stays as it was saved.
    Private,
}

/// A QEMU with the ports we talk through. Dropping it ends it.
struct Guest {
    child: Child,
    qmp: Qmp,
    control: BufReader<UnixStream>,
    ports: Vec<Option<UnixStream>>,
    folder: tempfile::TempDir,
}

impl Guest {
    fn start(settings: &Settings, initrd: &Path, ram: &Path, mapping: Ram) -> Result<Self> {
        let folder = tempfile::Builder::new().prefix("kvm-runner-").tempdir()?;
        let at = |name: &str| folder.path().join(name).display().to_string();
        let mut command = process::mortal(&settings.qemu);
        command.envs(qemu::ENVIRONMENT);
        command.args([
            "-nodefaults",
            "-no-user-config",
            "-M",
            "q35,vmport=off,smm=off",
            "-display",
            "none",
            "-no-reboot",
        ]);
        command.args(settings.accelerator.arguments());
        let memory = settings.memory_mib;
        let share = if mapping == Ram::Shared { "on" } else { "off" };
        command.args([
            "-m",
            &format!("{memory}M"),
            "-machine",
            "memory-backend=ram",
        ]);
        command.args([
            "-object",
            &format!(
                "memory-backend-file,id=ram,size={memory}M,mem-path={},share={share}",
                ram.display()
            ),
        ]);
        command
            .arg("-kernel")
            .arg(&settings.kernel.kernel)
            .arg("-initrd")
            .arg(initrd);
        command.args(["-append", &format!("{GUEST_ARGUMENTS} {KERNEL_ARGUMENTS}")]);
        command.args([
            "-chardev",
            &format!("file,id=console,path={}", at("console")),
            "-serial",
            "chardev:console",
        ]);
        command.args(["-device", "virtio-serial-pci,id=ports"]);
        let mut listeners = Vec::new();
        for (number, name) in ["qmp", "control", "out", "err"].into_iter().enumerate() {
            listeners.push(UnixListener::bind(at(name))?);
            command.args(["-chardev", &format!("socket,id={name},path={}", at(name))]);
            match number {
                0 => command.args(["-mon", "chardev=qmp,mode=control"]),
                _ => command.args([
                    "-device",
                    &format!("virtserialport,bus=ports.0,nr={number},chardev={name}"),
                ]),
            };
        }
        command.args([
            "-fsdev",
            "local,id=host,path=/,security_model=none,readonly=on,multidevs=remap",
        ]);
        command.args(["-device", "virtio-9p-pci,fsdev=host,mount_tag=host"]);
        for (number, path) in settings.writable.iter().enumerate() {
            command.args([
                "-fsdev",
                &format!(
                    "local,id=rw{number},path={},security_model=none,multidevs=remap",
                    path.display()
                ),
            ]);
            command.args([
                "-device",
                &format!("virtio-9p-pci,fsdev=rw{number},mount_tag=rw{number}"),
            ]);
        }
        if mapping == Ram::Private {
            command.args(["-incoming", "defer", "-S"]);
        }
        let (child, qmp, streams) = Qmp::launch(command, &listeners, Path::new(&at("errors")))?;
        let mut streams = streams.into_iter();
        let mut next = || streams.next().context("one socket too few");
        Ok(Self {
            qmp,
            control: BufReader::new(next()?),
            ports: vec![Some(next()?), Some(next()?)],
            child,
            folder,
        })
    }

    /// Copies what comes from port `number` to `sink` until QEMU ends.
    fn pump(
        &mut self,
        number: usize,
        mut sink: impl Write + Send + 'static,
    ) -> Result<JoinHandle<()>> {
        let mut stream = self.ports[number - 2].take().context("pumped already")?;
        Ok(thread::spawn(move || {
            let mut buffer = vec![0; 65536];
            while let Ok(length @ 1..) = stream.read(&mut buffer) {
                if sink
                    .write_all(&buffer[..length])
                    .and_then(|()| sink.flush())
                    .is_err()
                {
                    return;
                }
            }
        }))
    }

    /// The end of what the guest's kernel said.
    fn console(&self) -> String {
        let text = fs::read(self.folder.path().join("console")).unwrap_or_default();
        let tail = text.len().saturating_sub(4000);
        format!(
            "--- the guest's console ends with\n{}\n--- QEMU's messages\n{}",
            String::from_utf8_lossy(&text[tail..]),
            fs::read_to_string(self.folder.path().join("errors")).unwrap_or_default()
        )
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
