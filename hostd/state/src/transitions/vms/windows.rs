//! The settings from which hosts generate the answer file of a Windows guest.
//!
//! They extend a VM's [seed settings](seeds), which hold the computer name and the addresses.
//! So static addresses are checked, declared and renumbered as they are for cloud-init. Errors
//! never quote a password or a product key.

use api::cloud_init::CloudInit;
use api::events::Noun;
use api::ids::VmId;
use api::users::Secret;
use api::vms::VmPhase;
use api::windows::{DomainJoin, WindowsCustomization};

use super::{life, seeds};
use crate::records::vms::seeds::{Answers, Setup, WindowsRecord};
use crate::records::{Feature, Outcome, Refused, State, VmRecord, VmReport};
use crate::rules::vms::spec;
use crate::transitions::Step;

/// How long a guest runs with its answer file if no agent reports the end of the setup.
const SETUP_MS_MAX: u64 = 86_400_000;
/// The length of a NetBIOS name without its suffix.
const COMPUTER_NAME_LEN_MAX: usize = 15;
/// In UTF-16 code units: the most that Windows' sign-in screen accepts.
const PASSWORD_LEN_MAX: usize = 127;
const TEXT_LEN_MAX: usize = 1024;
/// The characters that Windows forbids in account names.
const NOT_IN_USER_NAMES: &str = "\"/\\[]:;|=,+*?<>@";

/// The computer name and the network settings, in the form that seeds have.
pub(crate) fn seed_settings(request: &WindowsCustomization) -> CloudInit {
    CloudInit {
        hostname: request.computer_name.clone(),
        interfaces: request.interfaces.clone(),
        dns_servers: request.dns_servers.clone(),
        dns_search: request.dns_search.clone(),
        ..CloudInit::default()
    }
}

/// Validates the settings of a new VM and stores them in `vm`. `seed` comes from [`seed_settings`].
pub(crate) fn configure(
    step: &Step<'_>,
    vm: &mut VmRecord,
    request: &WindowsCustomization,
    mut seed: CloudInit,
) -> Result<(), Refused> {
    if !vm.os.knows_hyperv() {
        return Err(Refused::invalid(
            format!(
                "Windows settings do not apply to the guest OS `{}`",
                vm.os.as_str()
            ),
            "set the guest OS to a version of Windows, or use cloud-init",
        ));
    }
    let name = seed.hostname.take();
    let name = name.unwrap_or_else(|| vm.name.hostname().replace('.', "-"));
    check_computer_name(&name)?;
    check_network(vm, request)?;
    let windows = record(request, vm.rtc_offset_seconds == 0)?;
    seeds::configure(step, vm, Some(&seed))?;
    if let Some(stored) = &mut vm.cloud_init {
        stored.config.hostname = Some(name);
        stored.windows = Some(windows);
    }
    spec::check_slots(step.state, vm)
}

/// Forgets the secrets. The drive and the addresses stay, so this works in any phase.
pub(crate) fn delete_answer_file(step: &mut Step<'_>, id: VmId) -> Result<Outcome, Refused> {
    let mut vm = life::get(step, id)?;
    let Some(windows) = vm.cloud_init.as_mut().and_then(|it| it.windows.as_mut()) else {
        return Err(Refused::invalid(
            format!("VM `{}` has no answer file", vm.name),
            "choose a VM that was deployed with Windows settings",
        ));
    };
    windows.has_stale_disc = step.state.has(Feature::AnswerFileExpiry);
    (windows.answers, windows.setup) = (None, Setup::default());
    step.put_vm(vm);
    Ok(Outcome::object(id.0))
}

/// Applies a host's report about the setup. Returns `None` if it changes nothing.
pub(super) fn observed(vm: &mut VmRecord, report: &VmReport) -> Option<()> {
    let windows = vm.cloud_init.as_mut()?.windows.as_mut()?;
    match report {
        VmReport::WindowsNamed if windows.awaits_name() => windows.setup.is_named = true,
        // The destination of a migration may have been launched with the file.
        VmReport::AnswerFileRemoved if windows.has_stale_disc && vm.migrations.active.is_none() => {
            windows.has_stale_disc = false;
        }
        _ => return None,
    }
    Some(())
}

/// Whether a guest runs with its answer file, so that the steady time has to advance.
pub(crate) fn needs_clock(state: &State) -> bool {
    let is_offered = |vm: &VmRecord| vm.windows().is_some_and(|it| it.offered().is_some());
    state.has(Feature::AnswerFileExpiry)
        && (state.vms()).any(|vm| is_offered(vm) && vm.phase == VmPhase::Running)
}

