//! Which backups a retention policy keeps, by restic's rules.

use std::cmp::Reverse;
use std::time::SystemTime;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

/// Each period's count keeps the newest backup of that many periods that have a backup, in UTC.
/// A backup stays if any rule keeps it. A policy without rules keeps everything.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Retention {
    /// The number of most recent backups.
    pub last: u32,
    /// The number of hours.
    pub hourly: u32,
    /// The number of days.
    pub daily: u32,
    /// The number of ISO weeks.
    pub weekly: u32,
    /// The number of months.
    pub monthly: u32,
    /// The number of years.
    pub yearly: u32,
}

impl Retention {
    /// Given the times of one VM's backups, returns the positions of those to delete, ascending.
    pub fn expired(&self, times: &[SystemTime]) -> Vec<usize> {
        if *self == Self::default() {
            return Vec::new();
        }
        let mut backups = Vec::from_iter(times.iter().zip(0..).filter_map(|(time, position)| {
            Some((
                TimeZone::UTC.to_datetime(Timestamp::try_from(*time).ok()?),
                position,
            ))
        }));
        backups.sort_by_key(|(time, _)| Reverse(*time));
        let mut counts = [
            self.hourly,
            self.daily,
            self.weekly,
            self.monthly,
            self.yearly,
        ];
        let (mut positions, mut newer) = (Vec::new(), [None; 5]);
        for (rank, (time, position)) in backups.iter().enumerate() {
            let mut is_kept = rank < self.last as usize;
            // A rule whose count is not used up also keeps the oldest backup.
            let is_oldest = rank + 1 == backups.len();
            let periods = periods(*time).map(Some);
            for (rule, count) in counts.iter_mut().enumerate() {
                if *count > 0 && (is_oldest || periods[rule] != newer[rule]) {
                    *count -= 1;
                    is_kept = true;
                }
            }
            newer = periods;
            if !is_kept {
                positions.push(*position);
            }
        }
        positions.sort_unstable();
        positions
    }
}

/// Identifies the hour, day, week, month and year. As in rustic, New Year splits a week in two.
fn periods(time: DateTime) -> [(i16, i16); 5] {
    let day = time.day_of_year();
    let hour = day * 24 + i16::from(time.hour());
    let week = time.date().iso_week_date().week();
    [hour, day, week.into(), time.month().into(), 0].map(|number| (time.year(), number))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn rules_keep_the_newest_backup_of_each_period() {
        let hours = [49, 1, 2, 25, 26, 50, 51];
        let times = hours.map(|hour| SystemTime::UNIX_EPOCH + Duration::from_secs(hour * 3600));
        let expired = |last, daily| {
            Retention {
                last,
                daily,
                ..Retention::default()
            }
            .expired(&times)
        };
        assert_eq!(expired(0, 0), [0_usize; 0]);
        assert_eq!(expired(2, 0), [0, 1, 2, 3, 4]);
        assert_eq!(expired(0, 3), [0, 1, 3, 5]);
        assert_eq!(expired(2, 2), [0, 1, 2, 3]);
    }
}
