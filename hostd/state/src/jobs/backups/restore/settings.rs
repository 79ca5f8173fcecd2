//! Turns the untrusted settings in a backup into those of a VM in this cluster.

use std::collections::BTreeMap;

use api::backups::VmRestore;
use api::ids::{NetworkId, ProjectId, VmId};
use api::names::{Name, Ref};
use api::vms::{VmCreate, VmPhase, VmSetting};

use crate::jobs::backups::references::lookup;
use crate::records::access::Restrictions;
use crate::records::backups::Contents;
use crate::records::vms::pending::fields;
use crate::records::{Feature, Refused, State, VmRecord};
use crate::transitions::templates::config;
use crate::transitions::vms::{nic_settings, order};

/// The backup's settings, adapted as the request says. The caller replaces the disks' volumes.
pub(super) fn for_request(
    state: &State,
    contents: &Contents,
    renamed: &[(Name, NetworkId)],
    request: &VmRestore,
) -> Result<VmCreate, Refused> {
    check_request(state, request)?;
    let mut config = contents.config.clone();
    // A forged backup must not reach devices, volumes or other VMs of this cluster.
    config.host = None;
    config.resource_pool = None;
    config.passthrough.clear();
    config.folders.clear();
    config.start_after.clear();
    config.backing.cpus = None;
    for cdrom in &mut config.cdroms {
        cdrom.image.take_if(|it| state.image_ref(it).is_none());
    }
    if let Some(name) = &request.name {
        config.name = name.clone();
    }
    nic_settings::restored(state, &mut config, request.settings.nics.as_deref());
    if !request.in_place && !request.keep_identity {
        forget_identity(&mut config);
    }
    if !request.in_place && !request.keep_identity && state.has(Feature::SafeCopies) {
        config.autostart = false;
        let has_original = has_original(state, contents);
        let is_mapped = |network: &Ref| {
            (request.networks.keys()).any(|source| source.parse().as_ref() == Ok(network))
        };
        for nic in &mut config.nics {
            if has_original && !is_mapped(&nic.network) {
                nic.disconnected = Some(true);
            }
        }
    }
    if request.settings.nics.is_none() {
        map_networks(state, &mut config, renamed, request)?;
    }
    config::overridden(&config, &request.settings)
}

/// Whether the backup's VM still exists, perhaps restored under another ID. A copy would compete
/// with it for its host name and for the addresses that are set in the guest.
pub(super) fn has_original(state: &State, contents: &Contents) -> bool {
    super::identity::holders(state, contents)
        .any(|vm| vm.phase != VmPhase::Deleting && !state.is_trashed(vm.id.0))
}

/// Gives the NICs of a restore in place the security groups and anti-spoofing that they have now. A
/// NIC that has since been replaced gets those of the NIC at its position. The declared addresses
/// belong to the restored guest. `mapping` replaces only the groups that it names, on the NICs that
/// have them in `backup`.
pub(super) fn keep_security(
    state: &State,
    config: &mut VmCreate,
    vm: &VmRecord,
    backup: &Contents,
    mapping: &BTreeMap<String, Ref>,
) {
    let id = |group: &Ref| Some(state.security_groups().find(group)?.id);
    for (index, (nic, stored)) in config.nics.iter_mut().zip(&backup.config.nics).enumerate() {
        let own = vm.nics.iter().find(|it| Some(&it.mac) == nic.mac.as_ref());
        if let Some(now) = own.or(vm.nics.get(index)).map(|it| it.security.to_spec()) {
            let restored = nic.security.get_or_insert_default();
            (restored.anti_spoofing, restored.groups) = (now.anti_spoofing, now.groups);
            let sources = stored.security.iter().flat_map(|it| &it.groups);
            let pairs = Vec::from_iter(sources.filter_map(|source| match source {
                Ref::Name(name) => Some((source, lookup(mapping, name)?)),
                Ref::Id(_) => None,
            }));
            let is_same = |a: &Ref, b: &Ref| id(a).is_some() && id(a) == id(b);
            (restored.groups).retain(|group| !pairs.iter().any(|it| is_same(it.0, group)));
            for (_, target) in pairs {
                if !restored.groups.iter().any(|group| is_same(group, target)) {
                    restored.groups.push(target.clone());
                }
            }
        }
    }
}

fn check_request(state: &State, request: &VmRestore) -> Result<(), Refused> {
    const HARDWARE: &str = "memory vcpus cpu nested_virtualization boot nics cdroms";
    let settings = &request.settings;
    let omits_folders =
        state.has(Feature::CompleteBackups) && settings.folders.as_ref().is_some_and(Vec::is_empty);
    let is_hardware = |name: &String| {
        HARDWARE.split(' ').any(|it| it == name) || (name == "folders" && omits_folders)
    };
    let has_only_hardware = settings.revision.is_none() && fields(settings).keys().all(is_hardware);
    let problem = match (request.in_place, &request.name) {
        (true, Some(_)) | (false, None) => "specify either `name` or `in_place`",
        (true, None) if request.host.is_some() => "a restore in place cannot change the host",
        (true, None) if !has_only_hardware => {
            "a restore in place can override only memory, vCPUs, CPU model, nested virtualization, \
             boot, NICs and CD-ROMs"
        }
        (false, Some(_)) if request.undo.is_some() => "`undo` requires `in_place`",
        (false, Some(_)) if request.delete_replaced => "`delete_replaced` requires `in_place`",
        _ if request.instant && request.delete_replaced => {
            "an instant restore cannot delete the replaced volumes, because it ends before the \
             backup has been read"
        }
        _ if request.settings.nics.is_some() && !request.networks.is_empty() => {
            "specify either `networks` or `settings.nics`"
        }
        _ if request.host.is_none() && request.settings.passthrough.is_some() => {
            "PCI passthrough requires a specific host"
        }
        _ => return Ok(()),
    };
    Err(Refused::invalid(problem, "change the request"))
}

