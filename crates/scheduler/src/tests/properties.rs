//! Property tests of the scheduler, with arbitrary workers and jobs. A model tracks the resources in use independently,
//! from the assignments that the scheduler sends.

use mutirao_wire::{QueueName, Share};
use proptest::prelude::*;

use super::*;

/// Slots, memory and GPUs.
type Amounts = [u32; 3];

/// The number of jobs that the queue `limited` may run.
const LIMIT: usize = 2;

#[derive(Clone, Copy, Debug)]
struct ModelJob {
    needs: Amounts,
    user: &'static str,
    queue: &'static str,
    priority: u8,
    is_local: bool,
}

#[derive(Clone, Copy, Debug)]
struct ModelWorker {
    has: Amounts,
    is_borrowed: bool,
}

fn any_job() -> impl Strategy<Value = ModelJob> {
    let needs = prop_oneof![Just([1, 0, 0]), [1..5u32, 0..4, 0..2]];
    let user = prop::sample::select(&["ana", "bob"][..]);
    let queue = prop::sample::select(&["default", "default", "other", "limited"][..]);
    let fields = (needs, user, queue, 3..6u8, prop::bool::weighted(0.2));
    fields.prop_map(|(needs, user, queue, priority, is_local)| ModelJob { needs, user, queue, priority, is_local })
}

fn any_workers() -> impl Strategy<Value = Vec<ModelWorker>> {
    let worker = ([1..5u32, 1..6, 0..3], prop::bool::weighted(0.2));
    prop::collection::vec(worker.prop_map(|(has, is_borrowed)| ModelWorker { has, is_borrowed }), 1..4)
}

fn gpus(count: u32) -> Vec<String> {
    if count == 0 { Vec::new() } else { vec![format!("gpu={count}")] }
}

/// A master whose jobs and workers are named after their indexes.
struct Model {
    bench: Bench,
    workers: Vec<ModelWorker>,
    jobs: Vec<ModelJob>,
}

impl Model {
    fn new(workers: Vec<ModelWorker>, is_lab: bool) -> Model {
        let mut bench = Bench::without_workers();
        if is_lab {
            bench.queue.enable_user_shares();
        }
        let share = Share { weight: 1, limit: Some(LIMIT as u64) };
        bench.queue.set_shares([(QueueName::new("limited").unwrap(), share)].into_iter());
        for (nth, ModelWorker { has: [slots, memory, count], is_borrowed }) in (0..).zip(&workers) {
            let mut alive =
                json!({"WORKER": "ALIVE", "WORKER_UUID": nth.to_string(), "SLOTS": slots, "SERVICES": ["x"]});
            alive["HAS"] = json!({"MEMORY": memory, "NAMED": gpus(*count)});
            alive["SERVER_UUID"] = json!(is_borrowed.then_some("lender"));
            bench.receive(LinkId(2 * nth), &alive);
        }
        Model { bench, workers, jobs: Vec::new() }
    }

    fn submit(&mut self, job @ ModelJob { needs: [slots, memory, count], .. }: ModelJob) {
        let fields = json!({
            "SLOTS": (slots > 1).then_some(slots), "MEMORY": (memory > 0).then_some(memory), "NEEDS": gpus(count),
            "OWNER": job.user, "QUEUE": job.queue, "PRIORITY": job.priority, "LOCAL": job.is_local,
        });
        self.bench.submit(&self.jobs.len().to_string(), fields);
        self.jobs.push(job);
    }

    fn end(&mut self, nth: usize) {
        self.bench.now = self.bench.now + Duration::from_secs(5);
        if let Some(nth) = nth.checked_rem(self.bench.running.len()) {
            self.bench.end(&self.bench.running[nth].0.clone());
        }
    }

    fn running(&self) -> impl Iterator<Item = (ModelJob, usize)> {
        self.bench
            .running
            .iter()
            .map(|(name, _, link)| (self.jobs[name.parse::<usize>().unwrap()], link.0 as usize / 2))
    }

    fn is_waiting(&self, job: usize) -> bool {
        self.bench.queue.find(&JobRef::Key(job.to_string())).is_some_and(|number| self.bench.queue.is_queued(number))
    }

    fn used(&self, worker: usize) -> Amounts {
        [0, 1, 2].map(|kind| self.running().filter(|(_, on)| *on == worker).map(|(job, _)| job.needs[kind]).sum())
    }

    fn fits(&self, job: ModelJob, worker: usize, used: Amounts) -> bool {
        let ModelWorker { has, is_borrowed } = self.workers[worker];
        !(job.is_local && is_borrowed) && (0..3).all(|kind| used[kind] + job.needs[kind] <= has[kind])
    }

    fn could_fit(&self, job: ModelJob) -> bool {
        (0..self.workers.len()).any(|worker| self.fits(job, worker, [0; 3]))
    }

