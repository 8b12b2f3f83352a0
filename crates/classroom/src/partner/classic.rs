//! The practice partner, a master or worker that students develop against, for the starter protocol (`seed`) and
//! generations 2025/2 and 2026/1. A command for a worker is sent as the answer to its next ALIVE.

use std::collections::BTreeMap;
use std::io::{self, BufReader};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_wire::Address;
use serde_json::{Value, json};
use uuid::Uuid;

use super::{ANSWER_TIMEOUT, CheckedGeneration, PracticePartner, address, lock, serve};

const SATURATED_ABOVE: u32 = 10;
const RELEASE_THRESHOLD: u32 = 3;
/// A worker that is silent for this long loses its task. A closed connection does not count, because many workers open
/// a new one for each message.
const WORKER_TIMEOUT: Duration = Duration::from_secs(15);

fn envelope(kind: &str, payload: Value) -> Value {
    json!({"type": kind, "request_id": Uuid::new_v4(), "payload": payload})
}

fn address_json(at: &Address) -> Value {
    json!({"ip": at.host.to_string(), "port": at.port})
}

fn next(partner: &PracticePartner, link: &mut BufReader<TcpStream>) -> io::Result<Value> {
    Ok(serde_json::from_slice(&partner.receive(link)?).unwrap_or_default())
}

fn connect(partner: &PracticePartner, to: &Address) -> io::Result<BufReader<TcpStream>> {
    let stream = partner.connect(to)?;
    stream.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    Ok(BufReader::new(stream))
}

#[derive(Default)]
struct PracticeWorkerEntry {
    seen: Option<Instant>,
    is_busy: bool,
    owner: Option<Address>,
    promised: Option<Address>,
}

#[derive(Default)]
struct PracticeFarm {
    waiting: u32,
    workers: BTreeMap<String, PracticeWorkerEntry>,
    /// The borrower of each lent worker.
    lent: BTreeMap<String, Address>,
    /// Peer addresses, keyed by the name in each peer's heartbeat answer.
    names: BTreeMap<String, Address>,
}

#[derive(Clone)]
struct PracticeMaster {
    partner: Arc<PracticePartner>,
    name: String,
    farm: Arc<Mutex<PracticeFarm>>,
}

pub(super) fn master(partner: Arc<PracticePartner>, listener: TcpListener) {
    let options = &partner.options;
    let name = if options.generation == CheckedGeneration::Seed {
        Uuid::new_v4().to_string()
    } else {
        options.home.to_string()
    };
    let farm = Arc::new(Mutex::new(PracticeFarm { waiting: options.tasks, ..PracticeFarm::default() }));
    let master = PracticeMaster { name: options.name.clone().unwrap_or(name), partner, farm };
    for (master, peer) in master.partner.options.peers.iter().map(|peer| (master.clone(), peer.clone())) {
        thread::spawn(move || {
            loop {
                let _ = master.poll_peer(&peer);
                sleep(Duration::from_secs(2));
            }
        });
    }
    serve(listener, move |stream| {
        let remote = stream.peer_addr()?;
        let mut link = BufReader::new(stream);
        loop {
            match master.answer(&next(&master.partner, &mut link)?) {
                Some(Value::Null) => {}
                Some(answer) => master.partner.send(link.get_ref(), answer)?,
                None => master.partner.print(
                    "--",
                    remote,
                    "ignored: not a request of this protocol generation, or a key is missing",
                ),
            }
        }
    });
}

