//! `lqx encryption`, and the manual's procedure for reading a volume with stock tools.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::process::Command;

use hostd_testing::eventually;

use crate::lab::{Lab, repository};

const MARKER: &[u8] = b"a secret of the guest";

#[test]
fn nothing_is_encrypted_until_the_key_is_saved() {
    let lab = Lab::start(1);
    let current = || lab.json("encryption status")["current_key"].clone();
    lab.prints(0, "encryption status", "not set up");
    lab.prints(1, "encryption rotate first.keys", "not set up");
    lab.prints(1, "encryption init missing/first.keys", "could not write");
    lab.prints(
        1,
        "volume create a --size 1M --encrypted",
        "encryption init",
    );

    lab.prints(0, "encryption init first.keys", "dev-1: has all keys");
    let mode = fs::metadata(lab.file("first.keys")).unwrap().mode();
    assert_eq!(mode & 0o777, 0o600);
    let first = current();
    lab.prints(1, "encryption init second.keys", "already set up");
    lab.prints(1, "encryption rotate first.keys", "exists");
    assert_eq!(current(), first);

    lab.prints(
        1,
        "encryption rotate missing/second.keys",
        "could not write",
    );
    lab.prints(0, "encryption status", "Pending key");
    lab.ok("encryption export second.keys");
    assert_eq!(current(), first);
    lab.ok("encryption import second.keys");
    let text = std::fs::read_to_string(lab.file("second.keys")).unwrap();
    let text = format!("{text}lun naa.6 lqx1.{:016}.{:0144}\n{text}", 0, 0);
    let wrapped = Vec::from_iter(text.as_bytes().chunks(30)).join(&b"\r\n"[..]);
    for pasted in [
        text.replace('\n', " ").into_bytes(),
        text.replace('\n', "").into_bytes(),
        wrapped,
    ] {
        std::fs::write(lab.file("pasted.keys"), pasted).unwrap();
        lab.ok("encryption import pasted.keys");
    }
    std::fs::write(lab.file("pasted.keys"), text.replace('\n', " ") + "0").unwrap();
    lab.prints(1, "encryption import pasted.keys", "line 1 of the key file");
    assert_ne!(current(), first);

    lab.ok("pool create nas --nfs nas.invalid:/vms");
    for (noun, name) in [("pool", "nas"), ("project", "default")] {
        lab.ok(&format!("{noun} encryption {name} required"));
        lab.prints(0, &format!("{noun} show {name}"), "required");
        lab.ok(&format!("volume create {noun} --size 1M --pool nas"));
        let decrypt = format!("volume move {noun} --decrypt");
        lab.prints(1, &decrypt, "requires encryption");
        lab.ok(&format!("{noun} encryption {name} optional"));
        lab.prints(0, &decrypt, "decrypted in pool nas");
    }
}

#[test]
fn the_manual_reads_a_volume_with_the_key_file_and_cryptsetup() {
    let lab = Lab::start(1);
    // The zeroes stay unwritten, and cryptsetup alone would read them as noise.
    let mut content = MARKER.repeat(5000);
    content.resize((2 << 20) - MARKER.len(), 0);
    content.extend_from_slice(MARKER);
    fs::write(lab.file("image.raw"), &content).unwrap();
    content.resize(3 << 20, 0);
    lab.ok("encryption init old.keys");
    lab.ok("pool create nas --nfs nas.invalid:/vms");
    lab.ok("vm create web --image image.raw --disk-size 3M --pool nas --encrypted");
    lab.ok("vm snapshot create web first");
    let field = |line: &str, name: &str| lab.json(line)[name].as_str().unwrap().to_owned();
    let volumes = format!("cluster/exports/{}/volumes", field("pool show nas", "id"));
    let label = |stem: &str| fs::read_to_string(lab.file(&format!("{stem}.key"))).unwrap();
    let base = |stem: &str| fs::read(lab.file(&format!("{stem}.raw"))).unwrap();

    let stem = format!("{volumes}/{}", field("volume show web-disk0", "id"));
    let ciphertext = base(&stem);
    assert!(!ciphertext.windows(MARKER.len()).any(|it| it == MARKER));
    let key = field("encryption rotate new.keys", "current_key");
    assert!(eventually(|| label(&stem).contains(&key)));
    assert!(base(&stem) == ciphertext);
    let top = format!("{stem}.1.qcow2");
    let error = follow_manual(&lab, "old.keys", &label(&stem), &top).unwrap_err();
    assert!(error.contains(&format!("lacks key {key}")), "{error}");
    assert!(follow_manual(&lab, "new.keys", &label(&stem), &top).unwrap() == content);

    lab.ok("volume move web-disk0 --rekey --drop-snapshots");
    let stem = format!("{volumes}/{}", field("volume show web-disk0", "stored_as"));
    assert!(base(&stem) != ciphertext);
    let top = format!("{stem}.raw");
    assert!(follow_manual(&lab, "new.keys", &label(&stem), &top).unwrap() == content);
}

/// Runs the manual's script. Returns the disk's contents, or the script's error messages.
fn follow_manual(lab: &Lab, keys: &str, label: &str, top: &str) -> Result<Vec<u8>, String> {
    let page = fs::read_to_string(repository().join("docs/reference/read-volumes.md")).unwrap();
    let script = page.split("```").find_map(|it| it.strip_prefix("bash\n"));
    let format = top.rsplit('.').next().unwrap();
    let output = Command::new("bash")
        .args(["-c", script.unwrap(), "decrypt.sh"])
        .args([keys, label.trim(), top, format, "disk.raw"])
        .current_dir(lab.file("."))
        .output()
        .unwrap();
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into_owned());
    }
    let disk = fs::read(lab.file("disk.raw")).unwrap();
    fs::remove_file(lab.file("disk.raw")).unwrap();
    Ok(disk)
}
