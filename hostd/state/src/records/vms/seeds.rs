//! A VM's stored cloud-init settings and Windows answers.

use std::collections::BTreeMap;
use std::net::IpAddr;

use api::cloud_init::{CloudInit, CloudInitStatus};
use api::units::Millis;
use api::users::Secret;
use api::vms::{DEVICES_MAX, DiskBus, Nic, is_default};
use api::windows::{DomainJoin, WindowsStatus};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::records::{Gather, VmRecord};

/// The validated cloud-init settings of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloudInitRecord {
    /// The settings, in normalized form and with a host name.
    pub config: CloudInit,
    /// The revision at which the settings last changed.
    pub revision: u64,
    /// The instance ID of a restored VM, which applies until the settings change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance_id: Option<String>,
    /// The names that the guest has configured for this instance ID.
    #[serde(default, skip_serializing_if = "NicNames::is_empty")]
    pub nic_names: NicNames,
    /// Makes the seed an answer file for Windows Setup. The VM then does not use cloud-init.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub windows: Option<WindowsRecord>,
}

impl CloudInitRecord {
    /// Each static address, with the index of its NIC.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = (usize, IpAddr)> {
        let interfaces = self.config.interfaces.iter().enumerate();
        interfaces.flat_map(|(index, interface)| {
            let nets = interface
                .statics()
                .filter_map(|(text, _)| text.parse::<IpNet>().ok());
            nets.map(move |net| (index, net.addr()))
        })
    }
}

/// The N of each NIC's name `ethN` in a cloud-init guest, by MAC address. Empty while each NIC is
/// named after its position.
///
/// cloud-init applies the seed's names at every boot, but writes the configuration that refers to
/// them only once per instance ID. The names therefore go wherever that ID goes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct NicNames(BTreeMap<String, u8>);

impl NicNames {
    /// The number of each of the NICs. One without a stored number gets the lowest free one.
    pub fn numbers(&self, macs: &[&str]) -> Vec<u8> {
        let stored = |mac: &&str| self.0.get(*mac).copied();
        let taken: Vec<u8> = macs.iter().filter_map(stored).collect();
        let mut free = (0..=u8::MAX).filter(|number| !taken.contains(number));
        let number = |mac| stored(mac).or_else(|| free.next()).unwrap_or(u8::MAX);
        macs.iter().map(number).collect()
    }

    /// The names of all these NICs, including those that follow from their positions.
    pub(crate) fn of(&self, macs: &[&str]) -> Self {
        let numbered = macs.iter().zip(self.numbers(macs));
        Self(numbered.map(|(mac, n)| ((*mac).to_owned(), n)).gather())
    }

    /// What a VM with `nics` has to store of these names.
    pub(crate) fn kept_for(&self, nics: &[Nic]) -> Self {
        let macs: Vec<_> = nics.iter().map(|nic| nic.mac.as_str()).collect();
        match self.numbers(&macs) == Self::default().numbers(&macs) {
            true => Self::default(),
            false => self.of(&macs),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether untrusted names can be stored.
    pub(crate) fn is_well_formed(&self) -> bool {
        self.0.len() <= DEVICES_MAX && self.0.keys().all(|mac| mac.len() == 17)
    }
}

/// What a Windows guest has in addition to the seed settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WindowsRecord {
    /// Windows' name of the time zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone_id: Option<String>,
    /// The DNS name of the domain to join.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
    /// `None` once the answer file is deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answers: Option<Answers>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) setup: Setup,
    /// The VM's process may still have a CD with the file, which its host has to replace.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_stale_disc: bool,
}

impl WindowsRecord {
    /// The answers that are on the guest's CD.
    pub fn offered(&self) -> Option<&Answers> {
        (self.answers.as_ref()).filter(|_| self.setup.last_snapshot.is_none())
    }

    /// Whether the host has to report when the guest has its new computer name.
    pub fn awaits_name(&self) -> bool {
        self.offered().is_some() && !self.setup.is_named
    }
}

/// How far Windows Setup has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Setup {
    /// How long the guest has run before `running_since`.
    pub(crate) ran_ms: u64,
    /// The steady time since which the guest runs.
    pub(crate) running_since: Option<Millis>,
    /// The agent has reported the new computer name.
    pub(crate) is_named: bool,
    /// The VM's count of reverts when it was last compared.
    pub(crate) reverts: u32,
    /// Set when the setup is over. Snapshots up to this number may be from before it.
    pub(crate) last_snapshot: Option<u32>,
}

/// The settings that only the answer file needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answers {
    /// The password of the local Administrator account.
    pub administrator_password: Secret,
    /// A language tag.
    pub locale: String,
    /// The product key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub product_key: Option<Secret>,
    /// The domain to join.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub join: Option<DomainJoin>,
}

impl VmRecord {
    /// The seed settings if they are for cloud-init. Only those are cloned and backed up.
    pub(crate) fn cloud_init_record(&self) -> Option<&CloudInitRecord> {
        self.cloud_init.as_deref().filter(|it| it.windows.is_none())
    }

    /// The stored names of the NICs in a cloud-init guest.
    pub fn nic_names(&self) -> NicNames {
        let names = self.cloud_init_record().map(|it| it.nic_names.clone());
        names.unwrap_or_default()
    }

    /// The cloud-init settings without the user data.
    pub fn cloud_init_status(&self) -> Option<CloudInitStatus> {
        let CloudInitRecord {
            config,
            revision,
            instance_id,
            ..
        } = self.cloud_init_record()?;
        Some(CloudInitStatus {
            instance_id: (instance_id.clone()).unwrap_or_else(|| format!("{}-{revision}", self.id)),
            hostname: config.hostname.clone().unwrap_or_default(),
            ssh_keys: config.ssh_keys.clone(),
            has_user_data: config.user_data.is_some(),
            interfaces: config.interfaces.clone(),
            dns_servers: config.dns_servers.clone(),
            dns_search: config.dns_search.clone(),
        })
    }

    /// Whether the cloud-init seed is a virtio disk rather than a CD. The kernels of cloud images
    /// often lack the AHCI driver, while Windows and guests that boot from SATA may lack virtio.
    pub fn has_seed_disk(&self) -> bool {
        let is_sata = (self.disks.first()).is_some_and(|disk| disk.bus == DiskBus::Sata);
        self.cloud_init_record().is_some() && self.os.disk_bus() == DiskBus::Virtio && !is_sata
    }

    /// The number of CD-ROM drives that hold seed media. They follow the VM's own drives.
    pub fn seed_cdroms(&self) -> usize {
        let cloud_init = self.cloud_init.is_some() && !self.has_seed_disk();
        usize::from(cloud_init) + usize::from(self.ovf_environment.is_some())
    }

    /// The Windows settings, if the VM's seed is an answer file.
    pub fn windows(&self) -> Option<&WindowsRecord> {
        self.cloud_init.as_ref()?.windows.as_ref()
    }

    /// The Windows settings without secrets.
    pub fn windows_status(&self) -> Option<WindowsStatus> {
        let (config, windows) = (&self.cloud_init.as_ref()?.config, self.windows()?);
        Some(WindowsStatus {
            computer_name: config.hostname.clone().unwrap_or_default(),
            interfaces: config.interfaces.clone(),
            dns_servers: config.dns_servers.clone(),
            dns_search: config.dns_search.clone(),
            time_zone_id: windows.time_zone_id.clone(),
            domain: windows.domain.clone(),
            has_answer_file: windows.answers.is_some(),
        })
    }
}
