//! Usage, alerts and certificates.

use hostd_testing::eventually;

use crate::lab::Lab;

#[test]
fn usage_alerts_and_certificates_are_shown_and_configured() {
    let lab = Lab::start(1);
    assert!(eventually(|| lab
        .ok("usage host dev-1 --last day")
        .contains("512 MiB")));
    lab.prints(0, "usage storage", "dev-1");
    lab.prints(0, "host logs dev-1", "host registered");
    assert!(lab.json("alerts").is_array());

    let url = format!("https://{}/hook", lab.cluster.hosts[0].address);
    let set = format!("alerts webhook set {url} --secret-stdin");
    lab.spawn(&set).input("short\n").exits(1);
    lab.spawn(&set).input("sixteen or more bytes\n").exits(0);
    assert_eq!(
        lab.json("alerts webhook show"),
        serde_json::json!({"url": url})
    );
    lab.ok("alerts webhook delete");
    lab.prints(1, "alerts webhook test", "no webhook");
    lab.ok(&format!(
        "alerts webhook set {url} --name ops --format teams"
    ));
    lab.prints(0, "alerts webhook list", "teams");
    lab.prints(1, "alerts webhook test ops", "SHA-256 fingerprint");
    lab.ok("alerts webhook delete ops");
    lab.prints(1, "alerts webhook test ops", "no webhook named `ops`");

    lab.prints(0, "certificate ca", "-----BEGIN CERTIFICATE-----\n");
    lab.prints(0, "certificate names b.test,a.test", "a.test, b.test");
}
