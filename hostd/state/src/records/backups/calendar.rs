//! Calendar arithmetic for schedules and retention, in the schedule's local time.

use std::collections::BTreeSet;

use api::backup_schedules::{BackupRetention, BackupTiming};
use api::units::Millis;

use super::zone::{LocalTime, minutes};
use crate::records::Refused;

pub(crate) const INTERVAL_MINUTES_MAX: u32 = 7 * 24 * 60;
const MINUTE_MS: i64 = 60_000;
const DAY_MINUTES: i64 = 24 * 60;
/// 1 January 1970 was a Thursday: three days after a Monday.
const EPOCH_WEEKDAY: i64 = 3;
/// How far the clocks of healthy hosts may differ.
const CLOCK_SLACK_MINUTES: i64 = 15;
/// A longer gap between two consecutive backups counts as a jump of the clock.
const GAP_MINUTES_MAX: i64 = 366 * DAY_MINUTES;

/// The largest change of a zone's offset, which is in Antarctica.
const SHIFT_MINUTES_MAX: i64 = 3 * 60;

pub(crate) fn check(timing: &BackupTiming) -> Result<(), Refused> {
    let problem = match timing {
        BackupTiming::Daily { hour, minute, .. } if *hour > 23 || *minute > 59 => {
            "the time of day must be between 00:00 and 23:59".to_owned()
        }
        BackupTiming::Daily { weekdays, .. } if weekdays.len() > 7 => {
            "a weekday is listed twice".to_owned()
        }
        BackupTiming::Interval { minutes } if !(1..=INTERVAL_MINUTES_MAX).contains(minutes) => {
            format!("the interval must be 1 to {INTERVAL_MINUTES_MAX} minutes")
        }
        _ => return Ok(()),
    };
    Err(Refused::invalid(problem, "change the schedule's settings"))
}

/// The first run of a valid timing after `after`.
pub(crate) fn next_run(timing: &BackupTiming, time: LocalTime<'_>, after: Millis) -> Millis {
    let now = minutes(after);
    let offset = time.offset(now);
    let next = match timing {
        // A short interval must not pause for the repeated hour.
        BackupTiming::Interval { minutes: ..=60 } => next_local_run(timing, now + offset) - offset,
        _ => {
            // A skipped local time can be past on the clock while its run is still to come.
            let mut local = now + offset - SHIFT_MINUTES_MAX;
            loop {
                local = next_local_run(timing, local);
                if time.to_utc(local) > now {
                    break time.to_utc(local);
                }
            }
        }
    };
    Millis(next.saturating_mul(MINUTE_MS).max(0).unsigned_abs())
}

/// The first run after `now`, both in local minutes.
fn next_local_run(timing: &BackupTiming, now: i64) -> i64 {
    match timing {
        BackupTiming::Interval { minutes } => {
            let step = i64::from(*minutes).max(1);
            (now.div_euclid(step) + 1) * step
        }
        BackupTiming::Daily {
            hour,
            minute,
            weekdays,
        } => {
            let time = i64::from(*hour) * 60 + i64::from(*minute);
            let is_chosen = |day: &i64| {
                let weekday = (day + EPOCH_WEEKDAY).rem_euclid(7);
                weekdays.is_empty() || weekdays.iter().any(|it| *it as i64 == weekday)
            };
            let first = (now - time).div_euclid(DAY_MINUTES) + 1;
            (first..first + 7).find(is_chosen).unwrap_or(first) * DAY_MINUTES + time
        }
    }
}

/// Whether `run` is later than any run that [`next_run`] could have returned until `now`.
pub(crate) fn is_too_far_ahead(
    timing: &BackupTiming,
    time: LocalTime<'_>,
    run: Millis,
    now: Millis,
) -> bool {
    let shift = if time.is_fixed() {
        0
    } else {
        SHIFT_MINUTES_MAX
    };
    minutes(run) - minutes(now) > period_minutes(timing) + shift + CLOCK_SLACK_MINUTES
}

/// The longest time between two runs.
pub(crate) fn period_minutes(timing: &BackupTiming) -> i64 {
    match timing {
        BackupTiming::Interval { minutes } => i64::from(*minutes),
        BackupTiming::Daily { weekdays, .. } if weekdays.is_empty() => DAY_MINUTES,
        BackupTiming::Daily { .. } => 7 * DAY_MINUTES,
    }
}

/// Whether to keep each backup, given the backups' times from the last one made to the first. The
/// rules are those of `restic forget`, and each of them keeps the newest backup.
///
/// With `detects_jumps`, a period that began only because the clock jumped does not count.
pub(crate) fn kept(
    policy: BackupRetention,
    time: LocalTime<'_>,
    times: &[Millis],
    detects_jumps: bool,
) -> Vec<bool> {
    let mut keep = vec![policy == BackupRetention::default(); times.len()];
    keep.iter_mut()
        .take(policy.keep_last.into())
        .for_each(|keep| *keep = true);
    let mut keep_newest_per = |count: u16, period_of_day: fn(i64) -> i64| {
        let (mut left, mut seen, mut following) = (count, BTreeSet::new(), None);
        for (keep, at) in keep.iter_mut().zip(times) {
            let at = minutes(*at);
            let gap = following.replace(at).map_or(0, |following| following - at);
            let is_jump = detects_jumps && !(0..=GAP_MINUTES_MAX).contains(&gap);
            let day = (at + time.offset(at)).div_euclid(DAY_MINUTES);
            if left > 0 && seen.insert(period_of_day(day)) {
                *keep = true;
                left -= u16::from(!is_jump);
            }
        }
    };
    keep_newest_per(policy.keep_daily, |day| day);
    keep_newest_per(policy.keep_weekly, |day| {
        (day + EPOCH_WEEKDAY).div_euclid(7)
    });
    keep_newest_per(policy.keep_monthly, |day| {
        let (year, month, _) = date(day);
        year * 12 + month
    });
    keep
}

