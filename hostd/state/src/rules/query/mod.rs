//! The API's views of the records: what lists and detail pages show.

pub(crate) mod reachability;

use api::FaultCode;
use api::condition::Condition;
use api::hosts::{Host, HostPhase};
use api::images::Image;
use api::joining::JoinToken;
use api::networks::Network;
use api::pools::Pool;
use api::system::VmCount;
use api::units::Mib;
use api::users::{Token, User};
use api::vms::{Disk, DiskBus, Vm, VmPhase};
use api::volumes::Volume;

use crate::records::hosts::{Applicant, Creator, JoinTokenRecord};
use crate::records::images::ImageCopy;
use crate::records::space::Storage;
use crate::records::users::{TokenRecord, UserRecord};
use crate::records::{
    HostRecord, ImageRecord, NetworkRecord, PoolRecord, Problem, State, VmRecord, VolumeRecord,
};
use crate::rules::vms::dropped_frames;
use crate::rules::{can, hosts, memory_tier, sites};

impl State {
    /// A VM as the API shows it; `nics[].address` is for the caller to fill in.
    pub fn vm_view(&self, vm: &VmRecord) -> Vm {
        Vm {
            can: can::all(self, vm),
            pci_devices: self.pci_devices(vm),
            ..self.vm_view_brief(vm)
        }
    }

    /// [`Self::vm_view`] without its two most expensive fields, `can` and `pci_devices`.
    pub fn vm_view_brief(&self, vm: &VmRecord) -> Vm {
        let mut warnings = vm.hardware_warnings(self);
        warnings.extend(vm.identity_warnings());
        let pending = self.pending_view(vm);
        warnings.extend(pending.failures);
        let view = api::vm_table!(Vm {
            id: vm.id,
            name: vm.name.clone(),
            project: self.vms.project(vm.id.0),
            memory: vm.memory,
            vcpus: vm.vcpus,
            machine: vm.machine.clone(),
            next_machine: vm.next_machine.map(|it| it.as_str().to_owned()),
            pending: pending.settings,
            pending_changes: pending.changes,
            warnings,
            boot: vm.boot.clone(),
            disks: vm.disks.clone(),
            nics: vm.nics.clone(),
            on_crash: vm.on_crash,
            autostart: vm.autostart,
            display: vm.display,
            graphics: vm.graphics,
            host: vm.host,
            intent: vm.intent,
            phase: vm.phase,
            host_unreachable: self.unreachable_since(vm).is_some(),
            replica_role: self.replica(vm.id).map(|it| it.role),
            needs_source: self.needs_import_source(vm.id),
            generation: vm.generation,
            last_exit: vm.last_exit.clone(),
            condition: (self.unreachable_condition(vm))
                .or_else(|| self.vm_condition(vm))
                .or_else(|| vm.frozen_condition())
                .or_else(|| vm.tools_condition())
                .or_else(|| dropped_frames::condition(self, vm))
                .map(|it| self.with_trash_note(vm.id.0, it)),
            remedy: None,
            can: Vec::new(),
            migration_task: vm.migrations.active.map(|active| active.task),
            created_at: vm.created_at,
            revision: vm.revision,
            uuid: vm.uuid(),
            cdroms: vm.cdroms.clone(),
            cpu: vm.cpu,
            os: vm.os,
            on_panic: vm.on_panic,
            memory_max: vm.memory_max,
            vcpus_max: vm.vcpus_max,
            numa_nodes: vm.numa_nodes.or(vm.mirrored),
            home_nodes: vm.home_nodes().to_vec(),
            default_queues: vm.default_queues,
            watchdog: vm.watchdog,
            tpm: vm.tpm,
            snapshots: vm.snapshots.view(),
            on_hang: vm.on_hang,
            on_host_loss: vm.on_host_loss,
            restart_priority: vm.restart_priority,
            start_after: vm.start_after.clone(),
            affinity: vm.affinity.clone(),
            backing: vm.backing.clone(),
            resource_pool: vm.resource_pool,
            passthrough: vm.passthrough.clone(),
            pci_devices: Vec::new(),
            folders: vm.folders.clone(),
            cloud_init: vm.cloud_init_status(),
            windows: vm.windows_status(),
            has_ovf_environment: vm.ovf_environment.is_some(),
            guestinfo_keys: vm.tools.guestinfo.keys().cloned().collect(),
            guestinfo_erased: (vm.tools.guestinfo.iter())
                .filter(|(_, value)| value.0.is_empty())
                .map(|(key, _)| key.clone())
                .collect(),
            template: vm.template,
            misplaced: self.misplaced(vm),
            open_to: self.open_to(vm),
            leased: vm.leased,
            unprotected: self.unprotected(vm),
            storage: self.vm_storage(vm),
            failover: vm.failover.clone(),
            ..vm
        });
        Vm {
            usb_tablet: vm.has_usb_tablet().then_some(true).or(vm.usb_tablet),
            remedy: view.condition.as_ref().and_then(Problem::remedy),
            ..view
        }
    }

