//! Master discovery: broadcasts a query, collects answers for three seconds, and elects the master whose name sorts
//! first.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use mutirao_state_machine::rng::Rng;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Host, MasterOffer};

use super::masters::backoff;

/// How long answers are collected.
pub(super) const COLLECT_WINDOW: Duration = Duration::from_secs(3);

/// The query is resent once after this delay, because a single datagram may be lost.
const RESEND_DELAY: Duration = Duration::from_secs(1);

/// The delay after the first discovery without an answer. It doubles each time, up to half a minute.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Maximum number of answers kept. Beyond that, those whose names sort last are dropped, since they cannot win.
const MAX_REPLIES: usize = 256;

/// The next action of a discovery.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum DiscoveryStep {
    /// Broadcast the query. `first` is false for the resend.
    Broadcast { first: bool },
    /// A master was elected. `all` lists the names of all masters that answered.
    Elected { name: String, address: Address, all: Vec<String> },
    /// No master answered. The next discovery starts after `delay`.
    NoAnswer { delay: Duration },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum DiscoveryState {
    /// No discovery is running.
    Idle,
    /// Collecting answers, sorted by name.
    Collecting {
        asked: bool,
        resend_at: Option<Time>,
        until: Time,
        found: BTreeMap<String, DiscoveredMaster>,
    },
    BackingOff {
        until: Time,
    },
}

/// A discovered master's address. `verified` is true if its answer came from that address.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct DiscoveredMaster {
    address: Address,
    verified: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct MasterDiscovery {
    state: DiscoveryState,
    /// How many discoveries in a row had no answer.
    failures: u32,
    /// The last elected master, if it could not be reached. The next election skips it once if others answer.
    skipped: Option<String>,
    /// The address of the native master to which the worker has lost its connection. While set, discoveries repeat
    /// without delay, and elect that master as soon as it answers.
    pub(super) awaited: Option<Address>,
    /// The master to connect to when nobody answers.
    pub(super) fallback: Option<Address>,
}

impl MasterDiscovery {
    pub(super) fn new() -> MasterDiscovery {
        MasterDiscovery { state: DiscoveryState::Idle, failures: 0, skipped: None, awaited: None, fallback: None }
    }

    /// Starts a new discovery and drops earlier answers. Does nothing during the retry delay after an unanswered
    /// discovery, even if the worker has tried the fallback master in the meantime.
    pub(super) fn begin(&mut self, now: Time) {
        if matches!(self.state, DiscoveryState::BackingOff { until } if until > now) {
            return;
        }
        let resend_at = Some(now + RESEND_DELAY);
        let until = now + COLLECT_WINDOW;
        self.state = DiscoveryState::Collecting { asked: false, resend_at, until, found: BTreeMap::new() };
    }

    /// Excludes an unreachable master from the next election. Otherwise a master whose name sorts first but whose TCP
    /// port is dead would win forever.
    pub(super) fn skip_once(&mut self, name: String) {
        self.skipped = Some(name);
    }

    /// Handles a discovery answer. The advertised host is used only if the answer came from it; otherwise the sender's
    /// host is used with the advertised port, so that nobody can direct workers to another host. Answers outside the
    /// collection window are ignored.
    pub(super) fn on_reply(&mut self, offer: MasterOffer, from: SocketAddr) {
        let DiscoveryState::Collecting { found, until, .. } = &mut self.state else { return };
        let sender = from.ip().to_canonical();
        let verified = match offer.address.host {
            Host::Ip(ip) => ip == sender || (ip.is_loopback() && sender.is_loopback()),
            Host::Name(_) => false,
        };
        let address =
            if verified { offer.address } else { Address { host: Host::Ip(sender), port: offer.address.port } };
        if self.awaited.as_ref() == Some(&address) && self.skipped.as_ref() != Some(&offer.name) {
            found.clear();
            *until = Time::ZERO;
        }
        // A host with several addresses answers from each. Prefer the answer that came from the address that it names.
        if found.get(&offer.name).is_none_or(|known| verified && !known.verified) {
            found.insert(offer.name, DiscoveredMaster { address, verified });
        }
        if found.len() > MAX_REPLIES {
            found.pop_last();
        }
    }

    /// When [`MasterDiscovery::tick`] is due.
    pub(super) fn deadline(&self) -> Time {
        match &self.state {
            DiscoveryState::Idle => Time::FAR,
            DiscoveryState::Collecting { asked: false, .. } => Time::ZERO,
            DiscoveryState::Collecting { resend_at, until, .. } => resend_at.unwrap_or(*until).min(*until),
            DiscoveryState::BackingOff { until } => *until,
        }
    }

    /// The next action that is due. Call again until it returns `None`.
    pub(super) fn tick(&mut self, now: Time, rng: &mut Rng) -> Option<DiscoveryStep> {
        if now < self.deadline() {
            return None;
        }
        match &mut self.state {
            DiscoveryState::Idle => None,
            DiscoveryState::Collecting { asked, .. } if !*asked => {
                *asked = true;
                Some(DiscoveryStep::Broadcast { first: true })
            }
            DiscoveryState::Collecting { resend_at, until, .. } if resend_at.is_some() && now < *until => {
                *resend_at = None;
                Some(DiscoveryStep::Broadcast { first: false })
            }
            DiscoveryState::Collecting { found, .. } => {
                let found = std::mem::take(found);
                Some(self.elect(found, now, rng))
            }
            DiscoveryState::BackingOff { .. } => {
                self.begin(now);
                self.tick(now, rng)
            }
        }
    }

