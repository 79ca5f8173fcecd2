//! Lets time pass for all hosts together, and brings trouble.
//!
//! Each host has a runtime of its own with a clock that stands still until it is told: hosts live one after the other for a
//! few milliseconds, and nothing that one sends arrives in less.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, OnceLock};

use api::ErrorCode;
use api::ids::HostId;
use hostd_state::apply::level::LEVEL;
use hostd_state::records::hosts::Peer;
use hostd_state::{Command, Meta, State};
use hostd_testing::Random;
use serde::{Deserialize, Serialize};

use super::host::{Host, Manner};
use super::net::Net;
use super::past::{Answer, Past, Time, What, short};
use super::{clients, ends, once, order, same, vms};
use crate::tests::lab::admission;
use crate::{Founding, ProposeError};

/// For so long one host lives before it is the next one's turn.
const TICK: Time = 5;
/// Longest time for a cluster without trouble to come up.
const FORMS_WITHIN: Time = 60_000;
/// Once the trouble is over, all is well again within this time.
const HEALS_WITHIN: Time = 60_000;
/// And stays so: longer than a lease.
const QUIET: Time = 8000;
/// Of so many questions for a lease, trouble strikes at one.
const ASKED_FOR_ONE_STRIKE: u64 = 25;

/// What there was, for whoever wants to know whether the trouble was worth the name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Tale {
    /// Of every message and all that happened.
    digest: u64,
    asked: usize,
    acknowledged: usize,
    unknown: usize,
    power_cuts: u64,
    freezes: u64,
    network: u64,
    /// How often a VM went on elsewhere.
    moved: u64,
    /// How often one was suspended to leave its host.
    saved: usize,
    /// Live migrations that switched over, and those that resumed a paused source.
    migrated: usize,
    rolled_back: usize,
    /// How often a host had its VMs go because it alone lacked their pool.
    given_away: usize,
    /// Whether all hosts got a newer version one after the other.
    updated: u64,
    /// The longest, ms.
    healed_in: Time,
}

impl Tale {
    pub(super) fn add(&mut self, other: &Self) {
        self.asked += other.asked;
        self.acknowledged += other.acknowledged;
        self.unknown += other.unknown;
        self.power_cuts += other.power_cuts;
        self.freezes += other.freezes;
        self.network += other.network;
        self.moved += other.moved;
        self.saved += other.saved;
        self.migrated += other.migrated;
        self.rolled_back += other.rolled_back;
        self.given_away += other.given_away;
        self.updated += other.updated;
        self.healed_in = self.healed_in.max(other.healed_in);
    }
}

impl fmt::Display for Tale {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} asked, {} acknowledged, {} unknown; {} power cuts, {} freezes, {} changes of the network; {} times a VM was started elsewhere, {} times one was suspended to leave its host; {} live migrations, {} rolled back; {} times a host gave VMs away for want of their pool; {} times all hosts were updated; well again within {} ms",
            self.asked,
            self.acknowledged,
            self.unknown,
            self.power_cuts,
            self.freezes,
            self.network,
            self.moved,
            self.saved,
            self.migrated,
            self.rolled_back,
            self.given_away,
            self.updated,
            self.healed_in
        )
    }
}

pub(super) struct World {
    pub(super) past: Past,
    net: Net,
    random: Random,
    pub(super) hosts: Vec<Host>,
    /// When hosts go on that have no power or stand still.
    back: BTreeMap<usize, Time>,
    /// What the version understands that all hosts begin with.
    level: u32,
    manner: Manner,
    /// For how long hosts have stood still, all together.
    frozen: Time,
    next_trouble: Time,
    /// VMs are being taken away from a host.
    taking: bool,
    /// Attempts without an answer that were looked at.
    retried: BTreeSet<usize>,
    /// Where each VM ran last.
    last: vms::Places,
    /// Held by each request to begin or end a host's maintenance that is under way.
    maintaining: Arc<()>,
    tale: Tale,
}

impl World {
    pub(super) fn new(seed: u64) -> Self {
        Self::with(seed, Manner::default())
    }

