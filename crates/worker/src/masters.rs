//! The order in which masters are tried: the configured ones, then the failover list of the last native master.

use std::time::Duration;

use mutirao_state_machine::rng::Rng;
use mutirao_wire::Address;
use mutirao_wire::time::Backoff;

/// The delay after the first round in which no master could be reached. It doubles with each further round.
pub(super) const FIRST_ROUND_DELAY: Duration = Duration::from_millis(500);

/// The maximum backoff between connection attempts. The worker uses a lower limit unless its last master was
/// third-party.
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// Maximum number of addresses kept from a failover list. A valid list never has more.
const MAX_FAILOVER: usize = 16;

/// The backoff after `failures` + 1 consecutive failures. It starts at `first` and doubles up to 30 s. Jitter shortens
/// it by up to 10%, so that a master's workers do not all reconnect at once.
pub(super) fn backoff(first: Duration, failures: u32, rng: &mut Rng) -> Duration {
    rng.jittered(Backoff::new(first, MAX_BACKOFF).delay(failures))
}

/// The next step in a round through the list of masters.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum NextMaster {
    Connect(Address),
    /// All masters have been tried. Wait this long, then start again.
    Pause(Duration),
}

/// The non-empty list of masters to try.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct MasterList {
    configured: Vec<Address>,
    failover: Vec<Address>,
    /// The index of the next master in the configured list followed by the failover list.
    next: usize,
    /// How many rounds in a row have failed.
    pub(super) failed_rounds: u32,
}

impl MasterList {
    /// Creates the list from the configured masters, dropping duplicates. `all` must not be empty.
    pub(super) fn new(all: &[Address]) -> MasterList {
        let mut masters = MasterList { configured: Vec::new(), failover: Vec::new(), next: 0, failed_rounds: 0 };
        all.iter().for_each(|address| masters.add(address));
        masters
    }

    /// Adds a configured master, unless it is already listed.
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

    /// Returns the next master to try. After the last one, returns a backoff delay and starts a new round.
    pub(super) fn next(&mut self, rng: &mut Rng) -> NextMaster {
        let Some(address) = self.configured.iter().chain(&self.failover).nth(self.next) else {
            self.next = 0;
            let delay = backoff(FIRST_ROUND_DELAY, self.failed_rounds, rng);
            self.failed_rounds = self.failed_rounds.saturating_add(1);
            return NextMaster::Pause(delay);
        };
        self.next += 1;
        NextMaster::Connect(address.clone())
    }

    /// Records that the master at `address` has accepted this worker. `failover` is its failover list, if it is native.
    /// If this master is lost, the search resumes with the next one.
    pub(super) fn on_joined(&mut self, address: &Address, failover: Option<&[Address]>) {
        self.failed_rounds = 0;
        if let Some(list) = failover {
            self.failover.clear();
            for address in list.iter().take(MAX_FAILOVER) {
                if !self.configured.contains(address) && !self.failover.contains(address) && !address.is_wildcard() {
                    self.failover.push(address.clone());
                }
            }
        }
        // A master's failover list omits that master, which may not be configured either if the worker was only lent to
        // it. Add its address, so that the worker still knows it after being sent home.
        if !self.configured.contains(address) && !self.failover.contains(address) {
            self.failover.truncate(MAX_FAILOVER - 1);
            self.failover.insert(0, address.clone());
        }
        let index = self.configured.iter().chain(&self.failover).position(|one| one == address);
        self.next = index.map_or(self.configured.len(), |index| index + 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(port: u16) -> Address {
        format!("10.0.0.1:{port}").parse().unwrap()
    }

    fn round_ports(masters: &mut MasterList, rng: &mut Rng) -> Vec<u16> {
        std::iter::from_fn(|| match masters.next(rng) {
            NextMaster::Connect(address) => Some(address.port),
            NextMaster::Pause(_) => None,
        })
        .collect()
    }

    #[test]
    fn a_round_is_the_configured_ones_in_order_and_then_the_failover_list() {
        let mut masters = MasterList::new(&[at(2), at(1), at(2)]);
        let mut rng = Rng::new(1);
        assert_eq!(round_ports(&mut masters, &mut rng), [2, 1]);
        masters.on_joined(&at(2), Some(&[at(1), at(7), at(8), at(7), "0.0.0.0:9".parse().unwrap()]));
        assert_eq!(round_ports(&mut masters, &mut rng), [1, 7, 8], "continues after the lost master, each master once");
        assert_eq!(round_ports(&mut masters, &mut rng), [2, 1, 7, 8], "then from the first");
        masters.on_joined(&at(7), Some(&[at(9)]));
        assert_eq!(
            round_ports(&mut masters, &mut rng),
            [9],
            "the last master is in no list, so continue with the failover list"
        );
    }

    #[test]
    fn backoff_doubles_from_half_a_second_to_half_a_minute_and_resets_on_success() {
        let mut masters = MasterList::new(&[at(1)]);
        let mut rng = Rng::new(1);
        let mut pauses = Vec::new();
        while pauses.len() < 10 {
            if let NextMaster::Pause(delay) = masters.next(&mut rng) {
                pauses.push(delay);
            }
        }
        for (nth, delay) in pauses.iter().enumerate() {
            let full = (FIRST_ROUND_DELAY * (1 << nth)).min(MAX_BACKOFF);
            assert!(*delay <= full && *delay >= full * 9 / 10, "{nth}: {delay:?}");
        }
        masters.on_joined(&at(1), None);
        assert!(matches!(masters.next(&mut rng), NextMaster::Pause(delay) if delay <= FIRST_ROUND_DELAY));
    }
}
