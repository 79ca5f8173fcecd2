//! Images from a URL, and interrupted uploads. The servers listen on loopback.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Cursor, Write};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, SystemTime};

use api::images::Image;
use hostd_testing::eventually;
use serde_json::json;
use sha2::{Digest, Sha256, Sha512};

use crate::lab::Lab;

const SIZE: usize = 3 << 20;

fn content() -> Vec<u8> {
    (0..SIZE).map(|index| (index % 251) as u8).collect()
}

/// A server whose requests the test answers. Each request comes with its head.
fn server() -> (String, Receiver<(String, TcpStream)>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (sender, requests) = channel();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let (mut stream, mut head) = (BufReader::new(stream.unwrap()), String::new());
            while stream.read_line(&mut head).unwrap() > 2 {}
            sender.send((head, stream.into_inner())).unwrap();
        }
    });
    (address, requests)
}

/// Answers a request whose head contains `expected`, and returns the open connection.
#[track_caller]
fn answer(
    requests: &Receiver<(String, TcpStream)>,
    expected: &str,
    head: &str,
    body: &[u8],
) -> TcpStream {
    let (request, mut stream) = requests.recv_timeout(Duration::from_secs(60)).unwrap();
    assert!(request.contains(expected), "{request}");
    write!(stream, "HTTP/1.1 {head}\r\n\r\n").unwrap();
    stream.write_all(body).unwrap();
    stream
}

fn stored(lab: &Lab, host: &str) -> Vec<(PathBuf, u64)> {
    let entries = fs::read_dir(lab.file(&format!("cluster/{host}/data/images"))).unwrap();
    let files = entries.flatten();
    files
        .filter_map(|it| Some((it.path(), it.metadata().ok()?.len())))
        .collect()
}

#[track_caller]
fn assert_holds(lab: &Lab, image: &str, expected: &[u8]) {
    lab.ok(&format!("image download {image} copy"));
    assert!(fs::read(lab.file("copy")).unwrap() == expected);
    fs::remove_file(lab.file("copy")).unwrap();
}

#[test]
fn a_download_follows_redirects_and_resumes_after_a_broken_connection_and_a_restart() {
    let mut lab = Lab::start(1);
    let (content, (address, requests)) = (content(), server());
    let printed = lab.ok(&format!(
        "image pull http://me:hush1@{address}/Debian.iso?key=hush2 --checksum {:x} --no-wait",
        Sha512::digest(&content)
    ));
    let (whole, third) = (format!("200 OK\r\nContent-Length: {SIZE}"), SIZE / 3);
    let rest = |from: usize| {
        let (last, len) = (SIZE - 1, SIZE - from);
        format!("206 x\r\nContent-Range: bytes {from}-{last}/{SIZE}\r\nContent-Length: {len}")
    };
    answer(&requests, "key=hush2", "302 x\r\nLocation: /mirror", b"");
    answer(&requests, "GET /mirror", &whole, &content[..third]);
    let range = format!("range: bytes={third}-");
    let _stalled = answer(&requests, &range, &rest(third), &content[third..2 * third]);
    assert!(eventually(|| lab.json("task list")[0]["progress"] == 66));
    assert!(eventually(|| stored(&lab, "dev-1")[0].1 == 2 * third as u64));

    let restarted = lab.cluster.hosts[0].restart();
    lab.runtime.block_on(restarted).unwrap();
    let range = format!("range: bytes={}-", 2 * third);
    answer(&requests, &range, &rest(2 * third), &content[2 * third..]);
    assert!(eventually(
        || lab.json("task list")[0]["phase"] == "succeeded"
    ));
    let image = lab.json("image show debian.iso");
    assert_eq!(image["sha256"], format!("{:x}", Sha256::digest(&content)));
    assert_eq!(image["source_url"], format!("http://{address}/Debian.iso"));
    assert_holds(&lab, "debian.iso", &content);
    let log = fs::read_to_string(lab.file("cluster/dev-1/hostd.log")).unwrap();
    let all = format!("{printed}{image}{log}{}", lab.ok("audit -o json"));
    assert!(all.contains("image_pull") && !all.contains("hush"), "{all}");
}

#[test]
fn a_failed_or_canceled_download_leaves_nothing_that_blocks_a_retry() {
    let lab = Lab::start(1);
    let (content, (address, requests)) = (content(), server());
    let sha256 = format!("{:x}", Sha256::digest(&content));
    let pull = format!("image pull http://{address}/a.raw --checksum sha256:{sha256}");
    let huge = format!("200 OK\r\nContent-Length: {}", 1_u64 << 60);
    for (flags, head, body, expected) in [
        ("", "404 x", &b""[..], "answered 404 Not Found"),
        ("", "200 OK", b"<html>", "the 6 bytes received have sha256:"),
        ("", "200 OK", b"", "empty file"),
        ("", huge.as_str(), b"", "the storage has only"),
        ("--format qcow2", "200 OK", &content, "not a qcow2 image"),
    ] {
        let mut lqx = lab.spawn(&format!("{pull} {flags}"));
        answer(&requests, "GET /a.raw", head, body);
        assert!(lqx.exits(1).contains(expected), "{expected}");
        assert!(stored(&lab, "dev-1").is_empty());
    }

    lab.ok(&format!("{pull} --no-wait"));
    let _stalled = answer(&requests, "GET /a.raw", "200 OK", &content[..9]);
    lab.prints(1, &pull, "already exists");
    lab.ok("image delete a.raw");
    assert!(eventually(|| stored(&lab, "dev-1").is_empty()));

    // The server ignores the range of the second request, and reports no length.
    let mut lqx = lab.spawn(&pull);
    let whole = format!("200 OK\r\nContent-Length: {SIZE}");
    answer(&requests, "GET /a.raw", &whole, &content[..9]);
    answer(&requests, "range: bytes=9-", "200 OK", &content);
    lqx.exits(0);
    assert_eq!(lab.names("image list"), ["a.raw"]);
    assert_holds(&lab, "a.raw", &content);
}

