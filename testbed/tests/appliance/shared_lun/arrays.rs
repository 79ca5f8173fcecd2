//! What arrays do and Linux's target usually does not: a target name for each port, 4096-byte
//! sectors, thin provisioning, and controllers with separate reservations.

use std::os::unix::fs::MetadataExt;

use anyhow::{Result, bail, ensure};
use api::pools::{Iscsi, SharedLun};
use testbed::san::{PORT_TARGETS, PORTALS};

use super::faults::cut_paths_in_turn;
use super::fixture::{ARRAY_LUN, Fixture, SPLIT_LUNS, VM, create_pool, iscsi, poll, settings};
use super::guest::{self, CHUNK_MIB, Guest, OVERFLOW, STAMP};

fn on_named_ports(lun: usize) -> SharedLun {
    let iscsi = Some(Iscsi {
        target: PORT_TARGETS[0].to_owned(),
        portals: Some(vec![format!("{}/{}", PORTALS[1], PORT_TARGETS[1])]),
        ..iscsi()
    });
    SharedLun {
        iscsi,
        ..settings(&[lun])
    }
}

fn allocated_mib(fixture: &Fixture<'_>) -> Result<u64> {
    Ok(fixture.san.file(ARRAY_LUN).metadata()?.blocks() / 2048)
}

pub async fn named_ports(fixture: &mut Fixture<'_>) -> Result<()> {
    fixture.remove_all().await?;
    fixture.san.export_on_ports([ARRAY_LUN; 2])?;
    let api = fixture.api();
    create_pool(&api, "array", on_named_ports(ARRAY_LUN)).await?;
    let empty = allocated_mib(fixture)?;
    let mut guest = Guest::start(fixture, "--pool array", false).await?;
    guest.write(&api, OVERFLOW).await?;
    fixture.host.ok(&format!("vm snapshot create {VM} first"))?;
    guest::open(&api).await?.write(0, 257..258, STAMP).await?;
    cut_paths_in_turn(fixture, "array", ARRAY_LUN).await?;
    fixture.host.ok(&format!("vm snapshot delete {VM} first"))?;
    guest.check(&api).await?;
    let mut verifier = guest::open(&api).await?;
    for (range, stamp) in [(256..257, 0), (257..258, STAMP), (258..264, 0)] {
        verifier.expect(0, range, stamp).await?;
    }

    ensure!(allocated_mib(fixture)? >= empty + OVERFLOW * CHUNK_MIB);
    fixture.remove_all().await?;
    poll("the array has its space back", async || {
        let left = allocated_mib(fixture)?;
        ensure!(left <= empty + 1, "{left} MiB instead of {empty} MiB");
        Ok(())
    })
    .await?;
    fixture.remove_other_pools().await?;
    fixture.all_is_healthy().await
}

pub async fn separate_reservations(fixture: &mut Fixture<'_>) -> Result<()> {
    fixture.san.export_on_ports(SPLIT_LUNS)?;
    let api = fixture.api();
    let Err(error) = create_pool(&api, "split", on_named_ports(SPLIT_LUNS[0])).await else {
        bail!("the pool was created");
    };
    ensure!(
        format!("{error:#}").contains("separate reservations"),
        error
    );
    for lun in SPLIT_LUNS {
        let left = fixture.san.reservation(lun)?;
        ensure!(left.paths.is_empty() && !left.excludes_others, "{left:?}");
    }
    poll("the refused pool is gone", async || {
        ensure!(api.pool_list().await?.items.len() == 1);
        Ok(())
    })
    .await
}
