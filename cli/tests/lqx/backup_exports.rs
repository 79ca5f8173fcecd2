//! Backup exports, read by the real `qemu-img`, `nbdinfo` and `nbdcopy`. The daemon, the volumes
//! and the VMM's disk layer are real; the guest is simulated.

use std::fs;
use std::process::Command;

use api::backup_exports::BackupExportCreate;
use api::users::Secret;
use hostd_testing::eventually;
use serde_json::Value;

use crate::lab::Lab;

const MIB: usize = 1 << 20;

/// Returns the standard output, or the standard error of a failure.
fn run(lab: &Lab, line: &str) -> Result<String, String> {
    let words = shlex::split(line).unwrap();
    let mut command = Command::new(&words[0]);
    let output = command
        .args(&words[1..])
        .current_dir(lab.file(""))
        .output()
        .unwrap();
    match output.status.success() {
        true => Ok(String::from_utf8(output.stdout).unwrap()),
        false => Err(String::from_utf8(output.stderr).unwrap()),
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

/// Returns the export, after saving its CA where NBD clients look for it.
fn create(lab: &Lab, flags: &str) -> Value {
    let created = lab.json(&format!("vm backup-export create web {flags}"));
    fs::write(lab.file("ca-cert.pem"), text(&created["ca_certificate"])).unwrap();
    created["export"].clone()
}

fn delete(lab: &Lab, export: &Value) {
    lab.ok(&format!(
        "vm backup-export delete web {}",
        text(&export["id"])
    ));
}

fn uri(export: &Value) -> String {
    format!("{}?tls-certificates=.", text(&export["disks"][0]["uri"]))
}

/// Whether this process listens at `address`. A connection might reach another test's cluster,
/// because exports have only a few fixed ports.
fn is_listening(address: &str) -> bool {
    let port: u16 = address.rsplit(':').next().unwrap().parse().unwrap();
    let descriptors = fs::read_dir("/proc/self/fd").unwrap().flatten();
    let own = Vec::from_iter(descriptors.filter_map(|it| fs::read_link(it.path()).ok()));
    let sockets = fs::read_to_string("/proc/net/tcp").unwrap();
    sockets.lines().skip(1).any(|line| {
        let row = Vec::from_iter(line.split_whitespace());
        let (local, state, inode) = (row[1], row[3], row[9]);
        local.ends_with(&format!(":{port:04X}"))
            && state == "0A"
            && own.contains(&format!("socket:[{inode}]").into())
    })
}

/// The offsets and lengths of the extents that have these flags.
fn extents(lab: &Lab, export: &Value, context: &str, flags: u64) -> Vec<(usize, usize)> {
    let map = run(
        lab,
        &format!("nbdinfo --json --map={context} {}", uri(export)),
    );
    let map: Vec<Value> = serde_json::from_str(&map.unwrap()).unwrap();
    let number = |value: &Value| value.as_u64().unwrap() as usize;
    let matching = map.iter().filter(|it| it["type"] == flags);
    matching
        .map(|it| (number(&it["offset"]), number(&it["length"])))
        .collect()
}

fn qemu_options(export: &Value) -> String {
    let (host, port) = text(&export["address"]).rsplit_once(':').unwrap();
    let name = text(&export["disks"][0]["uri"]).rsplit('/').next().unwrap();
    format!(
        "--object tls-creds-x509,id=tls,endpoint=client,dir=. --image-opts \
         driver=nbd,server.type=inet,server.host={host},server.port={port},export={name},tls-creds=tls"
    )
}

#[test]
fn nbd_clients_read_a_point_in_time_and_its_changed_blocks() {
    if Command::new("nbdinfo").arg("--version").output().is_err() {
        return println!("SKIP: nbdinfo is not installed; `make test` installs it");
    }
    let lab = &Lab::start(2);
    lab.ok("vm create web --disk-size 8M --host dev-2 --start");
    let vm = lab.json("vm show web");
    let (id, volume) = (text(&vm["id"]), text(&vm["disks"][0]["volume"]));
    let launcher = lab.cluster.hosts[1].launcher().unwrap();
    let write = |disk: &mut [u8], at: usize, byte: u8| {
        let data = &mut disk[at..at + (64 << 10)];
        data.fill(byte);
        launcher
            .write(
                id.parse().unwrap(),
                volume.parse().unwrap(),
                at as u64,
                data,
            )
            .unwrap();
    };
    let mut disk = vec![0; 8 * MIB];
    write(&mut disk, 0, 1);
    write(&mut disk, 2 * MIB, 2);

    let (first, at_first) = (create(lab, ""), disk.clone());
    write(&mut disk, 2 * MIB, 3);
    write(&mut disk, 5 * MIB, 4);
    run(
        lab,
        &format!("qemu-img convert -O raw {} full.raw", qemu_options(&first)),
    )
    .unwrap();
    assert!(fs::read(lab.file("full.raw")).unwrap() == at_first);
    let holes = extents(lab, &first, "base:allocation", 3);
    assert!(
        holes.iter().map(|it| it.1).sum::<usize>() > 4 * MIB,
        "{holes:?}"
    );
    run(lab, &format!("nbdinfo --is read-only {}", uri(&first))).unwrap();

    let address = text(&first["address"]);
    for (arguments, refusal) in [
        (
            text(&first["disks"][0]["uri"]).replace("nbds:", "nbd:"),
            "not supported",
        ),
        (
            format!("nbds://{address}/guess?tls-certificates=."),
            "No such file",
        ),
        (
            format!("--list nbds://{address}/?tls-certificates=."),
            "nbd_opt_list",
        ),
    ] {
        let error = run(lab, &format!("nbdinfo {arguments}")).unwrap_err();
        assert!(error.contains(refusal), "{error}");
    }
    let secret = text(&first["disks"][0]["uri"]).rsplit('/').next().unwrap();
    let (listed, audit) = (lab.json("vm backup-export list web"), lab.json("audit"));
    assert_eq!(listed[0]["checkpoint"], first["checkpoint"]);
    assert!(audit.to_string().contains("backup_export_create"));
    assert!(!format!("{listed} {audit}").contains(secret));
    lab.prints(1, "vm backup-export create web", "already in progress");
    delete(lab, &first);
    assert!(!is_listening(address));

    let since = format!("--since {}", text(&first["checkpoint"]));
    let second = create(lab, &since);
    let bitmap = text(&second["dirty_bitmap"]);
    assert_eq!(second["disks"][0]["incremental"], true);
    assert_eq!(
        extents(lab, &second, bitmap, 1),
        [(2 * MIB, 64 << 10), (5 * MIB, 64 << 10)]
    );
    let map = format!(
        "qemu-img map --output=json {},x-dirty-bitmap={bitmap}",
        qemu_options(&second)
    );
    assert_eq!(
        run(lab, &map).unwrap().matches(r#""data": false"#).count(),
        2
    );
    run(lab, &format!("nbdcopy {} second.raw", uri(&second))).unwrap();
    assert!(fs::read(lab.file("second.raw")).unwrap() == disk);

    lab.ok("vm power-off web");
    assert!(eventually(|| {
        lab.json("vm backup-export list web")[0]["failure"].is_string()
    }));
    assert!(eventually(|| !is_listening(text(&second["address"]))));
    delete(lab, &second);

    let unknown = create(lab, &format!("--since {id}"));
    assert_eq!(unknown["disks"][0]["incremental"], false);
    assert_eq!(
        extents(lab, &unknown, text(&unknown["dirty_bitmap"]), 1),
        [(0, 8 * MIB)]
    );
    delete(lab, &unknown);

    let token = lab.json("token create backup --role operator");
    let secret = Secret(text(&token["secret"]).into());
    let api = lab.cluster.client(0).unwrap().with_token(secret);
    let request = BackupExportCreate::default();
    let created = lab
        .runtime
        .block_on(api.backup_export_create("web", &request));
    let address = created.unwrap().export.address;
    assert!(is_listening(&address));
    lab.ok("token delete backup");
    assert!(eventually(|| !is_listening(&address)));
    let revoked = &lab.json("vm backup-export list web")[0];
    assert!(text(&revoked["failure"]).contains("lost access"));
    delete(lab, revoked);

    lab.prints(
        1,
        "vm backup-export create web --lifetime 0",
        "`lifetime_seconds` must be 1 to",
    );
    lab.prints(0, "vm backup-export create web --lifetime 1", "nbds://");
    assert!(eventually(
        || lab.json("vm backup-export list web")[0].is_null()
    ));
    assert!(!is_listening(&address));
}
