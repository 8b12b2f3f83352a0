//! Decides whose turn it is: first the person, and then one of that person's queues. Priorities count within that.
//!
//! At both levels, those that run less than their weighted part go first, so long jobs cannot crowd out short ones.
//! Among people of equal weight, the one with the fewest slots goes first. Among equals, stride scheduling hands out the
//! starts in proportion to the weights.
//!
//! All ordinary queues of a person weigh 1 together. A higher weight of a queue is divided among the people who wait
//! in it. Jobs without an owner, and all jobs outside a lab, belong to the person with the empty name.

use mutirao_sorted::SortedMap;
use mutirao_state_machine::JobNumber;
use mutirao_wire::slots::Standing;
use mutirao_wire::{JobStatus, QueueName};

use super::job::Job;
use super::lanes::{Urgency, key};
use super::names::Pair;
use super::state_machine::Queue;

/// Weight 1 in this module, and what one start adds to a pass at that weight. It has many divisors.
const UNIT: u64 = 720_720;

/// The virtual time at which each party has its next turn.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Passes {
    next: SortedMap<String, u64>,
    /// The latest pass that had its turn. A party that was idle continues from here, so it saves up no turns.
    floor: u64,
}

impl Passes {
    fn of(&self, party: &str) -> u64 {
        self.next.get(party).copied().unwrap_or(self.floor)
    }

    /// Counts a start. Returns whether the party is new.
    fn advance(&mut self, party: &str, slots: u32, weight: u64) -> bool {
        let known = self.next.len();
        self.floor = self.floor.max(self.of(party));
        *entry(&mut self.next, party) = self.floor + UNIT * UNIT * u64::from(slots) / weight;
        self.next.len() > known
    }
}

/// Copies the name only if it is new.
fn entry<'m, V: Default>(map: &'m mut SortedMap<String, V>, name: &str) -> &'m mut V {
    if !map.contains_key(name) {
        map.insert(name.to_owned(), V::default());
    }
    map.get_mut(name).expect("it was there or was just added")
}

