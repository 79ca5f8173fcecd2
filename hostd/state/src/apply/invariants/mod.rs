//! What is always true, whatever was asked in whatever order. Checked after every command in tests.

mod encryption;
mod trash;

use std::collections::{BTreeMap, BTreeSet};

use api::ids::TaskId;
use api::images::{ImageFormat, ImageKind, ImagePhase};
use api::networks::NetworkPhase;
use api::pools::PoolPhase;
use api::tasks::TaskPhase;
use api::users::Role;
use api::vms::{VmIntent, VmPhase};
use api::volumes::{Cloning, VolumePhase};
use uuid::Uuid;

use crate::jobs::sites;
use crate::records::retries::REQUESTS_MAX;
use crate::records::usage::{self, Usage};
use crate::records::vms::changes::PlugDevice;
use crate::records::{self, Gather, Order, State, VmRecord, VolumeRecord};
use crate::rules::hosts::LOSSES_MAX;
use crate::rules::placement::HOST_RESERVE;
use crate::rules::{self, memory_tier, networks, projects};
use crate::transitions::tasks::{ENDED_MAX, RUNNING_MAX};
use crate::transitions::vms::{self, spec};
use crate::transitions::{everywhere, pools, resource_pools};

/// Everything that is wrong, as sentences; empty when all is well.
pub fn violations(state: &State) -> Vec<String> {
    let mut wrong = Wrong(Vec::new());
    derived(state, &mut wrong);
    bounds(state, &mut wrong);
    hosts(state, &mut wrong);
    users(state, &mut wrong);
    for vm in state.vms() {
        life(vm, &mut wrong);
        needs(state, vm, &mut wrong);
        order(state, vm, &mut wrong);
        let boots = vm.phase == VmPhase::Starting && vm.on_disk.is_none();
        wrong.unless(!boots || !state.is_shutting_down(), || {
            format!("vm `{}` starts during a cluster shutdown", vm.name)
        });
    }
    images(state, &mut wrong);
    volumes(state, &mut wrong);
    clones(state, &mut wrong);
    copies(state, &mut wrong);
    snapshots(state, &mut wrong);
    networks(state, &mut wrong);
    pools(state, &mut wrong);
    memory(state, &mut wrong);
    wrong.0.extend(resource_pools::violations(state));
    wrong.0.extend(pools::datastore::violations(state));
    wrong.0.extend(sites::runs::violations(state));
    wrong.0.extend(encryption::violations(state));
    trash::check(state, &mut wrong);
    tasks(state, &mut wrong);
    explanations(state, &mut wrong);
    let grants = state
        .grants()
        .map(|grant| state.grant_view(grant).map(drop));
    let checks = grants.chain([projects::check_references(state)]);
    (wrong.0).extend(checks.filter_map(|check| Some(check.err()?.message)));
    wrong.0
}

struct Wrong(Vec<String>);

impl Wrong {
    fn unless(&mut self, holds: bool, sentence: impl FnOnce() -> String) {
        if !holds {
            self.0.push(sentence());
        }
    }
}

fn derived(state: &State, wrong: &mut Wrong) {
    let agree = state.hosts.names_agree()
        && state.users.names_agree()
        && state.identity_providers.names_agree()
        && state.images.names_agree()
        && state.volumes.names_agree()
        && state.networks.names_agree()
        && state.pools.names_agree()
        && state.vms.names_agree();
    wrong.unless(agree, || "an index of names is stale".into());
    let mut fresh = state.clone();
    fresh.derive();
    wrong.unless(state.usage == Usage::of(state), || {
        "the usage index is stale".into()
    });
    wrong.unless(state.token_hashes == fresh.token_hashes, || {
        "the token index is stale".into()
    });
    wrong.unless(state.request_keys == fresh.request_keys, || {
        "the request index is stale".into()
    });
    let planned = state.vms().flat_map(|vm| {
        let nics = vm.snapshots.planned().into_iter().flat_map(|it| &it.nics);
        nics.filter(move |nic| vm.nics.iter().all(|it| it.mac != nic.mac))
    });
    let nics = state.vms().flat_map(|vm| &vm.nics).chain(planned).count();
    wrong.unless(state.usage.macs.len() == nics, || {
        "a MAC address is used twice".into()
    });
    let passed = state.vms().flat_map(|vm| {
        let devices = vm.passthrough.iter();
        devices.map(|device| (vm.host, device))
    });
    let passed: Vec<_> = passed.collect();
    let different: BTreeSet<_> = passed.iter().gather();
    wrong.unless(different.len() == passed.len(), || {
        "a PCI device has two VMs".into()
    });
}