/// `YYYYMMDD-HHMMSS` in UTC.
pub(crate) fn stamp(at: Millis) -> String {
    let minutes = minutes(at);
    let (year, month, day) = date(minutes / DAY_MINUTES);
    let (hour, minute, second) = (minutes / 60 % 24, minutes % 60, at.0 / 1000 % 60);
    format!("{year:04}{month:02}{day:02}-{hour:02}{minute:02}{second:02}")
}

/// `YYYY-MM-DD HH:MM UTC`, for messages.
pub(crate) fn utc_text(at: Millis) -> String {
    let minutes = minutes(at);
    let (year, month, day) = date(minutes / DAY_MINUTES);
    let (hour, minute) = (minutes / 60 % 24, minutes % 60);
    format!("{year:04}-{month:02}-{day:02} {hour:02}:{minute:02} UTC")
}

/// The Gregorian year, month and day of a day since the epoch.
fn date(day: i64) -> (i64, i64, i64) {
    const DAYS_PER_400_YEARS: i64 = 146_097;
    let is_leap = |year: i64| year % 4 == 0 && (year % 100 != 0 || year % 400 == 0);
    let mut year = 1970 + 400 * day.div_euclid(DAYS_PER_400_YEARS);
    let mut left = day.rem_euclid(DAYS_PER_400_YEARS);
    while left >= 365 + i64::from(is_leap(year)) {
        left -= 365 + i64::from(is_leap(year));
        year += 1;
    }
    let february = 28 + i64::from(is_leap(year));
    let mut month = 1;
    for length in [31, february, 31, 30, 31, 30, 31, 31, 30, 31, 30] {
        if left < length {
            break;
        }
        left -= length;
        month += 1;
    }
    (year, month, left + 1)
}

#[cfg(test)]
mod tests {
    use api::backup_schedules::Weekday;

    use super::*;

    /// Thursday, 29 February 2024, 12:00:00 UTC.
    const LEAP_DAY: Millis = Millis(1_709_208_000_000);
    const HOUR_MS: u64 = 3_600_000;

    #[test]
    fn dates_follow_the_gregorian_calendar() {
        assert_eq!(stamp(Millis(0)), "19700101-000000");
        assert_eq!(stamp(LEAP_DAY), "20240229-120000");
        assert_eq!(stamp(Millis(4_107_542_400_000)), "21000301-000000");
        assert_eq!(stamp(Millis(253_402_300_799_999)), "99991231-235959");
    }

    #[test]
    fn the_next_run_is_strictly_later_and_honors_weekdays_and_offsets() {
        let daily = |hour, weekdays: &[Weekday]| BackupTiming::Daily {
            hour,
            minute: 0,
            weekdays: weekdays.to_vec(),
        };
        let next = |timing, offset| stamp(next_run(&timing, LocalTime::fixed(offset), LEAP_DAY));
        assert_eq!(next(daily(13, &[]), 0), "20240229-130000");
        assert_eq!(next(daily(12, &[]), 0), "20240301-120000");
        assert_eq!(next(daily(12, &[Weekday::Thu]), 0), "20240307-120000");
        assert_eq!(next(daily(1, &[Weekday::Mon]), 120), "20240303-230000");
        assert_eq!(next(daily(8, &[]), -300), "20240229-130000");
        let every = |minutes| BackupTiming::Interval { minutes };
        assert_eq!(next(every(240), 0), "20240229-160000");
        assert_eq!(next(every(240), 60), "20240229-150000");
    }

    #[test]
    fn retention_keeps_the_newest_backup_of_each_period() {
        let twice_daily: Vec<_> = (0..200)
            .map(|age| Millis(LEAP_DAY.0 - age * 12 * HOUR_MS))
            .collect();
        let stamps = |policy| {
            let kept = kept(policy, LocalTime::fixed(0), &twice_daily, true)
                .into_iter()
                .zip(&twice_daily);
            Vec::from_iter(kept.filter(|it| it.0).map(|it| stamp(*it.1)))
        };
        let policy = BackupRetention {
            keep_last: 2,
            keep_daily: 3,
            keep_weekly: 2,
            keep_monthly: 3,
        };
        let expected = [
            "20240229-120000",
            "20240229-000000",
            "20240228-120000",
            "20240227-120000",
            "20240225-120000",
            "20240131-120000",
            "20231231-120000",
        ];
        assert_eq!(stamps(policy), expected);
        assert_eq!(stamps(BackupRetention::default()).len(), 200);
    }
}
