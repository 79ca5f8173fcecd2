//! The limits of the plain VM settings, and the state machine's checks of them.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    HOTPLUG_SLOTS_MAX, QUEUES_MAX, RTC_OFFSET_MAX_SECONDS, SLOT_NUMBERS, Setting, VM_SETTINGS,
    VmCreate, VmUpdate,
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

impl VmCreate {
    /// Validates the settings that do not depend on the cluster.
    pub fn check_settings(&self) -> Result<(), ApiError> {
        let mut patch = VmUpdate {
            migration_downtime_ms: self.migration_downtime_ms,
            notes: Some(self.notes.clone()),
            tags: Some(self.tags.clone()),
            rtc_offset_seconds: Some(self.rtc_offset_seconds),
            slot_numbers: Some(self.slot_numbers.clone()),
            hotplug_slots: self.hotplug_slots,
            io_threads: self.io_threads,
            memory_guarantee_percent: self.memory_guarantee_percent,
            ..VmUpdate::default()
        };
        macro_rules! include {
            ($name:ident) => {
                patch.$name = Clone::clone(&self.$name).into();
            };
        }
        crate::vm_table!(added include);
        patch.check_settings()
    }
}

impl VmUpdate {
    /// Validates the changes that do not depend on the cluster.
    pub fn check_settings(&self) -> Result<(), ApiError> {
        // These refusals are released decisions, so the rows' bounds cannot replace them.
        (self.migration_downtime_ms.iter()).try_for_each(check_downtime)?;
        self.notes.as_deref().map_or(Ok(()), check_notes)?;
        self.tags.as_deref().map_or(Ok(()), check_tags)?;
        (self.rtc_offset_seconds.iter()).try_for_each(check_rtc_offset)?;
        self.slot_numbers.iter().try_for_each(check_slot_numbers)?;
        (self.hotplug_slots.iter()).try_for_each(check_hotplug_slots)?;
        self.io_threads.iter().try_for_each(check_io_threads)?;
        (self.memory_guarantee_percent.iter()).try_for_each(check_guarantee)?;
        macro_rules! check {
            ($name:ident) => {
                Setting::of(VM_SETTINGS, stringify!($name)).check(&self.$name)?;
            };
        }
        crate::vm_table!(added check);
        Ok(())
    }
}

/// Whether the value in a patch is the one that a record has.
#[doc(hidden)]
pub fn is_same<New: Clone + Into<Old>, Old: PartialEq>(new: &New, old: &Old) -> bool {
    new.clone().into() == *old
}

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
