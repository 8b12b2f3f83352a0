//! Sends status reports to the course's supervisor, a server that collects them from the masters of a class. A report
//! has the same figures as `LOAD`, `WORKERS`, `LOANS`, `JOBS` and `NODES` at that moment.

use mutirao_state_machine::Output;
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{
    EventKind, MasterReport, NeighbourReport, Permille, Role, Status, TasksReport, ThresholdsReport, quote,
};

use super::subjects::StatusReporter;
use crate::report::{REPORT_INTERVAL, ReachabilityChange};

/// A threshold value so high that it is never reached, which disables the threshold.
const NEVER: Permille = Permille::MAX;

/// The maximum length of a failed report's error message. It is generous because certificate errors are long.
const MAX_REASON_CHARS: usize = 300;

impl StatusReporter<'_> {
    /// Sends a report if it is due. Called after all effects of an input, so that the figures include them.
    pub(super) fn report_if_due(&mut self, now: Time) {
        let Some(reports) = self.reports.as_mut().filter(|_| !self.own.stopped) else { return };
        if reports.take_due(now) {
            let report = Box::new(self.report(now));
            self.outbox.outputs.push_back(Output::Report(report));
        }
    }

    /// Handles the outcome of a report.
    pub(super) fn on_report_result(&mut self, outcome: Result<(), String>) {
        let Some(reports) = &mut self.reports else { return };
        let address = self.own.config.supervisor.clone();
        match reports.record_result(outcome) {
            None => {}
            Some(ReachabilityChange::Reached) => {
                let detail = format!(
                    "reports reach the class supervisor (--supervisor), one every {} s",
                    Seconds(REPORT_INTERVAL)
                );
                self.outbox.event(EventKind::SupervisorReached, None, address, detail);
            }
            Some(ReachabilityChange::Unreachable(reason)) => {
                let reason = quote(&reason, MAX_REASON_CHARS);
                let every = Seconds(REPORT_INTERVAL);
                let detail = format!(
                    "reports do not reach the class supervisor (--supervisor): {reason}; retrying every \
                     {every} s"
                );
                self.outbox.event(EventKind::SupervisorUnreachable, None, address, detail);
            }
        }
    }

    /// Builds the status report for the course's supervisor.
    fn report(&self, now: Time) -> MasterReport {
        let load = self.load.report();
        let config = self.load.config();
        let (completed, failed) = self.queue.finished_counts();
        let oldest = self.queue.oldest_queued(now).unwrap_or_default();
        MasterReport {
            server_id: self.own.identity.server_id.clone(),
            cpu: load.cpu,
            workers: self.roster().report(),
            tasks: TasksReport { pending: load.pending, running: load.running, completed, failed, oldest },
            thresholds: ThresholdsReport {
                max_tasks: config.capacity,
                release_tasks: config.release,
                warn_cpu: if config.cpu_threshold.get() == 0 { NEVER } else { config.cpu_threshold },
                warn_memory: NEVER,
            },
            neighbours: self.neighbours_report(now),
        }
    }

    fn neighbours_report(&self, now: Time) -> Vec<NeighbourReport> {
        // Third-party nodes do not state their role. They count as masters, because nobody configures a worker as a
        // peer.
        let masters = self
            .registry
            .view(now)
            .into_iter()
            .filter(|entry| entry.role != Some(Role::Worker) && !entry.is_second_address());
        let neighbours = masters.map(|entry| NeighbourReport {
            server: entry.key,
            available: entry.status == Status::Alive,
            silent: entry.last_seen,
        });
        neighbours.collect()
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::time::Duration;

    use crate::Input;
    use mutirao_loans::whole::LoanConfig;
    use mutirao_state_machine::{Command, Config, Identity, LinkId, LoadConfig, LoadSample, QueueConfig, WorkerConfig};
    use mutirao_wire::{
        Attempt, Body, BorrowedWorker, Durability, Event, HeartbeatAnswer, JobsAnswer, LoanState, LoansAnswer, Message,
        NodesQuery, ServerId, WorkerState, WorkerView, WorkersReport, decode,
    };

    use super::*;
    use crate::node::Node;

    fn at(ms: u64) -> Time {
        Time::ZERO + Duration::from_millis(ms)
    }

    fn socket(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    /// A master with a supervisor, and its outputs.
    struct ReportHarness {
        node: Node,
        now: Time,
        reports: Vec<(Time, MasterReport)>,
        events: Vec<Event>,
        opened: Vec<LinkId>,
        /// All sent messages, with their links.
        sent: Vec<(LinkId, Message)>,
    }

    impl ReportHarness {
        fn new(peers: &[&str]) -> ReportHarness {
            let config = Config {
                supervisor: Some("lab:8000".parse().unwrap()),
                peers: peers.iter().map(|peer| peer.parse().unwrap()).collect(),
                // Long enough that no peer or worker times out during the test.
                timeout: Duration::from_secs(60),
                forget_owner: Duration::from_secs(120),
                queue: QueueConfig { durability: Durability::Memory, attempts: 1, ..QueueConfig::default() },
                load: LoadConfig { capacity: 50, release: 20, ..LoadConfig::default() },
                ..Config::default()
            };
            let identity = Identity { server_id: ServerId::new("alpha").unwrap(), name: "a".to_owned() };
            let mut node = Node::new(config, identity, 7, at(0)).unwrap();
            node.lend(LoanConfig { keep: 0, ..LoanConfig::default() }, 1, 3, at(0)).unwrap();
            let mut harness = ReportHarness {
                node,
                now: at(0),
                reports: Vec::new(),
                events: Vec::new(),
                opened: Vec::new(),
                sent: Vec::new(),
            };
            harness.feed(Input::Tick);
            harness
        }

        fn feed(&mut self, input: Input) {
            self.node.handle(input, self.now);
            while let Some(output) = self.node.poll_output() {
                match output {
                    Output::Report(report) => self.reports.push((self.now, *report)),
                    Output::Event(event) => self.events.push(*event),
                    Output::Open { link, .. } => self.opened.push(link),
                    Output::Send { link, message } => self.sent.push((link, message)),
                    _ => {}
                }
            }
        }

        fn until(&mut self, ms: u64) {
            while let Some(due) = self.node.deadline().filter(|due| *due <= at(ms)) {
                self.now = due;
                self.feed(Input::Tick);
            }
            self.now = at(ms);
        }

        fn open_link(&mut self, link: LinkId, remote: &str) {
            self.feed(Input::LinkOpened { link, local: socket("10.0.0.1:9101"), remote: socket(remote) });
        }

        fn receive(&mut self, link: LinkId, line: &str) {
            let message = decode(line.as_bytes()).unwrap_or_else(|error| panic!("{line}: {error:?}"));
            self.feed(Input::Message { link, message });
        }

        /// Sends a request on a fresh link, and returns the answer.
        fn ask(&mut self, line: &str) -> Body {
            let link = LinkId(1000);
            self.open_link(link, "127.0.0.1:40000");
            self.sent.clear();
            self.receive(link, line);
            let answer = self.sent.pop().unwrap_or_else(|| panic!("no answer to {line}"));
            self.feed(Input::LinkClosed { link, reason: "done".to_owned() });
            assert_eq!(answer.0, link);
            answer.1.body
        }

        fn workers(&mut self) -> Vec<WorkerView> {
            match self.ask(r#"{"TASK":"WORKERS"}"#) {
                Body::WorkersAnswer(answer) => answer.workers,
                other => panic!("{other:?}"),
            }
        }

        fn loans(&mut self) -> LoansAnswer {
            match self.ask(r#"{"TASK":"LOANS"}"#) {
                Body::LoansAnswer(answer) => *answer,
                other => panic!("{other:?}"),
            }
        }

        fn jobs(&mut self) -> JobsAnswer {
            match self.ask(r#"{"TASK":"JOBS"}"#) {
                Body::JobsAnswer(answer) => *answer,
                other => panic!("{other:?}"),
            }
        }

        /// The attempts that were assigned on a link, in order.
        fn assigned(&self, link: LinkId) -> Vec<Attempt> {
            let orders = self.sent.iter().filter(|(to, _)| *to == link);
            let attempt = |(_, message): &(LinkId, Message)| match &message.body {
                Body::Job(order) => Some(order.attempt.clone()),
                _ => None,
            };
            orders.filter_map(attempt).collect()
        }
    }

    fn native(id: &str, slots: u32, service: &str) -> String {
        format!(
            r#"{{"WORKER":"ALIVE","WORKER_UUID":"{id}","NAME":"{id}","SLOTS":{slots},"SERVICES":["{service}"],"JOBS":[]}}"#
        )
    }

    fn submit(service: &str) -> String {
        format!(r#"{{"TASK":"SUBMIT","SERVICE":"{service}"}}"#)
    }

    /// A master with three local workers (one running two jobs in three slots, one lent, one disconnected), a borrowed
    /// worker, waiting jobs, and two peers.
    fn scenario() -> ReportHarness {
        let mut harness = ReportHarness::new(&["10.0.0.2:9101", "10.0.0.3:9101"]);
        let a1 = LinkId(2);
        let a2 = LinkId(4);
        let a3 = LinkId(6);
        let guest = LinkId(8);
        let client = LinkId(10);
        let beta = LinkId(12);
        for (link, remote) in [(a1, 1), (a2, 2), (a3, 3), (guest, 4), (client, 5)] {
            harness.open_link(link, &format!("127.0.0.1:5000{remote}"));
        }
        let sample = LoadSample { cpu: Permille::new(300), memory: Permille::new(500) };
        harness.feed(Input::LoadSample(sample));
        // The first peer answers like a third-party program. The second never answers.
        let peer = harness.opened[0];
        harness.open_link(peer, "10.0.0.2:9101");
        let answer = HeartbeatAnswer { server_id: ServerId::new("beta").unwrap(), presence: None, details: None };
        harness.feed(Input::Message { link: peer, message: Message::plain(Body::HeartbeatAnswer(answer)) });
        harness.until(1000);
        harness.receive(a1, &native("a1", 3, "x"));
        harness.receive(a2, &native("a2", 2, "query"));
        harness.receive(a3, &native("a3", 4, "y"));
        harness.receive(guest, r#"{"WORKER":"ALIVE","WORKER_UUID":"g1","SERVER_UUID":"gamma"}"#);
        for _ in 0..4 {
            harness.receive(client, &submit("x"));
        }
        let attempts = harness.assigned(a1);
        assert_eq!(attempts.len(), 3, "as many as it has slots");
        for (attempt, end) in attempts.iter().zip([r#""STATUS":"OK""#, r#""STATUS":"NOK","RETRY":false"#]) {
            let job = &attempt.job_id;
            let number = attempt.attempt;
            harness.receive(
                a1,
                &format!(r#"{{{end},"TASK":"JOB","WORKER_UUID":"a1","JOB_ID":"{job}","ATTEMPT":{number}}}"#),
            );
        }
        harness.until(4000);
        for _ in 0..5 {
            harness.receive(client, &submit("nobody"));
        }
        harness.feed(Input::LinkClosed { link: a3, reason: "cut".to_owned() });
        harness.open_link(beta, "10.0.0.2:60000");
        let request = r#"{"type":"request_help","request_id":"1","payload":{"master_id":"beta","current_load":150,"capacity":100,"workers_needed":1,"master_address":"10.0.0.2:9101"}}"#;
        harness.receive(beta, request);
        harness.until(10_000);
        harness
    }

    #[test]
    fn the_report_matches_the_state_of_the_farm() {
        let mut harness = scenario();
        let times: Vec<Time> = harness.reports.iter().map(|(when, _)| *when).collect();
        assert_eq!(times, [at(0), at(10_000)]);
        let (_, empty) = &harness.reports[0];
        assert_eq!((empty.workers.clone(), empty.tasks), (WorkersReport::default(), TasksReport::default()));
        let (_, report) = harness.reports.pop().unwrap();
        let away = |out, peer: &str| BorrowedWorker { out, peer: peer.to_owned() };
        let workers = WorkersReport {
            registered: 4,
            // Two of six slots are busy: a1 has three slots, the draining a2 has two, and the borrowed worker has one.
            // a3 is disconnected.
            utilization: Permille::of(2, 6),
            alive: 3,
            idle: 1,
            failed: 1,
            home: 2,
            available: 2,
            away_from_home: vec![away(true, "beta"), away(false, "gamma")],
        };
        assert_eq!(report.workers, workers);
        let oldest = Duration::from_millis(6000);
        assert_eq!(report.tasks, TasksReport { pending: 5, running: 2, completed: 1, failed: 1, oldest });
        let thresholds = ThresholdsReport {
            max_tasks: 50,
            release_tasks: 20,
            warn_cpu: Permille::new(700),
            warn_memory: Permille::MAX,
        };
        assert_eq!((report.thresholds, report.cpu), (thresholds, Permille::new(300)));
        let [unknown, known] = report.neighbours.as_slice() else { panic!("{report:?}") };
        assert_eq!(unknown, &NeighbourReport { server: "10.0.0.3:9101".to_owned(), available: false, silent: None });
        assert_eq!((known.server.as_str(), known.available), ("beta", true));
        assert!(known.silent.is_some());
    }

    #[test]
    fn the_report_matches_the_answers_to_queries() {
        let mut harness = scenario();
        let (_, report) = harness.reports.pop().unwrap();
        let load = harness.node.load().load;
        let tasks = report.tasks;
        assert_eq!((tasks.pending, tasks.running, report.cpu), (load.pending, load.running, load.cpu));
        let workers = harness.workers();
        let count = |wanted: &[WorkerState]| workers.iter().filter(|it| wanted.contains(&it.status)).count() as u64;
        assert_eq!((report.workers.registered, load.workers), (workers.len() as u64, workers.len() as u64));
        assert_eq!(report.workers.idle, count(&[WorkerState::Idle]));
        assert_eq!(report.workers.alive, workers.len() as u64 - count(&[WorkerState::Away]));
        assert_eq!(report.workers.failed, count(&[WorkerState::Away, WorkerState::Quarantined]));
        let there = workers.iter().filter(|it| it.status != WorkerState::Away);
        let used = there.fold((0, 0), |(running, slots), it| (running + it.running, slots + it.slots.max(it.running)));
        assert_eq!(report.workers.utilization, Permille::of(u64::from(used.0), u64::from(used.1)));
        let loans = harness.loans();
        let ways = |out| report.workers.away_from_home.iter().filter(|one| one.out == out).count() as u64;
        assert_eq!((ways(true), ways(false), report.workers.home), (loans.lent, loans.borrowed, loans.local));
        let live = loans.loans.iter().filter(|loan| loan.status != LoanState::Ended);
        let mut listed: Vec<BorrowedWorker> =
            live.map(|loan| BorrowedWorker { out: loan.out, peer: loan.peer.clone() }).collect();
        listed.sort_by_key(|one| !one.out);
        assert_eq!(report.workers.away_from_home, listed);
        let jobs = harness.jobs();
        assert_eq!((tasks.completed, tasks.failed), (jobs.counts.ok, jobs.counts.nok + jobs.counts.buried));
        assert_eq!(Some(tasks.oldest), jobs.oldest);
        let Body::NodesAnswer(nodes) = harness.node.members().nodes(&NodesQuery::default(), None, harness.now).clone()
        else {
            panic!()
        };
        let nodes: Vec<NeighbourReport> = nodes
            .nodes
            .into_iter()
            .map(|it| NeighbourReport { server: it.key, available: it.status == Status::Alive, silent: it.last_seen })
            .collect();
        assert_eq!(report.neighbours, nodes);
    }

    #[test]
    fn finished_jobs_are_counted_even_after_their_results_expire() {
        let mut harness = ReportHarness::new(&[]);
        harness.node.queue = mutirao_queue::queue::Queue::new(
            QueueConfig { durability: Durability::Memory, keep_results: 0, attempts: 1, ..QueueConfig::default() },
            &ServerId::new("alpha").unwrap(),
            1,
        );
        let worker = LinkId(2);
        let client = LinkId(4);
        harness.open_link(worker, "127.0.0.1:50001");
        harness.open_link(client, "127.0.0.1:50002");
        harness.receive(worker, &native("w", 5, "x"));
        (0..5).for_each(|_| harness.receive(client, &submit("x")));
        for (nth, attempt) in harness.assigned(worker).into_iter().enumerate() {
            let end = if nth < 3 { r#""STATUS":"OK""# } else { r#""STATUS":"NOK","RETRY":false"# };
            let job = attempt.job_id;
            let number = attempt.attempt;
            let line = format!(r#"{{{end},"TASK":"JOB","WORKER_UUID":"w","JOB_ID":"{job}","ATTEMPT":{number}}}"#);
            harness.receive(worker, &line);
        }
        harness.until(10_000);
        assert_eq!(harness.jobs().counts.ok, 0, "nothing is kept of those that were OK");
        let (_, report) = harness.reports.pop().unwrap();
        assert_eq!((report.tasks.completed, report.tasks.failed), (3, 2));
    }

    #[test]
    fn only_changes_in_the_supervisors_reachability_produce_events() {
        let mut harness = ReportHarness::new(&[]);
        let failed = || Input::Reported(Err("connection refused".to_owned()));
        for input in [Input::Reported(Ok(())), Input::Reported(Ok(())), failed(), failed(), failed()] {
            harness.feed(input);
        }
        harness.feed(Input::Reported(Ok(())));
        let kinds: Vec<EventKind> = harness.events.iter().map(|event| event.kind).collect();
        let reached = EventKind::SupervisorReached;
        let lost = EventKind::SupervisorUnreachable;
        assert_eq!(kinds, [reached, lost, reached]);
        let event = &harness.events[1];
        assert_eq!(event.address, Some("lab:8000".parse().unwrap()));
        let reported = "reports do not reach the class supervisor (--supervisor): connection refused; retrying \
             every 10.0 s";
        assert_eq!(event.detail, reported);
    }

    #[test]
    fn no_reports_are_sent_after_stopping_or_without_a_supervisor() {
        let mut harness = ReportHarness::new(&[]);
        harness.feed(Input::Command(Command::Stop));
        harness.until(60_000);
        assert_eq!(harness.reports.len(), 1, "the one of the start");
        let identity = Identity { server_id: ServerId::new("alpha").unwrap(), name: "a".to_owned() };
        let mut node = Node::new(Config::default(), identity, 7, at(0)).unwrap();
        node.handle(Input::Tick, at(0));
        node.handle(Input::Reported(Err("nobody asked".to_owned())), at(0));
        node.handle(Input::Tick, at(60_000));
        let outputs: Vec<Output> = std::iter::from_fn(|| node.poll_output()).collect();
        assert!(!outputs.iter().any(|output| matches!(output, Output::Report(_) | Output::Event(_))), "{outputs:?}");
    }

    #[test]
    fn a_worker_has_no_supervisor() {
        let worker = Some(WorkerConfig { masters: Vec::new(), slots: 1, grace: Duration::ZERO });
        let supervisor = Some("lab:8000".parse().unwrap());
        let config = Config { role: Role::Worker, worker, supervisor, ..Config::default() };
        let error = config.check().unwrap_err().to_string();
        assert_eq!(
            error,
            "supervisor is lab:8000; expected no supervisor on a worker, because its master reports for it"
        );
    }

    #[test]
    fn a_disabled_cpu_threshold_is_reported_as_unreachably_high() {
        let identity = Identity { server_id: ServerId::new("alpha").unwrap(), name: "a".to_owned() };
        let load = LoadConfig { cpu_threshold: Permille::new(0), ..LoadConfig::default() };
        let config = Config { load, ..Config::default() };
        let mut node = Node::new(config, identity, 7, at(0)).unwrap();
        assert_eq!(node.status_reporter().report(at(0)).thresholds.warn_cpu, Permille::MAX);
    }
}