    fn elect(&mut self, found: BTreeMap<String, DiscoveredMaster>, now: Time, rng: &mut Rng) -> DiscoveryStep {
        let skipped = self.skipped.take();
        let other = found.iter().find(|(name, _)| Some(*name) != skipped.as_ref());
        let Some((name, master)) = other.or_else(|| found.first_key_value()) else {
            let delay =
                if self.awaited.is_some() { Duration::ZERO } else { backoff(FIRST_RETRY_DELAY, self.failures, rng) };
            self.failures = self.failures.saturating_add(1);
            self.state = DiscoveryState::BackingOff { until: now + delay };
            return DiscoveryStep::NoAnswer { delay };
        };
        self.state = DiscoveryState::Idle;
        self.failures = 0;
        DiscoveryStep::Elected {
            name: name.clone(),
            address: master.address.clone(),
            all: found.keys().cloned().collect(),
        }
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

    fn collecting() -> (MasterDiscovery, Rng) {
        let mut discovery = MasterDiscovery::new();
        let mut rng = Rng::new(1);
        discovery.begin(ms(0));
        assert_eq!(discovery.tick(ms(0), &mut rng), Some(DiscoveryStep::Broadcast { first: true }));
        assert_eq!(discovery.tick(ms(0), &mut rng), None);
        (discovery, rng)
    }

    #[test]
    fn the_query_is_resent_after_one_second_and_the_election_follows_after_three() {
        let (mut discovery, mut rng) = collecting();
        assert_eq!(discovery.deadline(), ms(1000));
        assert_eq!(discovery.tick(ms(1000), &mut rng), Some(DiscoveryStep::Broadcast { first: false }));
        assert_eq!(discovery.deadline(), ms(3000));
        discovery.on_reply(offer("M", "10.0.0.7:9101"), from("10.0.0.7:5000"));
        assert_eq!(discovery.tick(ms(2999), &mut rng), None);
        assert!(matches!(discovery.tick(ms(3000), &mut rng), Some(DiscoveryStep::Elected { .. })));
        assert_eq!(discovery.deadline(), Time::FAR);
    }

    #[test]
    fn a_clock_jump_past_all_deadlines_elects_immediately() {
        let (mut discovery, mut rng) = collecting();
        discovery.on_reply(offer("M", "10.0.0.7:9101"), from("10.0.0.7:5000"));
        assert!(matches!(discovery.tick(ms(60_000), &mut rng), Some(DiscoveryStep::Elected { .. })));
    }

    #[test]
    fn unanswered_discoveries_back_off_from_one_second_to_half_a_minute() {
        let (mut discovery, mut rng) = collecting();
        let mut now = ms(0);
        for nth in 0..8 {
            now = now + COLLECT_WINDOW;
            let step = loop {
                match discovery.tick(now, &mut rng) {
                    Some(DiscoveryStep::Broadcast { .. }) => {}
                    step => break step,
                }
            };
            let Some(DiscoveryStep::NoAnswer { delay }) = step else { panic!("{step:?}") };
            let full = (FIRST_RETRY_DELAY * (1 << nth)).min(Duration::from_secs(30));
            assert!(delay <= full && delay >= full * 9 / 10, "{nth}: {delay:?}");
            now = discovery.deadline();
            assert_eq!(discovery.tick(now, &mut rng), Some(DiscoveryStep::Broadcast { first: true }));
        }
    }

    #[test]
    fn an_answer_cannot_direct_the_worker_to_another_host() {
        let (mut discovery, mut rng) = collecting();
        discovery.on_reply(offer("A", "192.0.2.9:22"), from("10.0.0.7:5000"));
        let Some(DiscoveryStep::Elected { address, .. }) = discovery.tick(ms(9000), &mut rng) else { panic!() };
        assert_eq!(address, "10.0.0.7:22".parse().unwrap());

        let (mut discovery, mut rng) = collecting();
        discovery.on_reply(offer("A", "10.0.0.7:9101"), from("127.0.0.1:5000"));
        discovery.on_reply(offer("A", "10.0.0.7:9101"), from("10.0.0.7:5000"));
        discovery.on_reply(offer("A", "10.0.0.7:9102"), from("10.0.0.7:5000"));
        let Some(DiscoveryStep::Elected { address, .. }) = discovery.tick(ms(9000), &mut rng) else { panic!() };
        assert_eq!(address, "10.0.0.7:9101".parse().unwrap(), "the first answer that came from the host that it names");
    }

    #[test]
    fn an_unreachable_master_is_skipped_once_if_others_answer() {
        for (others, expected) in [(vec!["B"], "B"), (vec![], "A")] {
            let (mut discovery, mut rng) = collecting();
            discovery.skip_once("A".to_owned());
            for name in others.into_iter().chain(["A"]) {
                discovery.on_reply(offer(name, "10.0.0.7:9101"), from("10.0.0.7:5000"));
            }
            let Some(DiscoveryStep::Elected { name, .. }) = discovery.tick(ms(9000), &mut rng) else { panic!() };
            assert_eq!(name, expected);
        }
    }

    proptest! {
        #[test]
        fn the_smallest_name_by_bytes_is_elected_whatever_the_order(names in prop::collection::vec("[A-Z_0-9é]{1,12}", 1..400)) {
            let (mut discovery, mut rng) = collecting();
            for name in &names {
                discovery.on_reply(offer(name, "10.0.0.7:9101"), from("10.0.0.7:5000"));
            }
            let Some(DiscoveryStep::Elected { name, all, .. }) = discovery.tick(ms(9000), &mut rng) else { panic!() };
            let smallest = names.iter().min_by(|a, b| a.as_bytes().cmp(b.as_bytes())).unwrap();
            prop_assert_eq!(&name, smallest);
            prop_assert!(all.len() <= MAX_REPLIES);
        }
    }
}
