//! Decides when a master greets which member, and does that for the supervisor.
//!
//! It greets everybody when it starts or moves, and a member at once when there is news about that one. Otherwise it
//! greets one member of each circle in each period. Each greeting has a thread, so an absent member delays no other.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, unbounded};
use mutirao_os::Stamp;
use mutirao_sorted::SortedMap;
use mutirao_wire::time::Backoff;

use super::lab::Lab;
use super::overview::PairState;
use super::stored::Circles;
use super::visit::{self, Visit};
use crate::Outcome;
use crate::home::{Home, POLL, Stored};
use crate::renewal::RENEW_EVERY;
use crate::roster::Roster;

/// The pauses between greetings to a member with which there is no pair yet.
const UNPAIRED: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(60));

/// The same for a neighbour that does not answer. It greets by itself when it returns.
const ABSENT: Backoff = Backoff::new(RENEW_EVERY, Duration::from_secs(300));

/// The longest pause for the founder. After a restore it may know none of the present members, and so cannot greet.
const FOUNDER_PAUSE: Duration = Duration::from_secs(15);

/// From this many members on, the period is longer. Each greeting makes both sides read their lists.
const MANY: usize = 20;
const PERIOD_FOR_MANY: Duration = Duration::from_secs(15);

/// The id of a circle, and a lab in it.
type Key = (String, String);

/// A change of any of these is a reason to greet a member at once.
#[derive(Clone, Default, PartialEq)]
struct Facts {
    /// Of this lab and the other one.
    addresses: [Vec<String>; 2],
    generations: [u64; 2],
    /// When it has joined. A lab that has left and returned has revoked its earlier tokens.
    joined: u64,
    common_circles: usize,
    is_founder: bool,
    is_refused: bool,
    has_no_port: bool,
}

#[derive(Clone, Default)]
struct Peer {
    facts: Facts,
    lacks_pair: bool,
    has_news: bool,
    is_under_way: bool,
    is_absent: bool,
    /// Greetings since it was last paired and answered.
    tries: u32,
    /// When the last one has ended.
    greeted: Duration,
}

/// Times count from the start of the supervisor.
#[derive(Default)]
struct Schedule {
    peers: SortedMap<Key, Peer>,
    /// When each circle has its next regular greeting.
    turns: SortedMap<String, Duration>,
}

impl Schedule {
    /// Takes the members, each with whether a pair is still to be made.
    fn follow(&mut self, wanted: SortedMap<Key, (Facts, bool)>) {
        let is_start = self.peers.is_empty();
        self.peers.retain(|key, _| wanted.contains_key(key));
        for (key, (facts, lacks_pair)) in wanted {
            let new = || Peer { facts: facts.clone(), has_news: is_start, ..Peer::default() };
            let peer = self.peers.entry(key).or_insert_with(new);
            if peer.facts != facts || lacks_pair && !peer.lacks_pair {
                peer.has_news = true;
                peer.tries = 0;
            }
            peer.facts = facts;
            peer.lacks_pair = lacks_pair;
        }
    }

    /// Whom to greet now. Each is then under way until [`Schedule::end`].
    fn begin(&mut self, now: Duration) -> Vec<Key> {
        let mut due = Vec::new();
        let mut regular: SortedMap<&String, (bool, Duration, &Key)> = SortedMap::new();
        for (key, peer) in self.peers.iter().filter(|(_, peer)| !peer.is_under_way) {
            let pause = if peer.lacks_pair { UNPAIRED } else { ABSENT }.pause(peer.tries);
            let pause = if peer.facts.is_founder { pause.min(FOUNDER_PAUSE) } else { pause };
            if peer.has_news || (peer.lacks_pair || peer.is_absent) && now >= peer.greeted + pause {
                due.push(key.clone());
            } else if self.turns.get(&key.0).is_none_or(|turn| now >= *turn) && now >= peer.greeted + RENEW_EVERY / 2 {
                let rank = (peer.is_absent, peer.greeted, key);
                let best = regular.entry(&key.0).or_insert(rank);
                *best = rank.min(*best);
            }
        }
        for (id, (_, _, key)) in regular {
            self.turns.insert(id.clone(), now + if self.peers.len() < MANY { RENEW_EVERY } else { PERIOD_FOR_MANY });
            due.push(key.clone());
        }
        for (_, peer) in self.peers.iter_mut().filter(|(key, _)| due.contains(key)) {
            peer.is_under_way = true;
            peer.has_news = false;
        }
        due
    }

