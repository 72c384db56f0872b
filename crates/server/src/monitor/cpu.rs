//! CPU usage of this process. The caller passes in the CPU time and the clock.

use std::time::Duration;

use parking_lot::Mutex;
use serde_json::Value;

/// Shortest sampling interval, in nanoseconds.
const SAMPLE_INTERVAL_NS: u64 = 1_000_000_000;

/// The last sample, and the usage calculated from it.
#[derive(Debug, Default)]
struct Sample {
    used: Duration,
    mono_ns: u64,
    tenths: u64,
}

/// CPU usage, cached between requests.
#[derive(Debug, Default)]
pub(crate) struct Cpu(Mutex<Sample>);

impl Cpu {
    /// CPU usage in percent of one core, to one decimal place, since the last sample that is at least a second old.
    /// `used` is the total CPU time so far.
    pub(crate) fn percent(&self, used: Duration, mono_ns: u64) -> Value {
        let mut last = self.0.lock();
        let elapsed = mono_ns.saturating_sub(last.mono_ns);
        if elapsed >= SAMPLE_INTERVAL_NS {
            let tenths = used.saturating_sub(last.used).as_nanos() * 1_000 / u128::from(elapsed);
            *last = Sample {
                used,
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

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    #[test]
    fn usage_is_measured_since_the_last_sample() {
        let (cpu, ms) = (Cpu::default(), Duration::from_millis);
        assert_eq!(cpu.percent(ms(500), SECOND), 50);
        assert_eq!(cpu.percent(ms(900), SECOND + SECOND / 2), 50, "too soon");
        assert_eq!(cpu.percent(ms(3500), 3 * SECOND), 150, "more than one core");
        assert_eq!(cpu.percent(ms(3510), 11 * SECOND), 0.1);
        assert_eq!(cpu.percent(ms(3510), 12 * SECOND), 0);
        assert_eq!(cpu.percent(ms(0), 13 * SECOND), 0);
    }
}