fn name_of(queue: Option<&QueueName>) -> &str {
    queue.map_or("", QueueName::as_str)
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Turns {
    people: Passes,
    /// By person.
    queues: SortedMap<String, Passes>,
}

/// What runs for each person, on own and borrowed slots: the slots, and the number of jobs in each queue.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Holdings(SortedMap<String, (u64, SortedMap<String, u64>)>);

impl Holdings {
    /// Adds a running job (`step` 1) or subtracts it (-1).
    pub(super) fn count(&mut self, job: &Job, step: i64) {
        let person = job.owner().unwrap_or_default();
        let queue = name_of(job.options().and_then(|options| options.named_queue()));
        let taken = job.options().map_or(1, |options| options.needs.slots());
        let (slots, queues) = entry(&mut self.0, person);
        *slots = slots.saturating_add_signed(step * i64::from(taken));
        let jobs = entry(queues, queue);
        *jobs = jobs.saturating_add_signed(step);
        if *slots == 0 {
            self.0.remove(person);
        } else if *jobs == 0 {
            queues.remove(queue);
        }
    }
}

/// The job that is next, and its worker.
#[derive(Clone, Copy, Debug)]
pub struct Turn<W> {
    pub job: JobNumber,
    pub worker: W,
    /// The weight that its person has now.
    weight: u64,
}

impl<W> From<(JobNumber, W)> for Turn<W> {
    fn from((job, worker): (JobNumber, W)) -> Turn<W> {
        Turn { job, worker, weight: UNIT }
    }
}

/// A person or a queue that could use a free slot.
struct Party<T> {
    running: u64,
    weight: u64,
    pass: u64,
    urgency: Urgency,
    jobs: T,
}

fn first_of<T>(parties: Vec<Party<T>>, prefers_fewest: bool) -> Option<Party<T>> {
    let weights: u64 = parties.iter().map(|party| party.weight).sum();
    let slots = 1 + parties.iter().map(|party| party.running).sum::<u64>();
    parties.into_iter().min_by_key(|party| {
        let has_its_part = party.running * weights >= slots * party.weight;
        (if prefers_fewest { party.running } else { has_its_part.into() }, party.pass, party.urgency)
    })
}

impl Queue {
    /// Tells people apart from now on, as the master of a lab does.
    pub fn share_among_people(&mut self) {
        let mut holdings = Holdings::default();
        self.table.after(None, Some(JobStatus::Running)).for_each(|(_, job)| holdings.count(job, 1));
        self.table.subtotals.holdings = Some(holdings);
    }

    /// Whether the next job must be chosen by [`Queue::next_in_turn`].
    #[inline]
    pub fn is_shared(&self) -> bool {
        self.table.subtotals.holdings.is_some() || self.has_queues()
    }

    /// Who has submitted the jobs of a pair that is in use. Empty if that is not known.
    #[inline]
    pub fn owner_of(&self, pair: Pair) -> &str {
        self.names.owner(pair).unwrap_or_default()
    }

    /// The person and the queue against which the jobs of a pair count.
    pub(super) fn parties(&self, pair: Pair) -> (&str, Option<&QueueName>) {
        (if self.table.subtotals.holdings.is_some() { self.owner_of(pair) } else { "" }, self.names.queue(pair))
    }

    fn parties_of(&self, number: JobNumber) -> (&str, Option<&QueueName>) {
        self.table.get(number).map(|job| self.parties(job.pair)).unwrap_or_default()
    }

    fn slots_of(&self, person: &str) -> u64 {
        self.table.subtotals.holdings.as_ref().and_then(|all| all.0.get(person)).map_or(0, |(slots, _)| *slots)
    }

    fn running_in(&self, person: &str, queue: Option<&QueueName>) -> u64 {
        let Some(holdings) = &self.table.subtotals.holdings else { return self.count_in(queue, JobStatus::Running) };
        holdings.0.get(person).and_then(|(_, queues)| queues.get(name_of(queue))).copied().unwrap_or(0)
    }

    fn weight(&self, queue: Option<&QueueName>) -> u64 {
        UNIT * u64::from(self.share(queue).weight.max(1))
    }

    fn pass(&self, person: &str, queue: Option<&QueueName>) -> u64 {
        self.shares.turns.queues.get(person).map_or(0, |passes| passes.of(name_of(queue)))
    }

    /// How much the person has whose jobs have this pair. `None` outside a lab.
    pub fn standing_in(&self, pair: Pair) -> Option<Standing> {
        self.table.subtotals.holdings.as_ref()?;
        let (person, queue) = self.parties(pair);
        let slots = self.slots_of(person).try_into().unwrap_or(u32::MAX);
        Some(Standing { user: person.to_owned(), slots, weight: self.share(queue).weight.max(1).into() })
    }

    /// Whether a waiting job may use the room that is kept for another one.
    pub fn overtakes(&self, one: JobNumber, other: JobNumber) -> bool {
        let [(person, queue), (rival, its_queue)] = [one, other].map(|number| self.parties_of(number));
        if person != rival {
            // Each start advances the pass, so the other job does not wait for ever.
            return self.shares.turns.people.of(person) < self.shares.turns.people.of(rival);
        }
        let urgency = |number| self.table.get(number).map(|job| (key(job.priority.into(), job.since), number));
        queue == its_queue && urgency(one) < urgency(other)
    }

    /// Whether a waiting job has its turn before another one, so that room is kept for it.
    pub fn precedes(&self, one: JobNumber, other: JobNumber) -> bool {
        let [(person, queue), (rival, its_queue)] = [one, other].map(|number| self.parties_of(number));
        if person != rival {
            self.slots_of(person) * self.weight(its_queue) <= self.slots_of(rival) * self.weight(queue)
                && !self.overtakes(other, one)
        } else if queue != its_queue {
            self.pass(person, queue) <= self.pass(person, its_queue)
        } else {
            self.overtakes(one, other)
        }
    }

    /// Chooses among jobs that could start now, each with its urgency and its worker.
    pub fn next_in_turn<W: Copy>(&self, ready: impl Iterator<Item = (Urgency, (JobNumber, W))>) -> Option<Turn<W>> {
        let ready = ready.map(|(urgency, (job, worker))| (self.parties_of(job), urgency, (job, worker)));
        let mut heads = Vec::from_iter(ready.filter(|((_, queue), ..)| !self.is_at_limit(*queue)));
        if let [((_, queue), _, (job, worker))] = heads[..] {
            return Some(Turn { job, worker, weight: self.weight(queue) });
        }
        heads.sort_unstable_by_key(|(parties, urgency, _)| (*parties, *urgency));
        heads.dedup_by_key(|(parties, ..)| *parties);
        let mut people = Vec::new();
        for jobs in heads.chunk_by(|((one, _), ..), ((other, _), ..)| one == other) {
            let ((person, _), ..) = jobs[0];
            let mut ordinary = 0;
            let mut weighted = 0;
            for ((_, queue), ..) in jobs {
                let sharers = heads.iter().filter(|((_, other), ..)| other == queue);
                match self.weight(*queue) {
                    UNIT => ordinary = UNIT,
                    weight => weighted += weight / sharers.count() as u64,
                }
            }
            let urgency = jobs.iter().map(|(_, urgency, _)| *urgency).min()?;
            let pass = self.shares.turns.people.of(person);
            people.push(Party { running: self.slots_of(person), weight: ordinary + weighted, pass, urgency, jobs });
        }
        let are_equal = people.iter().all(|person| person.weight == people[0].weight);
        let Party { weight, jobs, .. } = first_of(people, are_equal)?;
        let queues = jobs.iter().map(|&((person, queue), urgency, jobs)| {
            let running = self.running_in(person, queue);
            Party { running, weight: self.weight(queue), pass: self.pass(person, queue), urgency, jobs }
        });
        let (job, worker) = first_of(queues.collect(), false)?.jobs;
        Some(Turn { job, worker, weight })
    }

    /// Counts the start of a job against its person and its queue, once for each slot that the job takes.
    pub fn count_turn<W>(&mut self, turn: &Turn<W>) {
        let mut turns = std::mem::take(&mut self.shares.turns);
        let slots = self.options_of(turn.job).map_or(1, |options| options.needs.slots());
        let (person, queue) = self.parties_of(turn.job);
        if turns.people.advance(person, slots, turn.weight) {
            let waits = |name: &str| self.lanes.heads().any(|(pair, _)| self.parties(pair).0 == name);
            turns.people.next.retain(|name, _| self.slots_of(name) > 0 || waits(name));
            turns.queues.retain(|name, _| turns.people.next.contains_key(name));
        }
        let known = &self.table.subtotals.queues;
        let passes = entry(&mut turns.queues, person);
        if passes.advance(name_of(queue), slots, self.weight(queue)) && passes.next.len() > 2 * known.len() {
            passes.next.retain(|name, _| QueueName::new(name.as_str()).is_none_or(|name| known.contains_key(&name)));
        }
        self.shares.turns = turns;
    }

    /// A clause about the slots of the person whose job waits, if others have any.
    pub(super) fn explain_person(&self, number: JobNumber) -> Option<String> {
        let (person, _) = self.parties_of(number);
        let own = self.slots_of(person);
        let all: u64 = self.table.subtotals.holdings.as_ref()?.0.values().map(|(slots, _)| slots).sum();
        (own < all && !person.is_empty())
            .then(|| format!("; free slots go to the person who has the fewest, and {person} has {own}"))
    }
}
