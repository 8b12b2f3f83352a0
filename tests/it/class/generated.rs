//! Tests `mutirao class check` against generated student programs with known mistakes.
//!
//! `MUTIRAO_PARTNERS=300 cargo test --test it generated_programs -- --ignored --nocapture` tries that many teams with
//! all cases. `MUTIRAO_FIRST_PARTNER` sets the seed of the first team. `MUTIRAO_CHECKER` is the path of another build
//! of the program, whose checker is then tested instead.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use self::partner::{GeneratedPartner, Habit, PartnerAction, PartnerEvent, PartnerGeneration, PartnerLink, TeamHabits};
use crate::support::ports::free_port;
use crate::support::process::command;

#[allow(dead_code)]
#[path = "../../../crates/sim/src/third_party/partner/mod.rs"]
mod partner;

/// The number of checks that run concurrently. They spend most of their time waiting.
const CONCURRENT_CHECKS: usize = 64;
const GENERATIONS: [&str; 3] = ["2025-2", "2026-1", "2026-2"];

/// A program quirk, the case that must detect it, and the finding keys that describe it. If the case is empty,
/// detection is optional.
type ExpectedFinding = (Habit, &'static str, &'static str);

const MASTER_FINDINGS: &[ExpectedFinding] = &[
    (Habit::OneReadOneMessage, "R-SPLIT", "split-line joined-lines"),
    (Habit::OneReadOneMessage, "CT_01", "ct-split"),
    (Habit::FirstLineOnly, "R-JOINED", "joined-lines one-per-connection"),
    (Habit::FirstLineOnly, "CT_01", "ct-joined"),
    (Habit::NoNewline, "S1", "no-newline"),
    (Habit::ClosesOnUnknown, "R-GARBAGE", "closes-on-error one-per-connection"),
    (Habit::ClosesOnUnknown, "CT_03", "closed"),
    (Habit::UpperCase, "S3-CT03", "other-keys"),
    (Habit::UpperCasePayload, "S3-CT03", "other-keys"),
    (Habit::LowerCase, "S1", "other-keys"),
    (Habit::CustomKeys, "S3-CT01", "other-keys"),
    (Habit::NoRequestId, "S3-CT03", "wrong-request-id"),
    (Habit::ExtraPayloadKeys, "CT_08-LEND", "ct-extra-key"),
    (Habit::KeepsEpoch, "CT_08-LEND", "ct-epoch"),
    (Habit::ClosesAfterAnswer, "R-REUSE", "one-per-connection"),
    (Habit::RefusesOtherNames, "S1", "heartbeat-refused"),
    (Habit::ForgetsTasks, "R-LOST-TASK", "task-lost"),
    (Habit::NoAck, "S2-CT04", "no-ack"),
    (Habit::NoAck, "", "ct-no-answer"),
    (Habit::SilentWhenEmpty, "S2-CT03", "silent-when-idle"),
    (Habit::AlwaysRefuses, "S3-CT01", "never-lends"),
    (Habit::AlwaysRefuses, "CT_08-LEND", "ct-no-offer"),
    (Habit::NeverRedirects, "S3-CT01", "no-redirect"),
    (Habit::NeverRedirects, "CT_08-LEND", "ct-not-sent"),
    (Habit::RedirectsRequester, "S3-CT01", "redirect-to-master"),
    (Habit::RedirectsRequester, "CT_08-LEND", "ct-not-sent"),
    (Habit::EmptyRedirect, "S3-CT01", "empty-redirect"),
    (Habit::ReadsHostAndPort, "S3-CT01", "guessed-address"),
    (Habit::KeepsLentMark, "S3-CT08", "still-lent"),
    (Habit::NamesItselfTarget, "CT_08-LEND", "ct-target"),
    (Habit::ReleasesToItself, "S3-CT06", "wrong-way-home"),
    (Habit::EmptyRelease, "S3-CT06", "wrong-way-home"),
    (Habit::NotifiesOnlyLender, "S3-CT06", "no-release"),
    (Habit::NeverReleases, "S3-CT06", "no-release"),
    (Habit::NoNotice, "S3-CT06", "no-notice"),
    (Habit::NoNotice, "CT_08-LEND", "ct-no-notice"),
    (Habit::HangsAtRegistration, "S3-CT04", "crashed"),
];

