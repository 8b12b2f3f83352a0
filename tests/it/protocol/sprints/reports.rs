//! Real masters report to the course's supervisor, over plain TCP and TLS. A broken supervisor must not disturb them.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::{Value, json};

use crate::support::farm::{TestMaster, worker};
use crate::support::ports::free_port;
use crate::support::process::{NodeProcess, TestProcess, fails};
use crate::support::server::{ManualServer, TestServer};
use crate::support::{wait_for, wait_until, watch};

/// A little more than the time between two reports.
const TWO_REPORTS: Duration = Duration::from_millis(11_500);

/// A limit for answers: longer than any takes on a busy machine, and far shorter than the timeout of a report.
const FAST: Duration = Duration::from_secs(2);

/// The report that a supervisor received on one connection.
struct ReceivedReport {
    at: Instant,
    report: Value,
}

/// A supervisor that reads one report from each connection.
struct FakeSupervisor {
    server: TestServer,
    received: Arc<Mutex<Vec<ReceivedReport>>>,
}

impl FakeSupervisor {
    fn start() -> FakeSupervisor {
        let received = Arc::<Mutex<Vec<ReceivedReport>>>::default();
        let sink = Arc::clone(&received);
        let server = TestServer::start(move |stream| {
            let at = Instant::now();
            let report = object(&std::io::read_to_string(stream).expect("a report and its end"));
            sink.lock().expect("no holder panics").push(ReceivedReport { at, report });
        });
        FakeSupervisor { server, received }
    }

    /// The reports received so far from the given master.
    fn reports_of(&self, server_id: &str) -> Vec<(Instant, Value)> {
        let got = self.received.lock().expect("no holder panics");
        let its = got.iter().filter(|got| got.report["server_uuid"] == server_id);
        its.map(|got| (got.at, got.report.clone())).collect()
    }

    /// Waits for a new report from the given master.
    fn next_of(&self, server_id: &str) -> Value {
        let before = self.reports_of(server_id).len();
        wait_for("the next report", || self.reports_of(server_id).get(before).map(|(_, report)| report.clone()))
    }
}

