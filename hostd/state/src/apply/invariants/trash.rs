//! What is always true of the trash.

use api::ids::ImageId;

use super::Wrong;
use crate::records::State;

pub(super) fn check(state: &State, wrong: &mut Wrong) {
    let (entries, purging) = (&state.trash.entries, &state.trash.purging);
    let is_counted = state.trashed_count() == entries.len() + purging.len();
    wrong.unless(is_counted, || "a hidden object has no entry".into());
    for id in entries.keys().chain(purging.keys()) {
        wrong.unless(state.is_trashed(*id), || {
            format!("entry {id} is not hidden")
        });
        let is_needed = (state.image_users(ImageId(*id)).iter()).any(|it| !state.is_trashed(*it));
        wrong.unless(!is_needed, || {
            format!("image {id} is in the trash and in use")
        });
    }
    for (id, entry) in entries {
        let is_listed = entry.with.is_none_or(|it| state.is_trashed(it));
        wrong.unless(is_listed, || format!("entry {id} belongs to no entry"));
    }
    for vm in state.vms() {
        let is_trashed = state.is_trashed(vm.id.0);
        let holds = match is_trashed {
            true => {
                let links = vm.nics.len() + vm.folders.len() + vm.passthrough.len();
                links == 0
                    && !(vm.is_up() || vm.autostart)
                    && vm.volumes().all(|it| state.sole_user(it) == Some(vm.id))
            }
            false => {
                let mut used = crate::rules::projects::ownership::used_by(vm);
                // An undo point can include a deleted volume, but the guest cannot have it.
                let retained = Vec::from_iter(vm.retained().into_iter().map(|it| it.0));
                !used.any(|it| state.is_trashed(it.id) && !retained.contains(&it.id))
            }
        };
        wrong.unless(holds, || {
            format!("vm `{}` links the trash with what is live", vm.name)
        });
    }
}
