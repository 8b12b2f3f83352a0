//! The partner of the seed form, 2025/2 and 2026/1. An order for a worker is the answer to its next ALIVE.

use std::io::{self, BufReader};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_sorted::SortedMap;
use mutirao_wire::Address;
use serde_json::{Value, json};
use uuid::Uuid;

use super::{Generation, PATIENCE, Partner, address, lock, serve};

const SATURATED_ABOVE: u32 = 10;
const CALM_UP_TO: u32 = 3;
/// A worker that is silent for this long loses its task. A closed connection is no sign: many open one for each
/// message.
const GONE_AFTER: Duration = Duration::from_secs(15);

fn typed(kind: &str, payload: Value) -> Value {
    json!({"type": kind, "request_id": Uuid::new_v4(), "payload": payload})
}

fn place(at: &Address) -> Value {
    json!({"ip": at.host.to_string(), "port": at.port})
}

fn next(partner: &Partner, link: &mut BufReader<TcpStream>) -> io::Result<Value> {
    Ok(serde_json::from_slice(&partner.receive(link)?).unwrap_or_default())
}

fn connect(partner: &Partner, to: &Address) -> io::Result<BufReader<TcpStream>> {
    let stream = partner.dial(to)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    Ok(BufReader::new(stream))
}

#[derive(Default)]
struct Seat {
    seen: Option<Instant>,
    is_busy: bool,
    owner: Option<Address>,
    promised: Option<Address>,
}

#[derive(Default)]
struct Farm {
    waiting: u32,
    seats: SortedMap<String, Seat>,
    /// Where the workers that are away went.
    lent: SortedMap<String, Address>,
    /// The peers by the name in their heartbeats.
    names: SortedMap<String, Address>,
}

#[derive(Clone)]
struct Master {
    partner: Arc<Partner>,
    name: String,
    farm: Arc<Mutex<Farm>>,
}

pub(super) fn master(partner: Arc<Partner>, listener: TcpListener) {
    let plan = &partner.plan;
    let name = if plan.generation == Generation::Seed { Uuid::new_v4().to_string() } else { plan.home.to_string() };
    let farm = Arc::new(Mutex::new(Farm { waiting: plan.tasks, ..Farm::default() }));
    let master = Master { name: plan.name.clone().unwrap_or(name), partner, farm };
    for (master, peer) in master.partner.plan.peers.iter().map(|peer| (master.clone(), peer.clone())) {
        thread::spawn(move || {
            loop {
                let _ = master.visit(&peer);
                sleep(Duration::from_secs(2));
            }
        });
    }
    serve(listener, move |stream| {
        let who = stream.peer_addr()?;
        let mut link = BufReader::new(stream);
        loop {
            match master.answer(&next(&master.partner, &mut link)?) {
                Some(Value::Null) => {}
                Some(answer) => master.partner.send(link.get_ref(), answer)?,
                None => master.partner.print("--", who, "ignored: no request of this generation, or a key is missing"),
            }
        }
    });
}

