//! Tests renewing tokens and certificates in running processes, and the warnings before they expire.

use std::fs;
use std::time::UNIX_EPOCH;

use base64::prelude::*;
use serde_json::{Value, json};

use crate::support::keys::{bearer, sign};
use crate::support::process::{TestProcess, exits};
use crate::support::site::{SecuredDir, wait_for_stderr};
use crate::support::web::{get, request};
use crate::support::{NodeProcess, wait_for, wait_until};

const SECRET: &str = "--secret-file secret";
const HOUR: u64 = 3600;

fn now() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_secs()
}

/// Writes a token that was issued a day ago, and expires in this many seconds.
fn old_token(site: &SecuredDir, file: &str, role: &str, left: u64) {
    let claims = json!({"role": role, "sub": "lab", "iat": now() - 24 * HOUR, "exp": now() + left});
    let text = [json!({"alg": "HS256"}), claims].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    let signature = sign(fs::read_to_string(site.path("secret")).unwrap().trim(), &text);
    fs::write(site.path(file), format!("{text}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature))).unwrap();
}

/// Replaces the certificate `name` with one that expires in an hour.
fn old_certificate(site: &SecuredDir, name: &str) {
    let read = |file: &str| fs::read_to_string(site.path(&format!("certs/{file}"))).unwrap();
    let authority = pem_subject_params(&read("ca.pem"));
    let issuer = rcgen::Issuer::new(authority, rcgen::KeyPair::from_pem(&read("ca.key")).unwrap());
    let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.not_after = rcgen::date_time_ymd(1970, 1, 1) + std::time::Duration::from_secs(now() + HOUR);
    let key = rcgen::KeyPair::from_pem(&read(&format!("{name}.key"))).unwrap();
    fs::write(site.path(&format!("certs/{name}.pem")), params.signed_by(&key, &issuer).unwrap().pem()).unwrap();
}

/// Builds parameters with the same subject as a certificate from `mutirao admin cert`. That subject is only a common
/// name.
fn pem_subject_params(pem: &str) -> rcgen::CertificateParams {
    use rustls::pki_types::pem::PemObject;
    let der = rustls::pki_types::CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
    // Search for the commonName OID followed by the UTF8String tag.
    let at = der.windows(4).position(|bytes| bytes == [0x55, 4, 3, 0x0C]).unwrap() + 4;
    let mut params = rcgen::CertificateParams::default();
    params
        .distinguished_name
        .push(rcgen::DnType::CommonName, str::from_utf8(&der[at + 1..][..der[at].into()]).unwrap());
    params
}

/// Runs `mutirao doctor`, and returns the details of its findings about expiring credentials.
fn warnings(site: &SecuredDir, node: &NodeProcess, access: &str) -> Vec<String> {
    let output = site.command(&format!("doctor {} --json --timeout 30 {access}", node.address())).output().unwrap();
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let findings = report["FINDINGS"].as_array().unwrap().iter();
    let warnings = findings.filter(|it| it["CHECK"] == "expiry" && it["SOLUTION"].is_string());
    warnings.map(|it| it["DETAIL"].as_str().unwrap().to_owned()).collect()
}

fn wait_warnings(site: &SecuredDir, node: &NodeProcess, access: &str, expected: &[&str]) {
    wait_until(&format!("the warnings are {expected:?}"), || {
        let found = warnings(site, node, access);
        found.len() == expected.len() && expected.iter().all(|text| found.iter().any(|it| it.contains(text)))
    });
}

fn count(process: &TestProcess, text: &str) -> usize {
    process.stderr.text().matches(text).count()
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_worker_moves_its_connection_to_a_new_token_and_survives_wrong_ones() {
    let site = SecuredDir::new();
    let master = site.node(SECRET);
    let to = format!("--to {} {SECRET}", master.address());
    old_token(&site, "token", "worker", 2 * HOUR);
    fs::copy(site.path("token"), site.path("first")).unwrap();
    let worker = site.node(&format!("worker --master {} --token-file token --name w", master.address()));
    wait_warnings(&site, &master, SECRET, &["the token of worker w expires in"]);
    wait_warnings(&site, &worker, SECRET, &["the token of worker w expires in"]);
    let page = request(master.port, "GET /metrics", &[&bearer(&site.token("reader", "--role client"))], "");
    let page = page.text();
    assert!(page.contains(r#"mutirao_credential_expires_soon{kind="TOKEN",holder="worker w"} 1"#), "{page}");
    assert_eq!(master.ask(r#"{"TASK":"DOCTOR","EXPIRY":true}"#)["CREDENTIALS"], json!([]), "strangers get no names");

    fs::write(site.path("token"), "").unwrap();
    wait_for_stderr(&worker.process, "is not a JWT");
    SecuredDir::new().token(site.path("token").to_str().unwrap(), "--role worker");
    wait_for_stderr(&worker.process, "a node rejected the new token");
    site.ok(&format!("submit {to} --wait system.echo 1"));

    site.token("token", "--role worker");
    wait_warnings(&site, &master, SECRET, &[]);
    site.ok(&format!("admin revoke first {to}"));
    site.ok(&format!("submit {to} --wait system.echo 2"));
    assert_eq!(count(&worker.process, "the previous token stays in use"), 2);
    assert_eq!([&worker, &master].map(|it| count(&it.process, "write a new token")), [1, 1]);
    assert_eq!(count(&worker.process, "WARN"), 3, "no connection was lost: {}", worker.process.stderr.text());
}

#[test]
fn a_worker_whose_token_has_expired_says_so_and_comes_back() {
    let site = SecuredDir::new();
    let master = site.node(SECRET);
    old_token(&site, "token", "worker", 0);
    let worker = site.node(&format!("worker --master {} --token-file token", master.address()));
    wait_for_stderr(&worker.process, "the token of this process (token) expired at");
    wait_for_stderr(&worker.process, "the other node refused the connection");
    site.token("token", "--role worker");
    site.ok(&format!("submit --to {} {SECRET} --wait system.echo 1", master.address()));
}

#[test]
fn a_command_that_ends_at_once_warns_of_its_token_and_certificate() {
    let site = SecuredDir::new();
    old_certificate(&site, "localhost");
    old_token(&site, "token", "client", HOUR);
    let tls = "--tls-ca certs/ca.pem --tls-cert certs/localhost.pem --tls-key certs/localhost.key";
    let master = site.node(&format!("{SECRET} {tls}"));
    let output = site.command(&format!("job ls --to {} --token-file token {tls}", master.address())).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    let counts = ["write a new token", "replace its certificate"].map(|remedy| errors.matches(remedy).count());
    assert!(output.status.success() && counts == [1, 1], "{errors}");
}

#[test]
fn a_library_worker_reloads_its_token_file() {
    let site = SecuredDir::new();
    let master = site.node(SECRET);
    let worker =
        || mutirao::Worker::new().master(master.address()).name("w").ephemeral().token_file(site.path("token")).start();
    assert!(matches!(worker(), Err(mutirao::StartError::TokenFile(..))));
    old_token(&site, "token", "worker", HOUR);
    let _running = worker().unwrap();
    wait_warnings(&site, &master, SECRET, &["the token of worker w"]);
    site.token("token", "--role worker");
    wait_warnings(&site, &master, SECRET, &[]);
}

#[test]
fn a_neighbour_renews_its_token_on_its_open_connections() {
    let site = SecuredDir::new();
    let alpha = site.node(SECRET);
    old_token(&site, "token", "neighbour", HOUR);
    fs::copy(site.path("token"), site.path("first")).unwrap();
    let beta = site.node(&format!("--neighbour {},token-file=token", alpha.address()));
    wait_warnings(&site, &alpha, SECRET, &["the token of neighbour lab"]);
    wait_warnings(&site, &beta, "", &["for the neighbour"]);
    site.token("token", "--role neighbour --subject lab");
    wait_warnings(&site, &alpha, SECRET, &[]);
    assert_eq!(count(&beta.process, "is connected"), 1, "{}", beta.process.stderr.text());
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn one_doctor_sees_the_certificate_of_a_worker_at_another_master_until_it_is_renewed() {
    let site = SecuredDir::new();
    let tls = |name: &str| format!("--tls-ca certs/ca.pem --tls-cert certs/{name}.pem --tls-key certs/{name}.key");
    let first = site.node(&format!("{SECRET} {}", tls("localhost")));
    let second = site.node(&format!("{SECRET} {} --peer {}", tls("localhost"), first.address()));
    let lasting = fs::read(site.path("certs/worker.pem")).unwrap();
    old_certificate(&site, "worker");
    let worker = site.node(&format!("worker --master {} --name w {SECRET} {}", second.address(), tls("worker")));
    let access = format!("{SECRET} {}", tls("client"));
    wait_warnings(&site, &first, &access, &["the certificate of worker w expires in"]);
    wait_for_stderr(&worker.process, "the certificate of this process (certs/worker.pem) expires in");
    wait_for_stderr(&second.process, "the certificate of worker w expires in");
    fs::write(site.path("certs/worker.pem"), lasting).unwrap();
    wait_warnings(&site, &first, &access, &[]);
}

#[test]
fn the_token_and_the_certificate_of_a_proxy_show_at_its_registry_and_in_its_metrics() {
    let site = SecuredDir::new();
    let master = site.node(SECRET);
    old_token(&site, "token", "client", HOUR);
    old_certificate(&site, "localhost");
    let line = format!("proxy --port 0 --service web --registry {} --token-file token", master.address());
    let mut plain = site.spawn(&line);
    let port = plain.logged_port("proxy listening on");
    assert!(get(port, "/proxy/metrics").text().contains(r#"expires_soon{kind="TOKEN",holder="the proxy"} 1"#));
    wait_for_stderr(&plain, "the token of this process (token) expires in");
    plain.kill();
    let _proxy = site.spawn(&format!("{line} --tls-cert certs/localhost.pem --tls-key certs/localhost.key"));
    wait_warnings(&site, &master, SECRET, &["the token of the proxy at", "the certificate of the proxy at"]);
}

#[test]
fn a_command_outlives_its_first_token_and_warns_of_a_damaged_file() {
    let site = SecuredDir::new();
    let master = site.node(SECRET);
    let to = format!("--to {}", master.address());
    site.token("token", "--role client");
    fs::copy(site.path("token"), site.path("first")).unwrap();
    let watcher = site.spawn(&format!("value watch {to} --token-file token"));
    let hears = |value: &str| {
        wait_for(value, || {
            site.ok(&format!("value set {to} {SECRET} key {value}"));
            watcher.stdout.text().contains(value).then_some(())
        })
    };
    hears("before");
    site.token("token", "--role client");
    site.ok(&format!("admin revoke first {to} {SECRET}"));
    hears("renewed");
    fs::write(site.path("token"), "half").unwrap();
    wait_for_stderr(&watcher, "warning: token: ");
    hears("kept");
}

#[test]
fn a_new_token_says_when_it_expires() {
    let site = SecuredDir::new();
    let (token, output) = exits(0, &mut site.command(&format!("admin token {SECRET} --role worker")));
    assert!(token.lines().count() == 1 && output.contains("valid until: 2"), "{output}");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn top_warns_about_a_worker_token_that_expires_soon() {
    let site = SecuredDir::new();
    let master = site.node(SECRET);
    old_token(&site, "old.token", "worker", 2 * HOUR - 60);
    let _worker = site.spawn(&format!("worker --name w --master {} --token-file old.token", master.address()));
    let top = format!("top {} {SECRET}", master.address());
    wait_until("the concern", || {
        site.ok(&top).lines().any(|line| line.contains("The token of") && line.contains("1 h"))
    });
}
