//! `node each --halt`: decides when a batch ends early, and with which exit code. Both are as in GNU parallel.

use std::str::FromStr;

use mutirao_client::engine::results::Tally;

/// The highest exit code that is a number of failed jobs. It also stands for more.
const MOST_COUNTED: usize = 101;

const EXPECTED: &str = "expected never, or now or soon with fail, success or done, as in now,fail=1 or soon,fail=20%";

/// What becomes of the running jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum When {
    Never,
    /// They finish.
    Soon,
    /// They are cancelled.
    Now,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Counted {
    Fail,
    Success,
    Done,
}

/// A value of `--halt`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Halt {
    pub(crate) when: When,
    counted: Counted,
    limit: usize,
    /// Whether the limit is a share of all inputs, so that these must be counted first.
    pub(crate) is_percent: bool,
}

impl FromStr for Halt {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Halt, &'static str> {
        let (when, counted, limit) = match text.split([',', '=']).collect::<Vec<_>>()[..] {
            ["never" | "0"] => (When::Never, "fail", "1"),
            ["1"] => (When::Soon, "fail", "1"),
            ["2"] => (When::Now, "fail", "1"),
            ["-1"] => (When::Soon, "success", "1"),
            ["-2"] => (When::Now, "success", "1"),
            [share] if share.ends_with('%') => (When::Soon, "fail", share),
            ["soon", counted, limit] => (When::Soon, counted, limit),
            ["now", counted, limit] => (When::Now, counted, limit),
            _ => return Err(EXPECTED),
        };
        let counted = match counted {
            "fail" => Counted::Fail,
            "success" => Counted::Success,
            "done" => Counted::Done,
            _ => return Err(EXPECTED),
        };
        let is_percent = limit.ends_with('%');
        let limit = limit.strip_suffix('%').unwrap_or(limit).parse().ok();
        let limit = limit.filter(|limit| *limit > 0 && (!is_percent || *limit <= 100));
        Ok(Halt { when, counted, limit: limit.ok_or("expected a number from 1, or 1% to 100%")?, is_percent })
    }
}

impl Halt {
    /// The exit code if the batch ends with the job that has just ended with `code`. `tally` includes that job, and
    /// `total` is the number of inputs, which only a share needs.
    pub(crate) fn check(self, tally: Tally, code: u8, total: usize) -> Option<u8> {
        let count = match self.counted {
            Counted::Fail => tally.failed,
            Counted::Success => tally.ok,
            Counted::Done => tally.ok + tally.failed,
        };
        let limit = if self.is_percent { total.saturating_mul(self.limit).div_ceil(100) } else { self.limit };
        (self.when != When::Never && count >= limit).then(|| match self.counted {
            Counted::Success => 0,
            _ if self.limit == 1 && !self.is_percent => code,
            _ => self.code(tally, total),
        })
    }

    /// The number or the share of the failed jobs, as an exit code.
    pub(crate) fn code(self, tally: Tally, total: usize) -> u8 {
        let failed = if self.is_percent { (tally.failed * 100).div_ceil(total.max(1)) } else { tally.failed };
        failed.min(MOST_COUNTED) as u8
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of six jobs run one after the other, and the exit code.
    fn run(halt: &str) -> (usize, u8) {
        let halt: Halt = halt.parse().unwrap();
        let mut tally = Tally::default();
        for code in [3, 0, 5, 0, 7, 9] {
            *(if code == 0 { &mut tally.ok } else { &mut tally.failed }) += 1;
            if let Some(code) = halt.check(tally, code, 6) {
                return (tally.ok + tally.failed, code);
            }
        }
        (6, halt.code(tally, 6))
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
            assert!(halt.parse::<Halt>().is_err(), "{halt}");
        }
    }
}
