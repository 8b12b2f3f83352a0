//! Tests job input and output files: through the CLI, over plain HTTP, in secured clusters, and with interrupted
//! transfers.

use std::fs;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use serde_json::json;

use crate::support::farm::{TestMaster, worker};
use crate::support::files::files;
use crate::support::ports::free_port;
use crate::support::process::succeeds;
use crate::support::server::TestServer;
use crate::support::site::SecuredDir;
use crate::support::web::{get, post, request, send};
use crate::support::{wait_until, watch};

/// A file size that is large enough for the upload's progress to be recorded.
const BIG: u64 = 9 << 20;

/// Writes a file of pseudo-random bytes, so that data at a wrong offset is detected.
pub(super) fn noise(site: &SecuredDir, name: &str, count: u64) -> Vec<u8> {
    // Tests count these bytes on the wire, so they must not compress.
    let states =
        std::iter::successors(Some(1_u64), |state| Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1)));
    let bytes: Vec<u8> = states.take(count as usize).map(|state| (state >> 56) as u8).collect();
    fs::write(site.path(name), &bytes).unwrap();
    bytes
}

fn read(site: &SecuredDir, name: &str) -> Vec<u8> {
    fs::read(site.path(name)).unwrap()
}

/// The files below a directory that have this extension.
fn found(dir: &Path, extension: &str) -> Vec<PathBuf> {
    files(dir).into_iter().filter(|path| path.extension().is_some_and(|it| it == extension)).collect()
}

fn wait_for_half(dir: &Path) {
    let is_half = |path: &PathBuf| path.metadata().is_ok_and(|it| it.len() > BIG / 3);
    wait_until("half a file", || found(dir, "part").iter().any(is_half));
}

/// A proxy in front of a master. In each direction, it truncates the first transfer that exceeds half of [`BIG`].
struct TruncatingRelay {
    address: String,
    /// The number of bytes forwarded to and from the master.
    passed: Arc<[AtomicU64; 2]>,
}

impl TruncatingRelay {
    fn to(master: &TestMaster) -> TruncatingRelay {
        let passed = Arc::<[AtomicU64; 2]>::default();
        let counts = Arc::clone(&passed);
        let port = master.node.port;
        let server = TestServer::forwarding(free_port(), port, move |direction, mut source, mut sink| {
            let most = if counts[direction].load(SeqCst) < BIG / 2 { BIG / 2 } else { u64::MAX };
            let mut from = source.take(most);
            let mut buffer = [0; 65536];
            while let Ok(count @ 1..) = from.read(&mut buffer) {
                counts[direction].fetch_add(count as u64, SeqCst);
                let _ = sink.write_all(&buffer[..count]);
            }
            let _ = io::copy(&mut source, &mut io::sink());
            // Leave a truncated download hanging until its client disconnects.
            if direction == 0 || from.limit() > 0 {
                let _ = sink.shutdown(Shutdown::Write);
            }
        });
        TruncatingRelay { address: server.forever().address(), passed }
    }

    fn has_resumed(&self, direction: usize) -> bool {
        (BIG..BIG + BIG / 4).contains(&self.passed[direction].load(SeqCst))
    }
}

#[test]
fn commands_get_files_and_leave_files() {
    let site = SecuredDir::new();
    let master = TestMaster::start(&["--max-file-bytes", "1M"]);
    let _worker = worker(&master, "w", &["--allow-exec"]);
    let to = master.address();
    let submit = format!("submit --to {to} shell.run");
    // 15,000 bytes are kept in memory, but do not fit into a result as text.
    for size in [0, 15_000, 300_000] {
        let bytes = noise(&site, "ação", size);
        site.ok(&format!("{submit} --input ação --output copy -- cp ação copy"));
        assert_eq!(
            succeeds(
                site.command(&format!("{submit} --input - --output piped -- dd of=piped status=none"))
                    .stdin(fs::File::open(site.path("ação")).unwrap())
            ),
            ""
        );
        assert!(read(&site, "copy") == bytes && read(&site, "piped") == bytes, "{size}");
    }
    let mut several = site.command(&format!("{submit} --input copy --input piped --output-dir all --key k -- sh -c"));
    assert_eq!(succeeds(several.arg("echo 1 > copy; echo 2 > 'a b'; seq 30000")).lines().count(), 30_000);
    assert!(read(&site, "all/copy") == b"1\n" && read(&site, "all/a b") == b"2\n" && !site.path("all/piped").exists());
    assert_eq!(site.ok(&format!("job show --to {to} --key k")).lines().count(), 30_000);
    site.fails(&format!("job show --to {to} --key k --output other"), 1, "no such file");

    site.fails(&format!("{submit} --output all/copy -- cp missing copy"), 1, "missing");
    assert_eq!(read(&site, "all/copy"), b"1\n");
    site.fails(&format!("{submit} --output - -- seq 300000"), 1, "--max-file-bytes");
    noise(&site, "large", 2 << 20);
    site.fails(&format!("{submit} --input large -- cat"), 1, "--max-file-bytes");
    site.fails(&format!("{submit} --input absent -- cat"), 1, "absent: ");
    site.fails(&format!("{submit} --output large/dir -- cat"), 1, "large: ");
}