/// What is said of an image's format holds together.
fn images(state: &State, wrong: &mut Wrong) {
    for image in state.images() {
        let mut holders = image.copies.keys().chain([&image.host]);
        wrong.unless(holders.all(|host| state.host(*host).is_some()), || {
            format!("image `{}` is on no host", image.name)
        });
        let twice = image.phase != ImagePhase::Deleting && image.copies.contains_key(&image.host);
        wrong.unless(!twice, || {
            format!("image `{}` is a copy of itself", image.name)
        });
        let packed = image.format != ImageFormat::Raw;
        wrong.unless(!packed || image.kind == ImageKind::Disk, || {
            format!("image `{}` has a format and is no disk", image.name)
        });
        wrong.unless(packed || image.virtual_bytes.is_none(), || {
            format!("image `{}` is raw and holds a disk inside", image.name)
        });
        let ova = image.kind == ImageKind::Ova;
        wrong.unless(ova || image.appliance.is_none(), || {
            format!("image `{}` holds a VM and is no OVA", image.name)
        });
        let said = image.appliance.is_some();
        wrong.unless(!ova || said || image.phase != ImagePhase::Ready, || {
            format!(
                "image `{}` is ready and its content is not known",
                image.name
            )
        });
        let known = image.virtual_bytes.is_some();
        wrong.unless(!packed || known || image.phase != ImagePhase::Ready, || {
            format!(
                "image `{}` is ready and its disk's size is not known",
                image.name
            )
        });
    }
}

fn bounds(state: &State, wrong: &mut Wrong) {
    wrong.unless(state.audit_index.is_bounded(), || {
        "too many audit records".into()
    });
    wrong.unless(state.requests.len() <= REQUESTS_MAX, || {
        "too many answered requests".into()
    });
    let most = RUNNING_MAX + ENDED_MAX + state.jobs.len();
    wrong.unless(state.tasks.len() <= most, || "too many tasks".into());
    let vms = state.vms().map(|r| r.revision);
    let volumes = state.volumes().map(|r| r.revision);
    let networks = state.networks().map(|r| r.revision);
    let images = state.images().map(|r| r.revision);
    let hosts = state.hosts().map(|r| r.revision);
    let mut all = vms
        .chain(volumes)
        .chain(networks)
        .chain(images)
        .chain(hosts);
    wrong.unless(all.all(|r| r <= state.revision), || {
        "a record is ahead of the state".into()
    });
}

fn hosts(state: &State, wrong: &mut Wrong) {
    for host in state.hosts() {
        wrong.unless(host.lost_at.len() <= LOSSES_MAX, || {
            format!("host `{}` was lost too often to be counted", host.name)
        });
        let is_idle = || {
            state.vms().all(|vm| vm.host != host.id)
                && state.volumes().all(|volume| volume.host != host.id)
                && state.images().all(|it| it.phase_on(host.id).is_none())
        };
        wrong.unless(!host.witness || is_idle(), || {
            format!("witness `{}` has a VM, volume or image", host.name)
        });
    }
}

fn users(state: &State, wrong: &mut Wrong) {
    let admin = state.users().any(|user| user.role == Role::Admin);
    wrong.unless(admin || state.users.is_empty(), || {
        "users, but no administrator".into()
    });
    for token in state.tokens() {
        let user = state.user(token.user);
        wrong.unless(user.is_some_and(|user| token.role <= user.role), || {
            format!("token {} has no user of its role", token.id)
        });
    }
    let api = state.tokens().map(|it| (it.id.0, it.parent, it.expires_at));
    let join = (state.join_tokens()).map(|it| (it.id.0, it.parent, it.expires_at));
    for (id, parent, expires_at) in api.chain(join) {
        let outlasts = |parent| {
            state
                .token(parent)
                .is_none_or(|it| it.expires_at < expires_at)
        };
        wrong.unless(!parent.is_some_and(outlasts), || {
            format!("token {id} outlasts its parent")
        });
    }
}

