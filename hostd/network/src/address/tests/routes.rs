//! Static routes.

use super::*;
use crate::netlink::StaticRoute;

#[tokio::test]
async fn routes_are_replaced_and_never_hide_a_neighbour() {
    if !in_a_namespace("routes::routes_are_replaced_and_never_hide_a_neighbour") {
        return;
    }
    links();
    let folder = tempfile::tempdir().unwrap();
    let management = start(on_nic0(cables::with_gateway()), folder.path());
    until(&management, is_up).await;
    let before = ip_shows("route");
    for (routes, is_valid, via) in [
        ("10.5.0.0/16=192.0.2.2", true, "192.0.2.2"),
        ("10.5.0.0/16=192.0.2.2", true, "192.0.2.2"),
        (
            "10.6.0.0/16=203.0.113.1 10.5.0.0/16=192.0.2.3",
            false,
            "192.0.2.3",
        ),
        ("192.0.2.128/25=192.0.2.2", false, "192.0.2.1"),
        ("", true, "192.0.2.1"),
    ] {
        let parsed: Vec<_> = routes.split(' ').filter_map(StaticRoute::parse).collect();
        let result = management.set_routes(&parsed).await;
        assert_eq!(result.is_ok(), is_valid, "{routes}: {result:?}");
        assert_eq!(management.problem().is_none(), is_valid);
        let mut remedies = management.conditions().into_iter().map(|it| it.next);
        assert_eq!(remedies.any(|it| it.contains("host routing")), !is_valid);
        assert!(ip_shows("route get 10.5.0.1").contains(via), "{routes}");
    }
    assert_eq!(ip_shows("route"), before);
}