const WORKER_FINDINGS: &[ExpectedFinding] = &[
    (Habit::OneReadOneMessage, "R-SPLIT", "split-line"),
    (Habit::OneReadOneMessage, "CT_01", "ct-split"),
    (Habit::FirstLineOnly, "CT_01", "ct-joined"),
    (Habit::NoNewline, "S2-CT01", "no-newline"),
    (Habit::ClosesOnUnknown, "S3-CT09", "unknown-type"),
    (Habit::ClosesOnUnknown, "CT_03", "closed"),
    (Habit::UpperCase, "S3-CT04", "other-keys"),
    (Habit::UpperCasePayload, "S3-CT04", "other-keys"),
    (Habit::LowerCase, "S2-CT01", "other-keys"),
    (Habit::CustomKeys, "S3-CT04", "other-keys"),
    (Habit::NoRequestId, "S3-CT04", "no-request-id"),
    (Habit::ExtraPayloadKeys, "CT_08", "ct-extra-key"),
    (Habit::KeepsEpoch, "", "ct-epoch"),
    (Habit::NullOwner, "S2-CT01", "empty-owner"),
    (Habit::EmptyOwner, "S2-CT01", "empty-owner"),
    (Habit::NamesNoOwner, "S2-CT02", "no-owner no-register"),
    (Habit::NullEpoch, "R-HEARTBEAT", "ct-null-epoch"),
    (Habit::StatusError, "S2-CT01", "other-keys"),
    (Habit::StrayResult, "S2-CT03", "stray-result"),
    (Habit::DropsFirstTask, "", "no-result closed"),
    (Habit::MissesCommands, "R-BUSY", "missed-redirect"),
    (Habit::NoRetryDelay, "R-RECONNECT", "no-pause"),
    (Habit::StaysWithDeadBorrower, "S3-CT08", "stays-away"),
    (Habit::StaysWithDeadBorrower, "CT_13", "ct-stays-away"),
];

/// Whether this generation's specification sends these bytes to the port for workers.
fn is_for_workers(bytes: &[u8], generation: PartnerGeneration) -> bool {
    let text = String::from_utf8_lossy(bytes).to_lowercase();
    let is_of_master =
        ["request_help", "worker_request", "notify_worker", "command_release"].map(|it| text.contains(it));
    let is_of_worker = text.contains("worker") || generation == PartnerGeneration::Of2026_1;
    is_of_worker && !is_of_master.contains(&true)
}

/// Runs a program on real sockets until `is_done` is set. With a second listener, it ignores messages that arrive at
/// the wrong port.
fn serve(
    mut partner: GeneratedPartner,
    generation: PartnerGeneration,
    listeners: &[TcpListener],
    is_done: &AtomicBool,
) {
    let start = Instant::now();
    let (sender, received) = mpsc::channel::<(PartnerLink, Vec<u8>)>();
    let mut streams = BTreeMap::new();
    let watch = |link: PartnerLink, stream: &TcpStream| {
        stream.set_nonblocking(false).and(stream.set_nodelay(true)).unwrap();
        let mut stream = stream.try_clone().unwrap();
        let sender = sender.clone();
        // An empty chunk signals the end of the connection.
        thread::spawn(move || {
            let mut bytes = [0; 4096];
            loop {
                let count = stream.read(&mut bytes).unwrap_or(0);
                if sender.send((link, bytes[..count].to_vec())).is_err() || count == 0 {
                    return;
                }
            }
        });
    };
    listeners.iter().for_each(|listener| listener.set_nonblocking(true).unwrap());
    // For each connection to a master with two ports, whether it went to the port for workers.
    let mut is_worker_port = BTreeMap::new();
    while !is_done.load(SeqCst) {
        for (index, listener) in listeners.iter().enumerate() {
            while let Ok((stream, from)) = listener.accept() {
                let link = partner.accept(from);
                watch(link, &stream);
                streams.insert(link, stream);
                is_worker_port.extend((listeners.len() > 1).then_some((link, index == 1)));
            }
        }
        let next = received.recv_timeout(Duration::from_millis(10));
        let mut events = vec![match &next {
            Ok((link, bytes)) if bytes.is_empty() => PartnerEvent::Closed(*link),
            Ok((link, bytes)) if is_worker_port.get(link) == Some(&!is_for_workers(bytes, generation)) => continue,
            Ok((link, bytes)) => PartnerEvent::Read(*link, bytes),
            Err(_) if partner.deadline() <= start.elapsed() => PartnerEvent::Tick,
            Err(_) => continue,
        }];
        while let Some(event) = events.pop() {
            for action in partner.handle(event, start.elapsed()) {
                match action {
                    PartnerAction::Connect(link, to) => match TcpStream::connect(to) {
                        Ok(stream) => {
                            watch(link, &stream);
                            streams.insert(link, stream);
                            events.push(PartnerEvent::Opened(link));
                        }
                        Err(_) => events.push(PartnerEvent::Closed(link)),
                    },
                    PartnerAction::Write(link, bytes) => drop(streams.get_mut(&link).map(|it| it.write_all(&bytes))),
                    PartnerAction::Close(link) => drop(streams.remove(&link).map(|it| it.shutdown(Shutdown::Both))),
                }
            }
        }
    }
    streams.values().for_each(|stream| drop(stream.shutdown(Shutdown::Both)));
}

