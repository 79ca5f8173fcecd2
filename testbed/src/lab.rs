//! An appliance to test with: installed, enrolled, with images to boot guests from.
//!
//! ```text
//!   Lab::prepared()   resumes one that was saved in that state: a second, and each test has its own
//!   Lab::direct(disk) boots an installed disk with kernel and initramfs handed over: quick, no firmware
//!   Lab::firmware()   the whole chain: UEFI, boot loader, UKI
//!   Lab::machines(3)  several that were never switched on before, in one network, each an install of its own
//! ```
//! A test's machines belong to its `Lab`, so that a failure can show what they said before they are switched off.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use api::client::{Client, Fingerprint};
use api::images::{ImageCreate, ImageFormat, ImageKind};
use api::joining::{Invitation, JoinStart};
use api::names::Name;
use api::networks::{NetworkCreate, NetworkKind};
use api::users::{Secret, SessionCreate, SetupRequest};
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::accel::{Accelerator, KERNEL_ARGUMENTS};
use crate::agent::client::Agent;
use crate::artifacts::{GuestKernel, cache, dist, repository};
use crate::console::Facts;
use crate::expect::{answered, secs};
use crate::initramfs::Initramfs;
use crate::machine::{Boot, Machine, MachineConfig, SavedState};
use crate::media;
use crate::modules::Modules;
use crate::network::Network;
use crate::nfs::NfsServer;
use crate::web::Web;
use crate::{needs, runner};

/// Raft's timings where the CPU is emulated and shared: the defaults would call a busy host a dead one.
pub const RAFT_ARGUMENTS: &str = "lqx.heartbeat_ms=500 lqx.election_ms=5000";
/// What our helper needs loaded before the product's own module loading has run.
const HELPER_MODULES: &[&str] = &["virtio_pci", "virtio_console"];
/// The names of what a prepared appliance has.
pub const KERNEL: &str = "guest-kernel";
/// The guest's initramfs.
pub const INITRD: &str = "guest-initrd";
/// An isolated network with DHCP.
pub const NETWORK: &str = "lab";
/// Its subnet.
pub const SUBNET: &str = "10.77.0.0/24";
/// The first administrator of every test appliance.
pub const ADMIN: &str = "admin";
/// Long enough for anything that boots on a busy machine.
pub const BOOT: Duration = secs(420);

/// One test's machines and files.
pub struct Lab {
    folder: PathBuf,
    appliances: Vec<Appliance>,
    network: Option<Network>,
    nfs: Option<NfsServer>,
    /// QEMU's `guestfwd` options for the Ceph and iSCSI servers.
    pub(crate) block_forwards: String,
    /// The port of a web server that the next network has.
    web: Option<u16>,
}

/// How to talk to an appliance that is enrolled.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Access {
    /// Its certificate's SHA-256.
    pub fingerprint: String,
    /// The first administrator's password.
    pub password: String,
    /// A session of theirs.
    pub token: String,
}

/// A running appliance.
pub struct Appliance {
    /// The machine.
    pub machine: Machine,
    /// The API, as the first administrator.
    pub api: Client,
    /// How that was come by.
    pub access: Access,
    agent: Option<Agent>,
}

/// Runs a lab test: says what is missing instead of running, and on failure what the machines said.
pub fn lab_test(name: &str, body: impl AsyncFnOnce(&mut Lab) -> Result<()>) -> Result<()> {
    lab_test_within(name, secs(900), body)
}

/// The same for one that takes longer than others.
pub fn lab_test_within(
    name: &str,
    limit: Duration,
    body: impl AsyncFnOnce(&mut Lab) -> Result<()>,
) -> Result<()> {
    if let Err(missing) = all_there() {
        if std::env::var_os("LQX_LAB_REQUIRED").is_some() {
            return Err(missing.context(format!("{name} cannot run")));
        }
        needs::skip(name, &format!("{missing:#}"));
        return Ok(());
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let mut lab = Lab::new(name)?;
        let outcome = match tokio::time::timeout(limit, body(&mut lab)).await {
            Ok(outcome) => outcome,
            Err(_) => Err(anyhow::anyhow!(
                "timed out after {} minutes",
                limit.as_secs() / 60
            )),
        };
        if outcome.is_err() {
            lab.diagnose().await;
            return outcome;
        }
        let folder = lab.folder.clone();
        drop(lab);
        if let Err(error) = keep_only_logs(&folder) {
            println!("could not clean up {}: {error}", folder.display());
        }
        Ok(())
    })
}

