//! `mutirao tool load` against scripted servers and a node. Only counts and lower bounds of times are checked.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::NodeProcess;
use crate::support::process::{command, fails, run};
use crate::support::server::TestServer;
use crate::support::wait::sleep;

const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nhi";
/// Options that send exactly twenty requests, however slow the machine is.
const TWENTY: &str = "--rate 1000 --duration 20ms --timeout 60";

/// Starts a server that answers and records line-protocol and HTTP requests. A trailing `$` in an answer closes the
/// connection.
fn serve(answer: impl Fn(&str) -> String + Send + Sync + 'static) -> (String, Arc<Mutex<Vec<String>>>) {
    let seen = Arc::<Mutex<Vec<String>>>::default();
    let kept = Arc::clone(&seen);
    let server = TestServer::start(move |mut stream| {
        let mut input = BufReader::new(stream);
        let mut request = String::new();
        while input.read_line(&mut request).is_ok_and(|bytes| bytes > 0) {
            if !request.starts_with('{') && !request.ends_with("\r\n\r\n") {
                continue;
            }
            let length = request.lines().find_map(|it| it.strip_prefix("Content-Length: ")?.parse().ok());
            input.by_ref().take(length.unwrap_or(0)).read_to_string(&mut request).unwrap();
            let answer = answer(&request);
            kept.lock().unwrap().push(std::mem::take(&mut request));
            if stream.write_all(answer.trim_end_matches('$').as_bytes()).is_err() || answer.ends_with('$') {
                // Closing with unread requests would reset the connection.
                let _ = stream.shutdown(std::net::Shutdown::Write);
                let _ = input.read_to_end(&mut Vec::new());
            }
        }
    });
    (server.forever().address(), seen)
}

fn load(line: &str) -> Value {
    let output = run(format!("tool load --json {line}").split_whitespace());
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    assert_eq!(output.status.success(), report["errors"] == json!({}), "{report}");
    report
}

fn all_good(line: &str) -> Value {
    let report = load(&format!("{line} {TWENTY}"));
    assert!(report["good"] == 20 && report["unsent"] == 0 && report["errors"] == json!({}), "{line}: {report}");
    report
}

fn redirect(status: u16, to: &str) -> String {
    format!("HTTP/1.1 {status} Go\r\nLocation: {to}\r\nContent-Length: 0\r\n\r\n")
}

#[test]
fn every_mode_sends_exactly_what_is_due() {
    for mode in ["", "--workers 3 --concurrent 4 --pipeline 8", "--mode thread --workers 7"] {
        let (to, seen) = serve(|_| "{}\r\n".into());
        all_good(&format!("{to} {mode}"));
        assert_eq!(*seen.lock().unwrap(), ["{\"TASK\":\"HEARTBEAT\"}\n"; 20]);
    }
}

#[test]
fn latency_counts_from_the_intended_start() {
    let (to, _) = serve(|_| {
        sleep(Duration::from_millis(20));
        "{}\n".into()
    });
    let report = all_good(&format!("{to} --concurrent 1"));
    let ms = |kind: &str, name: &str| report[kind][name].as_f64().unwrap();
    assert!(ms("service_ms", "p50") >= 20.0 && ms("latency_ms", "p50") >= 190.0, "{report}");
    assert!(ms("latency_ms", "p99.99") >= 380.0, "{report}");
    assert_ne!(report["connections_limited"], report["generator_limited"]);
}

#[test]
fn a_silent_server_loses_no_request_from_the_report() {
    let (to, _) = serve(|_| String::new());
    let report = load(&format!("{to} --concurrent 1 --rate 1000 --duration 20ms --timeout 300ms"));
    assert_eq!(report["errors"]["timeout"].as_u64().unwrap_or(0) + report["unsent"].as_u64().unwrap(), 20, "{report}");
    assert!(report["latency_ms"]["p50"].as_f64().unwrap() >= 300.0, "{report}");
}

#[test]
fn every_way_to_end_an_answer_is_understood() {
    for (scheme, options, answer) in [
        ("http", "", "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n"),
        ("http", "--body x", "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n$"),
        ("http", "", "HTTP/1.0 200 OK\r\n\r\nuntil the end$"),
        ("http", "--method HEAD", "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n"),
        ("tcp", "", "{}\n$"),
    ] {
        let (to, seen) = serve(move |_| answer.into());
        all_good(&format!("{scheme}://{to} --concurrent 2 --pipeline 4 {options}"));
        assert_eq!(seen.lock().unwrap().len(), 20);
    }
    let (to, _) = serve(|_| format!("HTTP/1.1 200 OK\r\nContent-Length: 500000\r\n\r\n{}", "x".repeat(500_000)));
    all_good(&format!("http://{to}"));
}

#[test]
fn errors_are_counted_by_class() {
    for (scheme, answer, class) in [
        ("http", OK.replace("200", "503"), "HTTP 503"),
        ("http", OK.replace("hi", "h$"), "closed by the server"),
        ("http", "{}\n".into(), "invalid HTTP response"),
        ("http", redirect(307, "/"), "too many redirects"),
        ("http", redirect(307, "file:///a"), "invalid redirect"),
        ("tcp", "hello\n".into(), "answer is not a JSON object"),
        ("tcp", "{\"RESPONSE\":\"ERROR\",\"ERROR\":\"BUSY\"}\n".into(), "answer BUSY"),
    ] {
        let (to, _) = serve(move |_| answer.clone());
        assert_eq!(load(&format!("{scheme}://{to} {TWENTY}"))["errors"], json!({class: 20}));
    }
}

