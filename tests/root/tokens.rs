//! What clients send to a secured master on another machine without TLS, and files that credentials are printed into.

use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Output};
use std::sync::{Arc, Mutex};
use std::thread;

use mutirao::errors::ConnectionError;
use mutirao::{Client, Error, Token, json};

use crate::support::account::Account;
use crate::support::keys::bearer;
use crate::support::netns::{NetnsMachine, PORT, two_machines};
use crate::support::process::{TestProcess, succeeds};
use crate::support::site::SecuredDir;
use crate::support::wait_until;
use crate::support::web::{self, HttpConn};

/// A master with a worker on the machine `server`, and a `laptop`.
struct TwoMachines {
    _nodes: [TestProcess; 2],
    site: SecuredDir,
    server: NetnsMachine,
    laptop: NetnsMachine,
    /// A port of `server` that is forwarded to the master.
    to: String,
    /// What each connection to that port has sent.
    sent: Arc<Mutex<Vec<Vec<u8>>>>,
}

impl TwoMachines {
    fn start(options: &str) -> TwoMachines {
        let (server, laptop) = two_machines();
        let site = SecuredDir::new();
        let nodes = [format!("master --host 0.0.0.0 {options}"), format!("worker --master {PORT} --allow-exec")]
            .map(|line| server.within(|| site.spawn(&format!("{line} --secret-file secret"))));
        let sent = Arc::default();
        let to = server.within(|| {
            wait_until("the master listens", || TcpStream::connect(server.address()).is_ok());
            forward(&server.ip, Arc::clone(&sent))
        });
        TwoMachines { _nodes: nodes, site, server, laptop, to, sent }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self.site.command(line);
        command.env("NODE_TO", &self.to);
        command
    }

    fn run(&self, command: &mut Command) -> Output {
        self.laptop.within(|| command.output().unwrap())
    }

    /// Takes the text that each connection has sent since the last call.
    fn take_sent(&self) -> Vec<String> {
        let mut sent = self.sent.lock().unwrap();
        let texts = sent.iter_mut().map(|bytes| String::from_utf8_lossy(&std::mem::take(bytes)).into_owned());
        texts.filter(|text| !text.is_empty()).collect()
    }
}

/// Forwards a new port to the master until the test program ends, and records what its clients send.
fn forward(ip: &str, sent: Arc<Mutex<Vec<Vec<u8>>>>) -> String {
    let listener = TcpListener::bind((ip, 0)).unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for (index, mut client) in listener.incoming().flatten().enumerate() {
            sent.lock().unwrap().push(Vec::new());
            let Ok(mut master) = TcpStream::connect((address.ip(), PORT)) else { return };
            let mut answers = master.try_clone().unwrap();
            let mut back = client.try_clone().unwrap();
            thread::spawn(move || io::copy(&mut answers, &mut back).and(back.shutdown(Shutdown::Both)));
            let sent = Arc::clone(&sent);
            thread::spawn(move || {
                let mut buffer = [0; 4096];
                while let Ok(count @ 1..) = client.read(&mut buffer) {
                    sent.lock().unwrap()[index].extend(&buffer[..count]);
                    master.write_all(&buffer[..count])?;
                }
                master.shutdown(Shutdown::Both)
            });
        }
    });
    address.to_string()
}

#[test]
#[ignore = "needs root: .ci/run root"]
fn a_token_goes_to_another_machine_without_tls_only_when_the_user_says_so() {
    let lab = TwoMachines::start("");
    let token = lab.site.token("token", "--role admin");
    let load = format!("tool load {} --duration 0.1", lab.to);
    for line in [
        "status",
        "job ls",
        "top",
        "submit --wait system.info",
        "submit --input secret -- true",
        "each true ::: 1",
        "lock run name -- true",
        "admin backup saved.tar",
        "job ls --insecure=false",
        &load,
    ] {
        let output =
            lab.run(lab.command(line).env("NODE_TOKEN", &token).args((line == load).then_some("--token-file=token")));
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains("TLS") && error.contains("--insecure"), "{line}: {error}");
        assert_eq!(lab.take_sent(), [""; 0], "{line}");
    }
    let client = || Client::new(&lab.to).unwrap().token(Token::new(&token));
    let refused = lab.laptop.within(|| client().call("system.echo", json!(1)));
    assert!(matches!(refused, Err(Error::Connection(ConnectionError::Unencrypted(_)))), "{refused:?}");
    assert_eq!(lab.take_sent(), [""; 0]);

    lab.laptop.within(|| client().insecure().keys("").unwrap());
    lab.laptop.within(|| succeeds(&mut lab.command("job ls --token-file token --insecure")));
    lab.laptop.within(|| succeeds(lab.command("job ls --token-file token").env("NODE_INSECURE", "1")));
    assert!(lab.take_sent().concat().contains(&token));
}

#[test]
#[ignore = "needs root: .ci/run root"]
fn every_address_of_the_own_machine_gets_the_token_and_no_other_does() {
    let lab = TwoMachines::start("");
    lab.site.token("token", "--role client");
    let second = format!("{}9", lab.server.ip);
    lab.server.within(|| {
        succeeds(Command::new("ip").args(["address", "add", &format!("{second}/24"), "dev", "cable"]));
        for host in ["localhost", &lab.server.ip, &second] {
            lab.site.ok(&format!("job ls --token-file token --to {host}:{PORT}"));
        }
    });
    lab.laptop.within(|| {
        fs::write("/proc/sys/net/ipv4/ip_nonlocal_bind", "1").unwrap();
        lab.site.fails(&format!("job ls --token-file token --to {second}:{PORT}"), 1, "the token was not sent");
        let both = format!("job ls --token-file token --to 127.0.0.1:{PORT},{second}:{PORT}");
        lab.site.fails(&both, 1, "the token was not sent");
    });
}

