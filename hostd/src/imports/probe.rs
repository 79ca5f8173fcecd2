//! Read-only requests with a common deadline, for dry runs and source checks.

use std::collections::BTreeMap;

use api::FaultCode;
use hostd_state::jobs::imports::SourceDatastore;
use hostd_vsphere::{Datastore, DatastoreFile, Disk, Entity, Error, Privilege, Vm};
use tokio::time::{Instant, timeout_at};

use super::faults::Problem;
use super::{Session, files};
use crate::storage::remote::{Depth, RemoteError};

/// The privileges that an import can need: their type of object, and their purpose.
#[rustfmt::skip]
pub(super) const PRIVILEGES: [(Privilege, Entity, &str); 7] = [
    (Privilege::Browse, Entity::Datastore, "reading disks"),
    (Privilege::FileManagement, Entity::Datastore, "reading disks"),
    (Privilege::PowerOff, Entity::Vm, "shutting sources down"),
    (Privilege::PowerOn, Entity::Vm, "rollbacks and failed cutovers"),
    (Privilege::CreateSnapshot, Entity::Vm, "warm copies and protected instant cutovers"),
    (Privilege::RemoveSnapshot, Entity::Vm, "warm copies and protected instant cutovers"),
    (Privilege::Export, Entity::Vm, "vSAN, Virtual Volumes and warm copies of locked files"),
];

/// The privileges that the user lacks, by the ID of each object.
pub(super) type Missing = BTreeMap<String, Vec<Privilege>>;

pub(super) struct Probe {
    pub(super) session: Session,
    pub(super) deadline: Instant,
}

/// Why a probe has no result. Unlike its sources, the message names no server, user, VM or file.
#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum Failure {
    #[error("the time limit was reached")]
    Timeout,
    #[error("{}", without_names(.0))]
    Server(Error),
    #[error("{cause}")]
    Reader { cause: String, problem: Problem },
}

impl Probe {
    /// A probe that reads from the VM's ESXi host where it can, as a copy does.
    pub(super) fn via_host_of(&self, vm: &Vm) -> Self {
        let (mut session, deadline) = (self.session.clone(), self.deadline);
        session.client = session.client.via_host(vm.state.host.as_deref());
        Self { session, deadline }
    }

    /// Awaits a request until the deadline.
    pub(super) async fn run<T, E: Into<Failure>>(
        &self,
        request: impl Future<Output = Result<T, E>>,
    ) -> Result<T, Failure> {
        if Instant::now() >= self.deadline {
            return Err(Failure::Timeout);
        }
        let result = timeout_at(self.deadline, Box::pin(request)).await;
        result.map_err(|_| Failure::Timeout)?.map_err(Into::into)
    }

    pub(super) async fn missing_privileges(
        &self,
        entity: Entity,
        mut ids: Vec<String>,
    ) -> Result<Missing, Failure> {
        ids.retain(|id| !id.is_empty());
        ids.sort();
        ids.dedup();
        let (client, wanted) = (&self.session.client, privileges_on(entity));
        let missing = self
            .run(client.missing_privileges(entity, &ids, &wanted))
            .await?;
        Ok(ids.into_iter().zip(missing).collect())
    }

    pub(super) async fn size(&self, file: &DatastoreFile) -> Result<u64, Failure> {
        self.run(self.session.client.file_size(file)).await
    }

    /// Reads and discards a range, and returns its length.
    pub(super) async fn read(
        &self,
        file: &DatastoreFile,
        offset: u64,
        length: u64,
    ) -> Result<u64, Failure> {
        let read = self
            .session
            .client
            .read_range(file, offset, length as usize);
        self.run(read).await.map(|_| length)
    }

    /// Reads a byte at an offset, which fails if the file is locked or the server ignores ranges.
    pub(super) async fn read_byte(&self, file: &DatastoreFile) -> Result<(), Failure> {
        self.read(file, 1, 1).await.map(drop)
    }

    /// Parses a disk's descriptors, and returns the first extent of the link with this index.
    pub(super) async fn extent(&self, disk: &Disk, link: usize) -> Result<DatastoreFile, Failure> {
        let remote = files::of(&self.session, disk)?;
        let links = self.run(remote.inspect()).await?;
        let paths = links
            .get(link)
            .map(|it| it.extent_paths())
            .unwrap_or_default();
        let found = paths.first().zip(disk.chain.first());
        let file = found.and_then(|(path, top)| DatastoreFile::parse(&top.datacenter, path));
        file.ok_or_else(|| {
            let cause = "a disk's descriptors do not match the files that the server lists";
            let next = "consolidate or clone the source VM in vSphere";
            Failure::from(Problem::permanent(FaultCode::SourceDisk, cause, next))
        })
    }

