//! Schedules and sends a master's greetings to the other circle members. The supervisor drives it.
//!
//! A master greets all members when it starts or changes address, and greets a member immediately when that member's
//! state changes. Otherwise it greets one member per circle in each period. Each greeting runs on its own thread, so an
//! offline member does not delay the others.
//!
//! A *greeting* is the request by which two labs of a circle pair up as neighbours and compare member lists.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, unbounded};
use mutirao_os::FileStamp;
use mutirao_wire::time::Backoff;

use super::exchange::{self, GreetingExchange};
use super::lab_state::LabState;
use super::overview::PairState;
use super::stored::Circles;
use crate::LabResult;
use crate::home::{LabFile, LabHome, POLL_INTERVAL};
use crate::renewal::RENEW_INTERVAL;
use crate::roster::LabRoster;

/// The backoff between greetings to a member that is not paired yet.
const UNPAIRED_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(60));

/// The backoff for a neighbour that does not answer. It sends its own greeting when it returns.
const ABSENT_BACKOFF: Backoff = Backoff::new(RENEW_INTERVAL, Duration::from_secs(300));

/// The maximum delay between greetings to the founder. After a restore, the founder may know none of the current
/// members, and so cannot greet them.
const MAX_FOUNDER_DELAY: Duration = Duration::from_secs(15);

/// With at least this many members, greetings are less frequent, because each one makes both sides read their member
/// lists.
const LARGE_CIRCLE_SIZE: usize = 20;
const LARGE_CIRCLE_INTERVAL: Duration = Duration::from_secs(15);

/// A circle id and the fingerprint of one of its members.
type CircleMemberKey = (String, String);

/// The state whose change triggers an immediate greeting to a member.
#[derive(Clone, Default, PartialEq)]
struct GreetingTriggers {
    /// The addresses of this lab and of the member.
    addresses: [Vec<String>; 2],
    generations: [u64; 2],
    /// When the member joined. If this changes, the member has left and rejoined, so the tokens that it issued earlier
    /// are revoked and new ones are needed.
    joined: u64,
    common_circles: usize,
    is_founder: bool,
    is_refused: bool,
    is_mutually_unreachable: bool,
}

#[derive(Clone, Default)]
struct GreetingTarget {
    triggers: GreetingTriggers,
    needs_pairing: bool,
    has_changed: bool,
    is_in_flight: bool,
    is_absent: bool,
    /// The retry count for the backoff: consecutive greetings that got no answer or left the two labs unpaired.
    tries: u32,
    /// When the last greeting finished.
    last_greeted: Duration,
}

/// Tracks when to greet each member. Times are relative to the start of the supervisor.
#[derive(Default)]
struct GreetingSchedule {
    peers: BTreeMap<CircleMemberKey, GreetingTarget>,
    /// When each circle's next periodic greeting is due.
    next_due: BTreeMap<String, Duration>,
}

impl GreetingSchedule {
    /// Replaces the set of members. The flag says whether a member still needs pairing.
    fn set_members(&mut self, wanted: BTreeMap<CircleMemberKey, (GreetingTriggers, bool)>) {
        let is_start = self.peers.is_empty();
        self.peers.retain(|key, _| wanted.contains_key(key));
        for (key, (triggers, needs_pairing)) in wanted {
            let new =
                || GreetingTarget { triggers: triggers.clone(), has_changed: is_start, ..GreetingTarget::default() };
            let peer = self.peers.entry(key).or_insert_with(new);
            if peer.triggers != triggers || needs_pairing && !peer.needs_pairing {
                peer.has_changed = true;
                peer.tries = 0;
            }
            peer.triggers = triggers;
            peer.needs_pairing = needs_pairing;
        }
    }

    /// Returns the members to greet now, and marks them as in flight until [`GreetingSchedule::on_finished`].
    fn take_due(&mut self, now: Duration) -> Vec<CircleMemberKey> {
        let mut due = Vec::new();
        let mut regular: BTreeMap<&String, (bool, Duration, &CircleMemberKey)> = BTreeMap::new();
        for (key, peer) in self.peers.iter().filter(|(_, peer)| !peer.is_in_flight) {
            let delay = if peer.needs_pairing { UNPAIRED_BACKOFF } else { ABSENT_BACKOFF }.delay(peer.tries);
            let delay = if peer.triggers.is_founder { delay.min(MAX_FOUNDER_DELAY) } else { delay };
            if peer.has_changed || (peer.needs_pairing || peer.is_absent) && now >= peer.last_greeted + delay {
                due.push(key.clone());
            } else if self.next_due.get(&key.0).is_none_or(|due_at| now >= *due_at)
                && now >= peer.last_greeted + RENEW_INTERVAL / 2
            {
                let rank = (peer.is_absent, peer.last_greeted, key);
                let best = regular.entry(&key.0).or_insert(rank);
                *best = rank.min(*best);
            }
        }
        for (id, (_, _, key)) in regular {
            self.next_due.insert(
                id.clone(),
                now + if self.peers.len() < LARGE_CIRCLE_SIZE { RENEW_INTERVAL } else { LARGE_CIRCLE_INTERVAL },
            );
            due.push(key.clone());
        }
        for (_, peer) in self.peers.iter_mut().filter(|(key, _)| due.contains(key)) {
            peer.is_in_flight = true;
            peer.has_changed = false;
        }
        due
    }