    fn check_no_overcommitment(&self) {
        for (nth, worker) in self.workers.iter().enumerate() {
            assert!(self.used(nth).iter().zip(worker.has).all(|(used, has)| *used <= has), "worker {nth}");
        }
        assert!(self.running().all(|(job, worker)| self.fits(job, worker, [0; 3])));
        assert!(self.running().filter(|(job, _)| job.queue == "limited").count() <= LIMIT);
    }

    /// Checks that each waiting job's reason is true, and that only a reservation or a limit keeps it off a free slot.
    fn check_reasons(&self) {
        let waiting = (0..self.jobs.len()).filter(|job| self.is_waiting(*job));
        let reasons = Vec::from_iter(waiting.map(|job| (self.jobs[job], self.bench.reason(&job.to_string()))));
        let is_reserved = |worker: usize| {
            let name = worker.to_string();
            reasons.iter().any(|(_, reason)| *reason == WaitReason::NeedsInUse { reserved_on: Some(&name) })
        };
        let all = || 0..self.workers.len();
        let free = || all().filter(|worker| self.used(*worker)[0] < self.workers[*worker].has[0]);
        for &(job, reason) in &reasons {
            let mut usable = all().filter(|worker| self.fits(job, *worker, self.used(*worker))).peekable();
            let is_true = match reason {
                WaitReason::QueueLimit(_) => {
                    self.running().filter(|(other, _)| other.queue == job.queue).count() == LIMIT
                }
                WaitReason::NeedsUnmet => !self.could_fit(job),
                WaitReason::NeedsInUse { .. } => self.could_fit(job) && usable.all(is_reserved),
                WaitReason::ReservedForOthers => usable.peek().is_some() && usable.all(is_reserved),
                WaitReason::OnlyBorrowedFree { is_busy } => {
                    job.is_local && is_busy == self.could_fit(job) && free().all(|it| self.workers[it].is_borrowed)
                }
                WaitReason::Busy(_) => free().next().is_none(),
                _ => false,
            };
            assert!(is_true, "{job:?} waits for {reason:?}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn no_worker_is_overcommitted_and_no_usable_slot_is_idle_without_a_reason(
        workers in any_workers(),
        is_lab: bool,
        steps in prop::collection::vec((any_job(), 0..16usize), 1..40),
    ) {
        let mut model = Model::new(workers, is_lab);
        for (job, action) in steps {
            if action < 6 { model.end(action) } else { model.submit(job) }
            model.check_no_overcommitment();
            model.check_reasons();
        }
    }

    #[test]
    fn a_steady_stream_of_other_jobs_starves_no_job_that_fits(
        workers in any_workers(),
        is_lab: bool,
        jobs in prop::collection::vec(any_job(), 1..5),
        stream in prop::collection::vec(any_job(), 1..4),
    ) {
        let mut model = Model::new(workers, is_lab);
        let mut stream = stream.into_iter().cycle();
        stream.by_ref().take(12).chain(jobs).for_each(|job| model.submit(job));
        let mut due = Vec::from_iter((0..model.jobs.len()).filter(|job| model.could_fit(model.jobs[*job])));
        // Jobs arrive twice as fast as they end.
        for _ in 0..2000 {
            due.retain(|job| model.is_waiting(*job));
            if !due.is_empty() {
                stream.by_ref().take(2).for_each(|job| model.submit(job));
                model.end(0);
            }
        }
        prop_assert!(due.is_empty(), "starved: {due:?}");
    }

    #[test]
    fn searching_by_job_or_by_worker_finds_the_same_next_job(
        steps in prop::collection::vec((0..4usize, 0..3usize, any::<bool>(), 0..10u8), 1..60),
    ) {
        let mut bench = Bench::without_workers();
        for (step, (nth, method, is_worker, priority)) in steps.into_iter().enumerate() {
            let service = ["a", "b", "c", "d"][nth];
            let method = ["x", "y", "run"][method];
            let offers = json!([{"NAME": service, "METHODS": [method]}]);
            let line = match is_worker {
                true => json!({"WORKER": "ALIVE", "WORKER_UUID": service, "SLOTS": priority % 3, "SERVICES": offers}),
                false => json!({"TASK": "SUBMIT", "SERVICE": service, "METHOD": method, "PRIORITY": priority}),
            };
            bench.deliver(LinkId(2 * nth as u64), &line);
            let by_worker = bench.matcher().startable_heads().min().map(|(_, found)| found);
            prop_assert_eq!(bench.matcher().most_urgent_startable(), by_worker);
            if let (0, Some((job, worker))) = (step % 3, by_worker) {
                let order = bench.queue.start(job, bench.farm.id_of(worker).unwrap(), bench.now).unwrap();
                bench.farm.assign(worker, &order.into(), bench.now);
            }
        }
    }
}