    /// Parses the headers and directories of a disk's newest `links`.
    pub(super) async fn open(&self, disk: &Disk, links: usize) -> Result<(), Failure> {
        let remote = files::of(&self.session, disk)?;
        self.run(remote.layers(Depth::Top(links))).await.map(drop)
    }
}

impl Failure {
    /// The full description, with names and a remedy. `None` after a timeout.
    pub(super) fn problem(&self) -> Option<Problem> {
        match self {
            Self::Timeout => None,
            Self::Server(error) => Some(Problem::from(error.clone())),
            Self::Reader { problem, .. } => Some(problem.clone()),
        }
    }

    pub(super) fn is_lock(&self) -> bool {
        matches!(self, Self::Server(Error::FileLocked(_)))
    }

    /// Whether `/folder` does not serve a file, as opposed to a lock, a privilege or an outage.
    pub(super) fn is_unserved(&self) -> bool {
        match self {
            Self::Server(Error::NotFound(_) | Error::Protocol(_) | Error::Transfer { .. }) => true,
            Self::Server(error @ Error::Status { .. }) => !error.is_temporary(),
            _ => false,
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Server(error)
    }
}

impl From<Problem> for Failure {
    fn from(problem: Problem) -> Self {
        let cause = "the disk's files are incomplete".to_owned();
        Self::Reader { cause, problem }
    }
}

impl From<RemoteError> for Failure {
    fn from(error: RemoteError) -> Self {
        let cause = match &error {
            RemoteError::Source(source) => match source.downcast_ref::<Error>() {
                Some(error) => return Self::Server(error.clone()),
                None => "a request failed".to_owned(),
            },
            RemoteError::Unusable { cause, .. } => format!("a file cannot be used: {cause}"),
            RemoteError::ParentChanged { .. } => "a snapshot has a CID mismatch".to_owned(),
            RemoteError::Truncated | RemoteError::OutOfRange | RemoteError::Host { .. } => {
                error.to_string()
            }
        };
        let problem = Problem::from(error);
        Self::Reader { cause, problem }
    }
}

/// The disks of an accessible VM.
pub(super) fn disks(vm: &Vm) -> &[Disk] {
    match &vm.config {
        Ok(config) if vm.state.connected => &config.disks,
        _ => &[],
    }
}

/// Whether a disk has unencrypted VMDK files that only its VM writes.
pub(super) fn is_plain(disk: &Disk) -> bool {
    !(disk.rdm || disk.encrypted || disk.shared || disk.chain.is_empty())
}

/// Whether a datastore of this type stores extents as objects, which `/folder` does not serve.
pub(super) fn has_objects(kind: &str) -> bool {
    matches!(
        kind.to_ascii_lowercase().as_str(),
        "vsan" | "vsand" | "vvol"
    )
}

/// A datastore's space before any snapshot. `None` while it is inaccessible.
pub(super) fn space(datastore: &Datastore) -> Option<SourceDatastore> {
    Some(SourceDatastore {
        name: datastore.name.clone(),
        capacity_bytes: datastore.capacity?,
        free_bytes: datastore.free?,
        delta_bytes: 0,
    })
}

fn privileges_on(entity: Entity) -> Vec<Privilege> {
    let rows = PRIVILEGES.into_iter().filter(|row| row.1 == entity);
    rows.map(|row| row.0).collect()
}

fn without_names(error: &Error) -> String {
    match error {
        Error::AddressRefused { .. } => "the address is not allowed for downloads".to_owned(),
        Error::Unreachable { cause, .. } => format!("the connection failed: {cause}"),
        Error::Thumbprint(_) => {
            "vCenter has no matching thumbprint for the host's certificate".to_owned()
        }
        Error::CertificateChanged { .. } => "the server's certificate has changed".to_owned(),
        Error::InvalidLogin { .. } => "the server refused the user name or password".to_owned(),
        Error::NoPermission { privilege, .. } => format!("the user lacks {privilege}"),
        Error::FileLocked(_) => "a file is locked, or the server cannot open it".to_owned(),
        Error::NotFound(_) => "the server did not find the file or object".to_owned(),
        Error::OutOfRange { .. } => "a file is shorter than expected".to_owned(),
        Error::Busy(_) => "the server is busy".to_owned(),
        Error::Fault { kind, .. } => format!("the server reported {kind}"),
        Error::Status { status, .. } => format!("the server answered with HTTP status {status}"),
        Error::Protocol(cause) | Error::Transfer { cause, .. } => {
            format!("the server's reply is not valid: {cause}")
        }
        Error::Url(_)
        | Error::Tls(_)
        | Error::NotAuthenticated
        | Error::FreeLicence
        | Error::Unsupported(_) => error.to_string(),
        _ => "the server refused the request".to_owned(),
    }
}