/// Phase, intent and what goes with them.
fn life(vm: &VmRecord, wrong: &mut Wrong) {
    let name = &vm.name;
    let stopping = vm.phase == VmPhase::Stopping;
    wrong.unless(stopping == vm.stop.is_some(), || {
        format!("vm `{name}`: stop mode")
    });
    wrong.unless(stopping || !vm.restart_after_stop, || {
        format!("vm `{name}`: restart")
    });
    let intent = match vm.phase {
        VmPhase::Starting | VmPhase::Running | VmPhase::Paused | VmPhase::Suspending => {
            VmIntent::Running
        }
        VmPhase::Stopping if vm.restart_after_stop => VmIntent::Running,
        VmPhase::Stopping
        | VmPhase::Stopped
        | VmPhase::Suspended
        | VmPhase::Failed
        | VmPhase::Deleting => VmIntent::Stopped,
    };
    wrong.unless(vm.intent == intent, || {
        format!("vm `{name}`: {:?} but {:?}", vm.intent, vm.phase)
    });
    wrong.unless(!vm.is_up() || vm.generation > 0, || {
        format!("vm `{name}`: no generation")
    });
    let process = matches!(
        vm.phase,
        VmPhase::Running | VmPhase::Paused | VmPhase::Stopping | VmPhase::Suspending
    );
    wrong.unless(process || vm.plugs.is_empty(), || {
        format!("vm `{name}`: nobody to plug for")
    });
    for plug in &vm.plugs {
        let has = match &plug.device {
            PlugDevice::Disk(volume) => vm.disks.iter().any(|disk| disk.volume == *volume),
            PlugDevice::Nic(mac) => vm.nics.iter().any(|nic| nic.mac == *mac),
            PlugDevice::Pci(address) => vm.passthrough.contains(address),
            PlugDevice::Memory { .. } => vm.memory_max.is_some(),
            PlugDevice::Vcpus { .. } => vm.vcpus_max.is_some(),
        };
        wrong.unless(has && vm.tasks.contains(&plug.task), || {
            format!("vm `{name}`: {plug:?}")
        });
    }
    wrong.unless(process || vm.memory_held.is_none(), || {
        format!("vm `{name}`: no process holds memory")
    });
    let (suspended, starting) = (VmPhase::Suspended, VmPhase::Starting);
    let may_go_on = vm.phase == suspended || vm.phase == starting || vm.phase == VmPhase::Stopping;
    wrong.unless(may_go_on || vm.on_disk.is_none(), || {
        format!("vm `{name}`: a state on disk that is {:?}", vm.phase)
    });
    wrong.unless(vm.phase != suspended || vm.on_disk.is_some(), || {
        format!("vm `{name}`: suspended without a state")
    });
    wrong.unless(vm.leaving.is_none() || vm.is_between_runs(), || {
        format!("vm `{name}`: leaves its host and is {:?}", vm.phase)
    });
    if let Some(active) = vm.migrations.active {
        let owner = match active.switched {
            true => (active.to, active.to_generation),
            false => (active.from, active.from_generation),
        };
        let is_owned = vm.is_up() != active.cold && owner == (vm.host, vm.generation);
        wrong.unless(is_owned && vm.tasks.contains(&active.task), || {
            format!("vm `{name}`: {active:?}")
        });
    }
    let failed = vm.phase == VmPhase::Failed;
    wrong.unless(!failed || vm.condition.is_some(), || {
        format!("vm `{name}`: failed, no reason")
    });
}

/// It starts after VMs that there are and that do not start after it. It waits only before it runs, and for somebody who may come.
fn order(state: &State, vm: &VmRecord, wrong: &mut Wrong) {
    let name = &vm.name;
    let others = &vm.start_after;
    wrong.unless(vms::order::check(state, vm.id, others).is_ok(), || {
        format!("vm `{name}`: starts after {others:?}")
    });
    let waits = vm.awaits_its_turn();
    let mut others = others.iter().filter_map(|other| state.vm(*other));
    wrong.unless(!waits || others.any(vms::order::may_come), || {
        format!("vm `{name}`: waits for nobody")
    });
    let fits = vm.is_up() && (!waits || vm.phase == VmPhase::Starting);
    wrong.unless(vm.turn.is_none() || fits, || {
        format!("vm `{name}`: {:?} in turn", vm.phase)
    });
}

