//! Tests the permission matrix: every task and HTTP route, with every role and credential, over every transport.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::sync::Arc;

use mutirao::TokenRole::{Admin, Client, Worker};
use serde_json::{Value, json};

use crate::support::keys::{TestSecret, bearer};
use crate::support::process::{command, succeeds};
use crate::support::web::{HttpConn, request, request_text, send};

/// Each task, its extra fields, and who may send it: a(dmin), c(lient), l(imited to `system.*`), w(orker), n(o token),
/// o(pen address), f (a neighbour's master), u(ser). Job keys are scoped per user, so a user's key `command` does not
/// refer to the admin's job.
const TASKS: &[(&str, &str, &str)] = &[
    ("HEARTBEAT", "", "aclwnofu"),
    ("HELLO", "", "aclwnofu"),
    ("DOCTOR", "", "aclwnou"),
    ("NODES", "", "aclou"),
    ("LOAD", "", "aclo"),
    ("EVENTS", "", "aclou"),
    ("JOBS", "", "aclou"),
    ("RECORDS", "", "aclou"),
    ("BATCHES", "", "aclou"),
    ("BATCH", r#","NAME":"b""#, "aclou"),
    ("BATCH", r#","NAME":"none","ACTION":"REMOVE""#, "aclou"),
    ("QUEUES", "", "aclou"),
    ("WORKERS", "", "aclo"),
    ("STATS", "", "aclo"),
    ("TIMELINE", "", "aclo"),
    ("HISTORY", "", "aclou"),
    ("ACCOUNTING", "", "aclou"),
    ("PUBLISH", r#","KEY":"k","VALUE":"v""#, "aclo"),
    ("PUBLISH", r#","KEY":"mutirao.drain:x","VALUE":"v""#, "ao"),
    ("READ", r#","KEY":"k""#, "aclo"),
    ("KEYS", "", "aclou"),
    ("PUBLISH", r#","KEY":"mutirao.queue:q","VALUE":"{}""#, "ao"),
    ("WATCH", "", "aclou"),
    ("CONTROL", r#","ACTION":"RESUME","WORKER_UUID":"x""#, "ao"),
    ("FLEET", "", "aclo"),
    ("FLEET", r#","LOGS":"web""#, "a"),
    ("FLEET", r#","ACTION":"STOP","NAME":"web""#, "a"),
    ("REDIRECT", "", "aclou"),
    ("WHY", "", "aclo"),
    ("LOANS", "", "aclo"),
    ("LOANS", r#","TOTALS":true"#, "aclo"),
    ("LOANS", r#","GUESTS":true"#, "aclo"),
    ("ELECT", "", "aclou"),
    ("AGREE", "", "aclo"),
    ("MEMBERS", "", "aclou"),
    ("SETTINGS", "", "aclou"),
    ("LEASE", "", "aclou"),
    ("CALL", "", "aclou"),
    ("AUTH", "", "aclou"),
    ("SUBMIT", r#","SERVICE":"shell","KEY":"command""#, "a"),
    ("SUBMIT", r#","SERVICE":"shell","BATCH":"b""#, "a"),
    ("SUBMIT", r#","SERVICE":"text","BATCH":"b""#, "acou"),
    ("SUBMIT", r#","SERVICE":"text","KEY":"text""#, "acou"),
    ("SUBMIT", r#","SERVICE":"system.echo""#, "aclou"),
    ("SUBMIT", r#","SERVICE":"system.echo","KEY":"command""#, "au"),
    ("QUERY", r#","USER":1"#, "aco"),
    ("RESULT", r#","KEY":"text""#, "acou"),
    ("BURY", r#","KEY":"text""#, "acou"),
    ("REQUEUE", r#","KEY":"text""#, "acou"),
    ("RETRY", r#","KEY":"command""#, "au"),
    ("KICK", r#","KEY":"command""#, "au"),
    ("CANCEL", r#","KEY":"text""#, "acou"),
    ("CALL", r#","SERVICE":"system.echo""#, "aclou"),
    ("CALL", r#","SERVICE":"shell""#, "a"),
    ("CALL", r#","SERVICE":"system.invalidate""#, "ao"),
    ("BROADCAST", r#","SERVICE":"system.echo""#, "ao"),
    ("BROADCAST", r#","SERVICE":"shell""#, "a"),
    ("LEASE", r#","ACTION":"ACQUIRE","NAME":"n","HOLDER":"h""#, "aclo"),
    ("SETTINGS", r#","NAME":"capacity","VALUE":null"#, "ao"),
    ("MEMBERS", r#","ACTION":"REMOVE","SERVER_ID":"x""#, "ao"),
    ("AUTH", r#","ACTION":"REVOKE","TOKEN_ID":"x""#, "a"),
];

/// Messages between nodes, which exist only in the line protocol.
const BETWEEN_NODES: &[(&str, &str)] = &[
    (r#"{"WORKER":"ALIVE","WORKER_UUID":"w","SLOTS":1,"SERVICES":["none"]}"#, "awo"),
    (r#"{"TASK":"REPLICATE","ACTION":"FETCH","HASHES":""}"#, "o"),
    (r#"{"TASK":"COPY","SERVER_ID":"x","ADDRESS":"127.0.0.1:1","TO":"y","SESSION":1,"SEQ":1,"JOBS":[]}"#, "o"),
    (r#"{"TASK":"FLEET","SESSION":1,"FROM":"w","ON":"w","INSTANCES":[]}"#, "aw"),
    (r#"{"TASK":"CALL","SERVICE":"system.echo","CALL_DEPTH":1}"#, "o"),
    (r#"{"TASK":"LEAVE","SERVER_ID":"x"}"#, "awo"),
    (r#"{"TASK":"GOSSIP","ACTION":"PULL","SERVER_ID":"x","ADDRESS":"127.0.0.1:1","AFTER":"x"}"#, "o"),
    (r#"{"TASK":"LOANS","ACTION":"RENEW","LOANS":["x"]}"#, "o"),
    (r#"{"type":"request_help","request_id":"1","payload":{"master_id":"x","workers_needed":1}}"#, "o"),
    (r#"{"TASK":"SLOTS","ACTION":"HELLO","SERVER_ID":"x","NAME":"x","SIDE":"LENDER","PORT":1,"TIMEOUT_MS":99}"#, "of"),
    (r#"{"TASK":"AUTH","ACTION":"REVOKED","TOKEN_ID":"x"}"#, ""),
];

const ROUTES: &[(&str, &str, &str)] = &[
    ("GET", "/health /livez /readyz /healthz", "aclwnofu"),
    ("GET", "/ /ping /load /redirect /nodes /cluster/status /cluster/nodes /local/services /local/services/a", "aclo"),
    ("GET", "/debug/registry /metrics /values/k /jobs?at=other", "aclo"),
    ("GET", "/jobs /jobs/1 /events /values /watch /files/s /results/1 /openapi.json /docs /assets/icon.svg", "aclou"),
    ("GET", "/cluster/state /cluster/stream /lab", "aclo"),
    ("POST", "/jobs /rpc/system/echo /local/call/system/echo", "aclou"),
    ("POST", "/rpc/shell/run /local/call/%73hell/run /jobs?service=shell /auth/revoke", "a"),
    ("POST", "/lab", "aclwnofu"),
    ("POST", "/register", "awo"),
    ("POST", "/admin/broadcast", "ao"),
    ("POST", "/auth/token", "aclw"),
    ("DELETE", "/cache", "ao"),
    ("DELETE", "/jobs/1", "aclou"),
];

trait ReadWrite: Read + Write {}
impl<T: Read + Write> ReadWrite for T {}

/// One combination of transport and credential in the permission matrix.
struct MatrixClient<'a> {
    port: u16,
    tls: Option<&'a Arc<rustls::ClientConfig>>,
    token: Option<&'a str>,
}

impl MatrixClient<'_> {
    fn send(&self, text: &str) -> HttpConn<Box<dyn ReadWrite>> {
        let socket = send(self.port, "").0.into_inner();
        let tls = self.tls.map(|tls| rustls::ClientConnection::new(tls.clone(), "localhost".try_into().unwrap()));
        let mut channel: Box<dyn ReadWrite> = match tls {
            Some(tls) => Box::new(rustls::StreamOwned::new(tls.unwrap(), socket)),
            None => Box::new(socket),
        };
        channel.write_all(text.as_bytes()).unwrap();
        HttpConn(BufReader::new(channel))
    }

    /// Sends an HTTP request. Returns 401 or 403 if it was refused, and `None` if it was allowed.
    fn http(&self, what: &str, body: &str) -> Option<u16> {
        let field = self.token.map(bearer);
        let reply = self.send(&request_text(what, field.as_deref().as_slice(), body)).response();
        assert_eq!(reply.status == 401, reply.field("www-authenticate").is_some());
        Some(reply.status).filter(|status| matches!(status, 401 | 403))
    }

    fn line(&self, line: &str) -> Option<u16> {
        let hello = json!({"TASK": "HELLO", "TOKEN": self.token});
        let answer: Value =
            self.send(&format!("{hello}\n{line}\n")).0.lines().nth(1).unwrap().unwrap().parse().unwrap();
        assert!(!matches!(answer["ERROR"].as_str(), Some("BAD_FIELD" | "MISSING_FIELD")), "{answer}");
        [("UNAUTHORIZED", 401), ("FORBIDDEN", 403)]
            .into_iter()
            .find(|(code, _)| answer["ERROR"] == *code)
            .map(|it| it.1)
    }

    fn check_all(&self, role: char) {
        let refusal = if matches!(role, 'n' | 'o') { 401 } else { 403 };
        let expected = |allowed: &str| (!allowed.contains(role)).then_some(refusal);
        // Over HTTP an invalid token is an error even where none is needed.
        let over_http = |allowed| if role == 'n' && self.token.is_some() { Some(401) } else { expected(allowed) };
        for (task, fields, allowed) in TASKS {
            let line = format!(r#"{{"TASK":"{task}"{fields}}}"#);
            assert_eq!(self.line(&line), expected(allowed), "{role}: {line}");
            assert_eq!(self.http(&format!("POST /tasks/{task}"), &line), over_http(allowed), "{role}, HTTP: {line}");
        }
        for (line, allowed) in BETWEEN_NODES {
            assert_eq!(self.line(line), expected(allowed), "{role}: {line}");
        }
        for (method, paths, allowed) in ROUTES {
            for path in paths.split(' ') {
                assert_eq!(self.http(&format!("{method} {path}"), ""), over_http(allowed), "{role}: {method} {path}");
            }
        }
    }
}

#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn each_credential_allows_the_same_over_every_transport() {
    let keys = TestSecret::new();
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let certificate = keys.file("cert", &made.cert.pem());
    let key = keys.file("key", &made.signing_key.serialize_pem());
    let mut roots = rustls::RootCertStore::empty();
    roots.add(made.cert.der().clone()).unwrap();
    let tls = Arc::new(mutirao_transport::tls::client_builder().with_root_certificates(roots).with_no_client_auth());
    let start = |open| keys.master(&["--tls-cert", &certificate, "--tls-key", &key, "--allow-open", open]);
    let node = start("127.0.0.2");
    let open = start("127.0.0.0/8");

    let admin = keys.token(Admin, &[]);
    let revoked = keys.token(Admin, &[]);
    let body = json!({"token": revoked}).to_string();
    assert_eq!(request(node.port, "POST /auth/revoke", &[&bearer(&admin)], &body).status, 200);
    let neighbour = succeeds(&mut command(["admin", "token", "--secret-file", &keys.path, "--role", "neighbour"]));
    let neighbour = neighbour.trim().to_owned();
    let user =
        succeeds(&mut command(["admin", "token", "--secret-file", &keys.path, "--role", "user", "--subject", "ana"]));
    let cells = [
        (&node, 'u', Some(user.trim().to_owned())),
        (&node, 'a', Some(admin.clone())),
        (&node, 'c', Some(keys.token(Client, &[]))),
        (&node, 'l', Some(keys.token(Client, &["system.*"]))),
        (&node, 'w', Some(keys.token(Worker, &[]))),
        (&node, 'f', Some(neighbour.clone())),
        (&open, 'f', Some(neighbour.clone())),
        (&node, 'n', None),
        (&node, 'n', Some(revoked)),
        (&node, 'n', Some(keys.expiring_at(1))),
        (&node, 'n', Some(TestSecret::new().token(Admin, &[]))),
        (&node, 'n', Some(keys.text())),
        (&open, 'a', Some(admin.clone())),
        (&open, 'o', None),
    ];
    for (node, role, token) in &cells {
        for tls in [None, Some(&tls)] {
            MatrixClient { port: node.port, tls, token: token.as_deref() }.check_all(*role);
        }
    }
    // If a connection could present a second token, it would survive the revocation of the first.
    let login = json!({"TASK": "HELLO", "TOKEN": neighbour}).to_string();
    assert_eq!(MatrixClient { port: node.port, tls: None, token: Some(&neighbour) }.line(&login), Some(403));
    let metrics = request(node.port, "GET /metrics", &[&bearer(&admin)], "");
    let shown = node.process.stdout.text() + &node.process.stderr.text() + metrics.text();
    assert!(cells.iter().flat_map(|cell| &cell.2).all(|token| !shown.contains(&token[token.len() - 20..])));
}

#[test]
fn the_matrix_has_every_task() {
    let all = BTreeSet::from_iter(mutirao_wire::schema::task_names());
    let between_nodes = ["COPY", "GOSSIP", "LEAVE", "REPLICATE", "SLOTS"];
    assert_eq!(TASKS.iter().map(|row| row.0).chain(between_nodes).collect::<BTreeSet<_>>(), all);
}
