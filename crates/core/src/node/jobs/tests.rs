//! Tests of how a node answers requests about jobs.

use crate::Input;
use mutirao_state_machine::{Config, Identity, LinkId, Output, QueueConfig, StateMachine};
use mutirao_wire::{Attempt, Durability, JobStatus, Message, NativeWorker, ServerId, ServiceOffer, WorkerAlive};
use mutirao_wire::{JobsQuery, Json, ServiceName};
use proptest::prelude::*;

use super::*;
use crate::node::Node;

fn node(durability: Durability) -> Node {
    let config = Config { queue: QueueConfig { durability, ..QueueConfig::default() }, ..Config::default() };
    let identity = Identity { server_id: ServerId::new("master").unwrap(), name: "m".to_owned() };
    let mut node = Node::new(config, identity, 1, Time::ZERO).unwrap();
    for link in [0, 2, 4, 6, 8] {
        let at = std::net::SocketAddr::from(([127, 0, 0, 1], 9101));
        node.handle(Input::LinkOpened { link: LinkId(link), local: at, remote: at }, Time::ZERO);
    }
    node
}

fn job(service: &str, method: &str) -> Submit {
    Submit::new(ServiceName::new(service).unwrap(), ServiceName::new(method).unwrap(), Json::null())
}

fn exchange(node: &mut Node, link: u64, body: Body, now: Time) -> Vec<Body> {
    node.handle(Input::Message { link: LinkId(link), message: Message::plain(body) }, now);
    sent_on(node, link)
}

fn sent_on(node: &mut Node, link: u64) -> Vec<Body> {
    let outputs = std::iter::from_fn(|| node.poll_output());
    let lines = outputs.filter_map(|output| match output {
        Output::Send { link: to, message } if to == LinkId(link) => Some(message.body),
        _ => None,
    });
    lines.collect()
}

#[test]
fn a_wait_that_expires_before_the_job_is_durable_is_answered_once_it_is() {
    let mut node = node(Durability::Fsync);
    for wait in [0, 5] {
        let submit = Submit { wait: Some(Duration::from_millis(wait)), ..job("sleep", "run") };
        let begun = node.own.now;
        assert_eq!(exchange(&mut node, 0, Body::from(submit), begun), []);
        let later = begun + Duration::from_millis(10);
        node.handle(Input::Tick, later);
        assert_eq!(sent_on(&mut node, 0), [], "no answer before the job is durable");
        let through = mutirao_state_machine::WriteSeq(1 + wait / 5);
        node.handle(Input::Written { through }, later);
        let answers = sent_on(&mut node, 0);
        let [Body::JobAnswer(answer)] = answers.as_slice() else { panic!("{answers:?}") };
        assert_eq!(answer.job.status, JobStatus::Queued);
    }
}

/// Runs all ticks until this time. Returns each message with its time and link.
fn advance_to(node: &mut Node, until: u64) -> Vec<(u64, u64, Body)> {
    let until = Time::ZERO + Duration::from_millis(until);
    let mut sent = Vec::new();
    while let Some(due) = node.deadline().filter(|due| *due <= until) {
        node.handle(Input::Tick, due);
        while let Some(output) = node.poll_output() {
            if let Output::Send { link, message } = output {
                sent.push((node.own.now.as_micros() / 1000, link.0, message.body));
            }
        }
    }
    node.handle(Input::Tick, until);
    sent
}

fn slow(body: &Body) -> (&str, bool) {
    match body {
        Body::Error(error) if error.code == ErrorCode::StoreSlow => (&error.detail, error.retry),
        other => panic!("{other:?}"),
    }
}

const SLOW: &str = "the disk is slow: a write has been pending for";

