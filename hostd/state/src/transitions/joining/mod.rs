//! Adds hosts to the cluster and removes them.
//!
//! ```text
//!   asks ─► applicant ──approved──► member ──comes──► up ──removed──► gone
//!     │         └──────removed─────► gone     ▲
//!     └──────── with a valid token ───────────┘
//! ```
//!
//! Whoever asks proves nothing but that it knows its own claim, a random number whose hash is kept: only who knows it is
//! given what a member has to know, and only until the new host has come. The code that an administrator compares with
//! the host's console stands for key and claim together, so nobody else can have himself approved in its place.

pub(crate) mod creators;

use std::collections::BTreeSet;

use api::ErrorCode;
use api::events::{ChangeOp, Noun};
use api::ids::{HostId, JoinTokenId, TaskId, UserId};
use api::units::Millis;
use api::users::Secret;
use uuid::Uuid;

use crate::records::hosts::{Applicant, JoinTokenRecord};
use crate::records::images::ImageCopy;
pub use crate::records::refused::listed;
use crate::records::{
    Feature, HostRecord, ImageRecord, NetworkRecord, Outcome, PoolRecord, Reason, Refused, State,
    VmRecord,
};
use crate::rules::can;
use crate::rules::hosts::check_witness_limit;
use crate::rules::trash_space::Container;
use crate::transitions::images::{self, superseded};
use crate::transitions::{Step, everywhere, hosts, moves, pools, vms, volumes};

/// Most hosts that wait for approval: anybody who reaches the port may ask.
pub const APPLICANTS_MAX: usize = 64;
/// How long one waits since it asked last, once others need its place.
pub const APPLICANTS_KEEP: Millis = Millis(7 * 24 * 3600 * 1000);
/// Most join tokens that have not ended.
pub const TOKENS_MAX: usize = 256;
/// How many of the objects that a removal would lose its refusal names.
const LOSSES_MAX: usize = 100;

/// A host asks to join. Asking again changes nothing: the answer may have been lost.
pub(crate) fn join(
    step: &mut Step<'_>,
    asks: Applicant,
    token: Option<&Secret>,
) -> Result<Outcome, Refused> {
    let id = asks.id;
    if let Some(member) = step.state.host(id) {
        if member.claim.as_ref() == Some(&asks.claim) {
            return Ok(Outcome::object(id.0));
        }
        return Err(Refused::in_use(
            format!("host `{}` is already a member", member.name),
            "if the host was reinstalled, remove it from the cluster first",
        ));
    }
    let token = match token {
        Some(secret) => Some(valid(step, secret)?),
        None => None,
    };
    room(step, &asks)?;
    if let Some(mut token) = token {
        let witness = token.witness;
        if witness {
            check_witness_limit(step.state)?;
        }
        token.uses_left -= 1;
        let by = token.user();
        put_token(step, token);
        // Whoever only waits for approval does not keep the name from a host that needs none.
        let named = step
            .state
            .applicants
            .named(&asks.name)
            .map(|other| other.id);
        if let Some(other) = named.filter(|other| *other != id) {
            forget(step, other);
        }
        admit(step, asks, by, witness);
        return Ok(Outcome::object(id.0));
    }
    let known = step.state.applicants.get(id.0);
    if known.is_some_and(|known| known.claim != asks.claim) {
        return Err(Refused::in_use(
            format!(
                "host `{}` already has a pending join request with a different claim",
                asks.name
            ),
            "if that request is stale, remove the pending host first",
        ));
    }
    let named = step.state.applicants.named(&asks.name);
    if named.is_some_and(|other| other.id != id) {
        return Err(Refused::new(
            ErrorCode::Exists,
            format!(
                "a host named `{}` already has a pending join request",
                asks.name
            ),
            "use another host name, or remove the pending host",
        ));
    }
    let asks = Applicant {
        at: known.map_or(step.at, |known| known.at),
        revision: known.map_or(0, |known| known.revision),
        ..asks
    };
    if known == Some(&asks) {
        return Ok(Outcome::object(id.0));
    }
    if known.is_none() {
        make_room(step)?;
    }
    put_applicant(step, asks);
    Ok(Outcome::object(id.0))
}

