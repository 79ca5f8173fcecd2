//! Downloads a whole disk as a stream-optimized VMDK, from any type of datastore.
//!
//! Each disk gets its own lease, because vSAN can answer the second download of a lease with an
//! empty stream. The path of a download is a credential, and appears in no error.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::Request;
use hyper::body::Incoming;
use hyper::header::COOKIE;
use tokio::time::{Instant, timeout};

use crate::error::printable;
use crate::lease::{self, Lease};
use crate::tls::Pin;
use crate::transport::Connection;
use crate::xml::{Element, reference};
use crate::{Client, Config, Endpoint, Error, fault};

const HARDWARE: &[&str] = &["config.hardware"];
const WHAT: &str = "the exported disk";

/// What to export.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExportSource<'a> {
    /// The VM with this ID, which must be off.
    Vm(&'a str),
    /// The snapshot with this ID. Its VM may run.
    Snapshot(&'a str),
}

/// A download, which cannot seek or resume. Its lease is renewed in the background, and aborted
/// when this is dropped.
pub struct Export {
    body: Incoming,
    connection: Connection,
    lease: Lease,
    has_data: bool,
    failure: Option<Error>,
}

impl Client {
    /// Starts the download of the disk with this [`crate::Disk::key`].
    pub async fn export_disk(&self, source: ExportSource<'_>, key: i32) -> Result<Export, Error> {
        let (kind, id, method) = match source {
            ExportSource::Vm(id) => ("VirtualMachine", id, "ExportVm"),
            ExportSource::Snapshot(id) => ("VirtualMachineSnapshot", id, "ExportSnapshot"),
        };
        let this = &reference("_this", kind, id);
        let lease = self
            .with_session(|session| async move { Lease::acquire(session, method, this).await })
            .await;
        let mut lease = lease.map_err(fault::busy_if_blocked)?;
        let opened = Box::pin(open(&mut lease, kind, id, key)).await;
        match opened {
            Ok((body, connection)) => Ok(Export {
                body,
                connection,
                lease,
                has_data: false,
                failure: None,
            }),
            Err(error) => {
                lease.abort().await;
                Err(fault::busy_if_blocked(error))
            }
        }
    }
}

impl Export {
    /// The next piece of the stream, or `None` at its end. Cancelling the call loses no data.
    ///
    /// The server announces no length. The caller's parser must bound the stream, and accept the
    /// disk only with the expected capacity and an end-of-stream marker.
    pub async fn read(&mut self) -> Result<Option<Bytes>, Error> {
        // After an error, the body would report a normal end.
        if let Some(error) = &self.failure {
            return Err(error.clone());
        }
        let result = self.receive().await;
        self.failure = result.as_ref().err().cloned();
        result
    }

    /// Sets the progress that the vSphere Client shows.
    pub fn set_progress(&self, percent: u8) {
        self.lease.percent.store(percent.min(99), Ordering::Relaxed);
    }

    /// Releases the lease after a download. After an error, the VM may have been changed during it.
    pub async fn complete(self) -> Result<(), Error> {
        self.lease.complete().await
    }

    /// Ends the download and releases the lease. If the server is unreachable, the lease expires.
    pub async fn abort(self) {
        drop(self.connection);
        self.lease.abort().await;
    }

    async fn receive(&mut self) -> Result<Option<Bytes>, Error> {
        let timeouts = self.lease.session.transport.config.timeouts;
        let started = Instant::now();
        let cause = loop {
            let frame = timeout(timeouts.idle, self.body.frame()).await;
            match frame {
                Ok(Some(Ok(frame))) => {
                    if let Ok(data) = frame.into_data()
                        && !data.is_empty()
                    {
                        self.has_data = true;
                        return Ok(Some(data));
                    }
                }
                Ok(Some(Err(error))) => break error.to_string(),
                Ok(None) if self.has_data => return Ok(None),
                Ok(None) => break "the stream is empty".to_owned(),
                Err(_) if self.lease.is_lost() => return Err(lease::lost()),
                Err(_) if started.elapsed() >= timeouts.export_idle => {
                    break "timed out".to_owned();
                }
                Err(_) => {}
            }
        };
        Err(Error::ExportInterrupted(cause))
    }
}

async fn open(
    lease: &mut Lease,
    kind: &str,
    id: &str,
    key: i32,
) -> Result<(Incoming, Connection), Error> {
    let ready = lease.ready().await?;
    let session = &lease.session;
    // The lease now keeps the hardware from changing.
    let source = session.read((kind, HARDWARE), id).await?.complete()?;
    let device = device_url(ready.get("info"), source.get("config.hardware"), key)?;
    let (endpoint, pin, target) = locate(device, &session.transport.config)?;
    let mut head = Request::get(target);
    if endpoint == session.transport.config.endpoint {
        head = head.header(COOKIE, &session.cookie);
    }
    let transport = session.transport.peer(endpoint, pin);
    let (response, connection) = transport.stream(WHAT, head).await?;
    match response.status().as_u16() {
        200 => Ok((response.into_body(), connection)),
        status @ (401 | 404 | 429) => {
            Err(Error::ExportInterrupted(format!("HTTP status {status}")))
        }
        status => Err(Error::Status {
            what: WHAT.to_owned(),
            status,
        }),
    }
}

/// The entry of a lease for one disk. Its key looks like `/vm-7/ParaVirtualSCSIController1:0`.
///
/// The API does not define the controller's number. Other clients take it for the bus, or for the
/// index among controllers of that type. The numberings that explain all keys must agree.
pub(crate) fn device_url<'a>(
    info: &'a Element,
    hardware: &Element,
    key: i32,
) -> Result<&'a Element, Error> {
    let unknown = || Error::Protocol(format!("the export does not identify the disk {key}"));
    let mut offered = BTreeMap::new();
    for device in info.all("deviceUrl").filter(|it| it.get("disk").is_true()) {
        let slot = device.get("key").text.rsplit('/').next();
        if offered.insert(slot.unwrap_or_default(), device).is_some() {
            return Err(unknown());
        }
    }
    let mut candidates = BTreeSet::new();
    for slots in numberings(hardware) {
        if offered.keys().all(|slot| slots.contains_key(*slot)) {
            candidates.insert(offered.keys().copied().find(|slot| slots[*slot] == key));
        }
    }
    match (candidates.pop_first(), candidates.is_empty()) {
        (Some(Some(slot)), true) => Ok(offered[slot]),
        _ => Err(unknown()),
    }
}

