//! Property tests of the farm: each request is answered or dropped exactly once, each attempt ends exactly once, and no
//! worker exceeds its slots.

use mutirao_state_machine::StateMachine;
use proptest::prelude::*;

use super::*;
use crate::farm::FarmNotice;

/// A random input. There are few workers, links and jobs, so that they often interact.
#[derive(Clone, Debug)]
enum FarmInput {
    Alive { link: u64, worker: usize, owner: bool },
    Native { link: u64, worker: usize, slots: u32, jobs: Vec<usize>, keep: bool },
    Request { link: u64, worker: Option<usize> },
    Status { link: u64, worker: Option<usize>, job: Option<usize>, ok: bool },
    Closed { link: u64 },
    Left { worker: usize },
    Seen { worker: usize },
    Unwanted { job: usize },
    Recorded { job: usize },
    Call { worker: usize },
    CallStop { call: usize },
    Suspend,
    Wait { ms: u64 },
}

const WORKERS: [&str; 5] = ["a", "b", "c", "d", "e"];

fn step() -> impl Strategy<Value = FarmInput> {
    let link = || (0..6_u64).prop_map(|n| n * 2);
    let worker = || 0..WORKERS.len();
    let job = || 0..40_usize;
    prop_oneof![
        4 => (link(), worker(), any::<bool>()).prop_map(|(link, worker, owner)| FarmInput::Alive { link, worker, owner }),
        4 => (link(), worker(), 0..4_u32, prop::collection::vec(job(), 0..4), any::<bool>())
            .prop_map(|(link, worker, slots, jobs, keep)| FarmInput::Native { link, worker, slots, jobs, keep }),
        1 => (link(), prop::option::of(worker())).prop_map(|(link, worker)| FarmInput::Request { link, worker }),
        6 => (link(), prop::option::of(worker()), prop::option::of(job()), any::<bool>())
            .prop_map(|(link, worker, job, ok)| FarmInput::Status { link, worker, job, ok }),
        2 => link().prop_map(|link| FarmInput::Closed { link }),
        1 => worker().prop_map(|worker| FarmInput::Left { worker }),
        1 => worker().prop_map(|worker| FarmInput::Seen { worker }),
        2 => job().prop_map(|job| FarmInput::Unwanted { job }),
        4 => job().prop_map(|job| FarmInput::Recorded { job }),
        1 => worker().prop_map(|worker| FarmInput::Call { worker }),
        1 => (0..10_usize).prop_map(|call| FarmInput::CallStop { call }),
        1 => Just(FarmInput::Suspend),
        3 => (0..9000_u64).prop_map(|ms| FarmInput::Wait { ms }),
    ]
}

/// A model of the node's bookkeeping, against which the farm is checked.
struct NodeModel {
    harness: FarmHarness,
    /// The worker of each attempt, as far as the node knows.
    assigned: BTreeMap<Attempt, ServerId>,
    /// Attempts whose result came from a different worker. The assigned worker may or may not report too.
    settled: BTreeSet<Attempt>,
    /// Finished attempts whose results are not durable yet.
    ended: BTreeSet<Attempt>,
    calls: BTreeSet<JobId>,
    next: usize,
    slots: BTreeMap<WorkerKey, u32>,
}

fn nth_attempt(n: usize) -> Attempt {
    attempt(&format!("j{n}"), 1)
}

impl NodeModel {
    fn new() -> NodeModel {
        let (assigned, settled, ended, calls, slots) = Default::default();
        NodeModel { harness: FarmHarness::new(), assigned, settled, ended, calls, next: 0, slots }
    }