#[test]
fn a_client_waiting_for_a_slow_disk_gets_an_error_and_never_an_acceptance() {
    let mut node = node(Durability::Fsync);
    let submit = |key: Option<&str>, wait| {
        let wait = Some(Duration::from_millis(wait)).filter(|wait| !wait.is_zero());
        Body::from(Submit { key: key.map(str::to_owned), wait, ..job("sleep", "run") })
    };
    assert_eq!(exchange(&mut node, 0, submit(Some("k"), 300), Time::ZERO), []);
    assert_eq!(exchange(&mut node, 2, submit(None, 1500), Time::ZERO), []);
    assert_eq!(exchange(&mut node, 4, submit(Some("k"), 0), Time::ZERO), []);
    let sent = advance_to(&mut node, 10_500);
    let [(1000, 0, first), (1500, 2, second), (10_000, 4, third)] = sent.as_slice() else { panic!("{sent:?}") };
    let maybe = "the job may still be accepted, as master-1-";
    assert_eq!(slow(first), (format!("{SLOW} 1.0 s; {maybe}0; ask again with its KEY or JOB_ID").as_str(), true));
    let (detail, retry) = slow(second);
    assert!(detail.starts_with(&format!("{SLOW} 1.5 s; {maybe}1; check its status first")), "{detail}");
    assert!(!retry, "the same line would make another job");
    assert_eq!(slow(third), (format!("{SLOW} 10.0 s; {maybe}0; ask again with its KEY or JOB_ID").as_str(), true));

    let query =
        ResultQuery { job: JobRef::Key("k".to_owned()), wait: Some(Duration::ZERO), output: Watch::No, cursor: None };
    let now = node.own.now;
    assert_eq!(exchange(&mut node, 6, Body::Result(Box::new(query)), now), []);
    let sent = advance_to(&mut node, 10_600);
    assert!(matches!(sent.as_slice(), [(10_500, 6, body)] if slow(body).1), "who asks now hears it at once: {sent:?}");
    let now = node.own.now;
    assert_eq!(exchange(&mut node, 8, submit(Some("k"), 0), now), []);
    node.handle(Input::Written { through: mutirao_state_machine::WriteSeq(2) }, now);
    let answers = sent_on(&mut node, 8);
    assert!(matches!(answers.as_slice(), [Body::JobAnswer(answer)] if answer.duplicate), "{answers:?}");
}

#[test]
fn a_change_stalled_on_a_slow_disk_gets_an_error_saying_that_it_may_not_last() {
    let mut node = node(Durability::Fsync);
    exchange(&mut node, 0, Body::from(job("sleep", "run")), Time::ZERO);
    node.handle(Input::Written { through: mutirao_state_machine::WriteSeq(1) }, Time::ZERO);
    let answers = sent_on(&mut node, 0);
    let [Body::JobAnswer(answer)] = answers.as_slice() else { panic!("{answers:?}") };
    let it = || JobRef::Id(answer.job.job_id.clone());
    assert_eq!(exchange(&mut node, 2, Body::Bury(it()), Time::ZERO), []);
    assert_eq!(advance_to(&mut node, 4000), []);
    let now = node.own.now;
    assert_eq!(exchange(&mut node, 4, Body::cancel(it()), now), []);
    let sent = advance_to(&mut node, 14_000);
    let [(10_000, 2, buried), (14_000, 4, cancelled)] = sent.as_slice() else { panic!("{sent:?}") };
    for body in [buried, cancelled] {
        assert!(slow(body).0.contains("a crash would undo it") && slow(body).1, "{body:?}");
    }
    let answers = {
        let now = node.own.now;
        exchange(&mut node, 6, Body::Jobs(Box::default()), now)
    };
    let [Body::JobsAnswer(jobs)] = answers.as_slice() else { panic!("{answers:?}") };
    assert_eq!(jobs.disk, Some(format!("{SLOW} 14.0 s")));
}

#[test]
fn a_disk_that_keeps_completing_writes_is_not_slow_even_after_a_long_wait() {
    let mut node = node(Durability::Fsync);
    for nth in 0..30u64 {
        let link = 2 * (nth % 5);
        let now = Time::ZERO + Duration::from_millis(nth * 500);
        assert_eq!(exchange(&mut node, link, Body::from(job("sleep", "run")), now), []);
        assert_eq!(advance_to(&mut node, nth * 500 + 400), []);
        let now = node.own.now;
        node.handle(Input::Written { through: mutirao_state_machine::WriteSeq(nth + 1) }, now);
        assert!(matches!(sent_on(&mut node, link).as_slice(), [Body::JobAnswer(_)]));
    }
}

