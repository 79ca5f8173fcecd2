//! Storage pools and resource pools.

use api::endpoints;
use api::resource_pools::SHARES_NORMAL;

use super::noun::Noun;
use crate::schema::{Kind, flag, id, list, name, number, object, reference, set, string};

pub fn pool() -> Noun {
    let nfs = vec![
        string("server", "The server's address or name.")
            .required()
            .normalized(),
        string("export", "The exported path.")
            .required()
            .normalized(),
    ];
    let ceph = vec![
        list("monitors", Kind::Text, "The monitors' addresses.")
            .required()
            .normalized(),
        string("pool", "The Ceph pool.").required().replaces(),
        string("user", "The client name, without `client.`.")
            .required()
            .normalized(),
        string("key", "The client's key.").secret(),
    ];
    let iscsi = vec![
        string("portal", "The portal's address.")
            .required()
            .normalized(),
        string("target", "The target's IQN.").required().replaces(),
        string("user", "The CHAP user."),
        string("secret", "The CHAP secret.").secret(),
        reference(
            "state_pool_id",
            "The pool for UEFI variables and TPM state.",
        )
        .replaces(),
    ];
    let lvm = vec![
        reference("host_id", "The host that has the disks.")
            .required()
            .replaces(),
        set("disks", Kind::Text, "The IDs from `lqx pool disks`.")
            .required()
            .replaces(),
        flag("mirrored", "Keep two copies.").replaces(),
        list(
            "erase",
            Kind::Text,
            "The disks whose data may be destroyed.",
        )
        .optional()
        .creation_only(),
    ];
    let attributes = vec![
        id(),
        name(),
        object("nfs", "An NFS export.", nfs)
            .at("kind.nfs")
            .replaces(),
        object("ceph_rbd", "A pool of a Ceph cluster.", ceph)
            .at("kind.ceph_rbd")
            .replaces(),
        object("iscsi", "The LUNs of an iSCSI target.", iscsi)
            .at("kind.iscsi")
            .replaces(),
        object("lvm_thin", "A host's own disks.", lvm)
            .at("kind.lvm_thin")
            .replaces(),
        number("bytes_per_second", "The default rate limit of a disk.")
            .at("limits.bytes_per_second"),
        number("operations_per_second", "The default IOPS limit of a disk.")
            .at("limits.operations_per_second"),
    ];
    Noun {
        create: Some(&endpoints::pool_create.info),
        update: Some(&endpoints::pool_update.info),
        delete: Some(&endpoints::pool_delete.info),
        one_of: &["nfs", "ceph_rbd", "iscsi", "lvm_thin"],
        update_only: &["limits"],
        ..Noun::read_only(
            "pool",
            "A storage pool.",
            attributes,
            &endpoints::pool_get.info,
        )
    }
}

pub fn resource_pool() -> Noun {
    let attributes = vec![
        id(),
        name(),
        reference("parent_id", "The parent resource pool."),
        reference(
            "project_id",
            "The project whose VMs belong to this resource pool.",
        ),
        number("cpu_shares", "The weight under CPU contention.")
            .at("cpu.shares")
            .default(SHARES_NORMAL),
        number("cpu_reservation_millicores", "The guaranteed CPU time.")
            .at("cpu.reservation_millicores")
            .default(0),
        number("cpu_limit_millicores", "The limit of CPU time.").at("cpu.limit_millicores"),
        number("memory_shares", "The weight under memory contention.")
            .at("memory.shares")
            .default(SHARES_NORMAL),
        number("memory_reservation_mib", "The reserved memory.")
            .at("memory.reservation")
            .default(0),
        number("memory_limit_mib", "The limit of memory.").at("memory.limit"),
        number(
            "memory_guarantee_percent",
            "The memory guarantee of VMs that set none.",
        )
        .at("memory.guarantee_percent"),
    ];
    let doc = "CPU and memory shares, reservations and limits for a group of VMs.";
    Noun {
        create: Some(&endpoints::resource_pool_create.info),
        update: Some(&endpoints::resource_pool_update.info),
        delete: Some(&endpoints::resource_pool_delete.info),
        ..Noun::read_only(
            "resource_pool",
            doc,
            attributes,
            &endpoints::resource_pool_get.info,
        )
    }
}
