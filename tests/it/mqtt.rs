//! `--mqtt` with a real mosquitto and its clients.

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::farm::{TestMaster, worker};
use crate::support::ports::free_port;
use crate::support::process::{TestProcess, succeeds};
use crate::support::site::{SecuredDir, wait_for_stderr};
use crate::support::{wait_for, wait_until};

/// A mosquitto broker with a port that allows anonymous clients, which the tests use.
struct Mosquitto {
    site: SecuredDir,
    port: u16,
    process: TestProcess,
}

impl Mosquitto {
    fn start() -> Mosquitto {
        Mosquitto::with(SecuredDir::new(), "")
    }

    /// Starts a broker with the additional configuration lines in `more`.
    fn with(site: SecuredDir, more: &str) -> Mosquitto {
        let port = free_port();
        // When run as root, mosquitto would otherwise switch to a user that cannot read the directory.
        let config =
            format!("user root\nper_listener_settings true\nlistener {port} 127.0.0.1\nallow_anonymous true\n");
        fs::write(site.path("mosquitto.conf"), config + more).unwrap();
        Mosquitto { process: Mosquitto::run(&site, port), site, port }
    }

    fn run(site: &SecuredDir, port: u16) -> TestProcess {
        let path = format!("{}:/usr/sbin", std::env::var("PATH").unwrap());
        let mut command = Command::new("mosquitto");
        let process =
            TestProcess::spawn(command.args(["-c", "mosquitto.conf"]).env("PATH", path).current_dir(site.path("")));
        wait_until("mosquitto", || TcpStream::connect(("127.0.0.1", port)).is_ok());
        process
    }

    fn url(&self) -> String {
        format!("mqtt://127.0.0.1:{}", self.port)
    }

    fn client(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.args(["-h", "127.0.0.1", "-p", &self.port.to_string(), "-q", "1"]);
        command
    }

    fn send(&self, topic: &str, payload: &str, options: &[&str]) {
        succeeds(self.client("mosquitto_pub").args(["-t", topic, "-m", payload]).args(options));
    }

    /// Subscribes to all topics.
    fn listen(&self) -> MqttSubscriber {
        self.send("ready", "yes", &["-r"]);
        let subscriber =
            MqttSubscriber(TestProcess::spawn(self.client("mosquitto_sub").args(["-t", "#", "-F", "%t %p"])));
        subscriber.wait_last("ready", "yes");
        subscriber
    }
}

struct MqttSubscriber(TestProcess);

impl MqttSubscriber {
    fn on(&self, topic: &str) -> Vec<String> {
        let lines = self.0.stdout.lines();
        let parts = lines.iter().map(|line| line.split_once(' ').unwrap_or((line, "")));
        parts.filter(|(its, _)| *its == topic).map(|(_, payload)| payload.trim_end().to_owned()).collect()
    }

    fn wait_last(&self, topic: &str, payload: &str) {
        wait_until(&format!("`{payload}` on {topic}"), || self.on(topic).last().is_some_and(|last| last == payload));
    }

    /// Waits for a message that has these fields.
    fn find(&self, topic: &str, fields: Value) -> Value {
        let fits = |message: &Value| fields.as_object().unwrap().iter().all(|(key, value)| message[key] == *value);
        wait_for(&format!("{fields} on {topic}"), || {
            self.on(topic).iter().filter_map(|payload| serde_json::from_str(payload).ok()).find(fits)
        })
    }

    /// The topic and the payload of the discovery message of the device with this name.
    fn device(&self, name: &str) -> (String, Value) {
        wait_for(&format!("the device {name}"), || {
            self.0.stdout.lines().iter().filter(|line| line.starts_with("homeassistant/device/")).find_map(|line| {
                let (topic, payload) = line.split_once(' ')?;
                let config: Value = serde_json::from_str(payload).ok()?;
                (config["device"]["name"] == name).then(|| (topic.to_owned(), config))
            })
        })
    }
}

