//! Endpoints for monitoring, certificates, tasks, this host and the installer.

use super::hosts::FORCE_STOP;
use crate::alert_policy::{
    AlertAcknowledge, AlertLevels, AlertRule, AlertRuleSpec, AlertSilence, AlertSilenceSpec,
    AlertThreshold,
};
use crate::certificates::{Certificate, CertificateNamesSet, SiteCertificateSet};
use crate::contention::{Diagnosis, StorageHistory, VmContention};
use crate::email::{Email, EmailSettings};
use crate::endpoints::Query;
use crate::health::HostHealth;
use crate::history::TimelineEntry;
use crate::install::{InstallRequest, InstallStatus};
use crate::joining::{JoinStart, JoinStatus};
use crate::monitoring::{Alert, History, StorageCapacity, Webhook, WebhookSet};
use crate::recovery::{BackupCreate, Founded, Recovery, RestoreCheck, RestoreReport};
use crate::risks::{CapacityForecast, ClusterRisk, Risk, RiskUpdate};
use crate::sensors::HostSensors;
use crate::syslog::{Syslog, SyslogSettings};
use crate::system::{LogLine, NetworkSettings, PowerRequest, System};
use crate::tasks::Task;
use crate::users::AuditRecord;
use crate::vm_usage::VmUsage;
use crate::webhooks::{AlertWebhook, WebhookSpec};

const WAIT: Query = Query {
    name: "wait",
    doc: "Seconds to wait for the task to finish, at most 60.",
};
const SINCE_REVISION: Query = Query {
    name: "since",
    doc: "Return only changes after this revision. `Last-Event-ID` takes precedence. Default: the current revision.",
};
const SINCE_LINE: Query = Query {
    name: "since",
    doc: "Return only entries after this `seq`.",
};
const LIMIT: Query = Query {
    name: "limit",
    doc: "Maximum number of entries, newest first: 1 to 1000. Default: 100.",
};
const OFFSET: Query = Query {
    name: "offset",
    doc: "Number of newest entries to skip. Default: 0. Pages overlap if entries are added between requests.",
};
const SINCE_TIME: Query = Query {
    name: "since",
    doc: "Return only entries from this time on, in milliseconds since the Unix epoch.",
};
const UNTIL_TIME: Query = Query {
    name: "until",
    doc: "Return only entries up to this time, in milliseconds since the Unix epoch.",
};
const SECONDS: Query = Query {
    name: "seconds",
    doc: "Length of the period that ends now, at most 2592000 (30 days). Default: 3600.",
};
const PERIOD: Query = Query {
    name: "seconds",
    doc: "Length of the period, which must begin within the last 30 days. Default: 300.",
};
const PERIOD_END: Query = Query {
    name: "until",
    doc: "End of the period, in milliseconds since the Unix epoch. Default: now.",
};