#[test]
fn services_get_paths_and_long_parameters_and_give_long_results() {
    let site = SecuredDir::new();
    let master = TestMaster::start(&[]);
    let script = r#"field() { echo "$line" | sed "s/.*\"$1\":\"\([^\"]*\)\".*/\1/"; }
        while read -r line; do tr a-z A-Z < "$(field INPUT)" > "$(field OUTPUT)"; echo "{\"ID\":\"$(field ID)\",\"RESULT\":7}"; done"#;
    fs::create_dir(site.path("services")).unwrap();
    fs::write(site.path("services/upper.sh"), script).unwrap();
    fs::write(site.path("services/upper.toml"), "name = 'upper'\nmethods = ['run']\ncommand = ['sh', 'upper.sh']")
        .unwrap();
    let _worker = worker(&master, "w", &["--services", site.path("services").to_str().unwrap()]);
    let submit = format!("submit --to {}", master.address());
    let text = format!("{}\n", json!(vec!["abc"; 50_000]));
    fs::write(site.path("output"), &text).unwrap();
    assert_eq!(site.ok(&format!("{submit} upper.run --input output --output loud")), "7\n");
    assert!(read(&site, "loud") == text.to_uppercase().as_bytes());
    assert!(site.ok(&format!("{submit} --wait system.echo --params-file output")) == text);
    let saved: Vec<u8> = "\u{feff}[\"é\"]\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    fs::write(site.path("utf16"), saved).unwrap();
    assert!(site.ok(&format!("{submit} --wait system.echo --params-file utf16")).contains("\"é\""));
    site.fails(&format!("{submit} --wait system.echo --params-file services/upper.sh"), 1, "is not JSON");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn plain_http_uploads_resumes_and_downloads_until_the_job_is_forgotten() {
    let master = TestMaster::start(&["--keep-results", "1", "--max-file-bytes", "1000000G", "--max-cache-bytes", "0"]);
    let _worker = worker(&master, "w", &["--allow-exec"]);
    let port = master.node.port;
    let run = |set| {
        post(port, "/jobs?wait=20s", &json!({"SERVICE": "shell", "PARAMS": {"line": "cat a b > c"}, "FILES": set}))
            .json()
    };
    let put = |range, body| request(port, "PUT /files/s/a", &[&format!("Content-Range: bytes {range}/6")], body);
    let raw = |rest| send(port, format!("PUT /files/s/b HTTP/1.1\r\nHost: localhost\r\n{rest}")).response().status;
    assert_eq!(put("0-2", "abc").json(), json!({"bytes": 3, "complete": false}));
    assert_eq!(
        get(port, "/files/s").json(),
        json!({"files": {}, "partial": {"a": 3}, "max_bytes": 1_000_000_u64 << 30})
    );
    assert_eq!([put("4-5", "ef").status, put("3-5", "d").status, get(port, "/files/s/a").status], [416, 400, 404]);
    assert_eq!(put("3-5", "def").json()["complete"], true);
    assert_eq!(raw("Expect: 100-continue\r\nContent-Length: 900000000000000\r\n\r\n"), 507);
    assert_eq!(raw("Transfer-Encoding: chunked\r\n\r\n2\r\ngh\r\n0\r\n\r\n"), 200);
    for target in ["s/..", "s/..%2Fx", "../x", "_s/x"] {
        assert_eq!(request(port, &format!("PUT /files/{target}"), &[], "x").status, 400, "{target}");
    }
    let results = format!("/results/{}", run("s")["JOB_ID"].as_str().unwrap());
    assert_eq!(get(port, &results).json()["files"], json!({"c": 8}));
    for (range, part) in [("2-", "cdefgh"), ("1-2", "bc"), ("-3", "fgh"), ("x", "abcdefgh")] {
        assert_eq!(request(port, &format!("GET {results}/c"), &[&format!("Range: bytes={range}")], "").text(), part);
    }
    assert_eq!([put("0-0", "x").status, request(port, "DELETE /files/s", &[], "").status], [409, 409]);
    assert_eq!(found(master.directory(), "file").len(), 3);
    assert!(run("typo")["REASON"].as_str().unwrap().contains("has no files"));
    wait_until("the files to be deleted", || found(master.directory(), "file").is_empty());
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_released_set_stays_while_another_master_prepares_a_copy_with_it() {
    let master = TestMaster::start(&[]);
    let port = master.node.port;
    assert_eq!(request(port, "PUT /files/s/a", &[], "abc").status, 200);
    assert_eq!(request(port, "POST /files/s?hold=false", &[], "").status, 200);
    watch(Duration::from_secs(5), || {
        assert_eq!(request(port, "GET /files/s", &["File-Folder: in"], "").json()["files"], json!({"a": 3}));
    });
    wait_until("the set to be deleted", || get(port, "/files/s").json()["files"] == json!({}));
}

#[test]
fn outputs_that_are_stored_as_plain_files_are_downloaded_like_any_others() {
    let site = SecuredDir::new();
    let master = TestMaster::start(&[]);
    let mut worker = master.node.client();
    worker.ask(r#"{"WORKER":"ALIVE","WORKER_UUID":"w","SLOTS":1,"SERVICES":["resize"],"HAS":{"MEMORY":1000000000}}"#);
    master.ask(&json!({"TASK": "SUBMIT", "SERVICE": "resize", "KEY": "k", "FILES": "s"}));
    let order = worker.json();
    let folder = format!("File-Folder: {}", order["FILES"]["FOLDER"].as_str().unwrap());
    assert_eq!(request(master.node.port, "PUT /files/s/output", &[&folder], "small").status, 200);
    let status = json!({"STATUS": "OK", "TASK": "JOB", "WORKER_UUID": "w", "JOB_ID": order["JOB_ID"], "ATTEMPT": 1});
    worker.send_line(&status.to_string());
    site.ok(&format!("job show --to {} --key k --wait=60 --output out", master.address()));
    assert_eq!(read(&site, "out"), b"small");
}

#[test]
fn a_worker_that_reports_no_resources_gets_only_jobs_that_need_no_directory() {
    let master = TestMaster::start(&[]);
    let mut worker = master.node.client();
    worker.ask(r#"{"WORKER":"ALIVE","WORKER_UUID":"w","SLOTS":2,"SERVICES":["shell"]}"#);
    for set in ["s", "_s"] {
        master.ask(&json!({"TASK": "SUBMIT", "SERVICE": "shell", "PARAMS": {"line": "ls"}, "FILES": set}));
    }
    assert_eq!(worker.json()["FILES"]["SET"], "_s");
    assert_eq!(master.count("QUEUED"), 1);
}

#[test]
fn an_assignment_has_file_instructions_beside_its_unchanged_parameters() {
    let master = TestMaster::start(&[]);
    let mut worker = master.node.client();
    worker.ask(r#"{"WORKER":"ALIVE","WORKER_UUID":"w","SLOTS":3,"SERVICES":["shell"],"HAS":{"MEMORY":1000000000}}"#);
    let params = json!({"line": "ls"});
    for set in [json!("s"), json!("_s"), json!(null)] {
        master.ask(&json!({"TASK": "SUBMIT", "SERVICE": "shell", "PARAMS": params, "FILES": set}));
        let order = worker.json();
        assert_eq!(
            [&order["SERVICE"], &order["PARAMS"]["line"], &order["FILES"]["SET"]],
            [&json!("shell"), &params["line"], &set]
        );
        assert_eq!(order["FILES"]["PASS"].is_string(), set.is_string());
    }
    assert_eq!(master.ask(&json!({"TASK": "SUBMIT", "SERVICE": "query", "FILES": "s"}))["RESPONSE"], "ERROR");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn files_pass_tokens_and_tls() {
    let site = SecuredDir::new();
    let bytes = noise(&site, "in", 500_000);
    site.token("worker", "--role worker");
    site.token("client", "--role client --method shell.run");
    let other = format!("Authorization: Bearer {}", site.token("other", "--role client"));
    for tls in ["", "--tls-ca certs/ca.pem --tls-cert certs/localhost.pem --tls-key certs/localhost.key"] {
        let master = site.node(&format!("--secret-file secret {tls}"));
        let to = master.address();
        let _worker = site.node(&format!("worker --master {to} --allow-exec --token-file worker {tls}"));
        let job = site.ok(&format!(
            "submit --to {to} {tls} --token-file client --json shell --input in --output out -- cp in out"
        ));
        assert!(read(&site, "out") == bytes);
        fs::remove_file(site.path("out")).unwrap();
        site.fails(&format!("submit --to {to} {tls} sleep --input in"), 1, "protected");
        let job: serde_json::Value = serde_json::from_str(&job).unwrap();
        for what in [format!("GET /results/{}/stdout", job["JOB_ID"].as_str().unwrap()), "GET /files/s".into()] {
            let status = request(master.port, &what, &[&other, "File-Folder: x", "File-Ticket: x"], "").status;
            assert_eq!(status, if tls.is_empty() { 403 } else { 401 });
        }
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_killed_client_continues_its_upload_and_its_download() {
    let site = SecuredDir::new();
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &["--allow-exec"]);
    let relay = TruncatingRelay::to(&master);
    let bytes = noise(&site, "in", BIG);
    for dir in [master.directory(), &site.path("")] {
        let mut client =
            site.spawn(&format!("submit --to {} --key k shell --input in --output out -- cp in out", relay.address));
        wait_for_half(dir);
        client.kill();
    }
    assert!(!site.path("out").exists());
    site.ok(&format!("job show --to {} --key k --output out", relay.address));
    assert!(read(&site, "out") == bytes && relay.has_resumed(0) && relay.has_resumed(1));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn killing_the_master_or_the_worker_during_a_transfer_loses_nothing() {
    let site = SecuredDir::new();
    let mut master = TestMaster::start(&[]);
    let front = TruncatingRelay::to(&master);
    let back = TruncatingRelay::to(&master);
    let bytes = noise(&site, "in", BIG);
    // Make the output differ from the input, because identical content would not be transferred.
    let mut client = site.spawn(&format!(
        "submit --to {} --key k shell --input in -- dd if=in of=out bs=1M skip=1 iflag=skip_bytes",
        front.address
    ));
    wait_for_half(master.directory());
    master.crash();
    assert!(client.wait().0.success() && front.has_resumed(0));

    let start = || site.spawn(&format!("worker --master {} --name w --port 0 --allow-exec", back.address));
    let mut first = start();
    wait_until("half a download", || back.passed[1].load(SeqCst) >= BIG / 2);
    wait_for_half(&site.path("state"));
    first.kill();
    let _second = start();
    wait_for_half(master.directory());
    master.crash();
    wait_until("the end of the job", || master.count("OK") == 1);
    master.crash();
    site.ok(&format!("job show --to {} --key k --output out", master.address()));
    assert!(read(&site, "out") == bytes[1..] && back.has_resumed(0) && back.has_resumed(1));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_borrowed_worker_uses_the_files_of_its_borrower() {
    let site = SecuredDir::new();
    let owner = TestMaster::start(&["--keep", "0", "--interval", "0.2"]);
    let _worker = worker(&owner, "w", &["--allow-exec"]);
    let bytes = noise(&site, "in", 100_000);
    let to = site.node(&format!("--peer {} --capacity 1 --hold 0.1 --cpu-threshold 0", owner.address()));
    let submit =
        |name| site.spawn(&format!("submit --to {} shell --input in --output {name} -- cp in {name}", to.address()));
    for (name, mut client) in ["a", "b", "c"].map(|name| (name, submit(name))) {
        assert!(client.wait().0.success() && read(&site, name) == bytes);
    }
}
