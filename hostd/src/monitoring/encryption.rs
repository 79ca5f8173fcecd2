//! Alerts about the cluster keys.

use api::events::Noun;
use api::monitoring::Alert;
use api::monitoring::Severity::{Critical, Warning};
use api::units::Millis;
use hostd_state::State;

use super::alerts::{about, alert, expiring};
use super::thresholds::Thresholds;
use crate::cluster::tls::site::expiry;

pub(super) fn alerts(state: &State, limits: &Thresholds, now: Millis) -> Vec<Alert> {
    let (tables, mut alerts) = (state.encryption(), Vec::new());
    for host in state.compute_hosts() {
        let Some(report) = tables.hosts.get(&host.id) else {
            continue;
        };
        let mut add = |kind: &str, severity, problem: &str, hint: &str| {
            let message = format!("host `{}` {problem}", host.name);
            let alert = alert(kind, severity, message, hint);
            alerts.push(about(alert, Noun::Host, host.id.0, &host.name));
        };
        if !report.sealed && !report.keys.is_empty() {
            add(
                "key_unsealed",
                Warning,
                match tables.server {
                    Some(_) => "stores the client key for the key server on an unencrypted disk",
                    None => "stores the cluster keys on an unencrypted disk",
                },
                "reinstall the host with a TPM, or protect its system disk from theft",
            );
        }
        // A host without a problem has its keys, or is still fetching them.
        let Some(problem) = report.problem.as_ref().filter(|_| host.is_up()) else {
            continue;
        };
        let mut ids = tables.cluster_keys.iter().map(|it| &it.id);
        match ids.rfind(|id| tables.pending.as_ref() != Some(*id) && !report.keys.contains(id)) {
            Some(id) => add(
                "key_missing",
                Critical,
                &format!("lacks cluster key {id}: {problem}"),
                "restore the key server or a host that has the key, or import the exported keys",
            ),
            None if tables.server.is_some() => add(
                "key_server_unreachable",
                Warning,
                &format!("cannot fetch its keys: {problem}"),
                "check the key server before the host is rebooted or updated",
            ),
            None => add(
                "key_missing",
                Warning,
                &format!("has not stored every cluster key: {problem}"),
                "check the host's state partition; replace a lost pending key with a new one",
            ),
        }
    }
    let unread = Vec::from_iter(
        state
            .hosts_with_unread_keys()
            .map(|it| format!("`{}`", it.name)),
    );
    if !unread.is_empty() {
        alerts.push(alert(
            "recovery_key_unsaved",
            Warning,
            format!(
                "nobody has saved the recovery key of host {}; a firmware update can lock all hosts \
                 at once",
                hostd_state::records::refused::listed(&unread)
            ),
            "store the output of `lqx host recovery-key` outside the cluster",
        ));
    }
    if state.has_unexported_lun_keys() {
        alerts.push(alert(
            "key_export_outdated",
            Warning,
            "the last export of the cluster keys lacks the key of an iSCSI volume".to_owned(),
            "export the cluster keys again",
        ));
    }
    let server = tables.server.as_ref();
    let days = limits.warning("key_server_certificate_expiring");
    alerts.extend(server.and_then(|it| certificate_expiry(&it.client_certificate, days, now)));
    alerts
}

fn certificate_expiry(chain: &str, days: u64, now: Millis) -> Option<Alert> {
    let (severity, what) = expiring(expiry(chain)?, days, now)?;
    Some(alert(
        "key_server_certificate_expiring",
        severity,
        format!("the client certificate for the key server {what}"),
        "set the key server again with a renewed certificate; without one, a host that restarts \
         cannot open encrypted volumes",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_certificate_raises_an_alert_before_it_expires() {
        let mut params = rcgen::CertificateParams::default();
        params.not_after = rcgen::date_time_ymd(2030, 1, 1);
        let key = rcgen::KeyPair::generate().unwrap();
        let pem = params.self_signed(&key).unwrap().pem();
        let severities = [15, 13, 0].map(|days: u64| {
            let now = Millis(1_893_456_000_000 - days * 86_400_000);
            certificate_expiry(&pem, 14, now).map(|it| it.severity)
        });
        assert_eq!(severities, [None, Some(Warning), Some(Critical)]);
    }
}