    fn on_finished(&mut self, key: &CircleMemberKey, has_answered: bool, now: Duration) {
        let Some(peer) = self.peers.get_mut(key) else { return };
        let went_offline = !has_answered && !peer.is_absent;
        peer.tries = if has_answered && !peer.needs_pairing { 0 } else { peer.tries.saturating_add(1) };
        peer.is_absent = !has_answered;
        peer.is_in_flight = false;
        peer.last_greeted = now;
        if went_offline {
            // If one member is offline, a whole room of machines may be off. Greet several others at once to find a
            // live one quickly, so that this master still learns promptly if a member was removed.
            let stale = self.peers.iter_mut().filter(|(other, peer)| {
                other.0 == key.0
                    && !(peer.is_absent || peer.is_in_flight || peer.has_changed)
                    && now > peer.last_greeted + RENEW_INTERVAL
            });
            stale.take(4).for_each(|(_, peer)| peer.has_changed = true);
        }
    }
}

/// The labs to greet. After leaving a circle, a lab keeps notifying the founder until the member list reflects it.
fn members_to_greet(home: &LabHome, lab: &LabState) -> BTreeMap<CircleMemberKey, (GreetingTriggers, bool)> {
    let mut wanted = BTreeMap::new();
    let own_addresses = lab.addresses();
    for (id, circle) in &lab.circles.known {
        let list = &circle.signed.list;
        let is_leaving = list.member(&lab.fingerprint).is_some() && !circle.has_member(&lab.fingerprint);
        for other in lab
            .other_members(id)
            .into_iter()
            .filter(|other| lab.is_member_of(id) || is_leaving && **other == list.founder)
        {
            let state = lab.pair_state(other);
            let triggers = GreetingTriggers {
                addresses: [own_addresses.clone(), lab.addresses_of(id, other)],
                generations: [
                    lab.roster.generation.0,
                    lab.circles.reachability.get(other).map_or(0, |reachability| reachability.generation),
                ],
                common_circles: lab.circles.known.keys().filter(|id| lab.shares_circle(id, other)).count(),
                joined: list.labs[other].joined,
                is_founder: *other == list.founder,
                is_refused: state == PairState::RefusedLocally,
                is_mutually_unreachable: state == PairState::MutuallyUnreachable,
            };
            // If another master of this lab made the pairing, this master still needs its own token.
            let lacks_token =
                lab.roster.outbound_name(other).is_some() && !home.neighbour_dir(other).path("token").exists();
            let needs_pairing = lacks_token || matches!(state, PairState::Unreached | PairState::MutuallyUnreachable);
            wanted.insert((id.clone(), other.clone()), (triggers, needs_pairing));
        }
    }
    wanted
}

/// Keeps the pairings and member lists of a machine's circles up to date.
pub struct CircleGreeter {
    home: LabHome,
    lab: Arc<LabState>,
    /// The file metadata, used to detect changes, of the circles file and the roster when `lab` was read from them.
    stamps: [Option<FileStamp>; 2],
    schedule: GreetingSchedule,
    started: Instant,
    results: (Sender<GreetingExchange>, Receiver<GreetingExchange>),
}

impl CircleGreeter {
    pub fn new(home: LabHome) -> CircleGreeter {
        CircleGreeter {
            home,
            lab: Arc::default(),
            stamps: [None; 2],
            schedule: GreetingSchedule::default(),
            started: Instant::now(),
            results: unbounded(),
        }
    }

