//! Applies the `--keep` options of `backup create`, which decide which old backups stay.

use std::collections::BTreeSet;
use std::num::NonZeroUsize;

use jiff::civil::Date;

use crate::terminal::args::BackupRetentionArgs;

/// A function that maps a backup's name to its hour, day, week or month, or to `None` if the name is not a timestamp.
type BackupPeriodFn = fn(&str) -> Option<String>;

/// Returns the backups that `rules` keep, or all backups if no rule is set. `names` are the backups' UTC timestamps,
/// oldest first. A backup that somebody has renamed is always kept, and counts towards no rule.
pub fn backups_to_keep(names: &[String], rules: BackupRetentionArgs) -> BTreeSet<&str> {
    let BackupRetentionArgs { keep, keep_hourly, keep_daily, keep_weekly, keep_monthly } = rules;
    let periods: [(Option<NonZeroUsize>, BackupPeriodFn); 4] = [
        (keep_hourly, |name| parse_backup_date(name).and(name.get(..13)).map(str::to_owned)),
        (keep_daily, |name| parse_backup_date(name).map(|day| day.to_string())),
        (keep_weekly, |name| {
            let week = parse_backup_date(name)?.iso_week_date();
            Some(format!("{} {}", week.year(), week.week()))
        }),
        (keep_monthly, |name| parse_backup_date(name).map(|day| day.first_of_month().to_string())),
    ];
    let has_periods = periods.iter().any(|(count, _)| count.is_some());
    if keep.is_none() && !has_periods {
        return names.iter().map(String::as_str).collect();
    }
    let newest_first = || names.iter().rev().map(String::as_str);
    let mut kept: BTreeSet<&str> = newest_first().filter(|name| parse_backup_date(name).is_none()).collect();
    kept.extend(newest_first().filter(|name| parse_backup_date(name).is_some()).take(keep.map_or(0, Into::into)));
    for (count, period) in periods {
        let mut seen = BTreeSet::new();
        let newest = newest_first().filter(|name| period(name).is_some_and(|period| seen.insert(period)));
        kept.extend(newest.take(count.map_or(0, Into::into)));
    }
    kept
}

/// Parses the date from a generated backup name such as `2026-01-05T00-10-00.000Z`. Returns `None` for a renamed
/// backup.
fn parse_backup_date(name: &str) -> Option<Date> {
    let (day, time) = name.split_once('T')?;
    day.parse().ok().filter(|_| time.len() == "00-10-00.000Z".len() && time.ends_with('Z'))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMES: [&str; 9] = [
        "2025-12-28T23-00-00.000Z",
        "2025-12-29T01-00-00.000Z",
        "2026-01-01T01-00-00.000Z",
        "2026-01-04T22-00-00.000Z",
        "2026-01-04T23-10-00.000Z",
        "2026-01-04T23-50-00.000Z",
        "2026-01-05T00-10-00.000Z",
        "2026-01-05T00-20-00.000Z",
        "2026-01-05T00-20-00.000Z before the move",
    ];

    /// Returns the indexes of the backups that the rules keep.
    fn places(rules: BackupRetentionArgs) -> Vec<usize> {
        let names = NAMES.map(String::from);
        let kept = backups_to_keep(&names, rules);
        (0..names.len()).filter(|at| kept.contains(NAMES[*at])).collect()
    }

    #[test]
    fn the_newest_of_each_period_stays() {
        let none = BackupRetentionArgs::default();
        assert_eq!(places(none), Vec::from_iter(0..9));
        assert_eq!(places(BackupRetentionArgs { keep: NonZeroUsize::new(2), ..none }), [6, 7, 8]);
        assert_eq!(places(BackupRetentionArgs { keep_hourly: NonZeroUsize::new(3), ..none }), [3, 5, 7, 8]);
        assert_eq!(places(BackupRetentionArgs { keep_daily: NonZeroUsize::new(3), ..none }), [2, 5, 7, 8]);
        assert_eq!(
            places(BackupRetentionArgs { keep_weekly: NonZeroUsize::new(9), ..none }),
            [0, 5, 7, 8],
            "across the year"
        );
        assert_eq!(places(BackupRetentionArgs { keep_monthly: NonZeroUsize::new(9), ..none }), [1, 7, 8]);
        let both = BackupRetentionArgs { keep: NonZeroUsize::new(3), keep_monthly: NonZeroUsize::new(2), ..none };
        assert_eq!(places(both), [1, 5, 6, 7, 8]);
    }
}
