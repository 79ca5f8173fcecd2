//! The one definition of a VM: what each setting is, and what operations do with it.
//!
//! Start with `table`. `expand` turns its rows into the fields of [`VmCreate`], [`VmUpdate`] and
//! their counterparts for disks and NICs, and `copying` has the operations on those types.
//!
//! [`VmCreate`]: super::VmCreate
//! [`VmUpdate`]: super::VmUpdate

mod copying;
mod expand;
mod table;

use serde::{Deserialize, Serialize};

use super::*;
use crate::ApiError;
use crate::access::Action;
use crate::cloud_init::OVF_ENVIRONMENT_LEN_MAX;
use crate::failover::START_AFTER_MAX;
use crate::folders::FOLDERS_MAX;
use crate::openapi::bounds::row::{bytes, distinct, entries, range, token};
use crate::openapi::bounds::{Bound, Limit};
use crate::pci::PASSTHROUGH_MAX;

/// A row of the table of settings.
#[derive(Debug)]
#[non_exhaustive]
pub struct Setting {
    /// The name of the field.
    pub name: &'static str,
    /// The name for people.
    pub label: &'static str,
    /// The cluster level that introduced the setting.
    pub level: u32,
    /// When the setting can change.
    pub change: SettingChange,
    /// The action that a user needs to give the setting a value other than its default.
    pub requires: Action,
    /// What a clone gets.
    pub clone: Transfer,
    /// What a template stores.
    pub template: Transfer,
    /// What a revert to a snapshot's hardware does.
    pub revert: Transfer,
    /// What a restore from a backup does. A standby is kept current in the same way.
    pub restore: Transfer,
    /// What a failover or failback between sites does.
    pub failover: Transfer,
    pub(crate) bounds: &'static [Bound],
}

/// When a setting can change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum SettingChange {
    /// Also while the VM runs, with immediate effect.
    Live,
    /// Also while the VM runs, by hot-plug and within its limits. Otherwise like `restart`.
    HotPlug,
    /// Also while the VM runs, with effect from the next start.
    Deferred,
    /// Only while the VM is stopped, or as a change that is stored for the next start.
    Restart,
    /// Only when the VM or device is created.
    Never,
}

/// What an operation does with a setting's value in its source: a VM, snapshot, backup or point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Transfer {
    /// The result has the source's value.
    Copy,
    /// Like `Copy`, and a guest does not boot at a site that lacks the setting.
    Essential,
    /// An existing VM or device keeps its own value. A new one gets the source's.
    Keep,
    /// An existing VM or device keeps its own value. A new one gets the default.
    Omit,
    /// The operation has code of its own for the setting.
    Custom,
}

impl Transfer {
    /// Whether the source's value replaces that of an existing VM or device.
    pub fn replaces(self) -> bool {
        matches!(self, Self::Copy | Self::Essential)
    }
}

macro_rules! row {
    ($name:ident, (
        $label:literal, $level:literal, $change:ident, $action:ident,
        [$clone:ident, $template:ident, $revert:ident, $restore:ident, $failover:ident],
        [$($bound:expr),* $(,)?]
    )) => {
        Setting {
            name: stringify!($name),
            label: $label,
            level: $level,
            change: SettingChange::$change,
            requires: Action::$action,
            clone: Transfer::$clone,
            template: Transfer::$template,
            revert: Transfer::$revert,
            restore: Transfer::$restore,
            failover: Transfer::$failover,
            bounds: &[$($bound),*],
        }
    };
}

/// The settings of a VM, in the order of its definition.
pub const VM_SETTINGS: &[Setting] = crate::vm_table!(rows row);
/// The settings of a disk.
pub const DISK_SETTINGS: &[Setting] = crate::disk_table!(rows row);
/// The settings of a NIC.
pub const NIC_SETTINGS: &[Setting] = crate::nic_table!(rows row);

impl Setting {
    /// The row of `table` with this name, if there is one.
    pub fn find(table: &'static [Self], name: &str) -> Option<&'static Self> {
        table.iter().find(|it| it.name == name)
    }

    /// The row for a name that the table's own macro has supplied.
    #[doc(hidden)]
    pub fn of(table: &'static [Self], name: &str) -> &'static Self {
        Self::find(table, name).expect("the name is from this table")
    }

    /// The unit of a numeric setting.
    pub fn unit(&self) -> Option<&'static str> {
        let bound = self.bounds.first()?;
        (matches!(bound.limit, Limit::Range(..)) && !bound.unit.is_empty()).then_some(bound.unit)
    }

    /// Refuses a value outside the row's bounds.
    pub(crate) fn check(&self, value: &impl Serialize) -> Result<(), ApiError> {
        let check = |it: &Bound| it.check_setting(self.name, &serde_json::json!(value));
        self.bounds.iter().try_for_each(check)
    }
}

/// A setting of a VM, a disk or a NIC.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SettingDescription {
    /// The field in requests and replies, such as `memory`, `disks.bus` or `nics.model`.
    pub name: String,
    /// The name for people.
    pub label: String,
    /// The unit of a number, such as `MiB`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unit: Option<String>,
    /// The smallest value of a number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub minimum: Option<i64>,
    /// The largest value of a number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maximum: Option<u64>,
    /// The most entries of a list or map.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_entries: Option<u64>,
    /// The most bytes of a text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_bytes: Option<u64>,
    /// When the setting can change.
    pub change: SettingChange,
    /// The action that a user needs to give the setting a value other than its default.
    pub requires: Action,
    /// Whether all hosts of the cluster support the setting.
    pub available: bool,
}

impl SettingDescription {
    /// Describes every setting for a cluster at `level`.
    pub fn all(level: u32) -> Vec<Self> {
        let tables = [
            ("", VM_SETTINGS),
            ("disks.", DISK_SETTINGS),
            ("nics.", NIC_SETTINGS),
        ];
        let rows = (tables.into_iter()).flat_map(|(at, rows)| rows.iter().map(move |it| (at, it)));
        let describe = |(prefix, setting): (&str, &Setting)| {
            let mut it = Self {
                name: format!("{prefix}{}", setting.name),
                label: setting.label.to_owned(),
                unit: setting.unit().map(str::to_owned),
                minimum: None,
                maximum: None,
                max_entries: None,
                max_bytes: None,
                change: setting.change,
                requires: setting.requires,
                available: setting.level <= level,
            };
            match setting.bounds.first().map(|bound| bound.limit) {
                Some(Limit::Range(from, to)) => (it.minimum, it.maximum) = (Some(from), Some(to)),
                Some(Limit::Entries(most)) => it.max_entries = Some(most as u64),
                Some(Limit::Length(most)) => it.max_bytes = Some(most as u64),
                None => {}
            }
            it
        };
        rows.map(describe).collect()
    }
}
