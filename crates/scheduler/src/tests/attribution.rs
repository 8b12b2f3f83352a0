//! Tests of command batches on a master's own workers, some of which are broken. A job's `KEY` is its batch and its
//! number.

use super::*;
use mutirao_wire::cause::Cause;

const STEP: Duration = Duration::from_millis(50);

/// A simulated command's outcome. A success takes one second, and a failure takes one [`STEP`].
#[derive(Clone, Copy)]
enum CommandOutcome {
    Ok,
    Fails,
    NotFound,
    DiskFull,
    SetupFails,
    Raises,
    NoDataset,
}

/// A master with workers `w0`, `w1`, ... of two slots each.
struct PlacementBench {
    master: Bench,
    /// Decides a job's outcome from its worker and key.
    outcome_of: fn(u64, &str) -> CommandOutcome,
    reports: Vec<(Time, LinkId, Value)>,
    /// The worker index of every attempt started so far.
    starts: Vec<u64>,
    submitted: u64,
}

impl PlacementBench {
    fn new(workers: u64, outcome_of: fn(u64, &str) -> CommandOutcome) -> PlacementBench {
        let mut master = Bench::without_workers();
        (0..workers).for_each(|nth| master.join(LinkId(nth * 2), &format!("w{nth}"), 2, &Value::Null));
        PlacementBench { master, outcome_of, reports: Vec::new(), starts: Vec::new(), submitted: 0 }
    }

    /// Plans the reports of the attempts that have just started.
    fn plan_reports(&mut self) {
        for (key, attempt, link) in self.master.running.drain(..) {
            let worker = link.0 / 2;
            let printed = json!({"EXIT": 1, "STDERR": "Traceback\nno module named numpy\n"});
            let (steps, mut report) = match (self.outcome_of)(worker, &key) {
                CommandOutcome::Ok => (20, json!({"STATUS": "OK"})),
                CommandOutcome::Fails => {
                    (1, json!({"STATUS": "NOK", "RETRY": false, "DETAIL": "exit code 1", "RESULT": printed}))
                }
                CommandOutcome::NotFound => {
                    (1, json!({"STATUS": "NOK", "RETRY": false, "DETAIL": "exit code 127", "RESULT": {"EXIT": 127}}))
                }
                CommandOutcome::DiskFull => {
                    (1, json!({"STATUS": "NOK", "RETRY": true, "DETAIL": "x", "CAUSE": "DISK_FULL"}))
                }
                CommandOutcome::SetupFails => {
                    (1, json!({"STATUS": "NOK", "RETRY": false, "DETAIL": "x", "CAUSE": "SETUP_FAILED"}))
                }
                CommandOutcome::NoDataset => {
                    (1, json!({"STATUS": "NOK", "RETRY": false, "DETAIL": "x", "CAUSE": "NO_DATASET"}))
                }
                CommandOutcome::Raises => {
                    (1, json!({"STATUS": "NOK", "RETRY": false, "DETAIL": "x", "CAUSE": "RAISED"}))
                }
            };
            report["TASK"] = "JOB".into();
            report["WORKER_UUID"] = format!("w{worker}").into();
            report["JOB_ID"] = attempt.job_id.as_str().into();
            report["ATTEMPT"] = attempt.attempt.into();
            self.reports.push((self.master.now + STEP * steps, link, report));
            self.starts.push(worker);
        }
    }

    fn receive(&mut self, link: LinkId, line: &Value) {
        self.master.receive(link, line);
        self.plan_reports();
    }

    fn tick(&mut self) {
        self.master.tick(self.master.now);
        self.plan_reports();
    }

    fn submit(&mut self, batch: &str, count: u64, attempts: u32) {
        self.submitted += count;
        for key in (0..count).map(|nth| format!("{batch}{nth}")) {
            let job =
                json!({"TASK": "SUBMIT", "SERVICE": "shell", "PARAMS": key, "BATCH": batch, "ATTEMPTS": attempts});
            self.receive(CLIENT, &job);
        }
    }

    fn count(&self, status: JobStatus) -> u64 {
        self.master.queue.jobs().counts_by_service().iter().map(|counts| counts.finished(status)).sum()
    }

    /// Runs until all jobs have finished or `seconds` have passed. Returns the numbers of successes and failures.
    fn run(&mut self, seconds: u64) -> (u64, u64) {
        let until = self.master.now + Duration::from_secs(seconds);
        loop {
            let ended = (self.count(JobStatus::Ok), self.count(JobStatus::Nok) + self.count(JobStatus::Buried));
            if self.master.now >= until || ended.0 + ended.1 == self.submitted {
                return ended;
            }
            self.master.now = self.master.now + STEP;
            for (_, link, report) in Vec::from_iter(self.reports.extract_if(.., |(at, ..)| *at <= self.master.now)) {
                self.receive(link, &report);
            }
            self.tick();
        }
    }

    fn starts_on(&self, worker: u64) -> usize {
        self.starts.iter().filter(|it| **it == worker).count()
    }