impl PracticeMaster {
    fn farm(&self) -> MutexGuard<'_, PracticeFarm> {
        let mut farm = lock(&self.farm);
        let is_gone = |entry: &PracticeWorkerEntry| entry.seen.is_some_and(|seen| seen.elapsed() > WORKER_TIMEOUT);
        farm.waiting += farm.workers.values().filter(|entry| is_gone(entry) && entry.is_busy).count() as u32;
        farm.workers.retain(|_, entry| !is_gone(entry));
        farm
    }

    /// Sends one message to another master on a new connection, and waits for the answer if one is expected.
    fn exchange(&self, to: &Address, message: Value) -> io::Result<Value> {
        let mut link = connect(&self.partner, to)?;
        let is_notice = message["type"] == "notify_worker_returned" || message["RESPONSE"].is_string();
        self.partner.send(link.get_ref(), message)?;
        if is_notice { Ok(Value::Null) } else { next(&self.partner, &mut link) }
    }

    fn notify(&self, to: Address, message: Value) {
        let master = self.clone();
        thread::spawn(move || master.exchange(&to, message));
    }

    fn poll_peer(&self, peer: &Address) -> io::Result<Value> {
        let options = &self.partner.options;
        let load = self.farm().waiting;
        let help = match options.generation {
            CheckedGeneration::Seed => return self.exchange(peer, json!({"TASK": "HEARTBEAT"})),
            CheckedGeneration::G2025_2 => {
                json!({"TASK": "WORKER_REQUEST", "REQUESTOR_INFO": address_json(&options.home)})
            }
            _ => envelope(
                "request_help",
                json!({"master_id": self.name, "current_load": load, "capacity": SATURATED_ABOVE, "workers_needed": 1}),
            ),
        };
        let alive = self.exchange(peer, json!({"SERVER_UUID": self.name, "TASK": "HEARTBEAT"})).unwrap_or_default();
        self.farm().names.extend(alive["SERVER_UUID"].as_str().map(|name| (name.to_owned(), peer.clone())));
        if load > SATURATED_ABOVE { self.exchange(peer, help) } else { Ok(alive) }
    }

    /// Finds a master's address by its name, because the official messages carry only the name.
    fn locate(&self, farm: &PracticeFarm, name: &Value) -> Option<Address> {
        let peers = &self.partner.options.peers;
        farm.names.get(name.as_str()?).cloned().or(address(name)).or((peers.len() == 1).then(|| peers[0].clone()))
    }

    /// Returns the answer: JSON null if the message needs none, and `None` if it is not understood.
    fn answer(&self, got: &Value) -> Option<Value> {
        use CheckedGeneration::{G2025_2, G2026_1, Seed};
        let farm = &mut *self.farm();
        let payload = &got["payload"];
        let name = &self.name;
        let word = ["type", "RESPONSE", "STATUS", "WORKER", "TASK"].iter().find_map(|key| got[key].as_str())?;
        Some(match (self.partner.options.generation, word) {
            (Seed, "HEARTBEAT") => json!({"TASK": "HEARTBEAT", "RESPONSE": "ALIVE", "SERVER_ID": name}),
            (Seed, _) => return None,
            (_, "HEARTBEAT") => json!({"TASK": "HEARTBEAT", "RESPONSE": "ALIVE", "SERVER_UUID": name}),
            (_, "ALIVE") => self.answer_alive(farm, got["WORKER_UUID"].as_str()?, &got["SERVER_UUID"]),
            (_, "OK" | "NOK") => {
                farm.entry(got["WORKER_UUID"].as_str()?).is_busy = false;
                json!({"STATUS": "ACK"})
            }
            (G2025_2, "WORKER_REQUEST") => match farm.promise(address(&got["REQUESTOR_INFO"])?, 1) {
                Ok(ids) => json!({"SERVER_UUID": name, "RESPONSE": "AVAILABLE", "WORKERS_UUID": ids}),
                Err(_) => json!({"SERVER_UUID": name, "RESPONSE": "UNAVAILABLE"}),
            },
            (G2025_2, "COMMAND_RELEASE") => {
                json!({"SERVER_UUID": name, "RESPONSE": "RELEASE_ACK", "WORKERS_UUID": got.get("WORKERS_UUID")?})
            }
            (G2026_1, "request_help") => {
                let id = got.get("request_id")?;
                let count = payload["workers_needed"].as_u64()?;
                let to = address(&payload["master_address"]).or(self.locate(farm, &payload["master_id"]));
                let detail = |id| json!({"id": id, "address": self.partner.options.home.to_string()});
                let (kind, payload) = match to.ok_or("refused").and_then(|to| farm.promise(to, count as usize)) {
                    Ok(ids) => (
                        "response_accepted",
                        json!({"workers_offered": ids.len(), "worker_details": Value::from_iter(ids.into_iter().map(detail))}),
                    ),
                    Err(reason) => ("response_rejected", json!({"reason": reason})),
                };
                json!({"type": kind, "request_id": id, "payload": payload})
            }
            (G2026_1, "register_temporary_worker") => {
                farm.entry(payload["worker_id"].as_str()?).owner = Some(address(&payload["original_master_address"])?);
                Value::Null
            }
            (G2025_2, "RELEASE_COMPLETED") | (G2026_1, "notify_worker_returned") => Value::Null,
            _ => return None,
        })
    }

    /// Answers a worker's ALIVE with a move command, a task or NO_TASK.
    fn answer_alive(&self, farm: &mut PracticeFarm, id: &str, owner: &Value) -> Value {
        let is_2025_2 = self.partner.options.generation == CheckedGeneration::G2025_2;
        let name = &self.name;
        if let Some(borrower) = farm.lent.remove(id).filter(|_| is_2025_2) {
            self.notify(borrower, json!({"SERVER_UUID": name, "RESPONSE": "RELEASE_COMPLETED", "WORKERS_UUID": [id]}));
        }
        let entry = farm.workers.remove(id).unwrap_or_default();
        let owner = entry.owner.or(self.locate(farm, owner).filter(|_| owner != name));
        farm.waiting += u32::from(entry.is_busy);
        farm.lent.extend(entry.promised.clone().map(|to| (id.to_owned(), to)));
        match (entry.promised, owner.clone().filter(|_| farm.waiting <= RELEASE_THRESHOLD)) {
            (Some(to), _) if is_2025_2 => json!({"TASK": "REDIRECT", "SERVER_REDIRECT": address_json(&to)}),
            (Some(to), _) => envelope("command_redirect", json!({"new_master_address": to.to_string()})),
            (_, Some(home)) if is_2025_2 => {
                self.notify(
                    home.clone(),
                    json!({"SERVER_UUID": name, "TASK": "COMMAND_RELEASE", "WORKERS_UUID": [id]}),
                );
                json!({"TASK": "RETURN", "SERVER_RETURN": address_json(&home)})
            }
            (_, Some(home)) => {
                self.notify(home.clone(), envelope("notify_worker_returned", json!({"worker_id": id})));
                envelope("command_release", json!({"original_master_address": home.to_string()}))
            }
            _ => {
                let is_busy = farm.waiting > 0;
                farm.waiting -= u32::from(is_busy);
                farm.workers.insert(
                    id.to_owned(),
                    PracticeWorkerEntry { seen: Some(Instant::now()), is_busy, owner, promised: None },
                );
                if is_busy { json!({"TASK": "QUERY", "USER": "11111111111"}) } else { json!({"TASK": "NO_TASK"}) }
            }
        }
    }
}