/// Lets a host in that waits.
pub(crate) fn approve(step: &mut Step<'_>, id: HostId) -> Result<Outcome, Refused> {
    let Some(asks) = step.state.applicants.get(id.0).cloned() else {
        return match step.state.host(id) {
            Some(_) => Ok(Outcome::object(id.0)),
            None => Err(Refused::not_found("host", id)),
        };
    };
    room(step, &asks)?;
    admit(step, asks, step.by, false);
    Ok(Outcome::object(id.0))
}

/// No member has its name or its key.
fn room(step: &Step<'_>, asks: &Applicant) -> Result<(), Refused> {
    if step.state.hosts.named(&asks.name).is_some() {
        return Err(Refused::new(
            ErrorCode::Exists,
            format!("the cluster already has a host named `{}`", asks.name),
            "install the new host under another name",
        ));
    }
    hosts::key_free(step.state, asks.id, &asks.peer.key)
}

fn admit(step: &mut Step<'_>, asks: Applicant, by: Option<UserId>, witness: bool) {
    creators::admitted(step, asks.id, by);
    step.state.applicants.remove(asks.id.0);
    let id = asks.id;
    step.put_host(HostRecord {
        id,
        name: asks.name,
        version: asks.version,
        inventory: asks.inventory,
        numa: Vec::new(),
        weaknesses: Vec::new(),
        cpu: None,
        pci: Vec::new(),
        fingerprint: asks.fingerprint,
        boot_id: None,
        peer: Some(asks.peer),
        silent_since: None,
        up_since: None,
        restarted: false,
        lost_at: Vec::new(),
        claim: Some(asks.claim),
        maintenance: None,
        zone: None,
        memory_tier: None,
        witness,
        revision: 0,
    });
    everywhere::host_came::<NetworkRecord>(step, id);
    everywhere::host_came::<PoolRecord>(step, id);
}

fn put_applicant(step: &mut Step<'_>, mut applicant: Applicant) {
    applicant.revision = step.revision;
    step.changed(Noun::Host, applicant.id.0, ChangeOp::Put);
    step.state.applicants.put(applicant);
}

fn forget(step: &mut Step<'_>, id: HostId) {
    step.state.applicants.remove(id.0);
    step.changed(Noun::Host, id.0, ChangeOp::Deleted);
}

/// Those that have waited too long make room for another.
fn make_room(step: &mut Step<'_>) -> Result<(), Refused> {
    if step.state.applicants.len() < APPLICANTS_MAX {
        return Ok(());
    }
    let old = |a: &&Applicant| step.state.waited_ms(a.at, step.at) > APPLICANTS_KEEP.0;
    let old: Vec<_> = step.state.applicants.iter().filter(old).collect();
    if old.is_empty() {
        return Err(Refused::exhausted(
            format!("{APPLICANTS_MAX} hosts are already waiting for approval"),
            "approve or remove pending hosts",
        ));
    }
    let old: Vec<_> = old.into_iter().map(|applicant| applicant.id).collect();
    for id in old {
        forget(step, id);
    }
    Ok(())
}

/// The token with this hash, if it still lets somebody in.
fn valid(step: &Step<'_>, hash: &Secret) -> Result<JoinTokenRecord, Refused> {
    let mut tokens = step.state.join_tokens.values();
    let token = tokens.find(|token| token.hash == *hash);
    let token = token.filter(|token| token.uses_left > 0 && step.at < token.expires_at);
    let token = token.filter(|token| token.is_backed(step.state));
    if step.state.has(Feature::SuspendedTokens)
        && token.is_some_and(|it| step.state.is_suspended_token(it.id.0))
    {
        return Err(Refused::new(
            ErrorCode::Unauthenticated,
            "the join token is from a restored backup, and waits for the restore's confirmation",
            "create a new token, or join without a token and approve the host",
        ));
    }
    token.cloned().ok_or_else(|| {
        Refused::new(
            ErrorCode::Unauthenticated,
            "the join token is invalid, expired or used up",
            "create a new token, or join without a token and approve the host",
        )
    })
}