    fn failing(&self) -> Vec<String> {
        self.master.scheduler.failing_workers(&self.master.queue, self.master.now).map(|it| it.reason).collect()
    }
}

fn first_is_broken(worker: u64, key: &str) -> CommandOutcome {
    if worker == 0 && key.starts_with("py") { CommandOutcome::Fails } else { CommandOutcome::Ok }
}

#[test]
fn a_broken_worker_fails_no_job_of_a_batch_is_named_and_still_gets_other_work() {
    let mut bench = PlacementBench::new(3, first_is_broken);
    bench.submit("py", 32, 3);
    assert_eq!(bench.run(9), (32, 0));
    assert_eq!(bench.failing(), ["worker w0 failed 4 jobs of batch py: exit code 1: no module named numpy"]);
    bench.submit("other", 6, 3);
    assert_eq!(bench.run(1), (38, 0));
}

#[test]
fn one_healthy_worker_among_many_broken_ones_does_the_whole_batch() {
    let mut bench =
        PlacementBench::new(8, |worker, _| if worker == 7 { CommandOutcome::Ok } else { CommandOutcome::Fails });
    bench.submit("py", 60, 3);
    assert_eq!(bench.run(31), (60, 0));
}

#[test]
fn a_batch_that_fails_everywhere_ends_quickly_and_no_job_starts_twice() {
    for (workers, jobs) in [(1, 50), (2, 1), (3, 1), (2, 100), (20, 3), (20, 1000)] {
        let mut bench = PlacementBench::new(workers, |_, _| CommandOutcome::Fails);
        bench.submit("py", jobs, 3);
        assert_eq!(bench.run(2), (0, jobs), "{workers} workers");
        assert_eq!(bench.starts.len() as u64, jobs, "{workers} workers");
        assert_eq!(bench.failing(), [""; 0]);
    }
}

#[test]
fn one_or_two_failures_are_no_evidence_even_if_other_jobs_succeed_elsewhere() {
    for jobs in [2, 3, 6, 30] {
        let mut bench = PlacementBench::new(3, |_, key| {
            if ["py0", "py1"].contains(&key) { CommandOutcome::Fails } else { CommandOutcome::Ok }
        });
        bench.submit("py", jobs, 3);
        assert_eq!((bench.run(7), bench.starts.len() as u64), ((jobs - 2, 2), jobs));
        assert_eq!(bench.failing(), [""; 0]);
    }
}

#[test]
fn a_program_that_is_not_found_is_looked_for_on_at_most_two_more_workers() {
    let mut bench = PlacementBench::new(5, |_, _| CommandOutcome::NotFound);
    bench.submit("py", 1, 3);
    assert_eq!((bench.run(2), bench.starts.len()), ((0, 1), 3));
}

#[test]
fn bad_jobs_among_good_ones_fail_and_keep_no_worker_idle() {
    let mut bench = PlacementBench::new(3, |_, key| {
        if key.ends_with(['0', '1', '2', '3', '4']) { CommandOutcome::Fails } else { CommandOutcome::Ok }
    });
    bench.submit("py", 120, 3);
    assert_eq!(bench.run(12), (60, 60));
    assert!(bench.starts.len() <= 125, "{} starts", bench.starts.len());
}

#[test]
fn a_job_with_one_attempt_never_starts_twice() {
    let mut bench = PlacementBench::new(3, first_is_broken);
    bench.submit("py", 32, 1);
    assert_eq!((bench.run(9), bench.starts.len()), ((28, 4), 32));
}

#[test]
fn a_resumed_worker_gets_the_batch_again_at_once() {
    let mut bench = PlacementBench::new(2, first_is_broken);
    bench.submit("py", 40, 3);
    bench.run(2);
    let before = bench.starts_on(0);
    bench.outcome_of = |_, _| CommandOutcome::Ok;
    bench.master.scheduler.resume_worker(&bench.master.queue, &id("w0"));
    bench.tick();
    assert_eq!((bench.starts_on(0), bench.failing().len()), (before + 2, 0));
    assert_eq!(bench.run(10), (40, 0));
}

#[test]
#[ignore = "slow: .ci/run long-units"]
fn a_job_waits_for_disk_space_on_its_only_worker_however_long_that_takes() {
    let mut bench = PlacementBench::new(1, |_, _| CommandOutcome::DiskFull);
    bench.submit("py", 1, 1);
    assert_eq!(bench.run(2000), (0, 0));
    assert!(
        bench.starts.len() > 100 && bench.master.scheduler.any_worker_disk_full(&bench.master.queue, bench.master.now)
    );
    bench.outcome_of = |_, _| CommandOutcome::Ok;
    assert_eq!(bench.run(17), (1, 0));
}

#[test]
fn many_unbatched_commands_count_as_a_batch_but_failures_of_a_few_are_final() {
    let mut bench = PlacementBench::new(2, first_is_broken);
    for (count, ended) in [(20, (20, 0)), (4, (22, 2))] {
        bench.submitted += count;
        (0..count).for_each(|_| bench.receive(CLIENT, &json!({"TASK": "SUBMIT", "SERVICE": "shell", "PARAMS": "py"})));
        assert_eq!(bench.run(11), ended);
        bench.master.now = bench.master.now + Duration::from_secs(3);
        bench.tick();
    }
}

