//! OpenTofu creates, changes and destroys a VM whose host must first fetch its kernel.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use api::hosts::Host;
use api::ids::VolumeId;
use api::vms::Vm;
use testbed::artifacts::{cache, repository};
use testbed::lab::{Appliance, Lab};
use testbed::needs;
use testbed::verifier::{self, MIB, Verifier};
use tokio::process::Command;

/// Appended to the kernel, so that its copy is still in progress when the VM is started.
const PADDING_BYTES: usize = 16 << 20;

const CONFIGURATION: &str = r#"
terraform {
  required_providers {
    limiquantix = { source = "limiquantix.local/limiquantix/limiquantix" }
  }
}

resource "limiquantix_image" "kernel" {
  name    = "tofu-kernel"
  kind    = "kernel"
  path    = "kernel"
  host_id = var.source_host
}

resource "limiquantix_volume" "disk" {
  for_each = { small = 8, large = 16 }
  name     = "tofu-${each.key}"
  size_mib = each.value
  host_id  = var.vm_host
}

resource "limiquantix_vm" "guest" {
  name          = "tofu"
  vcpus         = 1
  memory_mib    = 64
  host_id       = var.vm_host
  kernel        = { image_id = limiquantix_image.kernel.id }
  disks         = [for it in split(",", var.disks) : { volume_id = limiquantix_volume.disk[it].id }]
  allow_restart = true
}

variable "source_host" {}
variable "vm_host" {}
variable "disks" {}
"#;

/// A working directory of OpenTofu.
pub struct Workspace {
    program: PathBuf,
    folder: PathBuf,
    variables: [(&'static str, String); 5],
}

impl Workspace {
    /// Uses the provider in `dist`.
    pub async fn new(
        folder: PathBuf,
        dist: &Path,
        through: &Appliance,
        from: &Host,
        to: &Host,
    ) -> Result<Self> {
        let plugins = dist.join("integrations/terraform/plugins");
        let program = needs::program("tofu").unwrap_or_else(|| cache().join("opentofu/bin/tofu"));
        ensure!(
            plugins.is_dir() && program.is_file(),
            "OpenTofu or the provider is missing: `make prove` builds both"
        );
        fs::create_dir_all(&folder)?;
        fs::write(folder.join("main.tf"), CONFIGURATION)?;
        let mut kernel = fs::read(verifier::kernel()?)?;
        kernel.resize(kernel.len() + PADDING_BYTES, 0x5a);
        fs::write(folder.join("kernel"), kernel)?;
        let variables = [
            ("LQX_ADDRESS", through.address()?),
            ("LQX_FINGERPRINT", through.access.fingerprint.clone()),
            ("LQX_TOKEN", through.access.token.clone()),
            ("TF_VAR_source_host", from.id.to_string()),
            ("TF_VAR_vm_host", to.id.to_string()),
        ];
        let workspace = Self {
            program,
            folder,
            variables,
        };
        let plugins = format!("-plugin-dir={}", plugins.display());
        workspace.run(["init", &plugins], "").await?;
        Ok(workspace)
    }

    /// Replaces the configuration's resources.
    pub fn configure(&self, resources: &str) -> Result<()> {
        let (header, _) = CONFIGURATION
            .split_once("resource ")
            .context("no resource")?;
        Ok(fs::write(
            self.folder.join("main.tf"),
            [header, resources].concat(),
        )?)
    }

    /// Runs a command for a VM with these comma-separated disks, and prints its output.
    pub async fn run(&self, arguments: [&str; 2], disks: &str) -> Result<()> {
        let mut command = Command::new(&self.program);
        command
            .args(arguments)
            .args(["-no-color", "-input=false"])
            .current_dir(&self.folder)
            .env_clear()
            .envs(self.variables.clone())
            .env("HOME", &self.folder)
            .env("TF_VAR_disks", disks)
            .kill_on_drop(true);
        let output = command.output().await.context("starting OpenTofu")?;
        let line = arguments.join(" ");
        println!(
            "$ tofu {line}\n{}{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
        let status = output.status;
        ensure!(status.success(), "`tofu {line}` ended with {status}");
        Ok(())
    }
}

fn volumes(vm: &Vm) -> Vec<VolumeId> {
    vm.disks.iter().map(|disk| disk.volume).collect()
}

/// The kernel is uploaded to the first host, and the VM runs on the last.
pub async fn applies_and_destroys(lab: &mut Lab, hosts: &[Host]) -> Result<()> {
    let (from, to) = (&hosts[0], hosts.last().context("no host")?);
    let folder = lab.file("terraform");
    let through = &lab.appliances()[0];
    let api = through.api.clone();
    let tofu = Workspace::new(folder, &repository().join("dist"), through, from, to).await?;

    tofu.run(["apply", "-auto-approve"], "small").await?;
    let (vm, kernel) = (
        api.vm_get("tofu").await?,
        api.image_get("tofu-kernel").await?,
    );
    ensure!(vm.host == to.id, "{vm:?}");
    let was_copied = kernel.host == from.id && kernel.copies.contains(&to.id);
    ensure!(was_copied, "{kernel:?}");
    let stamp = verifier::stamp("tofu");
    let mut guest = Verifier::open(&api, "tofu").await?;
    guest.write(0, 0..8, stamp).await?;
    drop(guest);

    // A disk in front of the other needs a restart.
    tofu.run(["apply", "-auto-approve"], "large,small").await?;
    let wanted = [
        api.volume_get("tofu-large").await?.id,
        api.volume_get("tofu-small").await?.id,
    ];
    let changed = api.vm_get(vm.id).await?;
    ensure!(volumes(&changed) == wanted, "{changed:?}");
    let mut guest = Verifier::open(&api, "tofu").await?;
    let sizes = [guest.size(0).await?, guest.size(1).await?];
    ensure!(sizes == [16 * MIB, 8 * MIB], "the guest has {sizes:?}");
    guest.expect(1, 0..8, stamp).await?;
    drop(guest);
    tofu.run(["plan", "-detailed-exitcode"], "large,small")
        .await?;

    tofu.run(["destroy", "-auto-approve"], "large,small")
        .await?;
    let vms = api.vm_list().await?.items;
    ensure!(vms.iter().all(|it| it.id != vm.id), "{vms:?}");
    let left = api.volume_list().await?.items;
    ensure!(left.iter().all(|it| !wanted.contains(&it.id)), "{left:?}");
    let images = api.image_list().await?.items;
    ensure!(images.iter().all(|it| it.id != kernel.id), "{images:?}");
    Ok(())
}