    fn apply(&mut self, step: FarmInput) {
        let now = self.harness.now;
        let mut keep = false;
        match step {
            FarmInput::Alive { link, worker, owner } => {
                self.harness.alive_from(localhost(), link, WORKERS[worker], owner.then_some("owner"));
            }
            FarmInput::Native { link, worker, slots, jobs, keep: wanted } => {
                keep = wanted;
                let reply = self.harness.reply(link);
                let jobs = jobs.into_iter().map(nth_attempt).collect();
                let reported = NativeWorker {
                    protocol: mutirao_wire::Protocol::OWN,
                    name: "n".to_owned(),
                    slots,
                    resources: None,
                    services: vec![offer("query")],
                    jobs,
                    epoch: None,
                    loan_id: None,
                };
                let alive = WorkerAlive {
                    worker: id(WORKERS[worker]),
                    owner: None,
                    listens: None,
                    native: Some(Box::new(reported)),
                };
                self.harness.farm.alive(reply, localhost(), alive, now);
                if let Some(key) = self.harness.farm.key_of(&id(WORKERS[worker])) {
                    // A late message on an older link has no effect.
                    if self.harness.farm.workers[&key].link == Some(LinkId(link)) {
                        self.slots.insert(key, slots);
                    }
                }
            }
            FarmInput::Request { link, worker } => self.harness.request(link, worker.map(|worker| WORKERS[worker])),
            FarmInput::Status { link, worker, job, ok } => {
                let reply = self.harness.reply(link);
                let status = WorkerStatus {
                    worker: worker.map(|worker| id(WORKERS[worker])),
                    attempt: job.map(nth_attempt),
                    ok,
                    result: None,
                    detail: None,
                    retry: true,
                    cause: None,
                };
                self.harness.report(reply, status);
                if let Some((attempt, worker, _)) = self.harness.ended.take() {
                    assert!(!self.ended.contains(&attempt), "reported twice before it was recorded: {attempt:?}");
                    match self.assigned.remove(&attempt) {
                        // The attempt is no longer wanted, so it is acknowledged immediately.
                        None => self.harness.farm.on_recorded(&attempt),
                        Some(had) => {
                            if had != worker {
                                self.settled.insert(attempt.clone());
                            }
                            self.ended.insert(attempt);
                        }
                    }
                }
            }
            FarmInput::Closed { link } => {
                self.harness.farm.on_link_closed(LinkId(link), now);
                self.process_effects(false);
                assert!(
                    self.harness.pending_replies.iter().all(|reply| reply.link != LinkId(link)),
                    "a dead link's reply is kept"
                );
            }
            FarmInput::Left { worker } => self.harness.farm.on_leave(&id(WORKERS[worker]), now),
            FarmInput::Seen { worker } => self.harness.farm.mark_alive(&id(WORKERS[worker]), now),
            FarmInput::Unwanted { job } => {
                if let Some(worker) = self.assigned.remove(&nth_attempt(job)) {
                    self.harness.farm.stop_attempt(&worker, &nth_attempt(job), "overdue".to_owned(), now);
                }
            }
            FarmInput::Recorded { job } => {
                self.harness.farm.on_recorded(&nth_attempt(job));
                self.ended.remove(&nth_attempt(job));
            }
            FarmInput::Call { worker } => {
                if let Some(key) = self.harness.farm.key_of(&id(WORKERS[worker])) {
                    let order = assignment(&format!("call-{}", self.next), "query", "1");
                    let call = JobOrder { call: true, ..order };
                    let name = call.attempt.job_id.clone();
                    if self.harness.farm.call(key, call, now) {
                        self.calls.insert(name);
                    }
                    self.next += 1;
                }
            }
            FarmInput::CallStop { call } => {
                let call = JobId::new(format!("call-{call}")).unwrap();
                self.calls.remove(&call);
                self.harness.farm.stop_call(&call);
            }
            FarmInput::Suspend => self.harness.farm.compensate_for_suspend(Duration::from_secs(5), now),
            FarmInput::Wait { ms } => self.harness.wait(Duration::from_millis(ms)),
        }
        self.process_effects(keep);
        if self.harness.farm.take_changed() {
            self.dispatch();
        }
        self.harness.farm.end_of_input(self.harness.now);
        self.process_effects(false);
    }

    /// Assigns up to two jobs, if workers have free slots.
    fn dispatch(&mut self) {
        for _ in 0..2 {
            let order = assignment(&format!("j{}", self.next), "query", r#"{"USER":1}"#);
            let attempt = order.attempt.clone();
            let Some(key) = self.harness.assign(order) else { break };
            self.next += 1;
            let worker = &self.harness.farm.workers[&key];
            let limit = if worker.native().is_some() { self.slots[&key] as usize } else { 1 };
            assert!(worker.running.len() <= limit, "more than its slots: {worker:?}");
            self.assigned.insert(attempt, worker.id.clone());
        }
        self.process_effects(false);
    }

    fn process_effects(&mut self, keep: bool) {
        loop {
            let effects = self.harness.all_effects();
            if effects.is_empty() {
                break;
            }
            for effect in effects {
                match effect {
                    FarmEffect::Notice(FarmNotice::Lost { attempt, worker, .. }) => {
                        let had = self.assigned.remove(&attempt);
                        let out = had == Some(worker) || (had.is_none() && self.settled.remove(&attempt));
                        assert!(out, "lost, but no worker had it: {attempt:?}");
                    }
                    FarmEffect::Notice(FarmNotice::Claim { worker, attempt }) => {
                        // Reject claims for attempts that were never started.
                        let kept = keep
                            && (0..self.next).any(|n| nth_attempt(n) == attempt)
                            && !self.assigned.contains_key(&attempt)
                            && !self.ended.contains(&attempt)
                            && !self.settled.contains(&attempt);
                        if kept {
                            self.assigned.insert(attempt.clone(), self.harness.farm.workers[&worker].id.clone());
                        }
                        self.harness.farm.resolve_claim(worker, &attempt, kept);
                    }
                    FarmEffect::Notice(FarmNotice::CallEnded { call, .. })
                    | FarmEffect::Notice(FarmNotice::CallLost { call, .. }) => {
                        assert!(self.calls.remove(&call), "ended twice: {call:?}");
                    }
                    _ => {}
                }
            }
        }
    }

    /// Disconnects and removes all workers, and checks that no state is left behind.
    fn shut_down(mut self) {
        for link in 0..6 {
            self.harness.farm.on_link_closed(LinkId(link * 2), self.harness.now);
        }
        for worker in WORKERS {
            self.harness.farm.on_leave(&id(worker), self.harness.now);
        }
        self.process_effects(false);
        assert!(self.harness.pending_replies.is_empty(), "never given back: {:?}", self.harness.pending_replies);
        assert!(self.assigned.is_empty(), "never ended: {:?}", self.assigned);
        assert!(self.calls.is_empty(), "never ended: {:?}", self.calls);
        assert_eq!((self.harness.farm.worker_count(), self.harness.farm.deadline()), (0, None));
        assert_eq!(self.harness.farm.worker_counts(&service("query"), &ServiceName::run()), Default::default());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(if cfg!(debug_assertions) { 1500 } else { 5000 }))]
    #[test]
    #[ignore = "slow without optimisation: .ci/run models"]
    fn each_request_and_attempt_is_resolved_exactly_once(steps in prop::collection::vec(step(), 1..80)) {
        let mut model = NodeModel::new();
        for step in steps {
            model.apply(step);
        }
        model.shut_down();
    }
}
