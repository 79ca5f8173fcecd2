//! Where the CPU time of two hosts goes during a migration and during a volume export.

use std::fs::{self, File};
use std::io::Read;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use api::tasks::TaskPhase;
use testbed::expect::secs;
use testbed::lab::{Lab, lab_test_within};
use testbed::lqx::Lqx;

use super::fixture::Fixture;

const MIGRATIONS: usize = 3;
const VOLUME_BYTES: u64 = 16 << 20;

/// Clock ticks in the guest, in our programs, in the kernel, and idle.
type Ticks = [u64; 4];

fn ticks(lab: &mut Lab, host: usize) -> Result<Ticks> {
    let stat = lab.appliances()[host].agent()?.read("/proc/stat")?;
    let fields = stat.split_whitespace().skip(1).take(10).map(str::parse);
    let [
        user,
        nice,
        system,
        idle,
        iowait,
        irq,
        softirq,
        _,
        guest,
        guest_nice,
    ] = fields.collect::<Result<Vec<u64>, _>>()?[..]
    else {
        bail!("unexpected /proc/stat: {stat}");
    };
    // User time includes guest time.
    let guest = guest + guest_nice;
    Ok([
        guest,
        user + nice - guest,
        system + irq + softirq,
        idle + iowait,
    ])
}

struct Meter {
    started: Instant,
    ticks: [Ticks; 2],
}

impl Meter {
    fn start(lab: &mut Lab) -> Result<Self> {
        Ok(Self {
            ticks: [ticks(lab, 0)?, ticks(lab, 1)?],
            started: Instant::now(),
        })
    }

    fn print(self, lab: &mut Lab, title: &str, source: usize, bytes: u64) -> Result<()> {
        let seconds = self.started.elapsed().as_secs_f64();
        let mib = bytes as f64 / f64::from(1 << 20);
        println!(
            "{title}: {mib:.0} MiB in {seconds:.1} s, {:.1} MiB/s",
            mib / seconds
        );
        for (host, role) in [(source, "source"), (1 - source, "other host")] {
            let now = ticks(lab, host)?;
            let spent: Ticks =
                std::array::from_fn(|it| now[it].saturating_sub(self.ticks[host][it]));
            let total = spent.iter().sum::<u64>().max(1);
            let [guest, user, kernel, idle] = spent.map(|it| it * 100 / total);
            println!("    {role}: guest {guest}%, user {user}%, kernel {kernel}%, idle {idle}%");
        }
        Ok(())
    }
}

#[test]
#[ignore = "a measurement"]
fn figures_of_transfers_between_busy_hosts() -> Result<()> {
    lab_test_within("migration_figures", secs(1800), async |lab| {
        let machines = lab.machines(2)?;
        let mut fixture = Fixture::on(lab, machines).await?;
        fixture.add_ballast(48).await?;
        for _ in 0..MIGRATIONS {
            let (from, to) = (fixture.owner, 1 - fixture.owner);
            fixture.wait_until_eligible(to).await?;
            let meter = Meter::start(fixture.lab)?;
            let task = fixture.outcome(fixture.begin(to, None).await?).await?;
            ensure!(task.phase == TaskPhase::Succeeded, "{task:?}");
            let record = task.migration.context("the task has no migration record")?;
            let downtime = record.downtime_ms.context("no downtime was recorded")?;
            let title = format!("Migration with {downtime} ms of downtime");
            meter.print(fixture.lab, &title, from, record.progress.bytes_sent)?;
            fixture.check_runs_on(to).await?;
        }

        let (image, exported) = (
            fixture.lab.file("data.raw"),
            fixture.lab.file("exported.raw"),
        );
        let mut data = Vec::new();
        File::open("/dev/urandom")?
            .take(VOLUME_BYTES)
            .read_to_end(&mut data)?;
        fs::write(&image, &data)?;
        let (lqx, busy) = (Lqx::find(fixture.lab)?, fixture.owner);
        let host = &fixture.hosts[busy].name;
        lqx.login(fixture.lab, busy)?;
        lqx.ends(
            0,
            &format!(
                "image upload {} --kind disk --name data --host {host}",
                image.display()
            ),
        )?;
        lqx.ends(
            0,
            &format!("volume create data --from-image data --host {host}"),
        )?;
        let meter = Meter::start(fixture.lab)?;
        lqx.ends(0, &format!("volume export data {}", exported.display()))?;
        meter.print(
            fixture.lab,
            "Export beside the busy guest",
            busy,
            VOLUME_BYTES,
        )?;
        ensure!(fs::read(&exported)? == data, "the export differs");
        Ok(())
    })
}
