//! Rate-limited logging of a service program's non-protocol output.

use std::time::{Duration, Instant};

use mutirao_wire::ServiceName;

/// Maximum number of lines of one program that are logged in a second.
const MAX_LINES: u32 = 100;

const PERIOD: Duration = Duration::from_secs(1);

/// Limits the log output of one program.
#[derive(Debug)]
pub(super) struct ProgramLogLimiter {
    since: Instant,
    lines: u32,
}

impl ProgramLogLimiter {
    pub(super) fn new(now: Instant) -> ProgramLogLimiter {
        ProgramLogLimiter { since: now, lines: 0 }
    }

    /// Logs a line, unless the limit is reached.
    pub(super) fn log_line(&mut self, name: &ServiceName, line: &str) {
        let (is_logged, omitted) = self.count(Instant::now());
        if omitted > 0 {
            log::info!("service {name}: {omitted} lines omitted from this log, because the program prints too fast");
        }
        if is_logged {
            log::info!("service {name}: {line}");
        }
    }

    /// Whether to log a line, and how many lines before it were omitted.
    fn count(&mut self, now: Instant) -> (bool, u32) {
        let mut omitted = 0;
        if now.saturating_duration_since(self.since) >= PERIOD {
            omitted = self.lines.saturating_sub(MAX_LINES);
            *self = ProgramLogLimiter::new(now);
        }
        self.lines = self.lines.saturating_add(1);
        (self.lines <= MAX_LINES, omitted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hundred_lines_a_second_are_logged_and_the_others_are_counted() {
        let start = Instant::now();
        let mut chatter = ProgramLogLimiter::new(start);
        let logged = (0..250).filter(|_| chatter.count(start).0).count();
        assert_eq!(logged, 100);
        assert_eq!(chatter.count(start + PERIOD), (true, 150));
        assert_eq!(chatter.count(start + PERIOD), (true, 0));
    }
}
