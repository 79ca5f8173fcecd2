//! The client methods for timelines.

use std::fmt::Display;

use super::{Client, ClientError};
use crate::endpoints::{self as table, List};
use crate::history::{TimelineEntry, TimelineQuery};

impl Client {
    /// Lists the timeline entries that the caller can see, newest first.
    pub async fn timeline_list(
        &self,
        query: &TimelineQuery,
    ) -> Result<List<TimelineEntry>, ClientError> {
        self.call(&table::timeline_list, &[], &parameters(query), &())
            .await
    }

    /// Lists a VM's timeline, newest first.
    pub async fn vm_timeline_list(
        &self,
        vm: impl Display + Sync,
        query: &TimelineQuery,
    ) -> Result<List<TimelineEntry>, ClientError> {
        self.call(&table::vm_timeline_list, &[&vm], &parameters(query), &())
            .await
    }

    /// Lists the timeline of a host and its VMs, newest first.
    pub async fn host_timeline_list(
        &self,
        host: impl Display + Sync,
        query: &TimelineQuery,
    ) -> Result<List<TimelineEntry>, ClientError> {
        let query = parameters(query);
        self.call(&table::host_timeline_list, &[&host], &query, &())
            .await
    }
}

fn parameters(query: &TimelineQuery) -> Vec<(&'static str, u64)> {
    let all = [
        ("since", query.since.map(|at| at.0)),
        ("until", query.until.map(|at| at.0)),
        ("limit", query.limit),
        ("offset", query.offset),
    ];
    let given = all.into_iter().filter_map(|(name, it)| Some((name, it?)));
    given.collect()
}