/// A token that lets hosts in. Sweeps those that have ended.
pub(crate) fn token_create(
    step: &mut Step<'_>,
    mut token: JoinTokenRecord,
) -> Result<Outcome, Refused> {
    creators::adopt(step, &mut token)?;
    if token.uses_left == 0 || token.expires_at <= step.at {
        return Err(Refused::invalid(
            "the token has no uses or has already expired",
            "choose at least one use and a later expiry, and check the host's clock",
        ));
    }
    let tokens = &step.state.join_tokens;
    if tokens.contains_key(&token.id) || tokens.values().any(|other| other.hash == token.hash) {
        return Err(Refused::exists("join token", token.id));
    }
    let sweeps = !step.state.has(Feature::SteadyClock) || tokens.len() >= TOKENS_MAX;
    let over = |t: &&JoinTokenRecord| t.uses_left == 0 || sweeps && t.expires_at <= step.at;
    let over: Vec<_> = tokens.values().filter(over).map(|t| t.id).collect();
    if tokens.len() - over.len() >= TOKENS_MAX {
        return Err(Refused::exhausted(
            format!("the limit of {TOKENS_MAX} join tokens has been reached"),
            "revoke unused tokens",
        ));
    }
    for id in over {
        remove_token(step, id);
    }
    let id = token.id;
    put_token(step, token);
    Ok(Outcome::object(id.0))
}

/// It lets nobody in any more.
pub(crate) fn token_revoke(step: &mut Step<'_>, id: JoinTokenId) -> Result<Outcome, Refused> {
    if !step.state.join_tokens.contains_key(&id) {
        return Err(Refused::not_found("join token", id));
    }
    remove_token(step, id);
    Ok(Outcome::object(id.0))
}

fn put_token(step: &mut Step<'_>, token: JoinTokenRecord) {
    step.changed(Noun::JoinToken, token.id.0, ChangeOp::Put);
    step.state.join_tokens.insert(token.id, token);
}

fn remove_token(step: &mut Step<'_>, id: JoinTokenId) {
    step.state.join_tokens.remove(&id);
    step.changed(Noun::JoinToken, id.0, ChangeOp::Deleted);
}

/// What is on a host: for instance ``vm `web` ``.
pub fn belongings(state: &State, host: HostId) -> Vec<String> {
    names(state, things(state, host, |_| true), |_| true)
}

/// What of that is lost with it.
pub fn lost_with(state: &State, host: HostId) -> Vec<String> {
    names(state, losses(state, host), |_| true)
}

/// Like [`lost_with`], if the host's images are copied to another host first.
pub fn lost_without_images(state: &State, host: HostId) -> Vec<String> {
    let is_no_image = |id| state.image(api::ids::ImageId(id)).is_none();
    names(state, losses(state, host), is_no_image)
}

fn names(state: &State, things: Vec<(Uuid, String)>, counts: impl Fn(Uuid) -> bool) -> Vec<String> {
    let counted = things.into_iter().filter(|it| counts(it.0));
    Vec::from_iter(counted.map(|(id, name)| name + state.trash_label(id)))
}

pub(crate) fn losses(state: &State, host: HostId) -> Vec<(Uuid, String)> {
    let mut lost = things(state, host, |vm| !state.outlives_its_host(vm));
    let vms = state
        .vms()
        .filter(|vm| vm.host == host && state.outlives_its_host(vm));
    lost.extend(vms.filter(|vm| state.has_local_firmware(vm)).map(|vm| {
        let what = format!("the UEFI variables and TPM state of vm `{}`", vm.name);
        (vm.id.0, what)
    }));
    lost
}

fn things(state: &State, host: HostId, counts: impl Fn(&VmRecord) -> bool) -> Vec<(Uuid, String)> {
    let vms = state.vms().filter(|vm| vm.host == host && counts(vm));
    let vms = vms.map(|vm| (vm.id.0, format!("vm `{}`", vm.name)));
    let volumes = state
        .volumes()
        .filter(|volume| volume.host == host && !state.is_shared(volume));
    let volumes = volumes.map(|volume| (volume.id.0, format!("volume `{}`", volume.name)));
    let images = sole_images(state, host).map(|it| (it.id.0, format!("image `{}`", it.name)));
    vms.chain(volumes).chain(images).collect()
}