/// Deletes the disks and images of a test that passed. Those of all tests exceed 40 GB.
fn keep_only_logs(folder: &Path) -> std::io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let path = entry.path();
        if entry.file_type()?.is_dir() {
            fs::remove_dir_all(path)?;
        } else if path.extension().is_none_or(|extension| extension != "log") {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// Everything any lab test needs, or what is missing.
fn all_there() -> Result<()> {
    for program in ["qemu-system-x86_64", "setpriv", "mkfs.vfat", "mcopy"] {
        needs::program(program)
            .with_context(|| format!("`{program}` is not installed: `make deps`"))?;
    }
    for file in [
        "vmlinux",
        "initrd.lz4",
        "limiquantix.iso",
        "limiquantix.raw",
        "guest/vmlinuz",
        "guest/initrd",
    ] {
        dist(file)?;
    }
    Ok(())
}

impl Lab {
    /// An empty lab with a fresh folder.
    pub fn new(name: &str) -> Result<Self> {
        Self::in_folder(repository().join("target/lab").join(name))
    }

    /// An empty lab in `folder`, whose contents are deleted.
    pub(crate) fn in_folder(folder: PathBuf) -> Result<Self> {
        let _ = fs::remove_dir_all(&folder);
        fs::create_dir_all(&folder).with_context(|| format!("creating {}", folder.display()))?;
        Ok(Self {
            folder,
            appliances: Vec::new(),
            network: None,
            nfs: None,
            block_forwards: String::new(),
            web: None,
        })
    }

    /// A path in this test's folder.
    pub fn file(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    /// The test's folder.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// The appliance.
    pub fn appliance(&mut self) -> Result<&mut Appliance> {
        self.appliances.last_mut().context("no appliance yet")
    }

    /// All appliances, in the order they were put into the lab.
    pub fn appliances(&mut self) -> &mut [Appliance] {
        &mut self.appliances
    }

    /// An NFS server that the machines started from now on reach.
    pub fn nfs_server(&mut self) -> Result<&mut NfsServer> {
        if self.nfs.is_none() {
            self.nfs = Some(NfsServer::start(&self.folder.join("nfs"))?);
        }
        self.nfs.as_mut().context("just made")
    }

    /// The machines started from now on reach this web server at [`crate::network::WEB`], and load from there what they boot if they have nothing else.
    pub fn publish(&mut self, web: &Web) {
        self.web = Some(web.port());
    }

    /// What joins the machines of [`Self::machines`].
    pub fn network(&self) -> Result<&Network> {
        self.network.as_ref().context("no network yet")
    }

    /// So many fresh appliances that see each other, booting. Each is an install of its own, and nobody is enrolled on it yet.
    pub fn machines(&mut self, number: usize) -> Result<Vec<Machine>> {
        let boots = |folder: &Path, disk: &Path| direct(folder, disk);
        self.machines_of(number, &dist("limiquantix.raw")?, boots)
    }

    /// The same with firmware and boot loader, from copies of an installed disk. Its kernel has to be told [`RAFT_ARGUMENTS`].
    pub fn machines_with_firmware(&mut self, number: usize, disk: &Path) -> Result<Vec<Machine>> {
        let boots =
            |_: &Path, disk: &Path| Ok(MachineConfig::new("appliance", Boot::Firmware).disk(disk));
        self.machines_of(number, disk, boots)
    }

    /// Fresh appliances that boot another build's initramfs and the `vmlinux` beside it. They lack
    /// the lab's helper, whose modules fit only this build's kernel.
    pub fn machines_with(&mut self, number: usize, product: &Path) -> Result<Vec<Machine>> {
        let boots = |folder: &Path, disk: &Path| {
            let mut config = direct(folder, disk)?;
            config.boot = Boot::Direct {
                kernel: product.with_file_name("vmlinux"),
                initrd: product.to_owned(),
                arguments: direct_arguments(disk)?,
            };
            Ok(config)
        };
        self.machines_of(number, &dist("limiquantix.raw")?, boots)
    }

    /// A fresh appliance with a network of its own, in which a VM can have the disk in `spare` for itself; booting.
    pub fn machine_with_spare(&mut self, spare: &Path) -> Result<Machine> {
        let disk = self.file("disk.raw");
        media::copy(&dist("limiquantix.raw")?, &disk)?;
        image::disk::install_anew(&disk)?;
        let mut config = direct(&self.folder, &disk)?;
        config.spare = Some(spare.to_owned());
        config.start(&self.folder)
    }

    /// One fresh appliance whose further disks have the serial numbers `lab-disk-1` and up.
    pub fn machine_with_disks(&mut self, disks: &[PathBuf]) -> Result<Vec<Machine>> {
        let boots = |folder: &Path, boot: &Path| {
            Ok(disks
                .iter()
                .fold(direct(folder, boot)?, |config, disk| config.disk(disk)))
        };
        self.machines_of(1, &dist("limiquantix.raw")?, boots)
    }

    fn machines_of(
        &mut self,
        number: usize,
        installed: &Path,
        boots: impl Fn(&Path, &Path) -> Result<MachineConfig>,
    ) -> Result<Vec<Machine>> {
        let mut storage = self.block_forwards.clone();
        storage.extend(self.nfs.as_ref().map(|it| crate::nfs::forward(it.port())));
        let network = Network::start_with(number, &storage, self.web)?;
        let configs = network.cables().iter().enumerate().map(|(number, cable)| {
            let name = format!("appliance-{number}");
            let disk = self.file(&format!("{name}.raw"));
            media::copy(installed, &disk)?;
            image::disk::install_anew(&disk)?;
            let mut config = boots(&self.folder, &disk)?;
            config.name = name;
            config.cable = Some(cable.clone());
            Ok(config)
        });
        // All disks first, so that all machines boot at the same time.
        let configs: Vec<MachineConfig> = configs.collect::<Result<_>>()?;
        self.network = Some(network);
        let started = configs.into_iter().map(|config| config.start(&self.folder));
        started.collect()
    }

    /// A saved appliance, resumed: enrolled, with the guest's images uploaded and a network. Made once, when there is none yet.
    pub async fn prepared(&mut self) -> Result<&mut Appliance> {
        let saved = Prepared::get()
            .await
            .context("preparing the appliance that tests resume")?;
        let disk = self.file("disk.raw");
        media::copy(&saved.file("disk.raw"), &disk)?;
        let mut config = direct(&saved.folder, &disk)?;
        config.resume = Some(SavedState {
            ram: saved.file("ram"),
            devices: saved.file("devices"),
        });
        config.nfs = self.nfs.as_ref().map(NfsServer::port);
        let machine = config.start(&self.folder)?;
        let access: Access = serde_json::from_slice(&fs::read(saved.file("access.json"))?)?;
        let appliance = Appliance::known(machine, access)?;
        appliance.ready(secs(60)).await?;
        self.keep(appliance)
    }

    /// Boots `disk`, which an enrolled appliance was running from, and waits for its API.
    pub async fn boot_again(&mut self, disk: &Path, access: Access) -> Result<&mut Appliance> {
        let mut config = direct(&self.folder, disk)?;
        config.nfs = self.nfs.as_ref().map(NfsServer::port);
        let machine = config.start(&self.folder)?;
        let appliance = Appliance::known(machine, access)?;
        appliance.ready(BOOT).await?;
        self.keep(appliance)
    }

    /// Cuts the power of the appliance and takes it out of the lab; how to talk to it when it is back.
    pub fn cut_power(&mut self) -> Result<Access> {
        let mut appliance = self.appliances.pop().context("no appliance yet")?;
        appliance.machine.cut_power()?;
        Ok(appliance.access)
    }

    /// Presses the power button of the appliance, waits until it is off, and takes it out of the lab.
    pub fn press_power_button(&mut self, within: Duration) -> Result<Access> {
        let machine = &mut self.appliance()?.machine;
        machine
            .qmp()
            .call("system_powerdown", serde_json::json!({}))?;
        machine.wait_off(within)?;
        let appliance = self.appliances.pop().context("no appliance yet")?;
        Ok(appliance.access)
    }

    /// Puts an appliance into the lab.
    pub fn keep(&mut self, appliance: Appliance) -> Result<&mut Appliance> {
        self.appliances.push(appliance);
        self.appliance()
    }

    /// Prints what the machines said and what their daemons logged.
    async fn diagnose(&mut self) {
        for appliance in &mut self.appliances {
            match appliance.agent().and_then(Agent::kernel_log) {
                Ok(log) => {
                    let lines: Vec<&str> = log.lines().collect();
                    let tail = &lines[lines.len().saturating_sub(30)..];
                    println!("--- kernel log\n{}", tail.join("\n"));
                }
                Err(error) => println!("--- kernel log unavailable: {error:#}"),
            }
            let machine = &appliance.machine;
            println!(
                "--- last serial output of machine `{}` ({})",
                machine.name(),
                machine.accelerator()
            );
            println!(
                "{}\n--- screen\n{}",
                machine.serial().tail(),
                machine.serial().screen()
            );
            match tokio::time::timeout(secs(20), appliance.api.system_logs(None)).await {
                Ok(Ok(lines)) => {
                    println!("--- daemon log");
                    for line in lines.items.iter().rev().take(100).rev() {
                        println!("{} {}", line.level, line.message);
                    }
                }
                Ok(Err(error)) => println!("--- daemon log unavailable: {error}"),
                Err(_) => println!("--- the daemon does not respond"),
            }
        }
        println!("--- logs are in {}", self.folder.display());
    }
}

impl Appliance {
    /// An appliance that was enrolled before.
    pub fn known(machine: Machine, access: Access) -> Result<Self> {
        let api = client(&machine, &access.fingerprint)?.with_token(Secret(access.token.clone()));
        Ok(Self {
            machine,
            api,
            access,
            agent: None,
        })
    }

    /// Enrols the first administrator of a fresh appliance with what its screen shows, and signs in.
    pub async fn enrol(mut machine: Machine, within: Duration) -> Result<Self> {
        let facts = Facts::wait(&mut machine, within, |_| ())?;
        let api = client(&machine, &facts.fingerprint)?;
        let password = "correct horse battery".to_owned();
        let request = SetupRequest {
            token: Secret(facts.setup_token),
            name: ADMIN.parse()?,
            password: Secret(password.clone()),
        };
        healthy(&machine, &facts.fingerprint, secs(120)).await?;
        api.setup_create(&request)
            .await
            .context("enrolling the first administrator")?;
        let who = SessionCreate {
            name: ADMIN.parse()?,
            password: Secret(password.clone()),
        };
        let session = api.session_create(&who).await.context("signing in")?;
        Self::known(
            machine,
            Access {
                fingerprint: facts.fingerprint,
                password,
                token: session.secret.0,
            },
        )
    }

    /// Has a fresh appliance join a cluster, whose `access` is then its own. It is not a member yet when this returns.
    pub async fn join(mut machine: Machine, to: &Invitation, access: Access) -> Result<Self> {
        let facts = Facts::wait(&mut machine, BOOT, |_| ())?;
        healthy(&machine, &facts.fingerprint, secs(120)).await?;
        let request = JoinStart {
            to: to.clone(),
            setup_token: Some(Secret(facts.setup_token)),
        };
        client(&machine, &facts.fingerprint)?
            .system_join(&request)
            .await
            .context("asking it to join")?;
        Self::known(machine, access)
    }

    /// The same by a person who sits in front of it and compares the fingerprint.
    pub async fn join_by_hand(mut machine: Machine, address: &str, access: Access) -> Result<Self> {
        let facts = Facts::wait(&mut machine, BOOT, |_| ())?;
        healthy(&machine, &facts.fingerprint, secs(120)).await?;
        let (serial, soon) = (machine.serial(), secs(120));
        serial.send("6")?;
        serial.wait_for_screen("Type the address", soon)?;
        serial.send(address)?;
        serial.wait_for_screen(&format!("{address}_"), soon)?;
        serial.send("\r")?;
        serial.wait_for_screen(access.fingerprint.split_at(32).0, soon)?;
        serial.send("\r")?;
        Self::known(machine, access)
    }

    /// Waits until writes are agreed.
    pub async fn ready(&self, within: Duration) -> Result<()> {
        healthy(&self.machine, &self.access.fingerprint, within).await
    }

    /// A client without a token, or with another pin.
    pub fn stranger(&self, fingerprint: Option<&str>) -> Result<Client> {
        client(
            &self.machine,
            fingerprint.unwrap_or(&self.access.fingerprint),
        )
    }

    /// The address of its API.
    pub fn address(&self) -> Result<String> {
        Ok(format!("127.0.0.1:{}", self.machine.port(443)?))
    }

    /// Switches it on again after its power was cut, and does not wait until it is up.
    pub fn switch_on(&mut self) -> Result<()> {
        self.agent = None;
        self.machine.switch_on()
    }

    /// Switches it on again with something else that boots.
    pub fn switch_on_with(&mut self, boot: Boot) -> Result<()> {
        self.agent = None;
        self.machine.switch_on_with(boot)
    }

    /// Our helper inside.
    pub fn agent(&mut self) -> Result<&mut Agent> {
        if self.agent.is_none() {
            self.agent = Some(self.machine.agent()?);
        }
        self.agent.as_mut().context("just made")
    }

    /// Uploads a file as an image.
    pub async fn upload(&self, name: &str, kind: ImageKind, file: &Path) -> Result<()> {
        self.upload_as(name, kind, ImageFormat::Raw, file).await
    }

    /// Uploads a file that another host of the cluster shall keep.
    pub async fn upload_to(
        &self,
        host: &Name,
        name: &str,
        kind: ImageKind,
        file: &Path,
    ) -> Result<()> {
        let format = ImageFormat::Raw;
        self.send_image(Some(host), name, kind, format, file).await
    }

    /// Uploads a file of another format than raw.
    pub async fn upload_as(
        &self,
        name: &str,
        kind: ImageKind,
        format: ImageFormat,
        file: &Path,
    ) -> Result<()> {
        self.send_image(None, name, kind, format, file).await
    }

    async fn send_image(
        &self,
        host: Option<&Name>,
        name: &str,
        kind: ImageKind,
        format: ImageFormat,
        file: &Path,
    ) -> Result<()> {
        let host = host.map(|host| host.as_str().parse()).transpose()?;
        let bytes = fs::read(file).with_context(|| format!("reading {}", file.display()))?;
        let size_bytes = bytes.len() as u64;
        let request = ImageCreate {
            name: name.parse()?,
            kind,
            format,
            size_bytes,
            sha256: hexadecimal(&Sha256::digest(&bytes)),
            host,
        };
        let made = self
            .api
            .image_create(&request)
            .await
            .with_context(|| format!("making image {name}"))?;
        self.api
            .image_upload(
                made.object.id,
                std::io::Cursor::new(bytes),
                size_bytes,
                None,
            )
            .await
            .with_context(|| format!("uploading image {name}"))?;
        Ok(())
    }
}

fn client(machine: &Machine, fingerprint: &str) -> Result<Client> {
    let pinned: Fingerprint = fingerprint.parse()?;
    Ok(Client::https(
        &format!("127.0.0.1:{}", machine.port(443)?),
        pinned,
    )?)
}

/// Waits until writes are agreed.
pub(crate) async fn healthy(machine: &Machine, fingerprint: &str, within: Duration) -> Result<()> {
    answered("the API is ready", within, || {
        let client = client(machine, fingerprint);
        async move { Ok(Some(client?.health_get().await?.ready).filter(|ready| *ready)) }
    })
    .await
    .map(drop)
}

/// As checksums are written.
pub fn hexadecimal(bytes: &[u8]) -> String {
    image::digest::hex(bytes)
}

/// The configuration of a machine that boots an installed disk with kernel and initramfs handed over, and our helper.
/// `folder` gets the joined initramfs.
pub fn direct(folder: &Path, disk: &Path) -> Result<MachineConfig> {
    let boot = direct_boot(&folder.join("initrd"), &dist("initrd.lz4")?, disk)?;
    let mut config = MachineConfig::new("appliance", boot).disk(disk);
    config.agent = true;
    Ok(config)
}

/// How such a machine boots with this initramfs of the product, which is joined with our helper in the file `initrd`.
pub fn direct_boot(initrd: &Path, product: &Path, disk: &Path) -> Result<Boot> {
    if !initrd.is_file() {
        // The kernel unpacks any number of archives, one after another; ours is plain and goes first, because the
        // compressed form has no end that something could follow.
        let mut joined = helper_archive()?;
        joined.extend(fs::read(product)?);
        fs::write(initrd, joined)?;
    }
    let arguments = direct_arguments(disk)?;
    Ok(Boot::Direct {
        kernel: dist("vmlinux")?,
        initrd: initrd.to_owned(),
        arguments: format!("{arguments} rdinit=/lab-agent lqx.agent=helper"),
    })
}

fn direct_arguments(disk: &Path) -> Result<String> {
    let (product, install) = (image::uki::COMMAND_LINE, media::disk_guid(disk)?);
    Ok(format!(
        "{product} lqx.install={install} {RAFT_ARGUMENTS} {KERNEL_ARGUMENTS}"
    ))
}

fn helper_archive() -> Result<Vec<u8>> {
    let mut archive = Initramfs::default();
    for folder in ["dev", "lab", "lab/dev", "lab/modules", "lab/proc"] {
        archive.dir(folder)?;
    }
    archive.console()?;
    archive.copy("lab-agent", 0o755, &runner::agent_binary()?)?;
    let modules = Modules::read(&GuestKernel::find()?.modules)?;
    for (number, file) in modules.closure(HELPER_MODULES).iter().enumerate() {
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        archive.copy(&format!("lab/modules/{number:03}-{name}"), 0o644, file)?;
    }
    archive.finish()
}

/// The appliance that tests resume.
struct Prepared {
    folder: PathBuf,
}

impl Prepared {
    fn file(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    async fn get() -> Result<Self> {
        let top = cache().join("lab");
        fs::create_dir_all(&top)?;
        let lock = fs::File::create(top.join("lock"))?;
        flock(&lock, FlockOperation::LockExclusive).context("waiting for another test")?;
        let prepared = Self {
            folder: top.join(key()?),
        };
        if !prepared.file("access.json").is_file() {
            for old in fs::read_dir(&top)?
                .flatten()
                .filter(|entry| entry.path().is_dir())
            {
                let _ = fs::remove_dir_all(old.path());
            }
            prepared.make().await?;
        }
        Ok(prepared)
    }

    async fn make(&self) -> Result<()> {
        fs::create_dir_all(&self.folder)?;
        let disk = self.file("disk.raw");
        media::copy(&dist("limiquantix.raw")?, &disk)?;
        let mut config = direct(&self.folder, &disk)?;
        let memory = config.memory_mib;
        fs::File::create(self.file("ram"))?.set_len(memory << 20)?;
        config.ram_file = Some(self.file("ram"));
        let mut appliance = Appliance::enrol(config.start(&self.folder)?, BOOT).await?;
        appliance
            .upload(KERNEL, ImageKind::Kernel, &dist("guest/vmlinuz")?)
            .await?;
        appliance
            .upload(INITRD, ImageKind::Initrd, &dist("guest/initrd")?)
            .await?;
        let kind = NetworkKind::Isolated {
            subnet: SUBNET.to_owned(),
            dhcp: true,
        };
        let network = appliance
            .api
            .network_create(&NetworkCreate {
                name: NETWORK.parse()?,
                kind,
                options: api::networks::NetworkOptions::default(),
            })
            .await?;
        appliance.api.task_wait(network.task, secs(60)).await?;
        // The helper must have its port open before the save: a resumed machine goes on from there.
        if appliance.agent()?.processes()?.is_empty() {
            bail!("the helper sees no processes");
        }
        let access = serde_json::to_vec(&appliance.access)?;
        appliance.machine.save(&self.file("devices"))?;
        fs::write(self.file("access.json"), access)?;
        Ok(())
    }
}

/// What a saved appliance depends on.
fn key() -> Result<String> {
    let mut hash = Sha256::new();
    let qemu = std::process::Command::new("qemu-system-x86_64")
        .arg("--version")
        .output()?;
    hash.update(&qemu.stdout);
    let agent = runner::agent_binary()?;
    let files = [
        "vmlinux",
        "initrd.lz4",
        "limiquantix.raw",
        "guest/vmlinuz",
        "guest/initrd",
    ];
    for path in files.iter().map(|name| dist(name)).chain([Ok(agent)]) {
        let path = path?;
        let about = fs::metadata(&path)?;
        hash.update(format!("{path:?} {} {:?}", about.len(), about.modified()?));
    }
    hash.update(format!(
        "{:?} {RAFT_ARGUMENTS} {KERNEL_ARGUMENTS}",
        Accelerator::detect()?
    ));
    Ok(hexadecimal(&hash.finalize()[..8]))
}