/// Parses the contents of a connection, which must be exactly one line of JSON.
fn object(text: &str) -> Value {
    assert!(text.ends_with('\n') && text.matches('\n').count() == 1, "one line: {text:?}");
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

/// The supervisor events that a node with `--output json` has printed.
fn supervisor_events(node: &NodeProcess) -> Vec<Value> {
    let lines = node.process.stdout.lines();
    let events = lines.iter().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    events.filter(|it| it["event"].as_str().is_some_and(|kind| kind.starts_with("supervisor"))).collect()
}

fn kinds(node: &NodeProcess) -> Vec<String> {
    supervisor_events(node).iter().map(|event| event["event"].as_str().expect("a kind").to_owned()).collect()
}

#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn two_masters_report_every_ten_seconds_what_they_say_of_themselves() {
    let supervisor = FakeSupervisor::start();
    let quick = ["--interval", "0.2", "--hold", "0.1", "--cooldown", "0"];
    let to = supervisor.server.address();
    let beta = TestMaster::start(&[&quick[..], &["--name", "beta", "--supervisor", &to]].concat());
    let peer = beta.address();
    let capacity = ["--capacity", "5", "--retry-pause", "0", "--attempts", "1"];
    let of_alpha = ["--peer", &peer, "--supervisor", &to];
    let alpha = TestMaster::start(&[&quick[..], &capacity, &of_alpha].concat());
    let ids = (alpha.node.server_id(), beta.node.server_id());
    let _workers: Vec<TestProcess> = [(&alpha, "a1"), (&beta, "b1"), (&beta, "b2"), (&beta, "b3")]
        .map(|(master, name)| worker(master, name, &["--slots", "1"]))
        .into();

    // Submit three jobs that succeed and one that fails, and then more than the capacity, which outlast the test.
    for _ in 0..3 {
        let job = alpha.submit("sleep", json!({"ms": 1}));
        assert_eq!(alpha.result(&job)["STATUS"], "OK");
    }
    let bad = alpha.submit("sleep", json!({"ms": "many"}));
    assert_ne!(alpha.result(&bad)["STATUS"], "OK");
    for _ in 0..20 {
        alpha.submit("sleep", json!({"ms": 600_000}));
    }
    let loans = |master: &TestMaster| master.ask(&json!({"TASK": "LOANS"}));
    wait_until("alpha to borrow, and beta to have lent", || {
        let inward = loans(&alpha);
        let outward = loans(&beta);
        let load = alpha.ask(&json!({"TASK": "LOAD"}));
        let active = |loans: &Value| loans["LOANS"].to_string().matches("\"ACTIVE\"").count() as u64;
        let counts = |loans: &Value, which: &str| loans[which].as_u64().expect("a count");
        counts(&inward, "BORROWED") > 0
            && counts(&inward, "BORROWED") == active(&inward)
            && counts(&outward, "LENT") == active(&inward)
            && load["RUNNING"] == 1 + counts(&inward, "BORROWED")
    });
    let (own, other) = thread::scope(|scope| {
        let other = scope.spawn(|| supervisor.next_of(&ids.1));
        (supervisor.next_of(&ids.0), other.join().expect("a report"))
    });

    let load = alpha.ask(&json!({"TASK": "LOAD"}));
    let inward = loans(&alpha);
    let outward = loans(&beta);
    let borrowed = inward["BORROWED"].as_u64().expect("a count");
    let tasks = json!({
        "tasks_pending": load["PENDING"],
        "tasks_running": load["RUNNING"],
        "tasks_completed": 3,
        "tasks_failed": 1,
        "oldest_task_age_s": own["performance"]["farm_state"]["tasks"]["oldest_task_age_s"],
    });
    assert_eq!(own["performance"]["farm_state"]["tasks"], tasks);
    assert!(tasks["oldest_task_age_s"].as_f64().expect("a number") > 0.0);
    // Any of beta's workers may be the lent ones.
    let lends = |report: &Value, direction: &str, peer: &str| -> Vec<Value> {
        let listed = &report["performance"]["farm_state"]["workers"]["borrowed_workers"];
        let labels = (0..borrowed as usize).map(|nth| &listed[nth]["worker_label"]);
        let labels = labels.filter(|label| ["b1", "b2", "b3"].iter().any(|name| *label == name));
        labels.map(|label| json!({"direction": direction, "peer_uuid": peer, "worker_label": label})).collect()
    };
    let workers = json!({
        "total_registered": 1 + borrowed,
        "workers_utilization": 100.0,
        "workers_alive": 1 + borrowed,
        "workers_idle": 0,
        "workers_borrowed": 0,
        "workers_received": borrowed,
        "workers_failed": 0,
        "workers_home": 1,
        "workers_available_capacity": 0,
        "borrowed_workers": lends(&own, "in", &ids.1),
    });
    assert_eq!(own["performance"]["farm_state"]["workers"], workers);
    let workers = &other["performance"]["farm_state"]["workers"];
    assert_eq!((&workers["workers_borrowed"], &outward["LENT"]), (&json!(borrowed), &json!(borrowed)));
    assert_eq!(workers["borrowed_workers"], json!(lends(&other, "out", &ids.0)));
    assert_eq!((&workers["workers_home"], &workers["workers_idle"]), (&json!(3 - borrowed), &json!(3 - borrowed)));
    let thresholds = json!({"max_task": 5, "warn_cpu_percent": 100.0, "warn_memory_percent": 100.0, "release_task": 3});
    assert_eq!(own["performance"]["config_thresholds"], thresholds);
    for (report, neighbour) in [(&own, &ids.1), (&other, &ids.0)] {
        let neighbours = report["performance"]["neighbors"].as_array().expect("a list");
        assert_eq!(neighbours.len(), 1, "{report}");
        assert_eq!((&neighbours[0]["server_uuid"], &neighbours[0]["status"]), (&json!(neighbour), &json!("available")));
        let received = neighbours[0]["last_heartbeat"].as_str().expect("a time");
        assert!(received.len() == 20 && received.ends_with('Z'), "{received}");
        assert!(received <= report["timestamp"].as_str().expect("a time"), "{report}");
        assert_eq!((&report["role"], &report["task"]), (&json!("master"), &json!("performance_report")));
        let system = &report["performance"]["system"];
        assert!(system["memory"]["total_mb"].as_u64().is_some_and(|total| total > 0), "{system}");
        assert!(system["uptime_seconds"].as_u64().is_some_and(|uptime| uptime > 0), "{system}");
    }

    let of_alpha = supervisor.reports_of(&ids.0);
    let marks: std::collections::BTreeSet<&str> =
        of_alpha.iter().filter_map(|(_, it)| it["message_id"].as_str()).collect();
    assert_eq!(marks.len(), of_alpha.len(), "each has a mark of its own");
    for pair in of_alpha.windows(2) {
        let apart = pair[1].0 - pair[0].0;
        let right = Duration::from_secs(9)..Duration::from_secs(12);
        assert!(right.contains(&apart), "{apart:?} between two reports");
    }
    assert!(of_alpha.len() >= 2, "one at the start, and the next");
}

