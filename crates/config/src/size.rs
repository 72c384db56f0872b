//! Formats byte counts for the log.

/// Formats `bytes` in the largest unit that fits, such as `19.53 KB`.
#[must_use]
pub fn size(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "KB", "MB", "GB", "TB", "PB", "EB"];
    let mut unit = 0;
    while unit + 1 < UNITS.len() && bytes >> (10 * (unit + 1)) > 0 {
        unit += 1;
    }
    if unit == 0 {
        return format!("{bytes} B");
    }
    let unit_bytes = 1_u128 << (10 * unit);
    let hundredths = (u128::from(bytes) * 100 + unit_bytes / 2) / unit_bytes;
    format!("{}.{:02} {}", hundredths / 100, hundredths % 100, UNITS[unit])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_written_as_by_nats_server() {
        assert_eq!(size(5), "5 B");
        assert_eq!(size(20_000), "19.53 KB");
        assert_eq!(size(3_000_000_000), "2.79 GB");
        assert_eq!(size(18_957_376_512), "17.66 GB");
        assert_eq!(size(1024 * 1024 - 1), "1024.00 KB");
        assert_eq!(size(u64::MAX), "16.00 EB");
    }
}
