//! Support bundles, and the crash records in them.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::Command;

use api::endpoints::{self as table, Info};
use api::units::Millis;
use hostd_testing::eventually;
use hostd_vsphere::simulator::{PASSWORD, Product, Simulator, USER};
use regex::Regex;
use serde_json::{Value, json};
use totp_rs::Totp;

use crate::lab::Lab;

/// Part of every secret that the test chooses.
const MARK: &str = "hush";
const CEPH_KEY: &str = "AQAAAAAAAAAAABAAdGVzdHRlc3R0ZXN0dGVzdA==";
const PANIC: &str = "Kernel panic - not syncing: simulated";

/// Downloads a bundle. Returns the text of its files by path, and the parts that `lqx` missed.
fn bundle(lab: &Lab, name: &str) -> (BTreeMap<String, String>, Value) {
    let saved = lab.json(&format!("support-bundle {name}.tar"));
    let folder = lab.file(name);
    fs::create_dir(&folder).unwrap();
    let script = format!(
        "tar xf ../{name}.tar && for part in *.gz hosts/*.gz; do tar xf $part && rm $part; done"
    );
    let mut unpack = Command::new("sh");
    let status = unpack.args(["-c", &script]).current_dir(&folder).status();
    assert!(status.unwrap().success());
    let mut files = BTreeMap::new();
    read_below(&folder, "", &mut files);
    (files, saved["missing"].clone())
}

fn read_below(folder: &Path, prefix: &str, files: &mut BTreeMap<String, String>) {
    for entry in fs::read_dir(folder).unwrap().map(Result::unwrap) {
        let name = format!("{prefix}{}", entry.file_name().display());
        if entry.path().is_dir() {
            read_below(&entry.path(), &format!("{name}/"), files);
        } else {
            files.insert(name, fs::read_to_string(entry.path()).unwrap());
        }
    }
}

/// The file whose path starts with `folder` and contains `name`.
#[track_caller]
fn file<'a>(files: &'a BTreeMap<String, String>, folder: &str, name: &str) -> &'a str {
    let mut all = files.iter();
    let found = all.find(|(path, _)| path.starts_with(folder) && path.contains(name));
    assert!(found.is_some(), "no {folder} {name} in {:?}", files.keys());
    found.unwrap().1
}

#[test]
fn a_support_bundle_has_every_host_and_works_without_quorum() {
    let mut lab = Lab::start(3);
    let record = lab.file("cluster/dev-2/sys/fs/pstore/dmesg-erst-1");
    fs::create_dir_all(record.parent().unwrap()).unwrap();
    fs::write(&record, format!("Panic#1 Part1\n<0>[ 9.5] {PANIC}\n")).unwrap();
    let restarted = lab.cluster.hosts[1].restart();
    lab.runtime.block_on(restarted).unwrap();
    assert!(eventually(|| lab.ok("alerts").contains(PANIC)));
    assert!(!record.exists());
    lab.prints(0, "host health dev-2", PANIC);
    lab.prints(0, "host logs dev-2", "the kernel crashed");
    assert!(lab.json("host health dev-1")["last_crash"].is_null());

    let (files, missing) = bundle(&lab, "all");
    assert_eq!(missing, json!([]));
    assert!(file(&files, "cluster/", "alerts.json").contains("host_crashed"));
    assert!(file(&files, "dev-2-", "crashes/").contains(PANIC));
    assert!(file(&files, "dev-2-", "metrics.txt").contains("lqx_host_last_crash_timestamp"));
    for host in ["dev-1", "dev-2", "dev-3"] {
        assert!(file(&files, host, "system.json").contains(host));
        // A development host has no kernel log.
        let missing = file(&files, host, "missing.txt");
        assert!(missing.starts_with("kernel.log: "), "{missing}");
        assert_eq!(missing.lines().count(), 1, "{missing}");
    }
    let loops: Vec<Value> = serde_json::from_str(file(&files, "dev-1-", "loops.json")).unwrap();
    for name in ["vms", "moves", "lease renewal"] {
        // The three daemons share a process, and each lists only its own loops.
        let found: Vec<_> = loops.iter().filter(|it| it["name"] == name).collect();
        assert_eq!(found.len(), 1, "{name}: {loops:?}");
        let status = found[0];
        assert_eq!(status["state"], "running", "{status}");
        assert!(status["period_ms"].is_u64(), "{status}");
        assert!(status["last_pass"]["at"].is_u64(), "{status}");
    }
    lab.prints(
        1,
        "support-bundle all.tar",
        "exists; give another file name",
    );

    lab.cluster.hosts[1].stop();
    lab.cluster.hosts[2].stop();
    let (files, missing) = bundle(&lab, "alone");
    assert_eq!(missing.as_array().unwrap().len(), 2, "{missing}");
    assert!(missing.to_string().contains("hosts/dev-3-"), "{missing}");
    assert!(file(&files, "cluster/", "alerts.json").contains("quorum is lost"));
    assert!(file(&files, "dev-1-", "host.log").contains("info host registered"));
}

