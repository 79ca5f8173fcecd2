//! Copies settings between definitions, patches and devices, as the rows of the table say.

use serde_json::Value;

use super::{Setting, VM_SETTINGS};
use crate::ApiError;
use crate::names::Ref;
use crate::vms::{
    Disk, DiskBus, DiskSpec, MachineType, Nic, NicModel, NicSpec, NicUpdate, VmCreate, VmUpdate,
    is_default,
};

/// Selects rows of the table.
type Rows<'a> = &'a dyn Fn(&Setting) -> bool;

impl VmCreate {
    /// Replaces each field that `patch` has. Fails if it has a `revision`.
    pub fn patched(&self, patch: &VmUpdate) -> serde_json::Result<Self> {
        // Going through text compiles only one serializer and one deserializer for each type.
        let mut merged: Value = serde_json::from_slice(&serde_json::to_vec(self)?)?;
        let changes: Value = serde_json::from_slice(&serde_json::to_vec(patch)?)?;
        if let (Value::Object(merged), Value::Object(mut changes)) = (&mut merged, changes) {
            if let Some(Value::Array(cleared)) = changes.remove("clear") {
                merged.retain(|field, _| !cleared.iter().any(|it| it == field));
            }
            merged.extend(changes.into_iter().filter(|(_, value)| !value.is_null()));
        }
        serde_json::from_slice(&serde_json::to_vec(&merged)?)
    }

    /// Resets the added settings that `rows` selects, also those of the disks and NICs.
    pub fn omit(&mut self, rows: Rows<'_>) {
        macro_rules! omit {
            ($name:ident) => {
                if rows(Setting::of(VM_SETTINGS, stringify!($name))) {
                    self.$name = Default::default();
                }
            };
        }
        crate::vm_table!(added omit);
        self.disks.iter_mut().for_each(|it| it.omit(rows));
        self.nics.iter_mut().for_each(|it| it.omit(rows));
    }

    /// The nearest definition that a cluster at `level`, 4 or higher, can store.
    #[must_use]
    pub fn for_level(mut self, level: u32) -> Self {
        self.omit(&|it| it.level > level);
        self.machine = self.machine.min(Some(MachineType::latest_at(level)));
        if level < 7 {
            let buses = self.disks.iter_mut().filter_map(|disk| disk.bus.as_mut());
            (buses.filter(|bus| bus.is_lsi())).for_each(|bus| *bus = DiskBus::Sata);
            self.slot_numbers.retain(|name, _| !name.starts_with("lsi"));
            let models = self.nics.iter_mut().filter_map(|nic| nic.model.as_mut());
            (models.filter(|it| **it == NicModel::E1000)).for_each(|it| *it = NicModel::E1000e);
        }
        self
    }
}

/// In the definition of a device, an added setting is optional, so that a client that does not know
/// it cannot reset it. A stored definition omits the default.
macro_rules! device {
    ($definition:ident, $record:ident, $table:ident, $rows:ident) => {
        impl $definition {
            /// Resets the added settings that `rows` selects.
            pub fn omit(&mut self, rows: Rows<'_>) {
                macro_rules! omit {
                    ($name:ident) => {
                        (self.$name).take_if(|_| rows(Setting::of(super::$rows, stringify!($name))));
                    };
                }
                crate::$table!(added omit);
            }

            /// Takes the added settings that it lacks from an existing device.
            pub fn inherit(&mut self, device: &$record) {
                macro_rules! inherit {
                    ($name:ident) => {
                        if self.$name.is_none() && !is_default(&device.$name) {
                            self.$name = device.$name.clone().into();
                        }
                    };
                }
                crate::$table!(added inherit);
            }

            /// Refuses an added setting outside its bounds.
            pub fn check_settings(&self) -> Result<(), ApiError> {
                macro_rules! check {
                    ($name:ident) => {
                        Setting::of(super::$rows, stringify!($name)).check(&self.$name)?;
                    };
                }
                crate::$table!(added check);
                Ok(())
            }
        }
    };
}

device!(DiskSpec, Disk, disk_table, DISK_SETTINGS);
device!(NicSpec, Nic, nic_table, NIC_SETTINGS);

impl From<&Disk> for DiskSpec {
    /// The definition that results in exactly this disk.
    fn from(disk: &Disk) -> Self {
        let mut definition = Self {
            read_only: disk.read_only,
            limits: disk.limits,
            bus: Some(disk.bus),
            scsi_address: disk.scsi_address,
            queues: disk.queues,
            on_error: disk.on_error,
            physical_sector_size: disk.physical_sector_size,
            ..Self::new(Ref::Id(disk.volume.0))
        };
        definition.inherit(disk);
        definition
    }
}

impl From<&Nic> for NicSpec {
    /// The definition that results in exactly this NIC.
    fn from(nic: &Nic) -> Self {
        let mut definition = Self {
            mac: Some(nic.mac.clone()),
            limits: nic.limits,
            model: Some(nic.model),
            queues: nic.queues,
            security: Some(nic.security.to_spec()),
            ..Self::new(Ref::Id(nic.network.0))
        };
        definition.inherit(nic);
        definition
    }
}

impl From<&Nic> for NicUpdate {
    /// The change that gives a NIC the added settings of this one.
    fn from(nic: &Nic) -> Self {
        let mut change = Self::default();
        macro_rules! copy {
            ($name:ident) => {
                change.$name = nic.$name.clone().into();
            };
        }
        crate::nic_table!(added copy);
        change
    }
}