    fn end(&mut self, key: &Key, has_answered: bool, now: Duration) {
        let Some(peer) = self.peers.get_mut(key) else { return };
        let has_gone = !has_answered && !peer.is_absent;
        peer.tries = if has_answered && !peer.lacks_pair { 0 } else { peer.tries.saturating_add(1) };
        peer.is_absent = !has_answered;
        peer.is_under_way = false;
        peer.greeted = now;
        if has_gone {
            // A whole room may have been switched off, and trying one after the other would delay a removal.
            let stale = self.peers.iter_mut().filter(|(other, peer)| {
                other.0 == key.0
                    && !(peer.is_absent || peer.is_under_way || peer.has_news)
                    && now > peer.greeted + RENEW_EVERY
            });
            stale.take(4).for_each(|(_, peer)| peer.has_news = true);
        }
    }
}

/// The labs to greet. One that has left a circle goes on telling the founder until the list shows it.
fn wanted(home: &Home, lab: &Lab) -> SortedMap<Key, (Facts, bool)> {
    let mut wanted = SortedMap::new();
    let own_addresses = lab.addresses();
    for (id, circle) in &lab.circles.known {
        let list = &circle.signed.list;
        let is_leaving = list.member(&lab.own).is_some() && !circle.has(&lab.own);
        for other in lab.others(id).into_iter().filter(|other| lab.is_in(id) || is_leaving && **other == list.founder) {
            let state = lab.state_of(other);
            let facts = Facts {
                addresses: [own_addresses.clone(), lab.addresses_of(id, other)],
                generations: [lab.roster.generation.0, lab.circles.notes.get(other).map_or(0, |note| note.generation)],
                common_circles: lab.circles.known.keys().filter(|id| lab.shares(id, other)).count(),
                joined: list.labs[other].joined,
                is_founder: *other == list.founder,
                is_refused: state == PairState::Refused,
                has_no_port: state == PairState::NoPort,
            };
            // Another master of this lab may have made the pair.
            let lacks_token = lab.roster.called(other).is_some() && !home.of_neighbour(other).path("token").exists();
            let lacks_pair = lacks_token || matches!(state, PairState::Unreached | PairState::NoPort);
            wanted.insert((id.clone(), other.clone()), (facts, lacks_pair));
        }
    }
    wanted
}

/// Keeps the pairs and lists of a machine's circles current.
pub struct Rounds {
    home: Home,
    lab: Arc<Lab>,
    /// Those of the files from which `lab` was read.
    stamps: [Option<Stamp>; 2],
    schedule: Schedule,
    started: Instant,
    results: (Sender<Visit>, Receiver<Visit>),
}

impl Rounds {
    pub fn new(home: Home) -> Rounds {
        Rounds {
            home,
            lab: Arc::default(),
            stamps: [None; 2],
            schedule: Schedule::default(),
            started: Instant::now(),
            results: unbounded(),
        }
    }

    /// Waits for up to a second, and does what is due. Call it in a loop. It fails only if files or threads do.
    pub fn step(&mut self) -> Outcome<()> {
        // Those who are greeted may call back at once.
        let is_early = self.schedule.peers.is_empty() && !self.is_listening();
        let patience = if is_early && self.home.path(Circles::FILE).exists() { POLL / 2 } else { POLL * 5 };
        if let Ok(first) = self.results.1.recv_timeout(patience) {
            self.store(first)?;
        }
        if is_early && !self.is_listening() {
            return Ok(());
        }
        self.follow_files()?;
        let mut outcome = Ok(());
        for key in self.schedule.begin(self.started.elapsed()) {
            let card = visit::card_for(&self.home, &self.lab, &key.0, &key.1);
            let id = key.0.clone();
            let lab = Arc::clone(&self.lab);
            let results = self.results.0.clone();
            if let Err(error) = thread::Builder::new().spawn(move || results.send(visit::make(&lab, &id, card)).is_ok())
            {
                self.schedule.end(&key, false, self.started.elapsed());
                outcome = Err(error.into());
            }
        }
        outcome
    }

