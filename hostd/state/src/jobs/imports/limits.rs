//! Bounds on what a source can put into the log and the state, and on a plan's settings.

use api::import_plans::{
    BANDWIDTH_MAX, CONCURRENCY_MAX, ImportMode, ImportPlanCreate, PLAN_BYTES_MAX, PLAN_VMS_MAX,
    SHUTDOWN_TIMEOUT_MAX, SYNC_INTERVAL_MAX,
};
use api::import_sources::{ImportSourceVm, SOURCE_TEXT_MAX, SOURCE_VM_BYTES_MAX};
use api::vms::NOTES_LEN_MAX;
use api::{ErrorCode, FaultCode};
use serde::Serialize;

use crate::records::{Fault, Feature, Refused, State};

/// Largest identity of a source VM, in bytes of JSON.
pub(super) const IDENTITY_BYTES_MAX: usize = 128 << 10;
/// Largest plan together with the identities of its unfinished copies, in bytes of JSON.
pub(super) const RECORD_BYTES_MAX: usize = 8 * PLAN_BYTES_MAX;
/// Longest text of a source that a message quotes, in bytes.
const QUOTE_MAX: usize = 120;

pub(super) fn json_bytes(value: &impl Serialize) -> usize {
    serde_json::to_vec(value).map_or(usize::MAX, |json| json.len())
}

fn shortened(characters: impl Iterator<Item = char>, bytes_max: usize) -> String {
    let mut bytes = 0;
    let fitting = characters.take_while(|c| {
        bytes += c.len_utf8();
        bytes <= bytes_max
    });
    fitting.collect()
}

/// The start of a text, with spaces in place of control characters.
pub(super) fn one_line(text: &str, bytes_max: usize) -> String {
    let printable = text.chars().map(|c| if c.is_control() { ' ' } else { c });
    shortened(printable, bytes_max)
}

/// A sentence or path from a source, in a form that can be stored.
pub(super) fn text(text: &str) -> String {
    one_line(text, SOURCE_TEXT_MAX)
}

/// A text of a source, for a message.
pub(super) fn quoted(text: &str) -> String {
    format!("`{}`", one_line(text, QUOTE_MAX))
}

/// An annotation in a form that is valid as a VM's notes.
pub(super) fn notes(text: &str) -> String {
    let is_allowed = |c: &char| !c.is_control() || matches!(c, '\n' | '\t');
    shortened(text.chars().filter(is_allowed), NOTES_LEN_MAX)
}

pub(super) fn fault(fault: &Fault) -> Fault {
    Fault::new(
        FaultCode::parse(&one_line(fault.code.as_str(), QUOTE_MAX)),
        one_line(&fault.cause, SOURCE_TEXT_MAX),
        one_line(&fault.next, SOURCE_TEXT_MAX),
    )
}

/// The VM as a plan stores it. The notes are read again at the cutover.
pub(super) fn stored(vm: &ImportSourceVm) -> ImportSourceVm {
    ImportSourceVm {
        notes: String::new(),
        ..vm.clone()
    }
}

pub(super) fn too_large(what: &str, bytes_max: usize, hint: &str) -> Refused {
    let message = format!("{what} is larger than {} KiB", bytes_max >> 10);
    Refused::new(ErrorCode::TooLarge, message, hint)
}

pub(super) fn check_vm(vm: &ImportSourceVm) -> Result<(), Refused> {
    // Guestinfo has its own limit, and counts only towards that of the plan.
    let mut rest = stored(vm);
    rest.details.guestinfo.clear();
    if json_bytes(&rest) <= SOURCE_VM_BYTES_MAX {
        return Ok(());
    }
    let what = format!("the source's description of VM {}", quoted(&vm.name));
    let hint = "export the VM as an OVA instead";
    Err(too_large(&what, SOURCE_VM_BYTES_MAX, hint))
}