/// The trash never needs `force`, but losing it needs `destroy`. A purge has to finish first.
fn check_trash(step: &Step<'_>, host: &HostRecord) -> Result<(), Refused> {
    let (state, what) = (&*step.state, format!("host `{}`", host.name));
    step.may_lose(&what, losses(state, host.id).into_iter().map(|it| it.0))?;
    let mut hidden = state.hidden_in(Container::Host(host.id)).into_iter();
    if host.is_up() && hidden.any(|it| state.trash_entry(it.id).is_none()) {
        let cause = format!("{what} is still removing the data of its trash");
        return Err(Reason::Preparing.refusal(state, cause));
    }
    Ok(())
}

/// The images of which no other host has a complete copy.
fn sole_images(state: &State, host: HostId) -> impl Iterator<Item = &ImageRecord> {
    let is_copied = |image: &ImageRecord| image.copies.values().any(|it| *it == ImageCopy::Ready);
    (state.images()).filter(move |image| image.host == host && !is_copied(image))
}

/// Has another host fetch the images that only this host stores.
pub(crate) fn hand_over_images(step: &mut Step<'_>, id: HostId) -> Result<Outcome, Refused> {
    let ready = sole_images(step.state, id).filter(|it| it.phase == api::images::ImagePhase::Ready);
    let ready: Vec<_> = ready.map(|it| it.id).collect();
    let heir = heir(step.state, id).ok_or_else(|| Refused::not_found("host", "any"))?;
    images::want_on(step, heir, ready);
    Ok(Outcome::object(id.0))
}

/// For a dry run: leaves the images of a reachable host as [`hand_over_images`] would in the end.
pub(crate) fn assume_handed_over(step: &mut Step<'_>, id: HostId) {
    let state = &*step.state;
    let Some(heir) = heir(state, id).filter(|_| state.host(id).is_some_and(|it| it.is_up())) else {
        return;
    };
    let ready = sole_images(state, id).filter(|it| it.phase == api::images::ImagePhase::Ready);
    for mut image in Vec::from_iter(ready.cloned()) {
        image.copies.insert(heir, ImageCopy::Ready);
        step.put_image(image);
    }
}

/// Takes a host out of the cluster, or sends one away that waits. What is on a host that answers is not given up; with
/// `force`, what is on a silent one's own disks is. VMs that have something elsewhere go to other hosts.
pub(crate) fn remove(step: &mut Step<'_>, id: HostId, force: bool) -> Result<Outcome, Refused> {
    if step.state.applicants.get(id.0).is_some() {
        forget(step, id);
        return Ok(Outcome::object(id.0));
    }
    let host = step.state.host(id);
    let host = host.ok_or_else(|| Refused::not_found("host", id))?;
    let name = &host.name;
    let Some(heir) = heir(step.state, id) else {
        if step.state.witness_count() > 0 {
            return Err(Refused::in_use(
                format!("host `{name}` is the last host that is not a witness"),
                "add another host first",
            ));
        }
        return Err(Refused::in_use(
            format!("host `{name}` is the last host in the cluster"),
            "to dissolve the cluster, reinstall the host",
        ));
    };
    let is_live = |id: Uuid| !step.state.is_trashed(id);
    let needs_force =
        !force && !host.is_up() && losses(step.state, id).iter().any(|it| is_live(it.0));
    if step.state.has(Feature::NamedLosses) && needs_force {
        let lost = lost_with(step.state, id);
        let (named, more) = lost.split_at(lost.len().min(LOSSES_MAX));
        let more = (!more.is_empty()).then(|| format!(" and {} more", more.len()));
        return Err(Refused::in_use(
            format!(
                "removing host `{name}` would lose {}{}",
                named.join(", "),
                more.unwrap_or_default()
            ),
            "wait until the host is online, or accept that with `force`; VMs on shared pools then move to other hosts",
        ));
    }
    pools::replicated::check_host_removal(step.state, host, force)?;
    let sole: Vec<_> = sole_images(step.state, id).collect();
    // A host that is up hands over the images in the trash too.
    let blocks = |id: Uuid| is_live(id) || (host.is_up() && sole.iter().any(|it| it.id.0 == id));
    let has = names(step.state, things(step.state, id, |_| true), blocks);
    let has_only_images = host.is_up() && !has.is_empty() && has.len() == sole.len();
    if step.state.has(Feature::ImageHandover) && has_only_images {
        return Err(images::handover_refusal(step.state, name, &sole));
    }
    if !has.is_empty() && (!force || host.silent_since.is_none()) {
        let hint = match host.silent_since {
            None => "move or delete these objects first; `force` applies only to unreachable hosts",
            Some(_) => {
                "wait until the host is online, or use `force`: VMs on shared pools move to other hosts and everything else on the host is lost"
            }
        };
        let what = format!("host `{name}` has {}", listed(&has));
        return Err(Refused::in_use(what, hint));
    }
    (doomed_vms(step.state, id).filter(|vm| is_live(vm.id.0)))
        .try_for_each(|vm| can::delete_data(step.state, vm))?;
    check_trash(step, host)?;
    let gone = host.clone();
    pools::datastore::fencing::host_removed(step, id);
    moves::mark::host_removed(step, id, heir);
    step.state.hosts.remove(id.0);
    step.state.encryption.hosts.remove(&id);
    step.changed(Noun::Host, id.0, ChangeOp::Deleted);
    give_up(step, &gone, heir);
    vms::lost::host_removed(step, &gone, heir);
    images::host_left(step, id);
    everywhere::host_left::<NetworkRecord>(step, id);
    pools::block::host_left(step, id);
    everywhere::host_left::<PoolRecord>(step, id);
    volumes::hand_over(step);
    vms::lost::host_left(step);
    images::copy_all_ahead(step);
    Ok(Outcome::object(id.0))
}

