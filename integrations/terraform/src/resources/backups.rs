//! Backup schedules.

use api::endpoints;
use serde_json::Value;

use super::accept_risk;
use super::noun::Noun;
use crate::schema::{Kind, flag, id, name, number, object, reference, set, string};

pub fn schedule() -> Noun {
    let daily = vec![
        number("hour", "The hour, 0 to 23.").required(),
        number("minute", "The minute.").default(0),
        set(
            "weekdays",
            Kind::Text,
            "Days such as `mon`. Default: every day.",
        ),
    ];
    let keep = |name, field, doc| number(name, doc).at(field).default(0);
    let attributes = vec![
        id(),
        name(),
        reference("target_id", "The backup target.").required(),
        set("vm_ids", Kind::Id, "The VMs to back up.").at("vms"),
        set(
            "tags",
            Kind::Text,
            "Also back up the VMs that have one of these tags.",
        )
        .normalized(),
        object("daily", "Runs at a time of day.", daily).at("timing.daily"),
        number("interval_minutes", "Runs at this interval.").at("timing.interval.minutes"),
        string(
            "time_zone",
            "The time zone of `daily`, such as `Europe/Berlin`. Default: UTC.",
        )
        .normalized(),
        keep(
            "keep_last",
            "retention.keep_last",
            "How many of the latest backups to keep.",
        ),
        keep(
            "keep_daily",
            "retention.keep_daily",
            "For how many days to keep a backup.",
        ),
        keep(
            "keep_weekly",
            "retention.keep_weekly",
            "For how many weeks to keep a backup.",
        ),
        keep(
            "keep_monthly",
            "retention.keep_monthly",
            "For how many months to keep a backup.",
        ),
        flag(
            "quiesce",
            "Freeze the guest's file systems. Default: if it has an agent.",
        )
        .optional(),
        flag("verify", "Verify each backup."),
        flag(
            "boot_test",
            "Boot each backup without a network. Default: unchanged, at first off.",
        )
        .chosen(),
        number(
            "boot_test_seconds",
            "How long a boot test waits for the guest agent. Default: unchanged, at first 600.",
        )
        .chosen(),
        flag("paused", "Run no backups."),
        accept_risk(),
    ];
    let doc = "Backs up VMs regularly. Deleting a schedule keeps its backups.";
    Noun {
        create: Some(&endpoints::backup_schedule_create.info),
        update: Some(&endpoints::backup_schedule_update.info),
        delete: Some(&endpoints::backup_schedule_delete.info),
        one_of: &["daily", "interval_minutes"],
        reshape: lift_spec,
        ..Noun::read_only(
            "backup_schedule",
            doc,
            attributes,
            &endpoints::backup_schedule_get.info,
        )
    }
}

fn lift_spec(schedule: &mut Value, _prior: &Value) {
    let mut spec = schedule["spec"].take();
    spec["id"] = schedule["id"].take();
    // A schedule that was created without a time zone can have a fixed offset.
    if let Some(minutes) = spec["utc_offset_minutes"].as_i64().filter(|it| *it != 0) {
        let sign = if minutes < 0 { '-' } else { '+' };
        let offset = format!("{sign}{:02}:{:02}", minutes.abs() / 60, minutes.abs() % 60);
        if spec["time_zone"].is_null() {
            spec["time_zone"] = offset.into();
        }
    }
    *schedule = spec;
}
