//! Collects the contention history from the hosts that measured it.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::contention::{DiskHistory, IoSeries, NicHistory, StorageHistory, VmContention};
use api::ids::{HostId, VmId, VolumeId};
use api::names::Name;
use api::projects::ObjectKind;
use axum::extract::{self, Path};
use axum::routing::get;
use axum::{Json, Router};
use futures_util::future::join_all;
use hostd_state::State;
use hostd_state::records::space::Storage;
use hostd_state::rules::access::Resource;
use hostd_sys::lock;
use uuid::Uuid;

use super::{CPU_THROTTLED_PERCENT, CPU_WAIT_PERCENT, MEMORY_STALL_PERCENT};
use super::{DROPS, INBOUND_BYTES, OPERATIONS, OUTBOUND_BYTES, THROTTLED_PERCENT};
use super::{Device, add, latency_ms, storage_key};
use crate::balancing::fetch;
use crate::monitoring::history::{Point, Values, Window};
use crate::monitoring::{Archives, Monitor, PEER_TIMEOUT};

/// Whether the caller may view a resource.
pub(super) type Viewer<'a> = &'a (dyn Fn(&State, Resource) -> bool + Sync);

/// The points of one VM from all hosts.
pub(super) struct Measured {
    pub(super) vm: Vec<Point>,
    pub(super) devices: Vec<(Device, Vec<Point>)>,
    pub(super) unreachable_hosts: Vec<Name>,
}

/// The routes for other hosts.
pub(in crate::monitoring) fn routes() -> Router<Arc<Monitor>> {
    type This = extract::State<Arc<Monitor>>;
    let points = |this: This, Path((object, seconds))| async move {
        Json(lock(&this.contention).points(object, seconds))
    };
    let means = |this: This, Path((seconds, first, end))| async move {
        let steps = first..end;
        Json(lock(&this.contention).means(&Window { seconds, steps }))
    };
    Router::new()
        .route("/monitoring/contention/{object}/{seconds}", get(points))
        .route("/monitoring/means/{seconds}/{first}/{end}", get(means))
}

impl Monitor {
    pub(crate) async fn vm_contention(
        &self,
        vm: VmId,
        seconds: u64,
        views: Viewer<'_>,
    ) -> VmContention {
        let window = Window::ending(self.now_s(), seconds);
        let measured = self.measured(vm, &window).await;
        let own = window.averages(&measured.vm);
        let mut history = VmContention::default();
        (history.step_seconds, history.times) = (window.step_seconds(), window.times());
        history.cpu_wait_percent = column(&own, CPU_WAIT_PERCENT);
        history.cpu_throttled_percent = column(&own, CPU_THROTTLED_PERCENT);
        history.memory_stall_percent = column(&own, MEMORY_STALL_PERCENT);
        history.unreachable_hosts = measured.unreachable_hosts;
        for (device, points) in measured.devices {
            let values = window.averages(&points);
            match device {
                Device::Disk(volume, _) => {
                    let name = self.cluster.read(|it| volume_name(it, volume, views));
                    let mut disk = DiskHistory::new(volume, name);
                    disk.io = io_series(&values);
                    disk.throttled_percent = column(&values, THROTTLED_PERCENT);
                    history.disks.push(disk);
                }
                Device::Nic(mac) => {
                    let mut nic = NicHistory::default();
                    nic.mac = mac;
                    nic.receive_bytes_per_second = column(&values, INBOUND_BYTES);
                    nic.transmit_bytes_per_second = column(&values, OUTBOUND_BYTES);
                    nic.packets_per_second = column(&values, OPERATIONS);
                    nic.drops_per_second = column(&values, DROPS);
                    nic.throttled_percent = column(&values, THROTTLED_PERCENT);
                    history.nics.push(nic);
                }
            }
        }
        history
    }

