//! `make run`: installs the ISO and starts a guest, using only the host's console and `lqx`.

mod cluster;
mod replicated;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use api::pools::replicated::COPIES;
use serde::de::DeserializeOwned;

use crate::artifacts::{dist, repository, sibling_program};
use crate::console::Facts;
use crate::expect::secs;
use crate::lab::{BOOT, healthy};
use crate::machine::{Boot, Machine, MachineConfig};
use crate::media;

/// The figures of the README: a host of 2 GiB and 8 GB.
const DISK_BYTES: u64 = 8_000_000_000;
/// Where the demonstration's API is looked for first; any free port when it is taken.
const PORT: u16 = 8443;
/// The demonstration's administrator.
const PASSWORD: &str = "demonstration";
/// Longest for installing and booting, on an emulated and busy machine.
const INSTALL_WITHIN: Duration = secs(1200);
/// The demo VM's name.
const GUEST: &str = "first";

/// Runs the single-host demo. Unless `headless`, the host keeps running until Ctrl-C.
pub async fn run(headless: bool) -> Result<()> {
    run_hosts(1, headless).await
}

/// Runs the demo of a replicated pool: the guest restarts elsewhere when its host loses power.
pub async fn run_replicated(hosts: usize, headless: bool) -> Result<()> {
    ensure!(
        hosts >= COPIES,
        "a replicated pool needs at least {COPIES} hosts, not {hosts}; use --hosts {COPIES}"
    );
    let (demo, folder) = Demo::begin()?;
    replicated::run(&demo, &folder, hosts, headless).await
}

/// Runs the demo. With several hosts, it forms a cluster and live-migrates the guest.
pub async fn run_hosts(hosts: usize, headless: bool) -> Result<()> {
    let (demo, folder) = Demo::begin()?;
    if hosts > 1 {
        return cluster::run(&demo, &folder, hosts, headless).await;
    }

    let disk = folder.join("disk.raw");
    media::blank(&disk, DISK_BYTES)?;
    let seed = folder.join("seed.raw");
    media::seed(
        &seed,
        "[install]\ndisk = \"lab-disk-0\"\nhostname = \"demo\"\n",
    )?;
    let mut config = MachineConfig::new("demo", Boot::Firmware).disk(&disk);
    config.medium = Some(dist("limiquantix.iso")?);
    config.seed = Some(seed);
    config.outside = true;
    config.preferred_port = Some(PORT);
    let mut machine = config.start(&folder)?;
    demo.say(&format!(
        "Booting the ISO on a blank machine in QEMU with {}",
        machine.accelerator()
    ));
    demo.say(&format!("Serial log: {}", shown(machine.log())));

    let facts = watch_install(&mut machine, &demo)?;
    demo.say("Installed and rebooted from disk. The console shows:");
    for line in machine
        .serial()
        .screen()
        .lines()
        .filter(|line| !line.trim().is_empty())
    {
        println!("         {line}");
    }

    let address = format!("127.0.0.1:{}", machine.port(443)?);
    // The console can show the token before the API is reachable.
    healthy(&machine, &facts.fingerprint, BOOT).await?;
    demo.set_up(&address, &facts)?;
    demo.start_guest("--subnet 10.77.0.0/24")?;
    if !headless {
        demo.stay(&address).await?;
    }
    Ok(())
}

/// Tells how far the installer is, until the installed system shows its setup token.
fn watch_install(machine: &mut Machine, demo: &Demo) -> Result<Facts> {
    let progress = regex::Regex::new(r"(\d{1,3}) ?%")?;
    let failure = regex::Regex::new(r"(?i)install(?:ation)? failed.*")?;
    let mut last = String::new();
    let mut failed = None;
    let facts = Facts::wait(machine, INSTALL_WITHIN, |screen| {
        let now = if let Some(found) = failure.find(screen) {
            failed = Some(found.as_str().to_owned());
            found.as_str().to_owned()
        } else if let Some(found) = progress.captures(screen) {
            // Tens only: a line for each percent would be a flood.
            let tens = found[1].parse::<u32>().unwrap_or(0) / 10 * 10;
            format!("Installing: {tens} %")
        } else if screen.contains("Status") {
            "The installed system is up".to_owned()
        } else {
            return;
        };
        if now != last {
            demo.say(&now);
            last = now;
        }
    });
    match (facts, failed) {
        (Err(error), Some(reason)) => {
            Err(error.context(format!("the installer reported: {reason}")))
        }
        (facts, _) => facts,
    }
}

/// A path as short as it can be said from the repository.
fn shown(path: &Path) -> String {
    let here = std::env::current_dir().unwrap_or_default();
    path.strip_prefix(&here)
        .unwrap_or(path)
        .display()
        .to_string()
}