impl PracticeFarm {
    fn entry(&mut self, id: &str) -> &mut PracticeWorkerEntry {
        self.workers
            .entry(id.to_owned())
            .or_insert(PracticeWorkerEntry { seen: Some(Instant::now()), ..PracticeWorkerEntry::default() })
    }

    /// Reserves up to `count` workers for a borrower, always keeping one back. The error is the reason for refusing.
    fn promise(&mut self, to: Address, count: usize) -> Result<Vec<String>, &'static str> {
        if self.waiting > RELEASE_THRESHOLD {
            return Err("high_load");
        }
        let free = self.workers.iter().filter(|(_, entry)| entry.owner.is_none() && entry.promised.is_none());
        let ids: Vec<String> = free.skip(1).take(count).map(|(id, _)| id.clone()).collect();
        for id in ids.iter() {
            self.entry(id).promised = Some(to.clone());
        }
        if ids.is_empty() { Err("no_workers_available") } else { Ok(ids) }
    }
}

pub(super) fn worker(partner: &PracticePartner) {
    let id = partner.options.name.clone().unwrap_or_else(|| Uuid::new_v4().to_string());
    let mut worker =
        PracticeWorker { partner, id, owner: json!(partner.options.home.to_string()), link: None, move_to: None };
    loop {
        let at = worker.move_to.take().unwrap_or(partner.options.home.clone());
        if worker.work_at(&at).is_err() {
            sleep(Duration::from_secs(1));
        }
        worker.link = None;
    }
}

