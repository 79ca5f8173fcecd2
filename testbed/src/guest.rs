//! A VM on a test appliance, by its serial console and by what reaches it over the network.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use api::client::{Client, Serial};
use api::ids::VmId;
use api::units::Mib;
use api::vms::{BootSpec, DiskSpec, NicSpec, Vm, VmCreate, VmExit, VmPhase};
use api::volumes::VolumeCreate;
use image::archive::write_cpio;
use image::base::debian::prepare_guest;
use image::paths::Paths;
use image::tree::Tree;
use regex::Regex;
use tokio::time::{Instant, timeout_at};

use crate::artifacts::{dist, repository};
use crate::expect::{eventually, secs};
use crate::lab::{INITRD, KERNEL, NETWORK};
use crate::modules::Modules;
use crate::serial::Strip;

/// A TPM command that defines an NV index of eight bytes.
pub const TPM_DEFINE: &str =
    "80020000002d0000012a40000001000000094000000900000000000000000e01800001000b0202000200000008";
/// Writes `mine/tpm` to that index.
pub const TPM_WRITE: &str =
    "80020000002b0000013740000001018000010000000940000009000000000000086d696e652f74706d0000";
/// Reads that index.
pub const TPM_READ: &str = "8002000000230000014e40000001018000010000000940000009000000000000080000";

/// What the demonstration guest prints when it is up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ready {
    /// How many boots its disk has seen; `0` without a disk.
    pub boots: u64,
    /// Its address, or `none`.
    pub address: String,
}

/// A VM that boots the demonstration guest.
pub fn demonstration(name: &str) -> Result<VmCreate> {
    let boot = BootSpec::Kernel {
        kernel: KERNEL.parse()?,
        initrd: Some(INITRD.parse()?),
        cmdline: "console=ttyS0 quiet no_timer_check".to_owned(),
    };
    Ok(VmCreate::new(name.parse()?, Mib(256), boot))
}

/// The same with a local disk of its own and a NIC on the lab's network.
pub async fn demonstration_with_disk(api: &Client, name: &str) -> Result<VmCreate> {
    demonstration_in_pool(api, name, None).await
}

/// The same, with its disk in a shared pool.
pub async fn demonstration_in_pool(
    api: &Client,
    name: &str,
    pool: Option<&str>,
) -> Result<VmCreate> {
    let volume = format!("{name}-data");
    // Tests of an update also call this on a released host, which does not know the field.
    let local = pool.is_none() && !api.pool_list().await?.items.is_empty();
    let request = VolumeCreate {
        name: volume.parse()?,
        size: Mib(64),
        from_image: None,
        cloning: Default::default(),
        host: None,
        pool: pool.map(str::parse).transpose()?,
        local,
        kind: Default::default(),
        for_vm: None,
        encrypted: false,
    };
    let made = api.volume_create(&request).await?;
    api.task_wait(made.task, secs(60))
        .await
        .context("making the guest's volume")?;
    let mut vm = demonstration(name)?;
    vm.disks.push(DiskSpec::new(volume.parse()?));
    vm.nics.push(NicSpec::new(NETWORK.parse()?));
    Ok(vm)
}

/// Loads what [`initramfs_with`] has put there; what the guest has loaded already does no harm.
pub const LOAD_DRIVERS: &str = "for it in /lab/drivers/*; do insmod $it 2>/dev/null; done";

/// The demonstration guest's initramfs with more in it: drivers of its kernel that it does without, and what `fill` takes from its packages.
pub fn initramfs_with(
    drivers: &[&str],
    fill: impl FnOnce(&Path, &mut Tree) -> Result<()>,
) -> Result<Vec<u8>> {
    let packages = prepare_guest(&Paths::new(&repository()))?;
    let modules = packages.root.join("lib/modules");
    let modules = Modules::read(&modules.join(&packages.kernel_version))?;
    let mut tree = Tree::default();
    for (number, file) in modules.closure(drivers).iter().enumerate() {
        tree.file(&format!("lab/drivers/{number:02}"), 0o644, file)?;
    }
    fill(&packages.root, &mut tree)?;
    // Plain archives go first: the other one is compressed.
    let mut archives = Vec::new();
    write_cpio(&tree, &mut archives)?;
    archives.extend(fs::read(dist("guest/initrd")?)?);
    Ok(archives)
}

/// Creates and starts it; comes back when its vCPUs run.
pub async fn start(api: &Client, request: &VmCreate) -> Result<Vm> {
    let vm = api.vm_create(request).await.context("creating the vm")?;
    let started = api.vm_start(vm.id).await.context("starting the vm")?;
    api.task_wait(started.task, secs(180))
        .await
        .context("waiting for the vm's start")?;
    Ok(api.vm_get(vm.id).await?)
}

/// Starts a VM that is there, as soon as its host has all that it needs; comes back when its vCPUs run.
pub async fn start_in_time(api: &Client, vm: VmId) -> Result<()> {
    let starting = eventually("it can be started", secs(180), async || {
        Ok(Some(api.vm_start(vm).await?))
    });
    api.task_wait(starting.await?.task, secs(180)).await?;
    Ok(())
}

/// Waits until the VM is in this phase.
pub async fn phase(api: &Client, vm: VmId, phase: VmPhase, within: Duration) -> Result<Vm> {
    eventually(&format!("the vm is {phase:?}"), within, async || {
        let seen = api.vm_get(vm).await?;
        if seen.phase == phase {
            return Ok(Some(seen));
        }
        bail!("it is {:?}, {:?}", seen.phase, seen.condition)
    })
    .await
}

