//! `lqx import plan create`, and its dry run.

use api::appliances::PortGroupPolicy;
use api::client::Client;
use api::import_plans::{
    ImportMappings, ImportMode, ImportPlanCreate, ImportPlanPreview, ImportSelection,
    ImportVmPreview,
};
use api::names::{Name, Ref};
use clap::builder::BoolishValueParser;
use clap::{ArgGroup, Args};

use super::mappings::Mappings;
use super::{status, time_zone};
use crate::args::choices;
use crate::failure::Failure;
use crate::names::{Kind, Names};
use crate::output::{Details, Output, escaped, note, word, yes_no};
use crate::size;

choices! {
    Mode => ImportMode {
        /// Copy the disks while the VM is stopped
        Copy,
        /// Start the VM at once, and fetch blocks on demand while the rest is copied
        Instant,
        /// Copy the disks while the source runs, and cut over on request (recommended)
        Warm,
    }
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("selection").required(true).multiple(true))]
#[command(
    override_usage = "lqx import plan create [OPTIONS] --source <SOURCE> <--vm|--folder|--match>... <NAME>"
)]
#[command(after_help = "Examples:
  lqx import plan create wave1 --source vc --folder Production --network lan --anti-spoofing off --dry-run
  lqx import plan create web --source vc --match \"web-*\" --network lan --mode warm --shut-down
  lqx import plan start web
  lqx import plan cutover web")]
pub(crate) struct Create {
    /// Name of the new plan
    name: Name,
    /// Import source
    #[arg(long)]
    source: Ref,
    /// Report what is kept, changed or blocking for each VM, without creating the plan
    #[arg(long)]
    dry_run: bool,
    /// Import the VM with this name or ID on the source (repeatable)
    #[arg(long = "vm", value_name = "VM", group = "selection")]
    vms: Vec<String>,
    /// Import the VMs of this folder and its subfolders (repeatable)
    #[arg(long = "folder", value_name = "FOLDER", group = "selection")]
    folders: Vec<String>,
    /// Import the VMs whose names match this pattern with * and ? (repeatable)
    #[arg(long = "match", value_name = "PATTERN", group = "selection")]
    patterns: Vec<String>,
    /// Leave out the VMs that match this pattern or ID (repeatable)
    #[arg(long, value_name = "PATTERN")]
    exclude: Vec<String>,
    /// Leave out blocked VMs instead of refusing the plan
    #[arg(long)]
    skip_blocked: bool,
    #[command(flatten)]
    mappings: Mappings,
    /// Drop forged traffic, which stops DHCP servers, routers, VRRP, CARP and bonds [default: off;
    /// required on a network that is shared with other projects]
    #[arg(long, value_name = "on|off", value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    anti_spoofing: Option<bool>,
    /// Time zone of the Windows guests, such as Europe/Berlin [default: this computer's]
    #[arg(long, value_name = "ZONE", allow_hyphen_values = true)]
    time_zone: Option<String>,
    /// Leave VMware Tools off and import no guestinfo
    #[arg(long)]
    no_vmware_tools: bool,
    /// Generate new MAC addresses, UUIDs and serial numbers, as for a rehearsal
    #[arg(long)]
    new_identity: bool,
    /// When the disks are copied and the imported VMs start
    #[arg(long, default_value = "copy")]
    mode: Mode,
    /// In copy mode, start each VM when its copy is complete
    #[arg(long)]
    start_after_copy: bool,
    /// In warm mode, the pause between passes while a VM waits for its cutover [default: 3600]
    #[arg(long, value_name = "SECONDS")]
    sync_interval: Option<u32>,
    /// Run a guest on an incomplete copy only once its source has a snapshot, as by default
    #[arg(long)]
    require_snapshot: bool,
    /// Run it without the snapshot; powering its source on then destroys its disks
    #[arg(long, conflicts_with = "require_snapshot")]
    no_require_snapshot: bool,
    /// Shut down running source VMs at cutover [default: their import fails]
    #[arg(long)]
    shut_down: bool,
    /// Time that a guest has to shut down [default: 600]
    #[arg(long, value_name = "SECONDS", requires = "shut_down")]
    shutdown_timeout: Option<u32>,
    /// Power off a source VM whose guest does not shut down
    #[arg(long, requires = "shut_down")]
    force_power_off: bool,
    /// Number of VMs to import at once [default: 2]
    #[arg(long, value_name = "N")]
    concurrency: Option<u32>,
    /// Limit for background copies per second, such as 100M [default: none]
    #[arg(long, value_name = "SIZE", value_parser = mebibytes)]
    bandwidth: Option<u32>,
}

/// Parses a size into MiB.
pub(super) fn mebibytes(text: &str) -> Result<u32, String> {
    u32::try_from(size::parse(text)?.0).map_err(|_| format!("`{text}` is too large"))
}