    fn is_listening(&self) -> bool {
        self.home.path("master.ready").exists() && self.home.is_running("master")
    }

    fn store(&mut self, first: Visit) -> Outcome<()> {
        // Answers that come together share their writes.
        thread::sleep(POLL / 2);
        let visits = Vec::from_iter([first].into_iter().chain(self.results.1.try_iter()));
        let uptime = self.started.elapsed();
        for visit in &visits {
            let key = (visit.id.clone(), visit.card.fingerprint.clone());
            self.schedule.end(&key, visit.answer.is_ok(), uptime);
            if visit.answer.is_ok() && self.schedule.peers.get(&key).is_some_and(|peer| peer.lacks_pair) {
                // A token alone changes neither file.
                self.stamps = [None; 2];
            }
        }
        visit::store(&self.home, &visits, super::now().saturating_sub(uptime.as_millis() as u64))
    }

    fn follow_files(&mut self) -> Outcome<()> {
        let stamps = [Circles::FILE, Roster::FILE].map(|name| Stamp::at(self.home.path(name)).ok());
        if stamps[0].is_some() && stamps != self.stamps {
            // This also ends the pairs that a crash between the writes of the two files has left.
            self.lab = Arc::new(Lab::change(&self.home, |lab| Ok(lab.clone()))?);
            self.schedule.follow(wanted(&self.home, &self.lab));
            self.stamps = stamps;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(count: usize) -> SortedMap<Key, (Facts, bool)> {
        (0..count).map(|number| (("circle".to_owned(), format!("{number:02}")), (Facts::default(), false))).collect()
    }

    /// How many greetings are answered and how many are not, if the first `off` members are switched off.
    fn run(schedule: &mut Schedule, seconds: std::ops::Range<u64>, off: usize) -> [usize; 2] {
        let mut counts = [0; 2];
        for now in seconds.map(Duration::from_secs) {
            for key in schedule.begin(now) {
                let is_off = key.1.parse::<usize>().unwrap() < off;
                counts[usize::from(is_off)] += 1;
                schedule.end(&key, !is_off, now);
            }
        }
        counts
    }

    #[test]
    fn everybody_is_greeted_at_the_start_and_then_one_member_in_each_period() {
        let mut schedule = Schedule::default();
        schedule.follow(members(49));
        assert_eq!(run(&mut schedule, 0..1, 0), [49, 0]);
        assert_eq!(run(&mut schedule, 1..736, 0), [49, 0]);
        assert!(schedule.peers.values().all(|peer| !peer.greeted.is_zero()));
    }

    #[test]
    fn members_that_are_off_are_passed_quickly_and_then_seldom_tried() {
        let mut schedule = Schedule::default();
        schedule.follow(members(49));
        run(&mut schedule, 0..1, 0);
        assert!(run(&mut schedule, 10..14, 20)[0] > 0);
        run(&mut schedule, 14..1000, 20);
        assert_eq!(run(&mut schedule, 1000..1300, 20), [20, 20]);
    }

    #[test]
    fn news_during_a_greeting_lead_to_another_one_after_it() {
        let mut schedule = Schedule::default();
        let mut members = members(1);
        schedule.follow(members.clone());
        let first = schedule.begin(Duration::ZERO);
        members.values_mut().for_each(|(facts, _)| facts.generations[1] += 1);
        schedule.follow(members);
        assert_eq!(schedule.begin(Duration::ZERO), []);
        schedule.end(&first[0], true, Duration::ZERO);
        assert_eq!(schedule.begin(Duration::ZERO), first);
    }
}
