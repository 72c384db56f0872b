//! Picks the lines that describe failures out of a test program's output. The exit code decides whether it failed.

/// Reads what test programs print, a line at a time.
#[derive(Debug, Default)]
pub(crate) struct Failures {
    /// Within the output of a failed test, which a test binary shows between its verdicts and their list.
    shown: bool,
}

impl Failures {
    /// Whether the next line of the output belongs to a failure.
    pub(crate) fn is_failure(&mut self, line: &str) -> bool {
        let begins = line.starts_with("---- ") && line.ends_with(" stdout ----");
        let ends = line == "failures:" || line.starts_with("test result:");
        self.shown = begins || (self.shown && !ends);
        let is_verdict = line.starts_with("test ") && line.ends_with(" ... FAILED");
        let begins_with = |beginnings: &[&str]| beginnings.iter().any(|b| line.starts_with(b));
        self.shown || is_verdict || begins_with(&["FAILED ", "not ok", "--- FAIL: "])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_test_and_what_it_printed() {
        let output = "test good ... ok\ntest bad ... FAILED\n\nfailures:\n\n---- bad stdout ----\nleft: 1\n\nfailures:\n    bad\n\ntest result: FAILED. 1 passed";
        let mut failures = Failures::default();
        let kept: Vec<&str> = output.lines().filter(|line| failures.is_failure(line)).collect();
        assert_eq!(
            kept,
            ["test bad ... FAILED", "---- bad stdout ----", "left: 1", ""]
        );
    }

    #[test]
    fn failures_of_programs_are_found() {
        let mut failures = Failures::default();
        assert!(failures.is_failure("FAILED put: no answer"));
        assert!(!failures.is_failure("ok put"));
    }
}
