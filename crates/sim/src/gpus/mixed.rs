//! A lab in which two users run sweeps without GPUs, while a third shares cards and a fourth takes them whole.
//!
//! 1. **No card is idle while a job that fits it waits**, if the workers have the default number of slots. A sharing job
//!    may wait while the card's machine runs as many jobs with a GPU as it has cards.
//! 2. **No worker is overcommitted**, in its slots or on its cards.
//! 3. **No kind of job starves.**
//!
//! The test prints each kind's waiting times, and how much the cards were used while jobs arrived.

use std::collections::BTreeMap;

use mutirao_core::Input;
use mutirao_state_machine::Outcome;
use mutirao_wire::Json;
use mutirao_wire::gpus::Gpu;
use mutirao_wire::needs::WorkerResources;
use mutirao_worker::WorkerAdjustment;
use serde_json::json;

use super::scripted::ScriptedLab;
use super::{GIB, SECOND, granted_cards};
use crate::machine::MachineEvent;
use crate::needs::SimResources;
use crate::rng::SimRng;

const SLOTS: u32 = 8;
/// Each machine's number of cards, and their GiB.
const MACHINES: [(u64, u64); 4] = [(4, 48), (2, 24), (2, 24), (0, 0)];
const SHARE: u64 = 10 * GIB;
/// For how many seconds jobs with a GPU arrive.
const ARRIVALS: u64 = 600;
/// For how many seconds a card may be idle while messages are on their way.
const TOLERANCE: u64 = 3;
/// The most seconds for which a kind of job may wait without any of its jobs running.
const PATIENCE: u64 = 400;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum JobKind {
    Sweep,
    Shared,
    Whole,
}

/// A job's times, in seconds.
struct MixedJob {
    kind: JobKind,
    arrives: u64,
    takes: u64,
    started: Option<u64>,
}

/// The jobs by name, which begins with the initial of their user.
fn workload(rng: &mut SimRng) -> BTreeMap<String, MixedJob> {
    let mut jobs = BTreeMap::new();
    let mut add = |user: char, kind, arrives, takes| {
        jobs.insert(format!("{user}{:03}", jobs.len()), MixedJob { kind, arrives, takes, started: None });
    };
    for (user, arrives) in [('a', 0), ('d', 200)] {
        (0..64).for_each(|_| add(user, JobKind::Sweep, arrives, rng.between(120, 300)));
    }
    for _ in 0..10 {
        let arrives = rng.between(5, ARRIVALS);
        (0..4).for_each(|_| add('b', JobKind::Shared, arrives, rng.between(30, 90)));
    }
    (0..40).for_each(|_| add('c', JobKind::Whole, rng.between(5, ARRIVALS), rng.between(30, 90)));
    jobs
}

fn start_lab(masters: usize, has_gpu_slots: bool) -> ScriptedLab {
    let workers = (0..).zip(MACHINES).map(|(nth, (cards, _))| (nth % masters, SLOTS, cards));
    let mut lab = ScriptedLab::with_workers(masters, workers);
    for (host, (cards, size)) in (masters..).zip(MACHINES) {
        let resources = SimResources::with_cards(SLOTS.into(), cards).to_worker_resources();
        let resources = Box::new(WorkerResources { has_gpu_slots, ..resources });
        let gpus = vec![Gpu { memory: Some(size * GIB), ..Gpu::default() }; cards as usize];
        for change in
            [WorkerAdjustment::Limits { slots: SLOTS, resources, grace: SECOND }, WorkerAdjustment::Gpus(gpus)]
        {
            lab.world.deliver(host, MachineEvent::Input(Input::Adjust(Box::new(change)))).unwrap();
        }
    }
    lab.advance(SECOND * 2);
    lab
}

