//! The settings for lending and borrowing workers.

use std::time::Duration;

use mutirao_state_machine::ConfigError;
use mutirao_state_machine::config::check_range;

/// Who may borrow workers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub enum Lend {
    /// `everyone`: any master that asks.
    #[default]
    Everyone,
    /// `group`: only members of this master's group.
    Group,
    /// `nobody`: lending is disabled.
    Nobody,
}

impl Lend {
    /// All values, in the order of this enum.
    pub const ALL: [Lend; 3] = [Lend::Everyone, Lend::Group, Lend::Nobody];

    /// The value's name on the command line.
    pub const fn as_str(self) -> &'static str {
        match self {
            Lend::Everyone => "everyone",
            Lend::Group => "group",
            Lend::Nobody => "nobody",
        }
    }

    /// Parses a value's name on the command line.
    pub fn parse(text: &str) -> Option<Lend> {
        Lend::ALL.into_iter().find(|lend| lend.as_str() == text)
    }
}

/// The settings for lending and borrowing.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LoanConfig {
    /// Who may borrow. Default: everyone. Recommended: everyone in a classroom, the group in production.
    pub lend: Lend,
    /// The number of healthy workers that are never lent. Default 1, range 0 to 20,000.
    pub keep: u32,
    /// Maximum number of workers that are lent to one borrower at a time. Default: no limit. Range 1 to 20,000.
    pub cap: Option<u32>,
    /// How long a borrower is refused new loans after one of its loans has ended, or after a setting caused its request
    /// to be refused. This master also waits this long before borrowing again after returning unneeded workers. Default
    /// 5 s, range 0 to 1 h.
    pub cooldown: Duration,
    /// How long a loan lasts without a renewal. Native borrowers renew after a third of it. Default 30 s, range 1 s to
    /// 1 h. A shorter lease brings workers home sooner after a network partition; a longer one survives longer
    /// partitions.
    pub lease: Duration,
    /// How long a recalled worker may keep running its jobs. Default 10 s, range 0 to 1 h. Recommended: the usual
    /// length of a job.
    pub grace: Duration,
    /// How long a promised worker may take to arrive at the borrower. Default 10 s, range 100 ms to 1 h.
    pub match_timeout: Duration,
    /// How long another master may take to answer. Default 5 s, as the course requires. Range 100 ms to 1 h.
    pub answer: Duration,
}

impl Default for LoanConfig {
    fn default() -> LoanConfig {
        LoanConfig {
            lend: Lend::Everyone,
            keep: 1,
            cap: None,
            cooldown: Duration::from_secs(5),
            lease: Duration::from_secs(30),
            grace: Duration::from_secs(10),
            match_timeout: Duration::from_secs(10),
            answer: Duration::from_secs(5),
        }
    }
}

impl LoanConfig {
    /// Checks that all settings are in range. The error names the first one that is not.
    pub fn check(&self) -> Result<(), ConfigError> {
        let workers =
            |setting, value, least| check_range(setting, value, least..=20_000, &format!("{least} to 20000 workers"));
        let hour = Duration::from_secs(3600);
        let span = |setting, value, least| check_range(setting, value, least..=hour, &format!("{least:?} to 1 h"));
        workers("keep", self.keep, 0)?;
        workers("cap", self.cap.unwrap_or(1), 1)?;
        span("cooldown", self.cooldown, Duration::ZERO)?;
        span("lease", self.lease, Duration::from_secs(1))?;
        span("grace", self.grace, Duration::ZERO)?;
        span("match-timeout", self.match_timeout, Duration::from_millis(100))?;
        span("loan-answer", self.answer, Duration::from_millis(100))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_invalid_setting() {
        let name = |config: LoanConfig| match config.check().unwrap_err() {
            ConfigError::Range { setting, .. } => setting,
        };
        let fine = LoanConfig::default();
        let long = Duration::from_secs(3601);
        assert_eq!(fine.check(), Ok(()));
        assert_eq!(
            LoanConfig { keep: 0, cooldown: Duration::ZERO, grace: Duration::ZERO, ..fine.clone() }.check(),
            Ok(())
        );
        assert_eq!(name(LoanConfig { keep: 20_001, ..fine.clone() }), "keep");
        assert_eq!(name(LoanConfig { cap: Some(0), ..fine.clone() }), "cap");
        assert_eq!(name(LoanConfig { cooldown: long, ..fine.clone() }), "cooldown");
        assert_eq!(name(LoanConfig { lease: Duration::from_millis(999), ..fine.clone() }), "lease");
        assert_eq!(name(LoanConfig { grace: long, ..fine.clone() }), "grace");
        assert_eq!(name(LoanConfig { match_timeout: Duration::ZERO, ..fine.clone() }), "match-timeout");
        assert_eq!(name(LoanConfig { answer: Duration::ZERO, ..fine }), "loan-answer");
    }

    #[test]
    fn policy_names_round_trip() {
        assert!(Lend::ALL.into_iter().all(|lend| Lend::parse(lend.as_str()) == Some(lend)));
        assert_eq!(Lend::parse("Everyone"), None);
    }
}