/// A server that refuses everything, so that each secret's use ends in a logged error.
fn refusing_server() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            std::thread::spawn(move || {
                let _ = stream.read(&mut [0; 8192]);
                let _ = stream.write_all(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n");
            });
        }
    });
    address
}

#[track_caller]
fn call(lab: &Lab, endpoint: &Info, path: &[&str], body: Value) -> Value {
    let client = lab.cluster.client(0).unwrap();
    let reply = client.call_untyped(endpoint, path, &[], Some(&body), None);
    lab.runtime.block_on(reply).unwrap()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}

fn store_storage_secrets(lab: &Lab, server: SocketAddr) {
    for (name, content) in [
        ("ceph", CEPH_KEY),
        ("chap", "hush-chap-secret"),
        ("mutual", "hush-mutual-secret"),
    ] {
        fs::write(lab.file(name), content).unwrap();
    }
    lab.ok("pool create rbd --ceph mon.invalid/vms --user lqx --secret-file ceph");
    lab.ok(
        "pool create san --iscsi san.invalid/iqn.test --user lqx --secret-file chap \
         --mutual-user target --mutual-secret-file mutual",
    );
    lab.ok("pool create fast --replicated --disk-memory 1G --yes \
         --disk dev-1:sim-1,dev-2:sim-1,dev-3:sim-1");
    let s3 = json!({
        "endpoint": format!("http://{server}"), "bucket": "backups",
        "access_key": "hush-access", "secret_key": "hush-s3",
    });
    let nfs = json!({"server": "nas.invalid", "export": "/vault"});
    for (name, location) in [("cloud", json!({"s3": s3})), ("vault", json!({"nfs": nfs}))] {
        let target = json!({"name": name, "location": location, "passphrase": "hush-passphrase"});
        call(lab, &table::backup_target_create.info, &[], target);
    }
    let (url, checksum) = (
        format!("http://me:hush-pull@{server}/a.iso?key=hush-query"),
        "0".repeat(64),
    );
    lab.ok(&format!("image pull {url} --checksum {checksum} --no-wait"));
}

fn store_guest_secrets(lab: &Lab) {
    fs::write(lab.file("disk.raw"), vec![7; 1 << 20]).unwrap();
    fs::write(
        lab.file("user.yaml"),
        "#cloud-config\npassword: hush-guest\n",
    )
    .unwrap();
    fs::write(lab.file("pw.txt"), "hush-Windows-1").unwrap();
    lab.ok("network create lan --subnet 10.77.0.0/24");
    lab.ok("vm create web --local --image disk.raw --memory 64M --user-data user.yaml");
    lab.ok("vm set web --notes hush-note");
    let environment = json!({"ovf_environment": "<Environment>hush-ovf</Environment>"});
    call(lab, &table::vm_update.info, &["web"], environment);
    lab.ok("vm start web");
    lab.ok(
        "template create win --image disk.raw --disk-size 8M --memory 64M --os windows10 \
         --network lan",
    );
    lab.ok(
        "vm create sql --local --template win --admin-password-file pw.txt --domain example.org \
         --domain-user join --domain-password-file pw.txt",
    );
}

fn store_service_secrets(lab: &Lab, server: SocketAddr) {
    let url = format!("http://{server}/hush-hook");
    let webhook = json!({"url": url, "secret": "hush-webhook-signing-key"});
    call(lab, &table::webhook_set.info, &[], webhook);
    lab.prints(1, "alerts webhook test", "delivery failed");
    lab.ok(&format!(
        "alerts webhook set {url} --name ops --format slack"
    ));
    lab.prints(1, "alerts webhook test ops", "delivery failed");
    let email = json!({
        "server": "127.0.0.1", "port": server.port(), "security": "tls", "user": "lqx",
        "password": "hush-smtp", "from": "a@example.com", "to": ["b@example.com"],
    });
    call(lab, &table::email_set.info, &[], email);
    lab.spawn("alerts email test").exits(1);
    let oidc = json!({"oidc": {
        "issuer": format!("https://{server}"), "client_id": "c", "device_client_id": "d",
    }});
    let ldap = json!({"ldap": {
        "urls": [format!("ldaps://{server}")], "bind_dn": "cn=a", "user_base": "o=t",
        "user_filter": "(uid={username})", "id_attribute": "entryUUID",
    }});
    for provider in [
        json!({"name": "sso", "settings": oidc, "secret": "hush-1", "device_secret": "hush-2"}),
        json!({"name": "corp", "settings": ldap, "secret": "hush-bind"}),
    ] {
        call(lab, &table::identity_provider_create.info, &[], provider);
    }
    let user = json!({"name": "eve", "password": "hush-password", "role": "viewer"});
    call(lab, &table::user_create.info, &[], user);
    let sealed = json!({"passphrase": "hush-cluster-backup"});
    let (client, sealed) = (
        lab.cluster.client(0),
        serde_json::from_value(sealed).unwrap(),
    );
    let client = client.unwrap();
    lab.runtime.block_on(client.backup_create(&sealed)).unwrap();
}