#[test]
fn the_next_page_of_jobs_begins_after_a_job_of_this_master() {
    let mut node = node(Durability::Memory);
    exchange(&mut node, 0, Body::from(job("sleep", "run")), Time::ZERO);
    let page = |after: &str| {
        let after = mutirao_wire::JobId::new(after);
        Body::Jobs(Box::new(JobsQuery { list: true, after, ..JobsQuery::default() }))
    };
    for wrong in ["3", "nonsense", "another-1-0", "master-1-", "master-01-0"] {
        let answers = exchange(&mut node, 2, page(wrong), Time::ZERO);
        let [Body::Error(error)] = answers.as_slice() else { panic!("{wrong}: {answers:?}") };
        let detail = format!("`AFTER` is `{wrong}`; expected the JOB_ID of a job of this master");
        assert_eq!((error.code.clone(), error.detail.as_str()), (ErrorCode::BadField, detail.as_str()));
    }
    for valid in ["master-1-0", "master-1-7", "master-9-3"] {
        let answers = exchange(&mut node, 2, page(valid), Time::ZERO);
        assert!(matches!(answers.as_slice(), [Body::JobsAnswer(_)]), "{valid}: {answers:?}");
    }
}

/// Why a further job of this service would have to wait.
fn why_next_waits(node: &Node, service: &str) -> String {
    let mut queue = node.queue.clone();
    queue.submit_with(job(service, "run"), None, Time::ZERO).unwrap();
    let (_, number) = queue.ready().heads().next().unwrap();
    crate::node::subjects::WaitExplainer { queue: &queue, ..node.waits() }.why_queued(number).unwrap().1
}

#[test]
fn the_wait_reason_mentions_draining_workers() {
    let mut node = node(Durability::Memory);
    let comes = |node: &mut Node, nth: u64, slots: u32| {
        let name = ServiceName::new("x").unwrap();
        let methods = vec![ServiceName::run()];
        let services = vec![ServiceOffer { name, methods, idempotent: Vec::new() }];
        let native = NativeWorker {
            protocol: mutirao_wire::Protocol::OWN,
            name: "w".to_owned(),
            slots,
            resources: None,
            services,
            jobs: Vec::new(),
            epoch: None,
            loan_id: None,
        };
        let worker = ServerId::new(format!("w{nth}")).unwrap();
        let alive = WorkerAlive { worker, owner: None, listens: None, native: Some(Box::new(native)) };
        exchange(node, 2 + 2 * nth, Body::WorkerAlive(Box::new(alive)), Time::ZERO);
    };
    let why = |node: &Node| why_next_waits(node, "x");
    assert_eq!(why(&node), "waits: no worker offers the service `x`");
    comes(&mut node, 0, 0);
    assert_eq!(why(&node), "waits: the only worker that offers `x` is draining");
    comes(&mut node, 1, 0);
    assert_eq!(why(&node), "waits: all 2 workers that offer `x` are draining");
    comes(&mut node, 0, 1);
    exchange(&mut node, 0, Body::from(job("x", "run")), Time::ZERO);
    let mixed = "waits: 2 workers offer `x`; those that are not quarantined or draining are busy; it is next";
    assert_eq!(why(&node), mixed);
}

#[test]
fn a_client_waiting_for_a_failed_write_gets_an_error() {
    let mut node = node(Durability::Fsync);
    let failed = |bodies: Vec<Body>| match bodies.as_slice() {
        [Body::Error(error)] => {
            assert_eq!((error.code.clone(), error.retry), (ErrorCode::StoreFailed, true));
            assert!(error.detail.contains("no space"), "{}", error.detail);
        }
        other => panic!("{other:?}"),
    };
    let known = || JobRef::Key("k".to_owned());
    let query = |wait| ResultQuery { job: known(), wait, output: Watch::No, cursor: None };
    let submit = Submit { key: Some("k".to_owned()), ..job("sleep", "run") };
    exchange(&mut node, 0, Body::from(submit), Time::ZERO);
    node.handle(Input::Written { through: mutirao_state_machine::WriteSeq(1) }, Time::ZERO);
    assert_eq!(sent_on(&mut node, 0).len(), 1);
    assert_eq!(exchange(&mut node, 2, Body::cancel(known()), Time::ZERO), []);
    let wait = Some(Duration::from_millis(5));
    assert_eq!(exchange(&mut node, 4, Body::Result(Box::new(query(wait))), Time::ZERO), []);
    let from = mutirao_state_machine::WriteSeq(2);
    let through = mutirao_state_machine::WriteSeq(2);
    node.handle(Input::WriteFailed { from, through, reason: "no space".to_owned() }, Time::ZERO);
    failed(sent_on(&mut node, 2));
    failed(exchange(&mut node, 6, Body::Result(Box::new(query(None))), Time::ZERO));
    node.handle(Input::Tick, Time::from_micros(5000));
    failed(sent_on(&mut node, 4));
}

