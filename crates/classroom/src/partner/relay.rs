//! The practice partner, a master or worker that students develop against, for protocol generation 2026/2. It runs a
//! real node in a child process, and relays all of that node's connections.
//!
//! The node reaches every other master through a loopback port of this process. Addresses inside messages are
//! translated in both directions.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::{env, fs, thread};

use mutirao_wire::Address;
use serde_json::{Value, json};

use super::{PracticePartner, address, serve};
use crate::check::course::catalogue::{GROUP, manifest};

/// The maximum number of relayed masters. Each takes a port and a thread.
const MAX_MASTERS: usize = 64;
const ENVELOPE: [&str; 8] =
    ["version", "type", "message_id", "request_id", "timestamp_ms", "source", "destination", "payload"];

/// Child processes that are killed on drop.
#[derive(Default)]
pub(super) struct ChildNodes(Vec<Child>);

impl Drop for ChildNodes {
    fn drop(&mut self) {
        for child in &mut self.0 {
            drop((child.kill(), child.wait()));
        }
    }
}

impl ChildNodes {
    fn spawn(&mut self, words: &str) -> io::Result<impl Iterator<Item = String> + use<>> {
        let mut command = Command::new(env::current_exe()?);
        command.env_clear().envs(env::vars_os().filter(|(name, _)| !name.to_string_lossy().starts_with("NODE_")));
        let mut child = command.args(words.split(' ')).env("NODE_LOG_LEVEL", "error").stdout(Stdio::piped()).spawn()?;
        let log = child.stdout.take().expect("standard output is piped");
        // Destructors do not run after kill -9, so a shell kills the child when its standard input closes.
        let watchdog = format!("read line; kill -9 {} 2>/dev/null", child.id());
        self.0.extend(Command::new("sh").args(["-c", &watchdog]).stdin(Stdio::piped()).spawn());
        self.0.push(child);
        Ok(BufReader::new(log).lines().map_while(Result::ok))
    }

    pub(super) fn start(&mut self, partner: Arc<PracticePartner>, listener: Option<TcpListener>) -> io::Result<()> {
        let options = &partner.options;
        let home = &partner.options.home;
        let own = listener.iter().map(|_| (home.clone(), home.clone())).collect();
        let relay = PartnerRelay { partner: partner.clone(), addresses: Arc::new(Mutex::new(own)) };
        let inner = |outer| {
            relay
                .loopback_address(outer)
                .ok_or_else(|| io::Error::other("the practice master cannot open a port on 127.0.0.1"))
        };
        let log = if let Some(listener) = listener {
            let file = format!("{GROUP}.json");
            let written = fs::write(&file, format!("{:#}\n", manifest(std::slice::from_ref(home), None)));
            written.map_err(|error| io::Error::other(format!("cannot write {file}: {error}")))?;
            eprintln!("wrote {file}, the manifest of this master");
            let mut words =
                format!("--ephemeral --port 0 --host 127.0.0.1 --advertise {home} --name {GROUP}_master_01");
            words += &format!(" --manifest {file} --collector none --capacity 10 --release 4 --cpu-threshold 0");
            for peer in &options.peers {
                words += &format!(" --peer {},dialect=2026-2", inner(peer)?);
            }
            let mut log = self.spawn(&words)?;
            let port = log.find_map(|line| line.split_once("Listening on 127.0.0.1:")?.1.parse::<u16>().ok());
            let port = port.ok_or_else(|| {
                io::Error::other("the practice master did not start: its process ended before it opened a port")
            })?;
            if options.tasks > 0 {
                let log =
                    self.spawn(&format!("class generate 127.0.0.1:{port} --every 0 --tasks {}", options.tasks))?;
                thread::spawn(|| log.count());
            }
            serve(listener, move |outside| relay.forward(&TcpStream::connect((Ipv4Addr::LOCALHOST, port))?, outside));
            log
        } else {
            let name = options.name.as_ref().map_or(String::new(), |name| format!(" --name={name}"));
            let master = inner(home)?;
            let work = options.work.as_millis();
            self.spawn(&format!("worker --ephemeral --slots 1 --work {work}ms --master {master},dialect=2026-2{name}"))?
        };
        thread::spawn(move || (log.count(), partner.end.send(Err(io::Error::other("the node exited")))));
        Ok(())
    }
}

#[derive(Clone)]
struct PartnerRelay {
    partner: Arc<PracticePartner>,
    /// The real address of each master, paired with the address that the child node uses for it.
    addresses: Arc<Mutex<Vec<(Address, Address)>>>,
}

impl PartnerRelay {
    fn loopback_address(&self, outer: &Address) -> Option<Address> {
        let mut names = self.addresses.lock().ok()?;
        if names.len() < MAX_MASTERS && names.iter().all(|it| it.0 != *outer) {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).ok()?;
            let relay = self.clone();
            let to = outer.clone();
            names.push((outer.clone(), Address::of(listener.local_addr().ok()?)));
            serve(listener, move |node| relay.forward(&node, relay.partner.connect(&to)?));
        }
        names.iter().find(|it| it.0 == *outer).map(|it| it.1.clone())
    }

    /// Forwards lines in both directions until the connection closes.
    fn forward(&self, mut node: &TcpStream, outside: TcpStream) -> io::Result<()> {
        let answers = BufReader::new(node);
        let mut requests = BufReader::new(outside.try_clone()?);
        let outer =
            |inner: &Address| self.addresses.lock().ok()?.iter().find(|it| it.1 == *inner).map(|it| it.0.clone());
        thread::scope(|scope| {
            scope.spawn(move || {
                while let Ok(line) = self.partner.receive(&mut requests) {
                    let mut message: Value = serde_json::from_slice(&line).unwrap_or_default();
                    // The node trusts every loopback connection, so forwarding a native command would give the sender
                    // full control. Forward only 2026/2 messages, with only the top-level fields in `ENVELOPE`.
                    if message["source"].is_object() && message["version"].is_string() {
                        message
                            .as_object_mut()
                            .into_iter()
                            .for_each(|it| it.retain(|key, _| ENVELOPE.contains(&&**key)));
                        translate(&mut message, &|outer| self.loopback_address(outer));
                        let _ = node.write_all(format!("{message}\n").as_bytes());
                    } else {
                        self.partner.print("--", "ignored:", "not a JSON object with version and source");
                    }
                }
                node.shutdown(Shutdown::Write)
            });
            let messages = answers.lines().map_while(Result::ok).flat_map(|line| serde_json::from_str::<Value>(&line));
            let _ = messages.filter(|message| message["version"].is_string()).try_for_each(|mut message| {
                translate(&mut message, &outer);
                self.partner.send(&outside, message)
            });
            outside.shutdown(Shutdown::Both)
        })
    }
}

fn translate(value: &mut Value, other: &dyn Fn(&Address) -> Option<Address>) {
    if let Some(to) = value.get("host").and(address(value)).and_then(|from| other(&from)) {
        value["host"] = json!(to.host.to_string());
        value["port"] = json!(to.port);
    }
    value.as_object_mut().into_iter().flatten().for_each(|(_, inner)| translate(inner, other));
}