    pub(super) fn with(seed: u64, manner: Manner) -> Self {
        let mut random = Random(seed);
        let past = Past::default();
        Self {
            net: Net::new(past.clone(), random.fork()),
            past,
            random,
            hosts: Vec::new(),
            back: BTreeMap::new(),
            level: LEVEL,
            manner,
            frozen: 0,
            next_trouble: 0,
            taking: false,
            retried: BTreeSet::new(),
            last: vms::Places::new(),
            maintaining: Arc::default(),
            tale: Tale::default(),
        }
    }

    pub(super) fn journal(&self) -> String {
        self.past.journal()
    }

    /// A whole life: a cluster comes up, has trouble, and recovers.
    pub(super) fn live(&mut self) -> Result<Tale, String> {
        let size = *self.random.pick(&[1, 2, 3, 3, 3, 4, 5, 5]);
        if self.random.below_u64(3) == 0 {
            self.level = 1;
        }
        self.form(size)?;
        let founder = self.hosts[0].id;
        self.tell(vms::commands(founder, self.level), "the VMs are started")?;
        self.until(FORMS_WITHIN, "all VMs run", Self::all_run)?;
        let backup = self.hosts[0].cluster().map(|it| it.read(State::clone));
        let until = self.past.now() + 10_000 + self.random.below_u64(30_000);
        while self.past.now() < until {
            self.trouble();
            self.load();
            self.step()?;
        }
        self.calm();
        let calm = self.past.now();
        self.until(HEALS_WITHIN, "all is well", |world| {
            world.load();
            let look = world.past.now().is_multiple_of(50);
            look && world.all_serve()
                && world.is_well(calm)
                && world.all_run()
                && world.is_up_to_date()
        })?;
        self.tale.healed_in = self.past.now() - calm;
        let updated = self.level < LEVEL && self.least_level() == LEVEL;
        self.tale.updated = u64::from(updated);
        self.quiet()?;
        self.until(
            ends::longest() + self.frozen,
            "all answers are there",
            |world| {
                let revisions: BTreeSet<_> = world.hosts.iter().map(revision).collect();
                let asked = world.past.asked();
                revisions.len() == 1 && asked.iter().all(|one| one.cut || one.answer.is_some())
            },
        )?;
        let tale = self.judge()?;
        if size > 2 {
            self.remove()?;
        }
        if self.random.once_in(3) {
            self.restore(backup)?;
        }
        Ok(Tale {
            digest: self.past.digested(),
            ..tale
        })
    }

    /// One of the others removes a host that they do not hear, before anybody knows that its leases are over; perhaps it is only cut off, and
    /// soon back. Its VMs go on on the others, and never twice.
    fn remove(&mut self) -> Result<(), String> {
        let lost = 1 + self.random.below_u64(self.hosts.len() as u64 - 1) as usize;
        let host = self.hosts[lost].id;
        self.past.note(format!("{} is to be removed", short(host)));
        self.cut_off(lost);
        self.until(FORMS_WITHIN, "it is silent", |world| {
            let cluster = world.hosts[0].cluster();
            let silent = |state: &State| state.host(host).is_some_and(|it| !it.is_up());
            cluster.is_some_and(|cluster| cluster.read(silent))
        })?;
        self.tell(
            vec![Command::HostRemove { host, force: true }],
            "it is removed",
        )?;
        if self.random.once_in(2) {
            let back = self.past.now() + self.random.below_u64(5000);
            self.until(FORMS_WITHIN, "it is back", |world| world.past.now() >= back)?;
            self.net.mend();
        }
        self.until(HEALS_WITHIN, "its VMs run elsewhere", |world| {
            let places = world.places();
            let mut places = places.values();
            places.all(|places| places.iter().any(|(at, _)| *at != host))
        })?;
        self.quiet()
    }