    /// How many VMs there are.
    pub fn vms_counted(&self) -> VmCount {
        let mut count = VmCount::default();
        for vm in self.live_vms() {
            count.all += 1;
            match self.unreachable_since(vm) {
                Some(_) => count.unknown += 1,
                None => count.running += u32::from(vm.phase == VmPhase::Running),
            }
        }
        count
    }

    /// What another guest of its host may learn its memory by.
    fn open_to(&self, vm: &VmRecord) -> Vec<String> {
        let weaknesses = self.host(vm.host).map(|host| host.weaknesses.iter());
        let open = weaknesses.into_iter().flatten().filter(|it| it.open);
        open.map(|weakness| weakness.name.clone()).collect()
    }

    pub(crate) fn vm_condition(&self, vm: &VmRecord) -> Option<Condition> {
        let told = sites::start_condition(self, vm).or_else(|| vm.condition.clone());
        let told = told.or_else(|| vm.leaves());
        let told = told.or_else(|| self.fence_condition(vm));
        let told = told.or_else(|| vm.out_of_turn());
        told.or_else(|| self.storage_trouble(vm))
            .or_else(|| self.files_left_behind(vm))
            .or_else(|| sites::limit_condition(self, vm))
    }

    /// A volume as the API shows it.
    pub fn volume_view(&self, volume: &VolumeRecord) -> Volume {
        let is_kept = self.deleted_user(volume.id).is_some();
        let retained_by = self
            .retainer(volume.id)
            .map(|it| it.id)
            .filter(|_| !is_kept);
        let users = self.usage.volumes.get(&volume.id).filter(|_| !is_kept);
        let is_sata = |disk: &Disk| disk.volume == volume.id && disk.bus == DiskBus::Sata;
        let vms = users.into_iter().flatten().filter_map(|id| self.vm(*id));
        let mut booted = vms.filter(|vm| vm.is_up() || vm.on_disk.is_some());
        Volume {
            id: volume.id,
            name: volume.name.clone(),
            project: self.volumes.project(volume.id.0),
            host: volume.host,
            pool: volume.pool,
            size: volume.size,
            used_bytes: self.used_bytes(volume.id),
            growing_to: volume.growing_to,
            resize_needs_restart: booted.any(|vm| vm.disks.iter().any(is_sata)),
            move_task: volume.task.filter(|_| volume.moving.is_some()),
            from_image: volume.from_image,
            phase: volume.phase,
            created_for: volume.created_for,
            attached_to: users
                .and_then(|vms| vms.first().copied().filter(|_| retained_by.is_none())),
            retained_by,
            condition: (volume.condition.clone())
                .or_else(|| self.creation_key_condition(volume))
                .or_else(|| volume.on_demand.as_ref()?.problem.clone())
                .or_else(|| self.move_awaits_key(volume))
                .map(|it| self.with_trash_note(volume.id.0, it)),
            copy: volume.copy_view(),
            created_at: volume.created_at,
            revision: volume.revision,
            // Terraform replaces a volume whose `clone` changes.
            cloning: match volume.flattened {
                true => api::volumes::Cloning::Linked,
                false => volume.cloning,
            },
            flattened: volume.flattened,
            encrypted: self.is_encrypted(volume.id),
            stored_as: Some(self.stored_id(volume.id)).filter(|id| *id != volume.id),
            kind: volume.kind,
        }
    }