#[test]
fn a_setup_that_fails_on_some_workers_costs_no_attempt() {
    let mut bench =
        PlacementBench::new(3, |worker, _| if worker < 2 { CommandOutcome::SetupFails } else { CommandOutcome::Ok });
    bench.submit("py", 20, 1);
    assert_eq!(bench.run(30), (20, 0));
    assert_eq!(bench.failing().len(), 2);
}

#[test]
fn a_setup_that_fails_everywhere_ends_all_jobs_at_once() {
    for workers in 1..=3 {
        let mut bench = PlacementBench::new(workers, |_, _| CommandOutcome::SetupFails);
        bench.submit("py", 20, 3);
        assert_eq!(bench.run(1), (0, 20), "{workers} workers");
    }
}

#[test]
fn jobs_wait_for_a_worker_that_sees_their_dataset_and_fail_at_once_if_there_is_none() {
    let mut bench = PlacementBench::new(3, |worker, key| {
        if worker == 2 && key.starts_with("seen") { CommandOutcome::Ok } else { CommandOutcome::NoDataset }
    });
    bench.submit("seen", 20, 1);
    assert_eq!(bench.run(30), (20, 0));
    bench.submit("changed", 20, 3);
    assert_eq!(bench.run(1), (20, 20));
}

#[test]
fn a_job_does_not_wait_because_workers_have_lacked_the_directories_of_other_jobs() {
    let mut bench = PlacementBench::new(2, |_, _| CommandOutcome::NoDataset);
    for nth in 1..=20 {
        let job =
            json!({"TASK": "SUBMIT", "SERVICE": "shell", "PARAMS": {"line": "ls", "dir": format!("/home/{nth}")}});
        bench.submitted += 1;
        bench.receive(CLIENT, &job);
        assert_eq!(bench.run(1), (0, nth));
    }
    assert_eq!((bench.starts_on(0), bench.starts_on(1)), (20, 20));
}

#[test]
fn a_function_that_raises_is_not_called_again_elsewhere() {
    let mut bench = PlacementBench::new(3, |_, _| CommandOutcome::Raises);
    bench.submit("py", 12, 3);
    assert_eq!(bench.run(1), (0, 12));
    assert_eq!((bench.starts.len(), bench.failing().len()), (12, 0));
}

#[test]
fn a_worker_with_a_slow_link_gets_only_jobs_that_do_not_delay_the_batch() {
    // Worker 0 takes 10 s to upload its outputs. In that time, worker 1 runs 20 jobs.
    for (jobs, starts) in [(12, 2..3), (60, 18..24)] {
        let mut bench = PlacementBench::new(2, |_, _| CommandOutcome::Ok);
        bench.submit("large", jobs, 3);
        while bench.count(JobStatus::Ok) < jobs {
            assert!(!bench.reports.is_empty());
            for (_, link, report) in &bench.reports {
                let job_id = mutirao_wire::JobId::new(report["JOB_ID"].as_str().unwrap()).unwrap();
                let took = if link.0 == 0 { STEP * 200 } else { STEP };
                bench.master.scheduler.on_outputs_uploaded(
                    &bench.master.queue,
                    &mutirao_wire::Attempt { job_id, attempt: 1 },
                    5 << 20,
                    took,
                    bench.master.now,
                );
            }
            bench.run(1);
        }
        assert!(starts.contains(&bench.starts_on(0)), "{:?}", bench.starts);
        bench.starts.clear();
        bench.submit("without_files", 4, 3);
        assert_eq!(bench.starts_on(0), 2);
    }
}

#[test]
fn a_job_does_not_wait_for_a_worker_that_lacks_its_dataset_because_other_jobs_succeed_there() {
    let mut bench = Bench::with_gpu(1);
    for name in ["good", "lacking"] {
        bench.submit(name, json!({"SERVICE": "shell"}));
    }
    bench.end("good");
    let lacking = bench.number("lacking");
    let Bench { mut scheduler, mut queue, farm, now, .. } = bench;
    let site = FailureSite { worker: &id("w"), name: "w".to_owned(), lender: None, gpu: None };
    let others = AlternativeWorkers { local: vec![id("w")], sites: vec![Site::of(&id("w"))], may_borrow: true };
    // The job stays queued during the worker's first backoff, which gives lenders time to offer another worker.
    for (attempt, status) in [(1, JobStatus::Queued), (2, JobStatus::Nok)] {
        let attempt = Attempt { job_id: queue.id(lacking), attempt };
        let outcome = Outcome::Failed { detail: String::new(), result: None, retry: false, cause: Cause::Other };
        scheduler.on_attempt_failed(&mut queue, &attempt, &site, outcome.because(Cause::NoDataset), &others, now);
        assert_eq!(queue.report().view(lacking, now, false).unwrap().status, status);
        scheduler.review_failures(&mut queue, &farm, &|_, _| true, now + Duration::from_secs(3));
        queue.start(lacking, site.worker, now);
    }
}
