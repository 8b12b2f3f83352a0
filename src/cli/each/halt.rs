//! `mutirao each --halt`: decides when a batch stops early and with which exit code, following GNU parallel.

use std::str::FromStr;

use mutirao_client::engine::results::OutcomeCounts;

/// The cap on an exit code that counts failed jobs.
const MAX_FAILURE_CODE: usize = 101;

const EXPECTED: &str = "expected never, or now or soon with fail, success or done, as in now,fail=1 or soon,fail=20%";

/// What happens to running jobs when the batch halts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HaltMode {
    Never,
    /// Running jobs are allowed to finish.
    Soon,
    /// Running jobs are cancelled.
    Now,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HaltCondition {
    Fail,
    Success,
    Done,
}

/// A value of `--halt`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HaltPolicy {
    pub(crate) when: HaltMode,
    condition: HaltCondition,
    limit: usize,
    /// Whether the limit is a percentage of all inputs, which must then be counted up front.
    pub(crate) is_percent: bool,
}

impl FromStr for HaltPolicy {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<HaltPolicy, &'static str> {
        let (when, condition, limit) = match text.split([',', '=']).collect::<Vec<_>>()[..] {
            ["never" | "0"] => (HaltMode::Never, "fail", "1"),
            ["1"] => (HaltMode::Soon, "fail", "1"),
            ["2"] => (HaltMode::Now, "fail", "1"),
            ["-1"] => (HaltMode::Soon, "success", "1"),
            ["-2"] => (HaltMode::Now, "success", "1"),
            [share] if share.ends_with('%') => (HaltMode::Soon, "fail", share),
            ["soon", condition, limit] => (HaltMode::Soon, condition, limit),
            ["now", condition, limit] => (HaltMode::Now, condition, limit),
            _ => return Err(EXPECTED),
        };
        let condition = match condition {
            "fail" => HaltCondition::Fail,
            "success" => HaltCondition::Success,
            "done" => HaltCondition::Done,
            _ => return Err(EXPECTED),
        };
        let is_percent = limit.ends_with('%');
        let limit = limit.strip_suffix('%').unwrap_or(limit).parse().ok();
        let limit = limit.filter(|limit| *limit > 0 && (!is_percent || *limit <= 100));
        Ok(HaltPolicy { when, condition, limit: limit.ok_or("expected a number from 1, or 1% to 100%")?, is_percent })
    }
}

impl HaltPolicy {
    /// Returns the exit code if the batch should halt after the job that just exited with `code`. `counts` includes
    /// that job. `total` is the number of inputs, which is only needed for a percentage.
    pub(crate) fn check(self, counts: OutcomeCounts, code: u8, total: usize) -> Option<u8> {
        let count = match self.condition {
            HaltCondition::Fail => counts.failed,
            HaltCondition::Success => counts.ok,
            HaltCondition::Done => counts.ok + counts.failed,
        };
        let limit = if self.is_percent { total.saturating_mul(self.limit).div_ceil(100) } else { self.limit };
        (self.when != HaltMode::Never && count >= limit).then(|| match self.condition {
            HaltCondition::Success => 0,
            _ if self.limit == 1 && !self.is_percent => code,
            _ => self.code(counts, total),
        })
    }

    /// The exit code that encodes the number or percentage of failed jobs.
    pub(crate) fn code(self, counts: OutcomeCounts, total: usize) -> u8 {
        let failed = if self.is_percent { (counts.failed * 100).div_ceil(total.max(1)) } else { counts.failed };
        failed.min(MAX_FAILURE_CODE) as u8
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs six jobs in sequence under a halt policy. Returns how many ran, and the exit code.
    fn run(halt: &str) -> (usize, u8) {
        let halt: HaltPolicy = halt.parse().unwrap();
        let mut counts = OutcomeCounts::default();
        for code in [3, 0, 5, 0, 7, 9] {
            *(if code == 0 { &mut counts.ok } else { &mut counts.failed }) += 1;
            if let Some(code) = halt.check(counts, code, 6) {
                return (counts.ok + counts.failed, code);
            }
        }
        (6, halt.code(counts, 6))
    }

    #[test]
    fn batches_end_as_with_gnu_parallel_20221122() {
        for (halt, jobs, code) in [
            ("now,fail=1", 1, 3),
            ("soon,fail=2", 3, 2),
            ("now,fail=50%", 5, 50),
            ("soon,fail=20%", 3, 34),
            ("now,fail=9", 6, 4),
            ("now,success=1", 2, 0),
            ("soon,success=2", 4, 0),
            ("now,success=50%", 6, 67),
            ("now,done=1", 1, 3),
            ("now,done=2", 2, 1),
            ("soon,done=50%", 3, 34),
            ("never", 6, 4),
            ("2", 1, 3),
            ("-1", 2, 0),
            ("30%", 3, 34),
        ] {
            assert_eq!(run(halt), (jobs, code), "{halt}");
        }
    }

    #[test]
    fn other_values_are_refused() {
        for halt in ["", "now", "fail=1", "now,fail=0", "now,fail=101%", "now,lost=1", "now,fail=x"] {
            assert!(halt.parse::<HaltPolicy>().is_err(), "{halt}");
        }
    }
}
