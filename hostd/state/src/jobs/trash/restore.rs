//! Restores an entry of the trash, with the deleted volumes and images that it needs.

use api::ids::{BackupId, ImageId, VmId, VolumeId};
use api::names::{NAME_LEN_MAX, Name};
use api::projects::ObjectKind;
use api::trash::TrashRestore;
use api::vms::DEVICES_MAX;
use uuid::Uuid;

use crate::records::access::ObjectId;
use crate::records::{Meta, Refused, State};
use crate::rules::projects::{check_quota, check_references};
use crate::transitions::edits::check_name;
use crate::transitions::step::copy_without_logs;
use crate::transitions::trash::links::Resolver;
use crate::transitions::vms::life;
use crate::transitions::{Step, backups, images, trash, volumes};

impl State {
    /// What would differ from the time of the deletion. Empty if the restore would be refused.
    pub fn trash_restore_notes(&self, id: Uuid, spec: &TrashRestore) -> Vec<String> {
        let macs = Vec::from_iter((0..DEVICES_MAX).map(|it| format!("02:ff:ff:ff:ff:{it:02x}")));
        let (mut state, project) = (self.clone(), self.project_of(id).unwrap_or_default());
        let mut step = Step::begin(&mut state, self.revision() + 1, &Meta::default());
        (step.within(project, |step| restore(step, id, spec, &macs))).unwrap_or_default()
    }
}

/// Returns the notes. May fail after changing the state.
pub(super) fn restore(
    step: &mut Step<'_>,
    id: Uuid,
    spec: &TrashRestore,
    macs: &[String],
) -> Result<Vec<String>, Refused> {
    let state = &*step.state;
    let entry = state.trash_entry(id).filter(|it| it.with.is_none());
    let entry = (entry.cloned()).ok_or_else(|| Refused::not_found("trash entry", id))?;
    let is_lost = |it: Uuid| state.is_purging(it) || state.is_being_deleted(it);
    if state.trashed_needs(id).into_iter().any(is_lost) {
        return Err(Refused::wrong_phase(
            "the object, or one that it needs, is being purged",
            "wait for the purge to finish",
        ));
    }
    let network = spec.network.as_ref().map(|reference| {
        let found = state.network_ref(reference).map(|it| it.id);
        found.ok_or_else(|| Refused::not_found("network", reference))
    });
    let mut resolver = Resolver {
        network: network.transpose()?,
        drop_nics: spec.drop_nics,
        macs,
        names: &entry.names,
        notes: Vec::new(),
    };
    let objects = state.trash_restores(id);
    let project = state.project_of(id).unwrap_or_default();
    // The command's own project is checked with every request.
    let others = objects.iter().filter_map(|it| state.project_of(it.id));
    let others = Vec::from_iter(others.filter(|it| *it != project));
    let before = (!others.is_empty()).then(|| copy_without_logs(step.state));
    for object in &objects {
        let name = spec.name.as_ref().filter(|_| object.id == id);
        reveal(step, *object, name, &mut resolver)?;
    }
    // A caller with a grant on one VM gets back what that VM had.
    step.within(project, |step| match &entry.links {
        Some(links) => resolver.vm(step, links),
        None => reconnect_template(step, id, &mut resolver),
    })?;
    check_references(step.state)?;
    if let Some(before) = before {
        (others.iter()).try_for_each(|it| check_quota(&before, step.state, *it))?;
    }
    for object in objects {
        let text = (object.id == id).then(|| resolver.notes.join("; "));
        step.note_trash_restored(object.id, &text.unwrap_or_default());
    }
    Ok(resolver.notes)
}

/// Returns an object to its project, under a name that is free.
fn reveal(
    step: &mut Step<'_>,
    object: ObjectId,
    asked: Option<&Name>,
    resolver: &mut Resolver<'_>,
) -> Result<(), Refused> {
    let (state, ObjectId { kind, id }) = (&*step.state, object);
    let old = state.object(kind, id).map(|it| it.name.clone());
    let old = old.ok_or_else(|| Refused::not_found(kind.noun(), id))?;
    let numbered = (1..=u16::MAX).filter_map(|number| {
        let suffix = match number {
            1 => "-restored".to_owned(),
            number => format!("-restored-{number}"),
        };
        let stem = old.as_str().chars().take(NAME_LEN_MAX - suffix.len());
        (stem.collect::<String>() + &suffix).parse::<Name>().ok()
    });
    let free = || {
        let mut names = std::iter::once(old.clone()).chain(numbered);
        names.find(|it| check_name(state, kind, id, it).is_ok())
    };
    let name = asked.cloned().or_else(free).unwrap_or_else(|| old.clone());
    check_name(state, kind, id, &name)?;
    if name.as_str() != old.as_str() {
        if asked.is_none() {
            let noun = kind.noun();
            resolver.note(format!(
                "the name of {noun} `{old}` is taken, so it is now `{name}`"
            ));
        }
        rename(step, object, name)?;
    }
    step.state.trash.entries.remove(&id);
    trash::set_hidden(step, object, false);
    Ok(())
}

fn rename(step: &mut Step<'_>, ObjectId { kind, id }: ObjectId, name: Name) -> Result<(), Refused> {
    match kind {
        ObjectKind::Vm => {
            let mut vm = life::get(step, VmId(id))?;
            vm.name = name;
            step.put_vm(vm);
        }
        ObjectKind::Volume => {
            let mut volume = volumes::get(step, VolumeId(id))?;
            volume.name = name;
            step.put_volume(volume);
        }
        ObjectKind::Image => {
            let mut image = images::get(step, ImageId(id))?;
            image.name = name;
            step.put_image(image);
        }
        ObjectKind::Template => {
            if let Some(mut template) = step.state.templates.all.get(id).cloned() {
                template.config.name = name;
                step.state.templates.all.put(template);
            }
        }
        ObjectKind::Backup => backups::change(step, BackupId(id), |it| it.name = name),
        ObjectKind::Network | ObjectKind::SecurityGroup | ObjectKind::Router => {}
    }
    Ok(())
}

/// Resolves the NICs of a template, and shares the images of a shared one again.
fn reconnect_template(
    step: &mut Step<'_>,
    id: Uuid,
    resolver: &mut Resolver<'_>,
) -> Result<(), Refused> {
    let Some(mut template) = step.state.templates.all.get(id).cloned() else {
        return Ok(());
    };
    resolver.template(step.state, &mut template)?;
    let images = Vec::from_iter(template.images());
    template.revision = step.revision;
    step.state.templates.all.put(template);
    let is_shared = step.state.templates.all.is_shared(id);
    for image in images {
        if is_shared && step.state.image(image).is_some() && !step.state.images.is_shared(image.0) {
            let (kind, id) = (ObjectKind::Image, image.0);
            crate::transitions::projects::share(step, ObjectId { kind, id }, true)?;
        }
    }
    Ok(())
}
