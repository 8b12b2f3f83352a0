//! Discovery and election of a master: asks all masters, collects answers for three seconds, and elects the smallest
//! name.

use std::net::SocketAddr;
use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::rng::Rng;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Host, MasterOffer};

use super::masters::backoff;

/// How long answers are collected.
pub(super) const COLLECT: Duration = Duration::from_secs(3);

/// The question is repeated once after this time, because a single datagram may be lost.
const REPEAT: Duration = Duration::from_secs(1);

/// Pause after the first discovery without an answer. It doubles each time, up to half a minute.
const NOBODY_FIRST: Duration = Duration::from_secs(1);

/// Maximum number of answers that are kept. If there are more, those with the smallest names are kept, because the
/// smallest wins.
const MAX_REPLIES: usize = 256;

/// The next action of a discovery.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Step {
    /// Ask all masters. `first`: this begins a discovery.
    Ask { first: bool },
    /// This master was elected. `all`: the names of all that answered.
    Elected { name: String, address: Address, all: Vec<String> },
    /// Nobody answered. The next discovery begins after this pause.
    Nobody { pause: Duration },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum State {
    /// No discovery is running.
    Idle,
    /// Answers are collected, sorted by name.
    Collecting {
        asked: bool,
        repeat: Option<Time>,
        until: Time,
        found: SortedMap<String, Found>,
    },
    Pausing {
        until: Time,
    },
}

/// The address of a master. `sure`: its answer came from that address.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Found {
    address: Address,
    sure: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Discovery {
    state: State,
    /// How many discoveries in a row had no answer.
    failures: u32,
    /// The last elected master, if it could not be reached. The next election skips it once if others answer.
    shunned: Option<String>,
    /// The native master that the worker has lost. It is asked for without pauses, and elected as soon as it answers.
    pub(super) awaited: Option<Address>,
    /// The master that is called when nobody answers.
    pub(super) fallback: Option<Address>,
}

impl Discovery {
    pub(super) fn new() -> Discovery {
        Discovery { state: State::Idle, failures: 0, shunned: None, awaited: None, fallback: None }
    }

    /// Begins a new discovery and drops earlier answers. A pause, in which the fallback may have been called, ends
    /// first.
    pub(super) fn begin(&mut self, now: Time) {
        if matches!(self.state, State::Pausing { until } if until > now) {
            return;
        }
        let repeat = Some(now + REPEAT);
        let until = now + COLLECT;
        self.state = State::Collecting { asked: false, repeat, until, found: SortedMap::new() };
    }

    /// Skips a master in the next election, because it could not be reached. Otherwise a master with a small name and a
    /// dead TCP port would be elected forever.
    pub(super) fn shun(&mut self, name: String) {
        self.shunned = Some(name);
    }

    /// Handles an answer. The named host is used only if the answer came from it. Otherwise the sender's host is used,
    /// with the named port, so that nobody can direct workers to another host. Answers outside of a collection are
    /// ignored.
    pub(super) fn reply(&mut self, offer: MasterOffer, from: SocketAddr) {
        let State::Collecting { found, until, .. } = &mut self.state else { return };
        let sender = from.ip().to_canonical();
        let sure = match offer.address.host {
            Host::Ip(ip) => ip == sender || (ip.is_loopback() && sender.is_loopback()),
            Host::Name(_) => false,
        };
        let address = if sure { offer.address } else { Address { host: Host::Ip(sender), port: offer.address.port } };
        if self.awaited.as_ref() == Some(&address) && self.shunned.as_ref() != Some(&offer.name) {
            found.clear();
            *until = Time::ZERO;
        }
        // A host with several addresses answers from each. Prefer the answer that came from the address that it names.
        if found.get(&offer.name).is_none_or(|known| sure && !known.sure) {
            found.insert(offer.name, Found { address, sure });
        }
        if found.len() > MAX_REPLIES {
            found.pop_last();
        }
    }

    /// When [`Discovery::tick`] is due.
    pub(super) fn deadline(&self) -> Time {
        match &self.state {
            State::Idle => Time::FAR,
            State::Collecting { asked: false, .. } => Time::ZERO,
            State::Collecting { repeat, until, .. } => repeat.unwrap_or(*until).min(*until),
            State::Pausing { until } => *until,
        }
    }

    /// The next action that is due. Call again until it returns `None`.
    pub(super) fn tick(&mut self, now: Time, rng: &mut Rng) -> Option<Step> {
        if now < self.deadline() {
            return None;
        }
        match &mut self.state {
            State::Idle => None,
            State::Collecting { asked, .. } if !*asked => {
                *asked = true;
                Some(Step::Ask { first: true })
            }
            State::Collecting { repeat, until, .. } if repeat.is_some() && now < *until => {
                *repeat = None;
                Some(Step::Ask { first: false })
            }
            State::Collecting { found, .. } => {
                let found = std::mem::take(found);
                Some(self.elect(found, now, rng))
            }
            State::Pausing { .. } => {
                self.begin(now);
                self.tick(now, rng)
            }
        }
    }

    fn elect(&mut self, found: SortedMap<String, Found>, now: Time, rng: &mut Rng) -> Step {
        let shunned = self.shunned.take();
        let other = found.iter().find(|(name, _)| Some(*name) != shunned.as_ref());
        let Some((name, place)) = other.or_else(|| found.first_key_value()) else {
            let pause = if self.awaited.is_some() { Duration::ZERO } else { backoff(NOBODY_FIRST, self.failures, rng) };
            self.failures = self.failures.saturating_add(1);
            self.state = State::Pausing { until: now + pause };
            return Step::Nobody { pause };
        };
        self.state = State::Idle;
        self.failures = 0;
        Step::Elected { name: name.clone(), address: place.address.clone(), all: found.keys().cloned().collect() }
    }
}

