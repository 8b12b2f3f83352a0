//! Batches of commands on own workers, of which some are broken. A job's `KEY` is its batch and its number.

use std::time::Duration;

use mutirao_state_machine::refusals::DISK_IS_FULL;
use mutirao_state_machine::{Config, Identity, Input, LinkId, Output, QueueConfig};
use mutirao_wire::cause::Cause;
use mutirao_wire::setup::{RAISED, SETUP_FAILED};
use mutirao_wire::time::Time;
use mutirao_wire::{Body, Durability, JobStatus, ServerId, decode};
use serde_json::{Value, json};

use crate::node::Node;

const CLIENT: LinkId = LinkId(1000);
const STEP: Duration = Duration::from_millis(50);

/// How a command ends. A success takes a second, and a failure one [`STEP`].
#[derive(Clone, Copy)]
enum End {
    Ok,
    Fails,
    NoRoom,
    SetupFails,
    Raises,
    NoDataset,
}

/// A master with workers `w0`, `w1`, ... of two slots each.
struct Lab {
    node: Node,
    now: Time,
    /// The end of a job, by worker and key.
    end_of: fn(u64, &str) -> End,
    reports: Vec<(Time, LinkId, Value)>,
    /// The worker of each start.
    starts: Vec<u64>,
    submitted: u64,
}

impl Lab {
    fn new(workers: u64, end_of: fn(u64, &str) -> End) -> Lab {
        let queue = QueueConfig { durability: Durability::Memory, ..QueueConfig::default() };
        let hour = Duration::from_secs(3600);
        let config = Config { queue, timeout: hour, forget: hour * 2, forget_owner: hour * 2, ..Config::default() };
        let identity = Identity { server_id: ServerId::new("master").unwrap(), name: "m".to_owned() };
        let node = Node::new(config, identity, 1, Time::ZERO).unwrap();
        let mut lab = Lab { node, now: Time::ZERO, end_of, reports: Vec::new(), starts: Vec::new(), submitted: 0 };
        let at = std::net::SocketAddr::from(([127, 0, 0, 1], 9101));
        lab.give(Input::LinkOpened { link: CLIENT, local: at, remote: at });
        for nth in 0..workers {
            let link = LinkId(nth * 2);
            lab.give(Input::LinkOpened { link, local: at, remote: at });
            lab.says(
                link,
                &json!({"WORKER": "ALIVE", "WORKER_UUID": format!("w{nth}"), "SLOTS": 2, "SERVICES": ["shell"]}),
            );
        }
        lab
    }

    fn give(&mut self, input: Input) {
        self.node.handle(input, self.now);
        while let Some(output) = self.node.poll_output() {
            let Output::Send { link, message } = output else { continue };
            let Body::Job(order) = message.body else { continue };
            let worker = link.0 / 2;
            let printed = json!({"EXIT": 1, "STDERR": "Traceback\nno module named numpy\n"});
            let (steps, mut report) = match (self.end_of)(worker, order.params.as_str().trim_matches('"')) {
                End::Ok => (20, json!({"STATUS": "OK"})),
                End::Fails => (1, json!({"STATUS": "NOK", "RETRY": false, "DETAIL": "exit code 1", "RESULT": printed})),
                End::NoRoom => (1, json!({"STATUS": "NOK", "RETRY": true, "DETAIL": format!("{DISK_IS_FULL}: x")})),
                End::SetupFails => {
                    (1, json!({"STATUS": "NOK", "RETRY": false, "DETAIL": format!("{SETUP_FAILED}: x")}))
                }
                End::NoDataset => (1, json!({"STATUS": "NOK", "RETRY": false, "DETAIL": "x", "CAUSE": "NO_DATASET"})),
                End::Raises => (1, json!({"STATUS": "NOK", "RETRY": false, "DETAIL": format!("{RAISED}KeyError")})),
            };
            report["TASK"] = "JOB".into();
            report["WORKER_UUID"] = format!("w{worker}").into();
            report["JOB_ID"] = order.attempt.job_id.as_str().into();
            report["ATTEMPT"] = order.attempt.attempt.into();
            self.reports.push((self.now + STEP * steps, link, report));
            self.starts.push(worker);
        }
    }