pub(super) fn check_count(vms: usize) -> Result<(), Refused> {
    if (1..=PLAN_VMS_MAX).contains(&vms) {
        return Ok(());
    }
    Err(Refused::invalid(
        format!("a plan must have 1 to {PLAN_VMS_MAX} VMs, not {vms}"),
        "change the selection, or divide the VMs among several plans",
    ))
}

pub(super) fn check_vms(vms: &[ImportSourceVm]) -> Result<(), Refused> {
    check_count(vms.len())?;
    vms.iter().try_for_each(check_vm)?;
    if json_bytes(&vms) <= PLAN_BYTES_MAX {
        return Ok(());
    }
    let what = "the description of the selected VMs";
    let hint = "divide the VMs among several plans";
    Err(too_large(what, PLAN_BYTES_MAX, hint))
}

/// [`check_settings`], and the checks that depend on the cluster's level.
pub(super) fn check_settings_in(state: &State, spec: &ImportPlanCreate) -> Result<(), Refused> {
    check_settings(spec)?;
    let message = match (spec.require_snapshot, spec.mode) {
        (None | Some(false), _) | (_, ImportMode::Instant) => return Ok(()),
        _ if !state.has(Feature::GuardedImports) => {
            "`require_snapshot` requires the mode `instant`"
        }
        (_, ImportMode::Copy) => return Ok(()),
        _ => "`require_snapshot` requires the mode `instant` or `copy`",
    };
    Err(Refused::invalid(message, "omit the setting"))
}

pub(super) fn check_settings(spec: &ImportPlanCreate) -> Result<(), Refused> {
    let ranges = [
        ("concurrency", spec.concurrency, CONCURRENCY_MAX),
        (
            "sync_interval_seconds",
            spec.sync_interval_seconds,
            SYNC_INTERVAL_MAX,
        ),
        (
            "shutdown_timeout_seconds",
            spec.shutdown_timeout_seconds,
            SHUTDOWN_TIMEOUT_MAX,
        ),
        (
            "bandwidth_mib_per_second",
            spec.bandwidth_mib_per_second,
            BANDWIDTH_MAX,
        ),
    ];
    for (field, value, most) in ranges {
        if let Some(value) = value.filter(|value| !(1..=most).contains(value)) {
            return Err(Refused::invalid(
                format!("`{field}` must be 1 to {most}, not {value}"),
                "choose another value, or omit it",
            ));
        }
    }
    if spec.force_power_off && !spec.shut_down_sources {
        return Err(Refused::invalid(
            "`force_power_off` requires `shut_down_sources`",
            "set both, or neither",
        ));
    }
    if spec.sync_interval_seconds.is_some() && spec.mode != ImportMode::Warm {
        let message = "`sync_interval_seconds` requires the mode `warm`";
        return Err(Refused::invalid(message, "omit the setting"));
    }
    let (selection, mappings) = (&spec.selection, &spec.mappings);
    let lists: [(&str, Vec<&String>); 8] = [
        ("selection.vms", selection.vms.iter().collect()),
        ("selection.folders", selection.folders.iter().collect()),
        ("selection.patterns", selection.patterns.iter().collect()),
        ("selection.exclude", selection.exclude.iter().collect()),
        ("mappings.networks", mappings.networks.keys().collect()),
        ("mappings.datastores", mappings.datastores.keys().collect()),
        ("mappings.folders", mappings.folders.keys().collect()),
        ("mappings.names", mappings.names.keys().collect()),
    ];
    for (field, texts) in lists {
        let fits = |text: &&String| (1..=SOURCE_TEXT_MAX).contains(&text.len());
        if texts.len() > PLAN_VMS_MAX || !texts.iter().all(fits) {
            return Err(Refused::invalid(
                format!(
                    "`{field}` can have at most {PLAN_VMS_MAX} entries of 1 to {SOURCE_TEXT_MAX} bytes"
                ),
                "remove empty entries, or use folders and patterns",
            ));
        }
    }
    Ok(())
}