    /// Most hosts are lost at once. One is the first of a new cluster, which begins with what that host has, or with a backup of before all the
    /// trouble. Another one is still there: if there is no backup it was only cut off, and its VMs may run on; otherwise it was off like all others,
    /// and comes back. Nothing runs twice.
    fn restore(&mut self, backup: Option<State>) -> Result<(), String> {
        let newest = self.hosts.iter().map(revision).max();
        let knows_all = |host: &usize| revision(&self.hosts[*host]) == newest.flatten();
        let knowing: Vec<usize> = (0..self.hosts.len()).filter(knows_all).collect();
        let first = *self.random.pick(&knowing);
        let ghost = self.random.below_u64(self.hosts.len() as u64) as usize;
        let backup = backup.filter(|_| self.random.once_in(2));
        let state = match &backup {
            Some(state) => Some(state.clone()),
            None => self.hosts[first].cluster().map(|it| it.read(State::clone)),
        };
        let founder = self.hosts[first].id;
        let state = state.ok_or("there is no state")?;
        let comes_up = state.vms().any(|vm| vm.host == founder && vm.is_up());
        self.past.note(format!("{} goes on alone", short(founder)));
        self.cut_off(ghost);
        for host in 0..self.hosts.len() {
            if host != ghost || host == first || backup.is_some() {
                self.hosts[host].cut();
            }
        }
        self.hosts[first].found_anew(state)?;
        self.hosts[first].on();
        if !self.hosts[ghost].is_on() {
            self.hosts[ghost].on();
        }
        self.mend();
        self.until(FORMS_WITHIN, "VMs run on the one that is left", |world| {
            let places = world.places();
            let mut places = places.values().flatten();
            places.any(|(at, _)| *at == founder) || !comes_up
        })?;
        let until = self.past.now() + QUIET;
        self.until(2 * QUIET, "time passes", |world| world.past.now() >= until)
    }

    /// A host and the others do not hear each other any more.
    pub(super) fn cut_off(&self, host: usize) {
        let host = self.hosts[host].id;
        for other in &self.hosts {
            self.net.cut(host, other.id);
            self.net.cut(other.id, host);
        }
    }

    /// The links to a host carry so many bytes in a millisecond.
    pub(super) fn narrow(&self, host: usize, width: u64) {
        self.net.narrow(self.hosts[host].id, width);
    }

    /// Every message takes so much longer.
    pub(super) fn delay(&self, latency: Time) {
        self.net.delay(latency);
    }

    /// All hear each other again.
    pub(super) fn mend(&self) {
        self.net.mend();
    }

    pub(super) fn places(&self) -> vms::Places {
        vms::places(self.hosts.iter().filter_map(Host::processes))
    }

    fn all_run(&mut self) -> bool {
        self.places().values().all(|places| places.len() == 1)
    }

    /// Where nothing happens to anybody, nothing happens to a VM, once what came late has come.
    fn quiet(&mut self) -> Result<(), String> {
        self.until(HEALS_WITHIN, "all leases are renewed", |world| {
            let mut hosts = world.hosts.iter().filter_map(Host::processes);
            // One that stands has none to renew.
            hosts.all(|(_, up_ms, processes)| processes.are_renewed(up_ms)) && world.all_run()
        })?;
        let (before, until) = (self.places(), self.past.now() + QUIET);
        while self.past.now() < until {
            self.step()?;
            let now = self.places();
            if now != before {
                return Err(format!(
                    "without a cause, VMs went from {before:?} to {now:?}"
                ));
            }
        }
        Ok(())
    }

    fn judge(&mut self) -> Result<Tale, String> {
        let asked = self.past.asked();
        for host in &self.hosts {
            same::check(host, &self.past)?;
        }
        let cluster = self.hosts[0].cluster().ok_or("host-1 is away")?;
        let trail = cluster.read(once::carried_out);
        once::check(&asked, &trail)?;
        order::check(&asked, &trail)?;
        ends::check(&asked, self.past.now(), self.frozen)?;
        let count = |so: fn(&Answer) -> bool| {
            let answers = asked.iter().filter_map(|one| one.answer.as_ref());
            answers.filter(|(_, answer)| so(answer)).count()
        };
        self.tale.asked = asked.len();
        self.tale.acknowledged =
            count(|answer| matches!(answer, Answer::Judged(..) | Answer::Read(..)));
        self.tale.unknown = count(|answer| *answer == Answer::Unknown);
        let journal = self.past.journal();
        self.tale.saved = journal.matches(" saves ").count();
        self.tale.given_away = journal.matches(vms::GIVES_AWAY).count();
        self.tale.migrated = journal.matches(vms::migration::MIGRATED).count();
        self.tale.rolled_back = journal.matches(vms::migration::ROLLED_BACK).count();
        self.tale.digest = self.past.digested();
        Ok(self.tale.clone())
    }