    pub(crate) async fn storage_history(&self, storage: Storage, seconds: u64) -> StorageHistory {
        let window = Window::ending(self.now_s(), seconds);
        let only = match &storage {
            Storage::Pool(_) => None,
            Storage::Local(host) => Some(std::slice::from_ref(host)),
        };
        let key = storage_key(storage);
        let (parts, missing) = self.collect(Archives::Contention, key, seconds, only).await;
        let mut history = StorageHistory::default();
        (history.step_seconds, history.times) = (window.step_seconds(), window.times());
        let mut totals = vec![None; history.times.len()];
        for (_, points) in parts {
            for (total, values) in totals.iter_mut().zip(window.averages(&points)) {
                if let Some(values) = values {
                    add(total.get_or_insert_default(), &values);
                }
            }
        }
        (history.io, history.unreachable_hosts) = (io_series(&totals), missing);
        history
    }

    /// Requests each device separately, because the size of a reply is limited, and only from the
    /// hosts on which the VM has run.
    pub(super) async fn measured(&self, vm: VmId, window: &Window) -> Measured {
        let (from, seconds) = (Archives::Contention, window.seconds);
        let (mut parts, mut unreachable_hosts) = self.collect(from, vm.0, seconds, None).await;
        parts.retain(|(_, points)| !points.is_empty());
        let ids = |parts: &[(HostId, Vec<Point>)]| parts.iter().map(|it| it.0).collect();
        let joined = |parts: Vec<(HostId, Vec<Point>)>| -> Vec<Point> {
            parts.into_iter().flat_map(|it| it.1).collect()
        };
        let all = |state: &State| state.vm(vm).map(|vm| Device::all(state, vm));
        let (mut hosts, mut devices): (Vec<HostId>, _) = (ids(&parts), Vec::new());
        for device in self.cluster.read(all).unwrap_or_default() {
            let key = device.key(vm);
            let (parts, missing) = self.collect(from, key, seconds, Some(&hosts)).await;
            // A host that fails meanwhile costs only one timeout.
            hosts = ids(&parts);
            unreachable_hosts.extend(missing);
            devices.push((device, joined(parts)));
        }
        Measured {
            vm: joined(parts),
            devices,
            unreachable_hosts,
        }
    }

    /// The mean of every object in a window, for each host that answers.
    pub(super) async fn means(&self, window: &Window) -> Vec<BTreeMap<Uuid, Point>> {
        let hosts: Vec<_> = self.cluster.read(|state| {
            let up = state.hosts().filter(|it| it.is_up() || it.id == self.host);
            up.map(|host| host.id).collect()
        });
        let Window { seconds, steps } = window;
        let path = &format!("/monitoring/means/{seconds}/{}/{}", steps.start, steps.end);
        let replies = hosts.into_iter().map(|host| async move {
            if host == self.host {
                return lock(&self.contention).means(window);
            }
            let reply = fetch(&*self.others, host, path, PEER_TIMEOUT).await;
            reply.unwrap_or_default()
        });
        join_all(replies).await
    }
}

/// A right on a VM does not include its volumes.
pub(super) fn volume_name(state: &State, id: VolumeId, views: Viewer<'_>) -> String {
    let is_visible = views(state, Resource::Object(ObjectKind::Volume, id.0));
    let volume = state.volume(id).filter(|_| is_visible);
    volume.map_or_else(|| id.to_string(), |volume| volume.name.to_string())
}

fn column(averages: &[Option<Values>], index: usize) -> Vec<Option<f32>> {
    averages.iter().map(|it| Some((*it)?[index])).collect()
}

fn io_series(averages: &[Option<Values>]) -> IoSeries {
    let mut io = IoSeries::default();
    io.read_bytes_per_second = column(averages, INBOUND_BYTES);
    io.write_bytes_per_second = column(averages, OUTBOUND_BYTES);
    io.iops = column(averages, OPERATIONS);
    io.latency_ms = averages.iter().map(|it| latency_ms(it.as_ref()?)).collect();
    io
}
