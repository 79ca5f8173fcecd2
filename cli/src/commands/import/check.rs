//! `lqx import source check`.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::client::Client;
use api::import_checks::{
    CHECK_TIMEOUT_DEFAULT, ImportCheck, ImportCheckResult, ImportDatastoreCheck, ImportSourceCheck,
    ImportSourceReport,
};
use api::names::Ref;
use api::units::Millis;
use clap::Args;

use crate::failure::Failure;
use crate::output::{Details, Output, joined, note, table, time, word};
use crate::{download, progress, size};

/// The time that the host has for its reply, beyond the check's own timeout.
const REPLY_MARGIN: Duration = Duration::from_secs(75);

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  lqx import source check vc
  lqx import source check vc --datastore ssd1 --read 1G --timeout 300 --report ssd1.json")]
pub(crate) struct Check {
    /// Source name or ID
    source: Ref,
    /// Read only from this datastore (repeatable) [default: all]
    #[arg(long = "datastore", value_name = "NAME")]
    datastores: Vec<String>,
    /// Amount to read from each datastore [default: 32M]
    #[arg(long, value_name = "SIZE", value_parser = super::create::mebibytes)]
    read: Option<u32>,
    /// Time after which the remaining checks are skipped
    #[arg(long, value_name = "SECONDS", default_value_t = CHECK_TIMEOUT_DEFAULT)]
    timeout: u32,
    /// JSON file to create [default: source-check-TIME.json]
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
}

pub(super) async fn run(client: &Client, options: Check, output: Output) -> Result<(), Failure> {
    let file = options.report.unwrap_or_else(|| {
        let now = time(Millis::now()).replace([':', '-'], "");
        PathBuf::from(format!("source-check-{now}.json"))
    });
    download::check_new(&file)?;
    let source = client.import_source_get(&options.source).await?;
    let (name, seconds) = (&source.name, options.timeout);
    let request = ImportSourceCheck {
        datastores: options.datastores,
        read_mib: options.read,
        timeout_seconds: Some(seconds),
    };
    note(&format!("checking {name} for up to {seconds} s"));
    let limit = Duration::from_secs(seconds.into()) + REPLY_MARGIN;
    let client = client.clone().with_reply_within(limit);
    let report = client.import_source_check(source.id, &request).await?;

    // A closed pipe must not lose the file, nor a full disk the printed result.
    let saved = save(&report, &file);
    output.object(&report, describe(&report))?;
    let file = file.display();
    saved.map_err(Failure::here(format!("could not write `{file}`")))?;
    note(&format!("report saved to {file}"));
    match count(&report, ImportCheckResult::Failed) {
        0 => Ok(()),
        failed => Err(Failure::Ended(format!("failed checks: {failed}"))),
    }
}

fn save(report: &ImportSourceReport, path: &Path) -> io::Result<()> {
    let text = serde_json::to_string_pretty(report)?;
    let mut file = File::create_new(path)?;
    writeln!(file, "{text}")?;
    file.sync_all()
}

fn count(report: &ImportSourceReport, result: ImportCheckResult) -> usize {
    let of_datastores = report.datastores.iter().flat_map(|it| &it.checks);
    let all = report.checks.iter().chain(of_datastores);
    all.filter(|it| it.result == result).count()
}

fn describe(report: &ImportSourceReport) -> String {
    use ImportCheckResult::{Failed, Passed, Skipped, Warning};

    let mut server = Details::default();
    server.add("Server", &report.product).add("VMs", report.vms);
    let mut sections = vec![with_checks(server, &report.checks)];
    if !report.privileges.is_empty() {
        let rows = report.privileges.iter().map(|it| {
            let all = it.granted_on.saturating_add(it.missing_on);
            let state = match (all, it.missing_on) {
                (0, _) => "not checked".to_owned(),
                (_, 0) => "granted".to_owned(),
                (_, missing) => format!("missing on {missing} of {all}"),
            };
            vec![it.privilege.clone(), state, it.needed_for.clone()]
        });
        let text = table(&["privilege", "state", "needed for"], rows.collect());
        sections.push(text.trim_end().to_owned());
    }
    sections.extend(report.datastores.iter().map(datastore));
    let total = |result: ImportCheckResult| format!("{}: {}", word(&result), count(report, result));
    sections.push(joined([Passed, Warning, Failed, Skipped].map(total)));
    sections.join("\n\n")
}

fn datastore(it: &ImportDatastoreCheck) -> String {
    let (free, capacity) = (size::bytes(it.free_bytes), size::bytes(it.capacity_bytes));
    let space = (it.capacity_bytes > 0).then(|| format!("{free} free of {capacity}"));
    let (read, rate) = (
        size::bytes(it.read_bytes),
        it.bytes_per_second.map(progress::rate),
    );
    let mut details = Details::default();
    details
        .add("Datastore", format!("{} ({})", it.name, it.kind))
        .add("Datacenter", &it.datacenter)
        .each("Space", space)
        .each("Throughput", rate.map(|rate| format!("{rate} over {read}")))
        .each("Latency", it.latency_ms.map(|ms| format!("{ms} ms")));
    with_checks(details, &it.checks)
}

fn with_checks(mut details: Details, checks: &[ImportCheck]) -> String {
    for check in checks {
        let label = match check.result {
            ImportCheckResult::Passed => "Passed",
            ImportCheckResult::Warning => "WARNING",
            ImportCheckResult::Failed => "FAILED",
            ImportCheckResult::Skipped => "Skipped",
        };
        details
            .add(label, format!("{} ({})", check.message, check.code))
            .each("", check.hint.as_ref().map(|hint| format!("hint: {hint}")));
    }
    details.into()
}

#[cfg(test)]
mod tests {
    use expect_test::expect;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_report_counts_all_checks_and_a_server_cannot_forge_a_result() {
        let check = json!({ "code": "c", "result": "failed", "message": "a\nPassed", "hint": "h" });
        let datastore = json!({ "name": "ssd1", "datacenter": "DC", "kind": "VMFS",
            "capacity_bytes": 2048, "free_bytes": 1024, "read_bytes": 1024,
            "bytes_per_second": 1 << 20, "latency_ms": 3, "checks": [check] });
        let privilege = json!({ "privilege": "VApp.Export", "needed_for": "exports",
            "granted_on": 2, "missing_on": 1 });
        let report = json!({ "checked_at": 0, "version": "1", "product": "ESXi\u{1b}", "vms": 3,
            "checks": [{ "code": "login", "result": "passed", "message": "ok" }],
            "privileges": [privilege], "datastores": [datastore] });
        let report: ImportSourceReport = serde_json::from_value(report).unwrap();
        expect![[r#"
            Server  ESXi\u{1b}
            VMs     3
            Passed  ok (login)

            PRIVILEGE    STATE              NEEDED FOR
            VApp.Export  missing on 1 of 3  exports

            Datastore   ssd1 (VMFS)
            Datacenter  DC
            Space       1 KiB free of 2 KiB
            Throughput  1 MiB/s over 1 KiB
            Latency     3 ms
            FAILED      a
                        Passed (c)
                        hint: h

            passed: 1, warning: 0, failed: 1, skipped: 0"#]]
        .assert_eq(&describe(&report));
    }
}
