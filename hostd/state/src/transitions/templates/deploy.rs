//! Deploys VMs from a template, each with its own IDs, addresses and host name.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use api::cloud_init::CloudInit;
use api::ids::{HostId, TaskId, VmId, VolumeId};
use api::names::Ref;
use api::pools::PoolFeature;
use api::tasks::TaskKind;
use api::templates::{DEPLOY_COUNT_MAX, TemplateDeploy, TemplateDisk};
use api::vms::{Disk, DiskSpec, VmCreate, VmUpdate};
use api::volumes::{Cloning, VolumeCreate};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::{config, disk_name, grow_first_disk};
use crate::records::table::Record;
use crate::records::templates::TemplateRecord;
use crate::records::{Feature, Refused, State};
use crate::rules::affinity::Burden;
use crate::rules::placement;
use crate::rules::space::Need;
use crate::rules::vms::pci_slots;
use crate::transitions::vms::{creation, life, seeds, spec, windows};
use crate::transitions::{Step, pools, volumes};

/// The fresh IDs and addresses of one deployed VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct DeployedIds {
    /// The VM's ID, which is also its SMBIOS UUID.
    pub vm: VmId,
    /// A volume and its task for each disk.
    pub volumes: Vec<(VolumeId, TaskId)>,
    /// A random unicast MAC address for each NIC.
    pub macs: Vec<String>,
}

/// Creates all VMs. May fail after changing the state, so the caller must be able to roll back.
pub(super) fn deploy(
    step: &mut Step<'_>,
    template: &TemplateRecord,
    near: HostId,
    request: &TemplateDeploy,
    vms: &[DeployedIds],
) -> Result<(), Refused> {
    check_ready(step, template)?;
    let count = request.count.unwrap_or(1);
    if !(1..=DEPLOY_COUNT_MAX).contains(&count) || vms.len() != count as usize {
        return Err(Refused::invalid(
            format!("the number of VMs must be 1 to {DEPLOY_COUNT_MAX}, not {count}"),
            "deploy more VMs with several requests",
        ));
    }
    if request.cloud_init.is_some() && request.windows.is_some() {
        return Err(Refused::invalid(
            "`cloud_init` and `windows` cannot be combined",
            "specify one of them",
        ));
    }
    let mut disks = template.disks.clone();
    grow_first_disk(&mut disks, request.disk_size)?;
    let mut common = config::overridden(&template.config, &request.settings)?;
    crate::rules::vms::spec::inherit_security(step.state, &mut common.nics, &template.config.nics);
    if step.state.has(Feature::KeptFirewalls) {
        // The image may have a driver only for the models that the template has.
        let own = &template.config.nics;
        for (index, nic) in common.nics.iter_mut().enumerate() {
            nic.model = nic
                .model
                .or(own.get(index).or(own.last()).and_then(|it| it.model));
        }
    }
    if request.host.is_none() && !common.passthrough.is_empty() {
        return Err(Refused::invalid(
            "PCI passthrough requires a specific host",
            "specify `host`",
        ));
    }
    let is_gone = |network: &Ref| step.state.network_ref(network).is_none();
    if request.settings.nics.is_none() && common.nics.iter().any(|nic| is_gone(&nic.network)) {
        return Err(Refused::not_ready(
            format!("a network of template `{}` was deleted", template.name()),
            "specify the networks of the new VMs",
        ));
    }
    for (index, ids) in (0..).zip(vms) {
        let name = request.vm_name(index).map_err(|error| {
            Refused::invalid(format!("invalid VM name: {error}"), "choose a shorter name")
        })?;
        let cloud_init = request.cloud_init.as_ref();
        let cloud_init = cloud_init.map(|first| counted(first, index, request.number(index)));
        let mut config = common.clone();
        (config.name, config.cloud_init) = (name, cloud_init.transpose()?.map(Box::new));
        let host = create_vm(step, (template, &disks), near, request, &config, ids)?;
        let update = VmUpdate {
            disks: Some(create_volumes(step, request, &config, host, &disks, ids)?),
            boot: Some(config.boot),
            ..VmUpdate::default()
        };
        spec::update(step, ids.vm, &update, &[])?;
        let mut vm = life::get(step, ids.vm)?;
        if let Some(first) = &request.windows {
            let seed = counted(&windows::seed_settings(first), index, request.number(index))?;
            windows::configure(step, &mut vm, first, seed)?;
        }
        pci_slots::adopt(step.state, &mut vm, &common.pci_slots);
        step.put_vm(vm);
        creation::begin(step, TaskKind::VmDeploy, ids.vm);
    }
    Ok(())
}

fn check_ready(step: &Step<'_>, template: &TemplateRecord) -> Result<(), Refused> {
    let name = template.name();
    match (step.state.template_condition(template), &template.capture) {
        (None, None) => Ok(()),
        (None, Some(_)) => Err(Refused::not_ready(
            format!("template `{name}` is still being created"),
            "wait for the task to finish",
        )),
        (Some(condition), _) => Err(Refused::not_ready(
            format!("template `{name}` has failed: {}", condition.cause),
            "delete the template and create it again",
        )),
    }
}

