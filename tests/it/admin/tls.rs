//! TLS between nodes, and with the command line, the library and other programs.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::Command;
use std::sync::Arc;

use mutirao::{Certificates, Client, Master, Secret, TokenRequest, TokenRole, Worker, json};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use crate::support::process::succeeds;
use crate::support::site::{SecuredDir, wait_for_stderr};
use crate::support::{DEADLINE, wait_until};

const CERTIFICATE_ONLY: &str = "--tls-cert certs/localhost.pem --tls-key certs/localhost.key";

/// The options for mutual TLS with the certificate `name`.
fn mutual(name: &str) -> String {
    format!("--tls-ca certs/ca.pem --tls-cert certs/{name}.pem --tls-key certs/{name}.key")
}

fn certificates(site: &SecuredDir, name: &str) -> Certificates {
    let [certificate, key] = ["pem", "key"].map(|ending| site.path(&format!("certs/{name}.{ending}")));
    Certificates::files().identity(certificate, key).authority(site.path("certs/ca.pem")).load().unwrap()
}

#[test]
fn a_cluster_with_mutual_tls_elects_and_runs_jobs() {
    let site = SecuredDir::new();
    site.ok("admin cert later");
    let first = site.node(&format!("--expect 2 {}", mutual("localhost")));
    let to = first.address();
    let client = mutual("client");
    let second = site.node(&format!("--expect 2 --peer {to} {}", mutual("later")));
    let _worker = site.node(&format!("worker --master {to} --allow-exec {}", mutual("worker")));
    let mut asker = Client::new(second.address()).unwrap().tls(certificates(&site, "client"));
    wait_until("a heartbeat", || asker.ask(&json!({"TASK": "NODES"})).unwrap().to_string().contains("ALIVE"));
    wait_until("a leader that grants a lease", || asker.try_lock("x").is_ok_and(|lock| lock.is_some()));
    assert!(site.ok(&format!(r#"submit --to {to} {client} --wait primes.count {{"n":100}}"#)).contains("25"));
    #[cfg(unix)]
    assert_eq!(site.ok(&format!("submit --to {to} {client} --wait shell.run -- seq 200000")).lines().count(), 200_000);
    first.assert_healthy();
    site.fails(&format!("job ls --local --summary {to}"), 1, "--tls-ca");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn each_mismatch_is_explained() {
    let site = SecuredDir::new();
    site.ok("admin cert --output-dir other");
    let node = site.node(&mutual("localhost"));
    let plain = site.node("");
    let jobs = format!("job ls --local --summary {} --tls-ca", node.address());
    site.fails(&format!("{jobs} other/ca.pem"), 1, "not trusted here");
    site.fails(&format!("{jobs} certs/ca.pem"), 1, "give a certificate with --tls-cert");
    site.fails(
        &format!("{jobs} certs/ca.pem --tls-cert other/client.pem --tls-key other/client.key"),
        1,
        "does not trust",
    );
    site.fails(&format!("job ls --local --summary {} --tls-ca certs/ca.pem", plain.address()), 1, "needs --tls-cert");
    let worker = site.node(&format!("worker --master {} --tls-ca other/ca.pem", node.address()));
    wait_for_stderr(&worker.process, "not trusted here");
    let peer = site.node(&format!("--peer {} {}", plain.address(), mutual("localhost")));
    wait_for_stderr(&peer.process, "needs --tls-cert");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn certificates_are_reloaded_once_they_are_complete() {
    let site = SecuredDir::new();
    site.ok("admin cert --output-dir new");
    let node = site.node(CERTIFICATE_ONLY);
    let jobs = |dir: &str| format!("job ls --local --summary {} --tls-ca {dir}/ca.pem", node.address());
    let mut open = Client::new(node.address()).unwrap().tls(certificates(&site, "client"));
    fs::rename(site.path("new/localhost.pem"), site.path("certs/localhost.pem")).unwrap();
    wait_for_stderr(&node.process, "previous certificates stay in use");
    open.call("system.info", json!(null)).unwrap();
    fs::rename(site.path("new/localhost.key"), site.path("certs/localhost.key")).unwrap();
    wait_for_stderr(&node.process, "reloaded");
    site.ok(&jobs("new"));
    site.fails(&jobs("certs"), 1, "not trusted here");
    open.call("system.info", json!(null)).unwrap();
    assert_eq!(node.ask(r#"{"TASK":"LOAD"}"#)["RESPONSE"], "OK", "without an authority, plain lines are served too");
    assert_eq!(node.process.stderr.text().matches("stay in use").count(), 1);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_slow_reader_gets_all_its_answers_and_a_clean_end() {
    const REQUESTS: usize = 200;
    let site = SecuredDir::new();
    let master = Master::new().port(0).method("big.text", |_, _| Ok(json!("x".repeat(50_000))));
    let master = master.method("big.nothing", |_, _| Ok(json!(null)));
    let files = Certificates::files().identity(site.path("certs/localhost.pem"), site.path("certs/localhost.key"));
    let master = master.tls(files.load().unwrap()).start().unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(site.path("certs/ca.pem")).unwrap()).unwrap();
    let config = mutirao_transport::tls::client_builder().with_root_certificates(roots).with_no_client_auth();
    let tls = rustls::ClientConnection::new(Arc::new(config), "localhost".try_into().unwrap()).unwrap();
    let mut stream = rustls::StreamOwned::new(tls, TcpStream::connect(master.address()).unwrap());
    stream.sock.set_read_timeout(Some(DEADLINE)).unwrap();
    let mut other = Client::new(master.address()).unwrap();
    // Don't read until the answers have filled the socket buffers, and check that other clients are still served. Their
    // calls are small, because the master closes a connection that has not been read for 10 s.
    for _ in 0..REQUESTS {
        stream.write_all(b"{\"TASK\":\"CALL\",\"SERVICE\":\"big\",\"METHOD\":\"text\"}\n").unwrap();
        other.call("big.nothing", json!(null)).unwrap();
    }
    stream.conn.send_close_notify();
    stream.flush().unwrap();
    let answers = BufReader::new(stream).lines().map(Result::unwrap);
    assert_eq!(answers.inspect(|line| assert!(line.len() > 50_000, "{line}")).count(), REQUESTS);
}

#[test]
fn the_library_uses_tokens_over_tls() {
    let site = SecuredDir::new();
    let secret = Secret::read(site.path("secret")).unwrap();
    let token = |role| secret.issue(&TokenRequest::new(role)).unwrap();
    let master = Master::new().port(0).secret(secret.clone()).tls(certificates(&site, "localhost")).start().unwrap();
    let worker = Worker::new().master(master.address()).ephemeral().method("a.echo", |params, _| Ok(params.clone()));
    let _worker = worker.token(token(TokenRole::Worker)).tls(certificates(&site, "worker")).start().unwrap();
    let mut client = Client::new(master.address()).unwrap().tls(certificates(&site, "client"));
    assert!(!client.submit("a.echo", json!(1)).unwrap_err().retry());
    let mut client = client.token(token(TokenRole::Client)).patience(DEADLINE);
    let job = client.submit("a.echo", json!("x".repeat(50_000))).unwrap();
    assert!(client.status(&job, DEADLINE).unwrap().status.is_ended());
    assert_eq!(client.wait(&job).unwrap(), "x".repeat(50_000));
    client.events().unwrap();
    wait_until("a lease", || client.try_lock("x").is_ok_and(|lock| lock.is_some()));
}

#[test]
#[ignore = "needs openssl: .ci/run ignored"]
fn certificates_from_openssl_work_or_the_refusal_says_what_to_change() {
    let site = SecuredDir::new();
    let shell = |lines: &str| succeeds(Command::new("sh").args(["-ec", lines]).current_dir(site.path("")));
    let manual = include_str!("../../../docs/security.md").lines();
    shell(&manual.filter(|it| it.starts_with("openssl ") || it.starts_with("printf ")).collect::<Vec<_>>().join("\n"));
    // Python 3.13 and later verify certificates in this strict mode.
    shell("openssl verify -x509_strict -purpose sslserver -CAfile ca.pem lab-1.pem");
    shell("openssl verify -x509_strict -purpose sslclient -CAfile ca.pem lab-1.pem");
    shell(
        "sign='openssl x509 -req -in lab-1.csr -CA ca.pem -CAkey ca.key'
        $sign -extfile lab-1.ext -sha1 -out sha1.pem
        echo basicConstraints=CA:FALSE > nameless.ext
        $sign -extfile nameless.ext -out nameless.pem
        openssl req -x509 -key lab-1.key -subj /CN=own -addext subjectAltName=IP:127.0.0.1 -out own.pem
        cat ca.pem lab-1.pem > reversed.pem
        cat own.pem >> ca.pem
        openssl x509 -in lab-1.pem -outform der -out der.pem
        openssl pkcs12 -export -in lab-1.pem -inkey lab-1.key -passout pass: -out p12.pem
        openssl pkey -in lab-1.key -aes128 -passout pass:word -out locked.key",
    );
    let files = |name: &str| format!("--tls-ca ca.pem --tls-cert {name}.pem --tls-key lab-1.key");
    for name in ["lab-1", "own", "reversed"] {
        let node = site.node(&files(name));
        site.ok(&format!("job ls --local --summary {} {}", node.address(), files(name)));
    }
    for (name, expected) in [("sha1", "-sha256"), ("nameless", "subjectAltName=IP:127.0.0.1")] {
        let node = site.node(&files(name));
        site.fails(&format!("job ls --local --summary {} {}", node.address(), files("lab-1")), 1, expected);
    }
    site.fails(&files("der"), 2, "openssl x509 -inform der");
    site.fails(&files("p12"), 2, "openssl pkcs12");
    site.fails("--tls-cert lab-1.pem --tls-key locked.key", 2, "the key has a password");
}

#[test]
#[ignore = "needs curl, ncat, openssl and python3: .ci/run other-programs"]
fn other_programs_verify_the_certificates_and_get_answers() {
    let site = SecuredDir::new();
    let node = site.node(&mutual("localhost"));
    let python = "import os, ssl, urllib.request as web
tls = ssl.create_default_context(cafile='ca.pem')
tls.verify_flags |= ssl.VERIFY_X509_STRICT
tls.load_cert_chain('client.pem', 'client.key')
print(web.urlopen('https://127.0.0.1:' + os.environ['PORT'] + '/load', context=tls).status)";
    let curl = "curl -sS --cacert ca.pem --cert client.pem --key client.key -i https://localhost:$PORT/load";
    let s_client = "openssl s_client -quiet -verify_return_error -CAfile ca.pem -cert client.pem -key client.key";
    let ncat = "ncat --ssl-verify --ssl-trustfile ca.pem --ssl-cert client.pem --ssl-key client.key";
    for (line, expected) in [
        ("openssl verify -x509_strict -purpose sslserver -CAfile ca.pem localhost.pem", "OK"),
        ("openssl verify -x509_strict -purpose sslclient -CAfile ca.pem client.pem worker.pem", "OK"),
        (curl, "200 OK"),
        (&format!("{curl} --tls-max 1.2 --http1.0"), "200 OK"),
        (&format!(r"printf 'GET /health HTTP/1.0\r\n\r\n' | {s_client} 127.0.0.1:$PORT"), "200 OK"),
        (&format!(r#"echo '{{"TASK":"LOAD"}}' | {ncat} -4 localhost $PORT"#), r#""RESPONSE":"OK""#),
        (&format!("python3 -c \"{python}\""), "200"),
    ] {
        let mut shell = Command::new("timeout");
        shell.args(["60", "sh", "-c", line]).env("PORT", node.port.to_string()).env("no_proxy", "localhost,127.0.0.1");
        let printed = succeeds(shell.current_dir(site.path("certs")));
        assert!(printed.contains(expected), "{line}: {printed}");
    }
}