endpoints! {
    macro operations_endpoint_names;

    /// Returns a host's CPU, memory, disk and network history.
    host_history(..): monitoring Get "/hosts/{host}/history", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 Json<History>, SECONDS;
    /// Returns a VM's CPU, memory, disk and network history from all hosts that it has run on.
    vm_history(..): monitoring Get "/vms/{vm}/history", [View on Vm], AnyHost, Run, NoBody => 200 Json<History>, SECONDS;
    /// Returns the history of a VM's CPU wait, throttling and memory stalls, and of each disk and NIC.
    vm_contention(..): monitoring Get "/vms/{vm}/contention", [View on Vm], AnyHost, Run, NoBody => 200 Json<VmContention>, SECONDS;
    /// Names what slowed a VM most in a period, or reports that the platform is not the cause.
    vm_diagnosis(..): monitoring Get "/vms/{vm}/diagnosis", [View on Vm], AnyHost, Run, NoBody => 200 Json<Diagnosis>, PERIOD, PERIOD_END;
    /// Returns the history of the throughput, IOPS and latency that VMs had on a pool.
    pool_history(..): monitoring Get "/pools/{pool}/history", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 Json<StorageHistory>, SECONDS;
    /// Returns the history of the throughput, IOPS and latency that VMs had on a host's local storage.
    host_storage_history(..): monitoring Get "/hosts/{host}/storage-history", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 Json<StorageHistory>, SECONDS;
    /// Lists the latest CPU and memory use, the start time and the addresses of each VM.
    vm_usage_list(): monitoring Get "/vm-usage", [View on Filtered], AnyHost, Run, NoBody => 200 JsonList<VmUsage>;
    /// Lists actions, events and past alerts, newest first. Project members see the entries about
    /// their projects' objects, including deleted ones.
    timeline_list(..): monitoring Get "/timeline", [View on Filtered], AnyHost, Run, NoBody => 200 JsonList<TimelineEntry>, LIMIT, OFFSET, SINCE_TIME, UNTIL_TIME;
    /// Lists the timeline of a VM, newest first. It includes the entries about other objects that
    /// concern the VM, such as its volumes and backups.
    vm_timeline_list(..): monitoring Get "/vms/{vm}/timeline", [View on Vm], AnyHost, Run, NoBody => 200 JsonList<TimelineEntry>, LIMIT, OFFSET, SINCE_TIME, UNTIL_TIME;
    /// Lists the timeline of a host and of the VMs that were on it, newest first.
    host_timeline_list(..): monitoring Get "/hosts/{host}/timeline", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 JsonList<TimelineEntry>, LIMIT, OFFSET, SINCE_TIME, UNTIL_TIME;
    /// Returns recent entries from a host's in-memory log.
    host_logs(host): monitoring Get "/hosts/{host}/logs", [ClusterAdmin on Cluster], NamedHost, Run, NoBody => 200 JsonList<LogLine>, SINCE_LINE;
    /// Returns a host's disk health, last kernel crash and error, and state partition space.
    host_health_get(host): monitoring Get "/hosts/{host}/health", [ClusterView on Cluster], NamedHost, Run, NoBody => 200 Json<HostHealth>;
    /// Returns a host's power supplies, fans, temperatures, memory errors and BMC event log, as
    /// last read. It does not wait for the BMC.
    host_sensors_get(host): monitoring Get "/hosts/{host}/sensors", [ClusterView on Cluster], NamedHost, Run, NoBody => 200 Json<HostSensors>;
    /// Downloads a tar archive with the cluster's configuration and the logs and hardware details
    /// of every reachable host. It contains no secrets, and works without quorum.
    support_bundle_get(..): monitoring Get "/support-bundle", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 200 Octets;
    /// Downloads one host's part of the support bundle, as a tar archive compressed with gzip.
    host_support_bundle_get(..): monitoring Get "/hosts/{host}/support-bundle", [ClusterAdmin on Cluster], NamedHost, Run, NoBody => 200 Octets;
    /// Lists the risks of the VMs that the caller can view, including dismissed risks.
    risk_list(): monitoring Get "/risks", [View on Filtered], AnyHost, Run, NoBody => 200 JsonList<Risk>;
    /// Lists the risks of the cluster itself.
    cluster_risk_list(): monitoring Get "/cluster/risks", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 JsonList<ClusterRisk>;
    /// Dismisses types of risk for a VM, or reports them again. Idempotent.
    vm_risk_update(vm): monitoring Patch "/vms/{vm}/risks", [VmConfigure on Vm], AnyHost, Run, Json<RiskUpdate> => 204 NoBody;
    /// Estimates when each pool and each host's local storage will be full, soonest first.
    capacity_forecast_list(): monitoring Get "/capacity/forecast", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 JsonList<CapacityForecast>;
    /// Lists the size and free space of each pool and of each host's local storage.
    capacity_list(): monitoring Get "/capacity", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 JsonList<StorageCapacity>;
    /// Lists the thresholds of built-in alerts.
    alert_threshold_list(): monitoring Get "/alerts/thresholds", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 JsonList<AlertThreshold>;
    /// Changes the thresholds of a built-in alert. An omitted threshold returns to its default.
    alert_threshold_set(kind): monitoring Put "/alerts/thresholds/{kind}", [ClusterAdmin on Cluster], AnyHost, Run, Json<AlertLevels> => 200 Json<AlertThreshold>;
    /// Lists alert rules.
    alert_rule_list(): monitoring Get "/alerts/rules", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 JsonList<AlertRule>;
    /// Returns an alert rule.
    alert_rule_get(rule): monitoring Get "/alerts/rules/{rule}", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 Json<AlertRule>;
    /// Creates or replaces an alert rule.
    alert_rule_set(rule): monitoring Put "/alerts/rules/{rule}", [ClusterAdmin on Cluster], AnyHost, Run, Json<AlertRuleSpec> => 200 Json<AlertRule>;
    /// Deletes an alert rule, which ends its alerts.
    alert_rule_delete(rule): monitoring Delete "/alerts/rules/{rule}", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 204 NoBody;
    /// Lists the silences that have not ended.
    alert_silence_list(): monitoring Get "/alerts/silences", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 JsonList<AlertSilence>;
    /// Keeps matching alerts from causing emails and webhook requests until a given time.
    alert_silence_create(): monitoring Post "/alerts/silences", [ClusterOperate on Cluster], AnyHost, Run, Json<AlertSilenceSpec> => 201 Json<AlertSilence>;
    /// Returns a silence that has not ended.
    alert_silence_get(silence): monitoring Get "/alerts/silences/{silence}", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 Json<AlertSilence>;
    /// Ends a silence early.
    alert_silence_delete(silence): monitoring Delete "/alerts/silences/{silence}", [ClusterOperate on Cluster], AnyHost, Run, NoBody => 204 NoBody;
    /// Acknowledges an alert, which is then not sent again unless its severity changes.
    alert_acknowledge(): monitoring Post "/alerts/acknowledge", [ClusterOperate on Cluster], AnyHost, Run, Json<AlertAcknowledge> => 200 Json<Alert>;
    /// Withdraws the acknowledgement of an alert.
    alert_unacknowledge(): monitoring Post "/alerts/unacknowledge", [ClusterOperate on Cluster], AnyHost, Run, Json<AlertAcknowledge> => 200 Json<Alert>;
    /// Lists current alerts, most severe first.
    alert_list(): monitoring Get "/alerts", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 JsonList<Alert>;
    /// Returns the webhook named `default`.
    webhook_get(): monitoring Get "/alerts/webhook", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 200 Json<Webhook>;
    /// Sets the webhook named `default`, which receives a signed notification when alerts change.
    webhook_set(): monitoring Put "/alerts/webhook", [ClusterAdmin on Cluster], AnyHost, Run, Json<WebhookSet> => 200 Json<Webhook> [secret];
    /// Removes the webhook named `default`.
    webhook_delete(): monitoring Delete "/alerts/webhook", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 204 NoBody;
    /// Sends a test notification from this host and reports any delivery error.
    webhook_test(): monitoring Post "/alerts/webhook/test", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 204 NoBody [secret];
    /// Lists the webhooks that are notified when alerts change.
    alert_webhook_list(): monitoring Get "/alerts/webhooks", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 200 JsonList<AlertWebhook>;
    /// Returns a webhook.
    alert_webhook_get(webhook): monitoring Get "/alerts/webhooks/{webhook}", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 200 Json<AlertWebhook>;
    /// Creates or replaces a webhook.
    alert_webhook_set(webhook): monitoring Put "/alerts/webhooks/{webhook}", [ClusterAdmin on Cluster], AnyHost, Run, Json<WebhookSpec> => 200 Json<AlertWebhook> [secret];
    /// Removes a webhook.
    alert_webhook_delete(webhook): monitoring Delete "/alerts/webhooks/{webhook}", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 204 NoBody;
    /// Sends a test notification to a webhook from this host and reports any delivery error.
    alert_webhook_test(webhook): monitoring Post "/alerts/webhooks/{webhook}/test", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 204 NoBody [secret];
    /// Returns the mail server and the recipients of alerts.
    email_get(): monitoring Get "/alerts/email", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 200 Json<Email>;
    /// Sends an email through this SMTP server when alerts change.
    email_set(): monitoring Put "/alerts/email", [ClusterAdmin on Cluster], AnyHost, Run, Json<EmailSettings> => 200 Json<Email> [secret];
    /// Stops sending alerts by email.
    email_delete(): monitoring Delete "/alerts/email", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 204 NoBody;
    /// Sends a test email from this host and reports any delivery error.
    email_test(): monitoring Post "/alerts/email/test", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 204 NoBody [secret];
    /// Returns the syslog server and each host's delivery status.
    syslog_get(): monitoring Get "/syslog", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 200 Json<Syslog>;
    /// Forwards audit records and host logs to a syslog server.
    syslog_set(): monitoring Put "/syslog", [ClusterAdmin on Cluster], AnyHost, Run, Json<SyslogSettings> => 200 Json<SyslogSettings>;
    /// Stops forwarding to the syslog server.
    syslog_delete(): monitoring Delete "/syslog", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 204 NoBody;

    /// Returns the certificate settings.
    certificate_get(): certificates Get "/certificate", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 Json<Certificate>;
    /// Downloads the cluster CA's certificate in PEM format.
    certificate_ca_get(): certificates Get "/certificate/ca", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 Text;
    /// Sets the additional DNS names in every host's certificate.
    certificate_names_set(): certificates Put "/certificate/names", [ClusterAdmin on Cluster], AnyHost, Run, Json<CertificateNamesSet> => 200 Json<Certificate>;
    /// Installs a custom certificate, which all hosts present to clients that request one of its names.
    certificate_site_set(): certificates Put "/certificate/site", [ClusterAdmin on Cluster], AnyHost, Run, Json<SiteCertificateSet> => 200 Json<Certificate> [secret];
    /// Removes the custom certificate.
    certificate_site_delete(): certificates Delete "/certificate/site", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 200 Json<Certificate>;

    /// Lists tasks, newest first.
    task_list(..): tasks Get "/tasks", [View on Filtered], AnyHost, Run, NoBody => 200 JsonList<Task>, LIMIT;
    /// Returns a task. With `wait`, blocks until the task finishes.
    task_get(..): tasks Get "/tasks/{task}", [Authenticated], AnyHost, Run, NoBody => 200 Json<Task>, WAIT;
    /// Cancels a task, or explains why it cannot be cancelled. Also requires the action that
    /// controls the task's operation, such as `vm_migrate` or `backup_manage`.
    task_cancel(task): tasks Post "/tasks/{task}/cancel", [View on Filtered], AnyHost, Run, NoBody => 200 Json<Task>;

    /// Downloads an encrypted backup of the cluster state and the API's CA key. Volume and image
    /// contents are not included.
    backup_create(..): backup Post "/backup", [ClusterAdmin on Cluster], AnyHost, Run, Json<BackupCreate> => 200 Octets;

    /// Streams changes as resumable server-sent events.
    events(..): events Get "/events", [View on Filtered], AnyHost, Run, NoBody => 200 EventStream, SINCE_REVISION;
    /// Lists audit log entries, newest first. Retains 10,000 changes, 5,000 refusals and 5,000
    /// entries about sign-ins and users' own credentials.
    audit_list(..): audit Get "/audit", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 200 JsonList<AuditRecord>, LIMIT, OFFSET;

    /// Lists what requests would delete, stop, expose or leave unprotected, and changes nothing.
    dry_run(): tasks Post "/dry-run", [Authenticated], AnyHost, Run, Json<crate::costs::DryRun> => 200 Json<crate::costs::Cost>;

    /// Returns this host's status.
    system_get(): system Get "/system", [ClusterView on Cluster], AnyHost, Any, NoBody => 200 Json<System>;
    /// Reboots or powers off this host.
    system_power(): system Post "/system/power", [ClusterAdmin on Cluster], AnyHost, Any, Json<PowerRequest> => 202 NoBody, FORCE_STOP;
    /// Returns this host's management network settings.
    system_network_get(): system Get "/system/network", [ClusterView on Cluster], AnyHost, Any, NoBody => 200 Json<NetworkSettings>;
    /// Applies and saves this host's management network settings.
    system_network_set(): system Put "/system/network", [ClusterAdmin on Cluster], AnyHost, Any, Json<NetworkSettings> => 200 Json<NetworkSettings>;
    /// Returns this host's progress in joining a cluster.
    system_join_get(): system Get "/system/join", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 Json<JoinStatus>;
    /// Joins this host to a cluster. Requires an administrator, or the setup token before initial
    /// setup.
    system_join(): system Post "/system/join", [Public], AnyHost, Run, Json<JoinStart> => 202 Json<JoinStatus> [secret];
    /// Cancels a join request that has not been approved yet.
    system_join_cancel(): system Delete "/system/join", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 200 Json<JoinStatus>;
    /// Recovers the cluster on this host after all other hosts are permanently lost, then restarts
    /// the daemon. Requires an administrator's token or password. Data stored only on the lost
    /// hosts is lost, and their VMs remain stopped until started manually.
    system_recover(): system Post "/system/recovery", [Public], AnyHost, Run, Json<Recovery> => 202 Json<Founded> [secret];
    /// Restores a cluster backup onto this empty host. Requires an administrator, or the setup
    /// token before initial setup. The body is one line of JSON, `{"passphrase": …, "setup_token":
    /// …}`, followed by the backup. No VMs are started. Refused while a host of the backup
    /// answers.
    system_restore(..): system Post "/system/restore", [Public], AnyHost, Run, Octets => 202 Json<Founded>;
    /// Checks a cluster backup by restoring it in memory. Contacts no host, storage or site. Takes
    /// the same body and credentials as a restore, and also works in a running cluster.
    system_restore_check(..): system Post "/system/restore/check", [Public], AnyHost, Run, Octets => 200 Json<RestoreCheck>;
    /// Returns what to review before confirming a restore or recovery of the cluster.
    restore_get(): backup Get "/restore", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 200 Json<RestoreReport>;
    /// Confirms a restore or recovery of the cluster, which resumes expiry and clean-up. Idempotent.
    restore_confirm(): backup Post "/restore/confirm", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 200 Json<RestoreReport>;
    /// Returns recent entries from this host's in-memory log.
    system_logs(..): system Get "/system/logs", [ClusterAdmin on Cluster], AnyHost, Any, NoBody => 200 JsonList<LogLine>, SINCE_LINE;

    /// Returns the installer's status and the available disks.
    install_get(): install Get "/install", [ClusterView on Cluster], AnyHost, Install, NoBody => 200 Json<InstallStatus>;
    /// Stops waiting for a seed. An installation that has started continues.
    install_seed_cancel(): install Delete "/install/seed", [ClusterAdmin on Cluster], AnyHost, Install, NoBody => 200 Json<InstallStatus>;
    /// Installs limiquantix on a disk and reboots from that disk.
    install_start(): install Post "/install", [ClusterAdmin on Cluster], AnyHost, Install, Json<InstallRequest> => 202 Json<InstallStatus>;
}
