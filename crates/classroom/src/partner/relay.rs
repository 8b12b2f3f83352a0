//! The partner of 2026/2: a real node in a child process, all of whose connections pass through this one.
//!
//! The node knows each other master only by a loopback port of this process. Addresses in messages are translated both
//! ways.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::{env, fs, thread};

use mutirao_wire::Address;
use serde_json::{Value, json};

use super::{Partner, address, serve};
use crate::check::course::catalogue::{GROUP, manifest};

/// Each takes a port and a thread.
const MAX_MASTERS: usize = 64;
const ENVELOPE: [&str; 8] =
    ["version", "type", "message_id", "request_id", "timestamp_ms", "source", "destination", "payload"];

/// Processes that end when this is dropped.
#[derive(Default)]
pub(super) struct Children(Vec<Child>);

impl Drop for Children {
    fn drop(&mut self) {
        for child in &mut self.0 {
            drop((child.kill(), child.wait()));
        }
    }
}

impl Children {
    fn spawn(&mut self, words: &str) -> io::Result<impl Iterator<Item = String> + use<>> {
        let mut command = Command::new(env::current_exe()?);
        command.env_clear().envs(env::vars_os().filter(|(name, _)| !name.to_string_lossy().starts_with("NODE_")));
        let mut child = command.args(words.split(' ')).env("NODE_LOG_LEVEL", "error").stdout(Stdio::piped()).spawn()?;
        let log = child.stdout.take().expect("standard output is piped");
        // After kill -9 nothing is dropped, but the input of this shell ends.
        let guard = format!("read line; kill -9 {} 2>/dev/null", child.id());
        self.0.extend(Command::new("sh").args(["-c", &guard]).stdin(Stdio::piped()).spawn());
        self.0.push(child);
        Ok(BufReader::new(log).lines().map_while(Result::ok))
    }

    pub(super) fn start(&mut self, partner: Arc<Partner>, listener: Option<TcpListener>) -> io::Result<()> {
        let plan = &partner.plan;
        let home = &partner.plan.home;
        let own = listener.iter().map(|_| (home.clone(), home.clone())).collect();
        let relay = Relay { partner: partner.clone(), names: Arc::new(Mutex::new(own)) };
        let inner = |outer| relay.inner(outer).ok_or_else(|| io::Error::other("cannot open a port on loopback"));
        let log = if let Some(listener) = listener {
            let file = format!("{GROUP}.json");
            let written = fs::write(&file, format!("{:#}\n", manifest(std::slice::from_ref(home), None)));
            written.map_err(|error| io::Error::other(format!("cannot write {file}: {error}")))?;
            eprintln!("wrote {file}, the manifest of this master");
            let mut words =
                format!("--ephemeral --port 0 --host 127.0.0.1 --advertise {home} --name {GROUP}_master_01");
            words += &format!(" --manifest {file} --collector none --capacity 10 --release 4 --cpu-threshold 0");
            for peer in &plan.peers {
                words += &format!(" --peer {},dialect=2026-2", inner(peer)?);
            }
            let mut log = self.spawn(&words)?;
            let port = log.find_map(|line| line.split_once("Listening on 127.0.0.1:")?.1.parse::<u16>().ok());
            let port = port.ok_or_else(|| io::Error::other("the node did not start"))?;
            if plan.tasks > 0 {
                let log = self.spawn(&format!("generate 127.0.0.1:{port} --every 0 --tasks {}", plan.tasks))?;
                thread::spawn(|| log.count());
            }
            serve(listener, move |outside| relay.join(&TcpStream::connect((Ipv4Addr::LOCALHOST, port))?, outside));
            log
        } else {
            let name = plan.name.as_ref().map_or(String::new(), |name| format!(" --name={name}"));
            let master = inner(home)?;
            let work = plan.work.as_millis();
            self.spawn(&format!("worker --ephemeral --slots 1 --work {work}ms --master {master},dialect=2026-2{name}"))?
        };
        thread::spawn(move || (log.count(), partner.end.send(Err(io::Error::other("the node has ended")))));
        Ok(())
    }
}

#[derive(Clone)]
struct Relay {
    partner: Arc<Partner>,
    /// The real address of each master, and the one that the node knows.
    names: Arc<Mutex<Vec<(Address, Address)>>>,
}

impl Relay {
    fn inner(&self, outer: &Address) -> Option<Address> {
        let mut names = self.names.lock().ok()?;
        if names.len() < MAX_MASTERS && names.iter().all(|it| it.0 != *outer) {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).ok()?;
            let relay = self.clone();
            let to = outer.clone();
            names.push((outer.clone(), Address::of(listener.local_addr().ok()?)));
            serve(listener, move |node| relay.join(&node, relay.partner.dial(&to)?));
        }
        names.iter().find(|it| it.0 == *outer).map(|it| it.1.clone())
    }

    /// Passes lines both ways until the connection ends.
    fn join(&self, mut node: &TcpStream, outside: TcpStream) -> io::Result<()> {
        let answers = BufReader::new(node);
        let mut requests = BufReader::new(outside.try_clone()?);
        let outer = |inner: &Address| self.names.lock().ok()?.iter().find(|it| it.1 == *inner).map(|it| it.0.clone());
        thread::scope(|scope| {
            scope.spawn(move || {
                while let Ok(line) = self.partner.receive(&mut requests) {
                    let mut message: Value = serde_json::from_slice(&line).unwrap_or_default();
                    // The node trusts loopback, so its own commands must not reach it from here.
                    if message["source"].is_object() && message["version"].is_string() {
                        message
                            .as_object_mut()
                            .into_iter()
                            .for_each(|it| it.retain(|key, _| ENVELOPE.contains(&&**key)));
                        translate(&mut message, &|outer| self.inner(outer));
                        let _ = node.write_all(format!("{message}\n").as_bytes());
                    } else {
                        self.partner.print("--", "ignored:", "no JSON object with version and source");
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