/// A certificate authority, and a supervisor certificate signed by it.
struct TestCa {
    file: PathBuf,
    config: Arc<ServerConfig>,
}

impl TestCa {
    /// Writes the authority's certificate to `directory`, and issues a server certificate for `name`.
    fn new(directory: &Path, file: &str, name: &str) -> TestCa {
        let mut params = CertificateParams::new(Vec::new()).expect("no names");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, file);
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().expect("a key")).expect("an authority");
        let key = KeyPair::generate().expect("a key");
        let leaf = CertificateParams::new(vec![name.to_owned()]).expect("a name");
        let leaf = leaf.signed_by(&key, &issuer).expect("a certificate");
        let path = directory.join(file);
        std::fs::write(&path, issuer.pem()).expect("the directory can be written");
        let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
        let config = mutirao_transport::tls::server_builder()
            .with_no_client_auth()
            .with_single_cert(vec![CertificateDer::from(leaf.der().to_vec())], key)
            .expect("a certificate and its key");
        TestCa { file: path, config: Arc::new(config) }
    }
}

/// The result of one TLS connection to a supervisor: the requested server name, and the report or an error.
type TlsReport = (Option<String>, Result<Value, String>);

/// Starts a fake TLS supervisor. Returns its port and the results of its connections.
fn tls_supervisor(config: &Arc<ServerConfig>) -> (u16, Arc<Mutex<Vec<TlsReport>>>) {
    let got: Arc<Mutex<Vec<TlsReport>>> = Arc::default();
    let sink = Arc::clone(&got);
    let config = Arc::clone(config);
    let server = TestServer::start(move |stream| {
        let mut stream = StreamOwned::new(ServerConnection::new(Arc::clone(&config)).expect("a config"), stream);
        let mut text = String::new();
        // The read fails if the peer closes without close_notify.
        let read = stream.read_to_string(&mut text);
        let name = stream.conn.server_name().map(str::to_owned);
        let outcome = read.map(|_| object(&text)).map_err(|error| error.to_string());
        sink.lock().expect("no holder panics").push((name, outcome));
    });
    (server.forever().port, got)
}

#[test]
fn reports_go_over_tls_only_to_a_supervisor_with_a_trusted_certificate() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let authority = TestCa::new(directory.path(), "ca.pem", "localhost");
    let other = TestCa::new(directory.path(), "other.pem", "localhost");
    let (port, got) = tls_supervisor(&authority.config);
    let start = |target: String, ca: &Path| {
        let ca = ca.to_str().expect("temporary directories have plain names");
        NodeProcess::start(&["--output", "json", "--supervisor", &target, "--supervisor-ca", ca])
    };
    let took = || got.lock().expect("no holder panics").clone();

    let good = start(format!("tls://localhost:{port}"), &authority.file);
    let (name, report) = wait_for("a report over TLS", || took().pop());
    assert_eq!(name.as_deref(), Some("localhost"), "SNI");
    let report = report.expect("a report, and a clean end");
    assert_eq!(report["server_uuid"], good.server_id());
    wait_until("the news", || kinds(&good) == ["supervisor_reached"]);
    drop(good);

    for (target, ca, told) in [
        (
            format!("tls://localhost:{port}"),
            &other.file,
            "not trusted here; name the authority with --supervisor-ca FILE",
        ),
        (format!("tls://127.0.0.1:{port}"), &authority.file, "certificate not valid for name \"127.0.0.1\""),
    ] {
        let refused = start(target, ca);
        wait_until("the news", || kinds(&refused) == ["supervisor_unreachable"]);
        let detail = supervisor_events(&refused)[0]["detail"].as_str().expect("a sentence").to_owned();
        assert!(detail.contains(told), "{detail}");
        refused.assert_healthy();
    }
    wait_until("the supervisor to have seen three", || took().len() == 3);
    assert!(took()[1..].iter().all(|(_, outcome)| outcome.is_err()), "nobody unknown is told anything: {:?}", took());
}

