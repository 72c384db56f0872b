//! Connect times: the daily time ranges in which a user may be connected.

use super::user::Hours;

const DAY_S: u32 = 24 * 60 * 60;

/// Parses `HH:MM:SS` into seconds since midnight.
fn parse_time_of_day(text: &str) -> Option<u32> {
    let mut parts = text.split(':');
    let mut next = |limit: u32, digits_min: usize| -> Option<u32> {
        let part = parts.next()?;
        let is_number = (digits_min..=2).contains(&part.len()) && part.bytes().all(|b| b.is_ascii_digit());
        let number = part.parse().ok().filter(|_| is_number)?;
        (number < limit).then_some(number)
    };
    let (hour, minute, second) = (next(24, 1)?, next(60, 2)?, next(60, 2)?);
    parts
        .next()
        .is_none()
        .then_some(hour * 3600 + minute * 60 + second)
}

/// Checks that both ends of a range are valid times.
pub(super) fn check(hours: &Hours) -> Result<(), String> {
    for (name, text) in [("start", &hours.start), ("end", &hours.end)] {
        if parse_time_of_day(text).is_none() {
            return Err(format!("{name} in time range is invalid {text:?}"));
        }
    }
    Ok(())
}

/// Returns the seconds left in the longest-lasting range that contains `now`, given in seconds since midnight.
pub(super) fn seconds_left(ranges: &[Hours], now: u32) -> Option<u32> {
    let left = ranges.iter().filter_map(|range| {
        let (start, end) = (parse_time_of_day(&range.start)?, parse_time_of_day(&range.end)?);
        if start <= end {
            return (start <= now && now < end).then(|| end - now);
        }
        // The range crosses midnight.
        if now < end {
            Some(end - now)
        } else {
            (start <= now).then(|| (end + DAY_S).saturating_sub(now))
        }
    });
    left.max()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_may_cross_midnight() {
        let range = |start: &str, end: &str| {
            vec![Hours {
                start: start.into(),
                end: end.into(),
            }]
        };
        let day = range("08:00:00", "16:00:10");
        assert_eq!(seconds_left(&day, 8 * 3600), Some(8 * 3600 + 10));
        assert_eq!(
            (seconds_left(&day, 7 * 3600), seconds_left(&day, 16 * 3600 + 10)),
            (None, None)
        );
        let night = range("22:00:00", "06:00:00");
        assert_eq!(seconds_left(&night, 23 * 3600), Some(7 * 3600));
        assert_eq!(
            (seconds_left(&night, 5 * 3600), seconds_left(&night, 6 * 3600)),
            (Some(3600), None)
        );
        let both = [range("07:00:00", "09:00:00"), day.clone()].concat();
        assert_eq!(seconds_left(&both, 8 * 3600), Some(8 * 3600 + 10));
        for bad in [
            "",
            "1",
            "24:00:00",
            "8:0:0",
            "10:60:00",
            "10:00:00:1",
            "-1:00:00",
            "+1:00:00",
            "a:b:c",
        ] {
            assert!(check(&range(bad, "10:00:00")[0]).is_err(), "{bad}");
        }
        assert!(check(&day[0]).is_ok());
    }
}