pub(super) async fn run(
    client: &Client,
    project: Option<&Ref>,
    options: Create,
    output: Output,
) -> Result<(), Failure> {
    let mut request = ImportPlanCreate {
        name: options.name,
        source: options.source,
        selection: ImportSelection {
            vms: options.vms,
            folders: options.folders,
            patterns: options.patterns,
            exclude: options.exclude,
        },
        mappings: options.mappings.applied_to(ImportMappings {
            project: project.cloned(),
            ..ImportMappings::default()
        }),
        mode: options.mode.into(),
        shut_down_sources: options.shut_down,
        shutdown_timeout_seconds: options.shutdown_timeout,
        force_power_off: options.force_power_off,
        start_after_copy: options.start_after_copy,
        concurrency: options.concurrency,
        bandwidth_mib_per_second: options.bandwidth.filter(|limit| *limit > 0),
        skip_blocked: options.skip_blocked,
        sync_interval_seconds: options.sync_interval,
        require_snapshot: (options.require_snapshot || options.no_require_snapshot)
            .then_some(options.require_snapshot),
        anti_spoofing: options.anti_spoofing,
        no_vmware_tools: options.no_vmware_tools,
        new_identity: options.new_identity,
        time_zone: options.time_zone,
    };
    if options.dry_run {
        return dry_run(client, &mut request, output).await;
    }
    // A plan does not record the VMs that it leaves out.
    if request.skip_blocked {
        for vm in preview(client, &mut request).await?.vms {
            if let Some(reason) = vm.blocking.first() {
                let verb = if is_kept(&vm) {
                    "keeping"
                } else {
                    "leaving out"
                };
                let text = format!("{verb} {}: {reason}", vm.source_name);
                note(&escaped(&text, &[]));
            }
        }
    }
    let mut plan = client.import_plan_create(&request).await;
    if let Some(zone) = time_zone::proposed(&plan) {
        request.time_zone = Some(zone);
        plan = client.import_plan_create(&request).await;
    }
    let plan = plan?;
    let (name, count) = (&plan.name, plan.vms.len());
    let text =
        format!("import plan {name} created; VMs: {count}; begin with `lqx import plan start`");
    output.object(&plan, text)
}

async fn preview(
    client: &Client,
    request: &mut ImportPlanCreate,
) -> Result<ImportPlanPreview, Failure> {
    let mut preview = client.import_plan_preview(request).await;
    if let Some(zone) = time_zone::proposed(&preview) {
        request.time_zone = Some(zone);
        preview = client.import_plan_preview(request).await;
    }
    Ok(preview?)
}

/// Fails after the report if a VM is blocked or, with `skip_blocked`, if none would be kept.
async fn dry_run(
    client: &Client,
    request: &mut ImportPlanCreate,
    output: Output,
) -> Result<(), Failure> {
    let preview = preview(client, request).await?;
    let names = Names::load(client, output, &[Kind::Host, Kind::Project]).await?;
    output.object(&preview, report(&preview, &names))?;
    let (blocked, all) = (blocked(&preview), preview.vms.len());
    match blocked == 0 || (request.skip_blocked && preview.vms.iter().any(is_kept)) {
        true => Ok(()),
        false if preview.vms.iter().all(is_kept) => Err(Failure::Ended(format!(
            "blocked VMs: {blocked} of {all}; let the plan shut their sources down (--shut-down), \
             or create it and shut them down yourself"
        ))),
        false => Err(Failure::Ended(format!(
            "blocked VMs: {blocked} of {all}; remove the causes, or leave those VMs out with --exclude or --skip-blocked"
        ))),
    }
}

/// Whether a plan can be created with the VM.
fn is_kept(vm: &ImportVmPreview) -> bool {
    vm.blocking.is_empty() || vm.needs_manual_shutdown
}

fn blocked(preview: &ImportPlanPreview) -> usize {
    let vms = preview.vms.iter();
    vms.filter(|vm| !vm.blocking.is_empty()).count()
}

fn report(preview: &ImportPlanPreview, names: &Names) -> String {
    let mut sections = Vec::new();
    for vm in &preview.vms {
        let mut details = Details::default();
        details
            .add("VM", format!("{} ({})", vm.source_name, vm.source_id))
            .add("Folder", &vm.folder)
            .add("Power", word(&vm.power))
            .add("New name", names.qualified(vm.project, &vm.name))
            .each("Host", vm.host.map(|host| names.of(host.0)))
            .add("Disks", size::bytes(vm.disk_bytes))
            .each("Method", vm.method.as_ref().map(word))
            .each("Downtime", vm.expected_downtime.map(status::downtime))
            .each("Kept", &vm.kept)
            .each("Changed", &vm.changed)
            .each("Warning", &vm.warnings)
            .each("Blocking", &vm.blocking);
        sections.push(String::from(details));
    }
    let mut total = Details::default();
    total
        .add("VMs", preview.vms.len())
        .add("Blocked", blocked(preview))
        .add("vCPUs", preview.vcpus)
        .add("Memory", size::mib(preview.memory))
        .add("Storage", size::mib(preview.storage))
        .add("Fits", yes_no(preview.fits))
        .each("Port group", preview.port_groups.iter().map(port_group))
        .each("Warning", &preview.warnings);
    sections.push(total.into());
    sections.join("\n\n")
}

fn port_group(policy: &PortGroupPolicy) -> String {
    let verb = |allows| if allows { "accepted" } else { "rejected" };
    format!(
        "{}: promiscuous mode {}, MAC address changes {}, forged transmits {}{}",
        policy.name,
        verb(policy.promiscuous),
        verb(policy.mac_changes),
        verb(policy.forged_transmits),
        if policy.trunk { ", VLAN trunk" } else { "" }
    )
}