    /// Lets everybody live for a tick.
    pub(super) fn step(&mut self) -> Result<(), String> {
        let now = self.past.now() + TICK;
        self.past.set_now(now);
        let serving = self.hosts.iter().filter(|host| host.cluster().is_some());
        let serving: BTreeSet<HostId> = serving.map(|host| host.id).collect();
        for (call, reply) in self.net.due(now, &serving) {
            if let Some(host) = self.hosts.iter().find(|host| host.id == call.to) {
                host.take(call, reply);
            }
        }
        for host in &mut self.hosts {
            let before = revision(host);
            host.run();
            // Not at each: a state is long, and longest where nobody keeps its VMs.
            let now = revision(host);
            if self.manner.keep && now != before && now.is_some_and(|now| now.is_multiple_of(32)) {
                same::check(host, &self.past)?;
            }
        }
        let places = self.places();
        vms::check(&places)?;
        for (vm, its) in &places {
            let last = self.last.entry(*vm).or_default();
            self.tale.moved +=
                u64::from(!last.is_empty() && !its.is_empty() && its[0].0 != last[0].0);
            if !its.is_empty() {
                last.clone_from(its);
            }
        }
        self.past.check()
    }

    pub(super) fn until(
        &mut self,
        within: Time,
        what: &str,
        mut so: impl FnMut(&mut Self) -> bool,
    ) -> Result<(), String> {
        let deadline = self.past.now() + within;
        while !so(self) {
            if self.past.now() >= deadline {
                return Err(format!(
                    "after {within} ms it is not so that {what}{}",
                    self.standing()
                ));
            }
            self.step()?;
        }
        Ok(())
    }

    /// How the hosts are, for whoever looks into a failure.
    fn standing(&self) -> String {
        let of = |host: &Host| match host.cluster() {
            None => format!("\n  {} is away", short(host.id)),
            Some(cluster) => {
                let metrics = cluster.node.raft().metrics().borrow().clone();
                format!(
                    "\n  {} at {}: {metrics}",
                    short(host.id),
                    cluster.revision()
                )
            }
        };
        self.hosts.iter().map(of).collect()
    }

    fn add(&mut self, founding: Founding) -> usize {
        let number = self.hosts.len() as u128 + 1;
        let random = self.random.fork();
        self.hosts.push(Host::new(
            number,
            founding,
            self.level,
            self.manner,
            self.past.clone(),
            self.net.clone(),
            random,
        ));
        self.hosts.len() - 1
    }

    fn least_level(&self) -> u32 {
        let levels = self.hosts.iter().map(|host| host.level);
        levels.min().unwrap_or(LEVEL)
    }

    /// All that every host understands may be used.
    fn is_up_to_date(&self) -> bool {
        let level = self.least_level();
        let mut clusters = self.hosts.iter().filter_map(Host::cluster);
        clusters.all(|cluster| cluster.read(State::level) == level)
    }

    /// The first host founds the cluster, the others join it.
    pub(super) fn form(&mut self, size: usize) -> Result<(), String> {
        self.add(Founding::Alone);
        self.hosts[0].on();
        self.until(FORMS_WITHIN, "a cluster is founded", |world| {
            world.hosts[0].cluster().is_some()
        })?;
        self.admit(0)?;
        for _ in 1..size {
            let members: Vec<(HostId, Peer)> = self
                .hosts
                .iter()
                .map(|host| (host.id, host.peer()))
                .collect();
            let new = self.add(Founding::Joining(members));
            self.admit(new)?;
            self.hosts[new].on();
        }
        // One comes after the other.
        let within = FORMS_WITHIN.max(1000 * size as Time);
        self.until(within, "all are members", |world| world.is_whole())
    }

    /// The first host lets another one in, or tells of itself.
    fn admit(&mut self, new: usize) -> Result<(), String> {
        let (host, peer) = (self.hosts[new].id, self.hosts[new].peer());
        self.tell(admission(host, peer, new == 0), "a host is let in")
    }

