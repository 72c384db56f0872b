//! CPU usage of this process. The caller passes in clock ticks and times.

use parking_lot::Mutex;
use serde_json::Value;

/// Shortest sampling interval, in nanoseconds. Clock ticks are too coarse for less.
const SAMPLE_INTERVAL_NS: u64 = 1_000_000_000;

/// The last sample, and the usage calculated from it.
#[derive(Debug, Default)]
struct Sample {
    ticks: u64,
    mono_ns: u64,
    tenths: u64,
}

/// CPU usage, cached between requests.
#[derive(Debug, Default)]
pub(crate) struct Cpu(Mutex<Sample>);

impl Cpu {
    /// CPU usage in percent of one core, to one decimal place, since the last sample that is at least a second old.
    /// `ticks` is the total used so far, and `per_second` the tick rate.
    pub(crate) fn percent(&self, ticks: u64, per_second: u64, mono_ns: u64) -> Value {
        let mut last = self.0.lock();
        let elapsed = mono_ns.saturating_sub(last.mono_ns);
        if elapsed >= SAMPLE_INTERVAL_NS {
            let used = u128::from(ticks.saturating_sub(last.ticks)) * 1_000 * u128::from(SAMPLE_INTERVAL_NS);
            let tenths = used / (u128::from(per_second.max(1)) * u128::from(elapsed));
            *last = Sample {
                ticks,
                mono_ns,
                tenths: u64::try_from(tenths).unwrap_or(u64::MAX),
            };
        }
        let percent = last.tenths / 10;
        match (last.tenths % 10, u32::try_from(percent)) {
            (0, _) | (_, Err(_)) => percent.into(),
            (tenth, Ok(percent)) => {
                let tenth = u8::try_from(tenth).unwrap_or_default();
                (f64::from(percent) + f64::from(tenth) / 10.0).into()
            }
        }
    }
}

/// Sums the user and system ticks in `/proc/self/stat`. The program name before them may contain any character, so
/// fields are counted from the last parenthesis.
pub(crate) fn ticks(stat: &str) -> Option<u64> {
    let mut fields = stat.rsplit_once(')')?.1.split_ascii_whitespace().skip(11);
    let (user, system): (u64, u64) = (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
    Some(user + system)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    #[test]
    fn usage_is_measured_since_the_last_sample() {
        let cpu = Cpu::default();
        assert_eq!(cpu.percent(50, 100, SECOND), 50);
        assert_eq!(cpu.percent(90, 100, SECOND + SECOND / 2), 50, "too soon");
        assert_eq!(cpu.percent(350, 100, 3 * SECOND), 150, "more than one core");
        assert_eq!(cpu.percent(351, 100, 11 * SECOND), 0.1);
        assert_eq!(cpu.percent(351, 100, 12 * SECOND), 0);
        assert_eq!(cpu.percent(0, 0, 13 * SECOND), 0);
    }

    #[test]
    fn ticks_follow_the_program_name() {
        let stat = "7 (a) b (c) S 1 7 7 0 -1 4194560 100 0 0 0 12 30 0 0 20 0 3 0 99 1 2";
        assert_eq!(ticks(stat), Some(42));
        assert_eq!(ticks("7 (a) S 1"), None);
        assert_eq!(ticks(""), None);
    }
}