/// Has the cluster issue secrets, and returns them.
fn issue_secrets(lab: &Lab) -> Vec<String> {
    let password = &lab.cluster.password.0;
    let mut secrets = vec![password.clone(), lab.cluster.token.0.clone()];
    secrets.push(text(&lab.json("token create ci")["secret"]));
    secrets.push(text(&lab.json("host token create")["secret"]));

    let export = lab.json("vm backup-export create web");
    let uri = text(&export["export"]["disks"][0]["uri"]);
    secrets.push(uri.rsplit('/').next().unwrap().to_owned());

    let vpn = json!({"subnet": "10.99.0.0/24", "endpoint": "vpn.invalid:51820"});
    call(lab, &table::network_vpn_set.info, &["lan"], vpn);
    let add_client = &table::network_vpn_client_create.info;
    let client = call(lab, add_client, &["lan"], json!({"name": "laptop"}));
    let configuration = text(&client["configuration"]);
    let line = configuration
        .lines()
        .find(|it| it.starts_with("PrivateKey"));
    secrets.push(line.unwrap().rsplit(' ').next().unwrap().to_owned());

    let site = rcgen::generate_simple_self_signed(["site.test".to_owned()]).unwrap();
    let key = site.signing_key.serialize_pem();
    secrets.push(key.lines().nth(2).unwrap().to_owned());
    let upload = json!({"certificate_chain": site.cert.pem(), "private_key": key});
    call(lab, &table::certificate_site_set.info, &[], upload);

    let enrolled = call(
        lab,
        &table::totp_enroll.info,
        &[],
        json!({"password": password}),
    );
    secrets.push(text(&enrolled["secret"]));
    let app = Totp::from_url(text(&enrolled["url"]).as_str()).unwrap();
    let code = json!({"code": app.generate(Millis::now().0 / 1000).to_string()});
    let recovery = call(lab, &table::totp_confirm.info, &[], code);
    secrets.extend(recovery["codes"].as_array().unwrap().iter().map(text));
    secrets
}

#[test]
fn a_support_bundle_has_no_secret_of_any_kind() {
    let (lab, server) = (Lab::start(3), refusing_server());
    store_storage_secrets(&lab, server);
    store_guest_secrets(&lab);
    store_service_secrets(&lab, server);
    let mut secrets = issue_secrets(&lab);
    secrets.extend([MARK, CEPH_KEY].map(str::to_owned));
    if Simulator::program().is_some() {
        let vcenter = Simulator::start(Product::Vcenter, &lab.file("vcsim")).unwrap();
        let source = json!({
            "name": "vc", "url": vcenter.url(), "user": USER, "password": PASSWORD,
            "fingerprint": vcenter.fingerprint().unwrap().to_string(),
        });
        call(&lab, &table::import_source_create.info, &[], source);
        secrets.push(PASSWORD.to_owned());
    } else {
        println!("SKIP: the vCenter password; the simulator is missing, run `make vcsim`");
    }

    let (files, missing) = bundle(&lab, "bundle");
    assert_eq!(missing, json!([]));
    for (name, object) in [
        ("vms.json", r#""notes": "(removed)""#),
        ("vms.json", r#""name": "sql""#),
        ("pools.json", r#""mutual_user": "target""#),
        ("pools.json", r#""name": "fast""#),
        ("backup-targets.json", r#""name": "vault""#),
        ("timeline.json", "cloud"),
    ] {
        assert!(file(&files, "cluster/", name).contains(object), "{object}");
    }
    // Secrets that never leave the cluster: TLS keys, password hashes, Ceph and WireGuard keys.
    let shapes = r"PRIVATE KEY|\$argon2|AQ[A-Za-z0-9+/]{36}==|[A-Za-z0-9+/]{43}=";
    let shapes = Regex::new(shapes).unwrap();
    for (path, content) in &files {
        for line in content.lines() {
            let has_secret = secrets.iter().any(|it| line.contains(it.as_str()));
            assert!(!has_secret && !shapes.is_match(line), "{path}: {line}");
        }
    }
}