/// Runs one lab until its last job has ended. Returns the jobs, and the card-seconds with a job while jobs arrived.
fn simulate(seed: u64, masters: usize, has_gpu_slots: bool) -> (BTreeMap<String, MixedJob>, u64) {
    let mut jobs = workload(&mut SimRng::new(seed));
    let mut lab = start_lab(masters, has_gpu_slots);
    let mut card_seconds = 0;
    let mut wasted = BTreeMap::<(usize, u32), u64>::new();
    let mut passed_over = BTreeMap::<JobKind, u64>::new();
    for now in 0.. {
        for (name, job) in jobs.iter().filter(|(_, job)| job.arrives == now) {
            let line = match job.kind {
                JobKind::Sweep => json!({}),
                JobKind::Shared => json!({"GPU_MEMORY": SHARE}),
                JobKind::Whole => json!({"NEEDS": ["gpu"]}),
            };
            lab.submit(usize::from(name.as_bytes()[0]) % masters, name, line);
        }
        lab.advance(SECOND);
        for (.., name) in &lab.running {
            jobs.get_mut(name).unwrap().started.get_or_insert(now);
        }
        let waits = |kind| jobs.values().any(|job| job.kind == kind && job.arrives <= now && job.started.is_none());
        for (host, (cards, size)) in (masters..).zip(MACHINES) {
            let here = lab.running.iter().filter(|(worker, ..)| *worker == host);
            let here = Vec::from_iter(
                here.map(|(_, run, name)| (jobs[name].kind, granted_cards(&lab.world.machines[host], *run))),
            );
            let count = |kind| here.iter().filter(|(own, _)| *own == kind).count() as u64;
            let extra = if has_gpu_slots { cards + count(JobKind::Whole).min(count(JobKind::Shared)) } else { 0 };
            assert!(count(JobKind::Sweep) <= SLOTS.into(), "seed {seed}, {now} s: {here:?}");
            assert!(here.len() as u64 <= u64::from(SLOTS) + extra, "seed {seed}, {now} s: {here:?}");
            let has_gpu_slot = count(JobKind::Shared) + count(JobKind::Whole) < cards;
            for card in 0..cards as u32 {
                let users = here.iter().filter(|(_, granted)| granted.contains(&card));
                let taken: u64 = users.map(|(kind, _)| if *kind == JobKind::Shared { SHARE } else { size * GIB }).sum();
                assert!(taken <= size * GIB, "seed {seed}, {now} s: {here:?}");
                card_seconds += u64::from(taken > 0 && now < ARRIVALS);
                let is_wasted = taken == 0 && (waits(JobKind::Whole) || waits(JobKind::Shared) && has_gpu_slot);
                let seconds = wasted.entry((host, card)).or_default();
                *seconds = if is_wasted { *seconds + 1 } else { 0 };
                assert!(*seconds <= TOLERANCE || !has_gpu_slots, "seed {seed}, {now} s: card {card} of {host} is idle");
            }
        }
        for kind in [JobKind::Sweep, JobKind::Shared, JobKind::Whole] {
            let is_running = lab.running.iter().any(|(.., name)| jobs[name].kind == kind);
            let seconds = passed_over.entry(kind).or_default();
            *seconds = if waits(kind) && !is_running { *seconds + 1 } else { 0 };
            assert!(*seconds <= PATIENCE, "seed {seed}, {now} s: {kind:?} starves");
        }
        if lab.running.is_empty() && jobs.values().all(|job| job.started.is_some()) {
            break;
        }
        let has_ended = |name: &String| jobs[name].started.is_some_and(|at| at + jobs[name].takes <= now);
        for (host, run, _) in Vec::from_iter(lab.running.extract_if(.., |(.., name)| has_ended(name))) {
            lab.deliver(host, Input::Finished { run, outcome: Outcome::Ok(Json::of(&json!(0))) });
        }
    }
    assert_eq!(lab.stopped, 0, "seed {seed}");
    (jobs, card_seconds)
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn cards_do_not_idle_and_nothing_starves_amid_sweeps() {
    let seeds = std::env::var("MUTIRAO_SIM_WORLDS").map_or(2, |count| count.parse().unwrap());
    for (masters, has_gpu_slots) in [(1, true), (1, false), (2, true)] {
        let runs = Vec::from_iter((0..seeds).map(|seed| simulate(seed, masters, has_gpu_slots)));
        let cards: u64 = MACHINES.iter().map(|(cards, _)| cards).sum();
        let used = 100 * runs.iter().map(|(_, seconds)| seconds).sum::<u64>() / (seeds * cards * ARRIVALS);
        println!("{masters} masters, default slots: {has_gpu_slots}; the cards have a job {used}% of the time");
        for kind in [JobKind::Sweep, JobKind::Shared, JobKind::Whole] {
            let jobs = runs.iter().flat_map(|(jobs, _)| jobs.values()).filter(|job| job.kind == kind);
            let waits = Vec::from_iter(jobs.map(|job| job.started.unwrap() - job.arrives));
            let mean = waits.iter().sum::<u64>() / waits.len() as u64;
            println!("  {kind:?} waits {mean} s on average, and at most {} s", waits.iter().max().unwrap());
        }
    }
}