    fn says(&mut self, link: LinkId, line: &Value) {
        let mut message = decode(line.to_string().as_bytes()).unwrap();
        // The session of a real link adds the cause.
        if line["CAUSE"] == "NO_DATASET" {
            message.body = message.body.because(Cause::NoDataset);
        }
        self.give(Input::Message { link, message });
    }

    fn submit(&mut self, batch: &str, count: u64, attempts: u32) {
        self.submitted += count;
        for key in (0..count).map(|nth| format!("{batch}{nth}")) {
            let job =
                json!({"TASK": "SUBMIT", "SERVICE": "shell", "PARAMS": key, "BATCH": batch, "ATTEMPTS": attempts});
            self.says(CLIENT, &job);
        }
    }

    fn count(&self, status: JobStatus) -> u64 {
        self.node.queue.counts_by_service().iter().map(|counts| counts.reached(status)).sum()
    }

    /// Runs until all jobs have ended, or for this long. Returns how many have succeeded, and how many have failed.
    fn run(&mut self, seconds: u64) -> (u64, u64) {
        let until = self.now + Duration::from_secs(seconds);
        loop {
            let ended = (self.count(JobStatus::Ok), self.count(JobStatus::Nok) + self.count(JobStatus::Buried));
            if self.now >= until || ended.0 + ended.1 == self.submitted {
                return ended;
            }
            self.now = self.now + STEP;
            for (_, link, report) in Vec::from_iter(self.reports.extract_if(.., |(at, ..)| *at <= self.now)) {
                self.says(link, &report);
            }
            self.give(Input::Tick);
        }
    }

    fn starts_on(&self, worker: u64) -> usize {
        self.starts.iter().filter(|it| **it == worker).count()
    }

    fn failing(&self) -> Vec<String> {
        self.node.queue.failing_workers(self.now).map(|it| it.reason).collect()
    }
}

fn first_is_broken(worker: u64, key: &str) -> End {
    if worker == 0 && key.starts_with("py") { End::Fails } else { End::Ok }
}

#[test]
fn a_broken_worker_fails_no_job_of_a_batch_is_named_and_still_gets_other_work() {
    let mut lab = Lab::new(3, first_is_broken);
    lab.submit("py", 32, 3);
    assert_eq!(lab.run(9), (32, 0));
    assert_eq!(lab.failing(), ["worker w0 failed 4 jobs of batch py: exit code 1: no module named numpy"]);
    lab.submit("other", 6, 3);
    assert_eq!(lab.run(1), (38, 0));
}

#[test]
fn one_healthy_worker_among_many_broken_ones_does_the_whole_batch() {
    let mut lab = Lab::new(8, |worker, _| if worker == 7 { End::Ok } else { End::Fails });
    lab.submit("py", 60, 3);
    assert_eq!(lab.run(31), (60, 0));
}

#[test]
fn a_batch_that_fails_everywhere_ends_quickly_and_few_jobs_start_twice() {
    for (workers, jobs) in [(1, 50), (2, 1), (2, 100), (20, 3), (20, 1000)] {
        let mut lab = Lab::new(workers, |_, _| End::Fails);
        lab.submit("py", jobs, 3);
        assert_eq!(lab.run(2), (0, jobs), "{workers} workers");
        assert!(lab.starts.len() as u64 <= jobs + 2, "{} starts of {jobs} jobs", lab.starts.len());
        assert_eq!(lab.failing(), [""; 0]);
    }
}

#[test]
fn bad_jobs_among_good_ones_fail_and_keep_no_worker_idle() {
    let mut lab = Lab::new(3, |_, key| if key.ends_with(['0', '1', '2', '3', '4']) { End::Fails } else { End::Ok });
    lab.submit("py", 120, 3);
    assert_eq!(lab.run(12), (60, 60));
    assert!(lab.starts.len() <= 125, "{} starts", lab.starts.len());
}

#[test]
fn a_job_with_one_attempt_never_starts_twice() {
    let mut lab = Lab::new(3, first_is_broken);
    lab.submit("py", 32, 1);
    assert_eq!((lab.run(9), lab.starts.len()), ((28, 4), 32));
}