impl Master {
    fn farm(&self) -> MutexGuard<'_, Farm> {
        let mut farm = lock(&self.farm);
        let is_gone = |seat: &Seat| seat.seen.is_some_and(|seen| seen.elapsed() > GONE_AFTER);
        farm.waiting += farm.seats.values().filter(|seat| is_gone(seat) && seat.is_busy).count() as u32;
        farm.seats.retain(|_, seat| !is_gone(seat));
        farm
    }

    /// One exchange with another master, on a connection of its own.
    fn call(&self, to: &Address, message: Value) -> io::Result<Value> {
        let mut link = connect(&self.partner, to)?;
        let is_notice = message["type"] == "notify_worker_returned" || message["RESPONSE"].is_string();
        self.partner.send(link.get_ref(), message)?;
        if is_notice { Ok(Value::Null) } else { next(&self.partner, &mut link) }
    }

    fn tell(&self, to: Address, message: Value) {
        let master = self.clone();
        thread::spawn(move || master.call(&to, message));
    }

    fn visit(&self, peer: &Address) -> io::Result<Value> {
        let plan = &self.partner.plan;
        let load = self.farm().waiting;
        let help = match plan.generation {
            Generation::Seed => return self.call(peer, json!({"TASK": "HEARTBEAT"})),
            Generation::G2025_2 => json!({"TASK": "WORKER_REQUEST", "REQUESTOR_INFO": place(&plan.home)}),
            _ => typed(
                "request_help",
                json!({"master_id": self.name, "current_load": load, "capacity": SATURATED_ABOVE, "workers_needed": 1}),
            ),
        };
        let alive = self.call(peer, json!({"SERVER_UUID": self.name, "TASK": "HEARTBEAT"})).unwrap_or_default();
        self.farm().names.extend(alive["SERVER_UUID"].as_str().map(|name| (name.to_owned(), peer.clone())));
        if load > SATURATED_ABOVE { self.call(peer, help) } else { Ok(alive) }
    }

    /// The official messages name a master, but do not say where it is.
    fn locate(&self, farm: &Farm, name: &Value) -> Option<Address> {
        let peers = &self.partner.plan.peers;
        farm.names.get(name.as_str()?).cloned().or(address(name)).or((peers.len() == 1).then(|| peers[0].clone()))
    }

    /// Returns the answer: JSON null if the message needs none, and `None` if it is not understood.
    fn answer(&self, got: &Value) -> Option<Value> {
        use Generation::{G2025_2, G2026_1, Seed};
        let farm = &mut *self.farm();
        let payload = &got["payload"];
        let name = &self.name;
        let word = ["type", "RESPONSE", "STATUS", "WORKER", "TASK"].iter().find_map(|key| got[key].as_str())?;
        Some(match (self.partner.plan.generation, word) {
            (Seed, "HEARTBEAT") => json!({"TASK": "HEARTBEAT", "RESPONSE": "ALIVE", "SERVER_ID": name}),
            (Seed, _) => return None,
            (_, "HEARTBEAT") => json!({"TASK": "HEARTBEAT", "RESPONSE": "ALIVE", "SERVER_UUID": name}),
            (_, "ALIVE") => self.employ(farm, got["WORKER_UUID"].as_str()?, &got["SERVER_UUID"]),
            (_, "OK" | "NOK") => {
                farm.seat(got["WORKER_UUID"].as_str()?).is_busy = false;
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
                let detail = |id| json!({"id": id, "address": self.partner.plan.home.to_string()});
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
                farm.seat(payload["worker_id"].as_str()?).owner = Some(address(&payload["original_master_address"])?);
                Value::Null
            }
            (G2025_2, "RELEASE_COMPLETED") | (G2026_1, "notify_worker_returned") => Value::Null,
            _ => return None,
        })
    }

    /// The answer to ALIVE.
    fn employ(&self, farm: &mut Farm, id: &str, owner: &Value) -> Value {
        let is_upper = self.partner.plan.generation == Generation::G2025_2;
        let name = &self.name;
        if let Some(borrower) = farm.lent.remove(id).filter(|_| is_upper) {
            self.tell(borrower, json!({"SERVER_UUID": name, "RESPONSE": "RELEASE_COMPLETED", "WORKERS_UUID": [id]}));
        }
        let seat = farm.seats.remove(id).unwrap_or_default();
        let owner = seat.owner.or(self.locate(farm, owner).filter(|_| owner != name));
        farm.waiting += u32::from(seat.is_busy);
        farm.lent.extend(seat.promised.clone().map(|to| (id.to_owned(), to)));
        match (seat.promised, owner.clone().filter(|_| farm.waiting <= CALM_UP_TO)) {
            (Some(to), _) if is_upper => json!({"TASK": "REDIRECT", "SERVER_REDIRECT": place(&to)}),
            (Some(to), _) => typed("command_redirect", json!({"new_master_address": to.to_string()})),
            (_, Some(home)) if is_upper => {
                self.tell(home.clone(), json!({"SERVER_UUID": name, "TASK": "COMMAND_RELEASE", "WORKERS_UUID": [id]}));
                json!({"TASK": "RETURN", "SERVER_RETURN": place(&home)})
            }
            (_, Some(home)) => {
                self.tell(home.clone(), typed("notify_worker_returned", json!({"worker_id": id})));
                typed("command_release", json!({"original_master_address": home.to_string()}))
            }
            _ => {
                let is_busy = farm.waiting > 0;
                farm.waiting -= u32::from(is_busy);
                farm.seats.insert(id.to_owned(), Seat { seen: Some(Instant::now()), is_busy, owner, promised: None });
                if is_busy { json!({"TASK": "QUERY", "USER": "11111111111"}) } else { json!({"TASK": "NO_TASK"}) }
            }
        }
    }
}