/// Who has from now on what could be anybody's: another host, one that is up and not in maintenance if there is one.
fn heir(state: &State, left: HostId) -> Option<HostId> {
    let others = state.compute_hosts().filter(|host| host.id != left);
    let heir = others.min_by_key(|host| (!host.is_up(), host.maintenance.is_some()));
    heir.map(|host| host.id)
}

/// The VMs that the removal of an unreachable host deletes.
fn doomed_vms(state: &State, host: HostId) -> impl Iterator<Item = &VmRecord> {
    // After a recovery, the survey may still find these volumes in a pool.
    let is_sought = |vm: &VmRecord| vm.volumes().any(|it| state.survey.stranded.contains(&it));
    (state.vms())
        .filter(move |vm| vm.host == host && !state.outlives_its_host(vm) && !is_sought(vm))
}

/// Whatever was on the host's own disks is not there any more, and who waits for it waits no longer. Of a VM that stays, a lost volume is
/// remembered as such: its snapshots may speak of it.
fn give_up(step: &mut Step<'_>, host: &HostRecord, heir: HostId) {
    let (why, host) = (format!("host `{}` was removed", host.name), host.id);
    let state = &step.state;
    let sought = state.survey.stranded.clone();
    let lost: Vec<_> = doomed_vms(state, host).cloned().collect();
    let volumes = state
        .volumes()
        .filter(|volume| volume.host == host && !state.is_shared(volume));
    let volumes: Vec<_> = volumes.cloned().collect();
    let mut waiting: BTreeSet<TaskId> = BTreeSet::new();
    for vm in lost {
        step.note_deletion(vm.id.0, &why);
        step.remove_vm(vm.id);
        waiting.extend(vm.tasks);
    }
    for volume in &volumes {
        waiting.extend(volume.task);
        if step.state.usage.volumes.contains_key(&volume.id) || sought.contains(&volume.id) {
            step.put_volume(volume.clone().lost(heir, step.at));
        } else {
            step.note_deletion(volume.id.0, &why);
            step.remove_volume(volume);
        }
    }
    // An unfinished copy in a shared pool outlives the host that stored its source.
    for volume in &volumes {
        volumes::fail_copies(step, volume.id, &volume.name);
    }
    for task in waiting {
        step.task_failed(task, superseded("host"));
    }
}
