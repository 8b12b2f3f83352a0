//! `--mqtt` with a real mosquitto and its clients.

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::farm::{Master, worker};
use crate::support::ports::free_port;
use crate::support::process::{Process, succeeds};
use crate::support::site::{Site, says};
use crate::support::{wait_for, wait_until};

/// A broker with a port for everybody, which the tests use.
struct Broker {
    site: Site,
    port: u16,
    process: Process,
}

impl Broker {
    fn start() -> Broker {
        Broker::with(Site::new(), "")
    }

    /// `more`: further lines of its configuration.
    fn with(site: Site, more: &str) -> Broker {
        let port = free_port();
        // As root, it would otherwise change to a user that cannot read the directory.
        let config =
            format!("user root\nper_listener_settings true\nlistener {port} 127.0.0.1\nallow_anonymous true\n");
        fs::write(site.path("mosquitto.conf"), config + more).unwrap();
        Broker { process: Broker::run(&site, port), site, port }
    }

    fn run(site: &Site, port: u16) -> Process {
        let path = format!("{}:/usr/sbin", std::env::var("PATH").unwrap());
        let mut command = Command::new("mosquitto");
        let process =
            Process::spawn(command.args(["-c", "mosquitto.conf"]).env("PATH", path).current_dir(site.path("")));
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

    /// Listens to everything.
    fn listen(&self) -> Heard {
        self.send("ready", "yes", &["-r"]);
        let heard = Heard(Process::spawn(self.client("mosquitto_sub").args(["-t", "#", "-F", "%t %p"])));
        heard.wait_last("ready", "yes");
        heard
    }
}

struct Heard(Process);

impl Heard {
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
#[ignore = "needs mosquitto"]
fn devices_are_announced_switched_and_removed() {
    let broker = Broker::start();
    let heard = broker.listen();
    let mut master = Master::start(&["--mqtt", &broker.url(), "--mqtt-forget", "1"]);
    let other = broker.site.node(&format!("--mqtt {}", broker.url()));
    let mut w1 = worker(&master, "w1", &["--slots", "3"]);

    let devices = ["alpha", "w1", &other.server_id()[..8]].map(|name| heard.device(name));
    let mut ids = Vec::new();
    for (topic, config) in &devices {
        let levels: Vec<&str> = topic.split('/').collect();
        assert!(matches!(levels[..], ["homeassistant", "device", _, _, "config"]), "{topic}");
        assert!(levels.concat().chars().all(|c| c.is_ascii_alphanumeric() || "_-".contains(c)), "{topic}");
        assert!(config["origin"]["name"].is_string() && config["device"]["identifiers"][0].is_string(), "{config}");
        heard.wait_last(config["availability_topic"].as_str().unwrap(), "online");
        let state = heard.find(config["state_topic"].as_str().unwrap(), json!({}));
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
    heard.find("mutirao/alpha/state", json!({"WORKERS": 1, "CLUSTER_MASTERS": 1}));
    heard.find("mutirao/alpha/events", json!({"EVENT": "WORKER_JOINED"}));

    let state = config["state_topic"].as_str().unwrap();
    let switch = config["components"]["enabled"]["command_topic"].as_str().unwrap();
    broker.send(switch, "OFF", &[]);
    heard.find(state, json!({"ENABLED": false, "STATUS": "DRAINING", "SLOTS": 3}));
    broker.send(switch, "ON", &[]);
    master.wait_worker("w1", "IDLE");
    broker.send(switch, "MAYBE", &[]);
    heard.find(ERRORS, json!({"TASK": "CONTROL", "DETAIL": "expected ON or OFF"}));
    broker.send("mutirao/alpha/workers/alpha/set", "OFF", &[]);
    heard.find(ERRORS, json!({"TASK": "CONTROL", "ERROR": "NOT_FOUND"}));

    let before = heard.on(of_master).len();
    broker.send("homeassistant/status", "online", &[]);
    wait_until("discovery after the birth message", || heard.on(of_master).len() > before);

    // Its name is new at each start.
    other.process.signal(Signal::TERM);
    heard.wait_last(of_other, "");

    // The restarted master knows of the worker only from the broker.
    master.node.process.kill();
    heard.wait_last(STATUS, "offline");
    w1.kill();
    master.crash();
    heard.wait_last(of_worker, "");
    heard.wait_last(state, "");
    master.node.process.signal(Signal::TERM);
    heard.wait_last(STATUS, "offline");
    assert_ne!(heard.on(of_master).last().unwrap(), "");
}

#[test]
#[ignore = "needs mosquitto"]
fn jobs_run_once_and_bad_messages_are_answered() {
    let broker = Broker::start();
    let heard = broker.listen();
    broker.send(JOBS, &echo("retained"), &["-r"]);
    let mut master = Master::start(&["--mqtt", &broker.url()]);
    heard.find(ERRORS, json!({"KEY": "retained"}));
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
        heard.find(ERRORS, expected);
    }

    let private = master.ask(&json!({"TASK": "SUBMIT", "SERVICE": "system.echo", "PARAMS": "private", "KEY": "k"}));
    master.result(private["JOB_ID"].as_str().unwrap());
    broker.send(JOBS, &echo("k"), &[]);
    let result = heard.find(RESULTS, json!({"KEY": "k", "STATUS": "OK", "RESULT": "k"}));
    broker.send(JOBS, &echo("k"), &[]);
    heard.find(ACCEPTED, json!({"KEY": "k", "DUPLICATE": true, "JOB_ID": result["JOB_ID"]}));
    for _ in 0..2 {
        broker.send(JOBS, "{\n \"SERVICE\": \"system.echo\",\n \"PARAMS\": [\n7]\n}", &[]);
    }
    wait_until("both results", || heard.on(RESULTS).len() == 4);
    assert_eq!(master.count("OK"), 4);

    // One job outlasts the master, and the broker keeps another while the master is away.
    broker.send(JOBS, r#"{"KEY":"open","SERVICE":"nobody"}"#, &[]);
    let open = heard.find(ACCEPTED, json!({"KEY": "open"}));
    master.node.process.kill();
    heard.wait_last(STATUS, "offline");
    broker.send(JOBS, r#"{"KEY":"meanwhile","SERVICE":"nobody"}"#, &[]);
    master.crash();
    heard.find(ACCEPTED, json!({"KEY": "meanwhile"}));
    master.ask(&json!({"TASK": "CANCEL", "JOB_ID": open["JOB_ID"]}));
    heard.find(RESULTS, json!({"KEY": "open", "STATUS": "CANCELLED"}));
    assert_eq!((master.count("OK"), master.count("QUEUED")), (4, 1));
}

#[test]
#[ignore = "needs mosquitto"]
fn results_and_devices_come_after_a_restart_of_the_broker() {
    let mut broker = Broker::start();
    let master = Master::start(&["--mqtt", &broker.url()]);
    let heard = broker.listen();
    heard.wait_last(STATUS, "online");
    broker.send(JOBS, &echo("before"), &[]);
    heard.find(ACCEPTED, json!({"KEY": "before"}));

    // The frozen broker takes the result without confirming it.
    broker.process.signal(Signal::STOP);
    let _w1 = worker(&master, "w1", &[]);
    wait_until("the job to end", || master.count("OK") == 1);
    broker.process.kill();
    says(&master.node.process, "the connection is lost");

    // The new broker remembers nothing, so the test must listen before the master is back.
    master.node.process.signal(Signal::STOP);
    broker.process = Broker::run(&broker.site, broker.port);
    let heard = broker.listen();
    master.node.process.signal(Signal::CONT);
    heard.find(RESULTS, json!({"KEY": "before", "RESULT": "before"}));
    heard.find("mutirao/alpha/events", json!({"EVENT": "WORKER_JOINED"}));
    heard.wait_last(STATUS, "online");
    heard.device("alpha");
    heard.device("w1");
    broker.send(JOBS, &echo("after"), &[]);
    heard.find(RESULTS, json!({"KEY": "after"}));
}

#[test]
#[ignore = "needs mosquitto"]
fn a_job_without_a_key_that_the_broker_repeats_runs_once() {
    let mut broker = Broker::with(Site::new(), "persistence true\n");
    let master = Master::start(&["--mqtt", &broker.url()]);
    broker.listen().wait_last(STATUS, "online");

    // The frozen broker never reads the acknowledgement, and has stored the message as unacknowledged.
    master.node.process.signal(Signal::STOP);
    broker.send(JOBS, r#"{"SERVICE":"nobody"}"#, &[]);
    broker.process.signal(Signal::USR1);
    wait_until("the broker to save", || broker.site.path("mosquitto.db").exists());
    broker.process.signal(Signal::STOP);
    master.node.process.signal(Signal::CONT);
    wait_until("the job", || master.count("QUEUED") == 1);
    master.node.process.signal(Signal::STOP);
    broker.process.kill();

    broker.process = Broker::run(&broker.site, broker.port);
    let heard = broker.listen();
    master.node.process.signal(Signal::CONT);
    heard.find(ACCEPTED, json!({"DUPLICATE": true}));
    assert_eq!(master.count("QUEUED"), 1);
}

#[test]
#[ignore = "needs mosquitto"]
fn a_burst_is_not_lost_while_the_master_is_behind() {
    let broker = Broker::start();
    let master = Master::start(&["--mqtt", &broker.url()]);
    broker.listen().wait_last(STATUS, "online");

    // These are more jobs than the broker's queue holds, and more bytes than the socket does. Spaces cost the node
    // nothing.
    let job = format!("{:4000}\n", r#"{"SERVICE":"nobody"}"#);
    fs::write(broker.site.path("burst"), job.repeat(2500)).unwrap();
    master.node.process.signal(Signal::STOP);
    let burst = fs::File::open(broker.site.path("burst")).unwrap();
    assert!(broker.client("mosquitto_pub").args(["-t", JOBS, "-l"]).stdin(burst).status().unwrap().success());
    master.node.process.signal(Signal::CONT);
    // A loaded machine needs long for all of them, so only a standstill is a failure.
    let mut stored = 0;
    while stored < 2500 {
        stored =
            wait_for(&format!("more than {stored} jobs"), || Some(master.count("QUEUED")).filter(|it| *it > stored));
    }
    assert_eq!(stored, 2500);
}

#[test]
#[ignore = "needs mosquitto"]
fn messages_that_the_broker_refuses_are_named_and_hold_up_no_others() {
    let site = Site::new();
    let port = free_port();
    fs::write(site.path("rights"), "topic readwrite mutirao/#\n").unwrap();
    let more = format!("listener {port} 127.0.0.1\nallow_anonymous true\nacl_file rights\nmax_packet_size 10000\n");
    let broker = Broker::with(site, &more);
    let heard = broker.listen();
    let master = Master::start(&["--mqtt", &format!("mqtt://127.0.0.1:{port}")]);
    let _w1 = worker(&master, "w1", &[]);
    says(&master.node.process, "master/config is put aside and tried again later: the broker refuses it");
    heard.wait_last(STATUS, "online");

    // The job just fits into a packet, and its result does not.
    broker.send(JOBS, &json!({"SERVICE": "system.echo", "PARAMS": "x".repeat(9900), "KEY": "big"}).to_string(), &[]);
    says(&master.node.process, r#"on mutirao/alpha/results for the job "big""#);
    broker.send(JOBS, &echo("small"), &[]);
    heard.find(RESULTS, json!({"KEY": "small"}));
}

#[test]
#[ignore = "needs mosquitto"]
fn tls_and_passwords_work_on_a_protected_master_and_mistakes_are_explained() {
    let site = Site::new();
    let port = free_port();
    site.ok("cert --dir other");
    succeeds(Command::new("mosquitto_passwd").args(["-c", "-b"]).arg(site.path("users")).args(["farm", "s3same"]));
    fs::write(site.path("right"), "s3same\n").unwrap();
    fs::write(site.path("wrong"), "s3samy\n").unwrap();
    let files = "cafile certs/ca.pem\ncertfile certs/localhost.pem\nkeyfile certs/localhost.key\n";
    let more = format!("listener {port} 127.0.0.1\npassword_file users\nrequire_certificate true\n{files}");
    let broker = Broker::with(site, &more);
    let site = &broker.site;
    let heard = broker.listen();
    let url = format!("mqtts://farm@127.0.0.1:{port}");
    let identity = "--mqtt-cert certs/client.pem --mqtt-key certs/client.key";
    for (options, expected) in [
        (format!("{url} --mqtt-ca certs/ca.pem {identity} --mqtt-password-file wrong"), "refuses the user `farm`"),
        (format!("{url} --mqtt-ca other/ca.pem {identity}"), "name the authority with --mqtt-ca"),
        (format!("{url} --mqtt-ca certs/ca.pem"), "--mqtt-cert"),
        (url.replace("mqtts", "mqtt"), "use mqtts://"),
    ] {
        let node = site.node(&format!("--log-level trace --mqtt {options}"));
        says(&node.process, expected);
        node.assert_healthy();
        assert!(!node.process.stderr.text().contains("s3sam"));
    }

    let own = "--secret-file secret --tls-ca certs/ca.pem --tls-cert certs/localhost.pem --tls-key certs/localhost.key";
    let config = format!("mqtt = '{url}'\nmqtt-ca = 'certs/ca.pem'\nmqtt-method = ['shell.run']\n");
    fs::write(site.path("node.toml"), config).unwrap();
    let to = free_port();
    let line = format!("--port {to} --name alpha --log-level trace --config node.toml {identity} {own}");
    let master = Process::spawn(site.command(&line).env("NODE_MQTT_PASSWORD", "s3same"));
    let _w1 = site.node(&format!("worker --name w1 --master 127.0.0.1:{to} --allow-exec {own}"));
    let (_, config) = heard.device("w1");
    broker.send(JOBS, r#"{"SERVICE":"shell.run","PARAMS":{"line":"true"}}"#, &[]);
    heard.find(RESULTS, json!({"STATUS": "OK"}));
    broker.send(JOBS, &echo("other"), &[]);
    heard.find(ERRORS, json!({"KEY": "other", "ERROR": "FORBIDDEN"}));
    assert_eq!(config["components"]["enabled"], json!({"platform": "switch"}));
    broker.send(&config["state_topic"].as_str().unwrap().replace("/state", "/set"), "OFF", &[]);
    heard.find(ERRORS, json!({"TASK": "CONTROL", "ERROR": "FORBIDDEN"}));
    assert!(!master.stderr.text().contains("s3sam"));

    let options =
        format!("--mqtt-password-file right --mqtt-switches --mqtt-topic lab/b --mqtt-discovery ha {identity}");
    let _second = site.node(&format!("--config node.toml {options} {own}"));
    heard.wait_last("lab/b/status", "online");
    broker.send("lab/b/workers/w9/set", "OFF", &[]);
    heard.find("lab/b/errors", json!({"ERROR": "NOT_FOUND"}));
    assert!(heard.0.stdout.text().contains("\nha/device/lab_b_"));
}

#[test]
#[ignore = "needs mosquitto"]
fn a_broker_without_retained_messages_and_qos_serves_jobs_and_the_last_will() {
    let broker = Broker::with(Site::new(), "retain_available false\nmax_qos 0\n");
    let heard = Heard(Process::spawn(broker.client("mosquitto_sub").args(["-t", "#", "-F", "%t %p"])));
    wait_until("the subscriber", || {
        broker.send("ready", "yes", &["-q", "0"]);
        !heard.on("ready").is_empty()
    });
    let mut master = Master::start(&["--mqtt", &broker.url()]);
    let _w1 = worker(&master, "w1", &[]);
    heard.wait_last(STATUS, "online");
    says(&master.node.process, "the broker retains no messages");
    broker.send(JOBS, &echo("plain"), &["-q", "0"]);
    heard.find(RESULTS, json!({"KEY": "plain", "STATUS": "OK"}));
    master.node.process.kill();
    heard.wait_last(STATUS, "offline");
}

#[test]
fn a_broker_of_the_older_version_is_used_and_a_refused_subscription_is_named() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let master = Master::start(&["--mqtt", &format!("mqtt://{}", listener.local_addr().unwrap())]);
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
    says(&master.node.process, "with MQTT 3.1.1");
    says(&master.node.process, "refuses a subscription to mutirao/alpha/jobs");
}

#[test]
fn bad_options_are_refused_and_a_missing_broker_stops_nothing() {
    let site = Site::new();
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
    says(&node.process, "cannot connect");
    node.assert_healthy();
}