/// What it refers to is there, on its host, and if it is up then ready.
fn needs(state: &State, vm: &VmRecord, wrong: &mut Wrong) {
    let name = &vm.name;
    wrong.unless(state.host(vm.host).is_some(), || {
        format!("vm `{name}`: no host")
    });
    for id in usage::images(vm) {
        let image = state.image(id);
        wrong.unless(
            image.is_some_and(|i| i.phase_on(vm.host).is_some() && i.phase != ImagePhase::Deleting),
            || format!("vm `{name}`: image {id}"),
        );
    }
    wrong.unless(spec::check_order(vm).is_ok(), || {
        format!("vm `{name}`: its boot order")
    });
    wrong.unless(rules::vms::spec::check_growth(state, vm).is_ok(), || {
        format!("vm `{name}`: more than it can have, or too many nodes")
    });
    wrong.unless(rules::vms::pci_slots::fits(state, vm), || {
        format!("vm `{name}`: more devices than slots")
    });
    for id in vm.volumes() {
        let volume = state.volume(id);
        let fits = |v: &VolumeRecord| {
            (v.host == vm.host || state.is_shared(v))
                && v.phase != VolumePhase::Deleting
                && !(vm.is_up() && v.phase == VolumePhase::Creating)
        };
        wrong.unless(volume.is_some_and(fits), || {
            format!("vm `{name}`: volume {id}")
        });
    }
    for folder in &vm.folders {
        let volume = state.volume(folder.volume);
        let fits = |v: &VolumeRecord| {
            v.host == vm.host && !v.kind.is_disk() && v.phase != VolumePhase::Deleting
        };
        wrong.unless(volume.is_some_and(fits), || {
            format!("vm `{name}`: folder {}", folder.tag)
        });
    }
    for nic in &vm.nics {
        let network = state.network(nic.network);
        wrong.unless(
            network.is_some_and(|n| n.phase != NetworkPhase::Deleting),
            || format!("vm `{name}`: network {}", nic.network),
        );
    }
}

/// One writer, or any number of readers.
fn volumes(state: &State, wrong: &mut Wrong) {
    for (volume, users) in &state.usage.volumes {
        let writes = |vm: &VmRecord| {
            let its = vm.disks.iter().filter(|disk| disk.volume == *volume);
            its.filter(|disk| !disk.read_only).count()
        };
        let vms = users.iter().filter_map(|vm| state.vm(*vm));
        let writers: usize = vms.map(writes).sum();
        let shared = users.len() > 1;
        wrong.unless(writers == 0 || (writers == 1 && !shared), || {
            format!("volume {volume} is written by one and used by another")
        });
    }
}

/// What a linked clone is nothing without is there, and stays.
fn clones(state: &State, wrong: &mut Wrong) {
    for volume in state.volumes() {
        let linked = volume.cloning == Cloning::Linked;
        wrong.unless(!linked || volume.part.is_none(), || {
            format!("volume `{}` is linked to a part of an image", volume.name)
        });
        let image = volume.linked_to().and_then(|image| state.image(image));
        let good = image.is_some_and(|image| {
            image.phase_on(volume.host).is_some()
                && image.kind == ImageKind::Disk
                && matches!(image.phase, ImagePhase::Ready | ImagePhase::Failed)
        });
        wrong.unless(!linked || good || volume.pool.is_some(), || {
            format!("volume `{}` is linked to no image", volume.name)
        });
    }
}

/// The source of a copy exists, within reach of the copy's host, until the copy is done.
fn copies(state: &State, wrong: &mut Wrong) {
    for copy in state.volumes() {
        let Some(original) = copy.original else {
            continue;
        };
        let beside = |it: &VolumeRecord| {
            let place = it.pool.is_some() || it.host == copy.host;
            let whole = it.phase == VolumePhase::Ready && it.size >= copy.size;
            place
                && whole
                && (!state.pool_properties(it.pool).has_chains()
                    || it.files.all().any(|file| file == original.file))
        };
        let there = state.volume(original.volume).is_some_and(beside);
        wrong.unless(there && copy.phase == VolumePhase::Creating, || {
            format!("volume `{}` is a copy of what is not there", copy.name)
        });
    }
}