#[test]
fn redirects_are_followed_and_credentials_stay_at_their_origin() {
    let token = tempfile::NamedTempFile::new().unwrap();
    fs::write(&token, "sesame\n").unwrap();
    let (other, there) = serve(|request| if request.starts_with('{') { "{}\n" } else { OK }.into());
    let next = other.clone();
    let (to, here) = serve(move |request| match request.split(' ').nth(1) {
        Some("/a/b") => redirect(307, "../c?key=1"),
        Some(_) => redirect(303, &format!("http://{next}/d")),
        None if request.contains("HELLO") => "{}\n".into(),
        None => format!("{}\n", json!({"RESPONSE": "REDIRECT", "TARGET": next, "HOPS": 1})),
    });
    let options = format!("--token-file {} --concurrent 2 --pipeline 3", token.path().display());
    let report = all_good(&format!("http://{to}/a/b {options} -H X-Key:sesame --body [1]"));
    assert_eq!(report["redirects"], json!({format!("http://{to}/c"): 20, format!("http://{other}/d"): 20}));
    assert!(here.lock().unwrap().iter().all(|it| it.matches("sesame").count() == 2 && it.ends_with("[1]")));
    assert_eq!(*there.lock().unwrap(), vec![format!("GET /d HTTP/1.1\r\nHost: {other}\r\n\r\n"); 20]);

    let line = format!(r#"{to} {options} --send {{"TASK":"CALL","TOKEN":"sesame"}}"#);
    assert_eq!(all_good(&line)["redirects"], json!({&other: 20}));
    assert_eq!(all_good(&format!("{line} --redirects 0"))["redirects"], json!({other: 20}));
    assert_eq!(there.lock().unwrap()[20..], ["{\"HOPS\":1,\"TASK\":\"CALL\"}\n"; 20]);
}

#[test]
fn a_protected_node_is_reached_with_tls_and_a_token() {
    let directory = tempfile::tempdir().unwrap();
    let at = directory.path().display();
    fs::write(format!("{at}/secret"), "9f1c0b7e52a84d63b1e07c4a95d2f8366a0e4c1d7b3f5928").unwrap();
    let output = |line: &str| command(line.split(' ')).current_dir(&directory).output().unwrap().stdout;
    output("admin cert");
    fs::write(format!("{at}/token"), output("admin token --secret-file secret --role client")).unwrap();
    let options =
        format!("--secret-file {at}/secret --tls-cert {at}/certs/localhost.pem --tls-key {at}/certs/localhost.key");
    let node = NodeProcess::start(&options.split(' ').collect::<Vec<_>>());
    let to = node.address();
    let trust = format!("--concurrent 2 --pipeline 4 --tls-ca {at}/certs/ca.pem");
    for target in [format!("https://{to}/tasks/jobs"), format!(r#"tls://{to} --send {{"TASK":"JOBS"}}"#)] {
        all_good(&format!("{target} {trust} --token-file {at}/token"));
        assert_eq!(load(&format!("{target} {trust} {TWENTY}"))["good"], 0);
    }
    let errors = &load(&format!("https://{to} {TWENTY}"))["errors"];
    assert!(errors.to_string().contains("TLS: invalid peer certificate"), "{errors}");
}

#[cfg(unix)]
#[test]
fn a_signal_ends_a_closed_loop_with_its_report() {
    use crate::support::{process::TestProcess, wait_until};
    let (to, seen) = serve(|_| "{\"RESPONSE\":\"ERROR\",\"ERROR\":\"\\u001b[2J\"}\n".into());
    let mut process = TestProcess::spawn(&mut command(["tool", "load", &to, "--concurrent", "2", "--duration", "1h"]));
    wait_until("requests", || seen.lock().unwrap().len() > 10);
    process.signal(rustix::process::Signal::TERM);
    assert_eq!(process.wait().0.code(), Some(130));
    wait_until("the report", || process.stdout.text().contains("Interrupted"));
    wait_until("the escaped answer", || process.stdout.text().contains(" x answer \\u001b[2J"));
}

#[test]
fn saved_runs_are_compared() {
    let directory = tempfile::tempdir().unwrap();
    let mut report = all_good(&serve(|_| "{}\n".into()).0);
    for (file, rate) in [("a", 100), ("b", 150)] {
        report["achieved_rate"] = json!(rate);
        report["generator_limited"] = json!(file == "b");
        fs::write(directory.path().join(file), report.to_string()).unwrap();
    }
    let output = command(["tool", "load", "--compare", "a", "b"]).current_dir(&directory).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains(" 50.0  requests/s") && text.contains("at least 150.0/s"), "{output:?}");
}

#[test]
fn wrong_options_are_named_without_repeating_secrets() {
    let (to, _) = serve(|_| String::new());
    for (line, cause) in [
        ("TO --rate 0", "0.001"),
        ("TO --body x", "need a URL"),
        ("TO --token-file sesame", "--token-file"),
        ("ftp://TO", "http://"),
        ("http://me:sesame@TO", "user name"),
        ("http://TO -H A:sesame\nB:c", "one line"),
        ("--compare missing.json b", "missing.json"),
    ] {
        let error = fails(format!("tool load {}", line.replace("TO", &to)).split(' '), 2, cause);
        assert!(!error.contains("sesame"), "{error}");
    }
}