proptest! {
    #[test]
    #[ignore = "slow: .ci/run long-units"]
    fn every_request_is_answered_whether_inputs_arrive_singly_or_in_bursts(
        steps in prop::collection::vec((0..5u64, any::<bool>()), 1..80),
    ) {
        let mut node = node(Durability::Memory);
        let mut assignments: [Vec<Attempt>; 2] = Default::default();
        let mut submitted = 0;
        let mut reported = 0;
        let mut answers = 0;
        let mut acks = 0;
        let offer = || ServiceOffer { name: ServiceName::new("x").unwrap(), methods: Vec::new(), idempotent: Vec::new() };
        for nth in 0..2 {
            let native = NativeWorker { protocol: mutirao_wire::Protocol::OWN, name: "w".to_owned(), slots: 3, resources: None, services: vec![offer()], jobs: Vec::new(), epoch: None, loan_id: None };
            let worker = ServerId::new(format!("w{nth}")).unwrap();
            let alive = WorkerAlive { worker, owner: None, listens: None, native: Some(Box::new(native)) };
            exchange(&mut node, 2 + 2 * nth, Body::WorkerAlive(Box::new(alive)), Time::ZERO);
        }
        let last = steps.len();
        // After the last step, report running jobs until none is left.
        let rest = (0..).map(|nth: u64| (3 + nth % 2, !nth.is_multiple_of(3)));
        for (at, (step, many)) in steps.into_iter().chain(rest).enumerate() {
            if at > last && assignments.iter().all(Vec::is_empty) {
                node.settle(node.own.now);
                take_all(&mut node, &mut assignments, &mut answers, &mut acks);
                if assignments.iter().all(Vec::is_empty) {
                    break;
                }
            }
            let (link, body) = match step {
                0..=2 => {
                    submitted += 1;
                    (0, Body::from(Submit { wait: Some(MAX_WAIT), ..job("x", "run") }))
                }
                _ => {
                    let nth = step - 3;
                    let Some(attempt) = assignments[nth as usize].pop() else { continue };
                    reported += 1;
                    let status = mutirao_wire::WorkerStatus {
                        worker: ServerId::new(format!("w{nth}")),
                        ok: true,
                        result: None,
                        detail: None,
                        retry: true,
                        attempt: Some(attempt),
                    cause: None,
                };
                    (2 + 2 * nth, Body::WorkerStatus(Box::new(status)))
                }
            };
            let input = Input::Message { link: LinkId(link), message: Message::plain(body) };
            let now = Time::from_micros(at as u64 / 3);
            match many {
                true => node.handle_one_of_many(input, now),
                false => node.handle(input, now),
            }
            take_all(&mut node, &mut assignments, &mut answers, &mut acks);
            prop_assert_eq!(acks, reported, "reports are acknowledged at once");
            prop_assert!(many || node.queue.pending() == 0 || assignments.iter().all(|assignments| assignments.len() == 3));
        }
        prop_assert_eq!((answers, reported), (submitted, submitted));
        prop_assert_eq!((node.queue.pending(), node.queue.running()), (0, 0));
    }
}

fn take_all(node: &mut Node, assignments: &mut [Vec<Attempt>; 2], answers: &mut usize, acks: &mut usize) {
    while let Some(output) = node.poll_output() {
        let Output::Send { link, message } = output else { continue };
        match message.body {
            Body::Job(order) => assignments[link.0 as usize / 2 - 1].push(order.attempt.clone()),
            Body::JobAnswer(_) => *answers += 1,
            Body::StatusAck(_) => *acks += 1,
            _ => {}
        }
    }
}