struct PracticeWorker<'a> {
    partner: &'a PracticePartner,
    id: String,
    /// The name of the worker's home master.
    owner: Value,
    link: Option<BufReader<TcpStream>>,
    /// The master that the worker was told to move to.
    move_to: Option<Address>,
}

impl PracticeWorker<'_> {
    /// Runs tasks for one master until the worker is told to move.
    fn work_at(&mut self, at: &Address) -> io::Result<()> {
        let options = &self.partner.options;
        let is_2026_1 = options.generation == CheckedGeneration::G2026_1;
        let mut beat = Instant::now();
        let mut alive = json!({"WORKER": "ALIVE", "WORKER_UUID": self.id});
        if *at != options.home {
            alive["SERVER_UUID"] = self.owner.clone();
            if is_2026_1 {
                let payload = json!({"worker_id": self.id, "original_master_address": options.home.to_string()});
                let link = self.link.insert(connect(self.partner, at)?);
                self.partner.send(link.get_ref(), envelope("register_temporary_worker", payload))?;
                sleep(Duration::from_millis(100));
            }
        }
        while self.move_to.is_none() {
            if is_2026_1 && *at == options.home && beat <= Instant::now() {
                let got = self.ask(at, &json!({"SERVER_UUID": self.owner, "TASK": "HEARTBEAT"}), &["HEARTBEAT"])?;
                self.owner = got.get("SERVER_UUID").unwrap_or(&self.owner).clone();
                beat = Instant::now() + Duration::from_secs(10);
            } else if self.ask(at, &alive, &["QUERY", "NO_TASK"])?["TASK"] == "QUERY" {
                sleep(options.work);
                self.ask(at, &json!({"STATUS": "OK", "TASK": "QUERY", "WORKER_UUID": self.id}), &["ACK"])?;
            } else if self.move_to.is_none() {
                sleep(Duration::from_secs(1));
            }
        }
        Ok(())
    }

    /// Sends a message and waits for one of the `wanted` answers, or for a move command. Reconnects if a used
    /// connection has closed, because some masters close it after each answer.
    fn ask(&mut self, at: &Address, message: &Value, wanted: &[&str]) -> io::Result<Value> {
        let was_used = self.link.is_some();
        let mut link = self.link.take().map_or_else(|| connect(self.partner, at), Ok)?;
        let _ = self.partner.send(link.get_ref(), message.clone());
        while let Ok(got) = next(self.partner, &mut link) {
            let word = ["type", "STATUS", "TASK"].iter().find_map(|key| got[key].as_str()).unwrap_or_default();
            self.move_to = match word {
                "REDIRECT" => address(&got["SERVER_REDIRECT"]),
                "command_redirect" => address(&got["payload"]["new_master_address"]),
                "RETURN" | "command_release" => Some(self.partner.options.home.clone()),
                _ => None,
            };
            if self.move_to.is_some() || wanted.contains(&word) {
                self.link = Some(link);
                return Ok(got);
            }
        }
        if was_used { self.ask(at, message, wanted) } else { Err(io::ErrorKind::TimedOut.into()) }
    }
}