#[cfg(test)]
mod tests {
    use mutirao_state_machine::rng::Rng;
    use proptest::prelude::*;

    use super::*;

    fn ms(n: u64) -> Time {
        Time::ZERO + Duration::from_millis(n)
    }

    fn offer(name: &str, address: &str) -> MasterOffer {
        MasterOffer { name: name.to_owned(), address: address.parse().unwrap() }
    }

    fn from(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    fn collecting() -> (Discovery, Rng) {
        let mut discovery = Discovery::new();
        let mut rng = Rng::new(1);
        discovery.begin(ms(0));
        assert_eq!(discovery.tick(ms(0), &mut rng), Some(Step::Ask { first: true }));
        assert_eq!(discovery.tick(ms(0), &mut rng), None);
        (discovery, rng)
    }

    #[test]
    fn the_question_is_repeated_once_after_a_second_and_the_election_is_after_three() {
        let (mut discovery, mut rng) = collecting();
        assert_eq!(discovery.deadline(), ms(1000));
        assert_eq!(discovery.tick(ms(1000), &mut rng), Some(Step::Ask { first: false }));
        assert_eq!(discovery.deadline(), ms(3000));
        discovery.reply(offer("M", "10.0.0.7:9101"), from("10.0.0.7:5000"));
        assert_eq!(discovery.tick(ms(2999), &mut rng), None);
        assert!(matches!(discovery.tick(ms(3000), &mut rng), Some(Step::Elected { .. })));
        assert_eq!(discovery.deadline(), Time::FAR);
    }

    #[test]
    fn a_clock_that_jumped_over_everything_elects_at_once() {
        let (mut discovery, mut rng) = collecting();
        discovery.reply(offer("M", "10.0.0.7:9101"), from("10.0.0.7:5000"));
        assert!(matches!(discovery.tick(ms(60_000), &mut rng), Some(Step::Elected { .. })));
    }

    #[test]
    fn nobody_means_a_pause_that_doubles_from_one_second_to_half_a_minute() {
        let (mut discovery, mut rng) = collecting();
        let mut now = ms(0);
        for nth in 0..8 {
            now = now + COLLECT;
            let step = loop {
                match discovery.tick(now, &mut rng) {
                    Some(Step::Ask { .. }) => {}
                    step => break step,
                }
            };
            let Some(Step::Nobody { pause }) = step else { panic!("{step:?}") };
            let full = (NOBODY_FIRST * (1 << nth)).min(Duration::from_secs(30));
            assert!(pause <= full && pause >= full * 9 / 10, "{nth}: {pause:?}");
            now = discovery.deadline();
            assert_eq!(discovery.tick(now, &mut rng), Some(Step::Ask { first: true }));
        }
    }

    #[test]
    fn nobody_is_called_on_hearsay() {
        let (mut discovery, mut rng) = collecting();
        discovery.reply(offer("A", "192.0.2.9:22"), from("10.0.0.7:5000"));
        let Some(Step::Elected { address, .. }) = discovery.tick(ms(9000), &mut rng) else { panic!() };
        assert_eq!(address, "10.0.0.7:22".parse().unwrap());

        let (mut discovery, mut rng) = collecting();
        discovery.reply(offer("A", "10.0.0.7:9101"), from("127.0.0.1:5000"));
        discovery.reply(offer("A", "10.0.0.7:9101"), from("10.0.0.7:5000"));
        discovery.reply(offer("A", "10.0.0.7:9102"), from("10.0.0.7:5000"));
        let Some(Step::Elected { address, .. }) = discovery.tick(ms(9000), &mut rng) else { panic!() };
        assert_eq!(address, "10.0.0.7:9101".parse().unwrap(), "the first answer that came from the host that it names");
    }

    #[test]
    fn one_that_could_not_be_had_is_passed_over_once_where_others_answer() {
        for (others, expected) in [(vec!["B"], "B"), (vec![], "A")] {
            let (mut discovery, mut rng) = collecting();
            discovery.shun("A".to_owned());
            for name in others.into_iter().chain(["A"]) {
                discovery.reply(offer(name, "10.0.0.7:9101"), from("10.0.0.7:5000"));
            }
            let Some(Step::Elected { name, .. }) = discovery.tick(ms(9000), &mut rng) else { panic!() };
            assert_eq!(name, expected);
        }
    }

    proptest! {
        #[test]
        fn the_smallest_name_by_bytes_is_elected_whatever_the_order(names in prop::collection::vec("[A-Z_0-9é]{1,12}", 1..400)) {
            let (mut discovery, mut rng) = collecting();
            for name in &names {
                discovery.reply(offer(name, "10.0.0.7:9101"), from("10.0.0.7:5000"));
            }
            let Some(Step::Elected { name, all, .. }) = discovery.tick(ms(9000), &mut rng) else { panic!() };
            let smallest = names.iter().min_by(|a, b| a.as_bytes().cmp(b.as_bytes())).unwrap();
            prop_assert_eq!(&name, smallest);
            prop_assert!(all.len() <= MAX_REPLIES);
        }
    }
}
