//! Plain VM settings, each declared once.
//!
//! A row in the table of [`vm_settings!`](crate::vm_settings) becomes a public field of
//! `VmCreate`, `VmUpdate`, `Vm` and the replicated VM record. It is validated, updated, shown and
//! cloned without further code. A default value is never serialized. The table is closed, because
//! released request types gain no field: see "Add a setting" in `docs/contributing.md`.
//!
//! Two kinds of field are written out in the structs instead: those that are resolved against the
//! cluster state, and those whose released encoding or position differs between the four types.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    HOTPLUG_SLOTS_MAX, QUEUES_MAX, RTC_OFFSET_MAX_SECONDS, SLOT_NUMBERS, VmCreate, VmUpdate,
};
use crate::names::Name;
use crate::{ApiError, ErrorCode};

/// Downtime target of a live migration for VMs that do not set one, in milliseconds.
pub const MIGRATION_DOWNTIME_MS_DEFAULT: u32 = 100;
/// Largest downtime target, in milliseconds.
pub const MIGRATION_DOWNTIME_MS_MAX: u32 = 60_000;
/// Maximum length of a VM's notes, in bytes.
pub const NOTES_LEN_MAX: usize = 4096;
/// Maximum number of tags on a VM.
pub const TAGS_MAX: usize = 32;

/// Expands the table of VM settings. Struct definitions need [`is_default`] and the types of the
/// settings in scope.
///
/// | Input | Result |
/// |---|---|
/// | `pub struct S { a } ..settings { b }` | A struct with the settings between `a` and `b` |
/// | `pub struct S { a } ..changes { b }` | The same with optional fields |
/// | `S { fields, ..source }` | A literal that clones the settings from `source` |
/// | `S { fields, .. }` | A literal with default settings |
/// | `apply(update, target)` | Copies the settings present in `update` to `target` |
/// | `drop_unchanged(update, target)` | Removes the settings from `update` that `target` has |
#[macro_export]
macro_rules! vm_settings {
    ($($input:tt)*) => {
        $crate::expand_vm_settings! {
            // name: [stored type] set [type in an update], live: changeable at any time, check: f;
            [
                /// Firmware type. Default: `uefi`. Direct kernel boot uses no firmware.
                firmware: [Firmware] set [Firmware], live: false;
                /// Whether to add Microsoft's 2023 Secure Boot certificates at each boot if they are
                /// missing, as in VMs created before they were included. Adding them changes TPM
                /// measurements: suspend BitLocker first.
                enroll_2023_certificates: [bool] set [bool], live: false;
                /// Whether the VM has a virtio-vsock device, for connections without a network.
                vsock: [bool] set [bool], live: false;
                /// Whether to save a memory dump on the host when a panic, the watchdog or a triple
                /// fault stops the VM. Changeable at any time, and effective from the next start.
                dump_on_crash: [bool] set [bool], live: false;
                /// Downtime target for live migration in milliseconds, 1 to 60000. Default: 100.
                /// Changeable at any time.
                migration_downtime_ms: [Option<u32>] set [u32], live: true, check: check_downtime;
                /// Free-form plain text, at most 4096 bytes. Changeable at any time.
                notes: [String] set [String], live: true, check: check_notes;
                /// At most 32 labels, unique ignoring case: names that may also contain `:`, `=`
                /// and `/`. An update replaces the whole list. Changeable at any time.
                #[serde(deserialize_with = "Name::deserialize_tags")]
                tags: [Vec<Name>] set [Vec<Name>], live: true, check: check_tags;
                /// Whether a VM with a display has a USB tablet, an absolute pointer that needs no
                /// driver. Default: true from machine type `q35-lqx-2` on.
                usb_tablet: [Option<bool>] set [bool], live: false;
                /// Offset of the real-time clock from UTC, in seconds. From machine type
                /// `q35-lqx-2` on, it follows what the guest sets.
                rtc_offset_seconds: [i64] set [i64], live: false, check: check_rtc_offset;
                /// Physical slot numbers of NICs and PVSCSI controllers, 1 to 8191. With
                /// `{"nic0": 192}`, Linux names that NIC `ens192`. An update replaces them all.
                slot_numbers: [BTreeMap<String, u16>] set [BTreeMap<String, u16>], live: false, check: check_slot_numbers;
                /// Number of hot-plug slots, up to 8. Default and minimum: 4, or 2 with direct
                /// kernel boot. Adding slots changes no PCI address.
                hotplug_slots: [Option<u8>] set [u8], live: false, check: check_hotplug_slots;
                /// Number of I/O threads for each virtio or SCSI disk, 1 to 8, and at most one per
                /// queue. Default: 1.
                io_threads: [Option<u8>] set [u8], live: false, check: check_io_threads;
                /// Whether the guest can run its own hypervisor, as Hyper-V, WSL 2 and Credential
                /// Guard do. The VM then runs only on hosts that support nested virtualization.
                nested_virtualization: [bool] set [bool], live: false;
                /// Percentage of the memory that is guaranteed in RAM, 0 to 100. The rest can move
                /// to the host's memory tier, unless the VM has huge pages or passthrough devices.
                /// Default: that of the resource pool, or else 100. Changeable at any time.
                memory_guarantee_percent: [Option<u8>] set [u8], live: true, check: check_guarantee;
            ]
            $($input)*
        }
    };
}

