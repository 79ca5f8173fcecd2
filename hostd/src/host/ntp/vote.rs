//! Decides whether a host without NTP servers should take a very different time from another host.
//!
//! Leadership says nothing about a clock. A host that is synchronized to a server is believed, and
//! otherwise the majority of hosts is. Without either, every host keeps its time.

use api::host_options::TimeSource;
use api::units::Millis;

/// Clocks that differ by at most this agree, and chrony follows the leader without a vote.
pub(super) const STEP_MAX_SECONDS: u64 = 300;
/// 1 January 2025. An earlier time comes from a hardware clock that was reset. Such clocks have no
/// vote, because identical servers agree on their wrong time after a power cut.
const EARLIEST_SECONDS: i64 = hostd_state::records::clock::EARLIEST.0.cast_signed() / 1000;
/// A host reports this stratum or a higher one unless its time comes from a server.
const LOCAL_STRATUM: u8 = 10;

/// What chrony has measured of a source.
#[derive(Debug)]
pub(super) struct Reading {
    pub(super) source: TimeSource,
    pub(super) stratum: u8,
}

/// The address of the host to set the clock from, if this host's clock is wrong. `others` is the
/// number of other hosts, including those that do not respond.
pub(super) fn better_clock(readings: &[Reading], others: usize, now: Millis) -> Option<&str> {
    let own = (now.0 / 1000).cast_signed();
    // The offset is positive if this host is ahead.
    let time = |it: &Reading| Some(own - it.source.offset_microseconds? / 1_000_000);
    let (peers, reset): (Vec<_>, Vec<_>) = (readings.iter())
        .filter_map(|it| Some((it, time(it)?)))
        .partition(|(_, time)| *time >= EARLIEST_SECONDS);
    let agree = |one: i64, other: i64| one.abs_diff(other) < STEP_MAX_SECONDS;

    let own_vote = (own >= EARLIEST_SECONDS).then_some(own);
    let voters = others.saturating_sub(reset.len()) + usize::from(own_vote.is_some());
    let is_synchronized = |peer: &Reading| peer.stratum < LOCAL_STRATUM;
    let has_server = peers.iter().any(|(peer, _)| is_synchronized(peer));
    let is_confirmed = |time: i64| match has_server {
        true => (peers.iter()).any(|(peer, other)| is_synchronized(peer) && agree(time, *other)),
        false => {
            let votes = peers.iter().map(|(_, time)| *time).chain(own_vote);
            2 * votes.filter(|other| agree(time, *other)).count() > voters
        }
    };
    if is_confirmed(own) {
        return None;
    }
    let mut confirmed = peers.iter().filter(|(_, time)| is_confirmed(*time));
    let (peer, _) = confirmed.find(|(_, time)| !agree(own, *time))?;
    Some(&peer.source.address)
}

#[cfg(test)]
mod tests {
    use super::*;

    const RIGHT: i64 = 1_800_000_000;
    const FUTURE: i64 = 1_930_000_000;
    const RESET: i64 = 1_262_304_000;

    /// The time that a host takes, given the times and strata of the hosts that respond.
    fn taken(own: i64, peers: &[(i64, u8)], unreachable: usize) -> Option<i64> {
        let readings = Vec::from_iter(peers.iter().map(|&(time, stratum)| Reading {
            source: TimeSource {
                address: time.to_string(),
                selected: false,
                offset_microseconds: Some((own - time) * 1_000_000),
            },
            stratum,
        }));
        let now = Millis(own.unsigned_abs() * 1000);
        better_clock(&readings, peers.len() + unreachable, now).map(|it| it.parse().unwrap())
    }

    #[test]
    fn one_wrong_clock_is_corrected_and_does_not_spread() {
        assert_eq!(taken(RIGHT, &[(FUTURE, 10), (RIGHT + 2, 11)], 0), None);
        let others = [(RIGHT, 10), (RIGHT + 2, 10)];
        assert_eq!(taken(FUTURE, &others, 0), Some(RIGHT));
        assert_eq!(taken(RIGHT + 3600, &others, 0), Some(RIGHT));
    }

    #[test]
    fn without_a_majority_every_host_keeps_its_time() {
        assert_eq!(taken(RIGHT, &[(FUTURE, 10)], 0), None);
        assert_eq!(taken(RIGHT, &[(FUTURE, 10)], 1), None);
        assert_eq!(taken(RIGHT, &[(FUTURE, 10), (FUTURE, 10)], 2), None);
    }

    #[test]
    fn a_host_with_a_server_outweighs_the_majority() {
        assert_eq!(taken(FUTURE, &[(RIGHT, 3)], 0), Some(RIGHT));
        assert_eq!(taken(FUTURE, &[(FUTURE, 10), (RIGHT, 3)], 0), Some(RIGHT));
        let others = [(FUTURE, 10), (FUTURE, 10), (FUTURE, 10), (RIGHT, 3)];
        assert_eq!(taken(RIGHT, &others, 0), None);
    }

    #[test]
    fn clocks_that_were_reset_have_no_vote() {
        assert_eq!(taken(RIGHT, &[(RESET, 10), (RESET, 10)], 0), None);
        assert_eq!(taken(RESET, &[(RESET, 10), (RIGHT, 10)], 0), Some(RIGHT));
        assert_eq!(taken(RESET, &[(RIGHT, 10)], 0), Some(RIGHT));
    }
}
