//! Runs the Python tests of the integrations: Terraform, Ansible, Packer and the Python client.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};

/// Runs Python in `integrations/tests`, with the tools that `make` installs on its path.
fn python(arguments: &[&str]) -> Result<()> {
    let Some(tools) = std::env::var_os("LQX_PYTHON_TOOLS") else {
        println!("SKIP: LQX_PYTHON_TOOLS is not set; `make test` sets it");
        return Ok(());
    };
    let inherited = std::env::var_os("PATH").unwrap_or_default();
    let path = std::env::split_paths(&tools).chain(std::env::split_paths(&inherited));
    let status = Command::new("python3")
        .args(arguments)
        .current_dir(repository().join("integrations/tests"))
        .env("PATH", std::env::join_paths(path)?)
        .env("LQX_HOSTD_DEV", env!("CARGO_BIN_EXE_hostd-dev"))
        .env("LQX_INTEGRATIONS", repository().join("dist/integrations"))
        .status()?;
    ensure!(status.success(), "the Python tests failed");
    Ok(())
}

fn pytest(file: &str, selection: &str) -> Result<()> {
    python(&[
        "-m",
        "pytest",
        "-p",
        "no:cacheprovider",
        "-rP",
        file,
        "-k",
        selection,
    ])
}

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

#[test]
fn the_generated_client_is_whole() -> Result<()> {
    python(&["whole_client.py", "../../target/python"])
}

#[test]
fn released_client_names_and_module_options_remain() -> Result<()> {
    pytest("test_compat.py", "not terraform")
}

#[test]
#[ignore = "full tier: `make test ONLY=python`"]
fn python_reads_every_list() -> Result<()> {
    pytest("test_newer_hosts.py", "")?;
    pytest("test_python.py", "")
}

#[test]
#[ignore = "full tier: `make test ONLY=ansible`"]
fn ansible_manages_and_lists_vms() -> Result<()> {
    pytest("test_ansible_modules.py", "")?;
    pytest("test_ansible.py", "")
}

#[test]
#[ignore = "full tier: `make test ONLY=terraform`"]
fn terraform_manages_every_resource() -> Result<()> {
    pytest("test_terraform.py", "not figures")?;
    pytest("test_compat.py", "terraform")
}

#[test]
#[ignore = "full tier: `make test ONLY=terraform`"]
fn terraform_keeps_disks_and_their_order() -> Result<()> {
    pytest("test_terraform_safety.py", "")?;
    pytest("test_terraform_sequences.py", "")
}

#[test]
#[ignore = "full tier: `make test ONLY=terraform`"]
fn terraform_and_all_other_clients_get_the_same_defaults() -> Result<()> {
    pytest("test_defaults.py", "")
}

#[test]
#[ignore = "full tier: `make test ONLY=packer`"]
fn packer_builds_templates() -> Result<()> {
    pytest("test_packer.py", "")
}

#[test]
#[ignore = "measurement: `make bench ONLY=figures_of_a_plan`"]
fn figures_of_a_plan_over_500_vms() -> Result<()> {
    pytest("test_terraform.py", "figures")
}