    /// A shared pool as the API shows it.
    pub fn pool_view(&self, pool: &PoolRecord) -> Pool {
        let volumes = self
            .live_volumes()
            .filter(|volume| volume.pool == Some(pool.id));
        let separate = self.live_vms().filter(|vm| {
            let first = vm.disks.first().and_then(|disk| self.volume(disk.volume));
            self.home_pool(vm) == Some(pool.id) && first.and_then(|it| it.pool) != Some(pool.id)
        });
        Pool {
            id: pool.id,
            name: pool.name.clone(),
            kind: pool.kind.redacted(),
            unsupported: pool.kind.unsupported().to_vec(),
            status: self.pool_status(pool),
            paths: self.pool_paths(pool),
            unreachable_hosts: self.unreachable_hosts(pool),
            replication: self.replication_view(pool),
            datastore: pool.datastore.as_ref().map(|it| it.view()),
            evacuation: pool.evacuation.as_ref().map(|it| it.status.clone()),
            phase: pool.phase,
            volumes: u32::try_from(volumes.count()).unwrap_or(u32::MAX),
            trash_bytes: self.trash_bytes_in(Storage::Pool(pool.id)),
            separate_vm_states: u32::try_from(separate.count()).unwrap_or(u32::MAX),
            condition: pool.condition.clone(),
            former_id: pool.former_id.filter(|_| pool.condition.is_some()),
            created_at: pool.created_at,
            revision: pool.revision,
            limits: pool.limits,
            encryption_required: self.encryption.required_pools.contains(&pool.id),
            lock_revocation: pool.nfs_locks.as_ref().map(|it| it.status.clone()),
        }
    }

    /// A network as the API shows it.
    pub fn network_view(&self, network: &NetworkRecord) -> Network {
        let nics = self.usage.networks.get(&network.id);
        Network {
            id: network.id,
            name: network.name.clone(),
            project: self.networks.project(network.id.0),
            shared: self.networks.is_shared(network.id.0),
            kind: network.kind.clone(),
            options: network.options.clone(),
            phase: network.phase,
            nics: nics.map_or(0, |vms| vms.values().sum()),
            condition: network.condition.clone(),
            created_at: network.created_at,
            revision: network.revision,
        }
    }

    /// An image as the API shows it.
    pub fn image_view(&self, image: &ImageRecord) -> Image {
        Image {
            id: image.id,
            name: image.name.clone(),
            project: self.images.project(image.id.0),
            shared: self.images.is_shared(image.id.0),
            kind: image.kind,
            format: image.format,
            host: image.host,
            source_url: image.source_url.clone(),
            copies: {
                let copies = image.copies.iter();
                let others = copies.filter(|(host, _)| **host != image.host);
                let ready = others.filter(|(_, copy)| **copy == ImageCopy::Ready);
                ready.map(|(host, _)| *host).collect()
            },
            size_bytes: image.size_bytes,
            virtual_bytes: image.virtual_bytes,
            sha256: image.sha256.clone(),
            phase: image.phase,
            condition: image.condition.clone(),
            created_at: image.created_at,
            revision: image.revision,
            appliance: image
                .appliance
                .clone()
                .map(api::appliances::Appliance::redacted),
        }
    }