/// Expires answer files: those of all VMs at a tick, otherwise those of the changed VMs.
pub(crate) fn proceed(step: &mut Step<'_>, is_tick: bool) {
    let state = &*step.state;
    if !state.has(Feature::AnswerFileExpiry) {
        return;
    }
    let changed = step.changes.iter().filter(|it| it.noun == Noun::Vm);
    let changed = changed.filter_map(|it| state.vm(VmId(it.id)));
    let due: Vec<VmRecord> = match is_tick {
        true => state.vms().filter_map(|vm| advanced(state, vm)).collect(),
        false => changed.filter_map(|vm| advanced(state, vm)).collect(),
    };
    for vm in due {
        step.put_vm(vm);
    }
}

/// The VM with the present progress of its setup, if that has changed. After the setup, the guest
/// loses the file. The cluster keeps it while a revert could make Windows Setup run again.
fn advanced(state: &State, vm: &VmRecord) -> Option<VmRecord> {
    let old = vm.windows().filter(|it| it.answers.is_some())?;
    let (mut new, snapshots) = (old.clone(), &vm.snapshots);
    let setup = &mut new.setup;
    if setup.reverts != snapshots.reverts {
        let current = snapshots
            .current
            .as_ref()
            .and_then(|it| snapshots.named(it));
        let numbers = current.map(|it| it.number).zip(setup.last_snapshot);
        if numbers.is_none_or(|(number, last)| number <= last) {
            (*setup, new.has_stale_disc) = (Setup::default(), false);
        }
        setup.reverts = snapshots.reverts;
    }
    let is_settled = snapshots.work.is_none();
    if setup.last_snapshot.is_none() {
        let now = state.steady_time();
        let since = setup.running_since.unwrap_or(now);
        let ran_ms = setup.ran_ms.saturating_add(now.0.saturating_sub(since.0));
        match vm.phase == VmPhase::Running && state.host(vm.host).is_some_and(|it| it.is_up()) {
            true => setup.running_since = Some(since),
            false => (setup.ran_ms, setup.running_since) = (ran_ms, None),
        }
        let reboots =
            matches!(vm.phase, VmPhase::Starting | VmPhase::Stopped) && vm.on_disk.is_none();
        if is_settled && (ran_ms >= SETUP_MS_MAX || (setup.is_named && reboots)) {
            (setup.last_snapshot, new.has_stale_disc) = (Some(snapshots.last), true);
        }
    }
    let is_unneeded = |last| snapshots.taken.iter().all(|it| it.number > last);
    if is_settled && setup.last_snapshot.is_some_and(is_unneeded) {
        (new.answers, new.setup) = (None, Setup::default());
    }
    let mut vm = (new != *old).then(|| vm.clone())?;
    vm.cloud_init.as_mut()?.windows = Some(new);
    Some(vm)
}

fn record(request: &WindowsCustomization, is_utc: bool) -> Result<WindowsRecord, Refused> {
    let password = &request.administrator_password;
    check_text("administrator password", &password.0, PASSWORD_LEN_MAX)?;
    if let Some(zone) = &request.time_zone_id {
        check_time_zone_id(zone)?;
    }
    if let Some(join) = &request.domain {
        check_join(join)?;
    }
    let locale = request.locale.as_deref().unwrap_or("en-US");
    check_locale(locale)?;
    if let Some(key) = &request.product_key {
        check_product_key(key)?;
    }
    // Windows reads the clock as local time.
    let utc = is_utc.then(|| "UTC".to_owned());
    Ok(WindowsRecord {
        time_zone_id: request.time_zone_id.clone().or(utc),
        domain: request.domain.as_ref().map(|join| join.name.clone()),
        answers: Some(Answers {
            administrator_password: password.clone(),
            locale: locale.to_owned(),
            product_key: request.product_key.clone(),
            join: request.domain.clone(),
        }),
        setup: Setup::default(),
        has_stale_disc: false,
    })
}

fn invalid(what: &str, text: &str, hint: &str) -> Refused {
    let text = text.escape_debug().to_string();
    Refused::invalid(format!("`{text:.80}` is not a valid {what}"), hint)
}