#[test]
#[ignore = "needs root: .ci/run root"]
fn a_client_with_the_secret_works_without_tls_and_sends_nothing_that_can_be_used_again() {
    let lab = TwoMachines::start("");
    fs::write(lab.site.path("in"), "text").unwrap();
    for line in ["submit --input in --output out -- cp in out", "admin backup saved.tar", "top", "lock run a -- true"] {
        lab.laptop.within(|| succeeds(lab.command(line).env("NODE_SECRET_FILE", "secret")));
    }
    assert_eq!(fs::read_to_string(lab.site.path("out")).unwrap(), "text");

    let sent = lab.take_sent();
    assert!(sent.iter().all(|text| !text.contains("Bearer") && !text.contains("\"TOKEN\"")), "{sent:?}");
    let repeat = |start: &str| {
        let text = sent.iter().find(|text| text.starts_with(start)).unwrap_or_else(|| panic!("{start} in {sent:?}"));
        let mut connection = HttpConn::new(lab.laptop.within(|| TcpStream::connect(&lab.to).unwrap()));
        connection.send(text);
        connection
    };
    let mut backup = repeat("OPTIONS /backup");
    assert_eq!([backup.response().status, backup.response().status], [401, 401]);
    let lines = repeat(r#"{"TASK":"AUTH""#);
    let answer = BufReader::new(lines.socket()).lines().nth(1).unwrap().unwrap();
    assert!(answer.contains("UNAUTHORIZED"), "{answer}");

    lab.site.ok("admin secret other");
    for line in ["job ls", "admin backup other.tar"] {
        let output = lab.run(lab.command(line).env("NODE_SECRET_FILE", "other"));
        assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains("secret"), "{output:?}");
    }
}

#[test]
#[ignore = "needs root: .ci/run root"]
fn a_master_that_the_client_learns_of_gets_a_proof_but_no_token_and_is_not_waited_for() {
    let lab = TwoMachines::start("");
    lab.site.token("token", "--role admin");
    lab.laptop.within(|| {
        let peer = lab.server.address();
        let _own = lab.site.spawn(&format!("master --host 0.0.0.0 --secret-file secret --ephemeral --peer {peer}"));
        let job = lab.site.ok(&format!("submit --to {peer} --secret-file secret --input token -- cp token copy"));
        let job = job.split_whitespace().next().unwrap();
        let show = format!("job show {job} --wait --output copy");
        let is_saved = || lab.site.command(&format!("{show} --secret-file secret")).output().unwrap().status.success();
        wait_until("the output comes from the other master", is_saved);
        for line in [show.clone(), format!("job show {job}"), format!("job cancel {job}")] {
            lab.site.fails(&format!("{line} --token-file token"), 1, "the token was not sent");
        }
    });
}

#[test]
#[ignore = "needs root: .ci/run root"]
fn a_worker_forwards_a_request_to_another_machine_without_its_token() {
    let lab = TwoMachines::start("");
    lab.site.token("worker.token", "--role worker");
    let token = lab.site.token("token", "--role client");
    lab.laptop.within(|| {
        let _worker = lab.site.spawn(&format!("worker --master {} --token-file worker.token --port {PORT}", lab.to));
        let status = |token: &str| web::request(PORT, "GET /cluster/nodes", &[&bearer(token)], "").status;
        wait_until("the worker listens", || web::try_get(PORT, "/health").is_ok());
        wait_until("the master answers through the worker", || status(&token) == 200);
        assert_eq!([status(&format!("{token}x")), status("wrong")], [401, 401]);
    });
    assert!(!lab.take_sent().concat().contains(&token));
}

#[test]
#[ignore = "needs root: .ci/run root"]
fn a_browser_on_another_machine_is_asked_for_a_token_without_tls_only_by_an_insecure_node() {
    for (options, expected) in [("", [true, false]), ("--insecure", [true, true])] {
        let lab = TwoMachines::start(options);
        let is_asked = |machine: &NetnsMachine| {
            let mut browser = HttpConn::new(machine.within(|| TcpStream::connect(lab.server.address()).unwrap()));
            browser.send(format!("GET / HTTP/1.1\r\nHost: {}\r\nAccept: text/html\r\n\r\n", lab.server.ip));
            browser.response().values("www-authenticate").contains("Basic")
        };
        assert_eq!([&lab.server, &lab.laptop].map(is_asked), expected, "{options}");
    }
}

#[test]
#[ignore = "needs root: .ci/run root"]
fn a_credential_is_printed_only_into_a_file_that_can_be_made_private() {
    let (server, _laptop) = two_machines();
    server.within(|| {
        let ana = Account::unprivileged("desk", 61_234);
        let foreign = ana.path("foreign");
        fs::write(&foreign, "").unwrap();
        fs::set_permissions(&foreign, fs::Permissions::from_mode(0o666)).unwrap();
        ana.ok("node up");
        for line in ["invite --client rui", "invite --json", "admin token --role admin"] {
            assert_eq!(ana.ok(&format!("umask 022; rm -f own; node {line} > own; stat -c %a own")), "600", "{line}");
            ana.fails(&format!("node {line} > foreign"), "cannot be made private");
        }
        assert_eq!(fs::read(foreign).unwrap(), b"");
        assert_eq!(ana.ok("umask 022; node invite --list > list; stat -c %a list"), "644");
    });
}