    /// The first host has these agreed on, one after the other.
    pub(super) fn tell(&mut self, commands: Vec<Command>, what: &str) -> Result<(), String> {
        let deadline = self.past.now() + FORMS_WITHIN;
        let mut commands = commands.into_iter().peekable();
        while let Some(command) = commands.peek().cloned() {
            let founder = &self.hosts[0];
            let cluster = founder.cluster().cloned().ok_or("the founder is away")?;
            let meta = Meta::host(founder.clock());
            let done = Arc::new(OnceLock::new());
            let tell = done.clone();
            founder.spawn(async move {
                let _ = tell.set(cluster.propose(meta, command).await);
            });
            self.until(FORMS_WITHIN, what, |_| done.get().is_some())?;
            match done.get() {
                // Its image is still being copied.
                Some(Err(ProposeError::Refused(refused)))
                    if refused.code == ErrorCode::NotReady && self.past.now() < deadline => {}
                Some(Err(error)) => return Err(format!("it is not so that {what}: {error}")),
                _ => drop(commands.next()),
            }
        }
        Ok(())
    }

    /// All take part, vote as they should, and are heard.
    fn is_whole(&self) -> bool {
        let voters = match self.hosts.len() {
            few @ ..=2 => few,
            3..=4 => 3,
            _ => 5,
        };
        let whole = |host: &Host| {
            let Some(cluster) = host.cluster() else {
                return false;
            };
            let metrics = cluster.node.raft().metrics().borrow().clone();
            let membership = metrics.membership_config.membership();
            host.is_ready()
                && membership.get_joint_config().len() == 1
                && membership.voter_ids().count() == voters
                && membership.nodes().count() == self.hosts.len()
                && cluster.read(|state| state.hosts().all(|host| host.silent_since.is_none()))
        };
        self.hosts.iter().all(whole)
    }

    /// All is as it should be, and each host has carried out what it was asked since then.
    fn is_well(&self, since: Time) -> bool {
        let asked = self.past.asked();
        let answers = |host: &Host| {
            asked.iter().any(|one| {
                let judged = matches!(one.answer, Some((_, Answer::Judged(..))));
                one.host == host.id && one.from >= since && judged
            })
        };
        self.is_whole() && self.hosts.iter().all(answers)
    }

    /// Clients ask something now and then, and ask again where they had no answer.
    fn load(&mut self) {
        if !self.random.once_in(20) {
            return;
        }
        let at = self.random.below_u64(self.hosts.len() as u64) as usize;
        let register = self.random.pick(&self.hosts).id;
        let again = if self.random.once_in(2) {
            self.unanswered()
        } else {
            None
        };
        let (what, first) = match again {
            Some((what, first)) => (what, Some(first)),
            None => match self.random.below_u64(7) {
                0..=2 => (What::Write { register }, None),
                3 => (
                    What::Claim {
                        name: self.random.below_u64(30),
                    },
                    None,
                ),
                _ => (What::Read { register }, None),
            },
        };
        clients::ask(&self.hosts[at], &self.past, what, first);
    }

    /// A command whose fate nobody knows.
    fn unanswered(&mut self) -> Option<(What, usize)> {
        let asked = self.past.asked();
        let unknown = asked.iter().enumerate().find(|(number, one)| {
            let unknown = one.cut || matches!(one.answer, Some((_, Answer::Unknown)));
            unknown && !matches!(one.what, What::Read { .. }) && !self.retried.contains(number)
        });
        let (number, one) = unknown?;
        self.retried.insert(number);
        Some((one.what.clone(), one.first))
    }

    fn trouble(&mut self) {
        let now = self.past.now();
        let due: Vec<usize> = self
            .back
            .iter()
            .filter(|(_, at)| **at <= now)
            .map(|(host, _)| *host)
            .collect();
        for host in due {
            self.back.remove(&host);
            self.go_on(host);
        }
        self.ambush();
        if self.random.once_in(3000) {
            self.suspend_failover();
        }
        if self.random.once_in(500) {
            self.migrate();
        }
        if now < self.next_trouble {
            return;
        }
        self.next_trouble = now + 100 + self.random.below_u64(4000);
        let host = self.random.below_u64(self.hosts.len() as u64) as usize;
        match self.random.below_u64(21) {
            17.. => {
                let cut_off = !self.random.once_in(3);
                let host = &self.hosts[host];
                if let Some((id, _, processes)) = host.processes() {
                    let what = if cut_off { "loses" } else { "reaches" };
                    self.past.note(format!("{} {what} the pool", short(id)));
                    processes.cut_off(cut_off);
                }
            }
            14.. => {
                let on = self.random.once_in(2);
                self.maintain(host, on);
            }
            0..=2 => self.cut_power(host),
            3 => (0..self.hosts.len()).for_each(|host| self.cut_power(host)),
            4 | 5 => {
                let time = *self.random.pick(&[50, 500, 2000, 10_000]);
                let time = 1 + self.random.below_u64(time);
                self.freeze(host, time);
            }
            6 => self.hosts[host].set_clock(),
            7 => self.purge(host),
            _ => self.change_network(host),
        }
    }