    /// Waits for up to a second, then sends the greetings that are due. Call it in a loop. It fails only on file or
    /// thread errors.
    pub fn step(&mut self) -> LabResult<()> {
        // Wait until the master is listening, because a greeted member may connect back immediately.
        let is_early = self.schedule.peers.is_empty() && !self.is_listening();
        let timeout =
            if is_early && self.home.path(Circles::FILE).exists() { POLL_INTERVAL / 2 } else { POLL_INTERVAL * 5 };
        if let Ok(first) = self.results.1.recv_timeout(timeout) {
            self.store(first)?;
        }
        if is_early && !self.is_listening() {
            return Ok(());
        }
        self.reload_if_changed()?;
        let mut outcome = Ok(());
        for key in self.schedule.take_due(self.started.elapsed()) {
            let profile = exchange::profile_for(&self.home, &self.lab, &key.0, &key.1);
            let id = key.0.clone();
            let lab = Arc::clone(&self.lab);
            let results = self.results.0.clone();
            if let Err(error) =
                thread::Builder::new().spawn(move || results.send(exchange::greet(&lab, &id, profile)).is_ok())
            {
                self.schedule.on_finished(&key, false, self.started.elapsed());
                outcome = Err(error.into());
            }
        }
        outcome
    }

    fn is_listening(&self) -> bool {
        self.home.path("master.ready").exists() && self.home.is_running("master")
    }

    fn store(&mut self, first: GreetingExchange) -> LabResult<()> {
        // Wait briefly, so that answers that arrive close together are stored in one write.
        thread::sleep(POLL_INTERVAL / 2);
        let exchanges = Vec::from_iter([first].into_iter().chain(self.results.1.try_iter()));
        let uptime = self.started.elapsed();
        for exchange in &exchanges {
            let key = (exchange.id.clone(), exchange.profile.fingerprint.clone());
            self.schedule.on_finished(&key, exchange.answer.is_ok(), uptime);
            if exchange.answer.is_ok() && self.schedule.peers.get(&key).is_some_and(|peer| peer.needs_pairing) {
                // Force a reload, because receiving only a token changes neither of the watched files.
                self.stamps = [None; 2];
            }
        }
        exchange::store(&self.home, &exchanges, super::now().saturating_sub(uptime.as_millis() as u64))
    }

    fn reload_if_changed(&mut self) -> LabResult<()> {
        let stamps = [Circles::FILE, LabRoster::FILE].map(|name| FileStamp::at(self.home.path(name)).ok());
        if stamps[0].is_some() && stamps != self.stamps {
            // `update` also repairs the state: it removes pairings left over from a crash between writing the circles
            // file and the roster.
            self.lab = Arc::new(LabState::update(&self.home, |lab| Ok(lab.clone()))?);
            self.schedule.set_members(members_to_greet(&self.home, &self.lab));
            self.stamps = stamps;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(count: usize) -> BTreeMap<CircleMemberKey, (GreetingTriggers, bool)> {
        (0..count)
            .map(|number| (("circle".to_owned(), format!("{number:02}")), (GreetingTriggers::default(), false)))
            .collect()
    }

    /// Simulates the schedule with the first `off` members offline. Returns the numbers of answered and unanswered
    /// greetings.
    fn run(schedule: &mut GreetingSchedule, seconds: std::ops::Range<u64>, off: usize) -> [usize; 2] {
        let mut counts = [0; 2];
        for now in seconds.map(Duration::from_secs) {
            for key in schedule.take_due(now) {
                let is_off = key.1.parse::<usize>().unwrap() < off;
                counts[usize::from(is_off)] += 1;
                schedule.on_finished(&key, !is_off, now);
            }
        }
        counts
    }

    #[test]
    fn everybody_is_greeted_at_the_start_and_then_one_member_in_each_period() {
        let mut schedule = GreetingSchedule::default();
        schedule.set_members(members(49));
        assert_eq!(run(&mut schedule, 0..1, 0), [49, 0]);
        assert_eq!(run(&mut schedule, 1..736, 0), [49, 0]);
        assert!(schedule.peers.values().all(|peer| !peer.last_greeted.is_zero()));
    }

    #[test]
    fn offline_members_are_skipped_quickly_and_rarely_retried() {
        let mut schedule = GreetingSchedule::default();
        schedule.set_members(members(49));
        run(&mut schedule, 0..1, 0);
        assert!(run(&mut schedule, 10..14, 20)[0] > 0);
        run(&mut schedule, 14..1000, 20);
        assert_eq!(run(&mut schedule, 1000..1300, 20), [20, 20]);
    }

    #[test]
    fn a_change_during_a_greeting_triggers_another_greeting() {
        let mut schedule = GreetingSchedule::default();
        let mut members = members(1);
        schedule.set_members(members.clone());
        let first = schedule.take_due(Duration::ZERO);
        members.values_mut().for_each(|(triggers, _)| triggers.generations[1] += 1);
        schedule.set_members(members);
        assert_eq!(schedule.take_due(Duration::ZERO), []);
        schedule.on_finished(&first[0], true, Duration::ZERO);
        assert_eq!(schedule.take_due(Duration::ZERO), first);
    }
}
