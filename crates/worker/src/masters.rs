//! The order in which masters are tried: the configured ones, then the failover list of the last native master.

use std::time::Duration;

use mutirao_state_machine::rng::Rng;
use mutirao_wire::Address;
use mutirao_wire::time::Backoff;

/// Pause after the first round in which no master could be reached. It doubles with each further round.
pub(super) const ROUND_FIRST: Duration = Duration::from_millis(500);

/// The longest pause between attempts. The worker shortens it unless its last master was foreign.
const BACKOFF_MOST: Duration = Duration::from_secs(30);

/// Maximum number of addresses that are kept from a failover list, which is the most that a list may have.
const MAX_FAILOVER: usize = 16;

/// The pause after `failures` + 1 failures in a row: `first`, doubled each time, up to half a minute. It is shortened
/// at random by up to a tenth, so that the workers of a farm do not all return at once.
pub(super) fn backoff(first: Duration, failures: u32, rng: &mut Rng) -> Duration {
    rng.shortened(Backoff::new(first, BACKOFF_MOST).pause(failures))
}

/// What to do next.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Next {
    Call(Address),
    /// All masters were tried. Pause, then start again.
    Pause(Duration),
}

/// The masters that may be tried: at least one.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Masters {
    configured: Vec<Address>,
    failover: Vec<Address>,
    /// The index of the next master in the configured list followed by the failover list.
    next: usize,
    /// How many rounds in a row have failed.
    pub(super) rounds: u32,
}

impl Masters {
    /// Takes the configured masters, at least one. Duplicates are dropped.
    pub(super) fn new(all: &[Address]) -> Masters {
        let mut masters = Masters { configured: Vec::new(), failover: Vec::new(), next: 0, rounds: 0 };
        all.iter().for_each(|address| masters.add(address));
        masters
    }

    /// Adds a configured master, unless it is one already.
    pub(super) fn add(&mut self, address: &Address) {
        if !self.configured.contains(address) {
            self.failover.retain(|known| known != address);
            self.configured.push(address.clone());
        }
    }

    /// Whether there is only one master to try.
    pub(super) fn is_single(&self) -> bool {
        self.configured.len() + self.failover.len() == 1
    }

    /// Whether this master is the next one of this round.
    pub(super) fn is_next(&self, address: &Address) -> bool {
        self.configured.iter().chain(&self.failover).nth(self.next) == Some(address)
    }

    /// The next master of this round. After the last one there is a pause, and then the first again.
    pub(super) fn next(&mut self, rng: &mut Rng) -> Next {
        let Some(address) = self.configured.iter().chain(&self.failover).nth(self.next) else {
            self.next = 0;
            let pause = backoff(ROUND_FIRST, self.rounds, rng);
            self.rounds = self.rounds.saturating_add(1);
            return Next::Pause(pause);
        };
        self.next += 1;
        Next::Call(address.clone())
    }

    /// The master at `address` has taken this worker. `failover`: its list, if it is native. When this master is gone,
    /// the round continues after it.
    pub(super) fn joined(&mut self, address: &Address, failover: Option<&[Address]>) {
        self.rounds = 0;
        if let Some(list) = failover {
            self.failover.clear();
            for address in list.iter().take(MAX_FAILOVER) {
                if !self.configured.contains(address) && !self.failover.contains(address) && !address.is_wildcard() {
                    self.failover.push(address.clone());
                }
            }
        }
        // The list does not contain this master itself, which may be known only from a loan. Without this entry it
        // would be forgotten when it sends the worker home.
        if !self.configured.contains(address) && !self.failover.contains(address) {
            self.failover.truncate(MAX_FAILOVER - 1);
            self.failover.insert(0, address.clone());
        }
        let place = self.configured.iter().chain(&self.failover).position(|one| one == address);
        self.next = place.map_or(self.configured.len(), |place| place + 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(port: u16) -> Address {
        format!("10.0.0.1:{port}").parse().unwrap()
    }

    fn calls(masters: &mut Masters, rng: &mut Rng) -> Vec<u16> {
        std::iter::from_fn(|| match masters.next(rng) {
            Next::Call(address) => Some(address.port),
            Next::Pause(_) => None,
        })
        .collect()
    }

    #[test]
    fn a_round_is_the_configured_ones_in_order_and_then_the_failover_list() {
        let mut masters = Masters::new(&[at(2), at(1), at(2)]);
        let mut rng = Rng::new(1);
        assert_eq!(calls(&mut masters, &mut rng), [2, 1]);
        masters.joined(&at(2), Some(&[at(1), at(7), at(8), at(7), "0.0.0.0:9".parse().unwrap()]));
        assert_eq!(calls(&mut masters, &mut rng), [1, 7, 8], "continues after the lost master, each master once");
        assert_eq!(calls(&mut masters, &mut rng), [2, 1, 7, 8], "then from the first");
        masters.joined(&at(7), Some(&[at(9)]));
        assert_eq!(
            calls(&mut masters, &mut rng),
            [9],
            "the last master is in no list, so continue with the failover list"
        );
    }

    #[test]
    fn pauses_double_from_half_a_second_to_half_a_minute_and_start_anew_after_a_success() {
        let mut masters = Masters::new(&[at(1)]);
        let mut rng = Rng::new(1);
        let mut pauses = Vec::new();
        while pauses.len() < 10 {
            if let Next::Pause(pause) = masters.next(&mut rng) {
                pauses.push(pause);
            }
        }
        for (nth, pause) in pauses.iter().enumerate() {
            let full = (ROUND_FIRST * (1 << nth)).min(BACKOFF_MOST);
            assert!(*pause <= full && *pause >= full * 9 / 10, "{nth}: {pause:?}");
        }
        masters.joined(&at(1), None);
        assert!(matches!(masters.next(&mut rng), Next::Pause(pause) if pause <= ROUND_FIRST));
    }
}
