//! `lqx timeline`.

use api::client::Client;
use api::history::{TimelineEntry, TimelineQuery};
use api::names::Ref;
use api::units::Millis;
use clap::{Args, ValueEnum};

use crate::failure::Failure;
use crate::output::{Output, keep_newest, time};

/// The most entries that the API returns at once.
const PAGE: u64 = 1000;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lqx timeline --vm web
  lqx timeline --search fin-app --category action
  lqx timeline --host host-2 --problems --last 7d -o csv")]
pub(super) struct Timeline {
    /// Only this VM; find a deleted VM with --search
    #[arg(long, conflicts_with = "host")]
    vm: Option<Ref>,
    /// Only this host and the VMs that were on it
    #[arg(long)]
    host: Option<Ref>,
    /// Only entries whose title, object, host, user or details contain this text
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,
    /// Only entries that this user caused
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Only entries of this category
    #[arg(long)]
    category: Option<Category>,
    /// Only warnings and critical entries
    #[arg(long)]
    problems: bool,
    /// Only this period before now, such as 30m, 12h or 7d
    #[arg(long, value_name = "PERIOD", value_parser = period_ms)]
    last: Option<u64>,
    /// Maximum number of entries
    #[arg(long, default_value = "100", value_name = "N")]
    limit: usize,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Category {
    /// Accepted requests
    Action,
    /// Results and automatic changes, such as failovers
    Event,
    /// Raised and resolved alerts
    Alert,
}

pub(super) async fn run(
    client: &Client,
    options: &Timeline,
    output: Output,
) -> Result<(), Failure> {
    let mut query = TimelineQuery {
        since: (options.last).map(|ms| Millis(Millis::now().0.saturating_sub(ms))),
        limit: Some(PAGE),
        ..TimelineQuery::default()
    };
    let (mut entries, mut oldest_page) = (Vec::new(), Vec::<TimelineEntry>::new());
    for number in 0.. {
        query.offset = Some(number * PAGE);
        let page = match (&options.vm, &options.host) {
            (Some(vm), _) => client.vm_timeline_list(vm, &query).await?,
            (_, Some(host)) => client.host_timeline_list(host, &query).await?,
            _ => client.timeline_list(&query).await?,
        };
        // New entries shift the pages, so an entry can appear twice.
        let unseen = page.items.iter().filter(|it| !oldest_page.contains(it));
        entries.extend(unseen.filter(|it| options.matches(it)).cloned());
        if (page.items.len() as u64) < PAGE || entries.len() > options.limit {
            break;
        }
        oldest_page = page.items;
    }
    keep_newest(&mut entries, options.limit);
    let headers = [
        "time", "severity", "what", "object", "host", "user", "details",
    ];
    output.list(&entries, &headers, row)
}

impl Timeline {
    fn matches(&self, entry: &TimelineEntry) -> bool {
        let category = self.category.map(|it| match it {
            Category::Action => "action",
            Category::Event => "event",
            Category::Alert => "alert",
        });
        let user = entry.user.as_deref().unwrap_or_default().to_lowercase();
        let contains = |text: &String| {
            let cells = row(entry).split_off(2).join("\n");
            cells.to_lowercase().contains(&text.to_lowercase())
        };
        category.is_none_or(|it| it == entry.category)
            && (!self.problems || entry.severity != "info")
            && (self.user.as_ref()).is_none_or(|it| it.to_lowercase() == user)
            && self.search.as_ref().is_none_or(contains)
    }
}

fn row(entry: &TimelineEntry) -> Vec<String> {
    let subject = entry.subject.as_ref();
    vec![
        time(entry.at),
        entry.severity.clone(),
        entry.title.clone(),
        subject.map(|it| it.name.clone()).unwrap_or_default(),
        (subject.and_then(|it| it.host_name.clone())).unwrap_or_default(),
        entry.user.clone().unwrap_or_default(),
        entry.message.clone(),
    ]
}

pub(super) fn period_ms(text: &str) -> Result<u64, String> {
    let units = [('s', 1), ('m', 60), ('h', 3600), ('d', 86_400)];
    let parse = |(unit, seconds): (char, u64)| {
        let count: u64 = text.strip_suffix(unit)?.trim().parse().ok()?;
        Some(count.saturating_mul(seconds * 1000))
    };
    let found = units.into_iter().find_map(parse);
    found.ok_or_else(|| "expected a number with the unit s, m, h or d, such as 12h".to_owned())
}