/// Windows Setup stops at an invalid name, and would shorten a long one to that of another VM.
fn check_computer_name(name: &str) -> Result<(), Refused> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    let is_valid = name.len() <= COMPUTER_NAME_LEN_MAX
        && name.bytes().all(is_allowed)
        && !name.bytes().all(|byte| byte.is_ascii_digit())
        && !name.starts_with('-')
        && !name.ends_with('-');
    let hint = "specify a computer name of at most 15 letters, digits, `-` and `_`, including the \
                VM's number; it cannot have only digits, or start or end with `-`";
    is_valid
        .then_some(())
        .ok_or_else(|| invalid("computer name", name, hint))
}

fn check_network(vm: &VmRecord, request: &WindowsCustomization) -> Result<(), Refused> {
    let (joins, has_dns) = (request.domain.is_some(), !request.dns_servers.is_empty());
    if vm.nics.is_empty() && (joins || has_dns) {
        return Err(Refused::invalid(
            format!("VM `{}` has no NIC for DNS servers or a domain", vm.name),
            "add a NIC",
        ));
    }
    let statics = request.interfaces.iter().filter(|it| it.address.is_some());
    if joins && !has_dns && statics.count() >= vm.nics.len() {
        return Err(Refused::invalid(
            "a guest without DHCP needs a DNS server to find its domain",
            "specify the domain's DNS servers",
        ));
    }
    Ok(())
}

/// Refuses what XML cannot hold or a keyboard cannot enter. The error does not quote the text.
fn check_text(what: &str, text: &str, len_max: usize) -> Result<(), Refused> {
    if !(1..=len_max).contains(&text.encode_utf16().count()) {
        return Err(Refused::invalid(
            format!("the {what} must have 1 to {len_max} characters"),
            format!("specify another {what}"),
        ));
    }
    if text.contains(|c: char| c.is_control() || matches!(c, '\u{fffe}' | '\u{ffff}')) {
        return Err(Refused::invalid(
            format!("the {what} contains a control character or a noncharacter"),
            "remove tabs, line breaks and other invisible characters",
        ));
    }
    Ok(())
}

fn check_join(join: &DomainJoin) -> Result<(), Refused> {
    seeds::domain_name("domain name", &join.name)?;
    check_text("domain password", &join.password.0, TEXT_LEN_MAX)?;
    check_text("domain user", &join.user, TEXT_LEN_MAX)?;
    let is_name =
        |part: &str| !part.is_empty() && !part.contains(|c| NOT_IN_USER_NAMES.contains(c));
    if !join.user.splitn(2, ['\\', '@']).all(is_name) {
        let hint = "use `user`, `DOMAIN\\user` or `user@domain`";
        return Err(invalid("domain user", &join.user, hint));
    }
    if let Some(unit) = &join.organizational_unit {
        check_text("organizational unit", unit, TEXT_LEN_MAX)?;
        let upper = unit.to_ascii_uppercase();
        if !upper.starts_with("OU=") || !upper.contains("DC=") {
            let hint = "use a distinguished name such as OU=Servers,DC=example,DC=org";
            return Err(invalid("organizational unit", unit, hint));
        }
    }
    Ok(())
}

fn check_time_zone_id(zone: &str) -> Result<(), Refused> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b" .()+-".contains(&byte);
    let is_valid = (1..=128).contains(&zone.len()) && zone.bytes().all(is_allowed);
    let hint = "use a name that `tzutil /l` lists, such as `W. Europe Standard Time`";
    is_valid
        .then_some(())
        .ok_or_else(|| invalid("Windows time zone", zone, hint))
}

fn check_locale(locale: &str) -> Result<(), Refused> {
    let is_part = |part: &str| {
        (2..=8).contains(&part.len()) && part.bytes().all(|byte| byte.is_ascii_alphanumeric())
    };
    let is_valid = (2..=4).contains(&locale.split('-').count()) && locale.split('-').all(is_part);
    let hint = "use a language and a region, such as en-US";
    is_valid
        .then_some(())
        .ok_or_else(|| invalid("locale", locale, hint))
}

fn check_product_key(key: &Secret) -> Result<(), Refused> {
    let is_group = |it: &str| it.len() == 5 && it.bytes().all(|byte| byte.is_ascii_alphanumeric());
    if key.0.split('-').count() == 5 && key.0.split('-').all(is_group) {
        return Ok(());
    }
    Err(Refused::invalid(
        "the product key is not valid",
        "use five groups of five characters, separated by `-`",
    ))
}