const JOBS: &str = "mutirao/alpha/jobs";
const ACCEPTED: &str = "mutirao/alpha/accepted";
const RESULTS: &str = "mutirao/alpha/results";
const ERRORS: &str = "mutirao/alpha/errors";
const STATUS: &str = "mutirao/alpha/status";

fn echo(key: &str) -> String {
    json!({"SERVICE": "system.echo", "PARAMS": key, "KEY": key}).to_string()
}

#[test]
#[ignore = "needs mosquitto: .ci/run other-programs"]
fn devices_are_announced_switched_and_removed() {
    let broker = Mosquitto::start();
    let subscriber = broker.listen();
    let mut master = TestMaster::start(&["--mqtt", &broker.url(), "--mqtt-forget", "1"]);
    let other = broker.site.node(&format!("--mqtt {}", broker.url()));
    let mut w1 = worker(&master, "w1", &["--slots", "3"]);

    let devices = ["alpha", "w1", &other.server_id()[..8]].map(|name| subscriber.device(name));
    let mut ids = Vec::new();
    for (topic, config) in &devices {
        let levels: Vec<&str> = topic.split('/').collect();
        assert!(matches!(levels[..], ["homeassistant", "device", _, _, "config"]), "{topic}");
        assert!(levels.concat().chars().all(|c| c.is_ascii_alphanumeric() || "_-".contains(c)), "{topic}");
        assert!(config["origin"]["name"].is_string() && config["device"]["identifiers"][0].is_string(), "{config}");
        subscriber.wait_last(config["availability_topic"].as_str().unwrap(), "online");
        let state = subscriber.find(config["state_topic"].as_str().unwrap(), json!({}));
        for entity in config["components"].as_object().unwrap().values() {
            assert!(["sensor", "binary_sensor", "switch"].contains(&entity["platform"].as_str().unwrap()));
            let (_, field) = entity["value_template"].as_str().unwrap().split_once("value_json.").unwrap();
            assert!(state.get(field.split(' ').next().unwrap()).is_some(), "{entity} in {state}");
            assert!(!ids.contains(&&entity["unique_id"]), "{entity}");
            ids.push(&entity["unique_id"]);
        }
    }
    let [(of_master, _), (of_worker, config), (of_other, _)] = &devices;
    assert_eq!(config["device"]["via_device"], devices[0].1["device"]["identifiers"][0]);
    subscriber.find("mutirao/alpha/state", json!({"WORKERS": 1, "CLUSTER_MASTERS": 1}));
    subscriber.find("mutirao/alpha/events", json!({"EVENT": "WORKER_JOINED"}));

    let state = config["state_topic"].as_str().unwrap();
    let switch = config["components"]["enabled"]["command_topic"].as_str().unwrap();
    broker.send(switch, "OFF", &[]);
    subscriber.find(state, json!({"ENABLED": false, "STATUS": "DRAINING", "SLOTS": 3}));
    broker.send(switch, "ON", &[]);
    master.wait_worker("w1", "IDLE");
    broker.send(switch, "MAYBE", &[]);
    subscriber.find(ERRORS, json!({"TASK": "CONTROL", "DETAIL": "expected ON or OFF"}));
    broker.send("mutirao/alpha/workers/alpha/set", "OFF", &[]);
    subscriber.find(ERRORS, json!({"TASK": "CONTROL", "ERROR": "NOT_FOUND"}));

    let before = subscriber.on(of_master).len();
    broker.send("homeassistant/status", "online", &[]);
    wait_until("discovery after the birth message", || subscriber.on(of_master).len() > before);

    // This node gets a new name at each start.
    other.process.signal(Signal::TERM);
    subscriber.wait_last(of_other, "");

    // After the restart, the master only learns about the worker from the broker.
    master.node.process.kill();
    subscriber.wait_last(STATUS, "offline");
    w1.kill();
    master.crash();
    subscriber.wait_last(of_worker, "");
    subscriber.wait_last(state, "");
    master.node.process.signal(Signal::TERM);
    subscriber.wait_last(STATUS, "offline");
    assert_ne!(subscriber.on(of_master).last().unwrap(), "");
}

