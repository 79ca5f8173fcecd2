//! A release's Terraform provider and Ansible collection, before and after the cluster's update.

use std::fs;
use std::os::unix::fs::symlink;

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::hosts::Host;
use api::vms::VmPhase;
use serde_json::{from_value, json};
use testbed::artifacts::cache;
use testbed::expect::eventually;
use testbed::lab::{BOOT, Lab};
use testbed::release::Older;
use tokio::process::Command;

use crate::migration::terraform::Workspace;

const PLAYBOOK: &str = r#"
- hosts: localhost
  gather_facts: false
  tasks:
    - limiquantix.cluster.volume: {name: played, size: "{{ lookup('env', 'SIZE') }}", pool: POOL}
    - limiquantix.cluster.vm: {name: POOL, tags: [played], power: running}
"#;

pub struct Automation {
    tofu: Workspace,
    playbook: Command,
}

impl Automation {
    /// Applies Terraform's configuration, whose VM runs on `host`, and installs the collection.
    /// The playbook needs a pool and a VM that are both named `pool`.
    pub async fn apply(lab: &mut Lab, older: &Older, host: &Host, pool: &str) -> Result<Self> {
        let (state, home) = (lab.file("terraform"), lab.file("ansible"));
        let through = &lab.appliances()[0];
        let tofu = Workspace::new(state, &older.dist, through, host, host).await?;
        tofu.run(["apply", "-auto-approve"], "small").await?;

        let namespace = home.join("collections/ansible_collections/limiquantix");
        fs::create_dir_all(&namespace)?;
        let collection = older.dist.join("../integrations/ansible").canonicalize()?;
        symlink(collection, namespace.join("cluster"))?;
        fs::write(home.join("site.yml"), PLAYBOOK.replace("POOL", pool))?;
        let mut playbook = Command::new(cache().join("python/bin/ansible-playbook"));
        playbook
            .arg("site.yml")
            .current_dir(&home)
            .env_clear()
            .env("HOME", &home)
            .env("PATH", "/usr/bin:/bin")
            .env("LC_ALL", "C.UTF-8")
            .env("LQX_ADDRESS", through.address()?)
            .env("LQX_FINGERPRINT", &through.access.fingerprint)
            .env("LQX_TOKEN", &through.access.token)
            .stdin(std::process::Stdio::null())
            .kill_on_drop(true);
        Ok(Self { tofu, playbook })
    }

    /// The plan must be empty, and the provider must still be able to make changes.
    pub async fn check_terraform(&self, api: &Client, host: &Host) -> Result<()> {
        let vm = api.vm_get("tofu").await?;
        ensure!(vm.phase == VmPhase::Running, "{vm:?}");
        // The configuration names a host, which the update has evacuated.
        if vm.host != host.id {
            let request = from_value(json!({"to": host.id}))?;
            let begin = async || Ok(Some(api.vm_migrate("tofu", &request).await?.task));
            let task = eventually("the migration starts", BOOT, begin).await?;
            api.task_wait(task, BOOT).await?;
        }
        for (arguments, disks) in [
            (["plan", "-detailed-exitcode"], "small"),
            (["apply", "-auto-approve"], "large,small"),
            (["plan", "-detailed-exitcode"], "large,small"),
            (["destroy", "-auto-approve"], "large,small"),
        ] {
            self.tofu.run(arguments, disks).await?;
        }
        Ok(())
    }

    /// Runs the playbook, and expects this number of changes.
    pub async fn play(&mut self, size: &str, changes: u32) -> Result<()> {
        let output = self.playbook.env("SIZE", size).output().await;
        let output = output.context("starting Ansible")?;
        let text = String::from_utf8_lossy(&output.stdout);
        ensure!(
            output.status.success() && text.contains(&format!("changed={changes} ")),
            "expected {changes} changes:\n{text}{}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(())
    }
}