/// Places and creates the VM without disks, and returns its host.
fn create_vm(
    step: &mut Step<'_>,
    (template, disks): (&TemplateRecord, &[TemplateDisk]),
    near: HostId,
    request: &TemplateDeploy,
    config: &VmCreate,
    ids: &DeployedIds,
) -> Result<HostId, Refused> {
    let state = &*step.state;
    Step::fresh(&state.vms, "VM", ids.vm.0, &config.name)?;
    let pool = request.pool.as_ref().map(|pool| pools::open(state, pool));
    let pool = pool.transpose()?;
    let diskless = config::without_boot_order(config);
    let mut vm = placement::place(state, request.host.as_ref(), near, |host| {
        if let Some(pool) = pool {
            pool.ready_on(state, host.id)?;
        }
        let copied = disks
            .iter()
            .filter(|_| cloning(state, request) == Cloning::Full);
        let pool = pool.map(|pool| pool.id);
        state.check_space(host.id, copied.map(|disk| (pool, Need::volume(disk.size))))?;
        let needed = template.disks.iter().map(|disk| disk.image);
        let mut records = needed.clone().filter_map(|id| state.image(id));
        records.try_for_each(|image| image.reaches(state, host.id))?;
        let vm = spec::record(step, ids.vm, host, &diskless, &ids.macs)?;
        let wishes = state.wishes_against(&vm, host)?;
        let copies = placement::missing_images(state, host.id, needed);
        Ok((Burden::of_vm(&vm, wishes, copies), vm))
    })?;
    vm.template = Some(template.id);
    let host = vm.host;
    step.put_vm(vm);
    Ok(host)
}

fn create_volumes(
    step: &mut Step<'_>,
    request: &TemplateDeploy,
    config: &VmCreate,
    host: HostId,
    disks: &[TemplateDisk],
    ids: &DeployedIds,
) -> Result<Vec<DiskSpec>, Refused> {
    if ids.volumes.len() != disks.len() {
        return Err(Refused::new(
            api::ErrorCode::Internal,
            "no IDs were generated for the disks",
            "report this as a bug",
        ));
    }
    let mut specs = Vec::new();
    for (disk, (id, task)) in disks.iter().zip(&ids.volumes) {
        let volume = VolumeCreate {
            from_image: Some(Ref::Id(disk.image.0)),
            cloning: cloning(step.state, request),
            host: Some(Ref::Id(host.0)),
            pool: request.pool.clone(),
            for_vm: Some(Ref::Id(ids.vm.0)),
            ..VolumeCreate::empty(disk_name(&config.name, &step.state.volumes), disk.size)
        };
        volumes::create(step, *id, *task, host, &volume)?;
        specs.push(DiskSpec::from(&api::disk_table!(Disk {
            volume: *id,
            read_only: disk.read_only,
            limits: disk.limits,
            bus: disk.bus.unwrap_or(config.os.disk_bus()),
            scsi_address: disk.scsi_address,
            queues: disk.queues,
            on_error: disk.on_error,
            physical_sector_size: disk.physical_sector_size,
            ..disk
        })));
    }
    Ok(specs)
}

/// Disks are linked clones unless the request or the pool rules that out.
fn cloning(state: &State, request: &TemplateDeploy) -> Cloning {
    let pool = request.pool.as_ref();
    let pool = pool.and_then(|pool| Some(state.pool_ref(pool)?.id));
    let best = match state.pool_supports(pool, PoolFeature::LinkedClones) {
        Ok(()) => Cloning::Linked,
        Err(_) => Cloning::Full,
    };
    request.cloning.unwrap_or(best)
}

/// The cloud-init settings of the VM with this zero-based index and this number in its name.
fn counted(first: &CloudInit, index: u32, number: Option<u64>) -> Result<CloudInit, Refused> {
    let mut config = first.clone();
    if let (Some(hostname), Some(number)) = (&mut config.hostname, number) {
        let end = hostname.find('.').unwrap_or(hostname.len());
        hostname.insert_str(end, &format!("-{number}"));
    }
    for address in config
        .interfaces
        .iter_mut()
        .flat_map(|it| it.address.iter_mut().chain(&mut it.ipv6_address))
    {
        let first = seeds::static_address(address)?;
        let next = add(first, index).ok_or_else(|| {
            Refused::exhausted(
                format!(
                    "the subnet has fewer than {} addresses from {first} on",
                    index + 1
                ),
                "start at a lower address, or deploy fewer VMs",
            )
        })?;
        *address = format!("{next}/{}", first.prefix_len());
    }
    Ok(config)
}

/// The address that follows `first` by `offset`, if the subnet contains it.
fn add(first: IpNet, offset: u32) -> Option<IpAddr> {
    let next = match first.addr() {
        IpAddr::V4(ip) => IpAddr::V4(Ipv4Addr::from_bits(ip.to_bits().checked_add(offset)?)),
        IpAddr::V6(ip) => IpAddr::V6(Ipv6Addr::from_bits(
            ip.to_bits().checked_add(offset.into())?,
        )),
    };
    first.contains(&next).then_some(next)
}
