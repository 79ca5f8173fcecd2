//! A real Prometheus scrapes a host and evaluates the Grafana dashboard's queries.

use anyhow::{Context as _, Result, ensure};
use hostd_dev::DevCluster;
use hostd_testing::retry;
use serde_json::{Value, json};
use tokio::process::Command;

use super::support::{curl, start_vm};

const GRAFANA: &str = include_str!("../../../../docs/operating/grafana.json");

#[tokio::test]
async fn every_grafana_panel_gets_data_from_prometheus() -> Result<()> {
    let Some(program) = std::env::var_os("LQX_PROMETHEUS") else {
        println!("SKIP: LQX_PROMETHEUS is not set; `make test` sets it");
        return Ok(());
    };
    let dir = tempfile::tempdir()?;
    let cluster = DevCluster::start(dir.path(), 1).await?;
    let api = cluster.client(0)?;
    retry(async || start_vm(&api, "Zürich (web)", "dev-1").await).await?;
    std::fs::write(dir.path().join("ca.pem"), api.certificate_ca_get().await?)?;
    let config = json!({"scrape_configs": [{
        "job_name": "limiquantix", "scheme": "https", "scrape_interval": "1s",
        "authorization": {"credentials": cluster.token},
        "tls_config": {"ca_file": "ca.pem"},
        "static_configs": [{"targets": [cluster.hosts[0].address]}],
    }]});
    std::fs::write(dir.path().join("prometheus.yml"), config.to_string())?;
    let address = format!("127.0.0.1:{}", hostd_testing::ports::reserve(0)?);
    let _prometheus = Command::new(program)
        .args([
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=tsdb",
            "--log.level=warn",
        ])
        .arg(format!("--web.listen-address={address}"))
        .current_dir(dir.path())
        .kill_on_drop(true)
        .spawn()?;

    let dashboard: Value = serde_json::from_str(GRAFANA)?;
    let panels = dashboard["panels"].as_array().context("no panels")?;
    let targets = panels
        .iter()
        .filter_map(|panel| panel["targets"].as_array())
        .flatten();
    let queries: Vec<_> = targets
        .filter_map(|target| target["expr"].as_str())
        .collect();
    assert!(queries.len() >= panels.len());
    let exact = r#"lqx_guest_memory_used_bytes{vm="Zürich (web)"} == 256 * 2^20"#;
    let url = format!("http://{address}/api/v1");
    for query in queries.into_iter().chain([exact]) {
        retry(async || {
            let answer = curl(&[
                "--data-urlencode",
                &format!("query={query}"),
                &format!("{url}/query"),
            ])?;
            ensure!(answer.contains("\"value\""), "{query}: {answer}");
            Ok(())
        })
        .await
        .with_context(|| format!("{:?}", curl(&[&format!("{url}/targets")])))?;
    }
    Ok(())
}