/// Runs `lqx` with a configuration of its own, and prints progress.
struct Demo {
    started: Instant,
    lqx: PathBuf,
    config: PathBuf,
}

impl Demo {
    /// Also returns the demo's folder, which is empty.
    fn begin() -> Result<(Self, PathBuf)> {
        let folder = repository().join("target/run");
        let _ = fs::remove_dir_all(&folder);
        fs::create_dir_all(&folder).with_context(|| format!("creating {}", folder.display()))?;
        let demo = Self {
            started: Instant::now(),
            lqx: sibling_program("lqx")?,
            config: folder.join("lqx.toml"),
        };
        Ok((demo, folder))
    }

    fn say(&self, what: &str) {
        println!("[{:4} s] {what}", self.started.elapsed().as_secs());
    }

    fn command(&self, words: &str) -> Command {
        let mut command = Command::new(&self.lqx);
        command
            .args(words.split(' '))
            .env("LQX_CONFIG", &self.config)
            .env("LQX_PASSWORD", PASSWORD)
            .env_remove("LQX_OUTPUT")
            .env_remove("LQX_APPLIANCE")
            .env_remove("LQX_ADDRESS")
            .env_remove("LQX_TOKEN")
            .stdin(Stdio::null());
        command
    }

    /// Prints and runs `lqx WORDS VALUES`. Only `values` may contain spaces.
    fn step(&self, title: &str, words: &str, values: &[&str]) -> Result<()> {
        let quoted: String = values.iter().map(|value| format!(" '{value}'")).collect();
        self.say(&format!("{title}:  lqx {words}{quoted}"));
        let status = self
            .command(words)
            .args(values)
            .status()
            .context("starting lqx")?;
        ensure!(status.success(), "lqx {words}{quoted}: {status}");
        Ok(())
    }

    /// Runs `lqx WORDS` silently and parses its JSON output.
    fn query<T: DeserializeOwned>(&self, words: &str) -> Result<T> {
        let output = self.command(words).args(["--output", "json"]).output()?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "lqx {words}: {errors}");
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    fn set_up(&self, address: &str, facts: &Facts) -> Result<()> {
        let (fingerprint, token) = (&facts.fingerprint, &facts.setup_token);
        let setup = format!("setup {address} --fingerprint {fingerprint} --token {token}");
        self.step("Creating the first administrator", &setup, &[])?;
        self.say(&format!("The dashboard is at https://{address}/"));
        Ok(())
    }

    fn upload_guest(&self) -> Result<()> {
        for (kind, file) in [("kernel", "guest/vmlinuz"), ("initrd", "guest/initrd")] {
            let upload = format!("image upload --kind {kind} --name {kind}");
            self.step("Uploading an image", &upload, &[&shown(&dist(file)?)])?;
        }
        Ok(())
    }

    /// Boots the demo guest on a network created with these options.
    fn start_guest(&self, network_options: &str) -> Result<()> {
        self.step("Listing the hosts", "host ls", &[])?;
        self.upload_guest()?;
        let network = format!("network create lab {network_options}");
        self.step("Creating a network", &network, &[])?;
        self.step("Creating a volume", "volume create data --size 256M", &[])?;
        let create = format!(
            "vm create {GUEST} --memory 256M --kernel kernel --initrd initrd --disk data \
             --network lab --start --cmdline"
        );
        self.step(
            "Creating a VM",
            &create,
            &["console=ttyS0 quiet no_timer_check"],
        )?;
        let console = format!("vm console {GUEST} --timeout 600 --for");
        self.step("Waiting for the guest", &console, &["LQX-GUEST-READY.*"])?;
        self.step("Listing the VMs", "vm ls", &[])?;
        self.say("The guest is up: Linux on the limiquantix VMM, on an appliance in QEMU");
        Ok(())
    }

    /// Explains how to use the running demo, and waits for Ctrl-C.
    async fn stay(&self, address: &str) -> Result<()> {
        let (config, program) = (shown(&self.config), shown(&self.lqx));
        println!(
            "
Dashboard: https://{address}/ (user admin, password `{PASSWORD}`)
The browser will warn about the certificate, which the host issued itself.

The API is at https://{address}/api/v1. In another terminal:

  export LQX_CONFIG={config}
  alias lqx={program}
  lqx vm console {GUEST}      # the guest's shell; Ctrl-] exits
  lqx vm stop {GUEST}
  lqx events
  lqx --help

Press Ctrl-C here to power off the demo."
        );
        tokio::signal::ctrl_c()
            .await
            .context("waiting for Ctrl-C")?;
        println!();
        self.say("Powering off");
        Ok(())
    }
}