impl Farm {
    fn seat(&mut self, id: &str) -> &mut Seat {
        self.seats.entry(id.to_owned()).or_insert(Seat { seen: Some(Instant::now()), ..Seat::default() })
    }

    /// Reserves up to `count` workers and keeps one. The error is the reason of the refusal.
    fn promise(&mut self, to: Address, count: usize) -> Result<Vec<String>, &'static str> {
        if self.waiting > CALM_UP_TO {
            return Err("high_load");
        }
        let free = self.seats.iter().filter(|(_, seat)| seat.owner.is_none() && seat.promised.is_none());
        let ids: Vec<String> = free.skip(1).take(count).map(|(id, _)| id.clone()).collect();
        for id in ids.iter() {
            self.seat(id).promised = Some(to.clone());
        }
        if ids.is_empty() { Err("no_workers_available") } else { Ok(ids) }
    }
}

pub(super) fn worker(partner: &Partner) {
    let id = partner.plan.name.clone().unwrap_or_else(|| Uuid::new_v4().to_string());
    let mut worker = Worker { partner, id, owner: json!(partner.plan.home.to_string()), link: None, order: None };
    loop {
        let at = worker.order.take().unwrap_or(partner.plan.home.clone());
        if worker.stay(&at).is_err() {
            sleep(Duration::from_secs(1));
        }
        worker.link = None;
    }
}

struct Worker<'a> {
    partner: &'a Partner,
    id: String,
    /// The name of its own master.
    owner: Value,
    link: Option<BufReader<TcpStream>>,
    /// Where it was told to go.
    order: Option<Address>,
}

impl Worker<'_> {
    /// Works for one master until it is sent away.
    fn stay(&mut self, at: &Address) -> io::Result<()> {
        let plan = &self.partner.plan;
        let is_typed = plan.generation == Generation::G2026_1;
        let mut beat = Instant::now();
        let mut alive = json!({"WORKER": "ALIVE", "WORKER_UUID": self.id});
        if *at != plan.home {
            alive["SERVER_UUID"] = self.owner.clone();
            if is_typed {
                let payload = json!({"worker_id": self.id, "original_master_address": plan.home.to_string()});
                let link = self.link.insert(connect(self.partner, at)?);
                self.partner.send(link.get_ref(), typed("register_temporary_worker", payload))?;
                sleep(Duration::from_millis(100));
            }
        }
        while self.order.is_none() {
            if is_typed && *at == plan.home && beat <= Instant::now() {
                let got = self.ask(at, &json!({"SERVER_UUID": self.owner, "TASK": "HEARTBEAT"}), &["HEARTBEAT"])?;
                self.owner = got.get("SERVER_UUID").unwrap_or(&self.owner).clone();
                beat = Instant::now() + Duration::from_secs(10);
            } else if self.ask(at, &alive, &["QUERY", "NO_TASK"])?["TASK"] == "QUERY" {
                sleep(plan.work);
                self.ask(at, &json!({"STATUS": "OK", "TASK": "QUERY", "WORKER_UUID": self.id}), &["ACK"])?;
            } else if self.order.is_none() {
                sleep(Duration::from_secs(1));
            }
        }
        Ok(())
    }

    /// Waits for one of the `wanted` answers, or for an order. Connects again if a used connection has ended, because
    /// some masters close it after each answer.
    fn ask(&mut self, at: &Address, message: &Value, wanted: &[&str]) -> io::Result<Value> {
        let was_used = self.link.is_some();
        let mut link = self.link.take().map_or_else(|| connect(self.partner, at), Ok)?;
        let _ = self.partner.send(link.get_ref(), message.clone());
        while let Ok(got) = next(self.partner, &mut link) {
            let word = ["type", "STATUS", "TASK"].iter().find_map(|key| got[key].as_str()).unwrap_or_default();
            self.order = match word {
                "REDIRECT" => address(&got["SERVER_REDIRECT"]),
                "command_redirect" => address(&got["payload"]["new_master_address"]),
                "RETURN" | "command_release" => Some(self.partner.plan.home.clone()),
                _ => None,
            };
            if self.order.is_some() || wanted.contains(&word) {
                self.link = Some(link);
                return Ok(got);
            }
        }
        if was_used { self.ask(at, message, wanted) } else { Err(io::ErrorKind::TimedOut.into()) }
    }
}
