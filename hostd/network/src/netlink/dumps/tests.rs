//! Lookups of the loopback device, with an imitation of sysfs.

use super::*;

#[tokio::test]
async fn many_taps_are_skipped_but_a_missing_link_is_not() {
    let netlink = crate::netlink::Netlink::open().unwrap();
    let class = tempfile::tempdir().unwrap();
    for (name, expected) in [
        ("lo", None),
        ("t525400000001", None),
        ("t52540000000a", Some(1)),
        ("t52540000000b", Some(1)),
        ("bonding_masters", Some(1)),
        ("renamed", None),
    ] {
        fs::write(class.path().join(name), "").unwrap();
        let links = without_taps(&netlink.handle, class.path()).await;
        assert_eq!(links.map(|it| it.len()), expected, "{name}");
    }
    assert!(netlink.link("lo").await.unwrap().is_some());
    for name in ["renamed", "longer-than-a-name-can-be"] {
        assert_eq!(netlink.link(name).await.unwrap(), None);
    }
}
