//! Conversions between the time types of the standard library and of the API.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use natterjack_jsapi::{GoTime, Nanos};

/// Converts a duration to API nanoseconds, saturating at `i64::MAX`.
#[must_use]
pub fn nanos(duration: Duration) -> Nanos {
    Nanos(i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX))
}

/// Converts a `SystemTime` to an API timestamp.
#[must_use]
pub fn timestamp(time: SystemTime) -> GoTime {
    match time.duration_since(UNIX_EPOCH) {
        Ok(since) => GoTime(nanos(since).0),
        Err(before) => GoTime(-nanos(before.duration()).0),
    }
}

/// Converts an API timestamp to a `SystemTime`. Go's zero time becomes the Unix epoch.
#[must_use]
pub fn system_time(time: GoTime) -> SystemTime {
    if time.is_zero() {
        return UNIX_EPOCH;
    }
    let distance = Duration::from_nanos(time.0.unsigned_abs());
    if time.0 < 0 {
        UNIX_EPOCH - distance
    } else {
        UNIX_EPOCH + distance
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_round_trip() {
        let time = UNIX_EPOCH + Duration::from_millis(1_700_000_000_123);
        assert_eq!(timestamp(time).to_string(), "2023-11-14T22:13:20.123Z");
        assert_eq!(system_time(timestamp(time)), time);
        let before = UNIX_EPOCH - Duration::from_secs(5);
        assert_eq!(system_time(timestamp(before)), before);
        assert_eq!(system_time(GoTime::ZERO), UNIX_EPOCH);
        assert_eq!(nanos(Duration::MAX), Nanos(i64::MAX));
    }
}
