//! Alerts for storage that is overcommitted, or that can take no more volumes.

use api::events::Noun;
use api::monitoring::{Alert, Severity, StorageCapacity};
use api::units::Bytes;

use super::alerts::{about, alert};
use super::thresholds::Thresholds;

pub(super) fn alerts(storage: &StorageCapacity, limits: &Thresholds) -> Vec<Alert> {
    let (noun, id, label) = match (storage.pool, storage.host) {
        (Some(pool), _) => (Noun::Pool, pool.0, "pool"),
        (None, Some(host)) => (Noun::Host, host.0, "local storage of host"),
        (None, None) => return Vec::new(),
    };
    let (name, total) = (&storage.name, storage.total_bytes);
    let provisioned = format!(
        "{} is provisioned on {}",
        Bytes(storage.provisioned_bytes),
        Bytes(total)
    );
    let mut alerts = Vec::new();
    let percent = u128::from(storage.used_bytes) * 100 / u128::from(total.max(1));
    // Guests can fill overcommitted storage without any request, so this warning comes early.
    let is_filling = limits
        .percent("pool_overcommitted", id, percent as u64)
        .is_some();
    if storage.provisioned_bytes > total && is_filling {
        alerts.push(alert(
            "pool_overcommitted",
            Severity::Warning,
            format!("{label} `{name}` is overcommitted and {percent}% full: {provisioned}"),
            "add space, or move or delete volumes; VMs pause when their storage is full",
        ));
    }
    let is_low =
        |available: &u64| *available < total / 100 * limits.warning("pool_fully_provisioned");
    if let Some(available) = storage.available_bytes.filter(is_low) {
        let available = Bytes(available);
        alerts.push(alert(
            "pool_fully_provisioned",
            Severity::Warning,
            format!("{label} `{name}` has only {available} left for new volumes: {provisioned}"),
            "add space, move or delete volumes, or raise the overcommit limit",
        ));
    }
    let named = alerts.into_iter().map(|it| about(it, noun, id, name));
    named.collect()
}

#[cfg(test)]
mod tests {
    use api::ids::HostId;

    use super::*;

    #[test]
    fn overcommitted_and_fully_provisioned_storage_warn_before_they_are_full() {
        let kinds = |used_bytes, provisioned_bytes, available| {
            let storage = StorageCapacity {
                pool: None,
                host: Some(HostId::mint()),
                name: "a".parse().unwrap(),
                total_bytes: 100,
                free_bytes: 100 - used_bytes,
                used_bytes,
                provisioned_bytes,
                trash_bytes: 0,
                available_bytes: Some(available),
                overcommit_percent: Some(200),
            };
            let found = alerts(&storage, &Thresholds::default());
            Vec::from_iter(found.into_iter().map(|alert| alert.kind))
        };
        assert!(kinds(69, 150, 50).is_empty() && kinds(80, 100, 5).is_empty());
        assert_eq!(kinds(70, 150, 50), ["pool_overcommitted"]);
        assert_eq!(kinds(1, 196, 4), ["pool_fully_provisioned"]);
    }
}