#[test]
fn a_stopped_node_that_waits_for_the_disk_has_no_other_deadline() {
    let identity = Identity { server_id: ServerId::new("master-0").unwrap(), name: "me".to_owned() };
    let config = Config { peers: vec!["10.0.0.2:9101".parse().unwrap()], ..Config::default() };
    let mut node = Node::new(config, identity, 1, Time::ZERO).unwrap();
    let at = std::net::SocketAddr::from(([127, 0, 0, 1], 1));
    let link = LinkId(2);
    node.handle(Input::LinkOpened { link, local: at, remote: at }, Time::ZERO);
    let user = Json::string("x");
    node.handle(Input::Message { link, message: Message::plain(Body::Query { user }) }, Time::ZERO);
    let through = mutirao_state_machine::WriteSeq(1);
    let wrote = |output: Output| matches!(output, Output::Write { seq, .. } if seq == through);
    assert!(std::iter::from_fn(|| node.poll_output()).any(wrote));
    node.handle(Input::Command(mutirao_state_machine::Command::Stop), Time::ZERO);
    let later = Time::ZERO + Duration::from_secs(100);
    node.handle(Input::Tick, later);
    assert!(node.deadline().is_none_or(|due| due > later), "the node would be ticked for ever");
    node.handle(Input::Written { through }, later);
    assert!(std::iter::from_fn(|| node.poll_output()).any(|output| output == Output::Stopped));
}

#[test]
fn clients_are_redirected_only_after_five_seconds_without_a_borrowed_worker() {
    let peer = "10.0.0.2:9102";
    let load =
        mutirao_state_machine::LoadConfig { capacity: 1, release: 1, hold: Duration::ZERO, ..Default::default() };
    let config = Config {
        peers: vec![peer.parse().unwrap()],
        queue: QueueConfig { durability: Durability::Memory, ..QueueConfig::default() },
        timeout: Duration::from_secs(50),
        load,
        ..Config::default()
    };
    let identity = Identity { server_id: ServerId::new("master").unwrap(), name: "m".to_owned() };
    let mut node = Node::new(config, identity, 1, Time::ZERO).unwrap();
    node.handle(Input::Tick, Time::ZERO);
    let opened = std::iter::from_fn(|| node.poll_output()).find_map(|output| match output {
        Output::Open { link, .. } => Some(link),
        _ => None,
    });
    let beat = opened.unwrap();
    let near = std::net::SocketAddr::from(([127, 0, 0, 1], 9101));
    node.handle(Input::LinkOpened { link: beat, local: near, remote: peer.parse().unwrap() }, Time::ZERO);
    let presence = mutirao_wire::Presence {
        server_id: ServerId::new("B").unwrap(),
        name: "b".to_owned(),
        address: peer.parse().unwrap(),
        role: mutirao_wire::Role::Master,
        group: "g".to_owned(),
        group_presence: Default::default(),
        load: Default::default(),
        services: Vec::new(),
    };
    let server_id = presence.server_id.clone();
    let presence = Some(Box::new(presence));
    let answer = Body::HeartbeatAnswer(mutirao_wire::HeartbeatAnswer { server_id, presence, details: None });
    exchange(&mut node, beat.0, answer, Time::ZERO);
    for link in [2, 4] {
        node.handle(Input::LinkOpened { link: LinkId(link), local: near, remote: near }, Time::ZERO);
    }
    (0..2).for_each(|_| drop(exchange(&mut node, 2, Body::from(job("nobody", "run")), Time::ZERO)));
    assert!(node.load.saturated_since().is_some());
    let sent_on = |node: &mut Node, at: u64| {
        advance_to(node, at);
        let submit = Submit { follow: true, ..job("nobody", "run") };
        let sent = exchange(node, 2, Body::from(submit), Time::ZERO + Duration::from_millis(at));
        matches!(sent.as_slice(), [Body::Redirect(_)])
    };
    assert!(!sent_on(&mut node, 4_900));
    assert!(sent_on(&mut node, 5_100));
    // A borrowed worker comes and leaves.
    let native = NativeWorker {
        protocol: mutirao_wire::Protocol::OWN,
        name: "w".to_owned(),
        slots: 1,
        resources: None,
        services: Vec::new(),
        epoch: None,
        loan_id: None,
        jobs: Vec::new(),
    };
    let worker = ServerId::new("w").unwrap();
    let owner = Some("C".to_owned());
    let native = Some(Box::new(native));
    let alive = WorkerAlive { worker: worker.clone(), owner, listens: None, native };
    let moment = |ms: u64| Time::ZERO + Duration::from_millis(ms);
    exchange(&mut node, 4, Body::WorkerAlive(Box::new(alive)), moment(5_200));
    assert_eq!(node.farm.local_and_borrowed_counts(), (0, 1));
    assert!(!sent_on(&mut node, 6_000));
    assert!(!sent_on(&mut node, 15_000), "as long as it is here");
    exchange(&mut node, 4, Body::Leave { server_id: worker }, moment(15_100));
    assert_eq!(node.farm.local_and_borrowed_counts(), (0, 0));
    assert!(!sent_on(&mut node, 20_000));
    assert!(sent_on(&mut node, 20_200), "without help for five seconds");
}

