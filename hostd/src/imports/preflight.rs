//! Finds what would fail after a shutdown or a snapshot, while the source VM is still untouched.

use api::FaultCode;
use api::import_plans::ImportMethod;
use api::import_sources::{
    ImportSourceBacking, ImportSourceDisk, ImportSourcePower, ImportSourceVm,
};
use hostd_state::jobs::imports::ImportReport;
use hostd_vsphere::{Client, Entity, Error, Privilege, Vm};

use super::faults::Problem;
use super::power::mint_ids;
use super::space::Space;
use super::task::Task;
use super::{Session, describe, files, identity, lineage};

impl Task {
    pub(super) async fn inspect_source(&mut self) -> Result<ImportReport, Problem> {
        let session = self.session()?;
        let client = &session.client;
        let vm = self.locate(&session).await?;
        // Descriptors contradict each other during a consolidation.
        lineage::settled(client, &vm.id).await?;
        let described = check_vm(&session, &vm, self.method).await?;
        allows_snapshots(client, &vm).await?;
        Space::measure(client, &vm, self).await?.admits_copy()?;
        let described = (self.imports.cluster).read(|state| state.known_part(described));
        Ok(ImportReport::Inspected {
            ids: mint_ids(&described)?,
            vm: Box::new(described),
        })
    }

    /// Also logs in and opens the connections, so that neither adds to the downtime.
    pub(super) async fn check_before_shutdown(
        &self,
        session: &Session,
        vm: &Vm,
    ) -> Result<(), Problem> {
        let client = &session.client;
        match self.method {
            ImportMethod::Warm => {
                let found = self.lineage(client).await?;
                allows_snapshots(client, vm).await?;
                require(client, vm, &[Privilege::PowerOff]).await?;
                return check_vm(session, &found.vm, self.method).await.map(drop);
            }
            ImportMethod::Instant if self.requires_snapshot => {
                allows_snapshots(client, vm).await?;
                Space::measure(client, vm, self).await?.sustains_copy()?;
            }
            ImportMethod::Export => require(client, vm, &[Privilege::Export]).await?,
            ImportMethod::Instant | ImportMethod::Cold => {}
        }
        check_vm(session, vm, self.method).await.map(drop)
    }
}

/// Checks that a snapshot would freeze all disks, and could be removed again.
pub(super) async fn allows_snapshots(client: &Client, vm: &Vm) -> Result<(), Problem> {
    let disks = &identity::config(vm)?.disks;
    if let Some(disk) = disks.iter().find(|it| lineage::is_independent(it)) {
        let label = disk.label.escape_debug();
        let cause = format!("disk `{label}` is independent, so snapshots exclude it");
        return Err(unsupported(cause));
    }
    let wanted = [Privilege::CreateSnapshot, Privilege::RemoveSnapshot];
    require(client, vm, &wanted).await
}

async fn require(client: &Client, vm: &Vm, wanted: &[Privilege]) -> Result<(), Problem> {
    let ids = std::slice::from_ref(&vm.id);
    let missing = client.missing_privileges(Entity::Vm, ids, wanted).await?;
    let missing: Vec<_> = missing.into_iter().flatten().map(Privilege::id).collect();
    if missing.is_empty() {
        return Ok(());
    }
    Err(Problem::from(Error::NoPermission {
        privilege: missing.join(" and "),
        object: vm.id.escape_debug().to_string(),
    }))
}

/// Checks the VM's devices and descriptors, and describes it with the sizes from the latter.
async fn check_vm(
    session: &Session,
    vm: &Vm,
    method: ImportMethod,
) -> Result<ImportSourceVm, Problem> {
    let client = &session.client;
    let addresses = client.server_addresses().await?;
    let mut described = describe::vm_at(vm, &addresses);
    check_devices(&described, method)?;
    if method == ImportMethod::Export {
        return Ok(described);
    }
    let mut sizes = Vec::new();
    for disk in describe::disks(identity::config(vm)?) {
        for descriptor in &disk.chain {
            // A running VM locks only its extents. Any failure here would also stop the copy,
            // which makes the same two requests.
            let size = client.file_size(descriptor).await?;
            let part = size.saturating_sub(1).min(512) as usize;
            client.read_range(descriptor, 1, part).await?;
        }
        let links = files::of(session, disk)?.inspect().await?;
        sizes.push(links.first().map_or(disk.capacity, |top| top.size_bytes));
    }
    for (disk, size) in described.disks.iter_mut().zip(sizes) {
        disk.size_bytes = size;
    }
    Ok(described)
}

fn check_devices(vm: &ImportSourceVm, method: ImportMethod) -> Result<(), Problem> {
    if let Some(reason) = &vm.infrastructure
        && vm.power == ImportSourcePower::On
    {
        let cause = format!("the source VM is part of vSphere itself: {reason}");
        let next = "exclude it, or shut it down yourself if vSphere does not need it";
        return Err(Problem::permanent(
            FaultCode::SourceUnsupported,
            cause,
            next,
        ));
    }
    let is_unsupported = |disk: &&ImportSourceDisk| {
        let is_readable = match disk.backing {
            ImportSourceBacking::File => true,
            ImportSourceBacking::Vsan | ImportSourceBacking::Vvol => method == ImportMethod::Export,
            ImportSourceBacking::RawDevice | ImportSourceBacking::Other => false,
        };
        !is_readable || disk.encrypted || disk.shared || disk.native_4k
    };
    let disk = vm.disks.iter().find(is_unsupported);
    match disk.map(|it| &it.label).or(vm.passthrough.first()) {
        Some(device) => Err(unsupported(format!(
            "the source VM's device `{device}` cannot be imported"
        ))),
        None => Ok(()),
    }
}

fn unsupported(cause: String) -> Problem {
    let next = "a dry run shows the reason; change the source VM, then retry";
    Problem::permanent(FaultCode::SourceUnsupported, cause, next)
}
