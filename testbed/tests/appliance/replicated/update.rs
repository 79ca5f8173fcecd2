//! The hosts update themselves live while a guest writes to the pool.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use testbed::expect::secs;
use testbed::release::{live_variant, without_engines};
use testbed::verifier::Verifier;
use tokio::time::{sleep, timeout};

use super::fixture::{Fixture, HOSTS, VM};
use crate::migration::cluster_update::{distribute, update};

pub async fn live(fixture: &mut Fixture<'_>) -> Result<()> {
    let mut journal = fixture.take_journal().await?;
    let (api, progress) = (fixture.api(HOSTS - 1), fixture.progress.clone());
    let before = api.vm_get(VM).await?;
    let home = fixture.home(&before)?;
    let image = without_engines(&live_variant("98", false)?)?;
    let work = async {
        progress.say(&format!("uploading; the VM is on host {home}"));
        let sha256 = distribute(&api, image, true).await?;
        progress.say("all hosts have the image");
        ensure!(update(&api, sha256).await?, "failover was not suspended");
        Ok(())
    };
    tokio::select! {
        result = work => result?,
        result = measure(fixture, home) => result?,
    }
    let now = api.vm_get(VM).await?;
    ensure!(now.generation == before.generation, "{now:?}");
    journal.verify(&mut Verifier::open(&api, VM).await?).await?;
    fixture.journal = Some(journal);
    fixture.all_is_healthy().await
}

/// Prints each suspension of failover and the longest pause of the guest's writes, until dropped.
async fn measure(fixture: &mut Fixture<'_>, home: usize) -> Result<()> {
    let (mut writes, mut written_at, mut longest) = (None, Instant::now(), Duration::ZERO);
    let mut suspended_at = [None::<Instant>; HOSTS];
    loop {
        // The guest's console is unavailable while the daemon restarts.
        let stat = fixture.agent(home)?.read("/sys/block/rbd0/stat")?;
        let completed = stat.split_whitespace().nth(4).map(str::to_owned);
        if written_at.elapsed() > longest {
            longest = written_at.elapsed();
            let has_written = completed != writes;
            fixture.say(&format!(
                "longest wait for a write: {longest:.1?}, ended: {has_written}"
            ));
        }
        if completed != writes {
            (writes, written_at) = (completed, Instant::now());
        }
        for (index, since) in suspended_at.iter_mut().enumerate() {
            let other = fixture.api((index + 1) % HOSTS);
            let Ok(Ok(host)) = timeout(secs(3), other.host_get(fixture.hosts[index].id)).await
            else {
                continue;
            };
            if host
                .condition
                .is_some_and(|it| it.cause.ends_with("failover is suspended"))
            {
                since.get_or_insert_with(Instant::now);
            } else if let Some(took) = since.take().map(|it| it.elapsed()) {
                fixture.say(&format!(
                    "host {index}: failover was suspended for {took:.0?}"
                ));
            }
        }
        sleep(secs(2)).await;
    }
}