#[test]
fn a_resumed_worker_gets_the_batch_again_at_once() {
    let mut lab = Lab::new(2, first_is_broken);
    lab.submit("py", 40, 3);
    lab.run(2);
    let before = lab.starts_on(0);
    lab.end_of = |_, _| End::Ok;
    lab.says(CLIENT, &json!({"TASK": "CONTROL", "ACTION": "RESUME", "WORKER_UUID": "w0"}));
    assert_eq!((lab.starts_on(0), lab.failing().len()), (before + 2, 0));
    assert_eq!(lab.run(10), (40, 0));
}

#[test]
#[ignore = "slow: .ci/run long-units"]
fn a_job_waits_for_room_on_its_only_worker_however_long_that_takes() {
    let mut lab = Lab::new(1, |_, _| End::NoRoom);
    lab.submit("py", 1, 1);
    assert_eq!(lab.run(2000), (0, 0));
    assert!(lab.starts.len() > 100 && lab.node.queue.has_full_worker(lab.now));
    lab.end_of = |_, _| End::Ok;
    assert_eq!(lab.run(17), (1, 0));
}

#[test]
fn many_commands_without_a_batch_count_as_one_and_a_few_are_believed() {
    let mut lab = Lab::new(2, first_is_broken);
    for (count, ended) in [(20, (20, 0)), (4, (22, 2))] {
        lab.submitted += count;
        (0..count).for_each(|_| lab.says(CLIENT, &json!({"TASK": "SUBMIT", "SERVICE": "shell", "PARAMS": "py"})));
        assert_eq!(lab.run(11), ended);
        lab.now = lab.now + Duration::from_secs(3);
        lab.give(Input::Tick);
    }
}

#[test]
fn a_setup_that_fails_on_some_workers_costs_no_attempt() {
    let mut lab = Lab::new(3, |worker, _| if worker < 2 { End::SetupFails } else { End::Ok });
    lab.submit("py", 20, 1);
    assert_eq!(lab.run(30), (20, 0));
    assert_eq!(lab.failing().len(), 2);
}

#[test]
fn a_setup_that_fails_everywhere_ends_all_jobs_at_once() {
    for workers in 1..=3 {
        let mut lab = Lab::new(workers, |_, _| End::SetupFails);
        lab.submit("py", 20, 3);
        assert_eq!(lab.run(1), (0, 20), "{workers} workers");
    }
}

#[test]
fn jobs_wait_for_a_worker_that_sees_their_dataset_and_fail_at_once_if_there_is_none() {
    let mut lab =
        Lab::new(3, |worker, key| if worker == 2 && key.starts_with("seen") { End::Ok } else { End::NoDataset });
    lab.submit("seen", 20, 1);
    assert_eq!(lab.run(30), (20, 0));
    lab.submit("changed", 20, 3);
    assert_eq!(lab.run(1), (20, 20));
}

#[test]
fn a_function_that_raises_is_not_called_again_elsewhere() {
    let mut lab = Lab::new(3, |_, _| End::Raises);
    lab.submit("py", 12, 3);
    assert_eq!(lab.run(1), (0, 12));
    assert_eq!((lab.starts.len(), lab.failing().len()), (12, 0));
}

#[test]
fn a_worker_with_a_slow_link_gets_only_jobs_that_do_not_delay_the_batch() {
    // Worker 0 takes 10 s for a delivery. In that time, worker 1 runs 20 jobs.
    for (jobs, starts) in [(12, 2..3), (60, 18..24)] {
        let mut lab = Lab::new(2, |_, _| End::Ok);
        lab.submit("large", jobs, 3);
        while lab.count(JobStatus::Ok) < jobs {
            assert!(!lab.reports.is_empty());
            for (_, link, report) in &lab.reports {
                let job_id = mutirao_wire::JobId::new(report["JOB_ID"].as_str().unwrap()).unwrap();
                let took = if link.0 == 0 { STEP * 200 } else { STEP };
                lab.node.queue.delivered(&mutirao_wire::Attempt { job_id, attempt: 1 }, 5 << 20, took, lab.now);
            }
            lab.run(1);
        }
        assert!(starts.contains(&lab.starts_on(0)), "{:?}", lab.starts);
        lab.starts.clear();
        lab.submit("without_files", 4, 3);
        assert_eq!(lab.starts_on(0), 2);
    }
}