/// Uploads the first MiB of `content()` to `dev-2` through `dev-1`, and breaks off.
fn interrupt_upload(lab: &Lab, name: &str) -> PathBuf {
    let api = lab.cluster.client(0).unwrap();
    let request = json!({
        "name": name, "kind": "iso", "host": "dev-2", "size_bytes": SIZE,
        "sha256": format!("{:x}", Sha256::digest(content())),
    });
    let request = serde_json::from_value(request).unwrap();
    let image: Image = lab.runtime.block_on(async {
        let image = api.image_create(&request).await.unwrap().object;
        let (sender, source) = tokio::io::duplex(1);
        let source =
            tokio::io::AsyncReadExt::chain(Cursor::new(content()[..1 << 20].to_vec()), source);
        let breaking = async {
            while api.image_upload_get(name).await.unwrap().received_bytes < 1 << 20 {}
            drop(sender);
        };
        let (sent, ()) = tokio::join!(api.image_upload(name, source, SIZE as u64, None), breaking);
        sent.unwrap_err();
        image
    });
    let condition = || lab.json(&format!("image show {name}"))["condition"]["code"].clone();
    assert!(eventually(|| condition() == "upload_interrupted"));
    lab.file(&format!("cluster/dev-2/data/images/{}.part", image.id))
}

#[test]
fn an_interrupted_upload_is_resumed_replaced_or_cleaned_up() {
    let lab = Lab::start(2);
    fs::write(lab.file("a.iso"), content()).unwrap();
    interrupt_upload(&lab, "a.iso");
    let printed = lab.ok("image upload a.iso");
    assert!(printed.contains("resuming the upload at 1 MiB"));
    assert!(!printed.contains("starting again"));
    assert!(lab.json("image show a.iso")["condition"].is_null());
    assert_holds(&lab, "a.iso", &content());
    lab.prints(1, "image upload a.iso", "already exists");

    let damaged = interrupt_upload(&lab, "damaged");
    fs::write(damaged, vec![0; 1 << 20]).unwrap();
    lab.prints(0, "image upload a.iso --name damaged", "starting again");
    assert_holds(&lab, "damaged", &content());

    let replaced = interrupt_upload(&lab, "b.iso");
    fs::write(lab.file("b.iso"), "another file").unwrap();
    lab.prints(1, "image upload b.iso --format qcow2", "not a qcow2 image");
    lab.ok("image upload b.iso");
    assert_holds(&lab, "b.iso", b"another file");
    assert!(eventually(|| !replaced.exists()));

    // The date of a file does not show how long its upload has been idle.
    let [misdated, deleted] = ["misdated", "deleted"].map(|name| interrupt_upload(&lab, name));
    let file = File::open(&misdated).unwrap();
    file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
    lab.ok("image delete deleted");
    assert!(eventually(|| !deleted.exists()));
    lab.ok("image delete damaged");
    assert_eq!(lab.names("image list"), ["a.iso", "b.iso", "misdated"]);
    assert!(misdated.exists());
}

#[test]
fn a_cloud_image_is_a_disk_and_a_content_encoding_is_named() {
    let lab = Lab::start(1);
    let (address, requests) = server();
    let pull = format!(
        "image pull http://{address}/cloudimg.img --checksum {}",
        "0".repeat(64)
    );
    let mut lqx = lab.spawn(&pull);
    let head = "200 OK\r\nContent-Encoding: gzip\r\nContent-Length: 3";
    answer(&requests, "GET /cloudimg.img", head, b"\x1f\x8b\x08");
    assert!(lqx.exits(1).contains("without `Content-Encoding`"));
}

#[test]
fn an_earlier_upload_never_stands_in_for_a_different_file() {
    let lab = Lab::start(1);
    for (option, name, kind) in [
        ("--image", "disk.raw", "disk"),
        ("--cdrom", "cd.iso", "iso"),
    ] {
        // Only an explicit format makes this a raw disk.
        let mut content = b"QFI\xfb".repeat(1 << 10);
        fs::write(lab.file(name), &content).unwrap();
        let image = lab.json(&format!("image upload {name} --kind {kind} --format raw"));
        let id = image["id"].as_str().unwrap();
        let create = |vm: &str, source: &str| format!("vm create {vm}-{name} {option} {source}");
        lab.ok(&create("same", name));

        content[100] ^= 1;
        fs::write(lab.file(name), &content).unwrap();
        let file = File::open(lab.file(name)).unwrap();
        file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        lab.prints(1, &create("changed", name), id);
        lab.prints(1, &create("changed", &format!("./{name}")), id);
        lab.ok(&create("by-id", id));
        fs::remove_file(lab.file(name)).unwrap();
        lab.ok(&create("by-name", name));
    }
}
