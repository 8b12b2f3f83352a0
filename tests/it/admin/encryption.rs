//! Encryption at rest: no plain text is stored, conversion in both directions, rotation, wrong keys and damage.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use rustix::process::Signal;

use crate::support::files::files;
use crate::support::ports::free_port;
use crate::support::site::{SecuredDir, wait_for_stderr};
use crate::support::web::{HttpMessage, get, request};
use crate::support::{NodeProcess, wait_for, wait_until};

const KEY: &str = "--seal-key-file key";

/// A word in every user-supplied name and text of these tests, by which plain text can be found on disk.
const MARKER: &str = "zebrafish";

/// A text that is longer than two encrypted chunks.
fn long_text() -> String {
    (0..12_000).map(|line| format!("{MARKER} {line}\n")).collect()
}

/// Reads all files below a directory, except those that change on every start.
fn stored(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = files(dir).into_iter().filter(|path| !path.ends_with("lock") && !path.ends_with("mark"));
    paths.map(|path| (path.clone(), fs::read(path).unwrap())).collect()
}

/// A master with a cluster secret, which keeps its state in `data`.
struct EncryptedMaster {
    site: SecuredDir,
    port: u16,
    token: String,
}

impl EncryptedMaster {
    fn new() -> EncryptedMaster {
        let site = SecuredDir::new();
        site.ok("admin secret key");
        EncryptedMaster { port: free_port(), token: site.token("admin", "--role admin"), site }
    }

    fn line(&self, options: &str) -> String {
        format!("--port {} --data-dir data --secret-file secret --cpu-threshold 0 {options}", self.port)
    }

    fn start(&self, options: &str) -> NodeProcess {
        let node = NodeProcess::listening(self.site.spawn(&self.line(options)), self.port).unwrap();
        node.server_id();
        node
    }

    fn dir(&self) -> PathBuf {
        fs::read_dir(self.site.path("data")).unwrap().next().unwrap().unwrap().path()
    }

    /// Runs a command. `{}` in the line stands for the options that reach the master.
    fn run(&self, line: &str) -> String {
        self.site.ok(&line.replace("{}", &format!("--to 127.0.0.1:{} --token-file admin", self.port)))
    }

    fn http(&self, what: &str, fields: &[&str], body: &str) -> HttpMessage {
        request(self.port, what, &[fields, &[&format!("Authorization: Bearer {}", self.token)]].concat(), body)
    }