    /// Trouble at the very moments at which a lease could be broken.
    fn ambush(&mut self) {
        // Whoever stands still while it asks for one has the answer when it goes on: the lease may be over by then.
        let asks = self.net.asks_for_lease();
        let asks = asks.and_then(|asks| self.hosts.iter().position(|host| host.id == asks));
        if let Some(host) = asks.filter(|_| self.random.once_in(ASKED_FOR_ONE_STRIKE)) {
            let lease = vms::LEASE.as_millis() as Time;
            let time = lease * 9 / 10 + self.random.below_u64(lease * 7 / 10);
            self.freeze(host, time);
            // The others are left alone, so that they can take its VMs.
            self.next_trouble = self.past.now() + time;
        }
        // A host is back when its VMs are just being taken away, and hears of that late.
        let takes = |host: &Host| host.cluster().is_some_and(|it| it.node.takes_vms());
        let takes = self.hosts.iter().any(takes);
        if takes && !self.taking && !self.random.once_in(3) {
            self.past
                .note("all are back while VMs are taken away".into());
            self.all_back();
            self.net.odd(Some(2));
        }
        self.taking = takes;
    }

    fn freeze(&mut self, host: usize, time: Time) {
        if self.hosts[host].is_on() && !self.hosts[host].is_frozen() {
            self.hosts[host].freeze();
            self.frozen += time;
            self.back.insert(host, self.past.now() + time);
            self.tale.freezes += 1;
        }
    }

    /// Some host suspends its failover, and may end the suspension early.
    fn suspend_failover(&mut self) {
        let id = uuid::Uuid::from_u128(self.past.now().into());
        let seconds = 1 + self.random.below_u64(15) as u32;
        let end_after = std::time::Duration::from_millis(self.random.below_u64(15_000));
        let host = self.random.pick(&self.hosts);
        let Some(cluster) = host.cluster().cloned() else {
            return;
        };
        let note = format!("{} suspends its failover for {seconds} s", short(host.id));
        self.past.note(note);
        host.spawn(async move {
            if let Ok(suspension) = cluster.suspend_failover(id, seconds).await {
                tokio::time::sleep(end_after).await;
                let _ = suspension.end().await;
            }
        });
    }

    /// An administrator asks some host to start or cancel a live migration.
    fn migrate(&mut self) {
        let command = vms::migration::request(self.random.below_u64(1 << 48));
        let asked = self.random.pick(&self.hosts);
        let Some(cluster) = asked.cluster().cloned() else {
            return;
        };
        let (meta, under_way) = (Meta::host(asked.clock()), self.maintaining.clone());
        asked.spawn(async move {
            let _ = cluster.propose(meta, command).await;
            drop(under_way);
        });
    }

    /// An administrator begins or ends a host's maintenance, and asks some host for that.
    fn maintain(&mut self, host: usize, on: bool) {
        let host = self.hosts[host].id;
        let asked = self.random.pick(&self.hosts);
        let Some(cluster) = asked.cluster().cloned() else {
            return;
        };
        let (by, is) = (short(asked.id), if on { "begins" } else { "ends" });
        let told = format!("by {by}, the maintenance of {} {is}", short(host));
        self.past.note(told);
        let meta = Meta::host(asked.clock());
        let under_way = self.maintaining.clone();
        asked.spawn(async move {
            let _ = cluster
                .propose(meta, Command::HostMaintenance { host, on })
                .await;
            drop(under_way);
        });
    }

