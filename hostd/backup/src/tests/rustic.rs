//! Compares formats and retention with `rustic_core`, which releases up to 0.4.0 used for them.

use std::time::{Duration, SystemTime};

use rustic_core::jiff::Timestamp;
use rustic_core::jiff::tz::TimeZone;
use rustic_core::{KeepOptions, repofile};

use crate::Retention;
use crate::crypto::{Cipher, hash};
use crate::repository::{ConfigFile, to_json};

#[test]
fn ids_and_the_configuration_have_the_same_text() {
    let ours = hash(b"");
    let theirs = rustic_core::Id::new(ours.bytes());
    assert_eq!(format!("{ours} {ours:?}"), format!("{theirs} {theirs:?}"));
    assert_eq!(theirs.to_hex().parse(), Ok(ours));
    let config = repofile::ConfigFile::new(2, theirs.into(), 0x3d_a335_8b4d_c173);
    assert_eq!(to_json(&ConfigFile::new(ours)), to_json(&config));
}

#[test]
fn times_have_the_same_text() {
    for time in [
        "0001-01-01T00:00:00.5Z",
        "9999-01-01T00:00:00Z",
        "2026-03-01T00:30:00.123456789+01:00",
        "2026-03-01T00:30:00.120-08:00",
    ] {
        let json = to_json(&time);
        let ours: jiff::Timestamp = serde_json::from_slice(&json).unwrap();
        let theirs: Timestamp = serde_json::from_slice(&json).unwrap();
        assert_eq!(to_json(&ours), to_json(&theirs));
        assert_eq!(ours.to_string(), theirs.to_string());
        assert_eq!(crate::snapshot::system_time(ours), SystemTime::from(theirs));
    }
}

#[test]
fn a_master_key_survives_the_key_files_of_both() {
    let (cipher, ours) = Cipher::generate("first").unwrap();
    let theirs: repofile::KeyFile = serde_json::from_slice(&to_json(&ours)).unwrap();
    assert_eq!(to_json(&ours), to_json(&theirs));
    let key = theirs.key_from_password(&"first").unwrap();
    let theirs = repofile::KeyFile::generate(key, &"second", Some("host".into()), None, true);
    let ours = serde_json::from_slice(&to_json(&theirs.unwrap())).unwrap();
    let unlocked = Cipher::unlock(&ours, "second").unwrap().unwrap();
    assert_eq!(unlocked.open(cipher.seal(b"data")).unwrap(), b"data");
}

#[test]
fn retention_deletes_the_same_backups() {
    let mut random = hostd_testing::Random(1);
    let mut below = |limit| random.below_u64(limit);
    let mut deleted = 0;
    for _ in 0..5000 {
        let [last, hourly, daily, weekly, monthly, yearly] =
            [(); 6].map(|()| (below(2) * below(9)) as u32);
        let policy = Retention {
            last,
            hourly,
            daily,
            weekly,
            monthly,
            yearly,
        };
        // The backups are seconds to years apart and surround a New Year.
        let (span, new_year) = (4 << below(27), (40 + below(40)) * 31_557_600);
        let times = Vec::from_iter((0..below(40)).map(|_| {
            SystemTime::UNIX_EPOCH + Duration::from_secs(new_year - span / 2 + below(span))
        }));
        let mut ours = Vec::from_iter(policy.expired(&times).iter().map(|at| times[*at]));
        ours.sort();
        assert_eq!(
            ours,
            expired_by_rustic(policy, &times),
            "{policy:?} {times:?}"
        );
        deleted += ours.len();
    }
    assert!(deleted > 10_000);
}

/// The times of the backups to delete, ascending.
fn expired_by_rustic(policy: Retention, times: &[SystemTime]) -> Vec<SystemTime> {
    let rule = |count: u32| (count > 0).then_some(count as i32);
    let mut options = KeepOptions::default();
    options.keep_last = rule(policy.last);
    options.keep_hourly = rule(policy.hourly);
    options.keep_daily = rule(policy.daily);
    options.keep_weekly = rule(policy.weekly);
    options.keep_monthly = rule(policy.monthly);
    options.keep_yearly = rule(policy.yearly);
    let snapshots = times.iter().map(|time| repofile::SnapshotFile {
        time: Timestamp::try_from(*time).unwrap().to_zoned(TimeZone::UTC),
        ..Default::default()
    });
    // `now` matters only for per-snapshot deadlines. Applying fails only without rules.
    let now = Timestamp::UNIX_EPOCH.to_zoned(TimeZone::UTC);
    let verdicts = options.apply(snapshots.collect(), &now).unwrap_or_default();
    let expired = verdicts.iter().rev().filter(|verdict| !verdict.keep);
    expired
        .map(|it| it.snapshot.time.timestamp().into())
        .collect()
}