/// Waits until the guest's own power-off has made the VM stopped, not failed.
pub async fn powered_off(api: &Client, vm: VmId) -> Result<()> {
    let off = phase(api, vm, VmPhase::Stopped, secs(120)).await?;
    if off.last_exit != Some(VmExit::GuestPowerOff) {
        bail!("it is stopped, but by {:?}", off.last_exit);
    }
    Ok(())
}

/// Metrics that include those of `web`. A scrape omits a VM that takes over a second to answer.
pub async fn metrics_with_web(api: &Client) -> Result<String> {
    eventually("a scrape includes the VM", secs(60), async || {
        let metrics = api.metrics_get().await?;
        let has_vm = metrics.contains("lqx_vm_disk_writes_total{vm=\"web\"");
        Ok(has_vm.then_some(metrics))
    })
    .await
}

/// How many requests of `web`'s disks had to wait.
pub async fn throttled(api: &Client) -> Result<u64> {
    let metrics = metrics_with_web(api).await?;
    let start = "lqx_vm_disk_throttled_total{vm=\"web\"";
    let samples = metrics.lines().filter(|line| line.starts_with(start));
    Ok(samples
        .filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok())
        .sum())
}

/// A guest's serial console.
pub struct GuestConsole {
    serial: Serial,
    heard: String,
    /// A shell asks its terminal where the cursor is.
    strip: Strip,
}

impl GuestConsole {
    /// Opens it; what was printed since power-on comes first.
    pub async fn open(api: &Client, vm: VmId) -> Result<Self> {
        let serial = api
            .vm_serial(vm)
            .await
            .context("opening the guest's console")?;
        Ok(Self {
            serial,
            heard: String::new(),
            strip: Strip::default(),
        })
    }

    /// Types a line.
    pub async fn line(&mut self, line: &str) -> Result<()> {
        Ok(self.serial.send(format!("{line}\n").as_bytes()).await?)
    }

    /// Waits for a match in what was heard and not yet looked at; its first group. What is before the match's end is done with.
    pub async fn wait_for(&mut self, pattern: &str, within: Duration) -> Result<Vec<String>> {
        let regex = Regex::new(pattern)?;
        let until = Instant::now() + within;
        loop {
            if let Some(found) = regex.captures(&self.heard) {
                let groups = found
                    .iter()
                    .skip(1)
                    .flatten()
                    .map(|group| group.as_str().to_owned())
                    .collect();
                let end = found.get(0).map_or(0, |whole| whole.end());
                self.heard.drain(..end);
                return Ok(groups);
            }
            match timeout_at(until, self.serial.receive()).await {
                Ok(Ok(Some(bytes))) => self.strip.push(&bytes, &mut self.heard),
                Ok(Ok(None)) => bail!(
                    "the guest's console closed before `{pattern}`; it ended with\n{}",
                    self.heard
                ),
                Ok(Err(error)) => return Err(error).context("listening to the guest's console"),
                Err(_) => bail!(
                    "the guest never said `{pattern}`; it ended with\n{}",
                    self.heard
                ),
            }
        }
    }

    /// Waits for the guest to be up.
    pub async fn ready(&mut self, within: Duration) -> Result<Ready> {
        // The console comes in pieces: only the line's end tells that the address is whole.
        let groups = self
            .wait_for(r"LQX-GUEST-READY boots=(\d+) ip=(\S+)\s*\n", within)
            .await?;
        Ok(Ready {
            boots: groups.first().context("no number of boots")?.parse()?,
            address: groups.get(1).context("no address")?.clone(),
        })
    }

    /// Has the guest's TPM execute a command; its response. Both in hexadecimal.
    pub async fn tpm(&mut self, command: &str) -> Result<String> {
        let mut octal = String::new();
        for at in (0..command.len()).step_by(2) {
            let byte = command.get(at..at + 2).context("half a byte")?;
            octal += &format!("\\{:03o}", u8::from_str_radix(byte, 16)?);
        }
        let ask = format!(
            "exec 3<>/dev/tpm0; printf '{octal}' >&3; dd bs=4096 count=1 <&3 2>/dev/null | od -An -v -tx1 | tr -d ' \\n'; exec 3>&-"
        );
        self.run(&ask, secs(60)).await
    }

    /// Runs a command in the guest's shell and returns what it printed.
    pub async fn run(&mut self, command: &str, within: Duration) -> Result<String> {
        // The output lies between two markers that the shell assembles. The echo of the command
        // cannot serve as a marker, because a background job's output can interrupt it. Each
        // command has its own number, because a new console starts with the earlier output.
        static COMMANDS: AtomicU64 = AtomicU64::new(0);
        let number = COMMANDS.fetch_add(1, Ordering::Relaxed);
        let (begin, end) = (format!("begin{number}"), format!("done{number}"));
        // The braces make the shell read, and echo, every line before it runs the first.
        let line = format!("{{ echo lab-''{begin}; {command}; echo lab-''{end}-$?; }}");
        self.line(&line).await?;
        let pattern = format!(r"(?s)lab-{begin}\s(.*?)lab-{end}-(\d+)");
        let groups = self.wait_for(&pattern, within).await?;
        match groups.as_slice() {
            [output, status] if status == "0" => Ok(output.trim().replace('\r', "")),
            other => bail!("`{command}` in the guest: {other:?}"),
        }
    }
}