    /// A host as the API shows it; `voting` is for the caller to fill in.
    pub fn host_view(&self, host: &HostRecord) -> Host {
        let condition = host.silent_since.map(|since| Condition {
            code: FaultCode::HostSilent,
            cause: format!("host `{}` is unreachable from the other hosts", host.name),
            since,
            next: "check the host's power, network and console; its VMs may still be running"
                .to_owned(),
            reason: None,
        });
        let condition = hosts::suspension_condition(self, host)
            .or(condition)
            .or_else(|| hosts::flapping_condition(host));
        Host {
            id: host.id,
            name: host.name.clone(),
            phase: match (&host.silent_since, &host.claim) {
                (Some(_), _) => HostPhase::Silent,
                (None, Some(_)) => HostPhase::Joining,
                (None, None) => HostPhase::Up,
            },
            version: host.version.clone(),
            inventory: host.inventory.clone(),
            numa: host.numa.clone(),
            numa_memory_promised: self.numa_memory_promised(host),
            weaknesses: host.weaknesses.clone(),
            vmware_tools: host.supports_tools(),
            pci: host.pci.clone(),
            fingerprint: match &self.authority {
                Some(renewed) => renewed.fingerprint.clone(),
                None => host.fingerprint.clone(),
            },
            memory_promised: self.memory_promised(host),
            memory_tier: memory_tier::view(self, host),
            condition,
            maintenance: hosts::maintenance_view(self, host),
            zone: host.zone.clone(),
            voting: None,
            witness: host.witness,
            revision: host.revision,
            code: None,
        }
    }

    /// A host that waits for approval, as the API shows it.
    pub fn applicant_view(&self, applicant: &Applicant) -> Host {
        Host {
            id: applicant.id,
            name: applicant.name.clone(),
            phase: HostPhase::Pending,
            version: applicant.version.clone(),
            inventory: applicant.inventory.clone(),
            numa: Vec::new(),
            numa_memory_promised: Vec::new(),
            weaknesses: Vec::new(),
            vmware_tools: false,
            pci: Vec::new(),
            fingerprint: applicant.fingerprint.clone(),
            memory_promised: Mib(0),
            condition: Some(Condition {
                code: FaultCode::HostPending,
                cause: format!(
                    "host `{}` at {} has requested to join",
                    applicant.name,
                    applicant.peer.address.ip()
                ),
                since: applicant.at,
                next: "approve the host with the code that its console shows, or remove it"
                    .to_owned(),
                reason: None,
            }),
            maintenance: None,
            zone: None,
            memory_tier: None,
            voting: None,
            witness: false,
            revision: applicant.revision,
            code: None,
        }
    }

    /// A join token as the API shows it, without its hash.
    pub fn join_token_view(&self, token: &JoinTokenRecord) -> JoinToken {
        JoinToken {
            id: token.id,
            created_by: token.creator.and_then(|creator| match creator {
                Creator::Console => Some("console".to_owned()),
                Creator::User(id) => Some(self.user(id)?.name.to_string()),
            }),
            user: token.user(),
            parent: token.parent,
            witness: token.witness,
            uses_left: token.uses_left,
            created_at: token.created_at,
            expires_at: token.expires_at,
        }
    }

    /// Guest memory promised to the VMs that are up on a host.
    pub fn memory_promised(&self, host: &HostRecord) -> Mib {
        let promised = self.usage.promised.get(&host.id);
        promised.map_or(Mib(0), |p| p.memory)
    }

    /// A user as the API shows it, without its password hash.
    pub fn user_view(&self, user: &UserRecord) -> User {
        User {
            id: user.id,
            name: user.name.clone(),
            role: user.role,
            permissions: user.permissions.clone(),
            external: user.external.clone(),
            totp: user.active_totp().is_some(),
            created_at: user.created_at,
            revision: user.revision,
        }
    }

    /// A token as the API shows it, without its hash.
    pub fn token_view(&self, token: &TokenRecord) -> Token {
        Token {
            id: token.id,
            kind: token.kind,
            name: token.name.clone(),
            user: token.user,
            created_by: self.user(token.user).map(|user| user.name.to_string()),
            parent: token.parent,
            renewable: token.renewable,
            rotated_at: token.rotation.as_ref().map(|rotation| rotation.at),
            current: false,
            role: token.role,
            created_at: token.created_at,
            expires_at: token.expires_at,
            revision: token.revision,
        }
    }
}