#[test]
fn reserved_workers_are_not_reported_as_busy() {
    let mut node = node(Durability::Memory);
    let why = |node: &Node| why_next_waits(node, "sleep");
    let comes = |node: &mut Node, link: u64, worker: &str| {
        let offer =
            ServiceOffer { name: ServiceName::new("sleep").unwrap(), methods: Vec::new(), idempotent: Vec::new() };
        let name = worker.to_owned();
        let services = vec![offer];
        let jobs = Vec::new();
        let native = NativeWorker {
            protocol: mutirao_wire::Protocol::OWN,
            name,
            slots: 1,
            resources: None,
            services,
            epoch: None,
            loan_id: None,
            jobs,
        };
        let worker = ServerId::new(worker).unwrap();
        let native = Some(Box::new(native));
        let alive = WorkerAlive { worker, owner: None, listens: None, native };
        exchange(node, link, Body::WorkerAlive(Box::new(alive)), Time::ZERO);
    };
    comes(&mut node, 2, "w1");
    let reserve = |node: &mut Node, worker: &str| node.farm.reserve(&ServerId::new(worker).unwrap(), true, Time::ZERO);
    reserve(&mut node, "w1");
    assert_eq!(why(&node), "waits: the only worker that offers `sleep` is promised to another master");
    comes(&mut node, 4, "w2");
    reserve(&mut node, "w2");
    assert_eq!(why(&node), "waits: all 2 workers that offer `sleep` are promised to other masters");
    comes(&mut node, 6, "w3");
    exchange(&mut node, 0, Body::from(job("sleep", "run")), Time::ZERO);
    let some = "waits: 3 workers offer `sleep`; those that are not quarantined, draining or promised to other masters are busy; it is next";
    assert_eq!(why(&node), some);
    node.farm.cancel_move(&ServerId::new("w1").unwrap(), Time::ZERO);
    assert_eq!(why(&node), "waits: a worker is about to get it");
    node.farm.check_invariants();
}

/// Sends a request line, and returns the answer as the JSON that a client would receive.
fn ask(node: &mut Node, line: &str) -> serde_json::Value {
    let question = mutirao_wire::decode(line.as_bytes()).unwrap().body;
    let answer = exchange(node, 4, question, Time::ZERO).pop().expect("it is answered at once");
    let mut bytes = Vec::new();
    mutirao_wire::encode(&Message::plain(answer), &mut bytes);
    serde_json::from_slice(&bytes).unwrap()
}

/// Creates a master with a worker on link 2, and a job that is assigned to it. The assignment is not yet on disk.
fn about_to_start() -> Node {
    let mut node = node(Durability::Fsync);
    let alive = br#"{"WORKER":"ALIVE","WORKER_UUID":"w","SLOTS":1,"SERVICES":["sleep"]}"#;
    exchange(&mut node, 2, mutirao_wire::decode(alive).unwrap().body, Time::ZERO);
    exchange(&mut node, 0, Body::from(job("sleep", "run")), Time::ZERO);
    assert_eq!(written(&mut node, 1), [], "the order waits");
    node
}

/// Completes the disk writes up to `through`, and returns the messages that the worker then receives.
fn written(node: &mut Node, through: u64) -> Vec<Body> {
    node.handle(Input::Written { through: mutirao_state_machine::WriteSeq(through) }, Time::ZERO);
    sent_on(node, 2)
}

