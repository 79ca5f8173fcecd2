//! Lists VMs, and resolves their folders, datastores and networks.

use std::collections::HashMap;
use std::fmt::{self, Write};

use crate::properties::{Object, Selection};
use crate::session::Session;
use crate::{Client, Error, Vm, VmState, vm};

/// A VM takes about 15 KiB of a reply, and one with many disks and snapshots far more.
const VMS_PER_PAGE: usize = 50;
const OTHERS_PER_PAGE: usize = 1000;
/// Bounds on the memory of a listing.
const VMS_BYTES_MAX: usize = 128 << 20;
const OTHERS_MAX: usize = 100_000;
/// vSphere allows 80 characters, each of up to four bytes.
const NAME_MAX: usize = 512;
const PATH_MAX: usize = 2048;

const OTHERS: [Selection<'static>; 6] = [
    ("Folder", &["name", "parent"]),
    ("Datacenter", &["name", "parent"]),
    ("VirtualApp", &["name", "parentFolder", "parentVApp"]),
    ("Datastore", &["summary.type"]),
    ("DistributedVirtualPortgroup", &["name", "key"]),
    ("OpaqueNetwork", &["name", "summary"]),
];

impl Client {
    /// All VMs and templates that the user may see, in the server's order.
    pub async fn list_vms(&self) -> Result<Vec<Vm>, Error> {
        self.with_session(|session| async move { list_vms(&session).await })
            .await
    }

    /// One VM. This also reads all folders, datastores and networks, but no other VM.
    pub async fn vm(&self, id: &str) -> Result<Vm, Error> {
        self.with_session(|session| async move {
            let inventory = Inventory::read(&session).await?;
            let object = session.read(vm::ALL, id).await?;
            vm::parse(&object, &inventory)
        })
        .await
    }

    /// The state of one VM, in one small call.
    pub async fn vm_state(&self, id: &str) -> Result<VmState, Error> {
        self.with_session(|session| async move {
            let object = session.read(vm::STATE, id).await?;
            match object.fault {
                Some(fault) => Err(fault),
                None => vm::state(&object),
            }
        })
        .await
    }
}

async fn list_vms(session: &Session) -> Result<Vec<Vm>, Error> {
    let inventory = Inventory::read(session).await?;
    let (mut vms, mut size) = (Vec::new(), Size(0));
    let mut visit = |object: Object| {
        let vm = match vm::parse(&object, &inventory) {
            // It was deleted during the listing.
            Err(Error::NotFound(_)) => return Ok(()),
            result => result?,
        };
        write!(size, "{vm:?}").map_err(|_| too_large())?;
        vms.push(vm);
        Ok(())
    };
    session.list(&[vm::ALL], VMS_PER_PAGE, &mut visit).await?;
    Ok(vms)
}

fn too_large() -> Error {
    Error::Protocol("the inventory is too large".to_owned())
}

/// Estimates the memory of VMs by the length of their debug output, and fails at the limit.
struct Size(usize);

impl Write for Size {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.0 += text.len();
        (self.0 <= VMS_BYTES_MAX).then_some(()).ok_or(fmt::Error)
    }
}

/// What VMs refer to.
#[derive(Default)]
pub(crate) struct Inventory {
    root: String,
    count: usize,
    containers: HashMap<String, Container>,
    /// Types by datastore ID.
    pub(crate) datastores: HashMap<String, String>,
    /// Names by the ID that an adapter's backing has: a port group key or an NSX network ID.
    pub(crate) networks: HashMap<String, String>,
}

/// A folder, datacenter or vApp.
struct Container {
    /// Escaped, as the server sent it.
    name: String,
    parent: String,
    is_datacenter: bool,
}

impl Inventory {
    pub(crate) fn new(root: &str) -> Self {
        Self {
            root: root.to_owned(),
            ..Self::default()
        }
    }

    async fn read(session: &Session) -> Result<Self, Error> {
        let mut inventory = Self::new(&session.singletons.root_folder);
        let mut visit = |object: Object| inventory.add(&object);
        session.list(&OTHERS, OTHERS_PER_PAGE, &mut visit).await?;
        Ok(inventory)
    }

    pub(crate) fn add(&mut self, object: &Object) -> Result<(), Error> {
        let bounded = |text: &str| {
            let fits = text.len() <= NAME_MAX;
            fits.then(|| text.to_owned()).ok_or_else(too_large)
        };
        let text = |path: &str| bounded(&object.get(path).text);
        self.count += 1;
        if self.count > OTHERS_MAX {
            return Err(too_large());
        }
        let (id, name) = (bounded(&object.id)?, text("name")?);
        match object.kind.as_str() {
            "Datastore" => {
                self.datastores.insert(id, text("summary.type")?);
            }
            // A container that cannot be read makes the path of its VMs unknown.
            _ if name.is_empty() => {}
            "DistributedVirtualPortgroup" => {
                self.networks.insert(text("key")?, unescape(&name));
            }
            "OpaqueNetwork" => {
                let id = bounded(&object.get("summary").get("opaqueNetworkId").text)?;
                self.networks.insert(id, unescape(&name));
            }
            "Folder" | "Datacenter" | "VirtualApp" => {
                let container = Container {
                    name,
                    parent: bounded(parent(object))?,
                    is_datacenter: object.kind == "Datacenter",
                };
                self.containers.insert(id, container);
            }
            _ => {}
        }
        Ok(())
    }

    /// The path of a VM's datacenter, and its folders. `None` if they do not lead to the root.
    pub(crate) fn locate(&self, vm: &Object) -> Option<(String, Vec<String>)> {
        let (mut path, mut length) = (Vec::new(), 0);
        let mut id = parent(vm);
        while id != self.root {
            let container = self.containers.get(id)?;
            // This also ends a cycle.
            length += container.name.len() + 1;
            if length > PATH_MAX {
                return None;
            }
            path.push(container);
            id = &container.parent;
        }
        path.reverse();
        let datacenter = path.iter().position(|it| it.is_datacenter)?;
        let above: Vec<&str> = path[..=datacenter].iter().map(|it| &*it.name).collect();
        // The datacenter's root VM folder is hidden in vSphere's own clients too.
        let below = path.iter().skip(datacenter + 2);
        let below = below.map(|it| unescape(&it.name)).collect();
        Some((above.join("/"), below))
    }
}

/// The container of a VM or of another container. Members of a vApp have no parent folder.
fn parent(object: &Object) -> &str {
    let candidates = ["parent", "parentFolder", "parentVApp"].map(|path| object.get(path));
    let found = candidates.into_iter().find(|it| it.exists());
    found.map_or("", |it| &it.text)
}

/// Decodes the three characters that vSphere escapes in names.
pub(crate) fn unescape(name: &str) -> String {
    let name = name.replace("%2f", "/").replace("%2F", "/");
    let name = name.replace("%5c", "\\").replace("%5C", "\\");
    name.replace("%25", "%")
}