/// Volumes are in pools that there are, and looked after by the host of the VM that writes to them.
fn pools(state: &State, wrong: &mut Wrong) {
    for vm in state.vms() {
        let moving = vm
            .moving_volume
            .and_then(|id| state.volume(id)?.moving.as_ref());
        wrong.unless(
            vm.moving_volume.is_none() || moving.is_some_and(|it| it.vm == Some(vm.id)),
            || {
                format!(
                    "vm `{}` waits for a volume move that does not exist",
                    vm.name
                )
            },
        );
        wrong.unless(
            state
                .home_pool(vm)
                .is_none_or(|pool| state.pool(pool).is_some()),
            || format!("vm `{}` has files in a pool that does not exist", vm.name),
        );
    }
    for pool in state.pools() {
        let judged = records::pools::phase(everywhere::judged(state, &pool.missing).0);
        let deleting = pool.phase == PoolPhase::Deleting;
        wrong.unless(deleting || pool.phase == judged, || {
            format!(
                "pool `{}` is {:?}, and {judged:?} by its hosts",
                pool.name, pool.phase
            )
        });
        let mut missing = pool.missing.keys();
        wrong.unless(missing.all(|host| state.host(*host).is_some()), || {
            format!("pool `{}` is missing on no host", pool.name)
        });
        wrong.unless(pool.founded || pool.phase != PoolPhase::Ready, || {
            format!("pool `{}` is ready and nobody has had it", pool.name)
        });
    }
    for volume in state.volumes() {
        let name = &volume.name;
        wrong.unless(state.host(volume.host).is_some(), || {
            format!("volume `{name}` is looked after by nobody")
        });
        let Some(pool) = volume.pool else { continue };
        let pool = state.pool(pool);
        wrong.unless(
            pool.is_some_and(|pool| pool.phase != PoolPhase::Deleting),
            || format!("volume `{name}` is in no pool"),
        );
    }
    for vm in state.vms().filter(|vm| vm.is_up()) {
        for disk in vm.disks.iter().filter(|disk| !disk.read_only) {
            let volume = state.volume(disk.volume);
            wrong.unless(volume.is_some_and(|v| v.host == vm.host), || {
                format!("vm `{}` writes to a volume of another host", vm.name)
            });
        }
    }
}

/// Each file of a volume is written to, or belongs to one snapshot of the volume's VM.
fn snapshots(state: &State, wrong: &mut Wrong) {
    let mut owned: BTreeMap<Uuid, Vec<u32>> = BTreeMap::new();
    for vm in state.vms() {
        for disk in vm.snapshots.taken.iter().flat_map(|it| &it.disks) {
            owned.entry(disk.volume.0).or_default().push(disk.file);
        }
        let work = vm.snapshots.work.as_ref();
        wrong.unless(work.is_none_or(|it| vm.tasks.contains(&it.task)), || {
            format!("vm `{}`: nobody waits for its snapshot", vm.name)
        });
        wrong.unless(vms::snapshots::keep_disks(state, vm).is_ok(), || {
            format!("vm `{}`: a snapshot has a disk that is not its", vm.name)
        });
    }
    for volume in state.volumes() {
        let fault = volume.files.fault();
        wrong.unless(fault.is_none(), || {
            format!("volume `{}`: {fault:?}", volume.name)
        });
        let mut owned = owned.remove(&volume.id.0).unwrap_or_default();
        if !state.pool_properties(volume.pool).has_chains() {
            owned.clear();
        }
        owned.push(volume.files.head());
        owned.extend(volume.files.inherited());
        owned.order();
        let mut all: Vec<u32> = volume.files.all().collect();
        all.order();
        wrong.unless(owned == all, || {
            format!("volume `{}`: {all:?}, and needed {owned:?}", volume.name)
        });
    }
    wrong.unless(owned.is_empty(), || "a snapshot of no volume".into());
}

fn networks(state: &State, wrong: &mut Wrong) {
    for network in state.networks() {
        let judged = networks::phase(everywhere::judged(state, &network.missing).0);
        let deleting = network.phase == NetworkPhase::Deleting;
        wrong.unless(deleting || network.phase == judged, || {
            format!(
                "network `{}` is {:?}, and {judged:?} by its hosts",
                network.name, network.phase
            )
        });
        wrong.unless(
            network
                .missing
                .keys()
                .all(|host| state.host(*host).is_some()),
            || format!("network `{}` is missing on no host", network.name),
        );
    }
    let subnets: Vec<_> = state.networks().filter_map(|n| n.subnet()).collect();
    for (at, one) in subnets.iter().enumerate() {
        let mut others = subnets.iter().skip(at + 1);
        wrong.unless(!others.any(|other| other.overlaps(*one)), || {
            "subnets overlap".into()
        });
    }
}

/// Memory that was promised when the inventory was what it is now is never more than there is.
fn memory(state: &State, wrong: &mut Wrong) {
    for host in state.hosts() {
        // A tier can fail, so only the guarantees always fit.
        let promised = match memory_tier::view(state, host) {
            Some(tier) => tier.guaranteed,
            None => state.memory_promised(host),
        };
        let most = host.inventory.memory.0.saturating_sub(HOST_RESERVE.0);
        wrong.unless(promised.0 <= most, || {
            format!("host `{}` has promised {promised} of {most} MiB", host.name)
        });
    }
}

