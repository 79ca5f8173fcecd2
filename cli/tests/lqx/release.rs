//! The archive that `make release` writes, packed here with the real `lqx` and stand-in images.

use std::fs;
use std::process::Command;

use crate::lab::repository;

#[test]
fn the_release_archive_verifies_and_its_lqx_runs_outside_the_checkout() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir_all(dir.path().join("dist/pxe")).unwrap();
    for image in [
        "sbom.cdx.json",
        "limiquantix.iso",
        "limiquantix.efi",
        "pxe/boot.ipxe",
    ] {
        fs::write(dir.path().join("dist").join(image), image).unwrap();
    }
    let script = r#"strip -o lqx "$1"; "$0" release lqx dist out; cd out
        sha256sum -c release.tar.gz.sha256; tar xf release.tar.gz; cd release
        sha256sum -c SHA256SUMS; . completions/lqx.bash; complete -p lqx; env -i bin/lqx version"#;
    let run = Command::new("bash")
        .args(["-ec", script])
        .arg(repository().join("image/release.sh"))
        .arg(env!("CARGO_BIN_EXE_lqx"))
        .env("LC_ALL", "C")
        .current_dir(&dir)
        .output()
        .unwrap();
    assert!(run.status.success(), "{run:?}");
    let text = String::from_utf8(run.stdout).unwrap();
    for file in [
        "bin/lqx",
        "sbom.cdx.json",
        "completions/_lqx",
        "man/man1/lqx.1",
        "man/man1/lqx-vm-snapshot-create.1",
        "limiquantix.iso",
        "limiquantix.efi",
        "pxe/boot.ipxe",
        "pxe/dnsmasq.example.conf",
    ] {
        assert!(text.contains(&format!("\n{file}: OK")), "{text}");
    }
    assert!(
        text.contains(concat!("lqx ", env!("CARGO_PKG_VERSION"))),
        "{text}"
    );
}

#[test]
fn the_single_downloads_verify_and_add_up_to_the_archive() {
    let dir = tempfile::tempdir().unwrap();
    let script = r#"mkdir -p dist/{pxe,integrations} whole; echo '#!/bin/sh' >lqx
        for file in sbom.cdx.json limiquantix.{iso,efi} pxe/boot.ipxe integrations/client.whl; do
            echo $file >dist/$file
        done
        echo program >lqx.exe
        "$0" release lqx dist out lqx.exe; tar -C whole -xf out/release.tar.gz; cd out
        sha256sum -c release{.iso,.efi,.cdx.json,-pxe.tar.gz,-tools.tar.gz,-windows.zip}.sha256
        tar xf release-tools.tar.gz; test -x release/bin/lqx
        test "$(ls -m release)" = 'LICENSE, bin, completions, integrations, man'
        python3 -m zipfile -e release-windows.zip release/windows; cmp {..,release/windows}/lqx.exe
        tar xf release-pxe.tar.gz; mv release.cdx.json release/sbom.cdx.json
        mv release.iso release/limiquantix.iso; mv release.efi release/limiquantix.efi
        cd release; sha256sum -c ../../whole/release/SHA256SUMS"#;
    let run = Command::new("bash")
        .args(["-exc", script])
        .arg(repository().join("image/release.sh"))
        .env("LC_ALL", "C")
        .current_dir(&dir)
        .output()
        .unwrap();
    assert!(run.status.success(), "{run:?}");
}

#[test]
fn man_pages_name_the_program_and_keep_the_lines_of_examples() {
    let dir = tempfile::tempdir().unwrap();
    let mut lqx = Command::new(env!("CARGO_BIN_EXE_lqx"));
    let run = lqx.arg("man-pages").arg(dir.path()).output().unwrap();
    assert!(run.status.success(), "{run:?}");
    let page = fs::read_to_string(dir.path().join("lqx-vm-create.1")).unwrap();
    let unfilled = page.split_once("\n.nf\n").expect("no unfilled text").1;
    assert!(unfilled.contains("\n  lqx vm create web "), "{unfilled}");
    let footer = concat!("\"lqx ", env!("CARGO_PKG_VERSION"), '"');
    assert!(page.contains(footer), "{page}");
}
