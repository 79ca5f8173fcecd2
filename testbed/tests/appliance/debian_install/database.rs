//! PostgreSQL in the guest, and `pgbench` outside it, which counts the acknowledged commits.

use std::ops::RangeInclusive;
use std::process::{Output, Stdio};

use anyhow::{Context, Result, ensure};
use testbed::expect::{eventually, secs};
use testbed::guest::GuestConsole;
use testbed::network::GUEST_PORT;
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, Command};
use tokio::task::{JoinHandle, JoinSet};

use super::SLOW;

/// PostgreSQL's major version, as an expression for the guest's shell.
const VERSION: &str = "$(ls /usr/lib/postgresql)";

/// The guest's database, as this machine reaches it.
pub struct Database {
    pub address: String,
}

impl Database {
    /// Enables checksums and connections from the lab, and creates the tables.
    pub async fn create(&self, console: &mut GuestConsole) -> Result<()> {
        for command in [
            format!("pg_dropcluster --stop {VERSION} main"),
            format!(
                "pg_createcluster -p {GUEST_PORT} -o 'listen_addresses=*' {VERSION} main \
                 -- --data-checksums"
            ),
            format!("echo host all all samenet trust >>/etc/postgresql/{VERSION}/main/pg_hba.conf"),
            format!("pg_ctlcluster {VERSION} main start"),
        ] {
            console.run(&command, SLOW).await?;
        }
        let settings = "select current_setting('data_checksums'), current_setting('fsync'), \
                        current_setting('synchronous_commit')";
        let settings = self.query(settings).await?;
        ensure!(settings == "on|on|on", "{settings}");
        let mut pgbench = self.client("pgbench")?;
        text(
            pgbench
                .args(["--initialize", "-I", "dtGvp"])
                .output()
                .await?,
        )?;
        console.run("sync", SLOW).await.map(drop)
    }

    fn client(&self, program: &str) -> Result<Command> {
        let pgbench = std::env::var("LQX_PGBENCH").context("`make` sets LQX_PGBENCH")?;
        let (host, port) = self.address.split_once(':').context("no port")?;
        let mut command = Command::new(std::path::Path::new(&pgbench).with_file_name(program));
        command
            .env_clear()
            .envs([("PGHOST", host), ("PGPORT", port), ("PGUSER", "postgres")])
            .envs([("PGSSLMODE", "disable"), ("PGCONNECT_TIMEOUT", "30")])
            .stdin(Stdio::null())
            .kill_on_drop(true);
        Ok(command)
    }

    /// Waits until the server answers.
    async fn query(&self, query: &str) -> Result<String> {
        eventually("PostgreSQL answers", SLOW, async || {
            let output = self.client("psql")?.args(["-XAtc", query]).output().await;
            text(output?).map(Some)
        })
        .await
    }

    /// Each of pgbench's transactions adds one row.
    pub async fn commits(&self) -> Result<u64> {
        let count = self.query("select count(*) from pgbench_history").await?;
        Ok(count.parse()?)
    }

    /// Waits for more commits, and returns their total.
    pub async fn advances(&self) -> Result<u64> {
        let before = self.commits().await?;
        eventually("pgbench commits", secs(300), async || {
            Ok(Some(self.commits().await?).filter(|it| *it >= before + 50))
        })
        .await
    }

    /// Starts one client, so at most one commit is ever unacknowledged. It never reconnects.
    pub async fn start_load(&self) -> Result<Load> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let mut pgbench = self.client("pgbench")?;
        pgbench.env("PGPORT", listener.local_addr()?.port().to_string());
        let relay = tokio::spawn(relay(listener, self.address.clone()));
        pgbench.args(["--no-vacuum", "--rate=10", "--time=86400"]);
        let pgbench = pgbench.stdout(Stdio::piped()).stderr(Stdio::piped());
        Ok(Load(pgbench.spawn()?, relay))
    }

    /// Checks the number of commits, that each is complete, and all tables and indexes.
    pub async fn check(
        &self,
        console: &mut GuestConsole,
        range: RangeInclusive<u64>,
    ) -> Result<()> {
        let commits = self.commits().await?;
        ensure!(range.contains(&commits), "{commits} commits, not {range:?}");
        println!("{commits} commits, within {range:?}");
        let sums = "select count(distinct sum) from (select sum(delta) from pgbench_history \
                    union all select sum(abalance) from pgbench_accounts \
                    union all select sum(tbalance) from pgbench_tellers \
                    union all select sum(bbalance) from pgbench_branches) sums";
        ensure!(self.query(sums).await? == "1", "the balances differ");
        // The second program needs a stopped server, and reads every page from the disk.
        for command in [
            format!("pg_amcheck -p {GUEST_PORT} --install-missing --heapallindexed postgres"),
            format!("pg_ctl -D /var/lib/postgresql/{VERSION}/main -t 900 stop"),
            format!("pg_checksums /var/lib/postgresql/{VERSION}/main"),
        ] {
            let programs = format!("/usr/lib/postgresql/{VERSION}/bin");
            let command = format!("(cd /; runuser -u postgres -- {programs}/{command})");
            println!("{}", console.run(&command, SLOW).await?);
        }
        Ok(())
    }
}

/// Forwards connections until its task is aborted.
async fn relay(listener: TcpListener, server: String) -> Result<()> {
    let mut open = JoinSet::new();
    loop {
        let (mut client, _) = listener.accept().await?;
        let mut server = TcpStream::connect(&server).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        // `pgbench` reports a broken connection itself.
        open.spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
    }
}

/// `pgbench` and its relay.
pub struct Load(Child, JoinHandle<Result<()>>);

impl Load {
    /// Ends `pgbench`, whose server is gone, and returns the number of acknowledged commits.
    pub async fn finish(self) -> Result<u64> {
        // It would wait forever for a reply to a query that the lost host had received.
        self.1.abort();
        let output = tokio::time::timeout(SLOW, self.0.wait_with_output()).await??;
        let report = String::from_utf8([output.stdout, output.stderr].concat())?;
        println!("{report}");
        let label = "number of transactions actually processed: ";
        let count = report.lines().find_map(|it| it.strip_prefix(label));
        Ok(count.context("pgbench has no result")?.parse()?)
    }
}

fn text(output: Output) -> Result<String> {
    ensure!(output.status.success(), "{}", output.stderr.escape_ascii());
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}