/// Whatever is not well carries a code, the cause and what helps; so does a task that has failed.
fn explanations(state: &State, wrong: &mut Wrong) {
    let vms = state.vms().map(|vm| {
        let failed = vm.phase == VmPhase::Failed;
        ("vm", &vm.name, failed, state.vm_condition(vm))
    });
    let volumes = state.volumes().map(|volume| {
        let failed = volume.phase == VolumePhase::Failed;
        ("volume", &volume.name, failed, volume.condition.clone())
    });
    let images = state.images().map(|image| {
        let failed = image.phase == ImagePhase::Failed;
        ("image", &image.name, failed, image.condition.clone())
    });
    let networks = state.networks().map(|network| {
        let failed = network.phase == NetworkPhase::Failed;
        ("network", &network.name, failed, network.condition.clone())
    });
    let pools = state.pools().map(|pool| {
        let failed = pool.phase == PoolPhase::Failed;
        ("pool", &pool.name, failed, pool.condition.clone())
    });
    let hosts = state.hosts().map(|host| {
        // One that was let in is on its way, and silent if it does not come.
        let silent = host.silent_since.is_some();
        let condition = state.host_view(host).condition;
        ("host", &host.name, silent, condition)
    });
    let things = vms.chain(volumes).chain(images).chain(networks);
    for (noun, name, failed, condition) in things.chain(pools).chain(hosts) {
        wrong.unless(!failed || condition.is_some(), || {
            format!("{noun} `{name}` is unhealthy without a condition")
        });
        if let Some(told) = condition {
            let said = [told.code.as_str(), &told.cause, &told.next];
            wrong.unless(said.iter().all(|text| !text.is_empty()), || {
                format!("{noun} `{name}`: {told:?}")
            });
        }
    }
    for task in state.tasks() {
        if let TaskPhase::Failed { error } = &task.phase {
            let said = !error.message.is_empty() && !error.hint.is_empty();
            wrong.unless(said, || format!("task {}: {error:?}", task.id));
        }
    }
}

/// A running task is owned by exactly one object, an ended one by none.
fn tasks(state: &State, wrong: &mut Wrong) {
    let mut owners: BTreeMap<TaskId, Uuid> = BTreeMap::new();
    let mut twice = false;
    let mut own = |task: TaskId, object: Uuid| twice |= owners.insert(task, object).is_some();
    for vm in state.vms() {
        vm.tasks.iter().for_each(|task| own(*task, vm.id.0));
    }
    for volume in state.volumes() {
        volume.task.iter().for_each(|task| own(*task, volume.id.0));
    }
    for image in state.images() {
        image.task.iter().for_each(|task| own(*task, image.id.0));
    }
    for template in state.templates() {
        if let Some(capture) = &template.capture {
            own(capture.task, template.id.0);
        }
    }
    for (id, job) in &state.jobs {
        own(*id, state.task(*id).map_or(Uuid::nil(), |it| it.object));
        let running = state
            .tasks()
            .filter(|it| it.parent == Some(*id) && it.ended_at.is_none());
        wrong.unless(running.map(|it| &it.id).eq(&job.children.running), || {
            format!("job {id}: wrong children")
        });
    }
    for job in state.backup_jobs() {
        own(job.task, job.subject().1);
    }
    for (task, volume) in state.attachment_tasks() {
        own(task, volume.0);
    }
    for pool in state.pools() {
        pool.tasks().iter().for_each(|task| own(*task, pool.id.0));
    }
    for network in state.networks() {
        network
            .task
            .iter()
            .for_each(|task| own(*task, network.id.0));
    }
    wrong.unless(!twice, || "a task has two owners".into());
    for task in state.tasks() {
        let running = task.phase == TaskPhase::Running;
        let owner = owners.remove(&task.id);
        let expected = running.then_some(task.object);
        wrong.unless(owner == expected, || {
            format!("task {} ({:?}) is owned by {owner:?}", task.id, task.phase)
        });
        wrong.unless(running == task.ended_at.is_none(), || {
            format!("task {}: end", task.id)
        });
    }
    wrong.unless(owners.is_empty(), || {
        "an object waits for a task that is not there".into()
    });
}