    /// Writes data to every store, with `tag` in all names. `options` are passed to the worker that this needs.
    fn fill(&self, tag: &str, options: &str) {
        let name = format!("{MARKER}-{tag}");
        let text = long_text();
        let master = format!("--master 127.0.0.1:{} --secret-file secret", self.port);
        let mut worker = self.site.spawn(&format!("worker {master} --allow-exec --data-dir worker {options}"));
        fs::write(self.site.path(&name), &text).unwrap();
        let files = format!("--input {name} --output {name}.out -- cp {name} {name}.out");
        self.run(&format!("submit {{}} shell.run --key {name} {files}"));
        self.run(&format!("submit {{}} {name}.run --key {name}-waits 7"));
        self.run(&format!("value set {{}} {name} {name}-value"));
        self.run("setting set {} capacity 777");
        self.run(&format!("lock run {name} {{}} -- true"));
        self.site.token(&format!("{tag}.token"), "--role client");
        let token = fs::read_to_string(self.site.path(&format!("{tag}.token"))).unwrap();
        let revoked = self.http("POST /auth/revoke", &[], &format!(r#"{{"token":"{}"}}"#, token.trim()));
        assert_eq!(revoked.status, 200, "{}", revoked.text());
        let range = format!("Content-Range: bytes 0-69999/{}", text.len());
        assert_eq!(self.http(&format!("PUT /files/{name}/{name}"), &[&range], &text[..70_000]).status, 200);
        worker.signal(Signal::TERM);
        worker.wait();
    }

    /// Checks that all data written by [`EncryptedMaster::fill`] is intact, and extends its partial upload by `more`
    /// bytes.
    fn check(&self, tag: &str, more: usize) {
        let name = format!("{MARKER}-{tag}");
        let text = long_text();
        self.run(&format!("job show {{}} --key {name} --output-dir saved"));
        assert!(fs::read_to_string(self.site.path(&format!("saved/{name}.out"))).unwrap() == text);
        fs::remove_dir_all(self.site.path("saved")).unwrap();
        assert!(self.run("job ls --local {} --status queued").contains(&name));
        assert!(self.run("setting ls {} capacity").contains("777"));
        assert!(self.run("history {}").contains("shell.run"));
        assert_eq!(self.run(&format!("value show {{}} {name}")).trim(), format!("{name}-value"));
        self.site.fails(
            &format!("job ls --local --summary --to 127.0.0.1:{} --token-file {tag}.token", self.port),
            1,
            "revoked",
        );
        let has = self.http(&format!("GET /files/{name}"), &[], "").json()["partial"][&name].as_u64().unwrap() as usize;
        let end = text.len().min(has + more);
        let file = format!("/files/{name}/{name}");
        let range = format!("Content-Range: bytes {has}-{}/{}", end - 1, text.len());
        assert_eq!(self.http(&format!("PUT {file}"), &[&range], &text[has..end]).json()["bytes"], end);
        if end == text.len() {
            assert!(self.http(&format!("GET {file}"), &[], "").text() == text);
            assert_eq!(
                self.http(&format!("GET {file}"), &["Range: bytes=65530-65549"], "").text(),
                &text[65530..65550]
            );
        }
    }

    /// The stores that have plain text in a file name or in a file's contents.
    fn plaintext_stores(&self) -> Vec<String> {
        let words =
            [MARKER, "shell", "\"format\":1", "\"boot\":", "FORMAT", "tokens", "\"KEY\"", "grupo_08", "127.0.0.1:"];
        let dir = self.dir();
        let mut found = Vec::new();
        for (path, content) in stored(&dir) {
            let name = path.strip_prefix(&dir).unwrap().to_str().unwrap();
            if name.contains(MARKER)
                || words.iter().any(|word| memchr::memmem::find(&content, word.as_bytes()).is_some())
            {
                found.push(name.split(['/', '.']).next().unwrap().to_owned());
            }
        }
        found.dedup();
        found
    }

    fn worker_has_plaintext(&self) -> bool {
        let files = stored(&self.site.path("worker"));
        assert!(!files.is_empty());
        files.values().any(|it| [MARKER, "server_id"].iter().any(|word| String::from_utf8_lossy(it).contains(word)))
    }
}

fn stop(mut node: NodeProcess) {
    node.process.signal(Signal::TERM);
    assert!(node.process.wait().0.success());
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn no_plain_text_is_stored_after_a_conversion_and_all_data_comes_back() {
    let vault = EncryptedMaster::new();
    let node = vault.start("");
    let id = node.server_id();
    vault.fill("old", "");
    stop(node);
    // A node only writes these three files if it has peers, so write them by hand.
    let course_state = include_str!("../../fixtures/course-format-1.json");
    fs::write(vault.dir().join("course.json"), course_state).unwrap();
    fs::write(vault.dir().join("dialects.json"), r#"{"format":1,"dialects":{"127.0.0.1:1":"seed"}}"#).unwrap();
    fs::write(vault.dir().join("favours.json"), r#"{"format":1,"peers":{}}"#).unwrap();
    let all = [
        "boot", "course", "dialects", "favours", "files", "group", "history", "identity", "jobs", "passes", "revoked",
        "values",
    ];
    assert_eq!((vault.plaintext_stores(), vault.worker_has_plaintext()), (all.map(String::from).into(), true));
    fs::write(vault.dir().join(".course.json.tmp"), course_state).unwrap();

    let node = vault.start(KEY);
    assert_eq!(node.server_id(), id);
    vault.check("old", 5);
    vault.fill("new", KEY);
    stop(node);
    assert_eq!((vault.plaintext_stores(), vault.worker_has_plaintext()), (vec![], false));

    let mut node = vault.start(KEY);
    vault.check("old", 1 << 20);
    node.process.kill();
    let node = vault.start(&format!("{KEY} --unseal"));
    vault.check("new", 1 << 20);
    stop(node);
    assert_eq!(vault.plaintext_stores(), all);
    assert_eq!(vault.start("").server_id(), id);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_conversion_survives_kills() {
    let vault = EncryptedMaster::new();
    let node = vault.start("");
    vault.fill("a", "");
    stop(node);
    let rounds = std::env::var("SEAL_KILLS").map_or(12, |rounds| rounds.parse().unwrap());
    let stage = vault.dir().join("converting");
    let identity = vault.dir().join("identity.json");
    for round in 0..rounds {
        // Each round kills the node at a different point: when some part of the converted copy appears, or at the
        // commit.
        let was_encrypted = fs::read_to_string(&identity).unwrap().contains("sealed");
        let before = fs::read(&identity).unwrap();
        let part = ["jobs", "files", "none"][round % 3];
        let was_there = stage.join(part).exists();
        let mut node = vault.site.spawn(&vault.line(&format!("{KEY} --unseal={was_encrypted}")));
        let end = std::time::Instant::now() + crate::support::wait::DEADLINE;
        while (was_there || !stage.join(part).exists()) && fs::read(&identity).unwrap() == before {
            assert!(std::time::Instant::now() < end, "{}", node.stderr.text());
            std::thread::yield_now();
        }
        node.kill();
    }
    let node = vault.start(KEY);
    vault.check("a", 1 << 20);
    stop(node);
    assert_eq!((vault.plaintext_stores(), stage.exists()), (vec![], false));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_wrong_key_differs_from_damage_and_neither_changes_anything() {
    let vault = EncryptedMaster::new();
    let site = &vault.site;
    let node = vault.start("");
    vault.fill("a", "");
    stop(node);
    let dir = vault.dir();
    let plain = stored(&vault.dir());
    // The file takes no disk space, but its copy would.
    let huge = dir.join(format!("files/{MARKER}-a/in.huge.file"));
    fs::File::create(&huge).unwrap().set_len(15 << 40).unwrap();
    site.fails(&vault.line(KEY), 5, "not enough disk space for a copy");
    fs::remove_file(huge).unwrap();
    assert!(stored(&dir) == plain);
    stop(vault.start(KEY));
    let encrypted = stored(&dir);
    site.fails(&vault.line(""), 5, "key missing");
    assert!(!site.fails(&vault.line("--seal-key-file secret"), 5, "wrong key").contains("damaged"));
    site.fails(&vault.line("--unseal"), 2, "--unseal needs --seal-key-file");
    site.fails(&vault.line("--seal-key-file absent"), 2, "--seal-key-file absent");
    assert!(stored(&dir) == encrypted);

    for name in ["identity.json", "boot.json", "jobs/", "group/", "values/", "revoked.json"] {
        let (path, good) = encrypted.iter().find(|(path, _)| path.starts_with(dir.join(name))).unwrap();
        let mut flipped = good.clone();
        let at = if name == "identity.json" { 99 } else { 30 };
        flipped[at] ^= 1;
        // Plain data is refused too. A plain identity.json would start a conversion, which then finds encrypted data.
        for bad in [&flipped, &plain[path]] {
            fs::write(path, bad).unwrap();
            let code = if name == "revoked.json" { 1 } else { 5 };
            assert!(!site.fails(&vault.line(KEY), code, "damaged").contains("wrong key"), "{name}");
            assert!(fs::read(path).unwrap() == *bad);
        }
        fs::write(path, good).unwrap();
    }

    let node = vault.start(KEY);
    vault.check("a", 1 << 20);
    for (path, mut bytes) in stored(&dir.join("files")) {
        let at = 1000.min(bytes.len() - 1);
        bytes[at] ^= 1;
        fs::write(path, bytes).unwrap();
    }
    let reply = vault.http(&format!("GET /files/{MARKER}-a/{MARKER}-a"), &[], "");
    assert!(reply.status == 507 && reply.text().contains("damaged"), "{}", reply.text());
    let id = node.server_id();
    stop(node);

    // With the key, --fresh keeps the revoked tokens. Without the key, --fresh is the way to recover from losing it.
    let node = vault.start(&format!("{KEY} --fresh"));
    assert_ne!(node.server_id(), id);
    site.fails(&format!("job ls --local --summary --to {} --token-file a.token", node.address()), 1, "revoked");
    stop(node);
    stop(vault.start("--fresh"));
}

#[test]
fn the_key_is_rotated_while_the_node_runs_or_is_stopped() {
    let vault = EncryptedMaster::new();
    let site = &vault.site;
    let mut node = vault.start(KEY);
    vault.run("value set {} a before");
    let backup = fs::read(vault.dir().join("identity.json")).unwrap();
    fs::rename(site.path("key"), site.path("old")).unwrap();
    fs::write(site.path("key"), "short").unwrap();
    wait_for_stderr(&node.process, "stays in use");
    fs::remove_file(site.path("key")).unwrap();
    site.ok("admin secret key");
    wait_for_stderr(&node.process, "switched to key");
    vault.run("value set {} b after");
    vault.run("submit {} later.run 1");
    node.process.kill();
    site.fails(&vault.line("--seal-key-file old"), 5, "wrong key");

    // The old key with the old keyring cannot decrypt data that was written later.
    let current = fs::read(vault.dir().join("identity.json")).unwrap();
    fs::write(vault.dir().join("identity.json"), backup).unwrap();
    site.fails(&vault.line("--seal-key-file old"), 5, "damaged");
    fs::write(vault.dir().join("identity.json"), current).unwrap();

    fs::create_dir(site.path("key.accepted")).unwrap();
    fs::rename(site.path("key"), site.path("key.accepted/second")).unwrap();
    site.ok("admin secret key");
    fs::write(site.path("node.toml"), "seal-key-file = 'key'").unwrap();
    stop(vault.start("--config node.toml"));
    fs::remove_dir_all(site.path("key.accepted")).unwrap();
    let process =
        crate::support::process::TestProcess::spawn(site.command(&vault.line("")).env("NODE_SEAL_KEY_FILE", "key"));
    let _node = NodeProcess::listening(process, vault.port).unwrap();
    assert_eq!([vault.run("value show {} a").trim(), vault.run("value show {} b").trim()], ["before", "after"]);
}

#[test]
fn a_library_node_is_encrypted_too() {
    let dir = tempfile::tempdir().unwrap();
    let port = free_port();
    let start = |key: &str| {
        let key = mutirao::Secret::new(key.repeat(32)).unwrap();
        mutirao::Master::new().port(port).data_dir(dir.path()).seal_key(key).start()
    };
    let master = start("a").unwrap();
    master.stop();
    master.join().unwrap();
    let refused =
        wait_for("the port", || start("b").err().filter(|it| !matches!(it, mutirao::StartError::PortTaken(_))));
    assert!(matches!(refused, mutirao::StartError::Seal(mutirao::errors::SealError::WrongKey { .. })), "{refused}");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_proxy_encrypts_its_key_and_keeps_its_cookies() {
    let site = SecuredDir::new();
    let backend = NodeProcess::start(&[]);
    site.ok("admin secret key");
    let line = |dir: &str, options: &str, port: u16| {
        format!(
            "proxy --port {port} --backends http://{} --sticky-sessions --data-dir {dir} {options}",
            backend.address()
        )
    };
    let cookie = |dir: &str, options: &str| {
        let port = free_port();
        let mut cookie = None;
        let _proxy = NodeProcess::listening(site.spawn(&line(dir, options, port)), port).unwrap();
        wait_until("a cookie", || {
            cookie = get(port, "/health").field("set-cookie").map(str::to_owned);
            cookie.is_some()
        });
        cookie
    };
    let stored = || fs::read_to_string(site.path("a/proxy-cookie.key")).unwrap();
    let first = cookie("a", "");
    let plain = stored();
    assert_eq!([cookie("a", KEY), cookie("a", KEY)], [first.clone(), first]);
    assert!(!stored().contains(plain.trim()));
    site.fails(&line("a", "", 0), 2, "key missing");
    assert_eq!(cookie("b", KEY), cookie("b", KEY));
    site.fails(&line("b", "--seal-key-file secret", 0), 2, "wrong key");
}