/// Runs the checker against a team's master or worker, with generation auto-detection. Returns the JSON report.
fn check(habits: &TeamHabits, is_worker: bool, is_thorough: bool) -> Value {
    let [me, other, second] = [(); 3].map(|()| SocketAddr::from(([127, 0, 0, 1], free_port())));
    let mut listeners = vec![TcpListener::bind(me).unwrap()];
    let (partner, mut target) = match is_worker {
        true => (GeneratedPartner::worker(habits.clone(), me, other), format!("{other} --as worker")),
        false => (
            GeneratedPartner::master(habits.clone(), me, Some(other), if is_thorough { 20 } else { 6 }),
            format!("{me} --neighbour {other}"),
        ),
    };
    if habits.has(Habit::PortForWorkers) && !is_worker {
        listeners.push(TcpListener::bind(second).unwrap());
        target += &format!(" --worker-port {}", second.port());
    }
    // The generated 2026/2 programs implement only part of the specification.
    let cases = match (habits.generation == PartnerGeneration::Of2026_2, is_worker, is_thorough) {
        (true, true, true) => "R CT_01 CT_02 CT_03 CT_04 CT_08 CT_13",
        (true, false, true) => "R-ENVELOPE R-HEARTBEAT CT_01 CT_03 CT_08-LEND",
        (true, _, false) => "R-ENVELOPE CT_01",
        (false, _, true) => "",
        (false, true, false) => "S2-CT01 S3-CT04",
        (false, false, false) => "S1 S2-CT04 R-LOST-TASK",
    };
    let wait = if is_thorough { 12 } else { 6 };
    let is_done = AtomicBool::new(false);
    let output = thread::scope(|scope| {
        scope.spawn(|| serve(partner, habits.generation, &listeners, &is_done));
        let mut checker = std::env::var("MUTIRAO_CHECKER").map_or_else(|_| command([""; 0]), Command::new);
        let output = checker
            .args(format!("class check {target} {cases} --within {wait} --format json").split_whitespace())
            .output();
        is_done.store(true, SeqCst);
        output.unwrap()
    });
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{habits}: {output:?}"))
}