fn forget_identity(config: &mut VmCreate) {
    config.uuid = None;
    config.serial.clear();
    for nic in &mut config.nics {
        nic.mac = None;
        if let Some(security) = &mut nic.security {
            security.addresses.clear();
        }
    }
    if let Some(cloud_init) = &mut config.cloud_init {
        cloud_init.hostname = None;
        cloud_init.interfaces.clear();
    }
}

fn map_networks(
    state: &State,
    config: &mut VmCreate,
    renamed: &[(Name, NetworkId)],
    request: &VmRestore,
) -> Result<(), Refused> {
    let names = |source: &str, network: &Ref| source.parse().as_ref() == Ok(network);
    for source in request.networks.keys() {
        if !config.nics.iter().any(|nic| names(source, &nic.network)) {
            return Err(Refused::invalid(
                format!("the backup has no network `{}`", source.escape_debug()),
                "map one of the backup's `networks`",
            ));
        }
    }
    for nic in &mut config.nics {
        let mut mappings = request.networks.iter();
        let mapped = mappings.find(|(source, _)| names(source, &nic.network));
        let original = (renamed.iter())
            .find(|(name, _)| names(name.as_str(), &nic.network))
            .map(|(_, id)| Ref::Id(id.0))
            .filter(|network| state.network_ref(network).is_some());
        match mapped.map(|(_, network)| network.clone()).or(original) {
            Some(network) => nic.network = network,
            None if state.network_ref(&nic.network).is_some() => {}
            None => {
                return Err(Refused::invalid(
                    format!("the backup's network `{}` does not exist", nic.network),
                    "map the network to an existing one, or restore without NICs",
                ));
            }
        }
    }
    Ok(())
}

/// Refuses a missing security group with a hint at the mapping.
pub(super) fn check_groups(state: &State, config: &VmCreate) -> Result<(), Refused> {
    let settings = config.nics.iter().flat_map(|it| &it.security);
    let mut groups = settings.flat_map(|it| &it.groups);
    match groups.find(|it| state.security_groups().find(it).is_none()) {
        None => Ok(()),
        Some(group) => Err(Refused {
            hint: "create the group in the VM's project, or map it with `--map-group`".to_owned(),
            ..Refused::not_found("security group", group)
        }),
    }
}

/// Gives a new VM that replaces a lost one the resource pool, start dependencies and CPU pinning
/// that the caller may use and the request does not override. Returns the omissions.
pub(super) fn reconnect(
    state: &State,
    (vm, project, caller): (VmId, ProjectId, Restrictions),
    contents: &Contents,
    request: &VmRestore,
    config: &mut VmCreate,
) -> Vec<String> {
    let (mut omitted, own) = (Vec::new(), &request.settings);
    let Some(references) = &contents.references else {
        let text = "a backup from before 0.5.0 has no resource pool, start dependencies or pinning";
        return Vec::from_iter(request.keep_identity.then(|| text.to_owned()));
    };
    let mut is_restored = |what: &str, is_privileged: bool| {
        let cause = match (
            request.keep_identity,
            is_privileged && caller.no_host_resources,
        ) {
            (true, false) => return true,
            (true, true) => "that requires the `cluster_operate` action",
            (false, _) => "the VM gets a new identity",
        };
        omitted.push(format!("{what} omitted: {cause}"));
        false
    };
    let default = state.project_resource_pool(project).map(|it| it.id.0);
    let has_pool = references
        .resource_pool
        .iter()
        .any(|it| Some(it.id) != default)
        && own.resource_pool.is_none()
        && !own.clear.contains(&VmSetting::ResourcePool)
        && is_restored("the resource pool is", true);
    let has_order = !references.start_after.is_empty()
        && own.start_after.is_none()
        && is_restored("the start dependencies are", false);
    let cpus = references.cpus.as_ref().filter(|_| own.backing.is_none());
    if let Some(cpus) = cpus.filter(|_| is_restored("CPU pinning is", true)) {
        let requested = request.host.as_ref().and_then(|it| state.host_ref(it));
        let mut hosts =
            (state.compute_hosts()).filter(|it| requested.is_none_or(|own| own.id == it.id));
        match hosts.any(|it| u32::from(cpus.last()) < it.inventory.cpus) {
            true => config.backing.cpus = Some(cpus.clone()),
            false => omitted.push("CPU pinning is omitted: the host has fewer CPUs".to_owned()),
        }
    }
    if has_pool {
        config.resource_pool = references.find_resource_pool(state, project, &mut omitted);
    }
    if has_order {
        let allowed = |other| order::check(state, vm, &[other]).is_ok();
        config.start_after = references.find_start_after(state, project, &allowed, &mut omitted);
    }
    omitted
}
