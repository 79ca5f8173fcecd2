//! Lets the blocking VMDK reader read the files of a datastore.

use std::io;
use std::sync::mpsc;

use hostd_sys::tasks::{spawn, spawn_blocking};
use hostd_vsphere::{Client, DatastoreFile, Disk, Error};
use vmm::disk::content::{Medium, Parts, VmdkChain, VmdkFiles};

use super::faults::{Problem, interrupted};

/// Opens the snapshot chain of a disk whose VM is off. Reading from it blocks.
pub(super) async fn open_chain(client: &Client, disk: &Disk) -> Result<VmdkChain, Problem> {
    let Some(top) = disk.chain.first().cloned() else {
        let cause = format!("{} has no files", disk.label.escape_debug());
        let next = "remove the disk from the source VM, then retry";
        return Err(Problem::permanent("source_disk", cause, next));
    };
    let mut files = Datastores {
        client: client.clone(),
        datacenter: top.datacenter.clone(),
        descriptors: disk.chain.clone(),
    };
    let opened = spawn_blocking(move || VmdkChain::open(&mut files, &top.to_string())).await;
    Ok(opened.map_err(|_| interrupted())??)
}

/// Files by their paths of the form `[datastore] folder/name`.
struct Datastores {
    client: Client,
    datacenter: String,
    /// The chain as the server lists it, newest first.
    descriptors: Vec<DatastoreFile>,
}

impl VmdkFiles for Datastores {
    fn open(&mut self, path: &str) -> io::Result<Parts> {
        let file = DatastoreFile::parse(&self.datacenter, path);
        let file = file.ok_or_else(|| io::Error::other("it is not on a known datastore"))?;
        let (client, named) = (self.client.clone(), file.clone());
        let length = wait_for(async move { client.file_size(&named).await })?;
        Ok(Parts::new(RemoteFile {
            client: self.client.clone(),
            file,
            length,
        }))
    }

    fn resolve(&self, referrer: &str, reference: &str) -> String {
        resolve(&self.descriptors, referrer, reference)
    }
}

/// A descriptor names a parent in another folder by a path below `/vmfs/volumes`, which only the
/// server can translate. Everything else is beside the descriptor.
fn resolve(descriptors: &[DatastoreFile], referrer: &str, reference: &str) -> String {
    let mut rest = (descriptors.iter()).skip_while(|file| file.to_string() != referrer);
    let name = reference.rsplit('/').next();
    match (rest.next(), rest.next()) {
        (_, Some(parent)) if Some(parent.name()) == name => parent.to_string(),
        (Some(own), _) if !reference.contains('/') => own.sibling(reference).to_string(),
        // Without a datastore, this cannot be opened.
        _ => format!("/{}", reference.trim_start_matches('/')),
    }
}

struct RemoteFile {
    client: Client,
    file: DatastoreFile,
    length: u64,
}

impl Medium for RemoteFile {
    fn length(&self) -> u64 {
        self.length
    }

    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        let length = into.len();
        if at.saturating_add(length as u64) > self.length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if length > 0 {
            let (client, file) = (self.client.clone(), self.file.clone());
            let bytes = wait_for(async move { client.read_range(&file, at, length).await })?;
            into.copy_from_slice(&bytes);
        }
        Ok(())
    }
}

/// Runs a request from one of the runtime's blocking threads. Unlike `block_on`, this returns when
/// the runtime shuts down. The error contains a [`Problem`].
fn wait_for<T: Send + 'static>(
    request: impl Future<Output = Result<T, Error>> + Send + 'static,
) -> io::Result<T> {
    let (sender, receiver) = mpsc::sync_channel(1);
    spawn(async move {
        let _ = sender.send(request.await.map_err(Problem::from));
    });
    let result = receiver.recv().unwrap_or_else(|_| Err(interrupted()));
    result.map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_parent_is_where_the_server_says_and_an_extent_is_beside_its_descriptor() {
        let (top, base) = ("[fast] web/web-000001.vmdk", "[slow] gold/gold.vmdk");
        let chain = [top, base].map(|path| DatastoreFile::parse("DC", path).unwrap());
        for (referrer, reference, path) in [
            (top, "/vmfs/volumes/5f3a/gold/gold.vmdk", base),
            (top, "web-delta.vmdk", "[fast] web/web-delta.vmdk"),
            (base, "gold-flat.vmdk", "[slow] gold/gold-flat.vmdk"),
            (base, "../db/db-flat.vmdk", "/../db/db-flat.vmdk"),
            (base, "[fast] db/db.vmdk", "/[fast] db/db.vmdk"),
        ] {
            assert_eq!(resolve(&chain, referrer, reference), path);
        }
    }
}