    /// No host is in maintenance any more; ends that of one that is.
    fn all_serve(&mut self) -> bool {
        if Arc::strong_count(&self.maintaining) > 1 {
            return false;
        }
        let Some(cluster) = self.hosts[0].cluster().cloned() else {
            return false;
        };
        let is_in = |host: &Host| {
            let record = cluster.read(|state| state.host(host.id).cloned());
            record.is_some_and(|record| record.maintenance.is_some())
        };
        if let Some(host) = self.hosts.iter().position(is_in) {
            self.maintain(host, false);
        }
        cluster.read(vms::settled)
    }

    fn cut_power(&mut self, host: usize) {
        if self.hosts[host].is_on() {
            self.hosts[host].cut();
            self.tale.power_cuts += 1;
            // Some for longer than a lease.
            let away = *self.random.pick(&[100, 1000, 10_000, 30_000]);
            self.back
                .insert(host, self.past.now() + self.random.below_u64(away));
        }
    }

    fn go_on(&mut self, host: usize) {
        match self.hosts[host].is_on() {
            true => self.hosts[host].thaw(),
            false => self.hosts[host].on(),
        }
    }

    /// Its log is cut short: whoever lacks more than is left needs a snapshot.
    fn purge(&self, host: usize) {
        let Some(cluster) = self.hosts[host].cluster().cloned() else {
            return;
        };
        self.past
            .note(format!("{} cuts its log short", short(self.hosts[host].id)));
        self.hosts[host].spawn(async move {
            let raft = cluster.node.raft();
            let applied = raft.metrics().borrow().last_applied;
            if cluster.node.snapshot().await.is_err() {
                return;
            }
            let cut = raft.wait(Some(std::time::Duration::from_secs(5)));
            let cut = cut
                .metrics(|metrics| metrics.snapshot >= applied, "cut")
                .await;
            if let Some(at) = cut.ok().and_then(|metrics| metrics.snapshot) {
                let _ = raft.trigger().purge_log(at.index).await;
            }
        });
    }

    fn change_network(&mut self, host: usize) {
        let ids: Vec<HostId> = self.hosts.iter().map(|host| host.id).collect();
        let one = ids[host];
        self.net.mend();
        self.tale.network += 1;
        let text = match self.random.below_u64(6) {
            0 => {
                let odd = *self.random.pick(&[None, Some(5), Some(30), Some(200)]);
                self.net.odd(odd);
                format!("the network is whole, and odd once in {odd:?}")
            }
            1 => {
                for other in &ids {
                    self.net.cut(one, *other);
                }
                format!("nothing that {} sends arrives", short(one))
            }
            2 => {
                for other in &ids {
                    self.net.cut(*other, one);
                }
                format!("nothing arrives at {}", short(one))
            }
            3 => {
                let other = *self.random.pick(&ids);
                self.net.cut(one, other);
                format!("nothing gets from {} to {}", short(one), short(other))
            }
            _ => {
                let side: BTreeSet<HostId> = ids
                    .iter()
                    .filter(|_| self.random.once_in(2))
                    .copied()
                    .collect();
                for from in &ids {
                    for to in ids
                        .iter()
                        .filter(|to| side.contains(to) != side.contains(from))
                    {
                        self.net.cut(*from, *to);
                    }
                }
                let names: Vec<String> = side.iter().map(|host| short(*host)).collect();
                format!("{names:?} are cut off from the others")
            }
        };
        self.past.note(text);
    }

    /// From now on nothing more happens to anybody.
    fn calm(&mut self) {
        self.past.note("the trouble is over".into());
        self.net.odd(None);
        self.all_back();
    }

    fn all_back(&mut self) {
        self.net.mend();
        for (_, _, processes) in self.hosts.iter().filter_map(Host::processes) {
            processes.cut_off(false);
        }
        for host in 0..self.hosts.len() {
            if !self.hosts[host].is_on() || self.hosts[host].is_frozen() {
                self.go_on(host);
            }
        }
        self.back.clear();
    }
}

impl Drop for World {
    /// Logs would wait for their end: nothing is written any more.
    fn drop(&mut self) {
        for host in &mut self.hosts {
            host.cut();
        }
    }
}

fn revision(host: &Host) -> Option<u64> {
    host.cluster().map(|cluster| cluster.revision())
}
