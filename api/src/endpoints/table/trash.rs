//! Endpoints for the trash.

use crate::endpoints::Query;
use crate::trash::{
    TrashEmptied, TrashEmpty, TrashEntry, TrashRestore, TrashRestored, TrashSettings,
    TrashSettingsUpdate,
};

pub(super) const PURGE: Query = Query {
    name: "purge",
    doc: "Set to 1 to delete permanently instead of moving to the trash, which requires `destroy`.",
};

endpoints! {
    macro trash_endpoint_names;

    /// Lists the deleted objects that can be restored.
    trash_list(): trash Get "/trash", [View on Filtered], AnyHost, Run, NoBody => 200 JsonList<TrashEntry>;
    /// Restores an object, with the deleted volumes and images that it needs. Requires the actions
    /// that deleted them. A name must match only one entry.
    trash_restore(entry): trash Post "/trash/{entry}/restore", [View on Filtered], AnyHost, Run, Json<TrashRestore> => 200 Json<TrashRestored>;
    /// Deletes entries of the trash permanently.
    trash_empty(): trash Post "/trash/empty", [Destroy on Filtered], AnyHost, Run, Json<TrashEmpty> => 202 Json<TrashEmptied>;
    /// Returns how long deletions can be undone.
    trash_settings_get(): trash Get "/cluster/trash", [View on Filtered], AnyHost, Run, NoBody => 200 Json<TrashSettings>;
    /// Changes how long later deletions can be undone.
    trash_settings_update(): trash Patch "/cluster/trash", [ClusterAdmin on Cluster], AnyHost, Run, Json<TrashSettingsUpdate> => 200 Json<TrashSettings>;
}
