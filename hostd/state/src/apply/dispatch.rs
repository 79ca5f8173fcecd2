//! Passes each command to the module of its subject.

use crate::apply::command::storage;
use crate::apply::{Command, level, replication};
use crate::jobs::{
    backups, cluster_update, confirmation, host_boot, imports, removals, shutdown, sites, tasks,
    verification,
};
use crate::records::hosts::{Applicant, JoinTokenRecord};
use crate::records::pools::PendingRemoval;
use crate::records::users::TokenRecord;
use crate::records::{Outcome, Refused};
use crate::transitions::vms::apply::pending::superseding;
use crate::transitions::{
    Step, access, edits, encryption, history, hosts, identity, image_transfers, images, intents,
    joining, maintenance, memory_tier, moves, networks, pools, projects, resource_pools, sdn,
    settings, templates, tokens, totp, users, vms, volumes,
};

impl Step<'_> {
    pub(crate) fn carry_out(&mut self, command: &Command) -> Result<Outcome, Refused> {
        replication::check(self.state, command)?;
        super::destruction::check(self, command)?;
        match command {
            Command::AuditNote => Ok(Outcome::default()),
            Command::Verification { change } => verification::apply(self, change),
            Command::Schedule { change } => crate::jobs::schedules::apply(self, change),
            Command::TaskCancel { task } => tasks::cancel(self, *task),
            Command::HostImagesHandOver { host } => joining::hand_over_images(self, *host),
            Command::TaskWaits { task, why } => {
                self.task_waits(*task, why.as_ref());
                Ok(Outcome::default())
            }
            Command::Edit { change } => crate::jobs::trash::reverts::edit(self, change),

            Command::HostRegister {
                host,
                name,
                version,
                inventory,
                fingerprint,
            } => hosts::register(self, *host, name, version, inventory, fingerprint),
            Command::HostBooted { host, boot_id } => host_boot::booted(self, *host, boot_id),
            Command::HostReachable { host, peer } => hosts::reachable(self, *host, peer),
            Command::HostNuma { host, nodes } => hosts::divided(self, *host, nodes),
            Command::HostCpu { host, cpu } => hosts::cpu_reported(self, *host, cpu),
            Command::HostWeaknesses { host, weaknesses } => hosts::weak(self, *host, weaknesses),
            Command::HostPci { host, devices } => hosts::pci_reported(self, *host, devices),
            Command::HostJoin {
                host,
                name,
                version,
                inventory,
                fingerprint,
                peer,
                claim,
                token,
            } => {
                let asks = Applicant {
                    id: *host,
                    name: name.clone(),
                    version: version.clone(),
                    inventory: inventory.clone(),
                    fingerprint: fingerprint.clone(),
                    peer: peer.clone(),
                    claim: claim.clone(),
                    at: self.at,
                    revision: 0,
                };
                joining::join(self, asks, token.as_ref())
            }
            Command::HostApprove { host } => joining::approve(self, *host),
            Command::HostRemove { host, force } => joining::remove(self, *host, *force),
            Command::JoinTokenCreate {
                token,
                hash,
                uses,
                expires_at,
            } => {
                let token = JoinTokenRecord::new(*token, hash, *uses, self.at, *expires_at);
                joining::token_create(self, token)
            }
            Command::JoinTokenRevoke { token } => joining::token_revoke(self, *token),
            Command::HostSilent { host } => hosts::heard(self, *host, false),
            Command::HostHeard { host } => hosts::heard(self, *host, true),
            Command::HostRename { host, name } => hosts::rename(self, *host, name),
            Command::HostMemoryTier { host, change } => memory_tier::apply(self, *host, change),
            Command::HostZoneSet { host, zone } => hosts::zone_set(self, *host, zone.as_ref()),
            Command::HostMaintenance { host, on } => maintenance::set(self, *host, *on),
            Command::HostLost { host, term } => vms::lost::host_lost(self, *host, *term),
            Command::FailoverSuspension { change } => hosts::suspensions::apply(self, change),
            Command::Shutdown { change } => shutdown::apply(self, change),
            Command::Ups { change } => shutdown::ups::apply(self, change),
            Command::ClusterUpdate { change } => cluster_update::apply(self, change),
            Command::ReserveSet { hosts } => settings::set_reserve(self, *hosts),
            Command::WebSet { setting } => settings::set_web(self, setting),
            Command::AlertsObserved { changes } => Ok(history::alerts::observed(self, changes)),
            Command::AlertPolicy { change } => crate::transitions::alerts::apply(self, change),
            Command::SyslogSet { settings } => Ok(settings::set_syslog(self, settings.as_ref())),
            Command::SyslogAuditSent { through } => Ok(settings::syslog_sent(self, *through)),
            Command::ResourcePool { change } => resource_pools::apply(self, change),
            Command::BalancingSet { mode } => settings::set_balancing(self, *mode),
            Command::PlacementSet { placement } => settings::set_placement(self, *placement),
            Command::ClusterNameSet { name } => Ok(settings::set_name(self, name.clone())),
            Command::AddressSet { address } => settings::set_address(self, *address),
            Command::RestoreConfirm => Ok(confirmation::confirm(self)),
            Command::AuthorityRenew { renewed } => Ok(settings::rotate_authority(self, renewed)),
            Command::LevelRaise { level } => level::raise(self, *level),

            Command::Setup {
                user,
                name,
                password_hash,
            } => users::setup(self, *user, name, password_hash),
            Command::UserCreate {
                user,
                name,
                role,
                password_hash,
            } => users::user_create(self, *user, name, *role, password_hash),
            Command::UserUpdate { user, update } => users::user_update(self, *user, update),
            Command::UserPasswordSet {
                user,
                password_hash,
                own_token,
            } => users::password_set(self, *user, password_hash, *own_token),
            Command::UserTotp { user, change } => totp::apply(self, *user, change),
            Command::IdentityProvider { provider, change } => {
                identity::apply(self, *provider, change)
            }
            Command::UserDelete { user } => users::user_delete(self, *user),
            Command::TokenCreate {
                token,
                kind,
                name,
                user,
                role,
                hash,
                expires_at,
            } => {
                let token = TokenRecord {
                    id: *token,
                    kind: *kind,
                    name: name.clone(),
                    user: *user,
                    role: *role,
                    hash: hash.clone(),
                    created_at: self.at,
                    expires_at: *expires_at,
                    parent: None,
                    renewable: false,
                    rotation: None,
                    revision: self.state.settings_revision(),
                };
                users::token_create(self, token)
            }
            Command::Token { token, change } => tokens::apply(self, *token, change),
            Command::TokenRevoke { token } => users::token_revoke(self, *token),
            Command::Access { change } => access::apply(self, change),
            Command::Project {
                change: projects::ProjectChange::Delete { id },
            } => removals::delete_project(self, *id),
            Command::Project { change } => projects::apply(self, change),

            Command::ImageCreate {
                image,
                task,
                host,
                spec,
            } => images::create(self, *image, *task, *host, spec),
            Command::ImagePull {
                image,
                task,
                host,
                spec,
                source_url,
            } => image_transfers::pull(self, (*image, *task), *host, spec, source_url),
            Command::ImageDownloaded {
                image,
                size_bytes,
                sha256,
            } => image_transfers::downloaded(self, *image, *size_bytes, sha256),
            Command::ImageUploadInterrupted { image, fault } => {
                image_transfers::interrupted(self, *image, fault)
            }
            Command::ImageObserved {
                image,
                report,
                virtual_bytes,
            } => images::observed(self, *image, report, *virtual_bytes),
            Command::ImageCopied {
                image,
                host,
                report,
            } => images::copied(self, *image, *host, report),
            Command::ImageExamined { image, appliance } => {
                images::examined(self, *image, appliance)
            }
            Command::ImageDelete { image, task } => images::delete(self, *image, *task),
            Command::ImageRemoved { image, host } => images::removed(self, *image, *host),

            Command::VolumeCreate {
                volume,
                task,
                host,
                spec,
            } => volumes::create(self, *volume, *task, *host, spec),
            Command::VolumeObserved { volume, report } => {
                let record = volumes::get(self, *volume)?;
                match backups::restore::volume_observed(self, &record, report) {
                    true => Ok(Outcome::object(volume.0)),
                    false => volumes::observed(self, *volume, report),
                }
            }
            Command::VolumeSeen {
                volume,
                overlays,
                size,
                hold,
            } => volumes::seen(self, *volume, overlays, *size, hold.as_ref()),
            Command::VolumeGrow {
                volume,
                task,
                update,
            } => edits::volume(self, *volume, *task, update),
            Command::VolumeMove { volume, task, spec } => moves::begin(self, *volume, *task, spec),
            Command::VolumeMoveCancel { volume } => moves::cancel(self, *volume),
            Command::VolumeMoveObserved {
                volume,
                task,
                report,
            } => moves::observed(self, *volume, *task, report),
            Command::VolumeGrown {
                volume,
                size,
                fault,
            } => volumes::grown(self, *volume, *size, fault.as_ref()),
            Command::VolumeDelete { volume, task } => volumes::delete(self, *volume, *task),
            Command::VolumeRemoved { volume } => volumes::removed(self, *volume),
            Command::ObsoleteRemoved { removed } => Ok(intents::removed(self, removed)),

            Command::Storage { change } => storage::apply(self, change),
            Command::Trash { change } => crate::jobs::trash::apply(self, change),
            Command::Replication { pool, change } => pools::replicated::apply(self, *pool, change),
            Command::PoolCreate { pool, task, spec } => pools::create(self, *pool, *task, spec),
            Command::PoolObserved { pool, host, report } => {
                pools::observed(self, *pool, *host, report)
            }
            Command::VmLetGo { vm, host } => vms::lost::let_go(self, *vm, *host),
            Command::PoolLost { pool, host } => vms::lost::pool_lost(self, *pool, *host, None),
            Command::PoolLostFor { pool, host, vms } => {
                vms::lost::pool_lost(self, *pool, *host, Some(vms.as_slice()))
            }
            Command::PoolMeasured { pool, status } => pools::luns::measured(self, *pool, status),
            Command::VmRegister { registration } => registration.apply(self),
            Command::PoolLunImport {
                pool,
                volume,
                task,
                host,
                spec,
            } => pools::luns::import(self, *pool, *volume, *task, *host, spec),
            Command::PoolLimit { pool, limits } => pools::limit(self, *pool, limits),
            Command::PoolDelete { pool, task } => {
                let (task, detach) = (*task, false);
                removals::remove_pool(self, *pool, PendingRemoval { task, detach })
            }
            Command::PoolRemoved { pool, host } => pools::removed(self, *pool, *host),

            Command::Sdn { change } => sdn::apply(self, change),
            Command::NetworkCreate {
                network,
                task,
                spec,
            } => networks::create(self, *network, *task, spec),
            Command::NetworkObserved {
                network,
                host,
                report,
            } => networks::observed(self, *network, *host, report),
            Command::NetworkServiceChange { network, change } => {
                networks::services::change(self, *network, change)
            }
            Command::HostNetworkObserved { host, report } => {
                networks::uplinks::observed(self, *host, report)
            }
            Command::NetworkDelete { network, task } => networks::delete(self, *network, *task),
            Command::NetworkRemoved { network, host } => networks::removed(self, *network, *host),

            Command::VmCreate {
                vm,
                host,
                spec,
                macs,
            } => vms::spec::create(self, *vm, *host, spec, macs),
            Command::VmImport {
                vm,
                host,
                image,
                spec,
                volumes,
                macs,
                isos,
            } => {
                let minted = vms::import::Minted {
                    vm: *vm,
                    volumes,
                    macs,
                };
                vms::import::import(self, *host, *image, spec, (minted, isos))
            }
            Command::ImageDetected {
                image,
                format,
                virtual_bytes,
            } => vms::import::detected(self, *image, *format, *virtual_bytes),
            Command::VmClone {
                vm,
                of,
                spec,
                volumes,
                macs,
            } => {
                let minted = vms::import::Minted {
                    vm: *vm,
                    volumes,
                    macs,
                };
                vms::clone::clone(self, *of, spec, minted)
            }
            Command::Template { template, change } => templates::apply(self, *template, change),
            Command::Backup { change } => backups::apply(self, change),
            Command::Site { change } => sites::apply(self, change),
            Command::Encryption { change } => encryption::apply(self, change),
            Command::Import { change } => imports::apply(self, change),
            Command::VmCloudInitSet { vm, config } => {
                vms::seeds::set_cloud_init(self, *vm, config.as_ref())
            }
            Command::VmAnswerFileDelete { vm } => vms::windows::delete_answer_file(self, *vm),
            Command::VmUpdate { vm, update, macs } => {
                superseding(self, *vm, |step| vms::spec::update(step, *vm, update, macs))
            }
            Command::VmMediumSet { vm, drive, spec } => vms::spec::medium(self, *vm, *drive, spec),
            Command::VmMove { vm, host, spec } => vms::move_to(self, *vm, *host, spec),
            Command::VmMigrate { vm, task, spec } => {
                vms::migration::request(self, *vm, *task, spec)
            }
            Command::VmMigrateCancel { vm } => vms::migration::cancel(self, *vm),
            Command::VmMigrationObserved { vm, task, report } => {
                vms::migration::observed(self, *vm, *task, report)
            }
            Command::VmStart {
                vm,
                task,
                from_reserve,
            } => {
                self.state.check_keys_exist(*vm)?;
                vms::life::start_on_request(self, *vm, *task, *from_reserve)
            }
            Command::VmStop { vm, task, deadline } => vms::life::stop(self, *vm, *task, *deadline),
            Command::VmShutDown { vm, task, restart } => {
                vms::life::shut_down(self, *vm, *task, *restart)
            }
            Command::VmSuspend { vm, task } => vms::life::suspend(self, *vm, *task),
            Command::VmKill { vm, task } => vms::life::kill(self, *vm, *task),
            Command::VmReboot { vm, task, deadline } => {
                vms::life::reboot(self, *vm, *task, *deadline)
            }
            Command::VmDelete { vm, task } => vms::removal::delete_alone(self, *vm, *task),
            Command::VmObserved {
                vm,
                generation,
                report,
            } => vms::observed::observed(self, *vm, *generation, report),
            Command::VmRemoved { vm } => vms::observed::removed(self, *vm),
            Command::VmPlug { vm, task, change } => superseding(self, *vm, |step| {
                vms::plug::request(step, *vm, *task, change)
            }),
            Command::VmPlugged {
                vm,
                generation,
                task,
                fault,
            } => vms::plug::plugged(self, *vm, *generation, *task, fault.as_ref()),
            Command::VmSnapshot {
                vm,
                task,
                act,
                name,
                memory,
                skip_freeze,
            } => vms::snapshots::ask(self, *vm, *task, *act, name, *memory, *skip_freeze),
            Command::VmSnapshotObserved {
                vm,
                task,
                report,
                held,
            } => vms::snapshots::observed(self, *vm, *task, report, *held),
        }
    }
}
