//! `lqx vm settings`.

use api::client::Client;
use api::vms::{SettingChange, SettingDescription};

use crate::failure::Failure;
use crate::output::Output;

pub(super) async fn run(client: &Client, output: Output) -> Result<(), Failure> {
    let settings = client.vm_setting_list().await?.items;
    output.list(&settings, &["name", "label", "limits", "changes"], |it| {
        let changes = match it.change {
            _ if !it.available => "once all hosts are updated",
            SettingChange::Live => "at any time",
            SettingChange::HotPlug => "by hot-plug, or with --next-start",
            SettingChange::Deferred => "at any time, with effect from the next start",
            SettingChange::Never => "only at creation",
            _ => "while stopped, or with --next-start",
        };
        vec![
            it.name.clone(),
            it.label.clone(),
            limits(it),
            changes.to_owned(),
        ]
    })
}

fn limits(setting: &SettingDescription) -> String {
    let unit = setting.unit.as_deref().unwrap_or_default();
    let range = setting.minimum.zip(setting.maximum);
    (range.map(|(from, to)| format!("{from} to {to} {unit}").trim_end().to_owned()))
        .or(setting.max_entries.map(|most| format!("at most {most}")))
        .or(setting
            .max_bytes
            .map(|most| format!("at most {most} bytes")))
        .unwrap_or_default()
}