/// The keys of all disks by their slots, with controllers numbered by bus and by index.
fn numberings(hardware: &Element) -> [BTreeMap<String, i32>; 2] {
    let number = |device: &Element, name: &str| device.get(name).number::<i32>();
    let mut buses: BTreeMap<String, BTreeMap<i32, i32>> = BTreeMap::new();
    for device in hardware.all("device") {
        if let (Some(bus), Some(key)) = (number(device, "busNumber"), number(device, "key")) {
            buses
                .entry(printable(&device.kind))
                .or_default()
                .insert(bus, key);
        }
    }
    let mut controllers = BTreeMap::new();
    for (kind, buses) in buses {
        for (index, (bus, key)) in buses.into_iter().enumerate() {
            controllers.insert(key, [format!("{kind}{bus}"), format!("{kind}{index}")]);
        }
    }
    [0usize, 1].map(|numbering| {
        let disks = hardware.all("device").filter(|it| it.kind == "VirtualDisk");
        let slots = disks.filter_map(|disk| {
            let controller = &controllers.get(&number(disk, "controllerKey")?)?[numbering];
            let unit = number(disk, "unitNumber")?;
            Some((format!("{controller}:{unit}"), number(disk, "key")?))
        });
        slots.collect::<BTreeMap<String, i32>>()
    })
}

/// The server, certificate and path of a download. The host `*` is the configured server.
pub(crate) fn locate(device: &Element, config: &Config) -> Result<(Endpoint, Pin, String), Error> {
    let invalid = || Error::Protocol("the export has no valid HTTPS URL".to_owned());
    let url = device.get("url").text.strip_prefix("https://");
    let (authority, path) = url.and_then(|it| it.split_once('/')).ok_or_else(invalid)?;
    let server = &config.endpoint;
    let endpoint = match authority.strip_prefix("*:") {
        Some(port) => Endpoint::new(server.host(), port.parse().map_err(|_| invalid())?)?,
        None if authority == "*" => server.clone(),
        None => Endpoint::parse(&printable(authority)).map_err(|_| invalid())?,
    };
    let pin = match Pin::supplied_in(device) {
        Some(pin) if endpoint != *server => pin,
        _ if endpoint.host() == server.host() => Pin::Configured(config.fingerprint),
        _ => {
            let host = endpoint.authority();
            return Err(Error::Thumbprint(format!(
                "vCenter has no thumbprint for {host}"
            )));
        }
    };
    Ok((endpoint, pin, format!("/{path}")))
}