/// Sends the worker's result for the first attempt with these fields, and returns the messages that it gets back.
fn report_result(node: &mut Node, fields: &str) -> Vec<Body> {
    let line = format!(r#"{{{fields},"TASK":"JOB","WORKER_UUID":"w","JOB_ID":"master-1-0","ATTEMPT":1}}"#);
    exchange(node, 2, mutirao_wire::decode(line.as_bytes()).unwrap().body, Time::ZERO)
}

const WHY: &str = r#"{"TASK":"WHY","JOB_ID":"master-1-0"}"#;

#[test]
fn no_answer_shows_a_job_as_running_before_its_assignment_is_sent() {
    let mut node = about_to_start();
    let running = |node: &mut Node| {
        [
            ask(node, r#"{"TASK":"JOBS"}"#)["RUNNING"].take(),
            ask(node, r#"{"TASK":"LOAD"}"#)["RUNNING"].take(),
            ask(node, r#"{"TASK":"STATS"}"#)["SERVICES"][0]["RUNNING"].take(),
            ask(node, r#"{"TASK":"WORKERS"}"#)["WORKERS"][0]["RUNNING"].take(),
        ]
    };
    let result = r#"{"TASK":"RESULT","JOB_ID":"master-1-0"}"#;
    let waits = "waits until its start is stored on disk, and then goes to worker w";
    assert_eq!(running(&mut node), [0; 4]);
    assert_eq!(ask(&mut node, result)["STATUS"], "QUEUED");
    assert_eq!(ask(&mut node, result)["REASON"], waits);
    assert_eq!(ask(&mut node, WHY)["WHY"], waits);
    assert!(matches!(written(&mut node, 2)[..], [Body::Job(_)]));
    assert_eq!(running(&mut node), [1; 4]);
    assert_eq!(ask(&mut node, result)["STATUS"], "RUNNING");
}

#[test]
fn no_answer_shows_a_result_before_it_is_stored() {
    let mut node = about_to_start();
    written(&mut node, 2);
    report_result(&mut node, r#""STATUS":"NOK","DETAIL":"no ink","RETRY":false"#);
    let failed = |node: &mut Node| {
        let mut stats = ask(node, r#"{"TASK":"STATS"}"#);
        let jobs = ask(node, r#"{"TASK":"JOBS"}"#)["NOK"].take();
        [jobs, stats["SERVICES"][0]["FAILED"].take(), stats["ENDED"][0].take()]
    };
    assert_eq!(failed(&mut node), [0; 3]);
    assert_eq!(ask(&mut node, WHY)["WHY"], "its result is being written to the disk");
    written(&mut node, 3);
    assert_eq!(failed(&mut node), [1; 3]);
    assert_eq!(ask(&mut node, WHY)["WHY"], "failed at attempt 1 on worker w: no ink");
}

#[test]
fn an_attempt_that_is_handed_back_is_acknowledged_when_that_is_stored() {
    let mut node = about_to_start();
    written(&mut node, 2);
    assert_eq!(
        report_result(&mut node, r#""STATUS":"NOK","DETAIL":"the worker is draining","CAUSE":"HANDED_BACK""#),
        []
    );
    assert!(written(&mut node, 4).iter().any(|body| matches!(body, Body::StatusAck(_))));
}

#[test]
fn a_worker_may_forget_a_result_only_when_it_is_durable() {
    let line = |text: &str| mutirao_wire::decode(text.as_bytes()).unwrap().body;
    let mut node = node(Durability::Fsync);
    let now = Time::ZERO;
    exchange(&mut node, 2, line(r#"{"WORKER":"ALIVE","WORKER_UUID":"w","SLOTS":1,"SERVICES":["sleep"]}"#), now);
    exchange(&mut node, 0, Body::from(job("sleep", "run")), now);
    node.handle(Input::Written { through: mutirao_state_machine::WriteSeq(1) }, now);
    assert_eq!(sent_on(&mut node, 2), [], "the order waits until its start is stored");
    node.handle(Input::Written { through: mutirao_state_machine::WriteSeq(2) }, now);
    let Some(Body::Job(order)) = sent_on(&mut node, 2).pop() else { panic!("the worker got no job") };
    let id = &order.attempt.job_id;
    let status = format!(r#"{{"STATUS":"OK","TASK":"JOB","WORKER_UUID":"w","JOB_ID":"{id}","ATTEMPT":1}}"#);
    assert_eq!(exchange(&mut node, 2, line(&status), now), []);
    assert_eq!(exchange(&mut node, 2, line(&status), now), [], "a repeated report waits, too");
    node.handle(Input::Written { through: mutirao_state_machine::WriteSeq(3) }, now);
    assert!(matches!(sent_on(&mut node, 2)[..], [Body::StatusAck(_), Body::StatusAck(_)]));
}