/// Evaluates the checker's report. Returns its correct and incorrect findings, each as a heading and a detail.
fn judge(habits: &TeamHabits, is_worker: bool, report: &Value) -> Vec<(&'static str, String)> {
    let table = if is_worker { WORKER_FINDINGS } else { MASTER_FINDINGS };
    let rows: Vec<_> = table.iter().filter(|row| habits.has(row.0)).collect();
    let describes = |row: &ExpectedFinding, finding: &Value| row.2.split(' ').any(|key| finding["key"] == key);
    let cases = report["cases"].as_array().unwrap();
    let findings = |case: &Value| case["findings"].as_array().unwrap().clone();
    let mut marks = vec![("programs", String::new())];
    let generation = GENERATIONS[habits.generation as usize];
    if report["generation_is_known"] == false && generation != "2026-2" {
        marks.push(("generations that it could not tell", String::new()));
    } else if report["generation"] != generation {
        marks.push(("WRONG generations", report["generation"].to_string()));
    }
    for case in cases {
        if ["unsteady", "machine-busy", "not-repeated", "out-of-time"]
            .iter()
            .any(|key| case["findings"][0]["key"] == *key)
        {
            marks.push(("cases that it could not judge", format!("{} {}", case["id"], case["findings"][0]["what"])));
        }
        if case["id"] == "S3-CT06" && !is_worker {
            let is_reached = case["verdict"] != "not_reached";
            let heading = if is_reached { "releases reached" } else { "releases not reached" };
            marks.push((heading, case["findings"][0]["key"].to_string()));
        }
        // Every generated worker obeys some form of redirect, so `stays-home` counts as a reported failure too.
        let accuses = |finding: &&Value| {
            finding["verdict"] == "failed" || finding["key"] == "stays-home" && case["id"] == "S3-CT04"
        };
        for finding in findings(case).iter().filter(accuses) {
            // All generated 2026/2 masters forget closed loans, so that finding is always correct.
            let forgets_loan = finding["what"].as_str().unwrap().contains(r#""closed" -> "unknown""#);
            if !forgets_loan && !rows.iter().any(|row| describes(row, finding)) {
                marks.push(("FALSE failures", format!("{} {}", case["id"], finding["key"])));
            }
        }
    }
    for row in rows {
        let Some(case) = cases.iter().find(|case| case["id"] == row.1) else { continue };
        // A worker that does not register sends no envelope at all.
        let is_unseen = is_worker && habits.has(Habit::NamesNoOwner) && row.1 == "S3-CT04";
        // One quirk can cancel out the effect of another.
        let undoing =
            [(Habit::KeepsLentMark, Habit::ForgetsClosedWorkers), (Habit::ClosesOnUnknown, Habit::OnlySprintOne)];
        let is_unseen = is_unseen || undoing.iter().any(|(habit, other)| row.0 == *habit && habits.has(*other));
        let heading = if cases.iter().flat_map(findings).any(|finding| describes(row, &finding)) {
            "mistakes named"
        } else if !is_unseen && (case["verdict"] == "passed" || case["verdict"] == "differs") {
            "MISSED mistakes"
        } else {
            "mistakes hidden by another one, or not reached"
        };
        marks.push((heading, format!("{:?} {}", row.0, case["findings"][0]["key"])));
    }
    marks
}

#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn generated_programs_get_the_right_verdicts() {
    let setting = |name| std::env::var(name).ok().map(|number| number.parse::<u64>().unwrap());
    let asked = setting("MUTIRAO_PARTNERS");
    let first = setting("MUTIRAO_FIRST_PARTNER").unwrap_or(0);
    let end = first + asked.unwrap_or(12);
    let next = AtomicU64::new(first * 2);
    let times = Mutex::new(BTreeMap::<_, Vec<_>>::new());
    let counts = Mutex::new(BTreeMap::new());
    let try_programs = || {
        for number in std::iter::repeat_with(|| next.fetch_add(1, SeqCst)).take_while(|it| it / 2 < end) {
            let seed = number / 2;
            let mut habits = TeamHabits::random(seed).with_random_habits(
                seed,
                Habit::PushesToEveryName..=Habit::LosesFirstCommand,
                4,
            );
            // Exclude quirks that depend on read boundaries, which are unpredictable on a busy machine.
            habits.list.retain(|it| asked.is_some() || ![Habit::OneReadOneMessage, Habit::FirstLineOnly].contains(it));
            let is_worker = number % 2 == 1;
            let role = if is_worker { "worker" } else { "master" };
            let start = Instant::now();
            let report = check(&habits, is_worker, asked.is_some());
            let group = format!("{role}s of {}", GENERATIONS[habits.generation as usize]);
            let table = if is_worker { WORKER_FINDINGS } else { MASTER_FINDINGS };
            let is_correct = !table.iter().any(|row| habits.has(row.0) && row.0.is_mistake());
            for group in [format!("all {role}s")].into_iter().chain(is_correct.then(|| format!("correct {group}"))) {
                times.lock().unwrap().entry(group).or_default().push(start.elapsed());
            }
            for (heading, detail) in judge(&habits, is_worker, &report) {
                *counts.lock().unwrap().entry(heading).or_insert(0) += 1;
                if !["programs", "mistakes named", "releases reached"].contains(&heading) {
                    println!("{heading}: {detail} in the {role} of seed {seed}, {habits}");
                }
            }
        }
    };
    thread::scope(|scope| (0..CONCURRENT_CHECKS).for_each(|_| drop(scope.spawn(try_programs))));
    let counts = counts.into_inner().unwrap();
    println!("{counts:#?}");
    for (group, mut times) in times.into_inner().unwrap() {
        times.sort();
        println!("{group}: median {:.1?}, longest {:.0?}", times[times.len() / 2], times[times.len() - 1]);
    }
    assert!(counts["mistakes named"] > 0);
    for heading in ["FALSE failures", "MISSED mistakes", "WRONG generations"] {
        assert_eq!(counts.get(heading), None, "{heading}");
    }
}