/// Implementation of [`vm_settings!`](crate::vm_settings). Types are passed as raw tokens because
/// the schema derive inspects their syntax.
#[doc(hidden)]
#[macro_export]
macro_rules! expand_vm_settings {
    (
        [$($(#[$doc:meta])* $name:ident: [$($ty:tt)+] set $set:tt $(, $key:ident: $value:tt)+;)+]
        $(#[$($attr:tt)+])* pub struct $type:ident { $($head:tt)* } ..settings { $($tail:tt)* }
    ) => {
        $(#[$($attr)+])*
        pub struct $type {
            $($head)*
            $(
                $(#[$doc])*
                #[serde(default, skip_serializing_if = "is_default")]
                pub $name: $($ty)+,
            )+
            $($tail)*
        }
    };
    (
        [$($(#[$doc:meta])* $name:ident: $ty:tt set [$($set:tt)+] $(, $key:ident: $value:tt)+;)+]
        $(#[$($attr:tt)+])* pub struct $type:ident { $($head:tt)* } ..changes { $($tail:tt)* }
    ) => {
        $(#[$($attr)+])*
        pub struct $type {
            $($head)*
            $(
                $(#[$doc])*
                #[serde(default, skip_serializing_if = "Option::is_none")]
                pub $name: Option<$($set)+>,
            )+
            $($tail)*
        }
    };
    (
        [$($(#[$doc:meta])* $name:ident: $ty:tt set $set:tt $(, $key:ident: $value:tt)+;)+]
        $type:ident { $($field:ident $(: $init:expr)?,)* ..$source:ident }
    ) => {
        $type { $($field $(: $init)?,)* $($name: Clone::clone(&$source.$name),)+ }
    };
    (
        [$($(#[$doc:meta])* $name:ident: $ty:tt set $set:tt $(, $key:ident: $value:tt)+;)+]
        $type:ident { $($field:ident $(: $init:expr)?,)* .. }
    ) => {
        $type { $($field $(: $init)?,)* $($name: Default::default(),)+ }
    };
    (
        [$($(#[$doc:meta])* $name:ident: $ty:tt set $set:tt $(, $key:ident: $value:tt)+;)+]
        apply($update:ident, $target:ident)
    ) => {
        $(if let Some(value) = &$update.$name {
            $target.$name = Clone::clone(value).into();
        })+
    };
    (
        [$($(#[$doc:meta])* $name:ident: $ty:tt set $set:tt $(, $key:ident: $value:tt)+;)+]
        drop_unchanged($update:ident, $target:ident)
    ) => {{
        fn is_same<New: Clone + Into<Old>, Old: PartialEq>(new: &New, old: &Old) -> bool {
            let new: Old = new.clone().into();
            new == *old
        }
        $($update.$name.take_if(|new| is_same(&*new, &$target.$name));)+
    }};
    (
        [$(
            $(#[$doc:meta])* $name:ident: $ty:tt set [$($set:tt)+], live: $live:tt
            $(, check: $check:ident)?;
        )+]
        methods
    ) => {
        impl VmCreate {
            /// Validates the plain settings.
            pub fn check_settings(&self) -> Result<(), ApiError> {
                let settings = VmUpdate {
                    $($name: Clone::clone(&self.$name).into(),)+
                    ..VmUpdate::default()
                };
                settings.check_settings()
            }
        }

        impl VmUpdate {
            /// Validates the plain settings that this update changes.
            pub fn check_settings(&self) -> Result<(), ApiError> {
                $($(if let Some(value) = &self.$name {
                    $check(value)?;
                })?)+
                Ok(())
            }

            /// Returns an update with only the plain settings that are changeable at any time.
            pub fn live_settings(&self) -> Self {
                Self {
                    $($name: if $live { Clone::clone(&self.$name) } else { None },)+
                    ..Self::default()
                }
            }
        }
    };
}

vm_settings! { methods }

/// Whether a setting has its default value and is therefore omitted from JSON.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

fn invalid(message: String, hint: &str) -> Result<(), ApiError> {
    Err(ApiError::new(ErrorCode::Invalid, message, hint))
}

fn check_downtime(ms: &u32) -> Result<(), ApiError> {
    if (1..=MIGRATION_DOWNTIME_MS_MAX).contains(ms) {
        return Ok(());
    }
    invalid(
        format!("`migration_downtime_ms` must be 1 to {MIGRATION_DOWNTIME_MS_MAX}, not {ms}"),
        "specify the downtime in milliseconds",
    )
}

fn check_guarantee(percent: &u8) -> Result<(), ApiError> {
    if *percent <= 100 {
        return Ok(());
    }
    invalid(
        format!("`memory_guarantee_percent` must be 0 to 100, not {percent}"),
        "use 100 to keep all memory in RAM",
    )
}

fn check_hotplug_slots(count: &u8) -> Result<(), ApiError> {
    if (2..=HOTPLUG_SLOTS_MAX).contains(count) {
        return Ok(());
    }
    invalid(
        format!("`hotplug_slots` must be 2 to {HOTPLUG_SLOTS_MAX}, not {count}"),
        "choose another number",
    )
}

fn check_io_threads(count: &u8) -> Result<(), ApiError> {
    if (1..=QUEUES_MAX).contains(count) {
        return Ok(());
    }
    invalid(
        format!("`io_threads` must be 1 to {QUEUES_MAX}, not {count}"),
        "choose another number",
    )
}

fn check_rtc_offset(seconds: &i64) -> Result<(), ApiError> {
    if (-RTC_OFFSET_MAX_SECONDS..=RTC_OFFSET_MAX_SECONDS).contains(seconds) {
        return Ok(());
    }
    invalid(
        format!("the clock cannot be {seconds} seconds from UTC"),
        "choose an offset of less than 100 years",
    )
}

fn check_slot_numbers(numbers: &BTreeMap<String, u16>) -> Result<(), ApiError> {
    let mut seen = BTreeSet::new();
    for number in numbers.values() {
        if !SLOT_NUMBERS.contains(number) {
            let message = format!("{number} is not a valid slot number");
            return invalid(message, "choose a number from 1 to 8191");
        }
        if !seen.insert(number) {
            let message = format!("two devices cannot both have slot number {number}");
            return invalid(message, "give each device its own number");
        }
    }
    Ok(())
}

fn check_notes(notes: &str) -> Result<(), ApiError> {
    let length = notes.len();
    if length > NOTES_LEN_MAX {
        return invalid(
            format!("notes can be at most {NOTES_LEN_MAX} bytes long, not {length}"),
            "shorten the notes",
        );
    }
    // Notes are printed to terminals. `lines` accepts CRLF but leaves a lone CR in place.
    let mut characters = notes.lines().flat_map(str::chars);
    match characters.find(|c| c.is_control() && *c != '\t') {
        Some(c) => invalid(
            format!("the notes contain the control character {c:?}"),
            "use plain text; line breaks and tabs are allowed",
        ),
        None => Ok(()),
    }
}

fn check_tags(tags: &[Name]) -> Result<(), ApiError> {
    if tags.len() > TAGS_MAX {
        return invalid(
            format!("a VM can have at most {TAGS_MAX} tags, not {}", tags.len()),
            "remove some tags",
        );
    }
    let mut seen = BTreeSet::new();
    match tags.iter().find(|tag| !seen.insert(*tag)) {
        Some(tag) => invalid(
            format!("tag `{tag}` is listed twice"),
            "list each tag once; tags are compared ignoring case",
        ),
        None => Ok(()),
    }
}
