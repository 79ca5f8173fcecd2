//! The level constants that releases have exported, as `audit::LEVEL` and so on. Use [`Feature`].
#![allow(missing_docs)]

use super::Feature;

pub const AUDIT_CLASSES: u32 = Feature::AuditClasses.level();
pub const CPU_REPORTS: u32 = Feature::CpuReports.level();
pub const NESTING: u32 = Feature::Nesting.level();
pub const EDITS: u32 = Feature::Edits.level();
pub const ENCRYPTION: u32 = Feature::Encryption.level();
pub const HISTORY: u32 = Feature::History.level();
pub const SUSPENSIONS: u32 = Feature::Suspensions.level();
pub const IMAGE_WAITS: u32 = Feature::ImageWaits.level();
pub const WARM_IMPORTS: u32 = Feature::WarmImports.level();
pub const MEMORY_TIERS: u32 = Feature::MemoryTiers.level();
pub const SPACE: u32 = Feature::Space.level();
pub const JOBS: u32 = Feature::Jobs.level();
pub const TOKEN_PARENTS: u32 = Feature::TokenParents.level();
pub const MACHINE_TYPES: u32 = Feature::MachineTypes.level();
pub const PCI_SLOTS: u32 = Feature::PciSlots.level();
pub const VOLUME_OWNERS: u32 = Feature::VolumeOwners.level();