#[test]
#[ignore = "needs mosquitto: .ci/run other-programs"]
fn jobs_run_once_and_bad_messages_are_answered() {
    let broker = Mosquitto::start();
    let subscriber = broker.listen();
    broker.send(JOBS, &echo("retained"), &["-r"]);
    let mut master = TestMaster::start(&["--mqtt", &broker.url()]);
    subscriber.find(ERRORS, json!({"KEY": "retained"}));
    let _w1 = worker(&master, "w1", &["--allow-exec"]);

    let long = json!({"SERVICE": "system.echo", "PARAMS": "x".repeat(100_000)}).to_string();
    for (payload, expected) in [
        ("hello", json!({"ERROR": "BAD_JSON"})),
        ("[1]", json!({"ERROR": "NOT_AN_OBJECT"})),
        (&long, json!({"ERROR": "LINE_TOO_LONG"})),
        (r#"{"KEY":"a","SERVICE":"sleep","PRIORITY":77}"#, json!({"KEY": "a", "ERROR": "BAD_FIELD"})),
        (
            r#"{"KEY":"b","TASK":"CONTROL","ACTION":"DRAIN","WORKER_UUID":"w1"}"#,
            json!({"KEY": "b", "ERROR": "BAD_FIELD"}),
        ),
        (r#"{"KEY":"c","SERVICE":"shell.run","PARAMS":["true"]}"#, json!({"KEY": "c", "ERROR": "FORBIDDEN"})),
        (r#"{"KEY":"d","SERVICE":"system.invalidate"}"#, json!({"KEY": "d", "ERROR": "FORBIDDEN"})),
    ] {
        broker.send(JOBS, payload, &[]);
        subscriber.find(ERRORS, expected);
    }

    let private = master.ask(&json!({"TASK": "SUBMIT", "SERVICE": "system.echo", "PARAMS": "private", "KEY": "k"}));
    master.result(private["JOB_ID"].as_str().unwrap());
    broker.send(JOBS, &echo("k"), &[]);
    let result = subscriber.find(RESULTS, json!({"KEY": "k", "STATUS": "OK", "RESULT": "k"}));
    broker.send(JOBS, &echo("k"), &[]);
    subscriber.find(ACCEPTED, json!({"KEY": "k", "DUPLICATE": true, "JOB_ID": result["JOB_ID"]}));
    for _ in 0..2 {
        broker.send(JOBS, "{\n \"SERVICE\": \"system.echo\",\n \"PARAMS\": [\n7]\n}", &[]);
    }
    wait_until("both results", || subscriber.on(RESULTS).len() == 4);
    assert_eq!(master.count("OK"), 4);

    // One job stays queued across the master's restart, and the broker buffers another while the master is down.
    broker.send(JOBS, r#"{"KEY":"open","SERVICE":"nobody"}"#, &[]);
    let open = subscriber.find(ACCEPTED, json!({"KEY": "open"}));
    master.node.process.kill();
    subscriber.wait_last(STATUS, "offline");
    broker.send(JOBS, r#"{"KEY":"meanwhile","SERVICE":"nobody"}"#, &[]);
    master.crash();
    subscriber.find(ACCEPTED, json!({"KEY": "meanwhile"}));
    master.ask(&json!({"TASK": "CANCEL", "JOB_ID": open["JOB_ID"]}));
    subscriber.find(RESULTS, json!({"KEY": "open", "STATUS": "CANCELLED"}));
    assert_eq!((master.count("OK"), master.count("QUEUED")), (4, 1));
}

#[test]
#[ignore = "needs mosquitto: .ci/run other-programs"]
fn results_and_devices_come_after_a_restart_of_the_broker() {
    let mut broker = Mosquitto::start();
    let master = TestMaster::start(&["--mqtt", &broker.url()]);
    let subscriber = broker.listen();
    subscriber.wait_last(STATUS, "online");
    broker.send(JOBS, &echo("before"), &[]);
    subscriber.find(ACCEPTED, json!({"KEY": "before"}));

    // Suspend the broker, so that the result is sent but never acknowledged.
    broker.process.signal(Signal::STOP);
    let _w1 = worker(&master, "w1", &[]);
    wait_until("the job to end", || master.count("OK") == 1);
    broker.process.kill();
    wait_for_stderr(&master.node.process, "the connection is lost");

    // The restarted broker has no state, so suspend the master until the test has resubscribed.
    master.node.process.signal(Signal::STOP);
    broker.process = Mosquitto::run(&broker.site, broker.port);
    let subscriber = broker.listen();
    master.node.process.signal(Signal::CONT);
    subscriber.find(RESULTS, json!({"KEY": "before", "RESULT": "before"}));
    subscriber.find("mutirao/alpha/events", json!({"EVENT": "WORKER_JOINED"}));
    subscriber.wait_last(STATUS, "online");
    subscriber.device("alpha");
    subscriber.device("w1");
    broker.send(JOBS, &echo("after"), &[]);
    subscriber.find(RESULTS, json!({"KEY": "after"}));
}

#[test]
#[ignore = "needs mosquitto: .ci/run other-programs"]
fn a_job_without_a_key_that_the_broker_repeats_runs_once() {
    let mut broker = Mosquitto::with(SecuredDir::new(), "persistence true\n");
    let master = TestMaster::start(&["--mqtt", &broker.url()]);
    broker.listen().wait_last(STATUS, "online");

    // The suspended broker never reads the acknowledgement, so its stored state has the message as unacknowledged.
    master.node.process.signal(Signal::STOP);
    broker.send(JOBS, r#"{"SERVICE":"nobody"}"#, &[]);
    broker.process.signal(Signal::USR1);
    wait_until("the broker to save", || broker.site.path("mosquitto.db").exists());
    broker.process.signal(Signal::STOP);
    master.node.process.signal(Signal::CONT);
    wait_until("the job", || master.count("QUEUED") == 1);
    master.node.process.signal(Signal::STOP);
    broker.process.kill();

    broker.process = Mosquitto::run(&broker.site, broker.port);
    let subscriber = broker.listen();
    master.node.process.signal(Signal::CONT);
    subscriber.find(ACCEPTED, json!({"DUPLICATE": true}));
    assert_eq!(master.count("QUEUED"), 1);
}

#[test]
#[ignore = "needs mosquitto: .ci/run other-programs"]
fn a_burst_is_not_lost_while_the_master_is_behind() {
    let broker = Mosquitto::start();
    let master = TestMaster::start(&["--mqtt", &broker.url()]);
    broker.listen().wait_last(STATUS, "online");

    // Send more jobs than the broker's queue holds, and more bytes than the socket buffers. Padding with spaces is
    // cheap for the node.
    let job = format!("{:4000}\n", r#"{"SERVICE":"nobody"}"#);
    fs::write(broker.site.path("burst"), job.repeat(2500)).unwrap();
    master.node.process.signal(Signal::STOP);
    let burst = fs::File::open(broker.site.path("burst")).unwrap();
    assert!(broker.client("mosquitto_pub").args(["-t", JOBS, "-l"]).stdin(burst).status().unwrap().success());
    master.node.process.signal(Signal::CONT);
    // This can take a long time on a busy machine, so only fail if progress stops.
    let mut stored = 0;
    while stored < 2500 {
        stored =
            wait_for(&format!("more than {stored} jobs"), || Some(master.count("QUEUED")).filter(|it| *it > stored));
    }
    assert_eq!(stored, 2500);
}

#[test]
#[ignore = "needs mosquitto: .ci/run other-programs"]
fn messages_that_the_broker_refuses_are_named_and_hold_up_no_others() {
    let site = SecuredDir::new();
    let port = free_port();
    fs::write(site.path("rights"), "topic readwrite mutirao/#\n").unwrap();
    let more = format!("listener {port} 127.0.0.1\nallow_anonymous true\nacl_file rights\nmax_packet_size 10000\n");
    let broker = Mosquitto::with(site, &more);
    let subscriber = broker.listen();
    let master = TestMaster::start(&["--mqtt", &format!("mqtt://127.0.0.1:{port}")]);
    let _w1 = worker(&master, "w1", &[]);
    wait_for_stderr(&master.node.process, "master/config will be retried later: the broker refuses the message");
    subscriber.wait_last(STATUS, "online");

    // The job just fits into a packet, and its result does not.
    broker.send(JOBS, &json!({"SERVICE": "system.echo", "PARAMS": "x".repeat(9900), "KEY": "big"}).to_string(), &[]);
    wait_for_stderr(&master.node.process, r#"on mutirao/alpha/results for the job "big""#);
    broker.send(JOBS, &echo("small"), &[]);
    subscriber.find(RESULTS, json!({"KEY": "small"}));
}

#[test]
#[ignore = "needs mosquitto: .ci/run other-programs"]
fn tls_and_passwords_work_on_a_protected_master_and_mistakes_are_explained() {
    let site = SecuredDir::new();
    let port = free_port();
    site.ok("admin cert --output-dir other");
    succeeds(Command::new("mosquitto_passwd").args(["-c", "-b"]).arg(site.path("users")).args(["farm", "s3same"]));
    fs::write(site.path("right"), "s3same\n").unwrap();
    fs::write(site.path("wrong"), "s3samy\n").unwrap();
    let files = "cafile certs/ca.pem\ncertfile certs/localhost.pem\nkeyfile certs/localhost.key\n";
    let more = format!("listener {port} 127.0.0.1\npassword_file users\nrequire_certificate true\n{files}");
    let broker = Mosquitto::with(site, &more);
    let site = &broker.site;
    let subscriber = broker.listen();
    let url = format!("mqtts://farm@127.0.0.1:{port}");
    let identity = "--mqtt-cert certs/client.pem --mqtt-key certs/client.key";
    for (options, expected) in [
        (format!("{url} --mqtt-ca certs/ca.pem {identity} --mqtt-password-file wrong"), "refuses the user `farm`"),
        (format!("{url} --mqtt-ca other/ca.pem {identity}"), "name the authority with --mqtt-ca"),
        (format!("{url} --mqtt-ca certs/ca.pem"), "--mqtt-cert"),
        (url.replace("mqtts", "mqtt"), "use mqtts://"),
    ] {
        let node = site.node(&format!("--log-level trace --mqtt {options}"));
        wait_for_stderr(&node.process, expected);
        node.assert_healthy();
        assert!(!node.process.stderr.text().contains("s3sam"));
    }

    let own = "--secret-file secret --tls-ca certs/ca.pem --tls-cert certs/localhost.pem --tls-key certs/localhost.key";
    let config = format!("mqtt = '{url}'\nmqtt-ca = 'certs/ca.pem'\nmqtt-method = ['shell.run']\n");
    fs::write(site.path("node.toml"), config).unwrap();
    let to = free_port();
    let line = format!("--port {to} --name alpha --log-level trace --config node.toml {identity} {own}");
    let master = TestProcess::spawn(site.command(&line).env("NODE_MQTT_PASSWORD", "s3same"));
    let _w1 = site.node(&format!("worker --name w1 --master 127.0.0.1:{to} --allow-exec {own}"));
    let (_, config) = subscriber.device("w1");
    broker.send(JOBS, r#"{"SERVICE":"shell.run","PARAMS":{"line":"true"}}"#, &[]);
    subscriber.find(RESULTS, json!({"STATUS": "OK"}));
    broker.send(JOBS, &echo("other"), &[]);
    subscriber.find(ERRORS, json!({"KEY": "other", "ERROR": "FORBIDDEN"}));
    assert_eq!(config["components"]["enabled"], json!({"platform": "switch"}));
    broker.send(&config["state_topic"].as_str().unwrap().replace("/state", "/set"), "OFF", &[]);
    subscriber.find(ERRORS, json!({"TASK": "CONTROL", "ERROR": "FORBIDDEN"}));
    assert!(!master.stderr.text().contains("s3sam"));

    let options =
        format!("--mqtt-password-file right --mqtt-switches --mqtt-topic lab/b --mqtt-discovery ha {identity}");
    let _second = site.node(&format!("--config node.toml {options} {own}"));
    subscriber.wait_last("lab/b/status", "online");
    broker.send("lab/b/workers/w9/set", "OFF", &[]);
    subscriber.find("lab/b/errors", json!({"ERROR": "NOT_FOUND"}));
    assert!(subscriber.0.stdout.text().contains("\nha/device/lab_b_"));
}

#[test]
#[ignore = "needs mosquitto: .ci/run other-programs"]
fn a_broker_without_retained_messages_and_qos_serves_jobs_and_the_last_will() {
    let broker = Mosquitto::with(SecuredDir::new(), "retain_available false\nmax_qos 0\n");
    let subscriber =
        MqttSubscriber(TestProcess::spawn(broker.client("mosquitto_sub").args(["-t", "#", "-F", "%t %p"])));
    wait_until("the subscriber", || {
        broker.send("ready", "yes", &["-q", "0"]);
        !subscriber.on("ready").is_empty()
    });
    let mut master = TestMaster::start(&["--mqtt", &broker.url()]);
    let _w1 = worker(&master, "w1", &[]);
    subscriber.wait_last(STATUS, "online");
    wait_for_stderr(&master.node.process, "the broker retains no messages");
    broker.send(JOBS, &echo("plain"), &["-q", "0"]);
    subscriber.find(RESULTS, json!({"KEY": "plain", "STATUS": "OK"}));
    master.node.process.kill();
    subscriber.wait_last(STATUS, "offline");
}

#[test]
fn a_broker_of_the_older_version_is_used_and_a_refused_subscription_is_named() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let master = TestMaster::start(&["--mqtt", &format!("mqtt://{}", listener.local_addr().unwrap())]);
    let answer = |version: u8, bytes: &[u8]| {
        let (mut socket, _) = wait_for("a connection", || listener.accept().ok());
        socket.set_nonblocking(false).unwrap();
        let mut connect = [0; 9];
        socket.read_exact(&mut connect).unwrap();
        assert_eq!(connect[8], version);
        socket.write_all(bytes).unwrap();
        socket
    };
    let _refused = answer(5, b"\x20\x02\0\x01");
    let _accepted = answer(4, b"\x20\x02\0\0\x90\x06\0\x01\x80\0\0\0");
    wait_for_stderr(&master.node.process, "with MQTT 3.1.1");
    wait_for_stderr(&master.node.process, "refuses a subscription to mutirao/alpha/jobs");
}

#[test]
fn bad_options_are_refused_and_a_missing_broker_stops_nothing() {
    let site = SecuredDir::new();
    let url = format!("mqtt://127.0.0.1:{}", free_port());
    for (options, expected) in [
        (format!("--mqtt {}", url.replace("//", "//farm:s3same@")), "--mqtt-password-file"),
        (format!("--mqtt {}", url.replace("mqtt://", "ftp://farm:s3same@")), "expected mqtt://"),
        (format!("--mqtt {url}0000"), "the host or the port is invalid"),
        (format!("--mqtt {url} --mqtt-password-file secret"), "a password needs a user"),
        (format!("--mqtt {url} --mqtt-ca certs/ca.pem"), "only for TLS"),
        (format!("--mqtt {url} --mqtt-topic a/#"), "--mqtt-topic a/#: expected"),
        (format!("--mqtt {url} --mqtt-method a.b.c"), "the pattern `a.b.c` is invalid"),
        ("--mqtt-switches".to_owned(), "--mqtt-switches needs --mqtt"),
    ] {
        assert!(!site.fails(&format!("--port 0 {options}"), 2, expected).contains("s3same"));
    }
    let node = site.node(&format!("--mqtt {url}"));
    wait_for_stderr(&node.process, "cannot connect");
    node.assert_healthy();
}
