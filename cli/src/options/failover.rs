//! What a VM does when its host is lost or its guest hangs, and how it comes up again by itself, as it is said on the command line.

use std::str::FromStr;

use api::failover::{OnHang, OnHostLoss, RestartPriority};
use api::names::Ref;
use clap::{Args, ValueEnum};

/// What happens when its host is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Loss {
    /// It is started on another host, if all that it needs is on shared pools.
    Restart,
    /// It stays with its host.
    Stay,
}

impl From<Loss> for OnHostLoss {
    fn from(loss: Loss) -> Self {
        match loss {
            Loss::Restart => Self::Restart,
            Loss::Stay => Self::Stay,
        }
    }
}

/// What happens when its guest hangs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Hang {
    /// It is told, and the VM stays as it is.
    Stay,
    /// It is started again.
    Restart,
}

impl From<Hang> for OnHang {
    fn from(hang: Hang) -> Self {
        match hang {
            Hang::Stay => Self::Stay,
            Hang::Restart => Self::Restart,
        }
    }
}

/// How it comes up again by itself.
#[derive(Debug, Args)]
pub(crate) struct Restarts {
    /// What happens when its guest hangs: for a minute its agent is silent, and it does not use its disks and NICs
    #[arg(long, value_enum)]
    pub(crate) on_hang: Option<Hang>,
    /// Whether its guest's memory is kept on its host when a panic, its watchdog or a triple fault ends it (`lqx vm dump --crash`)
    #[arg(long, value_name = "yes|no", value_parser = super::yes_or_no)]
    pub(crate) dump_on_crash: Option<bool>,
    /// Whether it comes up before others when several do by themselves: their host is lost, or starts
    #[arg(long, value_enum)]
    pub(crate) restart_priority: Option<Priority>,
    /// The VMs that are to be well before it then: they run, and their guest agents answer. Without a name there are none
    #[arg(long, value_name = "VM,...", num_args = 0..=1, require_equals = true, default_missing_value = "")]
    pub(crate) start_after: Option<Others>,
}

/// Names or ids, with commas between them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Others(pub(crate) Vec<Ref>);

impl FromStr for Others {
    type Err = <Ref as FromStr>::Err;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let others = text.split(',').filter(|other| !other.is_empty());
        others.map(str::parse).collect::<Result<_, _>>().map(Self)
    }
}

/// Which VMs come up first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Priority {
    /// Before the others.
    High,
    /// Like most.
    Normal,
    /// After the others.
    Low,
}

impl From<Priority> for RestartPriority {
    fn from(priority: Priority) -> Self {
        match priority {
            Priority::High => Self::High,
            Priority::Normal => Self::Normal,
            Priority::Low => Self::Low,
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use crate::options::{Command, Options, Vm};

    #[test]
    fn it_starts_after_those_that_are_named_or_nobody() {
        let others = |line: &str| {
            let options = Options::try_parse_from(line.split(' ')).ok()?;
            let Command::Vm(Vm::Set(set)) = options.command else {
                return None;
            };
            Some(set.restarts.start_after?.0.len())
        };
        assert_eq!(others("lqx vm set web --start-after=db,cache"), Some(2));
        assert_eq!(others("lqx vm set --start-after web"), Some(0));
        assert_eq!(others("lqx vm set web --restart-priority high"), None);
        assert_eq!(others("lqx vm set web --start-after=a/b"), None);
    }
}
