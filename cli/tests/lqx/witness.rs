//! `lqx host add --witness`.

use hostd_dev::DevHost;
use hostd_testing::eventually;

use crate::lab::Lab;

#[test]
fn a_new_host_joins_as_a_witness_and_takes_no_vms() {
    let lab = Lab::start(1);
    let dir = tempfile::tempdir().unwrap();
    let host = DevHost::start(dir.path(), "far", None);
    let host = lab.runtime.block_on(host).unwrap();
    let mut token = None;
    assert!(eventually(|| {
        token = lab.runtime.block_on(host.setup_token()).ok().flatten();
        token.is_some()
    }));
    // An unconfirmed fingerprint, a wrong one and a wrong setup token leave no join token.
    let add = format!("host add {} --setup-token wrong", host.address);
    let wrong = lab.cluster.fingerprint;
    for (status, options) in [
        (2, String::new()),
        (3, format!("--machine-fingerprint {wrong}")),
        (1, format!("--machine-fingerprint {}", host.fingerprint)),
    ] {
        lab.spawn(&format!("{add} {options}")).exits(status);
        assert_eq!(lab.json("host token list"), serde_json::json!([]));
    }
    lab.ok(&format!(
        "host add {} --witness --machine-fingerprint {} --setup-token {}",
        host.address,
        host.fingerprint,
        token.unwrap().0
    ));
    assert!(eventually(|| lab.names("host list").len() == 2));
    assert_eq!(lab.json("host show far")["witness"], true);
    lab.prints(0, "host list", "witness");
    lab.prints(1, "volume create data --size 1M --host far", "is a witness");
}