#[test]
fn invalid_supervisor_options_are_refused_at_the_start() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let file = directory.path().join("ca.pem");
    std::fs::write(&file, "no certificate").expect("the directory can be written");
    let file = file.to_str().expect("a plain name");
    for (options, told) in [
        (vec!["--supervisor", "tls://lab:443", "--supervisor-ca", file], "the file contains no certificate"),
        (vec!["--supervisor", "lab:443", "--supervisor-ca", "/nowhere/ca.pem"], "--supervisor-ca /nowhere/ca.pem"),
        (vec!["--supervisor", "lab:8000", "--supervisor-ca", file], "is only for a supervisor over TLS"),
        (vec!["--supervisor", "https://lab:443"], "expected HOST:PORT, tcp://HOST:PORT, tls://HOST:PORT"),
        (vec!["--supervisor", "lab"], "has no port"),
        (vec!["worker", "--supervisor", "lab:8000"], "unexpected argument"),
    ] {
        fails(options, 2, told);
    }
}

#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn absent_silent_or_broken_supervisors_disturb_nothing_and_are_logged_once() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let authority = TestCa::new(directory.path(), "ca.pem", "127.0.0.1");
    let ca = authority.file.to_str().expect("a plain name");
    // This listener stays open, but never accepts a connection.
    let deaf = ManualServer::start();
    let deaf_port = deaf.port;
    let rude = TestServer::start(|_| {}).forever().port;
    let kept = Mutex::new(Vec::new());
    let silent =
        TestServer::start(move |stream| kept.lock().expect("no holder panics").push(stream.try_clone())).forever().port;
    let garbage = TestServer::start(|mut stream| {
        // This server sends something other than TLS, and then reads its input.
        let _ = std::io::Write::write_all(&mut stream, b"220 mail ready\r\n");
        let _ = stream.read_to_end(&mut Vec::new());
    });
    let lost = "supervisor_unreachable";
    let reached = "supervisor_reached";
    let cases = [
        ("absent", format!("127.0.0.1:{}", free_port()), None, lost),
        ("unknown by name", "nobody.invalid:8000".to_owned(), None, lost),
        ("never accepts", format!("127.0.0.1:{deaf_port}"), None, reached),
        ("never accepts TLS", format!("tls://127.0.0.1:{deaf_port}"), Some(ca), lost),
        ("closes at once", format!("127.0.0.1:{rude}"), None, reached),
        ("closes TLS at once", format!("tls://127.0.0.1:{rude}"), Some(ca), lost),
        ("never reads", format!("127.0.0.1:{silent}"), None, reached),
        ("speaks no TLS", format!("tls://{}", garbage.address()), Some(ca), lost),
    ];
    let nodes: Vec<(&str, NodeProcess, &str)> = cases
        .into_iter()
        .map(|(what, target, ca, expected)| {
            let mut options = vec!["--output", "json", "--supervisor", &target];
            options.extend(ca.iter().flat_map(|ca| ["--supervisor-ca", ca]));
            (what, NodeProcess::start(&options), expected)
        })
        .collect();
    let mut clients: Vec<_> = nodes.iter().map(|(_, node, _)| node.client()).collect();
    let mut slowest = Duration::ZERO;
    watch(TWO_REPORTS, || {
        for client in &mut clients {
            let asked = Instant::now();
            // The ID makes the core answer. A bare heartbeat would be answered by the session.
            assert_eq!(client.ask(r#"{"TASK":"HEARTBEAT","ID":"x"}"#)["RESPONSE"], "ALIVE");
            slowest = slowest.max(asked.elapsed());
        }
    });
    assert!(slowest < FAST, "an answer took {slowest:?}");
    for (what, node, expected) in &nodes {
        // Name resolution may take longer than the timeout of a report.
        wait_until(&format!("the news of the one that is {what}"), || !kinds(node).is_empty());
        assert_eq!(kinds(node), [*expected], "{what}: {:?}", supervisor_events(node));
    }
}
