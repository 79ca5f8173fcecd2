//! A machine of the cluster.

use serde::{Deserialize, Serialize};

use crate::condition::Condition;
use crate::ids::{HostId, VmId};
use crate::memory_tier::MemoryTier;
use crate::names::Name;
use crate::pci::PciDevice;
use crate::schema::ToSchema;
use crate::units::{Mib, Millis};
use crate::vms::CpuModel;

/// Hardware inventory of a host.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
pub struct Inventory {
    /// CPU brand string.
    pub cpu_model: String,
    /// Number of logical CPUs.
    pub cpus: u32,
    /// Memory in MiB.
    pub memory: Mib,
    /// Whether KVM is available.
    pub kvm: bool,
    /// Vendor and product, from SMBIOS.
    pub product: String,
    /// Disks.
    pub disks: Vec<DiskInfo>,
    /// NICs.
    pub nics: Vec<NicInfo>,
    /// CPU models available to VMs, lowest first. Empty without KVM.
    #[serde(default)]
    pub cpu_models: Vec<CpuModel>,
    /// CPUID features available to VMs with the `cluster` CPU model.
    #[serde(default)]
    pub cpu_features: Vec<CpuWord>,
}

/// A NUMA node of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NumaNode {
    /// Number of logical CPUs.
    pub cpus: u32,
    /// Memory in MiB.
    pub memory: Mib,
}

/// A CPU vulnerability that may let a guest read memory it does not own.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CpuWeakness {
    /// Linux name of the vulnerability, such as `mds`.
    pub name: String,
    /// Mitigation status reported by Linux.
    pub answer: String,
    /// Whether the host remains fully or partly vulnerable.
    pub open: bool,
}

/// CPU feature bits in one CPUID output register.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CpuWord {
    /// CPUID leaf.
    pub leaf: u32,
    /// CPUID subleaf, or 0 if the leaf has none.
    pub subleaf: u32,
    /// Output register.
    pub register: CpuRegister,
    /// Feature bit mask.
    pub bits: u32,
}

/// An output register of CPUID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum CpuRegister {
    /// EAX.
    Eax,
    /// EBX.
    Ebx,
    /// ECX.
    Ecx,
    /// EDX.
    Edx,
}

/// A physical disk.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
pub struct DiskInfo {
    /// Kernel name, for instance `nvme0n1`.
    pub name: String,
    /// Capacity in bytes.
    pub size_bytes: u64,
    /// Model.
    pub model: String,
    /// Serial number; empty if unavailable.
    pub serial: String,
    /// Whether the disk is removable.
    pub removable: bool,
    /// Description of the contents, such as `blank`, `limiquantix install 0190…`, `partition table
    /// (3 partitions)` or `ext4 file system`.
    pub content: String,
    /// Whether the disk is blank.
    pub blank: bool,
}

/// A physical NIC.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
pub struct NicInfo {
    /// Kernel name.
    pub name: String,
    /// MAC address.
    pub mac: String,
    /// Whether the link is up.
    pub carrier: bool,
    /// IPv4 and IPv6 addresses with prefix length.
    pub addresses: Vec<String>,
}

/// Lifecycle phase of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum HostPhase {
    /// Online.
    Up,
    /// Unreachable.
    Silent,
    /// Waiting for an administrator to approve the join request.
    Pending,
    /// Approved, but not yet connected.
    Joining,
}

/// Raft role of a host. A change is committed once a majority of voters has stored it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Voting {
    /// Leader.
    Leads,
    /// Voting follower.
    Votes,
    /// Learner: replicates the cluster state and may become a voter later.
    Learns,
}

/// Request to enter or exit maintenance mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MaintenanceSet {
    /// True to enter maintenance mode, false to exit.
    pub on: bool,
}

/// An operating system update staged for a host's next boot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostUpdate {
    /// Running version.
    pub running: String,
    /// Staged version. The host rolls back if this version does not become healthy.
    pub next: String,
}

/// Maintenance mode status. VMs are evacuated where possible, and nothing is placed or started on
/// the host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Maintenance {
    /// Time at which the host entered maintenance mode.
    pub since: Millis,
    /// VMs not yet evacuated. When the list is empty, the host can be powered off.
    pub staying: Vec<StayingVm>,
}

/// A VM not yet evacuated from a host in maintenance mode.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StayingVm {
    /// VM ID.
    pub vm: VmId,
    /// VM name.
    pub name: Name,
    /// Reason and next step.
    pub condition: Condition,
}

/// A host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Host {
    /// Unique ID.
    pub id: HostId,
    /// Name.
    pub name: Name,
    /// Lifecycle phase.
    pub phase: HostPhase,
    /// Software version running on the host.
    pub version: String,
    /// Hardware inventory.
    pub inventory: Inventory,
    /// NUMA nodes, if the host has more than one. Placement prefers hosts where a VM fits in one
    /// node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub numa: Vec<NumaNode>,
    /// Memory reserved for running VMs on each node of `numa`, in MiB. A VM without a home node
    /// counts on all nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub numa_memory_promised: Vec<Mib>,
    /// PCI devices. Empty if the host has no IOMMU.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pci: Vec<PciDevice>,
    /// CPU vulnerabilities known to the host's kernel.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub weaknesses: Vec<CpuWeakness>,
    /// Whether the host can run VMs with `vmware_tools`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub vmware_tools: bool,
    /// SHA-256 of the host's TLS certificate, in hexadecimal.
    pub fingerprint: String,
    /// Memory reserved for running VMs, in MiB.
    pub memory_promised: Mib,
    /// The memory tier, if the host has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_tier: Option<MemoryTier>,
    /// Current problem, if any.
    pub condition: Option<Condition>,
    /// Evacuation status. Present in maintenance mode.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maintenance: Option<Maintenance>,
    /// Failure domain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<Name>,
    /// Raft role, as known to the responding host. Absent if the host is not yet a Raft member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub voting: Option<Voting>,
    /// Whether the host is a witness, which votes but has no VMs, storage or networks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
    /// Cluster revision of the last change to this object.
    pub revision: u64,
    /// Always absent. Only the console of a pending host shows its verification code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
}

/// Request to rename a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct HostRename {
    /// New name, unique among hosts.
    pub name: Name,
}

/// Request to approve a pending host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct HostApproval {
    /// The verification code, read from the host's own console. Case and hyphens are ignored.
    pub code: String,
}
